//! Tests which loop devices the driver detaches, and that it notices a replaced image file.

use super::*;

async fn start_with_staged_block_volume() -> (TestNode, Volume) {
    let mut node = TestNode::start().await;
    // A restarted driver recognizes a moved image only by a unique name of the form `pvc-UID`.
    let uid = fs::read_to_string("/proc/sys/kernel/random/uuid").unwrap();
    let name = format!("pvc-{}", uid.trim());
    let volume = node.create(create_request(&name, MIB, block_capability())).await.unwrap();
    node.stage(&volume, block_capability()).await.unwrap();
    (node, volume)
}

/// Moves a volume's image file out of its pool, and puts a copy in its place. Returns the new path
/// of the original file.
fn replace_image(node: &TestNode, volume: &Volume) -> String {
    let image = node.image(volume);
    let original = node.path(image.file_name().unwrap().to_str().unwrap());
    let copy = node.path("copy.img");
    run("cp", &[path_str(&image), &copy]);
    finish_restore(Path::new(&copy));
    fs::rename(&image, &original).unwrap();
    fs::rename(copy, &image).unwrap();
    original
}

/// Asserts that a snapshot of the volume fails with UNAVAILABLE, and that the error contains `text`.
async fn assert_refused(node: &mut TestNode, volume: &Volume, text: &str) {
    let error = node.snapshot(volume, "monday").await.unwrap_err();
    assert!(error.code() == Code::Unavailable && error.message().contains(text), "{error}");
}

async fn restart(node: &mut TestNode) {
    node.restart();
    node.wait_until_ready().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_image_that_was_replaced_while_in_use_stays_blocked_after_its_device_is_detached() {
    let (mut node, volume) = start_with_staged_block_volume().await;
    node.kill();
    replace_image(&node, &volume);
    restart(&mut node).await;
    assert_refused(&mut node, &volume, "save the data from its pod").await;
    assert_refused(&mut node, &volume, "`whenScaled: Delete`").await;

    node.unstage(&volume).await.unwrap();
    wait_for("the device is detached", || node.devices().is_empty());
    node.kill();
    restart(&mut node).await;
    assert_refused(&mut node, &volume, "up to date; run `csi-driver-loop confirm-disk").await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_volume_works_again_when_its_attached_image_is_moved_back() {
    let (mut node, volume) = start_with_staged_block_volume().await;
    let original = replace_image(&node, &volume);
    assert_refused(&mut node, &volume, "save the data from its pod").await;
    fs::rename(original, node.image(&volume)).unwrap();
    node.stage(&volume, block_capability()).await.unwrap();
    assert_eq!(node.devices().len(), 1);
}

#[tokio::test]
#[ignore = "needs root"]
async fn unstaging_detaches_a_filesystem_that_was_attached_before_a_restart_without_autoclear() {
    let (mut node, block) = start_with_staged_block_volume().await;
    let request = create_request("pvc-2", 32 * MIB, mount_capability(""));
    let filesystem = node.create(request).await.unwrap();
    node.kill();
    attach_loop_device(&node.image(&filesystem)).await;
    assert_eq!(node.devices().len(), 2);
    restart(&mut node).await;
    node.unstage(&filesystem).await.unwrap();
    wait_for("only the raw block volume is attached", || node.devices() == [node.device(&block)]);
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_unstaged_image_that_a_backup_tool_has_truncated_is_not_used() {
    let (mut node, volume) = start_with_staged_block_volume().await;
    let device = format!("of={}", node.device(&volume));
    run("dd", &["if=/dev/urandom", &device, "bs=1M", "count=1", "conv=fsync"]);
    node.unstage(&volume).await.unwrap();
    // The writes are repeated until the file's time has changed, because that clock is coarse.
    let image = node.image(&volume);
    let modified = || fs::metadata(&image).unwrap().modified().unwrap();
    let unstaged_at = modified();
    let script = r#": >"$0"; fallocate --length=1M "$0"; echo | dd of="$0" conv=notrunc"#;
    wait_for("the restore has begun", || {
        run("sh", &["-ec", script, path_str(&image)]);
        modified() != unstaged_at
    });
    assert_refused(&mut node, &volume, "has not finished restoring").await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn staging_a_thin_volume_finds_a_device_with_discards() {
    let mut node = TestNode::start().await;
    let mut request = create_request("pvc-1", MIB, block_capability());
    request.parameters.insert("thin".into(), "true".into());
    let volume = node.create(request).await.unwrap();
    node.stage(&volume, block_capability()).await.unwrap();
    assert!(!node.log().contains("no loop device supports discards"));
}
