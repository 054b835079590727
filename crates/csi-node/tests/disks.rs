//! Tests staging, publishing and unstaging of a disk, with failures between these calls.

use std::io::ErrorKind;

use super::*;

#[tokio::test]
#[ignore = "needs root"]
async fn node_calls_that_mount_and_unmount_a_volume_are_idempotent() {
    let mut node = Node::with_filled_disk("ext4").await;
    for (mount, mount_count) in [(None, 1), (node.mount.clone(), 2)] {
        node.mount = mount;
        node.start_pod("pod").await;
        node.start_pod("pod").await;
        assert_eq!(node.mounts().len(), mount_count);
        assert!(node.total_bytes("pod").await.unwrap() > 250 << 20);
        assert_fails(node.unstage().await, Code::FailedPrecondition, &node.path_string("pod"));
        for _ in 0..2 {
            node.stop_pod("pod").await;
            assert!(node.mounts().is_empty() && !node.path("pod").exists());
        }
        assert_fails(node.total_bytes("pod").await, Code::NotFound, "is not mounted");
    }
    node.assert_intact().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_publish_stages_the_volume_again_if_the_mount_at_the_staging_path_is_missing_or_replaced()
 {
    let node = Node::with_filled_disk("ext4").await;
    let mount_tmpfs = "mount -t tmpfs tmpfs staging";
    for failure_command in
        ["umount --lazy staging", mount_tmpfs, &format!("umount --lazy staging; {mount_tmpfs}")]
    {
        node.stage().await.unwrap();
        node.sh(failure_command);
        node.publish("pod", false).await.unwrap();
        node.assert_data("pod");
        assert_eq!(node.mounts(), ["staging", "pod"].map(Path::new));
        node.stop_pod("pod").await;
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_publish_remounts_a_crashed_filesystem_only_when_no_pod_uses_it_any_more() {
    for (fs_type, options, failure_command) in FILESYSTEM_FAILURES {
        let mut node = Node::with_filled_disk(fs_type).await;
        node.set_options(options);
        node.start_pod("old").await;
        node.sh(failure_command);
        assert_fails(node.publish("new", false).await, Code::Unavailable, &node.path_string("old"));
        assert_fails(node.stage().await, Code::Unavailable, "the filesystem has");
        assert_eq!(node.mounts(), ["staging", "old"].map(Path::new));
        node.unpublish("old").await.unwrap();
        node.publish("new", false).await.unwrap();
        fs::write(node.path("new/more"), "text").unwrap();
        node.stop_pod("new").await;
        node.assert_intact().await;
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn volume_still_mounts_after_a_pod_has_written_a_file_that_looks_like_a_luks_header() {
    let node = Node::with_filled_disk("xfs").await;
    // The file repeats the secondary LUKS header. Each copy says that it is at offset 4 MiB, and
    // one copy really lands at that offset of the disk.
    let mut block = [0; 4096];
    block[..8].copy_from_slice(b"SKUL\xba\xbe\0\x02");
    block[256..264].copy_from_slice(&(4u64 << 20).to_be_bytes());
    node.start_pod("pod").await;
    fs::write(node.path("pod/disk-image"), block.repeat(2048)).unwrap();
    node.stop_pod("pod").await;
    assert!(node.sh("wipefs --no-act image").contains("crypto_LUKS"));
    node.assert_intact().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn mounting_a_disk_read_only_logs_a_warning_if_its_journal_has_changes_that_are_not_replayed()
{
    for fs_type in FS_TYPES {
        let original = Node::with_filled_disk(fs_type).await;
        original.start_pod("pod").await;
        original.sh("echo text >pod/in-the-journal; sync pod/in-the-journal");
        // The StorageClass of the clone may name another filesystem type.
        let mut clone = Node::with_blank_disk("ext4");
        clone.storage.records.lock().push(Record::Used);
        clone.sh(&format!("cp {} image", original.path_string("image")));
        clone.attach_loop_device("--read-only image");
        assert_fails(clone.stage().await, Code::FailedPrecondition, "add ro to its mountOptions");
        take_log();
        let has_warned = || take_log().contains("the last changes may be missing");
        clone.mode = Mode::SingleNodeReaderOnly;
        clone.assert_intact().await;
        assert!(has_warned());
        clone.attach_loop_device("image");
        let before = clone.sh("cksum image");
        clone.mode = Mode::MultiNodeReaderOnly;
        clone.assert_intact().await;
        assert!(has_warned());
        assert_eq!(clone.sh("cksum image"), before);
        clone.mode = Mode::SingleNodeWriter;
        clone.assert_intact().await;
        clone.mode = Mode::MultiNodeReaderOnly;
        clone.start_pod("pod").await;
        assert!(clone.path("pod/in-the-journal").exists() && !has_warned());
        original.assert_data("pod");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn pod_cannot_write_to_a_volume_if_any_setting_makes_the_volume_read_only() {
    let mut node = Node::with_filled_disk("ext4").await;
    let write =
        |node: &Node, pod| fs::write(node.path(pod).join("new"), "").map_err(|error| error.kind());
    node.set_options("nosuid");
    node.start_pod("writer").await;
    node.publish("reader", true).await.unwrap();
    assert_eq!(write(&node, "reader"), Err(ErrorKind::ReadOnlyFilesystem));
    assert_eq!(write(&node, "writer"), Ok(()));
    assert!(Mounts::read().unwrap().at(&node.path("reader")).unwrap().has_option("nosuid"));
    assert_fails(node.publish("reader", false).await, Code::AlreadyExists, "read-only");
    node.unpublish("reader").await.unwrap();
    node.stop_pod("writer").await;
    for (mode, options) in [(Mode::MultiNodeReaderOnly, "rw"), (Mode::SingleNodeWriter, "nodev,ro")]
    {
        node.mode = mode;
        node.set_options(options);
        node.start_pod("reader").await;
        assert_eq!(write(&node, "reader"), Err(ErrorKind::ReadOnlyFilesystem));
        node.mode = Mode::SingleNodeWriter;
        node.set_options("ro,rw");
        assert_fails(node.publish("writer", false).await, Code::FailedPrecondition, "read-only");
        node.publish("second", true).await.unwrap();
        node.unpublish("second").await.unwrap();
        node.stop_pod("reader").await;
    }
    node.assert_intact().await;

    node.mount = None;
    node.attach_loop_device("--read-only image");
    node.stage().await.unwrap();
    assert_fails(node.publish("writer", false).await, Code::FailedPrecondition, "set readOnly");
    node.publish("reader", true).await.unwrap();
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_publish_and_unpublish_remove_a_temporary_mount_that_a_killed_driver_has_left_behind()
{
    let node = Node::with_filled_disk("ext4").await;
    let leave_temporary_mount = "mkdir pod.csi-node; mount --bind staging pod.csi-node";
    node.stage().await.unwrap();
    node.sh(leave_temporary_mount);
    node.publish("pod", true).await.unwrap();
    assert_eq!(node.mounts(), ["staging", "pod"].map(Path::new));
    node.sh(leave_temporary_mount);
    node.stop_pod("pod").await;
    assert!(node.mounts().is_empty() && !node.path("pod.csi-node").exists());
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_publish_succeeds_while_the_filesystem_is_frozen_by_fsfreeze() {
    for fs_type in FS_TYPES {
        let node = Node::with_filled_disk(fs_type).await;
        node.start_pod("old").await;
        node.sh("fsfreeze --freeze old");
        let started = node.stage().await.and(node.publish("new", false).await);
        node.sh("fsfreeze --unfreeze old");
        started.unwrap();
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn driver_does_not_touch_a_filesystem_that_a_user_has_mounted_from_a_raw_block_volume() {
    let mut node = Node::with_filled_disk("xfs").await;
    node.mount = None;
    node.start_pod("pod").await;
    node.sh("mkdir own; mount $(readlink disk) own");
    let before = node.total_bytes("own").await.unwrap();
    node.sh("truncate --size=500M image; losetup --set-capacity $(readlink disk)");
    assert_eq!(node.expand("pod", 500 << 20).await.unwrap(), 500 << 20);
    assert_eq!(node.total_bytes("own").await.unwrap(), before);
    node.unpublish("pod").await.unwrap();
    assert_fails(node.unstage().await, Code::FailedPrecondition, &node.path_string("own"));
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_expand_returns_failed_precondition_if_the_volume_is_a_partition_that_has_not_grown() {
    let mut node = Node::with_blank_disk("ext4");
    node.attach_loop_device("--partscan image");
    node.sh("addpart $(readlink disk) 1 2048 65536; ln -sf $(readlink disk)p1 disk");
    node.start_pod("pod").await;
    node.timeout = HANG_TIMEOUT;
    // This is the only code after which the kubelet still starts the pod.
    assert_fails(node.expand("pod", 300 << 20).await, Code::FailedPrecondition, "a partition");
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_unpublish_refuses_to_delete_a_target_path_that_still_has_data_after_the_unmount() {
    let mut node = Node::with_filled_disk("ext4").await;
    for (mount, pod, file) in [(None, "device", "device"), (node.mount.clone(), "pod", "pod/lost")]
    {
        node.mount = mount;
        node.sh(&format!("mkdir -p pod; echo precious >{file}"));
        node.start_pod(pod).await;
        assert_fails(node.unpublish(pod).await, Code::Internal, "not empty");
        assert_eq!(node.sh(&format!("cat {file}")), "precious");
    }
    node.assert_intact().await;
}

/// Checks that NodeExpandVolume fails until the disk has its new size, and then grows the
/// filesystem. The test uses XFS, because resizing a mounted ext4 needs CAP_SYS_RESOURCE, which
/// root may lack.
#[tokio::test]
#[ignore = "needs root"]
async fn node_expand_succeeds_only_after_the_disk_has_reached_the_requested_size() {
    let node = Node::with_filled_disk("xfs").await;
    node.stage().await.unwrap();
    node.publish("reader", true).await.unwrap();
    assert_fails(node.expand("missing", 500 << 20).await, Code::NotFound, "missing");
    assert_fails(node.expand("reader", 500 << 20).await, Code::Unavailable, "has not grown");
    node.sh("truncate --size=500M image; losetup --set-capacity $(readlink disk)");
    assert_eq!(node.expand("reader", 500 << 20).await.unwrap(), 500 << 20);
    assert!(node.total_bytes("reader").await.unwrap() > 400 << 20);
    node.stop_pod("reader").await;
    node.assert_intact().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_unstage_succeeds_after_the_symlink_to_the_device_was_removed() {
    let node = Node::with_filled_disk("ext4").await;
    node.start_pod("pod").await;
    node.sh("mv disk gone");
    node.stop_pod("pod").await;
    assert!(node.mounts().is_empty());
    node.sh("mv gone disk");
    node.assert_intact().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_unstage_does_not_detach_a_disk_if_its_device_file_cannot_be_opened() {
    let node = Node::with_filled_disk("ext4").await;
    node.stage().await.unwrap();
    node.sh("mv disk gone; ln -s disk disk");
    assert_fails(node.unstage().await, Code::Internal, "symbolic links");
    assert!(node.mounts().is_empty() && *node.storage.release_count.lock() == 1);
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_local_disk_allows_read_write_many_because_all_its_pods_run_on_the_same_node() {
    let mut node = Node::with_filled_disk("ext4").await;
    node.storage.source = |dir| Disk::at(dir.join("disk")).local().into();
    node.mode = Mode::MultiNodeMultiWriter;
    node.assert_intact().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn read_only_node_publish_succeeds_if_the_target_is_already_mounted_writable() {
    let mut node = Node::with_filled_disk("ext4").await;
    node.mode = Mode::SingleNodeSingleWriter;
    for (mount, create_command) in [(node.mount.clone(), "mkdir"), (None, "touch")] {
        node.mount = mount;
        // A target is writable if a driver has set `ro` only in its own container. For
        // a raw block volume, the kubelet also has a second mount of the device.
        node.start_pod("pod").await;
        node.sh(&format!("{create_command} kubelet; mount --bind pod kubelet"));
        node.publish("pod", true).await.unwrap();
        assert!(node.mounts().contains(&"pod".into()));
        node.sh("umount kubelet; rm -d kubelet");
        node.stop_pod("pod").await;
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_publish_and_unpublish_remove_a_leftover_device_symlink_at_the_target_path() {
    let mut node = Node::with_blank_disk("ext4");
    node.mount = None;
    node.mode = Mode::SingleNodeSingleWriter;
    node.stage().await.unwrap();
    node.sh("ln -s disk old; ln -s disk running; touch kubelet; mount --bind disk kubelet");
    node.unpublish("old").await.unwrap();
    node.publish("running", false).await.unwrap();
    node.sh("umount kubelet; rm kubelet");
    assert_eq!(node.mounts(), [Path::new("running")]);
    node.stop_pod("running").await;
    assert_eq!(node.sh("test -b disk; ls").replace("staging", "").trim(), "disk\nimage");
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_unstage_tells_the_driver_which_device_to_detach_even_if_the_driver_cannot_find_the_volume()
 {
    /// A driver whose `find` always returns `None`, and whose first `release_device` call fails.
    struct StorageThatFindsNothing {
        /// The path of a file that makes `release_device` fail while it exists. The failing call
        /// removes the file, so the next call succeeds.
        failure_marker: PathBuf,
        /// The device path that each call of `release_device` has received.
        released_devices: Arc<Mutex<Vec<Option<PathBuf>>>>,
    }
    #[tonic::async_trait]
    impl Storage for StorageThatFindsNothing {
        async fn find(&self, _: &str) -> Result<Option<Source>, Status> {
            Ok(None)
        }

        async fn release_device(&self, _: &str, device: Option<&Path>) -> Result<(), Status> {
            self.released_devices.lock().push(device.map(Path::to_owned));
            if fs::remove_file(&self.failure_marker).is_ok() {
                return Err(Status::internal("logout fails"));
            }
            Ok(())
        }
    }

    let node = Node::with_filled_disk("ext4").await;
    let released = Arc::default();
    node.stage().await.unwrap();
    node.sh("touch fails");
    let service = NodeService::new(StorageThatFindsNothing {
        failure_marker: node.path("fails"),
        released_devices: Arc::clone(&released),
    });
    let volume_id = "volume".into();
    let staging_target_path = node.path_string("staging");
    let request = NodeUnstageVolumeRequest { volume_id, staging_target_path };
    assert_fails(service.unstage(request.clone()).await, Code::Internal, "logout fails");
    for _ in 0..2 {
        service.unstage(request.clone()).await.unwrap();
    }
    let device = Some(PathBuf::from(&node.devices[0]));
    let reason = "the retry needs `diskseq`, which Linux lacks before 5.15";
    assert_eq!(*released.lock(), [device.clone(), device, None], "{reason}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_stage_waits_for_a_late_disk_until_the_time_limit() {
    let mut node = Node::with_blank_disk("ext4");
    node.sh("mv disk hidden");
    node.timeout = Duration::from_millis(100);
    assert_fails(node.stage().await, Code::Unavailable, "no disk at");
    assert_eq!(*node.storage.release_count.lock(), 1);

    node.timeout = TIMEOUT;
    let script = "sleep 8; mv hidden disk";
    let mut udev = command("sh").args(["-ec", script]).current_dir(&node.dir).spawn().unwrap();
    let staged = node.stage().await;
    assert!(udev.wait().unwrap().success());
    staged.unwrap();
    assert_eq!(*node.storage.release_count.lock(), 1);
}
