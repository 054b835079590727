//! Tests that a disk is formatted only if it really is blank, and the driver's `Record`, which says
//! whether the disk ever had data, allows formatting.

use super::*;

#[tokio::test]
#[ignore = "needs root"]
async fn node_stage_formats_a_blank_disk_only_the_first_time() {
    for fs_type in FS_TYPES {
        let node = Node::with_filled_disk(fs_type).await;
        node.assert_intact().await;
        assert_eq!(node.sh("blkid -p -o value -s TYPE disk"), fs_type);
        assert_eq!(*node.storage.records.lock(), [Record::Blank, Record::Formatting, Record::Used]);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_stage_does_not_format_a_disk_if_the_driver_has_not_permitted_formatting() {
    struct StorageWithoutRecords(PathBuf);
    #[tonic::async_trait]
    impl Storage for StorageWithoutRecords {
        async fn find(&self, _: &str) -> Result<Option<Source>, Status> {
            Ok(Some(Disk::at(&self.0).into()))
        }
    }

    let node = Node::with_blank_disk("ext4");
    let request = NodeStageVolumeRequest {
        staging_target_path: node.path_string("staging"),
        volume_capability: node.capability(),
        ..Default::default()
    };
    let staged = NodeService::new(StorageWithoutRecords(node.path("disk"))).stage(request).await;
    assert_fails(staged, Code::FailedPrecondition, "got zeros; not formatting");
    node.storage.records.lock().clear();
    assert_fails(node.stage().await, Code::Unavailable, "cannot read whether volume ever had data");
    assert_eq!(node.sh("stat --format=%b image"), "0");
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_stage_mounts_nothing_if_the_driver_fails_to_mark_a_new_disk_as_used() {
    for fs_type in FS_TYPES {
        let mut node = Node::with_blank_disk(fs_type);
        for (refused_record, is_untouched) in [(Record::Formatting, true), (Record::Used, false)] {
            node.storage.refused_record = Some(refused_record);
            assert_fails(node.stage().await, Code::Unavailable, "the cloud is down");
            assert!(node.mounts().is_empty());
            assert_eq!(node.sh("stat --format=%b image") == "0", is_untouched);
        }
        node.storage.refused_record = None;
        node.fill().await;
        node.assert_intact().await;
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_stage_does_not_format_a_used_filesystem_even_if_the_driver_says_that_the_disk_is_blank()
 {
    for fs_type in FS_TYPES {
        let node = Node::with_filled_disk(fs_type).await;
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
async fn node_stage_does_not_format_a_disk_that_has_data_from_earlier_use_as_a_raw_block_volume() {
    let partition_table =
        [&[0, 0, 0, 0, 0x83, 0, 0, 0, 0, 8, 0, 0, 0, 8][..], &[0; 50], b"\x55\xaa"].concat();
    for (offset, bytes, expected_message, signature) in [
        (446, &partition_table[..], "got a partition table", Some("dos")),
        (0, b"LUKS\xba\xbe\0\x01", "got LUKS", Some("crypto_LUKS")),
        (500_000, b"x", "got zeros", None),
        ((300 << 20) - 1, b"x", "got zeros", None),
    ] {
        let mut node = Node::with_blank_disk("ext4");
        let mount = node.mount.take();
        node.start_pod("pod").await;
        let disk = File::options().write(true).open(node.path("disk")).unwrap();
        disk.write_all_at(bytes, offset).and_then(|()| disk.sync_all()).unwrap();
        node.stop_pod("pod").await;
        let before = node.sh("cksum image");

        node.mount = mount;
        assert_fails(node.stage().await, Code::FailedPrecondition, expected_message);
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
async fn node_stage_does_not_format_a_disk_if_the_fs_type_or_the_access_mode_is_unsupported() {
    for (fs_type, mode, code, text) in [
        ("btrfs", Mode::SingleNodeWriter, Code::InvalidArgument, "expected ext4 or xfs"),
        ("ext4", Mode::MultiNodeReaderOnly, Code::FailedPrecondition, "blank and read-only"),
        ("ext4", Mode::MultiNodeMultiWriter, Code::FailedPrecondition, "several nodes"),
    ] {
        let mut node = Node::with_blank_disk(fs_type);
        node.mode = mode;
        assert_fails(node.stage().await, code, text);
        assert_eq!(*node.storage.records.lock(), [Record::Blank]);
        assert_eq!(*node.storage.release_count.lock(), 1);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_stage_formats_a_disk_only_if_it_has_the_serial_number_that_the_driver_expects() {
    let mut node = Node::with_blank_disk("ext4");
    node.sh("truncate --size=300M other");
    node.attach_loop_device("other");
    assert_fails(node.stage().await, Code::FailedPrecondition, r#""image", got ["other"]"#);
    node.storage.source = |dir| Disk::at(dir.join("disk")).into();
    assert_fails(node.stage().await, Code::FailedPrecondition, "provides no serial number");
    node.sh("ln -sf image disk");
    assert_fails(node.stage().await, Code::FailedPrecondition, "is not a block device");
    assert_eq!(node.sh("stat --format=%b image other"), "0\n0");
}

/// Creates a test node with a blank disk, whose driver cannot store whether the disk ever had data
/// (`Record::Unknown`).
fn node_with_unknown_record(fs_type: &str) -> Node {
    let node = Node::with_blank_disk(fs_type);
    *node.storage.records.lock() = vec![Record::Unknown];
    node
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_stage_formats_an_all_zero_disk_if_the_driver_permits_formatting_disks_that_look_blank()
 {
    for fs_type in FS_TYPES {
        let mut node = node_with_unknown_record(fs_type);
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
async fn node_stage_does_not_format_a_disk_that_has_zeros_at_both_ends_but_data_in_the_middle() {
    for fs_type in FS_TYPES {
        let node = node_with_unknown_record(fs_type);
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
async fn node_stage_does_not_format_an_all_zero_disk_if_its_serial_number_cannot_be_verified() {
    let mut node = node_with_unknown_record("ext4");
    node.storage.source = |dir| Disk::at(dir.join("disk")).into();
    assert_fails(node.stage().await, Code::FailedPrecondition, "no serial number");
    node.storage.source = |dir| Disk::at(dir.join("disk")).serial("other").into();
    assert_fails(node.stage().await, Code::FailedPrecondition, "another disk");
    assert_eq!(node.sh("stat --format=%b image"), "0");
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_publish_does_not_format_a_previously_staged_disk_that_now_reads_as_zeros() {
    let mut node = node_with_unknown_record("ext4");
    node.stage().await.unwrap();
    // This simulates a reboot, after which a partly available backend returns zeros. The zeros are
    // on another device, because the container of another test may keep the filesystem mounted.
    // That filesystem would write its superblock later.
    node.sh("umount --lazy staging; mkdir zeros; truncate --size=300M zeros/image");
    node.attach_loop_device("zeros/image");
    for _ in 0..2 {
        assert_fails(node.publish("pod", false).await, Code::Unavailable, "not formatting");
    }
    assert_eq!(node.sh("stat --format=%b zeros/image"), "0");
}

#[tokio::test]
#[ignore = "needs root"]
async fn volume_without_fs_type_is_formatted_with_the_default_filesystem_of_the_controller_service()
{
    use csi_identity::{Declared, Endpoint, Listener, Plugin, StorageService};

    struct XfsController;
    impl StorageService for XfsController {
        fn default_fs_type(&self) -> Option<&str> {
            Some("xfs")
        }

        fn add_to(self: Box<Self>, plugin: Plugin, _: &Declared) -> Plugin {
            plugin
        }
    }

    let node = Node::with_blank_disk("");
    let endpoint = Endpoint::from_path(node.path("csi.sock")).unwrap();
    let listener = Listener::bind(&endpoint, &Default::default()).unwrap();
    let plugin = Plugin::new("disk.acme.io", "1").unwrap().with(node.service()).with(XfsController);
    tokio::spawn(plugin.serve(listener, std::future::pending()));
    let request = NodeStageVolumeRequest {
        volume_id: "volume".into(),
        staging_target_path: node.path_string("staging"),
        volume_capability: node.capability(),
        ..Default::default()
    };
    let channel = grpc_socket::Channel::new(endpoint, &Default::default());
    node_client::NodeClient::new(channel).node_stage_volume(request).await.unwrap();
    assert_eq!(node.sh("blkid -p -o value -s TYPE disk"), "xfs");
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_check_of_a_blank_disk_does_not_read_beyond_its_end() {
    let mut node = node_with_unknown_record("ext4");
    // The check reads at each power of two, and this size is one.
    node.sh("mkdir small; truncate --size=64M small/image");
    node.attach_loop_device("small/image");
    node.stage().await.unwrap();
    assert_eq!(node.sh("blkid -p -o value -s TYPE disk"), "ext4");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_used_filesystem_mounts_while_its_record_cannot_be_read() {
    for fs_type in FS_TYPES {
        let mut node = Node::with_filled_disk(fs_type).await;
        node.storage.records.lock().clear();
        for mode in [Mode::SingleNodeWriter, Mode::MultiNodeReaderOnly] {
            node.mode = mode;
            node.assert_intact().await;
            assert!(take_log().contains("the cloud is down"));
        }
        node.mount = None;
        assert_fails(node.stage().await, Code::Unavailable, "cannot read whether");
        assert!(node.storage.records.lock().is_empty());
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_used_filesystem_mounts_while_the_lookup_of_its_record_hangs() {
    let mut node = Node::with_filled_disk("ext4").await;
    node.storage.before_lookup = |dir| wait_for("the test ends", || !dir.exists());
    node.assert_intact().await;
    assert!(take_log().contains("no response after 5s"));
}

#[test]
#[ignore = "needs root"]
fn a_used_filesystem_mounts_in_a_runtime_without_timers() {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(async { Node::with_filled_disk("ext4").await.assert_intact().await });
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_filesystem_that_may_be_formatted_again_does_not_mount_without_its_record() {
    for fs_type in FS_TYPES {
        let mut node = Node::with_blank_disk(fs_type);
        node.storage.refused_record = Some(Record::Used);
        assert_fails(node.stage().await, Code::Unavailable, "cannot record whether");
        let uuid = node.sh("blkid -p -o value -s UUID disk");
        node.storage.records.lock().clear();
        for mode in [Mode::SingleNodeWriter, Mode::MultiNodeReaderOnly] {
            node.mode = mode;
            assert_fails(node.stage().await, Code::Unavailable, "cannot read whether");
        }
        assert_eq!(node.sh("blkid -p -o value -s UUID disk"), uuid);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_disk_that_the_driver_has_identified_is_formatted_unless_its_serial_number_is_wrong() {
    let mut node = Node::with_blank_disk("ext4");
    node.storage.source = |dir| Disk::at(dir.join("disk")).serial("other").identified().into();
    assert_fails(node.stage().await, Code::FailedPrecondition, "another disk");
    node.storage.source = |dir| Disk::at(dir.join("disk")).identified().into();
    node.fill().await;
    node.assert_intact().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_new_disk_with_random_bytes_is_formatted_only_if_it_is_recorded_as_formatting() {
    for fs_type in FS_TYPES {
        let node = Node::with_blank_disk(fs_type);
        let disk = File::options().write(true).open(node.path("disk")).unwrap();
        disk.write_all_at(&test_data(), 0).and_then(|()| disk.sync_all()).unwrap();
        assert_fails(node.stage().await, Code::FailedPrecondition, "has data");
        node.storage.records.lock().push(Record::Unknown);
        assert_fails(node.stage().await, Code::FailedPrecondition, "got unknown data");
        node.storage.records.lock().push(Record::Formatting);
        node.stage().await.unwrap();
    }
}
