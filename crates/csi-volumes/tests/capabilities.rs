//! The capabilities that a driver may add.

use csi_identity::ControllerCapability::{self, *};
use csi_identity::proto::csi::v1::node_server::Node;

use super::*;

async fn capabilities(served: &mut Served) -> (Vec<ControllerCapability>, bool) {
    let response = served.client.controller_get_capabilities(ControllerGetCapabilitiesRequest {});
    let all = response.await.unwrap().into_inner().capabilities.into_iter().map(|it| {
        let controller_service_capability::Type::Rpc(rpc) = it.r#type.unwrap();
        rpc.r#type()
    });
    let client = csi_identity::Client::new(served.endpoint.clone(), Duration::from_secs(10));
    (all.collect(), format!("{:?}", client.capabilities().await.unwrap()).contains("Online"))
}

async fn expand(served: &Served, size: i64) -> Result<ControllerExpandVolumeResponse, Status> {
    let (volume_id, capacity_range) = ("id-a".into(), range(size));
    let request = ControllerExpandVolumeRequest { volume_id, capacity_range, ..Default::default() };
    Ok(served.client.clone().controller_expand_volume(request).await?.into_inner())
}

#[tokio::test]
async fn capabilities_follow_from_what_the_service_has() {
    let plain =
        |plugin: Plugin, cloud| plugin.with(ControllerService::new(cloud, Kind::directory()));
    let mut served = Served::start_with(plain).await;
    let expected = vec![CreateDeleteVolume, SingleNodeMultiWriter];
    assert_eq!(capabilities(&mut served).await, (expected, false));
    assert_fails(served.snapshot("monday", "id-a").await, Code::Unimplemented, "SNAPSHOT");
    for (wanted, text) in [
        (CreateVolumeRequest { volume_content_source: from_volume("b"), ..request("a") }, "clone"),
        (
            CreateVolumeRequest { volume_content_source: from_snapshot("b"), ..request("a") },
            "restore",
        ),
        (
            CreateVolumeRequest { mutable_parameters: map("iops", "1"), ..request("a") },
            "Attributes",
        ),
    ] {
        assert_fails(served.create(wanted).await, Code::InvalidArgument, text);
    }
    let (all, expands) = capabilities(&mut Served::start().await).await;
    assert!(all.len() == 12 && expands, "{all:?}");
}

#[tokio::test]
async fn volumes_grow_and_never_shrink() {
    let served = Served::start().await;
    assert_fails(expand(&served, MIB).await, Code::NotFound, "id-a");
    served.create(request("a")).await.unwrap();
    for size in [64 * MIB - 1, MIB] {
        let response = expand(&served, size).await.unwrap();
        assert_eq!((response.capacity_bytes, response.node_expansion_required), (64 * MIB, true));
    }
    assert_fails(expand(&served, 1 << 41).await, Code::OutOfRange, "at most");
}

#[tokio::test]
async fn a_node_service_is_not_asked_for_what_it_lacks() {
    struct Plain;
    impl Node for Plain {}

    let mut served =
        Served::start_with(|it, cloud| it.with(full(cloud)).node_with([], Plain)).await;
    served.create(request("a")).await.unwrap();
    assert!(!expand(&served, 64 * MIB).await.unwrap().node_expansion_required);
    assert!(!capabilities(&mut served).await.0.contains(&SingleNodeMultiWriter));
}

#[tokio::test]
async fn a_second_controller_service_is_an_error() {
    let plugin = Plugin::new("disk.acme.io", "1.2.3").unwrap();
    let plugin = plugin.with(full(Cloud::default())).with(full(Cloud::default()));
    let error = plugin.run_until(Default::default(), pending()).await.unwrap_err();
    assert_eq!(error.to_string(), "invalid service \"Controller\": expected one, got two");
}

#[tokio::test]
async fn a_snapshot_is_taken_once_and_counts_when_it_is_finished() {
    let mut served = Served::start().await;
    served.create(request("a")).await.unwrap();
    for (code, left) in [(Code::Internal, 0), (Code::Unavailable, 1)] {
        served.cloud.state().fault = Some(Fault::FailsHalfway(code));
        assert_fails(served.snapshot("monday", "id-a").await, code, "the cloud fails");
        assert_eq!(served.cloud.state().snapshots.len(), left);
    }
    let restore =
        CreateVolumeRequest { volume_content_source: from_snapshot("monday"), ..request("b") };
    assert_fails(served.create(restore).await, Code::NotFound, "monday");

    let snapshot = served.snapshot("monday", "id-a").await.unwrap();
    served.delete("id-a").await.unwrap();
    assert_eq!(served.snapshot("monday", "id-a").await.unwrap(), snapshot);
    assert_fails(served.snapshot("monday", "id-b").await, Code::AlreadyExists, "another source");
    for _ in 0..2 {
        let request = DeleteSnapshotRequest { snapshot_id: "monday".into(), ..Default::default() };
        served.client.delete_snapshot(request).await.unwrap();
    }
}

