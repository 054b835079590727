//! Tests what NodePublishVolume does with the mounts that it finds.

use super::*;

fn directory_node() -> Node {
    let node = Node::new(|dir| Source::directory(dir.join("volume")));
    node.sh("mkdir volume");
    node
}

fn raw_block_node() -> Node {
    let mut node = Node::with_blank_disk("");
    node.mount = None;
    node
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_publish_replaces_another_device_at_the_target_path() {
    let other = raw_block_node();
    let node = raw_block_node();
    node.sh(&format!("touch pod; mount --bind {} pod", other.devices[0]));
    node.start_pod("pod").await;
    assert_eq!(node.sh("stat --format=%t:%T pod"), node.sh("stat -L --format=%t:%T disk"));
    assert_eq!(node.mounts(), [Path::new("pod")]);
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_publish_replaces_a_read_only_mount_of_another_volume_at_the_target_path() {
    let node = directory_node();
    node.sh("mkdir other pod; mount --bind -o ro other pod");
    node.start_pod("pod").await;
    assert_eq!(node.sh("echo text >pod/file; cat volume/file"), "text");
}

#[tokio::test]
#[ignore = "needs root"]
async fn repeating_node_publish_keeps_the_mount_that_a_pod_uses_even_if_the_call_fails() {
    let node = directory_node();
    node.stage().await.unwrap();
    node.publish("pod", true).await.unwrap();
    assert_fails(node.publish("pod", false).await, Code::AlreadyExists, "published read-only");
    assert_eq!(node.mounts(), ["staging", "pod"].map(Path::new));
    let _in_use = File::open(node.path("pod")).unwrap();
    node.publish("pod", true).await.unwrap();
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_publish_does_not_attach_a_staged_volume_again() {
    let mut read_only = directory_node();
    read_only.set_options("ro");
    for node in [directory_node(), read_only, raw_block_node()] {
        node.start_pod("pod").await;
        assert_eq!(*node.storage.attach_count.lock(), 1);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_publish_stages_a_volume_with_a_warning_but_only_if_the_staging_path_exists() {
    let node = Node::with_filled_disk("ext4").await;
    node.sh("rmdir staging");
    assert_fails(node.publish("pod", false).await, Code::FailedPrecondition, "is not staged");
    node.sh("mkdir staging");
    node.publish("pod", false).await.unwrap();
    node.assert_data("pod");
    assert!(take_log().contains("staging it again"));
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_publish_refuses_raw_block_access_to_a_staged_filesystem() {
    let mut node = Node::with_blank_disk("ext4");
    node.stage().await.unwrap();
    node.mount = None;
    assert_fails(node.publish("pod", false).await, Code::FailedPrecondition, "as a filesystem");
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_publish_fails_if_the_volume_is_unmounted_from_its_staging_path_during_the_call() {
    let node = directory_node();
    // Below a shared mount, the call's bind mount of a directory onto itself would not stay.
    node.sh("mount --bind --make-private $PWD $PWD");
    node.stage().await.unwrap();
    // The call itself unmounts this target, after it has checked the staging path.
    assert_fails(node.publish("staging", true).await, Code::Unavailable, "was just unmounted");
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_publish_refuses_a_second_pod_only_for_a_read_write_once_pod_volume() {
    for mut node in [directory_node(), raw_block_node(), Node::with_blank_disk("ext4")] {
        node.mode = Mode::SingleNodeSingleWriter;
        node.start_pod("first").await;
        let first = node.path_string("first");
        assert_fails(node.publish("second", false).await, Code::FailedPrecondition, &first);
        node.mode = Mode::SingleNodeMultiWriter;
        node.publish("second", false).await.unwrap();
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_publish_warns_only_if_a_pod_mounts_a_read_only_directory_for_writing() {
    for (options, readonly, warns) in [("ro", false, true), ("ro", true, false), ("", false, false)]
    {
        let mut node = directory_node();
        node.set_options(options);
        node.stage().await.unwrap();
        node.publish("pod", readonly).await.unwrap();
        assert_eq!(take_log().contains("let the pod write"), warns, "{options} {readonly}");
    }
}
