//! Tests that staging never discards an ext4 journal with data, and never replays an outdated one.

use rustix::fs::{OFlags, open};

use super::*;

/// The `debugfs` commands that turn the superblock of a crash into the superblock that Linux 6.1
/// leaves if writes fail during an unmount.
const FAILED_UNMOUNT: &str = "feature -needs_recovery\nssv state 3";

/// Creates a node whose test data can be found only through the journal.
async fn after_crash(mkfs_options: &'static str) -> Node {
    let mut node = Node::with_blank_disk("ext4");
    node.sh("truncate --size=32M image; losetup --set-capacity $(readlink disk)");
    node.storage.mkfs_options = mkfs_options;
    node.stage().await.unwrap();
    fs::write(node.path("staging/file"), test_data()).unwrap();
    node.sh("sync staging/file; cp image crashed");
    node.unstage().await.unwrap();
    node.sh("mv crashed image");
    node.attach_loop_device("image");
    node
}

async fn after_failed_unmount(mkfs_options: &'static str) -> Node {
    let node = after_crash(mkfs_options).await;
    debugfs(&node, FAILED_UNMOUNT);
    node
}

fn debugfs(node: &Node, commands: &str) {
    node.sh(&format!("echo \"{commands}\" | debugfs -w -f - disk"));
}

/// Asserts that writable and read-only mounts fail, and leave each byte of the disk as it is.
async fn assert_refused(node: &mut Node, code: Code, text: &str) {
    let before = node.sh("cksum image");
    for options in ["ro", ""] {
        node.set_options(options);
        assert_fails(node.stage().await, code, text);
        assert_eq!(node.sh("cksum image"), before, "{text}");
    }
}

