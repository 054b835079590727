//! Tests that thick volumes keep their disk space, and that thin volumes release unused space.

use std::os::unix::fs::MetadataExt;

use super::*;

/// Returns the number of bytes that a volume's image file uses on the disk.
fn allocated_bytes(node: &TestNode, volume: &Volume) -> i64 {
    fs::metadata(node.image(volume)).unwrap().blocks().cast_signed() * 512
}

/// Runs `fstrim` on alternating thick and thin volumes. Each volume gets the loop device of the
/// previous volume, because the kernel chooses the free device with the lowest number.
#[tokio::test]
#[ignore = "needs root"]
async fn fstrim_frees_disk_space_only_for_thin_volumes() {
    let mut node = TestNode::with_disk("ext4", "256M").await;
    for (thin, is_killed) in [(false, false), (true, false), (false, true), (true, false)] {
        let parameters = [("thin".to_owned(), thin.to_string())].into();
        let request = CreateVolumeRequest {
            parameters,
            ..create_request("pvc-1", 64 * MIB, mount_capability(""))
        };
        let volume = node.create(request).await.unwrap();
        node.stage(&volume, mount_capability("")).await.unwrap();
        let staged = node.staging_path(&volume);
        let device = node.device(&volume);
        let file = format!("{staged}/file");
        fs::write(&file, vec![1; 32 << 20]).unwrap();
        run("sync", &["--file-system", &staged]);
        fs::remove_file(&file).unwrap();
        run("sync", &["--file-system", &staged]);
        let trim = command("fstrim").arg(&staged).output().unwrap();
        assert_eq!(trim.status.success(), thin, "{trim:?}; {OLD_KERNEL_HOLES}");
        if thin {
            // A thin volume is mounted with `discard`. ext4 discards the blocks of a deleted file
            // in the background, and `fstrim` skips the blocks whose discard is still running.
            wait_for("the space is freed", || allocated_bytes(&node, &volume) < 16 * MIB);
        } else {
            let allocated_bytes = allocated_bytes(&node, &volume);
            assert!(allocated_bytes >= 64 * MIB, "{allocated_bytes}");
        }

        // In this case, the kernel detaches the loop device while no driver is running.
        if is_killed {
            node.kill();
            run("umount", &[&staged]);
            node.restart();
            node.wait_until_ready().await;
        }
        node.unstage(&volume).await.unwrap();
        let queue = device.replace("/dev", "/sys/block") + "/queue/discard_max";
        let is_zero =
            |file| fs::read_to_string(format!("{queue}_{file}")).is_ok_and(|value| value == "0\n");
        if !is_killed {
            // Another test may have the device by now.
            let image = device.replace("/dev", "/sys/block") + "/loop/backing_file";
            let has_discards = || !is_zero("bytes") || is_zero("hw_bytes");
            wait_for("other programs get discards", || {
                has_discards() || Path::new(&image).exists()
            });
        }
        node.delete(&volume).await.unwrap();
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_driver_reallocates_holes_punched_in_the_image_file_of_a_staged_preallocated_volume() {
    let mut node = TestNode::with_disk("ext4", "256M").await;
    let volume = node.create(create_request("pvc-1", 64 * MIB, block_capability())).await.unwrap();
    node.stage(&volume, block_capability()).await.unwrap();
    let device = node.device(&volume);
    run("mkfs.ext4", &["-q", &device]);
    assert!(allocated_bytes(&node, &volume) >= 64 * MIB, "{OLD_KERNEL_HOLES}");
    // Older kernels punch holes even with discards turned off. In the second round, a restarted
    // driver has to fill the holes of a volume that the previous driver has attached.
    for _ in 0..2 {
        run(
            "fallocate",
            &["--punch-hole", "--offset=0", "--length=32M", path_str(&node.image(&volume))],
        );
        wait_for("the hole is filled", || allocated_bytes(&node, &volume) >= 64 * MIB);
        node.kill();
        node.restart();
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_expand_on_an_xfs_disk_needs_free_space_only_for_the_added_bytes_and_not_for_the_whole_volume()
 {
    let mut node = TestNode::with_disk("xfs", "700M").await;
    let volume = node.create(create_request("pvc-1", 450 * MIB, block_capability())).await.unwrap();
    node.stage(&volume, block_capability()).await.unwrap();
    node.expand(&volume, &node.device(&volume), 500 * MIB).await.unwrap();
    assert!(allocated_bytes(&node, &volume) >= 500 * MIB);
}

#[tokio::test]
async fn node_expand_reserves_the_added_bytes_before_it_allocates_them() {
    let mut node = TestNode::start().await;
    let volume = node.create(create_request("pvc-1", MIB, block_capability())).await.unwrap();
    let added = 1 << 60;
    let error = node.expand(&volume, &node.path("data"), MIB + added).await.unwrap_err();
    assert!(error.message().starts_with(&format!("{added} bytes are needed")), "{error}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_snapshot_without_space_for_a_reflink_is_a_full_copy_unless_a_raw_block_volume_is_in_use()
{
    for (capability, expected) in
        [(block_capability(), Code::ResourceExhausted), (mount_capability("ext4"), Code::Ok)]
    {
        let mut node = TestNode::with_disk("xfs", "400M").await;
        let volume =
            node.create(create_request("pvc-1", 200 * MIB, capability.clone())).await.unwrap();
        node.snapshot(&volume, "idle").await.unwrap();
        node.stage(&volume, capability).await.unwrap();
        assert_eq!(status_code(node.snapshot(&volume, "in-use").await), expected);
    }
}
