//! Tests SCSI disks that grow, go offline, and come back.

use super::*;

/// The sysfs directory of the kernel's `scsi_debug` driver, which simulates SCSI disks.
const SCSI_DEBUG_DIR: &str = "/sys/bus/pseudo/drivers/scsi_debug";

/// A simulated SCSI disk in the kernel's memory. It is removed on drop.
struct ScsiDisk {
    name: String,
}

impl ScsiDisk {
    /// Creates a simulated SCSI disk with the given options of the kernel module `scsi_debug`. Also
    /// returns a test node on which a running pod, named `old`, has written the test data to the
    /// disk.
    async fn in_use(options: &str) -> (Self, Node) {
        sh(&format!("modprobe --first-time scsi_debug delay=0 {options}")).unwrap();
        let disk = Self { name: find_disk() };
        let wwid = fs::read_to_string(disk.sysfs("wwid")).unwrap();
        let node = node_with_disk(&format!("/dev/{}", disk.name), wwid.trim());
        node.start_pod("old").await;
        write_synced(&node.path("old/file"));
        (disk, node)
    }

    /// Returns the path of a file in the disk's sysfs directory.
    fn sysfs(&self, file: &str) -> String {
        format!("/sys/block/{}/device/{file}", self.name)
    }

    fn set_state(&self, state: &str) {
        fs::write(self.sysfs("state"), format!("{state}\n")).unwrap();
    }
}

impl Drop for ScsiDisk {
    fn drop(&mut self) {
        // The removal is retried, because the kernel releases a disk only a moment after its
        // unmount.
        let _ =
            sh("for _ in $(seq 100); do modprobe --remove scsi_debug && break; sleep 0.1; done");
    }
}

/// Waits until the simulated SCSI disk can be opened, and returns its name, such as `sdb`.
fn find_disk() -> String {
    let name = || sh(&format!("ls {SCSI_DEBUG_DIR}/adapter*/host*/target*/*/block"));
    // The disk can be opened only a moment after sysfs lists it.
    wait_for("the kernel finds the disk", || {
        name().is_ok_and(|name| !name.is_empty() && File::open(format!("/dev/{name}")).is_ok())
    });
    name().unwrap()
}

#[tokio::test]
#[ignore = "needs interop/kernels"]
async fn node_expand_rescans_a_scsi_disk_to_detect_its_new_size() {
    let (_disk, node) = ScsiDisk::in_use("dev_size_mb=1100 virtual_gb=1").await;
    assert!(node.total_bytes("old").await.unwrap() < 1024 << 20);
    fs::write(format!("{SCSI_DEBUG_DIR}/virtual_gb"), "0").unwrap();
    let request = NodeExpandVolumeRequest {
        volume_id: "volume".into(),
        volume_path: node.path_string("old"),
        capacity_range: Some(CapacityRange { required_bytes: 1100 << 20, limit_bytes: 0 }),
        ..Default::default()
    };
    assert_eq!(node.service().expand(request).await.unwrap(), 1100 << 20);
    assert!(node.total_bytes("old").await.unwrap() > 1040 << 20);
    node.stop_pod("old").await;
    node.assert_intact().await;
}

#[tokio::test]
#[ignore = "needs interop/kernels"]
async fn unpublish_and_unstage_succeed_while_the_disk_is_offline() {
    let (disk, node) = ScsiDisk::in_use("dev_size_mb=64").await;
    disk.set_state("offline");
    retry(async || node.unpublish("old").await).await;
    retry(async || node.unstage().await).await;
    disk.set_state("running");
    node.assert_intact().await;
}

#[tokio::test]
#[ignore = "needs interop/kernels"]
async fn node_publish_fails_while_the_scsi_disk_is_offline() {
    let (disk, node) = ScsiDisk::in_use("dev_size_mb=64").await;
    disk.set_state("offline");
    node.publish("new", false).await.unwrap_err();
    assert_eq!(node.mounts(), ["staging", "old"].map(Path::new));
}

#[tokio::test]
#[ignore = "needs interop/kernels"]
async fn node_publish_fails_while_another_pod_still_uses_an_ext4_filesystem_whose_journal_has_aborted()
 {
    // ext4 itself learns of the abort only at the next write.
    for has_noticed in [true, false] {
        let (disk, node) = ScsiDisk::in_use("dev_size_mb=64").await;
        node.sh("dmesg --clear; touch old/file");
        disk.set_state("offline");
        sh(&format!("sync {}", node.path_string("old/file"))).unwrap_err();
        wait_for("the journal is aborted", || node.sh("dmesg").contains("Aborting journal"));
        disk.set_state("running");
        if has_noticed {
            fs::write(node.path("old/more"), "text").unwrap_err();
        }

        let published = node.publish("new", false).await;
        assert!(published.is_err(), "published; has_noticed: {has_noticed}");
        assert_fails(published, Code::Unavailable, &node.path_string("old"));
        node.unpublish("old").await.unwrap();
        node.publish("new", false).await.unwrap();
        write_synced(&node.path("new/more"));
        node.stop_pod("new").await;
        node.assert_intact().await;
    }
}

#[tokio::test]
#[ignore = "needs interop/kernels"]
async fn node_publish_remounts_a_disk_that_has_reappeared_under_another_device_name() {
    let (disk, node) = ScsiDisk::in_use("dev_size_mb=64").await;
    fs::write(disk.sysfs("delete"), "1").unwrap();
    node.sh(&format!("echo '- - -' | tee {SCSI_DEBUG_DIR}/adapter*/host*/scsi_host/*/scan"));
    let name = find_disk();
    assert_ne!(name, disk.name);
    node.sh(&format!("ln -sf /dev/{name} disk"));

    retry(async || node.unpublish("old").await).await;
    retry(async || node.publish("new", false).await).await;
    node.assert_data("new");
    write_synced(&node.path("new/more"));
    node.stop_pod("new").await;
    node.assert_intact().await;
}
