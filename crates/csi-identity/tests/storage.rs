//! Tests of what `controller_with` and `node_with` add to a service: request checks, locks and
//! threads.

use std::sync::Mutex;
use std::sync::mpsc::{Receiver, channel};

use csi_identity::proto::csi::v1::controller_client::ControllerClient;
use csi_identity::proto::csi::v1::controller_server::Controller;
use csi_identity::proto::csi::v1::node_client::NodeClient;
use csi_identity::proto::csi::v1::node_server::Node;
use csi_identity::proto::csi::v1::volume_capability::access_mode::Mode;
use csi_identity::proto::csi::v1::volume_capability::{AccessMode, AccessType, BlockVolume};
use csi_identity::proto::csi::v1::*;
use csi_identity::{ControllerCapability, NodeCapability};
use grpc_socket::Channel;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::{Code, Request, Response, Status};

use crate::{RunningPlugin, TEST_TIMEOUT, eventually, new_plugin, wait_until};

/// A Controller service whose CreateVolume, DeleteVolume and ListVolumes always succeed.
struct SucceedingController;

#[tonic::async_trait]
impl Controller for SucceedingController {
    async fn create_volume(
        &self,
        _: Request<CreateVolumeRequest>,
    ) -> Result<Response<CreateVolumeResponse>, Status> {
        Ok(Response::new(CreateVolumeResponse::default()))
    }

    async fn delete_volume(
        &self,
        _: Request<DeleteVolumeRequest>,
    ) -> Result<Response<DeleteVolumeResponse>, Status> {
        Ok(Response::new(DeleteVolumeResponse {}))
    }

    async fn list_volumes(
        &self,
        _: Request<ListVolumesRequest>,
    ) -> Result<Response<ListVolumesResponse>, Status> {
        Ok(Response::new(ListVolumesResponse::default()))
    }
}

fn create_request(name: &str, capabilities: Vec<VolumeCapability>) -> CreateVolumeRequest {
    CreateVolumeRequest {
        name: name.into(),
        volume_capabilities: capabilities,
        ..Default::default()
    }
}

/// Returns the gRPC code of a call's result, which is `Ok` for a successful call.
fn result_code<T>(result: Result<T, Status>) -> Code {
    match result {
        Ok(_) => Code::Ok,
        Err(status) => status.code(),
    }
}

/// Returns a valid capability for a block volume that one node can write.
fn block_capability() -> VolumeCapability {
    VolumeCapability {
        access_type: Some(AccessType::Block(BlockVolume {})),
        access_mode: Some(AccessMode { mode: Mode::SingleNodeWriter.into() }),
    }
}

#[tokio::test]
async fn controller_rpc_is_rejected_if_a_required_field_is_missing_or_the_driver_lacks_the_capability()
 {
    let capabilities = [ControllerCapability::CreateDeleteVolume];
    let plugin =
        RunningPlugin::start(new_plugin().controller_with(capabilities, SucceedingController));
    let channel = Channel::new(plugin.endpoint.clone(), &Default::default());
    let mut client = ControllerClient::new(channel);
    let response = client.controller_get_capabilities(ControllerGetCapabilitiesRequest {}).await;
    let reported_capabilities = response.unwrap().into_inner().capabilities;
    assert_eq!(reported_capabilities.len(), 1);

    let complete = block_capability();
    let no_mode = VolumeCapability { access_mode: None, ..complete.clone() };
    let no_type = VolumeCapability { access_type: None, ..complete.clone() };
    for (request, expected) in [
        (create_request("", vec![complete.clone()]), "name is missing"),
        (create_request("pvc-1", vec![]), "volume_capabilities is missing"),
        (
            create_request("pvc-1", vec![complete.clone(), no_mode]),
            "volume_capabilities has no access mode",
        ),
        (create_request("pvc-1", vec![no_type]), "volume_capabilities has no access type"),
    ] {
        let error = client.create_volume(request).await.unwrap_err();
        assert_eq!((error.code(), error.message()), (Code::InvalidArgument, expected));
    }
    client.create_volume(create_request("pvc-1", vec![complete])).await.unwrap();

    // The driver implements ListVolumes, but has not declared the capability.
    let error = client.list_volumes(ListVolumesRequest::default()).await.unwrap_err();
    assert_eq!(
        (error.code(), error.message()),
        (Code::Unimplemented, "ListVolumes needs the capability LIST_VOLUMES")
    );
    plugin.stop().await;
}

