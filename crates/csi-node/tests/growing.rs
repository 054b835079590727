//! Tests filesystems that are smaller than their disks. The tests of csi-driver-loop cover an
//! interrupted `resize2fs`.

use rustix::thread::{CapabilitySet, remove_capability_from_bounding_set};

use super::*;

/// Creates a node with a 32 MiB ext4 filesystem that holds the test data, on a disk of `disk_size`.
///
/// It also removes CAP_SYS_RESOURCE from the commands that this thread starts, so they cannot
/// resize a mounted ext4.
async fn small_ext4(disk_size: &str) -> Node {
    remove_capability_from_bounding_set(CapabilitySet::SYS_RESOURCE).unwrap();
    let mut node = Node::with_blank_disk("ext4");
    node.storage.mkfs_options = "-b4096";
    resize_disk(&node, "32M");
    node.fill().await;
    resize_disk(&node, disk_size);
    take_log();
    node
}

fn resize_disk(node: &Node, size: &str) {
    node.sh(&format!("truncate --size={size} image; losetup --set-capacity $(readlink disk)"));
}

/// Starts a pod, and asserts that its filesystem has the test data but has not grown.
/// NodeGetVolumeHealth must report that the filesystem is smaller than its disk, and the log must
/// contain `reason`.
async fn assert_stays_small(node: &Node, reason: &str) {
    node.start_pod("pod").await;
    node.assert_data("pod");
    assert!(node.total_bytes("pod").await.unwrap() < 32 << 20);
    let entries = node.health("pod").await;
    let log = take_log();
    assert!(entries.len() == 1 && entries[0].starts_with("FileSystemTooSmall: "), "{entries:?}");
    assert!(log.contains(reason), "{log}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_stage_resizes_ext4_offline_if_the_driver_lacks_the_permission_for_an_online_resize() {
    // The last MiB is too small for a block group.
    let node = small_ext4("257M").await;
    for is_first in [true, false] {
        node.start_pod("pod").await;
        node.assert_data("pod");
        assert!(node.total_bytes("pod").await.unwrap() > 220 << 20);
        assert_eq!(node.health("pod").await, [""; 0]);
        let log = take_log();
        assert_eq!(log.contains("grow"), is_first, "{log}");
        node.stop_pod("pod").await;
    }
    node.sh("e2fsck -f -n image; cmp --bytes=1024 image /dev/zero");
}

#[tokio::test]
#[ignore = "needs root"]
async fn ext4_is_not_resized_offline_while_it_is_mounted_elsewhere() {
    let node = small_ext4("32M").await;
    node.start_pod("pod").await;
    resize_disk(&node, "256M");
    assert_stays_small(&node, "the volume is in use at").await;
    node.stop_pod("pod").await;

    let container = Container::start(&node, "mkdir own; mount disk own");
    assert_stays_small(&node, "is still in use by").await;
    drop(container);
    node.unpublish("pod").await.unwrap();
    node.start_pod("pod").await;
    assert!(node.total_bytes("pod").await.unwrap() > 220 << 20, "{}", take_log());
}

#[tokio::test]
#[ignore = "needs root"]
async fn ext4_is_resized_offline_even_if_an_unrelated_container_has_inherited_the_staging_mount() {
    let node = small_ext4("32M").await;
    node.stage().await.unwrap();
    let _container = Container::start(&node, "true");
    resize_disk(&node, "256M");
    node.start_pod("pod").await;
    node.assert_data("pod");
    assert!(node.total_bytes("pod").await.unwrap() > 220 << 20, "{}", take_log());
}

#[tokio::test]
#[ignore = "needs root"]
async fn ext4_is_not_resized_offline_if_an_interruption_could_lose_data() {
    for (size, change, reason) in [
        ("100G", "true", "resize2fs would have to move data"),
        ("256M", "debugfs -w -R 'set_inode_field file links_count 2' disk", "fails its check"),
        ("256M", "echo boot | dd of=disk seek=1 conv=fsync", "boot sectors"),
    ] {
        let node = small_ext4(size).await;
        node.sh(change);
        for _ in 0..2 {
            assert_stays_small(&node, reason).await;
            node.stop_pod("pod").await;
        }
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_stage_does_not_grow_an_ext4_filesystem_if_the_volume_is_read_only() {
    let mut node = small_ext4("256M").await;
    let before = node.sh("cksum image");
    node.set_options("ro");
    node.start_pod("pod").await;
    assert_eq!(node.health("pod").await, [""; 0]);
    node.stop_pod("pod").await;
    assert_eq!(node.sh("cksum image"), before);
}

#[tokio::test]
#[ignore = "needs root"]
async fn volume_health_reports_a_problem_while_an_xfs_filesystem_is_smaller_than_its_disk() {
    let node = Node::with_filled_disk("xfs").await;
    node.start_pod("pod").await;
    resize_disk(&node, "500M");
    let entries = node.health("pod").await.concat();
    assert!(entries.contains("expected 524288000 bytes, got 314572800"), "{entries}");
    node.expand("pod", 500 << 20).await.unwrap();
    assert_eq!(node.health("pod").await, [""; 0]);
}
