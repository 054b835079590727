//! Tests the optional capabilities of a driver, such as expansion, snapshots and attachment.

use csi_identity::ControllerCapability::{self, *};
use csi_identity::proto::csi::v1::node_server::Node;

use super::*;

/// Returns the controller capabilities that the server advertises, and whether it advertises online
/// expansion.
async fn capabilities(server: &mut TestServer) -> (Vec<ControllerCapability>, bool) {
    let response = server.client.controller_get_capabilities(ControllerGetCapabilitiesRequest {});
    let advertised =
        response.await.unwrap().into_inner().capabilities.into_iter().map(|capability| {
            let controller_service_capability::Type::Rpc(rpc) = capability.r#type.unwrap();
            rpc.r#type()
        });
    let client = csi_identity::Client::new(server.endpoint.clone(), Duration::from_secs(60));
    (advertised.collect(), format!("{:?}", client.capabilities().await.unwrap()).contains("Online"))
}

/// Calls ControllerExpandVolume to grow the volume `id-a` to `size` bytes.
async fn expand(server: &TestServer, size: i64) -> Result<ControllerExpandVolumeResponse, Status> {
    let volume_id = "id-a".into();
    let capacity_range = at_least(size);
    let request = ControllerExpandVolumeRequest { volume_id, capacity_range, ..Default::default() };
    Ok(server.client.clone().controller_expand_volume(request).await?.into_inner())
}

#[tokio::test]
async fn the_controller_service_offers_only_the_capabilities_that_the_driver_has_enabled() {
    let plain =
        |plugin: Plugin, driver| plugin.with(ControllerService::new(driver, Kind::directory()));
    let mut server = TestServer::start_with(plain).await;
    let expected = vec![CreateDeleteVolume, SingleNodeMultiWriter];
    assert_eq!(capabilities(&mut server).await, (expected, false));
    assert_fails(server.snapshot("monday", "id-a").await, Code::Unimplemented, "SNAPSHOT");
    for (request, text) in [
        (
            CreateVolumeRequest { volume_content_source: from_volume("b"), ..create_request("a") },
            "clone",
        ),
        (
            CreateVolumeRequest {
                volume_content_source: from_snapshot("b"),
                ..create_request("a")
            },
            "restore",
        ),
        (
            CreateVolumeRequest {
                mutable_parameters: string_map("iops", "1"),
                ..create_request("a")
            },
            "Attributes",
        ),
    ] {
        assert_fails(server.create(request).await, Code::InvalidArgument, text);
    }
    let (advertised, has_online_expansion) = capabilities(&mut TestServer::start().await).await;
    assert!(advertised.len() == 12 && has_online_expansion, "{advertised:?}");
}

#[tokio::test]
async fn controller_expand_volume_grows_a_volume_and_never_shrinks_it() {
    let server = TestServer::start().await;
    assert_fails(expand(&server, MIB).await, Code::NotFound, "id-a");
    server.create(create_request("a")).await.unwrap();
    for size in [64 * MIB - 1, MIB] {
        let response = expand(&server, size).await.unwrap();
        assert_eq!((response.capacity_bytes, response.node_expansion_required), (64 * MIB, true));
    }
    assert_fails(expand(&server, 1 << 41).await, Code::OutOfRange, "at most");
}

#[tokio::test]
async fn the_controller_service_does_not_advertise_features_that_the_node_service_lacks() {
    struct EmptyNodeService;
    impl Node for EmptyNodeService {}

    let mut server = TestServer::start_with(|plugin, driver| {
        plugin.with(service_with_all_capabilities(driver)).node_with([], EmptyNodeService)
    })
    .await;
    server.create(create_request("a")).await.unwrap();
    assert!(!expand(&server, 64 * MIB).await.unwrap().node_expansion_required);
    assert!(!capabilities(&mut server).await.0.contains(&SingleNodeMultiWriter));
}

#[tokio::test]
async fn a_plugin_with_two_controller_services_fails_to_start() {
    let plugin = Plugin::new("disk.acme.io", "1.2.3").unwrap();
    let plugin = plugin
        .with(service_with_all_capabilities(MemoryDriver::default()))
        .with(service_with_all_capabilities(MemoryDriver::default()));
    let error = plugin.run_until(Default::default(), pending()).await.unwrap_err();
    assert_eq!(error.to_string(), "invalid service \"Controller\": expected one, got two");
}

