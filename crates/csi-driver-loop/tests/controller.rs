//! Tests the Controller service, which creates volumes and snapshots as files. These tests do not
//! need root.

use std::os::unix::fs::MetadataExt;

use super::*;

#[tokio::test]
async fn the_driver_passes_the_csi_conformance_checks() {
    let node = TestNode::start().await;
    node.assert_conforms().await;
}

#[tokio::test]
async fn creating_a_raw_block_volume_is_idempotent_and_preallocates_its_space() {
    assert_created_once_and_preallocated(block_capability()).await;
}

#[tokio::test]
#[ignore = "needs mkfs.ext4"]
async fn creating_a_filesystem_volume_is_idempotent_and_preallocates_its_space() {
    assert_created_once_and_preallocated(mount_capability("")).await;
}

/// Asserts that CreateVolume and DeleteVolume are idempotent, and that only a thick volume
/// allocates its disk space at creation.
async fn assert_created_once_and_preallocated(capability: VolumeCapability) {
    let mut node = TestNode::start().await;
    let request = || create_request("pvc-1", 32 * MIB, capability.clone());
    let volume = node.create(request()).await.unwrap();
    assert_eq!((&*volume.volume_id, volume.capacity_bytes), ("node-1/pvc-1", 32 * MIB));
    assert_eq!(volume.accessible_topology[0].segments["topology.loop.csi.internal/node"], "node-1");
    assert_eq!(node.create(request()).await.unwrap(), volume);
    assert_eq!(
        status_code(node.create(create_request("pvc-1", 64 * MIB, block_capability())).await),
        Code::AlreadyExists
    );

    let thin = [("thin".to_owned(), "true".to_owned())].into();
    let request = CreateVolumeRequest {
        parameters: thin,
        ..create_request("pvc-2", 32 * MIB, block_capability())
    };
    node.create(request).await.unwrap();
    let allocated_bytes = |name: &str| {
        let image = node.data_dir.join("volumes").join(name);
        fs::metadata(image).unwrap().blocks() * 512
    };
    assert!(allocated_bytes("pvc-1.img") >= 32 << 20);
    assert_eq!(allocated_bytes("pvc-2.img"), 0);

    node.delete(&volume).await.unwrap();
    node.delete(&volume).await.unwrap();
    let mut files = node.files();
    files.sort();
    assert_eq!(files, ["pvc-2.img", "pvc-2.json"]);
}

#[tokio::test]
async fn invalid_create_volume_requests_fail_and_leave_no_files() {
    let mut node = TestNode::start().await;
    let valid_request = || create_request("pvc-1", 32 * MIB, mount_capability(""));
    let many_nodes = VolumeCapability {
        access_mode: Some(AccessMode { mode: Mode::MultiNodeMultiWriter.into() }),
        ..mount_capability("")
    };
    let other_node = Topology {
        segments: [("topology.loop.csi.internal/node".to_owned(), "node-2".to_owned())].into(),
    };
    let other_node = TopologyRequirement { requisite: vec![other_node], preferred: vec![] };
    let parameter = |key: &str, value: &str| CreateVolumeRequest {
        parameters: [(key.to_owned(), value.to_owned())].into(),
        ..valid_request()
    };
    let option = |option: &str| {
        let mount_flags = vec!["noatime".to_owned(), option.to_owned()];
        let mount = MountVolume { mount_flags, ..Default::default() };
        create_request("pvc-1", 32 * MIB, capability_with(AccessType::Mount(mount)))
    };
    let limit = Some(CapacityRange { required_bytes: 0, limit_bytes: MIB });
    for (request, expected, message) in [
        (create_request("../pvc", MIB, block_capability()), Code::InvalidArgument, "invalid name"),
        (
            create_request("pvc-1", MIB, mount_capability("ntfs")),
            Code::InvalidArgument,
            "expected ext4 or xfs",
        ),
        (
            create_request("pvc-1", MIB, many_nodes),
            Code::InvalidArgument,
            "MULTI_NODE_MULTI_WRITER",
        ),
        (parameter("thn", "true"), Code::InvalidArgument, "\"thn\"; expected csi.storage.k8s.io/"),
        (parameter("thin", "yes"), Code::InvalidArgument, "\"yes\": expected \"true\""),
        (parameter("fsType", "btrfs"), Code::InvalidArgument, "\"btrfs\": expected ext4 or xfs"),
        (option("noatimee"), Code::InvalidArgument, "unknown mount option \"noatimee\" for ext4"),
        (
            CreateVolumeRequest { capacity_range: limit, ..valid_request() },
            Code::OutOfRange,
            "16777216",
        ),
        (create_request("pvc-1", 1 << 60, block_capability()), Code::ResourceExhausted, "are free"),
        (
            CreateVolumeRequest { accessibility_requirements: Some(other_node), ..valid_request() },
            Code::ResourceExhausted,
            "this node",
        ),
        (
            CreateVolumeRequest {
                volume_content_source: from_volume("node-2/pvc-9"),
                ..valid_request()
            },
            Code::ResourceExhausted,
            "node-2/pvc-9 is on node node-2",
        ),
        (
            CreateVolumeRequest {
                volume_content_source: from_volume("node-1/pvc-9"),
                ..valid_request()
            },
            Code::NotFound,
            "node-1/pvc-9",
        ),
    ] {
        let error = node.create(request).await.unwrap_err();
        assert_eq!(error.code(), expected, "{error}");
        assert!(error.message().contains(message), "{error}");
    }
    assert!(node.files().is_empty());
}

