//! Tests the online expansion of ext4, which even root may not do on every machine, and changes
//! to free loop devices. `interop/kernels` runs these tests in a virtual machine.

use std::os::unix::fs::MetadataExt;

use super::*;

const GIB: i64 = 1 << 30;

/// Starts a driver, and stages a new ext4 volume of 64 MiB that contains one file.
async fn start_with_volume(is_thin: bool) -> (TestNode, Volume) {
    let options = fs::read_to_string("/proc/cmdline").unwrap();
    assert!(
        options.split_whitespace().any(|option| option == "csi.virtual-machine"),
        "this test needs a machine to itself; run it with interop/kernels"
    );
    let mut node = TestNode::start().await;
    let parameters = [("thin".to_owned(), is_thin.to_string())].into();
    let request = CreateVolumeRequest {
        parameters,
        ..create_request("pvc-1", 64 * MIB, mount_capability("ext4"))
    };
    let volume = node.create(request).await.unwrap();
    node.stage(&volume, mount_capability("ext4")).await.unwrap();
    fs::write(format!("{}/file", node.staging_path(&volume)), "text").unwrap();
    (node, volume)
}

async fn expand_and_check(node: &mut TestNode, volume: &Volume, size: i64) {
    node.expand(volume, &node.staging_path(volume), size).await.unwrap();
    assert_size_and_data(node, volume, size);
}

/// Asserts that the filesystem of a staged volume has about `size` bytes, and still has its test
/// file.
fn assert_size_and_data(node: &TestNode, volume: &Volume, size: i64) {
    let staged = node.staging_path(volume);
    let usage = rustix::fs::statvfs(&staged).unwrap();
    let found = (usage.f_blocks * usage.f_frsize).cast_signed();
    assert!(found > size * 85 / 100, "expected about {size} bytes, got {found}");
    assert_eq!(fs::read_to_string(format!("{staged}/file")).unwrap(), "text");
}

#[tokio::test]
#[ignore = "needs interop/kernels"]
async fn node_expand_grows_a_mounted_ext4_volume_to_many_times_its_original_size() {
    let (mut node, volume) = start_with_volume(true).await;
    for size in [200 * MIB, 8 * GIB] {
        expand_and_check(&mut node, &volume, size).await;
    }
    node.unstage(&volume).await.unwrap();
    run("e2fsck", &["-f", "-n", path_str(&node.image(&volume))]);
}

#[tokio::test]
#[ignore = "needs interop/kernels"]
async fn the_image_file_of_a_preallocated_volume_has_no_holes_after_an_online_expansion() {
    let (mut node, volume) = start_with_volume(false).await;
    expand_and_check(&mut node, &volume, GIB).await;
    // This kernel thread zeroes the new inode tables. A loop device can punch holes to do that.
    let is_zeroing = || {
        let processes = fs::read_dir("/proc").unwrap().flatten();
        let mut names = processes.flat_map(|process| fs::read(process.path().join("comm")));
        names.any(|name| name == b"ext4lazyinit\n")
    };
    let start = Instant::now();
    while is_zeroing() {
        assert!(start.elapsed() < 4 * TIMEOUT, "ext4lazyinit does not end");
        thread::sleep(Duration::from_millis(100));
    }
    let holes = || GIB - fs::metadata(node.image(&volume)).unwrap().blocks().cast_signed() * 512;
    assert!(holes() <= 0, "{} bytes are holes; {OLD_KERNEL_HOLES}", holes());
}

#[tokio::test]
#[ignore = "needs interop/kernels"]
async fn restoring_an_ext4_snapshot_into_a_larger_volume_grows_the_filesystem() {
    let (mut node, volume) = start_with_volume(false).await;
    let snapshot = node.snapshot(&volume, "snapshot-1").await.unwrap();
    let request = CreateVolumeRequest {
        volume_content_source: from_snapshot(&snapshot),
        ..create_request("pvc-2", 300 * MIB, mount_capability("ext4"))
    };
    let restored = node.create(request).await.unwrap();
    node.stage(&restored, mount_capability("ext4")).await.unwrap();
    assert_size_and_data(&node, &restored, 300 * MIB);
}

/// Checks that staging repairs an ext4 with errors, because the kernel refuses to grow such a
/// filesystem.
#[tokio::test]
#[ignore = "needs interop/kernels"]
async fn node_stage_repairs_an_ext4_that_has_errors_so_that_a_later_expansion_succeeds() {
    let (mut node, volume) = start_with_volume(false).await;
    run("sync", &["--file-system", &node.staging_path(&volume)]);
    let sysfs = node.devices()[0].replace("/dev", "/sys/fs/ext4");
    fs::write(format!("{sysfs}/trigger_fs_error"), "test").unwrap();
    node.unstage(&volume).await.unwrap();
    node.stage(&volume, mount_capability("ext4")).await.unwrap();
    expand_and_check(&mut node, &volume, 200 * MIB).await;
}

#[tokio::test]
#[ignore = "needs interop/kernels"]
async fn a_volume_is_writable_on_a_loop_device_that_its_previous_user_has_write_protected() {
    let (mut node, volume) = start_with_volume(true).await;
    node.unstage(&volume).await.unwrap();
    let free_device = run("losetup", &["--find"]);
    run("blockdev", &["--setro", free_device.trim()]);
    node.stage(&volume, mount_capability("ext4")).await.unwrap();
    assert_eq!(node.devices(), [free_device.trim()]);
    fs::write(format!("{}/file", node.staging_path(&volume)), "new").unwrap();
}