#[tokio::test]
async fn create_snapshot_succeeds_after_failed_attempts_and_returns_the_same_snapshot_when_repeated()
 {
    let mut server = TestServer::start().await;
    server.create(create_request("a")).await.unwrap();
    for (code, remaining_count) in [(Code::Internal, 0), (Code::Unavailable, 1)] {
        server.driver.state().fault = Some(CreationFault::FailsHalfway(code));
        assert_fails(server.snapshot("monday", "id-a").await, code, "the cloud fails");
        assert_eq!(server.driver.state().snapshots.len(), remaining_count);
    }
    let restore = CreateVolumeRequest {
        volume_content_source: from_snapshot("monday"),
        ..create_request("b")
    };
    assert_fails(server.create(restore).await, Code::NotFound, "monday");

    let snapshot = server.snapshot("monday", "id-a").await.unwrap();
    server.delete("id-a").await.unwrap();
    assert_eq!(server.snapshot("monday", "id-a").await.unwrap(), snapshot);
    assert_fails(server.snapshot("monday", "id-b").await, Code::AlreadyExists, "another source");
    for _ in 0..2 {
        let request = DeleteSnapshotRequest { snapshot_id: "monday".into(), ..Default::default() };
        server.client.delete_snapshot(request).await.unwrap();
    }
}

#[tokio::test]
async fn list_snapshots_filters_by_snapshot_id_and_by_source_volume() {
    let mut server = TestServer::start().await;
    for name in ["a", "b"] {
        let volume = server.create(create_request(name)).await.unwrap();
        server.snapshot(name, &volume.volume_id).await.unwrap();
    }
    server.driver.state().snapshots.insert("c".into(), csi_volumes::Snapshot::unfinished("c"));
    for (id, source, expected) in
        [("", "", "ab"), ("b", "", "b"), ("", "id-a", "a"), ("b", "id-a", ""), ("c", "", "")]
    {
        let snapshot_id = id.into();
        let source_volume_id = source.into();
        let request = ListSnapshotsRequest { snapshot_id, source_volume_id, ..Default::default() };
        let entries = server.client.list_snapshots(request).await.unwrap().into_inner().entries;
        let ids: String =
            entries.into_iter().map(|entry| entry.snapshot.unwrap().snapshot_id).collect();
        assert_eq!(ids, expected, "{id} {source}");
    }
}

#[tokio::test]
async fn attaching_a_volume_to_a_second_node_succeeds_only_with_a_multi_node_access_mode() {
    let server = TestServer::start().await;
    let attach = async |node: &str, mode| {
        let request = ControllerPublishVolumeRequest {
            volume_id: "id-a".into(),
            node_id: node.into(),
            volume_capability: Some(capability("raw", mode)),
            secrets: string_map("key", "1"),
            ..Default::default()
        };
        server.client.clone().controller_publish_volume(request).await
    };
    let detach_all = async || {
        let request =
            ControllerUnpublishVolumeRequest { volume_id: "id-a".into(), ..Default::default() };
        server.client.clone().controller_unpublish_volume(request).await.unwrap()
    };
    assert_fails(attach("node-1", Mode::SingleNodeWriter).await, Code::NotFound, "id-a");
    detach_all().await;
    server.create(create_request("a")).await.unwrap();
    for _ in 0..2 {
        let response = attach("node-1", Mode::SingleNodeWriter).await.unwrap();
        assert_eq!(response.get_ref().publish_context, string_map("key", "1"));
    }
    assert_fails(
        attach("node-2", Mode::SingleNodeWriter).await,
        Code::FailedPrecondition,
        "node-1",
    );
    assert_fails(server.delete("id-a").await, Code::FailedPrecondition, "node-1");
    attach("node-2", Mode::MultiNodeMultiWriter).await.unwrap();
    let list = server.client.clone().list_volumes(ListVolumesRequest::default()).await.unwrap();
    let status = list.into_inner().entries.remove(0).status.unwrap();
    assert_eq!(status.published_node_ids, ["node-1", "node-2"]);
    detach_all().await;
    assert!(server.driver.state().attached.is_empty());
}

#[tokio::test]
async fn a_volume_attributes_class_is_applied_when_a_volume_is_created_or_modified() {
    let mut server = TestServer::start().await;
    let refused =
        CreateVolumeRequest { mutable_parameters: string_map("iops", "0"), ..create_request("a") };
    assert_fails(server.create(refused).await, Code::InvalidArgument, "too slow");
    assert!(server.driver.state().volumes.is_empty());
    let request =
        CreateVolumeRequest { mutable_parameters: string_map("iops", "1"), ..create_request("a") };
    let volume_id = server.create(request).await.unwrap().volume_id;
    assert_eq!(server.driver.state().speeds["id-a"], 1);
    let mutable_parameters = string_map("iops", "2");
    let request =
        ControllerModifyVolumeRequest { volume_id, mutable_parameters, ..Default::default() };
    server.client.controller_modify_volume(request).await.unwrap();
    assert_eq!(server.driver.state().speeds["id-a"], 2);
}

#[tokio::test]
async fn get_capacity_reports_free_space_even_for_invalid_storage_class_parameters() {
    let mut server = TestServer::start().await;
    for (key, expected) in [("thin", i64::MAX), ("thn", 100)] {
        let request =
            GetCapacityRequest { parameters: string_map(key, "true"), ..Default::default() };
        let response = server.client.get_capacity(request).await.unwrap();
        assert_eq!(response.get_ref().available_capacity, expected);
    }
}
