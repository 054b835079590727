//! Tests the problems that NodeGetVolumeHealth reports.

use super::*;

#[tokio::test]
#[ignore = "needs root"]
async fn volume_health_reports_a_crashed_filesystem_and_does_not_unmount_it() {
    for (fs_type, options, failure_command) in FILESYSTEM_FAILURES {
        let mut node = Node::with_filled_disk(fs_type).await;
        node.set_options(options);
        node.start_pod("pod").await;
        assert_eq!(node.health("pod").await, [""; 0]);
        node.sh(failure_command);
        let entries = node.health("pod").await;
        assert!(entries.len() == 1 && entries[0].contains("the filesystem has"), "{entries:?}");
        assert_eq!(node.mounts(), ["staging", "pod"].map(Path::new));
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn volume_health_does_not_treat_harmless_states_such_as_a_read_only_mount_as_problems() {
    for fs_type in FS_TYPES {
        let mut node = Node::with_filled_disk(fs_type).await;
        assert_eq!(node.health("pod").await, [""; 0]);
        node.start_pod("pod").await;
        node.sh("fsfreeze --freeze staging");
        let frozen = node.health("pod").await;
        node.sh("fsfreeze --unfreeze staging");
        assert_eq!(frozen, [""; 0]);
        node.stop_pod("pod").await;
        node.set_options("ro");
        node.start_pod("pod").await;
        assert_eq!(node.health("pod").await, [""; 0]);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn volume_health_reports_a_problem_if_the_disk_of_a_published_raw_block_volume_is_missing() {
    let mut node = Node::with_blank_disk("");
    node.mount = None;
    node.start_pod("pod").await;
    assert_eq!(node.health("pod").await, [""; 0]);
    node.sh("rm disk");
    let expected = "MountUnusable: the volume is mounted, but no longer attached to this node";
    assert_eq!(node.health("pod").await, [expected]);
}
