//! Tests that each kind of disk is recognized by its serial number or WWID.

use super::*;

/// The WWID of `/dev/sda` in the virtual machine, in the spelling of udev and multipath.
const WWID: &str = "35000c500a1b2c3d4";

/// Asserts that staging rejects `device` with a wrong serial number, and formats and mounts it with
/// `serial`.
async fn assert_recognised(device: &str, serial: &str) {
    let other = node_with_disk(device, "other");
    // The disk is erased, because an earlier test may have used it.
    other.sh("blkdiscard --force --zeroout --length=4M disk");
    other.sh("blkdiscard --force --zeroout --offset=1020M disk");
    assert_fails(other.stage().await, Code::FailedPrecondition, "another disk");

    let node = node_with_disk(device, serial);
    node.fill().await;
    node.assert_intact().await;
}

#[tokio::test]
#[ignore = "needs interop/kernels"]
async fn node_stage_recognizes_a_disk_by_its_serial_number_on_virtio_and_scsi_and_nvme() {
    for (device, serial) in
        [("/dev/vdb", "vol-virtio"), ("/dev/sda", WWID), ("/dev/nvme0n1", "vol-nvme")]
    {
        assert_recognised(device, serial).await;
    }
}

#[tokio::test]
#[ignore = "needs interop/kernels"]
async fn a_multipath_device_is_identified_by_the_wwid_of_its_disk() {
    struct Multipath;
    impl Drop for Multipath {
        fn drop(&mut self) {
            let _ = sh("dmsetup remove --noudevsync --deferred multipath");
        }
    }

    sh("modprobe dm_mod").unwrap();
    let _device = Multipath;
    let options = format!("--uuid=mpath-{WWID} --table='0 2097152 linear /dev/sda 0'");
    sh(&format!("dmsetup create --noudevsync multipath {options}")).unwrap();
    assert_recognised("/dev/dm-0", WWID).await;
}
