//! Tests that a disk is released (detached by `Storage::release`) only when nothing on the node can
//! write to it.

use super::*;

#[tokio::test]
#[ignore = "needs root"]
async fn node_unstage_also_unmounts_the_volume_in_an_unrelated_container_that_inherited_the_mount()
{
    let node = Node::with_filled_disk("xfs").await;
    node.start_pod("pod").await;
    let container = Container::start(&node, "true");
    let file = format!("/proc/{}/root{}", container.0.id(), node.path_string("staging/file"));
    assert!(Path::new(&file).exists());
    node.stop_pod("pod").await;
    assert!(!Path::new(&file).exists());

    // The container's copy of the mount would also keep a failed filesystem alive.
    node.stage().await.unwrap();
    let _container = Container::start(&node, "xfs_io -x -c shutdown staging");
    node.assert_intact().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_unstage_fails_and_names_the_process_that_still_uses_the_disk() {
    for (fs_type, script, expected_use) in [
        ("ext4", "mkdir kept; mount --bind staging kept", "it mounted at"),
        ("xfs", "exec 3<staging/file", "/file open"),
    ] {
        let node = Node::with_filled_disk(fs_type).await;
        node.stage().await.unwrap();
        let container = Container::start(&node, script);
        let release_count = *node.storage.release_count.lock();
        let holder = format!("process {} (sleep), which has {expected_use}", container.0.id());
        // The second call finds nothing mounted.
        for _ in 0..2 {
            assert_fails(node.unstage().await, Code::Unavailable, &holder);
        }
        assert_eq!(*node.storage.release_count.lock(), release_count);
        // New pods on this node can still use the volume.
        node.start_pod("pod").await;
        fs::write(node.path("pod/new"), "text").unwrap();
        drop(container);
        node.stop_pod("pod").await;
        node.assert_intact().await;
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_unstage_does_not_detach_a_disk_in_use_even_if_the_symlink_to_its_device_is_gone() {
    let mut node = Node::with_filled_disk("ext4").await;
    node.stage().await.unwrap();
    let container = Container::start(&node, "exec 3<staging/file");
    node.sh("mv disk gone");
    for _ in 0..2 {
        assert_fails(node.unstage().await, Code::Unavailable, "/file open");
        // Nothing is mounted, so the second call starts in the same state as after a crash.
        assert!(node.mounts().is_empty());
    }
    node.attach_loop_device("image");
    assert_fails(node.stage().await, Code::Unavailable, "/file open");
    assert_eq!(*node.storage.release_count.lock(), 1);
    drop(container);
    node.assert_intact().await;
    assert!(!node.path("staging.csi-node-disk").is_symlink());

    node.mount = None;
    node.start_pod("pod").await;
    node.sh("ln -sf image disk");
    assert_fails(node.stage().await, Code::Unavailable, "not a block device");
    assert_fails(node.publish("new", false).await, Code::Unavailable, "not a block device");
    assert_eq!(*node.storage.release_count.lock(), 2);
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_stage_succeeds_if_another_disk_has_the_device_name_that_the_volume_had_before_a_reboot()
 {
    let node = Node::with_filled_disk("ext4").await;
    let other = Node::with_blank_disk("ext4");
    other.stage().await.unwrap();
    node.sh(&format!("ln -s {}/earlier-boot-1 staging.csi-node-disk", other.devices[0]));
    node.assert_intact().await;
    assert!(!node.path("staging.csi-node-disk").is_symlink());
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_unpublish_of_a_busy_mount_fails_and_names_the_process_that_uses_it() {
    let node = Node::with_filled_disk("ext4").await;
    node.start_pod("pod").await;
    let shell = command("sleep").arg("600").current_dir(node.path("pod")).spawn();
    let shell = Container(shell.unwrap());
    let holder = format!("process {} (", shell.0.id());
    assert_fails(node.unpublish("pod").await, Code::Unavailable, &holder);
    drop(shell);
    node.stop_pod("pod").await;
    node.assert_intact().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_unstage_of_a_filesystem_frozen_by_fsfreeze_succeeds_and_keeps_its_data() {
    let node = Node::with_filled_disk("ext4").await;
    node.start_pod("pod").await;
    node.sh("fsfreeze --freeze pod");
    node.stop_pod("pod").await;
    node.assert_intact().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_unpublish_and_unstage_fail_if_another_filesystem_is_mounted_inside_the_volume() {
    let node = Node::with_filled_disk("ext4").await;
    node.start_pod("pod").await;
    node.sh("mkdir pod/inner; mount -t tmpfs tmpfs pod/inner; touch pod/inner/kept");
    assert_fails(node.unpublish("pod").await, Code::Unavailable, &node.path_string("pod/inner"));
    node.sh("rm pod/inner/kept; umount pod/inner");
    node.unpublish("pod").await.unwrap();
    node.sh("mount -t tmpfs tmpfs staging/inner");
    assert_fails(node.unstage().await, Code::Unavailable, &node.path_string("staging/inner"));
    node.sh("umount staging/inner");
    node.assert_intact().await;
}