/// A Controller service whose DeleteVolume panics.
struct PanickingController;

#[tonic::async_trait]
impl Controller for PanickingController {
    async fn delete_volume(
        &self,
        _: Request<DeleteVolumeRequest>,
    ) -> Result<Response<DeleteVolumeResponse>, Status> {
        panic!("the bug");
    }
}

#[tokio::test]
async fn delete_volume_returns_unavailable_and_unlocks_the_volume_if_the_driver_panics() {
    let capabilities = [ControllerCapability::CreateDeleteVolume];
    let plugin =
        RunningPlugin::start(new_plugin().controller_with(capabilities, PanickingController));
    let mut client =
        ControllerClient::new(Channel::new(plugin.endpoint.clone(), &Default::default()));
    for _ in 0..2 {
        let request = DeleteVolumeRequest { volume_id: "volume-1".into(), ..Default::default() };
        let error = client.delete_volume(request).await.unwrap_err();
        assert_eq!((error.code(), error.message()), (Code::Unavailable, "DeleteVolume panicked"));
    }
    plugin.stop().await;
}

#[tokio::test]
async fn validate_volume_capabilities_returns_unconfirmed_if_the_driver_does_not_implement_it() {
    let plugin = RunningPlugin::start(new_plugin().controller_with([], PanickingController));
    let mut client =
        ControllerClient::new(Channel::new(plugin.endpoint.clone(), &Default::default()));
    let capability = VolumeCapability {
        access_type: Some(AccessType::Block(BlockVolume {})),
        access_mode: Some(AccessMode { mode: Mode::SingleNodeWriter.into() }),
    };
    let request = ValidateVolumeCapabilitiesRequest {
        volume_id: "volume-1".into(),
        volume_capabilities: vec![capability],
        ..Default::default()
    };
    let response = client.validate_volume_capabilities(request).await.unwrap().into_inner();
    assert!(response.confirmed.is_none() && !response.message.is_empty(), "{response:?}");
    plugin.stop().await;
}

/// A Controller service whose CreateVolume and CreateSnapshot block until the channel's sender is
/// dropped.
struct BlockingController(Mutex<Receiver<()>>);

#[tonic::async_trait]
impl Controller for BlockingController {
    async fn create_volume(
        &self,
        _: Request<CreateVolumeRequest>,
    ) -> Result<Response<CreateVolumeResponse>, Status> {
        let _ = self.0.lock().unwrap().recv();
        Ok(Response::new(CreateVolumeResponse::default()))
    }

    async fn create_snapshot(
        &self,
        _: Request<CreateSnapshotRequest>,
    ) -> Result<Response<CreateSnapshotResponse>, Status> {
        let _ = self.0.lock().unwrap().recv();
        Ok(Response::new(CreateSnapshotResponse::default()))
    }

    async fn delete_volume(
        &self,
        _: Request<DeleteVolumeRequest>,
    ) -> Result<Response<DeleteVolumeResponse>, Status> {
        Ok(Response::new(DeleteVolumeResponse {}))
    }
}