#[tokio::test]
async fn snapshots_are_listed_by_id_and_by_source() {
    let mut served = Served::start().await;
    for name in ["a", "b"] {
        let volume = served.create(request(name)).await.unwrap();
        served.snapshot(name, &volume.volume_id).await.unwrap();
    }
    served.cloud.state().snapshots.insert("c".into(), csi_volumes::Snapshot::unfinished("c"));
    for (id, source, expected) in
        [("", "", "ab"), ("b", "", "b"), ("", "id-a", "a"), ("b", "id-a", ""), ("c", "", "")]
    {
        let (snapshot_id, source_volume_id) = (id.into(), source.into());
        let request = ListSnapshotsRequest { snapshot_id, source_volume_id, ..Default::default() };
        let entries = served.client.list_snapshots(request).await.unwrap().into_inner().entries;
        let ids: String = entries.into_iter().map(|it| it.snapshot.unwrap().snapshot_id).collect();
        assert_eq!(ids, expected, "{id} {source}");
    }
}

#[tokio::test]
async fn only_a_volume_for_several_nodes_is_attached_to_a_second() {
    let served = Served::start().await;
    let attach = async |node: &str, mode| {
        let request = ControllerPublishVolumeRequest {
            volume_id: "id-a".into(),
            node_id: node.into(),
            volume_capability: Some(used_as("raw", mode)),
            secrets: map("key", "1"),
            ..Default::default()
        };
        served.client.clone().controller_publish_volume(request).await
    };
    let detach_all = async || {
        let request =
            ControllerUnpublishVolumeRequest { volume_id: "id-a".into(), ..Default::default() };
        served.client.clone().controller_unpublish_volume(request).await.unwrap()
    };
    assert_fails(attach("node-1", Mode::SingleNodeWriter).await, Code::NotFound, "id-a");
    detach_all().await;
    served.create(request("a")).await.unwrap();
    for _ in 0..2 {
        let response = attach("node-1", Mode::SingleNodeWriter).await.unwrap();
        assert_eq!(response.get_ref().publish_context, map("key", "1"));
    }
    assert_fails(
        attach("node-2", Mode::SingleNodeWriter).await,
        Code::FailedPrecondition,
        "node-1",
    );
    assert_fails(served.delete("id-a").await, Code::FailedPrecondition, "node-1");
    attach("node-2", Mode::MultiNodeMultiWriter).await.unwrap();
    let list = served.client.clone().list_volumes(ListVolumesRequest::default()).await.unwrap();
    let status = list.into_inner().entries.remove(0).status.unwrap();
    assert_eq!(status.published_node_ids, ["node-1", "node-2"]);
    detach_all().await;
    assert!(served.cloud.state().attached.is_empty());
}

#[tokio::test]
async fn attributes_are_set_on_new_and_existing_volumes() {
    let mut served = Served::start().await;
    let refused = CreateVolumeRequest { mutable_parameters: map("iops", "0"), ..request("a") };
    assert_fails(served.create(refused).await, Code::InvalidArgument, "too slow");
    assert!(served.cloud.state().volumes.is_empty());
    let wanted = CreateVolumeRequest { mutable_parameters: map("iops", "1"), ..request("a") };
    let volume_id = served.create(wanted).await.unwrap().volume_id;
    assert_eq!(served.cloud.state().speeds["id-a"], 1);
    let mutable_parameters = map("iops", "2");
    let request =
        ControllerModifyVolumeRequest { volume_id, mutable_parameters, ..Default::default() };
    served.client.controller_modify_volume(request).await.unwrap();
    assert_eq!(served.cloud.state().speeds["id-a"], 2);
}

#[tokio::test]
async fn a_class_with_a_wrong_parameter_has_capacity_so_that_its_pvc_gets_the_error() {
    let mut served = Served::start().await;
    for (key, expected) in [("thin", i64::MAX), ("thn", 100)] {
        let request = GetCapacityRequest { parameters: map(key, "true"), ..Default::default() };
        let response = served.client.get_capacity(request).await.unwrap();
        assert_eq!(response.get_ref().available_capacity, expected);
    }
}
