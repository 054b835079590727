//! Tests CreateVolume and DeleteVolume, including calls that are repeated, overlap, or fail
//! halfway.

use std::sync::Arc;

use tokio::sync::Barrier;

use super::memory_driver::Method;
use super::*;

fn request_with_capabilities(name: &str, access: &[VolumeCapability]) -> CreateVolumeRequest {
    CreateVolumeRequest { volume_capabilities: access.to_vec(), ..create_request(name) }
}

/// Returns a CreateVolume request with the mount option `fast`, which the fake driver rejects.
fn request_with_mount_option(name: &str) -> CreateVolumeRequest {
    let mount = MountVolume { mount_flags: vec!["fast".into()], ..Default::default() };
    let access_type = Some(AccessType::Mount(mount));
    request_with_capabilities(
        name,
        &[VolumeCapability { access_type, ..capability("", Mode::SingleNodeWriter) }],
    )
}

#[tokio::test]
async fn repeating_create_volume_succeeds_only_if_the_existing_volume_fits_the_new_request() {
    let server = TestServer::start().await;
    let volume = server.create(create_request("a")).await.unwrap();
    assert_eq!((&*volume.volume_id, volume.capacity_bytes), ("id-a", 32 * MIB));
    let smaller = CreateVolumeRequest { capacity_range: at_least(MIB), ..create_request("a") };
    assert_eq!(server.create(smaller).await.unwrap(), volume);
    let limit = Some(CapacityRange { required_bytes: 0, limit_bytes: MIB });
    for (request, text) in [
        (
            CreateVolumeRequest { capacity_range: at_least(33 * MIB), ..create_request("a") },
            "another size",
        ),
        (CreateVolumeRequest { capacity_range: limit, ..create_request("a") }, "another size"),
        (
            CreateVolumeRequest {
                volume_content_source: from_volume("id-a"),
                ..create_request("a")
            },
            "source",
        ),
        (request_with_mount_option("a"), "other capabilities: unknown option fast"),
    ] {
        assert_fails(server.create(request).await, Code::AlreadyExists, text);
    }
    assert_eq!(server.driver.state().requests.len(), 1);
}

#[tokio::test]
async fn create_volume_passes_the_parsed_fields_of_the_request_to_the_driver() {
    let server = TestServer::start().await;
    let zone = |name| Topology { segments: string_map("zone", name).into_iter().collect() };
    let requisite = vec![zone("a"), zone("b")];
    let preferred = vec![zone("b")];
    let request = CreateVolumeRequest {
        parameters: string_map("thin", "true")
            .into_iter()
            .chain(string_map("fsType", "XFS"))
            .collect(),
        accessibility_requirements: Some(TopologyRequirement { requisite, preferred }),
        ..create_request("a")
    };
    server.create(request).await.unwrap();
    let new = server.driver.state().requests.remove(0);
    assert_eq!((new.size, new.fs_type.as_deref()), (300 << 20, Some("xfs")));
    assert_eq!((new.parameters.thin, new.topologies), (true, vec![zone("b"), zone("a")]));
}

#[tokio::test]
async fn invalid_create_volume_requests_are_rejected_before_the_driver_creates_anything() {
    let server = TestServer::start().await;
    let single_node = |fs_type| capability(fs_type, Mode::SingleNodeWriter);
    let source = |volume_content_source| CreateVolumeRequest {
        volume_content_source,
        ..create_request("a")
    };
    for (request, code, text) in [
        (
            request_with_capabilities("a", &[single_node("ntfs")]),
            Code::InvalidArgument,
            "expected ext4 or xfs",
        ),
        (
            request_with_capabilities("a", &[single_node(""), single_node("xfs")]),
            Code::InvalidArgument,
            "both ext4 and xfs",
        ),
        (request_with_mount_option("a"), Code::InvalidArgument, "unknown option fast"),
        (
            CreateVolumeRequest { parameters: string_map("thn", "true"), ..create_request("a") },
            Code::InvalidArgument,
            "unknown parameter \"thn\"; expected csi.storage.k8s.io/fstype or thin",
        ),
        (
            CreateVolumeRequest {
                mutable_parameters: string_map("iops", "x"),
                ..create_request("a")
            },
            Code::InvalidArgument,
            "invalid iops",
        ),
        (
            CreateVolumeRequest { capacity_range: at_least(1 << 41), ..create_request("a") },
            Code::OutOfRange,
            "at most 1099511627776",
        ),
        (source(from_volume("id-b")), Code::NotFound, "volume id-b"),
        (source(from_snapshot("b")), Code::NotFound, "snapshot b"),
        (source(Some(VolumeContentSource::default())), Code::InvalidArgument, "has no volume ID"),
    ] {
        assert_fails(server.create(request).await, code, text);
    }
    assert!(server.driver.state().requests.is_empty());
}