#[tokio::test]
async fn several_clones_of_one_volume_can_run_at_once_but_not_together_with_a_change_to_that_volume()
 {
    use volume_content_source::{SnapshotSource, Type, VolumeSource};
    let (release_clones, clone_blocker) = channel();
    let (release_mount, mount_blocker) = channel();
    let capabilities =
        [ControllerCapability::CreateDeleteVolume, ControllerCapability::CreateDeleteSnapshot];
    let plugin = new_plugin()
        .controller_with(capabilities, BlockingController(clone_blocker.into()))
        .node_with([NodeCapability::StageUnstageVolume], BlockingNode(mount_blocker.into()));
    let plugin = RunningPlugin::start(plugin);
    let channel = Channel::new(plugin.endpoint.clone(), &Default::default());
    let controller = ControllerClient::new(channel.clone());
    let node = NodeClient::new(channel);
    let delete = async |volume_id: &str| {
        let request = DeleteVolumeRequest { volume_id: volume_id.into(), ..Default::default() };
        let response = controller.clone().delete_volume(request).await;
        result_code(response)
    };
    let wait_until_locked = async |volume_id: &str| {
        wait_until(async || delete(volume_id).await == Code::Aborted).await;
    };
    let clone_request = |name: &str, source: Type| CreateVolumeRequest {
        volume_content_source: Some(VolumeContentSource { r#type: Some(source) }),
        ..create_request(name, vec![block_capability()])
    };
    let volume = || Type::Volume(VolumeSource { volume_id: "source".into() });
    let snapshot = || Type::Snapshot(SnapshotSource { snapshot_id: "snapshot".into() });

    let mut running = JoinSet::new();
    for (name, source) in
        [("copy-1", volume()), ("copy-2", volume()), ("copy-3", snapshot()), ("copy-4", snapshot())]
    {
        let mut controller = controller.clone();
        let request = clone_request(name, source);
        // The call is retried, because `wait_until_locked` may hold the lock for a moment.
        running.spawn(
            async move { while controller.create_volume(request.clone()).await.is_err() {} },
        );
    }
    let mut snapshot_client = controller.clone();
    let request = CreateSnapshotRequest {
        // A snapshot may have the same name as its source volume.
        name: "other".into(),
        source_volume_id: "other".into(),
        ..Default::default()
    };
    running.spawn(async move {
        while snapshot_client.create_snapshot(request.clone()).await.is_err() {}
    });
    for name in ["copy-1", "copy-2", "copy-3", "copy-4", "other"] {
        wait_until_locked(name).await;
    }
    assert_eq!(delete("source").await, Code::Aborted);
    // Volumes and snapshots share their locks.
    assert_eq!(delete("snapshot").await, Code::Aborted);
    drop(release_clones);
    timeout(TEST_TIMEOUT, running.join_all()).await.unwrap();
    assert_eq!(delete("source").await, Code::Ok);

    let stage = NodeStageVolumeRequest {
        volume_id: "source".into(),
        staging_target_path: "/staging".into(),
        volume_capability: Some(block_capability()),
        ..Default::default()
    };
    let mut staging = JoinSet::new();
    let mut node = node.clone();
    staging.spawn(async move { while node.node_stage_volume(stage.clone()).await.is_err() {} });
    wait_until_locked("source").await;
    let create = async || {
        let response = controller.clone().create_volume(clone_request("copy-1", volume())).await;
        result_code(response)
    };
    assert_eq!(create().await, Code::Aborted);
    drop(release_mount);
    timeout(TEST_TIMEOUT, staging.join_all()).await.unwrap();
    assert_eq!(create().await, Code::Ok);
    plugin.stop().await;
}

/// A Node service whose NodeStageVolume blocks until the channel's sender is dropped.
struct BlockingNode(Mutex<Receiver<()>>);

#[tonic::async_trait]
impl Node for BlockingNode {
    async fn node_stage_volume(
        &self,
        _: Request<NodeStageVolumeRequest>,
    ) -> Result<Response<NodeStageVolumeResponse>, Status> {
        let _ = self.0.lock().unwrap().recv();
        Ok(Response::new(NodeStageVolumeResponse {}))
    }

    async fn node_get_volume_stats(
        &self,
        _: Request<NodeGetVolumeStatsRequest>,
    ) -> Result<Response<NodeGetVolumeStatsResponse>, Status> {
        Ok(Response::new(NodeGetVolumeStatsResponse::default()))
    }
}

#[tokio::test]
async fn a_hanging_node_stage_volume_blocks_only_calls_that_change_the_same_volume() {
    let (release, mount_blocker) = channel();
    let capabilities = [NodeCapability::StageUnstageVolume, NodeCapability::GetVolumeStats];
    // The Controller service and the Node service share their volume locks.
    let plugin = new_plugin()
        .controller_with([ControllerCapability::CreateDeleteVolume], SucceedingController)
        .node_with(capabilities, BlockingNode(mount_blocker.into()));
    let plugin = RunningPlugin::start(plugin);
    let channel = Channel::new(plugin.endpoint.clone(), &Default::default());
    let mut controller = ControllerClient::new(channel.clone());
    let mut node = NodeClient::new(channel);
    let stage = NodeStageVolumeRequest {
        volume_id: "volume-1".into(),
        staging_target_path: "/staging".into(),
        volume_capability: Some(block_capability()),
        ..Default::default()
    };
    let staging = tokio::spawn({
        let mut node = node.clone();
        // The call is retried, as Kubernetes would do, because a DeleteVolume below may hold the
        // lock.
        async move { while node.node_stage_volume(stage.clone()).await.is_err() {} }
    });

    let mut delete = async |volume_id: &str| {
        let request = DeleteVolumeRequest { volume_id: volume_id.into(), ..Default::default() };
        result_code(controller.delete_volume(request).await)
    };
    wait_until(async || delete("volume-1").await == Code::Aborted).await;
    assert_eq!(delete("volume-2").await, Code::Ok);
    let stats = NodeGetVolumeStatsRequest {
        volume_id: "volume-1".into(),
        volume_path: "/staging".into(),
        ..Default::default()
    };
    node.node_get_volume_stats(stats).await.unwrap();
    assert_eq!(plugin.client.probe().await.unwrap(), Some(true));

    // The caller gives up, but the volume must stay locked because the mount still hangs.
    staging.abort();
    let _ = staging.await;
    // After a later call on the same connection, the server has seen the cancellation.
    assert_eq!(delete("volume-2").await, Code::Ok);
    assert_eq!(delete("volume-1").await, Code::Aborted);
    plugin.stop().await;
    drop(release);
}

#[tokio::test]
async fn node_get_storage_health_lists_failed_health_checks_and_problems_that_the_driver_has_reported()
 {
    use StorageHealthErrorType::{StorageDegraded, StorageUnreachable};
    use csi_identity::{Check, Fault};

    struct EmptyNode;
    impl Node for EmptyNode {}

    let declared = new_plugin().node_with([], EmptyNode).check("array", Check::path("/nowhere"));
    let readiness = declared.readiness();
    readiness.set_fault("pool fast", Some(Fault::Degraded("voll, überall".into())));
    let running = RunningPlugin::start(declared.gate_on_readiness());
    let mut client = NodeClient::new(Channel::new(running.endpoint.clone(), &Default::default()));
    let capabilities = client.node_get_capabilities(NodeGetCapabilitiesRequest {}).await.unwrap();
    assert_eq!(capabilities.get_ref().capabilities.len(), 1);
    let entries = eventually(async || {
        let response = client.node_get_storage_health(NodeGetStorageHealthRequest::default()).await;
        let entries = response.unwrap().into_inner().backend_health;
        if entries.len() == 2 { Some(entries) } else { None }
    })
    .await;
    let statuses_and_reasons =
        Vec::from_iter(entries.iter().map(|entry| (entry.status(), &*entry.reason)));
    assert_eq!(
        statuses_and_reasons,
        [(StorageUnreachable, "Array"), (StorageDegraded, "PoolFast")]
    );
    let (_ready, faults) = running.client.probe_with_faults().await.unwrap();
    assert_eq!(faults.as_deref(), Some("pool fast: voll, überall"));

    let running =
        RunningPlugin::start(new_plugin().node_with([], EmptyNode).without_health_calls());
    let mut client = NodeClient::new(Channel::new(running.endpoint.clone(), &Default::default()));
    let capabilities = client.node_get_capabilities(NodeGetCapabilitiesRequest {}).await.unwrap();
    assert_eq!(capabilities.get_ref().capabilities, []);
}
