//! Tests volumes that are directories, and shares whose server can hang or die.

use super::*;

/// Creates a node whose volume is a FUSE mount. `script` is the mount helper that starts the
/// server.
pub(super) fn node_with_fuse_share(script: &str) -> Node {
    let node = Node::new(|dir| Source::mount("fuse", format!("sh#{}/server", dir.display())));
    fs::create_dir(node.path("export")).unwrap();
    fs::write(node.path("server"), format!("cd {}; {script}", node.path_string(""))).unwrap();
    node
}

/// Creates a node whose volume is a `bindfs` mount with the test data. The file `pid` holds the PID
/// of the FUSE server.
async fn node_with_filled_share() -> Node {
    let node = node_with_fuse_share(
        "bindfs -f export $1 & echo $! >pid; until mountpoint $1; do sleep 0.01; done",
    );
    node.fill().await;
    node
}

/// Sends SIGSTOP to the FUSE server, and waits until all its threads have stopped.
fn pause_server(node: &Node) {
    let pid = node.sh("kill -STOP $(cat pid); cat pid");
    wait_for("the server stops", || {
        fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten().all(|thread| {
            fs::read_to_string(thread.path().join("stat")).is_ok_and(|stat| stat.contains(") T "))
        })
    });
}

#[tokio::test]
#[ignore = "needs root"]
async fn volume_backed_by_a_directory_is_bind_mounted_with_the_requested_mount_flags() {
    let mut node = Node::new(|dir| Source::directory(dir.join("volume")).options(["nodev"]));
    assert_fails(node.stage().await, Code::Internal, "volume: No such file");
    node.sh("mkdir volume other staging; mount --bind other staging");
    node.fill().await;
    node.assert_data("volume");
    node.set_options("commit=5");
    assert_fails(node.stage().await, Code::InvalidArgument, r#""commit" for a directory"#);

    node.set_options("noexec");
    node.mode = Mode::SingleNodeSingleWriter;
    node.start_pod("pod").await;
    node.start_pod("pod").await;
    let mount = Mounts::read().unwrap().at(&node.path("pod")).cloned().unwrap();
    assert!(mount.has_option("noexec") && mount.has_option("nodev"), "{mount:?}");
    assert_fails(node.publish("second", false).await, Code::FailedPrecondition, "in use");
    node.stop_pod("pod").await;
    node.assert_intact().await;
    node.mount = None;
    assert_fails(node.stage().await, Code::FailedPrecondition, "only a disk");
}

#[tokio::test]
async fn node_get_volume_stats_returns_not_found_for_an_unknown_volume_id() {
    let node = Node::new(|_| Source::directory("/proc"));
    node.total_bytes("/proc").await.unwrap();
    let volume_id = "unknown".into();
    let volume_path = "/proc".into();
    let request = NodeGetVolumeStatsRequest { volume_id, volume_path, ..Default::default() };
    assert_fails(node.service().stats(request).await, Code::NotFound, "unknown is not mounted");
}

#[tokio::test]
#[ignore = "needs root and bindfs"]
async fn repeated_volume_stats_calls_on_a_hung_mount_time_out_without_leaking_threads() {
    let mut node = node_with_filled_share().await;
    node.start_pod("pod").await;
    pause_server(&node);
    node.timeout = HANG_TIMEOUT;
    for _ in 0..200 {
        assert_fails(
            node.total_bytes("pod").await,
            Code::DeadlineExceeded,
            "has not responded for 3s",
        );
    }
    assert!(node.health("pod").await[0].starts_with("NotAnswering: "));
    // The limit is generous, because other tests run threads in this process too.
    assert!(fs::read_dir("/proc/self/task").unwrap().count() < 100);
    assert_fails(node.publish("new", false).await, Code::DeadlineExceeded, "has not responded");
    Node::with_filled_disk("ext4").await.assert_intact().await;
    node.stop_pod("pod").await;
    assert!(node.mounts().is_empty());
    node.sh("kill -KILL $(cat pid)");
    node.timeout = TIMEOUT;
    node.assert_intact().await;
}

#[tokio::test]
#[ignore = "needs root and bindfs"]
async fn node_publish_mounts_the_volume_again_after_its_fuse_server_has_died() {
    let node = node_with_filled_share().await;
    node.start_pod("old").await;
    node.sh("kill -KILL $(cat pid)");
    wait_for("the server ends", || rustix::fs::statvfs(node.path("old")).is_err());
    node.publish("new", false).await.unwrap();
    node.assert_data("new");
    node.unpublish("old").await.unwrap();
    node.stop_pod("new").await;
    node.assert_intact().await;
}

#[tokio::test]
#[ignore = "needs root and bindfs"]
async fn node_stage_fails_if_the_mount_helper_hangs_or_exits_without_mounting_anything() {
    for (script, timeout, code, text) in [
        (
            "while true; do sleep 0.1; done",
            HANG_TIMEOUT,
            Code::DeadlineExceeded,
            "mount hung for 3s",
        ),
        ("true", TIMEOUT, Code::Unavailable, "nothing is mounted"),
    ] {
        let mut node = node_with_fuse_share(script);
        node.timeout = timeout;
        assert_fails(node.stage().await, code, text);
    }
}

#[tokio::test]
#[ignore = "needs root and bindfs"]
async fn xfs_volume_can_be_staged_and_expanded_even_if_the_mount_of_another_volume_hangs() {
    let other = node_with_filled_share().await;
    let mut node = Node::with_blank_disk("xfs");
    other.start_pod("pod").await;
    pause_server(&other);
    let steps = async {
        node.stage().await?;
        node.sh("truncate --size=500M image; losetup --set-capacity $(readlink disk)");
        node.expand("staging", 500 << 20).await?;
        node.unstage().await?;
        node.mode = Mode::MultiNodeReaderOnly;
        take_log();
        node.stage().await
    };
    let result = steps.await;
    other.sh("kill -KILL $(cat pid)");
    result.unwrap();
    assert!(node.total_bytes("staging").await.unwrap() > 400 << 20 && !take_log().contains("WARN"));
}

#[tokio::test]
async fn node_service_for_persistent_volumes_rejects_an_inline_volume_and_recommends_a_pvc() {
    let node = Node::new(|_| Source::directory("/proc"));
    let request = NodePublishVolumeRequest {
        volume_capability: node.capability(),
        volume_context: [("csi.storage.k8s.io/ephemeral".into(), "true".into())].into(),
        ..Default::default()
    };
    let error = node.service().publish(request).await.unwrap_err();
    assert_eq!(error.message(), "inline volumes are not supported; use a PVC");
}

#[tokio::test]
#[ignore = "needs root and bindfs"]
async fn node_stage_succeeds_even_if_its_new_mount_reuses_the_id_of_an_earlier_mount_that_hung() {
    let server = node_with_filled_share().await;
    server.start_pod("pod").await;
    server.sh("mkfs.ext4 -q export/image 16M");
    let mut node = Node::new(|dir| Disk::at(dir.join("disk")).into());
    node.storage.records.lock().push(Record::Used);
    node.mode = Mode::MultiNodeReaderOnly;
    node.attach_loop_device(&format!("--direct-io=on {}", server.path_string("pod/image")));
    node.stage().await.unwrap();
    let other = Node::new(|dir| Source::directory(dir.join("volume")));
    other.sh("mkdir volume");

    pause_server(&server);
    node.timeout = HANG_TIMEOUT;
    let published = node.publish("pod", true).await;
    // The kernel gives the ID of this mount to the next mount.
    let _ = unmount(node.path("staging"), UnmountFlags::DETACH);
    let staged = other.stage().await;
    server.sh("kill -CONT $(cat pid)");
    assert_fails(published, Code::DeadlineExceeded, "the disk /dev/loop");
    staged.unwrap();
}

#[test]
fn getters_of_the_volume_and_source_structs_return_the_values_that_the_structs_were_built_from() {
    let mut node = Node::new(|dir| Disk::at(dir).serial("1").into());
    node.mount = Some(MountVolume { fs_type: "xfs".into(), ..Default::default() });
    node.set_options("noatime, discard");
    node.mode = Mode::MultiNodeReaderOnly;
    let staging_target_path = "/staging".into();
    let volume_capability = node.capability();
    let request =
        NodeStageVolumeRequest { staging_target_path, volume_capability, ..Default::default() };
    let volume = NodeVolume::try_from(request).unwrap();
    assert_eq!((volume.fs_type(), volume.access_mode()), (Some("xfs"), node.mode));
    assert_eq!(volume.mount_options(), ["noatime", "discard", "ro"]);
    assert_eq!(NodeVolume::new("volume").fs_type(), None);

    let source = (node.storage.source)(Path::new("/dev/sda"));
    let disk = source.as_disk().unwrap();
    assert_eq!((disk.path(), disk.serial_number()), (Some(Path::new("/dev/sda")), Some("1")));
    assert_eq!(Source::mount("nfs", "nas:/a").as_mount(), Some(("nfs", "nas:/a")));
}

#[test]
fn volume_source_returns_a_directory_path_only_if_the_source_is_a_directory() {
    assert_eq!(Source::directory("/share/a").as_directory(), Some(Path::new("/share/a")));
    assert_eq!(Source::mount("nfs", "/share/a").as_directory(), None);
    assert_eq!(Source::from(Disk::at("/dev/sda")).as_directory(), None);
}
