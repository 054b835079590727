//! CreateVolume and DeleteVolume, also when they are repeated, overlap or fail halfway.

use std::sync::Arc;

use tokio::sync::Barrier;

use super::*;

fn with_access(name: &str, access: &[VolumeCapability]) -> CreateVolumeRequest {
    CreateVolumeRequest { volume_capabilities: access.to_vec(), ..request(name) }
}

fn with_option(name: &str) -> CreateVolumeRequest {
    let mount = MountVolume { mount_flags: vec!["fast".into()], ..Default::default() };
    let access_type = Some(AccessType::Mount(mount));
    with_access(name, &[VolumeCapability { access_type, ..used_as("", Mode::SingleNodeWriter) }])
}

#[tokio::test]
async fn the_same_name_again_gives_the_same_volume_or_already_exists() {
    let served = Served::start().await;
    let volume = served.create(request("a")).await.unwrap();
    assert_eq!((&*volume.volume_id, volume.capacity_bytes), ("id-a", 32 * MIB));
    let smaller = CreateVolumeRequest { capacity_range: range(MIB), ..request("a") };
    assert_eq!(served.create(smaller).await.unwrap(), volume);
    let limit = Some(CapacityRange { required_bytes: 0, limit_bytes: MIB });
    for (wanted, text) in [
        (CreateVolumeRequest { capacity_range: range(33 * MIB), ..request("a") }, "another size"),
        (CreateVolumeRequest { capacity_range: limit, ..request("a") }, "another size"),
        (
            CreateVolumeRequest { volume_content_source: from_volume("id-a"), ..request("a") },
            "source",
        ),
        (with_option("a"), "other capabilities: unknown option fast"),
    ] {
        assert_fails(served.create(wanted).await, Code::AlreadyExists, text);
    }
    assert_eq!(served.cloud.state().requests.len(), 1);
}

#[tokio::test]
async fn the_driver_gets_a_validated_request() {
    let served = Served::start().await;
    let zone = |name| Topology { segments: map("zone", name).into_iter().collect() };
    let (requisite, preferred) = (vec![zone("a"), zone("b")], vec![zone("b")]);
    let wanted = CreateVolumeRequest {
        parameters: map("thin", "true").into_iter().chain(map("fsType", "XFS")).collect(),
        accessibility_requirements: Some(TopologyRequirement { requisite, preferred }),
        ..request("a")
    };
    served.create(wanted).await.unwrap();
    let new = served.cloud.state().requests.remove(0);
    assert_eq!((new.size, new.fs_type.as_deref()), (300 << 20, Some("xfs")));
    assert_eq!((new.parameters.thin, new.topologies), (true, vec![zone("b"), zone("a")]));
}

#[tokio::test]
async fn what_cannot_work_does_not_reach_the_driver() {
    let served = Served::start().await;
    let single = |fs_type| used_as(fs_type, Mode::SingleNodeWriter);
    let source =
        |volume_content_source| CreateVolumeRequest { volume_content_source, ..request("a") };
    for (wanted, code, text) in [
        (with_access("a", &[single("ntfs")]), Code::InvalidArgument, "expected ext4 or xfs"),
        (
            with_access("a", &[single(""), single("xfs")]),
            Code::InvalidArgument,
            "both ext4 and xfs",
        ),
        (with_option("a"), Code::InvalidArgument, "unknown option fast"),
        (
            CreateVolumeRequest { parameters: map("thn", "true"), ..request("a") },
            Code::InvalidArgument,
            "unknown parameter \"thn\"; expected csi.storage.k8s.io/fstype or thin",
        ),
        (
            CreateVolumeRequest { mutable_parameters: map("iops", "x"), ..request("a") },
            Code::InvalidArgument,
            "invalid iops",
        ),
        (
            CreateVolumeRequest { capacity_range: range(1 << 41), ..request("a") },
            Code::OutOfRange,
            "at most 1099511627776",
        ),
        (source(from_volume("id-b")), Code::NotFound, "volume id-b"),
        (source(from_snapshot("b")), Code::NotFound, "snapshot b"),
        (source(Some(VolumeContentSource::default())), Code::InvalidArgument, "has no volume ID"),
    ] {
        assert_fails(served.create(wanted).await, code, text);
    }
    assert!(served.cloud.state().requests.is_empty());
}

