//! Tests filesystems that are smaller than their disks. The tests of csi-driver-loop kill the real
//! `resize2fs` between its writes.

use std::os::unix::fs::PermissionsExt;

use rustix::thread::{CapabilitySet, remove_capability_from_bounding_set};

use super::*;

/// A script for `resize2fs` that leaves damage which `e2fsck -y` repairs, but `e2fsck -p` does not.
const BREAK_RESIZE_INODE: &str = "debugfs -w -R 'clri <7>' $2; debugfs -w -R 'ssv state 2' $2";

/// A directory at the start of `PATH`, with scripts that the service runs instead of real tools.
struct FakeTools(PathBuf);

impl FakeTools {
    /// Runs the current test again in a process with its own `PATH`. Returns the directory in that
    /// process, and `None` in the parent after the test has passed.
    fn in_own_process() -> Option<Self> {
        const DIR_VARIABLE: &str = "CSI_NODE_TEST_TOOLS_DIR";
        if let Some(dir) = env::var_os(DIR_VARIABLE) {
            return Some(Self(dir.into()));
        }
        let dir = temp_dir();
        let mut test = command(env::current_exe().unwrap());
        test.args(["--ignored", "--exact", thread::current().name().unwrap()]);
        test.env("PATH", format!("{}:{}", dir.path().display(), env::var("PATH").unwrap()));
        let output = test.env(DIR_VARIABLE, dir.path()).output().unwrap();
        let printed = String::from_utf8_lossy(&output.stdout);
        assert!(printed.contains("ok. 1 passed"), "{printed}");
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 0, "a fake tool has not run");
        None
    }

    /// Runs `script` once instead of the tool `name`, as soon as the shell command `condition`
    /// succeeds. The test fails if that never happens.
    fn replace_once(&self, name: &str, condition: &str, script: &str) {
        let tool = self.0.join(name);
        assert!(!tool.exists(), "the previous fake {name} has not run");
        let real = format!("PATH=${{PATH#*:}}; {condition} || exec {name} \"$@\"");
        fs::write(&tool, format!("#!/bin/sh\n{real}\nrm $0\n{script}\n")).unwrap();
        fs::set_permissions(tool, fs::Permissions::from_mode(0o700)).unwrap();
    }

    /// Makes the next offline resize run `script` and fail. `$2` is the disk.
    fn interrupt_resize(&self, script: &str) {
        self.replace_once("resize2fs", "test $1 = -f", &format!("{script}; exit 1"));
    }
}

/// Creates a node with a 32 MiB ext4 filesystem that holds the test data, on a disk of `disk_size`.
///
/// It also removes CAP_SYS_RESOURCE from the commands that this thread starts, so they cannot
/// resize a mounted ext4.
async fn small_ext4(disk_size: &str) -> Node {
    small_ext4_with("-b4096", disk_size).await
}

async fn small_ext4_with(mkfs_options: &'static str, disk_size: &str) -> Node {
    remove_capability_from_bounding_set(CapabilitySet::SYS_RESOURCE).unwrap();
    let mut node = Node::with_blank_disk("ext4");
    node.storage.mkfs_options = mkfs_options;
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

#[tokio::test]
#[ignore = "needs root"]
async fn offline_resize_refuses_a_filesystem_with_an_unsafe_feature() {
    let Some(tools) = FakeTools::in_own_process() else { return };
    let node = small_ext4_with("-b4096 -O sparse_super2", "256M").await;
    // The real tool translates this error, unless the service sets the locale.
    let refuse = "echo Kernel does not support online resizing >&2; exit 1";
    tools.replace_once("resize2fs", r#"test "$LC_ALL" = C"#, refuse);
    assert_stays_small(&node, "a feature that makes an offline resize unsafe").await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn offline_resize_reaches_exactly_the_size_that_the_group_descriptors_allow() {
    // One block has the descriptors of 64 groups, and each group has 8 MiB.
    let node = small_ext4_with("-b4096 -g2048 -N64 -O 64bit,^resize_inode", "513M").await;
    assert_stays_small(&node, "beyond 536870912 bytes").await;
    node.stop_pod("pod").await;
    resize_disk(&node, "512M");
    node.start_pod("pod").await;
    assert!(node.total_bytes("pod").await.unwrap() > 450 << 20, "{}", take_log());
}

#[tokio::test]
#[ignore = "needs root"]
async fn offline_resize_is_not_tried_after_an_io_error_of_the_online_resize() {
    let Some(tools) = FakeTools::in_own_process() else { return };
    let node = small_ext4("256M").await;
    tools.replace_once("resize2fs", "true", "echo Input/output error >&2; exit 1");
    assert_stays_small(&node, "Input/output error").await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn interrupted_resize_is_repaired_only_if_nobody_has_mounted_the_filesystem_since() {
    let Some(tools) = FakeTools::in_own_process() else { return };
    let node = small_ext4("256M").await;
    tools.interrupt_resize(BREAK_RESIZE_INODE);
    assert_stays_small(&node, "checked after an unfinished resize").await;
    node.stop_pod("pod").await;
    node.sh("e2fsck -f -n disk; cmp --bytes=1024 disk /dev/zero");

    // A real mount within the same second would not change the time.
    let mount = "debugfs -w -R \"ssv mtime @$(($(date +%s) + 60))\" $2";
    tools.interrupt_resize(&format!("{BREAK_RESIZE_INODE}; {mount}"));
    assert_fails(node.stage().await, Code::DataLoss, "Resize inode not valid");
    node.sh("cmp --bytes=1024 disk /dev/zero; ! e2fsck -f -n disk");
}

#[tokio::test]
#[ignore = "needs root"]
async fn interrupted_resize_gets_its_old_superblock_back_only_if_the_checksum_is_wrong() {
    let Some(tools) = FakeTools::in_own_process() else { return };
    let node = small_ext4_with("-b4096 -O metadata_csum -L old", "256M").await;
    for (change_label, expected) in
        [("printf new | dd of=$2 bs=1 seek=1144 conv=fsync", "old"), ("e2label $2 new", "new")]
    {
        tools.interrupt_resize(change_label);
        node.assert_intact().await;
        assert_eq!(node.sh("e2label disk"), expected);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn interrupted_resize_is_not_mounted_until_its_repair_succeeds() {
    let Some(tools) = FakeTools::in_own_process() else { return };
    let node = small_ext4("256M").await;
    tools.interrupt_resize(BREAK_RESIZE_INODE);
    for (flag, script, code, text) in [
        ("-y", "exit 4", Code::DataLoss, "cannot repair an unfinished resize"),
        ("-y", "exit 8", Code::Internal, "exit status: 8"),
        ("-y", "echo Error reading block 7", Code::DataLoss, "reported a read error"),
        ("-n", "echo Error reading block 7", Code::Unavailable, "not repairing"),
    ] {
        tools.replace_once("e2fsck", &format!("test $2 = {flag}"), script);
        assert_fails(node.stage().await, code, text);
        assert!(node.mounts().is_empty());
    }
    node.assert_intact().await;
}