#[tokio::test]
async fn the_controller_service_accepts_only_the_access_modes_that_the_driver_supports() {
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
        let build = |plugin: Plugin, driver| plugin.with(ControllerService::new(driver, kind));
        let mut server = TestServer::start_with(build).await;
        let access = [capability(fs_type, mode)];
        let created = server
            .create(request_with_capabilities("a", &access))
            .await
            .map_err(|error| error.code());
        assert_eq!(created.err(), (!is_allowed).then_some(Code::InvalidArgument), "{case}");

        let volume_id = server.create(create_request("b")).await.unwrap().volume_id;
        let volume_capabilities = access.to_vec();
        let request = ValidateVolumeCapabilitiesRequest {
            volume_id,
            volume_capabilities,
            ..Default::default()
        };
        let response =
            server.client.validate_volume_capabilities(request).await.unwrap().into_inner();
        assert_eq!(
            [response.confirmed.is_some(), response.message.is_empty()],
            [is_allowed; 2],
            "{case}"
        );
    }
}

#[tokio::test]
async fn a_cloned_or_restored_volume_gets_the_size_of_its_source_if_the_request_asks_for_less() {
    let server = TestServer::start().await;
    server.create(create_request("a")).await.unwrap();
    server.snapshot("monday", "id-a").await.unwrap();
    for (name, source) in [("b", from_volume("id-a")), ("c", from_snapshot("monday"))] {
        let volume_content_source = source.clone();
        let capacity_range = at_least(MIB);
        let request =
            CreateVolumeRequest { volume_content_source, capacity_range, ..create_request(name) };
        for _ in 0..2 {
            let copy = server.create(request.clone()).await.unwrap();
            assert_eq!((&copy.content_source, copy.capacity_bytes), (&source, 32 * MIB));
        }
    }
}

#[tokio::test]
async fn a_half_created_volume_is_hidden_from_other_calls_until_a_create_volume_retry_completes_it()
{
    for (fault, code) in [
        (CreationFault::FailsHalfway(Code::Unavailable), Code::Unavailable),
        (CreationFault::StaysUnfinished, Code::Aborted),
    ] {
        let mut server = TestServer::start().await;
        server.driver.state().fault = Some(fault);
        assert_fails(server.create(create_request("a")).await, code, "");
        assert_fails(server.snapshot("monday", "id-a").await, Code::NotFound, "id-a");
        let list = server.client.list_volumes(ListVolumesRequest::default()).await.unwrap();
        assert!(list.get_ref().entries.is_empty());
        assert_eq!(server.create(create_request("a")).await.unwrap().capacity_bytes, 32 * MIB);
        assert_eq!(server.driver.state().requests.len(), 2);
    }
}

#[tokio::test]
async fn a_failed_create_volume_returns_a_non_transient_error_only_if_no_volume_is_left_behind() {
    for (fault, cannot_delete, code, remaining_count) in [
        (CreationFault::FailsHalfway(Code::ResourceExhausted), false, Code::ResourceExhausted, 0),
        (CreationFault::FailsHalfway(Code::Internal), true, Code::Unavailable, 1),
        (CreationFault::FailsAtTheEnd(Code::Internal), false, Code::Unavailable, 1),
    ] {
        let server = TestServer::start().await;
        server.driver.state().fault = Some(fault);
        server.driver.state().broken_method = cannot_delete.then_some(Method::DeleteVolume);
        assert_fails(server.create(create_request("a")).await, code, "the cloud fails");
        assert_eq!(server.driver.state().volumes.len(), remaining_count);
    }
}

#[tokio::test]
async fn create_volume_fails_if_the_driver_returns_two_different_ids_for_the_same_volume_name() {
    let server = TestServer::start().await;
    server.driver.state().fault = Some(CreationFault::ReturnsOtherId);
    assert_fails(server.create(create_request("a")).await, Code::Internal, "its method volume_id");
}