/// Asserts that a read-only mount leaves each byte of the disk as it is, and returns whether the
/// service has warned about missing changes.
async fn mount_without_writing(node: &Node) -> bool {
    let before = node.sh("cksum image");
    take_log();
    node.stage().await.unwrap();
    node.unstage().await.unwrap();
    assert_eq!(node.sh("cksum image"), before);
    take_log().contains("the last changes may be missing")
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_journal_that_has_lost_its_flag_is_replayed_for_writable_and_read_only_mounts() {
    for (mkfs_options, mount_options) in
        [("-b4096", ""), ("-b1024", "ro"), ("-O^metadata_csum", "noload")]
    {
        let mut node = after_failed_unmount(mkfs_options).await;
        node.set_options(mount_options);
        node.assert_intact().await;
        assert!(take_log().contains("journal marked for replay"));
        node.sh("e2fsck -f -n image");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_journal_without_its_flag_is_replayed_after_an_automatic_check_has_refused_it() {
    let node = after_failed_unmount("").await;
    node.sh("! e2fsck -p disk");
    node.assert_intact().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_journal_without_its_flag_is_kept_if_the_mount_must_not_write() {
    let mut node = after_failed_unmount("").await;
    node.attach_loop_device("--read-only image");
    assert_fails(node.stage().await, Code::FailedPrecondition, "write-protected");
    node.set_options("ro");
    assert!(mount_without_writing(&node).await);
    node.attach_loop_device("image");
    node.mode = Mode::MultiNodeReaderOnly;
    assert!(mount_without_writing(&node).await);
    node.mode = Mode::SingleNodeWriter;
    node.set_options("ro,norecovery");
    assert!(mount_without_writing(&node).await);
    node.set_options("");
    node.assert_intact().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_journal_without_its_flag_is_kept_while_the_disk_is_in_use() {
    let mut node = after_failed_unmount("").await;
    let flags = OFlags::EXCL | OFlags::CLOEXEC;
    let holder = open(node.path("disk"), flags, rustix::fs::Mode::empty()).unwrap();
    node.timeout = Duration::from_secs(1);
    assert_refused(&mut node, Code::Unavailable, "is still in use by").await;
    drop(holder);
    node.timeout = TIMEOUT;
    node.assert_intact().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_journal_without_its_flag_is_not_replayed_if_it_may_be_outdated_or_shared() {
    for (change, doubt) in [
        ("ssv state 1", "no error is recorded"),
        (
            "ssv mnt_count 0\nssv lastcheck @$(($(date +%s) + 1))",
            "outdated by a later mount or check",
        ),
        ("feature mmp", "multi-mount protection"),
    ] {
        let mut node = after_failed_unmount("").await;
        debugfs(&node, change);
        assert_refused(&mut node, Code::DataLoss, doubt).await;
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_journal_is_not_replayed_over_the_changes_of_a_mount_that_has_skipped_it() {
    let mut node = after_failed_unmount("").await;
    // The superblock has the time of a mount in whole seconds, from the same clock as a file.
    let now = || node.sh("touch now; stat --format=%Y now");
    let start = now();
    wait_for("the next second begins", || now() != start);
    node.sh("mkdir -p staging; mount -o noload disk staging; echo text >staging/newer");
    node.unstage().await.unwrap();
    assert_refused(&mut node, Code::DataLoss, "outdated by a later mount").await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_damaged_superblock_keeps_its_journal_and_the_error_names_the_repair_tool_last() {
    let advice = "first free space if the storage is full, then keep a copy of the volume on \
                  other storage, and only then run e2fsck";
    for mut node in [after_crash("").await, after_failed_unmount("").await] {
        node.sh("echo label | dd of=disk bs=1 seek=1144 conv=notrunc,fsync");
        assert_refused(&mut node, Code::DataLoss, advice).await;
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_journal_that_the_service_cannot_find_is_not_erased_after_an_error() {
    let mut node = after_failed_unmount("").await;
    debugfs(&node, "ssv jnl_blocks[0] 99999999");
    assert_fails(node.stage().await, Code::DataLoss, "journal has data");
    node.set_options("ro");
    assert!(mount_without_writing(&node).await);
    node.sh("e2fsck -f -y disk || test $? = 1");
    node.assert_intact().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_read_only_mount_writes_nothing_to_a_disk_with_an_empty_journal() {
    let mut node = after_crash("").await;
    node.assert_intact().await;
    node.set_options("ro");
    for change in ["", "ssv state 3", "ssv state 1\nssv jnl_blocks[0] 99999999"] {
        debugfs(&node, change);
        assert!(!mount_without_writing(&node).await, "{change}");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_journal_without_its_flag_is_replayed_if_an_earlier_check_had_a_fast_clock() {
    let node = after_failed_unmount("").await;
    debugfs(&node, "ssv lastcheck @$(($(date +%s) + 600))");
    node.assert_intact().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_journal_is_replayed_despite_a_wrong_group_checksum_unless_it_has_fast_commits() {
    let node = after_crash("").await;
    debugfs(&node, "set_bg 0 itable_unused 1");
    node.assert_intact().await;
    let mut node = after_crash("-Ofast_commit").await;
    debugfs(&node, "set_bg 0 itable_unused 1");
    assert_refused(&mut node, Code::DataLoss, "has data").await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_replay_of_a_journal_costs_only_one_more_mount() {
    let node = after_crash("").await;
    node.assert_intact().await;
    // One mount was before the crash, and one was for the pod.
    assert_eq!(node.sh("dumpe2fs -h image | sed -n 's/^Mount count: *//p'"), "3");
}

/// Creates a node whose ext4 has had an error while three files were on its orphan list. Two of them
/// were deleted, and the file with the test data was being extended.
async fn with_orphan_list() -> Node {
    let node = Node::with_filled_disk("ext4").await;
    node.stage().await.unwrap();
    node.sh(&format!(
        "exec 3>staging/a 4>staging/b; echo text >&3; rm staging/a staging/b
        sync --file-system staging; {EXT4_ERROR_COMMAND}"
    ));
    node.unstage().await.unwrap();
    node.sh("mount -o ro disk staging");
    node.unstage().await.unwrap();
    debugfs(&node, "set_inode_field file dtime @14");
    assert!(node.sh("! e2fsck -n disk").contains("corrupted orphan linked list"));
    node
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_orphan_list_is_cleaned_up_after_an_error_and_files_with_a_name_stay() {
    let node = with_orphan_list().await;
    node.assert_intact().await;
    node.sh("e2fsck -f -n image");
}

#[tokio::test]
#[ignore = "needs root"]
async fn other_damage_beside_an_orphan_list_is_refused() {
    let node = with_orphan_list().await;
    debugfs(&node, "unlink file");
    assert_fails(node.stage().await, Code::DataLoss, "Unattached inode");
}