#[tokio::test]
async fn the_kind_decides_about_access() {
    use Mode::*;
    let disk = || Kind::disk(["ext4"]);
    for (kind, fs_type, mode, is_allowed) in [
        (disk(), "", SingleNodeMultiWriter, true),
        (disk(), "", MultiNodeReaderOnly, false),
        (disk(), "raw", SingleNodeWriter, false),
        (disk().multi_node(), "", MultiNodeReaderOnly, true),
        (disk().multi_node(), "", MultiNodeSingleWriter, false),
        (disk().multi_node(), "", MultiNodeMultiWriter, false),
        (disk().multi_node().raw_block(), "raw", MultiNodeMultiWriter, true),
        (Kind::directory(), "", MultiNodeMultiWriter, false),
        (Kind::directory().raw_block(), "raw", SingleNodeWriter, false),
        (Kind::directory().multi_node(), "ext4", MultiNodeMultiWriter, true),
    ] {
        let case = format!("{kind:?} {fs_type} {mode:?}");
        let build = |plugin: Plugin, cloud| plugin.with(ControllerService::new(cloud, kind));
        let (mut served, access) = (Served::start_with(build).await, [used_as(fs_type, mode)]);
        let created = served.create(with_access("a", &access)).await.map_err(|it| it.code());
        assert_eq!(created.err(), (!is_allowed).then_some(Code::InvalidArgument), "{case}");

        let volume_id = served.create(request("b")).await.unwrap().volume_id;
        let volume_capabilities = access.to_vec();
        let question = ValidateVolumeCapabilitiesRequest {
            volume_id,
            volume_capabilities,
            ..Default::default()
        };
        let response =
            served.client.validate_volume_capabilities(question).await.unwrap().into_inner();
        assert_eq!(
            [response.confirmed.is_some(), response.message.is_empty()],
            [is_allowed; 2],
            "{case}"
        );
    }
}

#[tokio::test]
async fn a_copy_names_its_source_and_has_at_least_its_size() {
    let served = Served::start().await;
    served.create(request("a")).await.unwrap();
    served.snapshot("monday", "id-a").await.unwrap();
    for (name, source) in [("b", from_volume("id-a")), ("c", from_snapshot("monday"))] {
        let (volume_content_source, capacity_range) = (source.clone(), range(MIB));
        let wanted = CreateVolumeRequest { volume_content_source, capacity_range, ..request(name) };
        for _ in 0..2 {
            let copy = served.create(wanted.clone()).await.unwrap();
            assert_eq!((&copy.content_source, copy.capacity_bytes), (&source, 32 * MIB));
        }
    }
}

#[tokio::test]
async fn an_unfinished_volume_is_hidden_and_made_again() {
    for (fault, code) in [
        (Fault::FailsHalfway(Code::Unavailable), Code::Unavailable),
        (Fault::TakesLong, Code::Aborted),
    ] {
        let mut served = Served::start().await;
        served.cloud.state().fault = Some(fault);
        assert_fails(served.create(request("a")).await, code, "");
        assert_fails(served.snapshot("monday", "id-a").await, Code::NotFound, "id-a");
        let list = served.client.list_volumes(ListVolumesRequest::default()).await.unwrap();
        assert!(list.get_ref().entries.is_empty());
        assert_eq!(served.create(request("a")).await.unwrap().capacity_bytes, 32 * MIB);
        assert_eq!(served.cloud.state().requests.len(), 2);
    }
}