#[tokio::test]
async fn deleting_a_volume_while_it_is_being_created_returns_aborted() {
    let server = TestServer::start().await;
    let barrier = Arc::new(Barrier::new(2));
    server.driver.state().fault = Some(CreationFault::WaitsAtBarrier(Arc::clone(&barrier)));
    let delete_during_creation = async {
        barrier.wait().await;
        let deleted = server.delete("id-a").await;
        barrier.wait().await;
        deleted
    };
    let (created, deleted) =
        tokio::join!(server.create(create_request("a")), delete_during_creation);
    assert_fails(deleted, Code::Aborted, "another operation on id-a");
    server.delete(&created.unwrap().volume_id).await.unwrap();
}

#[tokio::test]
async fn delete_volume_succeeds_even_if_the_volume_is_missing_or_damaged() {
    let unattached = |driver| ControllerService::new(driver, Kind::disk(["ext4"]));
    let server = TestServer::start_with(|plugin, driver| plugin.with(unattached(driver))).await;
    server.delete("id-a").await.unwrap();
    server.create(create_request("a")).await.unwrap();
    server.driver.state().broken_method = Some(Method::FindVolume);
    // Kubernetes must not assume that the volume does not exist.
    assert_fails(server.create(create_request("a")).await, Code::Unavailable, "damaged");
    server.delete("id-a").await.unwrap();
    assert!(server.driver.state().volumes.is_empty());
}

#[tokio::test]
async fn delete_volume_keeps_a_possibly_attached_volume_if_its_lookup_fails() {
    let server = TestServer::start().await;
    server.create(create_request("a")).await.unwrap();
    server.driver.state().broken_method = Some(Method::FindVolume);
    assert_fails(server.delete("id-a").await, Code::Internal, "damaged");
    assert_eq!(server.driver.state().volumes.len(), 1);
}

#[tokio::test]
async fn a_node_local_driver_creates_volumes_and_reports_capacity_only_for_its_own_node() {
    let build = |plugin: Plugin, driver| {
        plugin
            .with(service_with_all_capabilities(driver))
            .local_volumes()
            .node_id("node-1")
            .unwrap()
    };
    let mut server = TestServer::start_with(build).await;
    let node = |name| Topology {
        segments: string_map("topology.disk.acme.io/node", name).into_iter().collect(),
    };
    let request_on = |requisite| CreateVolumeRequest {
        accessibility_requirements: Some(TopologyRequirement { requisite, preferred: vec![] }),
        ..create_request("a")
    };
    assert_fails(
        server.create(request_on(vec![node("node-2")])).await,
        Code::ResourceExhausted,
        "this node",
    );
    let volume = server.create(request_on(vec![node("node-2"), node("node-1")])).await.unwrap();
    assert_eq!(volume.accessible_topology, [node("node-1")]);
    for (name, expected) in [("node-1", 100), ("node-2", 0)] {
        let request =
            GetCapacityRequest { accessible_topology: Some(node(name)), ..Default::default() };
        let response = server.client.get_capacity(request).await.unwrap();
        assert_eq!(response.get_ref().available_capacity, expected);
    }
}

#[tokio::test]
async fn a_source_with_an_empty_id_is_rejected() {
    let server = TestServer::start().await;
    for volume_content_source in [from_volume(""), from_snapshot("")] {
        let request = CreateVolumeRequest { volume_content_source, ..create_request("a") };
        assert_fails(server.create(request).await, Code::InvalidArgument, "has no volume ID");
    }
}

#[tokio::test]
async fn a_larger_request_does_not_grow_a_returned_clone() {
    let server = TestServer::start().await;
    server.create(create_request("a")).await.unwrap();
    let volume_content_source = from_volume("id-a");
    let mut request = CreateVolumeRequest { volume_content_source, ..create_request("b") };
    server.create(request.clone()).await.unwrap();
    request.capacity_range = at_least(64 * MIB);
    assert_fails(server.create(request).await, Code::AlreadyExists, "another size");
}

#[tokio::test]
async fn a_failed_check_of_an_existing_volume_is_transient() {
    let server = TestServer::start().await;
    server.create(create_request("a")).await.unwrap();
    server.driver.state().broken_method = Some(Method::CheckAccess);
    assert_fails(server.create(create_request("a")).await, Code::Unavailable, "cannot check");
}
