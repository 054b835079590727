//! NodeGetVolumeHealth.

use super::*;

#[tokio::test]
#[ignore = "needs root"]
async fn a_file_system_that_has_failed_is_an_entry() {
    for (fs_type, options, fault) in FAILURES {
        let mut node = Node::filled(fs_type).await;
        node.set_options(options);
        node.start_pod("pod").await;
        assert_eq!(node.health("pod").await, [""; 0]);
        node.sh(fault);
        let entries = node.health("pod").await;
        assert!(entries.len() == 1 && entries[0].contains("the filesystem has"), "{entries:?}");
        assert_eq!(node.mounts(), ["staging", "pod"].map(Path::new));
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_volume_that_is_unmounted_frozen_or_meant_to_be_read_only_is_healthy() {
    for fs_type in FILE_SYSTEMS {
        let mut node = Node::filled(fs_type).await;
        assert_eq!(node.health("pod").await, [""; 0]);
        node.start_pod("pod").await;
        node.sh("fsfreeze --freeze staging");
        let frozen = node.health("pod").await;
        node.sh("fsfreeze --unfreeze staging");
        assert_eq!(frozen, [""; 0]);
        node.end_pod("pod").await;
        node.set_options("ro");
        node.start_pod("pod").await;
        assert_eq!(node.health("pod").await, [""; 0]);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_raw_volume_without_its_disk_is_an_entry() {
    let mut node = Node::blank("");
    node.mount = None;
    node.start_pod("pod").await;
    assert_eq!(node.health("pod").await, [""; 0]);
    node.sh("rm disk");
    let expected = "MountUnusable: the volume is mounted, but no longer attached to this node";
    assert_eq!(node.health("pod").await, [expected]);
}