#[tokio::test]
#[ignore = "needs mkfs.ext4"]
async fn create_volume_accepts_storage_class_parameters_in_upper_and_lower_case() {
    let mut node = TestNode::start().await;
    for (number, (key, value)) in
        [("fsType", "ext4"), ("fstype", "EXT4"), ("thin", "True")].into_iter().enumerate()
    {
        let request = CreateVolumeRequest {
            parameters: [(key.to_owned(), value.to_owned())].into(),
            ..create_request(&format!("pvc-{number}"), 16 * MIB, mount_capability(""))
        };
        node.create(request).await.unwrap();
    }
}

#[tokio::test]
async fn create_volume_rounds_the_size_to_whole_sectors_without_exceeding_limit_bytes() {
    let mut node = TestNode::start().await;
    for (required, limit, expected) in [
        (16_777_217, 0, Ok(16_781_312)),
        (0, 20_000_001, Ok(19_996_672)),
        (16_777_217, 16_777_218, Err(Code::OutOfRange)),
    ] {
        let capacity_range = Some(CapacityRange { required_bytes: required, limit_bytes: limit });
        let name = format!("pvc-{required}-{limit}");
        let request =
            CreateVolumeRequest { capacity_range, ..create_request(&name, 0, block_capability()) };
        let volume = node.create(request.clone()).await;
        if let Ok(volume) = &volume {
            let image = node.data_dir.join(format!("volumes/{name}.img"));
            assert_eq!(fs::metadata(image).unwrap().len(), volume.capacity_bytes.cast_unsigned());
            assert_eq!(node.create(request).await.unwrap(), *volume);
        }
        let size = volume.map(|volume| volume.capacity_bytes).map_err(|error| error.code());
        assert_eq!(size, expected);
    }
}

#[tokio::test]
async fn get_capacity_reports_a_maximum_volume_size_above_the_free_space_only_for_thin_volumes() {
    let mut node = TestNode::start().await;
    for thin in [false, true] {
        let parameters = [("thin".to_owned(), thin.to_string())].into();
        let request = GetCapacityRequest { parameters, ..Default::default() };
        let capacity = node.controller.get_capacity(request).await.unwrap().into_inner();
        let largest = capacity.maximum_volume_size.unwrap();
        // The scheduler compares the size of a PVC with the maximum volume size.
        assert_eq!(largest > capacity.available_capacity, thin, "{capacity:?}");
    }
}

#[tokio::test]
async fn a_snapshot_can_be_restored_after_its_volume_is_deleted() {
    let mut node = TestNode::start().await;
    let volume = node.create(create_request("pvc-1", 4 * MIB, block_capability())).await.unwrap();
    let image = |name: &str| node.data_dir.join("volumes").join(name);
    let original = image("pvc-1.img");
    let restored = image("pvc-2.img");
    // If this process wrote the image, a child that another test forks could keep the file open.
    run("sh", &["-ec", r"head -c 4194304 /dev/zero | tr '\0' x >$0", path_str(&original)]);
    finish_restore(&original);
    let snapshot = node.snapshot(&volume, "snapshot-1").await.unwrap();
    assert_eq!(node.snapshot(&volume, "snapshot-1").await.unwrap(), snapshot);
    node.delete(&volume).await.unwrap();

    let source = from_snapshot(&snapshot);
    let request = CreateVolumeRequest {
        volume_content_source: source.clone(),
        ..create_request("pvc-2", 8 * MIB, block_capability())
    };
    assert_eq!(node.create(request).await.unwrap().content_source, source);
    let content = fs::read(restored).unwrap();
    assert_eq!(
        (content.len(), content.iter().filter(|byte| **byte == b'x').count()),
        (8 << 20, 4 << 20)
    );
}

#[tokio::test]
async fn list_volumes_returns_pages_of_the_requested_size() {
    let mut node = TestNode::start().await;
    for name in ["a", "b", "c", "d"] {
        node.create(create_request(name, MIB, block_capability())).await.unwrap();
    }
    let mut pages = Vec::new();
    let mut starting_token = String::new();
    loop {
        let request = ListVolumesRequest { max_entries: 3, starting_token };
        let page = node.controller.list_volumes(request).await.unwrap().into_inner();
        let ids = page.entries.into_iter().map(|entry| entry.volume.unwrap().volume_id);
        pages.push(ids.collect::<Vec<_>>());
        starting_token = page.next_token;
        if starting_token.is_empty() {
            break;
        }
    }
    assert_eq!(pages, [vec!["node-1/a", "node-1/b", "node-1/c"], vec!["node-1/d"]]);
}
