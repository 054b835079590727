//! A disk is formatted only if both its record and its content say that it is blank.

use super::*;

#[tokio::test]
#[ignore = "needs root"]
async fn a_blank_disk_is_formatted_once() {
    for fs_type in FILE_SYSTEMS {
        let node = Node::filled(fs_type).await;
        node.assert_intact().await;
        assert_eq!(node.sh("blkid -p -o value -s TYPE disk"), fs_type);
        assert_eq!(*node.storage.records.lock(), [Record::Blank, Record::Formatting, Record::Used]);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn without_a_record_nothing_is_formatted() {
    struct Plain(PathBuf);
    #[tonic::async_trait]
    impl Storage for Plain {
        async fn find(&self, _: &str) -> Result<Option<Source>, Status> {
            Ok(Some(Disk::at(&self.0).into()))
        }
    }

    let node = Node::blank("ext4");
    let request = NodeStageVolumeRequest {
        staging_target_path: node.text("staging"),
        volume_capability: node.capability(),
        ..Default::default()
    };
    let staged = NodeService::new(Plain(node.path("disk"))).stage(request).await;
    assert_fails(staged, Code::FailedPrecondition, "got zeros; not formatting");
    node.storage.records.lock().clear();
    assert_fails(node.stage().await, Code::Unavailable, "cannot read whether volume ever had data");
    assert_eq!(node.sh("stat --format=%b image"), "0");
}

#[tokio::test]
#[ignore = "needs root"]
async fn nothing_is_mounted_before_the_record_is_stored() {
    for fs_type in FILE_SYSTEMS {
        let mut node = Node::blank(fs_type);
        for (refused, is_untouched) in [(Record::Formatting, true), (Record::Used, false)] {
            node.storage.refused = Some(refused);
            assert_fails(node.stage().await, Code::Unavailable, "the cloud is down");
            assert!(node.mounts().is_empty());
            assert_eq!(node.sh("stat --format=%b image") == "0", is_untouched);
        }
        node.storage.refused = None;
        node.fill().await;
        node.assert_intact().await;
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_stale_record_does_not_cost_the_data() {
    for fs_type in FILE_SYSTEMS {
        let node = Node::filled(fs_type).await;
        for stale in [Record::Blank, Record::Formatting] {
            node.storage.records.lock().push(stale);
            assert_fails(
                node.stage().await,
                Code::FailedPrecondition,
                "filesystem that was in use",
            );
        }
        node.storage.records.lock().push(Record::Used);
        node.assert_intact().await;
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn what_a_pod_wrote_to_a_raw_disk_is_kept() {
    let table =
        [&[0, 0, 0, 0, 0x83, 0, 0, 0, 0, 8, 0, 0, 0, 8][..], &[0; 50], b"\x55\xaa"].concat();
    for (offset, bytes, found, signature) in [
        (446, &table[..], "got a partition table", Some("dos")),
        (0, b"LUKS\xba\xbe\0\x01", "got LUKS", Some("crypto_LUKS")),
        (500_000, b"x", "got zeros", None),
        ((300 << 20) - 1, b"x", "got zeros", None),
    ] {
        let mut node = Node::blank("ext4");
        let mount = node.mount.take();
        node.start_pod("pod").await;
        let disk = File::options().write(true).open(node.path("disk")).unwrap();
        disk.write_all_at(bytes, offset).and_then(|()| disk.sync_all()).unwrap();
        node.end_pod("pod").await;
        let before = node.sh("cksum image");

        node.mount = mount;
        assert_fails(node.stage().await, Code::FailedPrecondition, found);
        node.storage.records.lock().push(Record::Blank);
        assert_fails(node.stage().await, Code::FailedPrecondition, signature.unwrap_or("has data"));
        if let Some(signature) = signature {
            node.storage.records.lock().push(Record::Formatting);
            assert_fails(node.stage().await, Code::FailedPrecondition, signature);
        }
        assert_eq!(node.sh("cksum image"), before);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_use_that_cannot_work_leaves_the_disk_blank() {
    for (fs_type, mode, code, text) in [
        ("btrfs", Mode::SingleNodeWriter, Code::InvalidArgument, "expected ext4 or xfs"),
        ("ext4", Mode::MultiNodeReaderOnly, Code::FailedPrecondition, "blank and read-only"),
        ("ext4", Mode::MultiNodeMultiWriter, Code::FailedPrecondition, "several nodes"),
    ] {
        let mut node = Node::blank(fs_type);
        node.mode = mode;
        assert_fails(node.stage().await, code, text);
        assert_eq!(*node.storage.records.lock(), [Record::Blank]);
        assert_eq!(*node.storage.releases.lock(), 1);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn another_disk_is_not_formatted() {
    let mut node = Node::blank("ext4");
    node.sh("truncate --size=300M other");
    node.plug("other");
    assert_fails(node.stage().await, Code::FailedPrecondition, r#""image", got ["other"]"#);
    node.storage.source = |dir| Disk::at(dir.join("disk")).into();
    assert_fails(node.stage().await, Code::FailedPrecondition, "provides no serial number");
    node.sh("ln -sf image disk");
    assert_fails(node.stage().await, Code::FailedPrecondition, "is not a block device");
    assert_eq!(node.sh("stat --format=%b image other"), "0\n0");
}

fn without_record(fs_type: &str) -> Node {
    let node = Node::blank(fs_type);
    *node.storage.records.lock() = vec![Record::Unknown];
    node
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_disk_with_an_unknown_past_is_formatted_once_with_the_options_of_the_driver() {
    for fs_type in FILE_SYSTEMS {
        let mut node = without_record(fs_type);
        node.storage.mkfs_options = "--wrong";
        assert_fails(node.stage().await, Code::Internal, "mkfs");
        node.storage.mkfs_options = "-L mine";
        node.fill().await;
        node.assert_intact().await;
        assert_eq!(node.sh("blkid -p -o value -s LABEL disk"), "mine");
        assert_eq!(*node.storage.records.lock(), [Record::Unknown]);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_disk_with_an_unknown_past_is_not_formatted_after_it_has_lost_both_ends() {
    for fs_type in FILE_SYSTEMS {
        let node = without_record(fs_type);
        node.fill().await;
        node.sh(
            "for at in 0 298; do dd if=/dev/zero of=disk bs=1M seek=$at count=2 conv=fsync; done",
        );
        let before = node.sh("cksum image");
        assert_fails(node.stage().await, Code::FailedPrecondition, "has data; not formatting");
        assert_eq!(node.sh("cksum image"), before);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_disk_with_an_unknown_past_needs_its_serial_number() {
    let mut node = without_record("ext4");
    node.storage.source = |dir| Disk::at(dir.join("disk")).into();
    assert_fails(node.stage().await, Code::FailedPrecondition, "no serial number");
    node.storage.source = |dir| Disk::at(dir.join("disk")).serial("other").into();
    assert_fails(node.stage().await, Code::FailedPrecondition, "another disk");
    assert_eq!(node.sh("stat --format=%b image"), "0");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_disk_that_was_staged_is_not_formatted_for_the_next_pod() {
    let mut node = without_record("ext4");
    node.stage().await.unwrap();
    // A reboot, after which the backend is half up. The zeros are on another device, because the
    // container of another test may keep the file system, which then writes its superblock later.
    node.sh("umount staging; mkdir zeros; truncate --size=300M zeros/image");
    node.plug("zeros/image");
    for _ in 0..2 {
        assert_fails(node.publish("pod", false).await, Code::Unavailable, "not formatting");
    }
    assert_eq!(node.sh("stat --format=%b zeros/image"), "0");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_volume_without_a_type_gets_the_one_that_the_controller_has_promised() {
    use csi_identity::{Declared, Endpoint, Listener, Plugin, StorageService};

    struct Xfs;
    impl StorageService for Xfs {
        fn default_fs_type(&self) -> Option<&str> {
            Some("xfs")
        }

        fn add_to(self: Box<Self>, plugin: Plugin, _: &Declared) -> Plugin {
            plugin
        }
    }

    let node = Node::blank("");
    let endpoint = Endpoint::from_path(node.path("csi.sock")).unwrap();
    let listener = Listener::bind(&endpoint, &Default::default()).unwrap();
    let plugin = Plugin::new("disk.acme.io", "1").unwrap().with(node.service()).with(Xfs);
    tokio::spawn(plugin.serve(listener, std::future::pending()));
    let request = NodeStageVolumeRequest {
        volume_id: "volume".into(),
        staging_target_path: node.text("staging"),
        volume_capability: node.capability(),
        ..Default::default()
    };
    let channel = grpc_socket::Channel::new(endpoint, &Default::default());
    node_client::NodeClient::new(channel).node_stage_volume(request).await.unwrap();
    assert_eq!(node.sh("blkid -p -o value -s TYPE disk"), "xfs");
}