#[tokio::test]
async fn kubernetes_may_give_up_only_if_nothing_is_left() {
    for (fault, cannot_delete, code, left) in [
        (Fault::FailsHalfway(Code::ResourceExhausted), false, Code::ResourceExhausted, 0),
        (Fault::FailsHalfway(Code::Internal), true, Code::Unavailable, 1),
        (Fault::FailsAtTheEnd(Code::Internal), false, Code::Unavailable, 1),
    ] {
        let served = Served::start().await;
        served.cloud.state().fault = Some(fault);
        served.cloud.state().cannot_delete = cannot_delete;
        assert_fails(served.create(request("a")).await, code, "the cloud fails");
        assert_eq!(served.cloud.state().volumes.len(), left);
    }
}

#[tokio::test]
async fn a_driver_that_would_not_find_its_volume_again_gets_an_error() {
    let served = Served::start().await;
    served.cloud.state().fault = Some(Fault::OtherId);
    assert_fails(served.create(request("a")).await, Code::Internal, "its method volume_id");
}

#[tokio::test]
async fn a_call_with_the_name_excludes_one_with_the_id() {
    let (served, driver) = (Served::start().await, Arc::new(Barrier::new(2)));
    served.cloud.state().fault = Some(Fault::Waits(Arc::clone(&driver)));
    let meanwhile = async {
        driver.wait().await;
        let deleted = served.delete("id-a").await;
        driver.wait().await;
        deleted
    };
    let (created, deleted) = tokio::join!(served.create(request("a")), meanwhile);
    assert_fails(deleted, Code::Aborted, "another operation on id-a");
    served.delete(&created.unwrap().volume_id).await.unwrap();
}

#[tokio::test]
async fn a_missing_volume_is_deleted_already_and_a_damaged_one_is_not() {
    let unattached = |cloud| ControllerService::new(cloud, Kind::disk(["ext4"]));
    let served = Served::start_with(|plugin, cloud| plugin.with(unattached(cloud))).await;
    served.delete("id-a").await.unwrap();
    served.create(request("a")).await.unwrap();
    served.cloud.state().cannot_find = true;
    // Kubernetes must not assume that the volume does not exist.
    assert_fails(served.create(request("a")).await, Code::Unavailable, "damaged");
    served.delete("id-a").await.unwrap();
    assert!(served.cloud.state().volumes.is_empty());
}

#[tokio::test]
async fn a_volume_that_may_be_attached_is_not_deleted_after_a_failed_lookup() {
    let served = Served::start().await;
    served.create(request("a")).await.unwrap();
    served.cloud.state().cannot_find = true;
    assert_fails(served.delete("id-a").await, Code::Internal, "damaged");
    assert_eq!(served.cloud.state().volumes.len(), 1);
}

#[tokio::test]
async fn local_volumes_are_on_their_node() {
    let build =
        |plugin: Plugin, cloud| plugin.with(full(cloud)).local_volumes().node_id("node-1").unwrap();
    let mut served = Served::start_with(build).await;
    let node =
        |name| Topology { segments: map("topology.disk.acme.io/node", name).into_iter().collect() };
    let on = |requisite| CreateVolumeRequest {
        accessibility_requirements: Some(TopologyRequirement { requisite, preferred: vec![] }),
        ..request("a")
    };
    assert_fails(
        served.create(on(vec![node("node-2")])).await,
        Code::ResourceExhausted,
        "this node",
    );
    let volume = served.create(on(vec![node("node-2"), node("node-1")])).await.unwrap();
    assert_eq!(volume.accessible_topology, [node("node-1")]);
    for (name, expected) in [("node-1", 100), ("node-2", 0)] {
        let request =
            GetCapacityRequest { accessible_topology: Some(node(name)), ..Default::default() };
        let response = served.client.get_capacity(request).await.unwrap();
        assert_eq!(response.get_ref().available_capacity, expected);
    }
}
