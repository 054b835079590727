//! Tests that an unmount on full thin storage keeps the journal, and stops no other filesystem.
//!
//! Only a kernel before 5.14 needs the service's help, so use `interop/kernels 5.10`. The tests run
//! alone, because the `sync` of another test would write their metadata too early.

use super::*;

/// Creates a node whose pod has synced a file that can be found only through the journal. Writing
/// the file's directory fails until the test calls [`free_space`].
async fn on_full_storage(mount_options: &str) -> Node {
    let mut node = virtual_machine_node(|dir| Disk::at(dir.join("disk")).serial("image").into());
    node.sh("mkdir pool; mount -t tmpfs -o size=16M tmpfs pool; truncate --size=64M pool/image");
    node.attach_loop_device("pool/image");
    node.storage.mkfs_options = "-b4096 -Elazy_itable_init=0";
    node.set_options(mount_options);
    node.start_pod("pod").await;
    // The journal gets its space, because every kernel notices a failed write there.
    node.sh("debugfs -R 'dump_extents -l <8>' pool/image | tail -n +2 |
        while read _ _ _ _ _ _ _ start _ _ length; do
            fallocate --offset=$((start * 4))K --length=$((length * 4))K pool/image
        done
        sync --file-system pod; mkdir pod/new");
    write_synced(&node.path("pod/new/file"));
    fill_storage(&node);
    node
}

fn fill_storage(node: &Node) {
    node.sh("! cat /dev/zero >pool/foreign");
}

fn free_space(node: &Node) {
    fs::remove_file(node.path("pool/foreign")).unwrap();
}

async fn assert_recovers(node: &Node) {
    free_space(node);
    // The disk has stayed attached, so its next `fsync` can still report the earlier failed write.
    retry(async || node.stage().await).await;
    node.publish("last", false).await.unwrap();
    node.assert_data("last/new");
    node.stop_pod("last").await;
    node.sh("e2fsck -f -n disk");
}

#[tokio::test]
#[ignore = "needs interop/kernels"]
async fn an_unmount_on_full_storage_keeps_synced_files() {
    for (mount_options, script) in [
        ("", "true"),
        ("errors=continue", "true"),
        // This takes the error away, as a driver does that is killed after its `syncfs`.
        ("", "! sync --file-system pod"),
    ] {
        eprintln!("options {mount_options:?}, after {script:?}");
        let node = on_full_storage(mount_options).await;
        node.sh(script);
        node.stop_pod("pod").await;
        assert_recovers(&node).await;
    }
}

#[tokio::test]
#[ignore = "needs interop/kernels"]
async fn a_container_that_keeps_the_mount_can_read_it_and_its_exit_keeps_synced_files() {
    let mut node = on_full_storage("").await;
    let container = Container::start(&node, "mkdir kept; mount --bind staging kept");
    node.unpublish("pod").await.unwrap();
    node.timeout = HANG_TIMEOUT;
    assert_fails(node.unstage().await, Code::Unavailable, "is still in use");
    node.timeout = TIMEOUT;
    node.assert_data(&format!("/proc/{}/root{}", container.0.id(), node.path_string("kept/new")));
    drop(container);
    node.unstage().await.unwrap();
    assert_recovers(&node).await;
}

#[tokio::test]
#[ignore = "needs interop/kernels"]
async fn a_healthy_filesystem_is_not_stopped_even_if_a_write_of_data_has_failed() {
    let node = on_full_storage("").await;
    free_space(&node);
    node.sh("sync --file-system pod");
    fill_storage(&node);
    // The next `syncfs` reports this error too.
    node.sh("! dd if=/dev/zero of=pod/refused bs=1M count=1 conv=fsync");
    free_space(&node);
    node.stop_pod("pod").await;
    let superblock = node.sh("dumpe2fs -h disk");
    assert!(superblock.contains(" clean\n"), "{superblock}");
    assert!(!superblock.contains("needs_recovery"), "{superblock}");
}

#[tokio::test]
#[ignore = "needs interop/kernels"]
async fn a_filesystem_that_a_pod_still_uses_is_not_stopped() {
    let node = on_full_storage("").await;
    node.sh("mkdir other; mount --bind staging other");
    node.unpublish("other").await.unwrap();
    assert_fails(node.unstage().await, Code::FailedPrecondition, "in use at");
    free_space(&node);
    write_synced(&node.path("pod/later"));
}

#[tokio::test]
#[ignore = "needs interop/kernels"]
async fn the_filesystem_below_a_path_that_is_not_mounted_is_not_stopped() {
    let host = on_full_storage("").await;
    host.unpublish("pod").await.unwrap();
    let mut node = Node::with_blank_disk("ext4");
    let _disk_dir =
        std::mem::replace(&mut node.dir, tempfile::tempdir_in(host.path("staging")).unwrap());
    node.sh("mkdir staging pod");
    node.stop_pod("pod").await;
    free_space(&host);
    write_synced(&host.path("staging/later"));
}
