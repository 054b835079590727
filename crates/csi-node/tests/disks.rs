//! Bad moments between the stage and the unstage of a disk.

use std::io::ErrorKind;

use super::*;

#[tokio::test]
#[ignore = "needs root"]
async fn each_step_can_be_repeated() {
    let mut node = Node::filled("ext4").await;
    for (mount, mounts) in [(None, 1), (node.mount.clone(), 2)] {
        node.mount = mount;
        node.start_pod("pod").await;
        node.start_pod("pod").await;
        assert_eq!(node.mounts().len(), mounts);
        assert!(node.size("pod").await.unwrap() > 250 << 20);
        assert_fails(node.unstage().await, Code::FailedPrecondition, &node.text("pod"));
        for _ in 0..2 {
            node.end_pod("pod").await;
            assert!(node.mounts().is_empty() && !node.path("pod").exists());
        }
        assert_fails(node.size("pod").await, Code::NotFound, "is not mounted");
    }
    node.assert_intact().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_pod_gets_its_volume_whatever_is_on_the_staging_path() {
    let node = Node::filled("ext4").await;
    let other = "mount -t tmpfs tmpfs staging";
    for fault in ["umount staging", other, &format!("umount staging; {other}")] {
        node.stage().await.unwrap();
        node.sh(fault);
        node.publish("pod", false).await.unwrap();
        node.assert_data("pod");
        assert_eq!(node.mounts(), ["staging", "pod"].map(Path::new));
        node.end_pod("pod").await;
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_failed_file_system_is_mounted_again_when_its_pods_are_gone() {
    for (fs_type, options, fault) in FAILURES {
        let mut node = Node::filled(fs_type).await;
        node.set_options(options);
        node.start_pod("old").await;
        node.sh(fault);
        assert_fails(node.publish("new", false).await, Code::Unavailable, &node.text("old"));
        assert_fails(node.stage().await, Code::Unavailable, "the filesystem has");
        assert_eq!(node.mounts(), ["staging", "old"].map(Path::new));
        node.unpublish("old").await.unwrap();
        node.publish("new", false).await.unwrap();
        fs::write(node.path("new/more"), "text").unwrap();
        node.end_pod("new").await;
        node.assert_intact().await;
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_file_cannot_change_the_type_of_its_volume() {
    let node = Node::filled("xfs").await;
    // The second header of LUKS. Each block names 4 MiB as its place, and one of them gets there.
    let mut block = [0; 4096];
    block[..8].copy_from_slice(b"SKUL\xba\xbe\0\x02");
    block[256..264].copy_from_slice(&(4u64 << 20).to_be_bytes());
    node.start_pod("pod").await;
    fs::write(node.path("pod/disk-image"), block.repeat(2048)).unwrap();
    node.end_pod("pod").await;
    assert!(node.sh("wipefs --no-act image").contains("crypto_LUKS"));
    node.assert_intact().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_copy_of_a_mounted_disk_mounts_next_to_it() {
    for fs_type in FILE_SYSTEMS {
        let original = Node::filled(fs_type).await;
        original.start_pod("pod").await;
        original.sh("echo text >pod/in-the-journal; sync pod/in-the-journal");
        // The class of the copy may name another type.
        let mut copy = Node::blank("ext4");
        copy.storage.records.lock().push(Record::Used);
        copy.sh(&format!("cp {} image", original.text("image")));
        copy.plug("--read-only image");
        assert_fails(copy.stage().await, Code::FailedPrecondition, "add ro to its mountOptions");
        take_log();
        let has_warned = || take_log().contains("the last changes may be missing");
        copy.mode = Mode::SingleNodeReaderOnly;
        copy.assert_intact().await;
        assert!(has_warned());
        copy.plug("image");
        let before = copy.sh("cksum image");
        copy.mode = Mode::MultiNodeReaderOnly;
        copy.assert_intact().await;
        assert!(has_warned());
        assert_eq!(copy.sh("cksum image"), before);
        copy.mode = Mode::SingleNodeWriter;
        copy.assert_intact().await;
        copy.mode = Mode::MultiNodeReaderOnly;
        copy.start_pod("pod").await;
        assert!(copy.path("pod/in-the-journal").exists() && !has_warned());
        original.assert_data("pod");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn read_only_is_obeyed() {
    let mut node = Node::filled("ext4").await;
    let write =
        |node: &Node, pod| fs::write(node.path(pod).join("new"), "").map_err(|it| it.kind());
    node.set_options("nosuid");
    node.start_pod("writer").await;
    node.publish("reader", true).await.unwrap();
    assert_eq!(write(&node, "reader"), Err(ErrorKind::ReadOnlyFilesystem));
    assert_eq!(write(&node, "writer"), Ok(()));
    assert!(Mounts::read().unwrap().at(&node.path("reader")).unwrap().has_option("nosuid"));
    assert_fails(node.publish("reader", false).await, Code::AlreadyExists, "read-only");
    node.unpublish("reader").await.unwrap();
    node.end_pod("writer").await;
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
        node.end_pod("reader").await;
    }
    node.assert_intact().await;

    node.mount = None;
    node.plug("--read-only image");
    node.stage().await.unwrap();
    assert_fails(node.publish("writer", false).await, Code::FailedPrecondition, "set readOnly");
    node.publish("reader", true).await.unwrap();
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_kill_while_flags_are_set_leaves_nothing() {
    let node = Node::filled("ext4").await;
    let kill = "mkdir pod.csi-node; mount --bind staging pod.csi-node";
    node.stage().await.unwrap();
    node.sh(kill);
    node.publish("pod", true).await.unwrap();
    assert_eq!(node.mounts(), ["staging", "pod"].map(Path::new));
    node.sh(kill);
    node.end_pod("pod").await;
    assert!(node.mounts().is_empty() && !node.path("pod.csi-node").exists());
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_pod_can_start_while_its_volume_is_frozen() {
    for fs_type in FILE_SYSTEMS {
        let node = Node::filled(fs_type).await;
        node.start_pod("old").await;
        node.sh("fsfreeze --freeze old");
        let started = node.stage().await.and(node.publish("new", false).await);
        node.sh("fsfreeze --unfreeze old");
        started.unwrap();
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_file_system_on_a_raw_volume_belongs_to_its_user() {
    let mut node = Node::filled("xfs").await;
    node.mount = None;
    node.start_pod("pod").await;
    node.sh("mkdir own; mount $(readlink disk) own");
    let before = node.size("own").await.unwrap();
    node.sh("truncate --size=500M image; losetup --set-capacity $(readlink disk)");
    assert_eq!(node.expand("pod", 500 << 20).await.unwrap(), 500 << 20);
    assert_eq!(node.size("own").await.unwrap(), before);
    node.unpublish("pod").await.unwrap();
    assert_fails(node.unstage().await, Code::FailedPrecondition, &node.text("own"));
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_partition_that_cannot_grow_does_not_keep_pods_from_starting() {
    let mut node = Node::blank("ext4");
    node.limit = Duration::from_secs(3);
    node.plug("--partscan image");
    node.sh("addpart $(readlink disk) 1 2048 65536; ln -sf $(readlink disk)p1 disk");
    node.start_pod("pod").await;
    // The kubelet mounts on after this code alone.
    assert_fails(node.expand("pod", 300 << 20).await, Code::FailedPrecondition, "a partition");
}

#[tokio::test]
#[ignore = "needs root"]
async fn files_under_a_mount_point_are_kept() {
    let mut node = Node::filled("ext4").await;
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

/// With XFS, because resizing a mounted ext4 takes CAP_SYS_RESOURCE, which root may lack.
#[tokio::test]
#[ignore = "needs root"]
async fn an_expansion_succeeds_only_when_the_disk_has_grown() {
    let node = Node::filled("xfs").await;
    node.stage().await.unwrap();
    node.publish("reader", true).await.unwrap();
    assert_fails(node.expand("missing", 500 << 20).await, Code::NotFound, "missing");
    assert_fails(node.expand("reader", 500 << 20).await, Code::Unavailable, "has not grown");
    node.sh("truncate --size=500M image; losetup --set-capacity $(readlink disk)");
    assert_eq!(node.expand("reader", 500 << 20).await.unwrap(), 500 << 20);
    assert!(node.size("reader").await.unwrap() > 400 << 20);
    node.end_pod("reader").await;
    node.assert_intact().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_disk_whose_link_is_gone_is_unstaged() {
    let node = Node::filled("ext4").await;
    node.start_pod("pod").await;
    node.sh("mv disk gone");
    node.end_pod("pod").await;
    assert!(node.mounts().is_empty());
    node.sh("mv gone disk");
    node.assert_intact().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_disk_that_cannot_be_found_is_unmounted_but_not_released() {
    let node = Node::filled("ext4").await;
    node.stage().await.unwrap();
    node.sh("mv disk gone; ln -s disk disk");
    assert_fails(node.unstage().await, Code::Internal, "symbolic links");
    assert!(node.mounts().is_empty() && *node.storage.releases.lock() == 1);
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_local_disk_may_have_any_access_mode() {
    let mut node = Node::filled("ext4").await;
    node.storage.source = |dir| Disk::at(dir.join("disk")).local().into();
    node.mode = Mode::MultiNodeMultiWriter;
    node.assert_intact().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_target_of_an_earlier_version_is_published_again() {
    let mut node = Node::filled("ext4").await;
    node.mode = Mode::SingleNodeSingleWriter;
    for (mount, make) in [(node.mount.clone(), "mkdir"), (None, "touch")] {
        node.mount = mount;
        // Its `ro` has ended with its container. The kubelet has a second mount of a device.
        node.start_pod("pod").await;
        node.sh(&format!("{make} kubelet; mount --bind pod kubelet"));
        node.publish("pod", true).await.unwrap();
        assert!(node.mounts().contains(&"pod".into()));
        node.sh("umount kubelet; rm -d kubelet");
        node.end_pod("pod").await;
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_raw_volume_that_another_driver_has_published_as_a_link_is_taken_over() {
    let mut node = Node::blank("ext4");
    (node.mount, node.mode) = (None, Mode::SingleNodeSingleWriter);
    node.stage().await.unwrap();
    node.sh("ln -s disk old; ln -s disk running; touch kubelet; mount --bind disk kubelet");
    node.unpublish("old").await.unwrap();
    node.publish("running", false).await.unwrap();
    node.sh("umount kubelet; rm kubelet");
    assert_eq!(node.mounts(), [Path::new("running")]);
    node.end_pod("running").await;
    assert_eq!(node.sh("test -b disk; ls").replace("staging", "").trim(), "disk\nimage");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_driver_that_cannot_find_its_disk_gets_it_for_the_release() {
    /// The first release fails.
    struct Forgetful(PathBuf, Arc<Mutex<Vec<Option<PathBuf>>>>);
    #[tonic::async_trait]
    impl Storage for Forgetful {
        async fn find(&self, _: &str) -> Result<Option<Source>, Status> {
            Ok(None)
        }

        async fn release_device(&self, _: &str, device: Option<&Path>) -> Result<(), Status> {
            self.1.lock().push(device.map(Path::to_owned));
            fs::remove_file(&self.0).map_or(Ok(()), |()| Err(Status::internal("logout fails")))
        }
    }

    let (node, released) = (Node::filled("ext4").await, Arc::default());
    node.stage().await.unwrap();
    node.sh("touch fails");
    let service = NodeService::new(Forgetful(node.path("fails"), Arc::clone(&released)));
    let (volume_id, staging_target_path) = ("volume".into(), node.text("staging"));
    let request = NodeUnstageVolumeRequest { volume_id, staging_target_path };
    assert_fails(service.unstage(request.clone()).await, Code::Internal, "logout fails");
    for _ in 0..2 {
        service.unstage(request.clone()).await.unwrap();
    }
    let device = Some(PathBuf::from(&node.devices[0]));
    assert_eq!(*released.lock(), [device.clone(), device, None]);
}
