//! Tests that the Node service understands the data in `stored/`, whose README describes it.

use super::*;

#[tokio::test]
#[ignore = "needs root"]
async fn a_stored_link_to_a_lost_disk_blocks_the_release_while_that_disk_is_in_use() {
    let stored = Vec::from_iter(include_str!("stored/lost-disk-eb26483.txt").lines());
    let [link, target, device, boot_id, diskseq] = stored[..] else { panic!("{stored:?}") };
    let node = Node::with_filled_disk("ext4").await;
    node.stage().await.unwrap();
    let container = Container::start(&node, "exec 3<staging/file");
    node.sh("umount staging; mv disk gone");

    // The link has to name a disk of this machine.
    let own_diskseq = node.sh("cat /sys/block/$(basename $(readlink gone))/diskseq || true");
    let own_target = format!("{}{own_diskseq}", target.strip_suffix(diskseq).unwrap())
        .replace(device, &node.devices[0])
        .replace(boot_id, &node.sh("cat /proc/sys/kernel/random/boot_id"));
    symlink(own_target, node.path(link)).unwrap();
    assert_fails(node.unstage().await, Code::Unavailable, "/file open");

    drop(container);
    node.unstage().await.unwrap();
    assert!(!node.path(link).is_symlink());
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_filesystem_with_a_stored_resize_marker_is_repaired_and_has_its_data() {
    let mut node = Node::new(|dir| Disk::at(dir.join("disk")).serial("image").into());
    *node.storage.records.lock() = vec![Record::Used];
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/stored/resize-e495c4f.tar.gz");
    node.sh(&format!("tar --extract --gzip --file '{archive}'"));
    node.attach_loop_device("image");
    node.start_pod("pod").await;
    assert_eq!(node.sh("cat pod/file"), "monday");
    assert!(take_log().contains("checked after an unfinished resize"));
    node.stop_pod("pod").await;
    node.sh("e2fsck -f -n disk; cmp --bytes=1024 disk /dev/zero");
}
