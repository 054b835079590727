//! Provides a CSI driver that keeps its volumes and snapshots in memory.
//!
//! Tests can make the driver's calls fail or hang, and can inspect the calls that the driver has
//! received.

mod request_checks;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

use csi_identity::proto::csi::v1::controller_server::Controller;
use csi_identity::proto::csi::v1::group_controller_server::GroupController;
use csi_identity::proto::csi::v1::list_snapshots_response::Entry;
use csi_identity::proto::csi::v1::node_server::Node;
use csi_identity::proto::csi::v1::*;
use csi_identity::{ControllerCapability, NodeCapability, Plugin, ReadinessHandle};
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;
use tonic::{Request, Response, Status};

use self::request_checks::{Capabilities, CheckedController};
use crate::fault_ledger::FaultLedger;

pub(crate) const DRIVER_NAME: &str = "disk.acme.io";
/// A special driver name. A fake driver that is started with this name does not declare the
/// capability LIST_SNAPSHOTS.
pub(crate) const DRIVER_WITHOUT_LIST_SNAPSHOTS: &str = "simple.acme.io";
/// The name of a fake driver that can create neither volumes nor snapshots.
pub(crate) const DRIVER_WITHOUT_PROVISIONING: &str = "static.acme.io";
pub(crate) const TOPOLOGY_KEY: &str = "topology.acme.io/node";

/// A handle to a running CSI driver that keeps its volumes and snapshots in memory. Dropping the
/// handle that `start` returned fails the test if an injected fault has never fired.
#[derive(Clone)]
pub(crate) struct FakeDriver {
    state: Arc<Mutex<FakeDriverState>>,
    pub(crate) readiness: ReadinessHandle,
    pub(crate) capabilities: Arc<parking_lot::Mutex<Capabilities>>,
    /// Whether the fake driver processes the calls that create, attach, expand or modify a volume,
    /// or create a snapshot. A test sets the value to false to make these calls hang.
    are_calls_allowed: watch::Sender<bool>,
    ledger: FaultLedger,
}

/// The state of the fake driver: its volumes and snapshots, the errors that a test has told it to
/// return, and the calls that it has received.
#[derive(Default)]
struct FakeDriverState {
    /// The size of each volume in bytes, by volume ID.
    volumes: BTreeMap<String, i64>,
    /// The ID of the node to which each volume is attached, by volume ID.
    attached: BTreeMap<String, String>,
    /// The volume ID and node ID of each successful ControllerUnpublishVolume call.
    unpublish_calls: Vec<[String; 2]>,
    /// The mutable parameters of the latest successful CreateVolume or ControllerModifyVolume call.
    last_mutable_parameters: HashMap<String, String>,
    /// The existing snapshots, by the name with which they were created.
    snapshots: BTreeMap<String, Snapshot>,
    /// The method names of the received calls, such as `CreateVolume`.
    calls: Vec<&'static str>,
    /// The `secrets` field of the latest successful CSI call. Only the calls that create, attach,
    /// detach, modify or delete a volume, or get or delete a group snapshot, update this field.
    last_secrets: HashMap<String, String>,
    /// The errors that the next calls return, one error for each call.
    errors: VecDeque<Status>,
    /// The largest size in bytes that ControllerExpandVolume returns. A request for more still
    /// succeeds, but returns only this size.
    size_limit: Option<i64>,
    /// A function that changes the volume in each response of CreateVolume.
    volume_edit: Option<fn(&mut Volume)>,
    /// A function that runs during the next DeleteVolume call.
    deletion_hook: Option<Box<dyn FnOnce() + Send>>,
    /// Whether the next ListVolumes call starts a list that never ends, because every page has a
    /// `next_token`.
    has_endless_list: bool,
    /// The values that the fake driver last received for the header `grpc-timeout`, and for the
    /// request fields `max_entries`, `readonly` and `snapshot_ids`, by the header's or field's name.
    last_request_values: HashMap<&'static str, String>,
}

impl FakeDriver {
    /// Starts a fake driver with the name [`DRIVER_NAME`]. The driver runs until the returned
    /// sender is dropped.
    pub(crate) fn start(
        socket: &Path,
        extra_capabilities: &[ControllerCapability],
    ) -> (Self, oneshot::Sender<()>) {
        Self::start_with_name(DRIVER_NAME, socket, extra_capabilities)
    }

    /// Starts a fake driver for `node-1` on `socket`, with its default capabilities and
    /// `extra_capabilities`. The driver runs until the returned sender is dropped.
    pub(crate) fn start_with_name(
        name: &str,
        socket: &Path,
        extra_capabilities: &[ControllerCapability],
    ) -> (Self, oneshot::Sender<()>) {
        let mut plugin = Plugin::new(name, "1.2.3").unwrap();
        let driver = Self {
            state: Arc::default(),
            readiness: plugin.readiness(),
            capabilities: Arc::new(parking_lot::Mutex::new(Capabilities {
                declared: vec![],
                request_count: 0,
            })),
            are_calls_allowed: watch::Sender::new(true),
            ledger: FaultLedger::default(),
        };
        let mut capabilities = vec![
            ControllerCapability::CreateDeleteVolume,
            ControllerCapability::CreateDeleteSnapshot,
            ControllerCapability::GetCapacity,
            ControllerCapability::ListSnapshots,
        ];
        capabilities.extend_from_slice(extra_capabilities);
        if name == DRIVER_WITHOUT_LIST_SNAPSHOTS {
            capabilities.retain(|capability| *capability != ControllerCapability::ListSnapshots);
        }
        if name == DRIVER_WITHOUT_PROVISIONING {
            capabilities = vec![ControllerCapability::GetCapacity];
        } else {
            plugin = plugin.group_controller(driver.clone());
        }
        driver.capabilities.lock().declared = capabilities;
        let capabilities = Arc::clone(&driver.capabilities);
        let plugin = plugin.controller(CheckedController::new(driver.clone(), capabilities));
        let plugin = plugin.node(driver.clone());
        let plugin = plugin.node_id("node-1").unwrap().topology(TOPOLOGY_KEY, "node-1").unwrap();
        let endpoint = csi_identity::Endpoint::from_path(socket).unwrap();
        let options = csi_identity::Options { endpoint, ..Default::default() };
        let (stop, stopped) = oneshot::channel();
        tokio::spawn(plugin.run_until(options, async { _ = stopped.await }));
        (driver, stop)
    }

    /// Queues errors for the fake driver. Each of its next calls takes one error from the queue and
    /// returns it.
    ///
    /// Some calls take only errors with a special message, and otherwise succeed: DeleteVolume and
    /// DeleteSnapshot take `cannot delete`, ControllerUnpublishVolume takes `cannot detach`,
    /// ListSnapshots takes `cannot list`, and GetCapacity takes `cannot measure`.
    pub(crate) fn fail_next_calls(&self, errors: impl IntoIterator<Item = Status>) {
        for error in errors {
            self.ledger.expect(&fault_name(&error));
            self.lock().errors.push_back(error);
        }
    }

    /// Makes the fake driver's calls succeed again, by discarding the errors that the test has
    /// queued.
    pub(crate) fn stop_failing(&self) {
        self.lock().errors.clear();
    }

    /// Makes the calls that create, attach, expand or modify a volume, or create any snapshot, hang
    /// until [`Self::unblock_calls`] is called.
    pub(crate) fn block_calls(&self) {
        self.ledger.expect("blocked call");
        self.are_calls_allowed.send_replace(false);
    }

    pub(crate) fn unblock_calls(&self) {
        self.are_calls_allowed.send_replace(true);
    }

    pub(crate) fn volume_ids(&self) -> Vec<String> {
        self.lock().volumes.keys().cloned().collect()
    }

    pub(crate) fn last_secrets(&self) -> HashMap<String, String> {
        self.lock().last_secrets.clone()
    }

    pub(crate) fn last_mutable_parameters(&self) -> HashMap<String, String> {
        self.lock().last_mutable_parameters.clone()
    }

    pub(crate) fn is_attached(&self, volume: &str) -> bool {
        self.lock().attached.contains_key(volume)
    }

    /// Returns the volume ID and node ID of each successful ControllerUnpublishVolume call.
    pub(crate) fn unpublish_calls(&self) -> Vec<[String; 2]> {
        self.lock().unpublish_calls.clone()
    }

    /// Detaches a volume in the driver's storage, without a CSI call and without updating its
    /// VolumeAttachment.
    pub(crate) fn detach_without_call(&self, volume: &str) {
        self.lock().attached.remove(volume).unwrap();
    }

    /// Attaches a volume in the driver's storage without a CSI call. This simulates a cloud that
    /// finishes an attach after ControllerPublishVolume has timed out.
    pub(crate) fn attach_without_call(&self, volume: &str, node_id: &str) {
        self.lock().attached.insert(volume.to_owned(), node_id.to_owned());
    }

    /// Makes ControllerExpandVolume succeed with a size of at most `bytes`, even for a larger
    /// request.
    pub(crate) fn limit_volume_size(&self, bytes: i64) {
        self.ledger.expect("size limit");
        self.lock().size_limit = Some(bytes);
    }

    /// Makes CreateVolume change its volume with `edit` before it returns the volume.
    pub(crate) fn edit_created_volumes(&self, edit: fn(&mut Volume)) {
        self.ledger.expect("edited volume");
        self.lock().volume_edit = Some(edit);
    }

    pub(crate) fn during_next_delete_volume(&self, action: impl FnOnce() + Send + 'static) {
        self.ledger.expect("action during DeleteVolume");
        self.lock().deletion_hook = Some(Box::new(action));
    }

    /// Makes the next ListVolumes call start a list that never reaches its last page.
    pub(crate) fn list_endlessly(&self) {
        self.ledger.expect("endless list");
        self.lock().has_endless_list = true;
    }

    pub(crate) fn snapshot_names(&self) -> Vec<String> {
        self.lock().snapshots.keys().cloned().collect()
    }

    /// Adds a ready snapshot to the fake driver's storage, without any Kubernetes object. The
    /// snapshot's ID is the text `id of ` followed by `name`.
    pub(crate) fn add_snapshot(&self, name: &str) {
        let snapshot = Snapshot {
            snapshot_id: format!("id of {name}"),
            source_volume_id: "volume".to_owned(),
            creation_time: Some(SystemTime::UNIX_EPOCH.into()),
            size_bytes: 1 << 30,
            ready_to_use: true,
            ..Snapshot::default()
        };
        self.lock().snapshots.entry(name.to_owned()).or_insert(snapshot);
    }

    /// Returns how often the driver has received a call of one method, such as `CreateVolume`.
    pub(crate) fn call_count(&self, method: &str) -> usize {
        self.lock().calls.iter().filter(|received| **received == method).count()
    }

    /// Returns the value that the fake driver last received for `field`, which is the header
    /// `grpc-timeout`, or the request field `max_entries`, `readonly` or `snapshot_ids`.
    pub(crate) fn last_request_value(&self, field: &str) -> String {
        self.lock().last_request_values.get(field).cloned().unwrap_or_default()
    }

    /// Changes a snapshot in the driver's storage. A missing snapshot is added first.
    pub(crate) fn edit_snapshot(&self, name: &str, edit: fn(&mut Snapshot)) {
        self.add_snapshot(name);
        edit(self.lock().snapshots.get_mut(name).unwrap());
    }

    /// Marks an existing snapshot as a member of a group snapshot.
    pub(crate) fn add_snapshot_to_group(&self, snapshot: &str) {
        self.lock().snapshots.get_mut(snapshot).unwrap().group_snapshot_id = "group".to_owned();
    }

    /// Records a CSI call, and waits while the test has blocked the driver's calls. Then returns
    /// the next error that the test has queued, or the request's message if no error is queued.
    async fn begin_call<T>(&self, method: &'static str, request: Request<T>) -> Result<T, Status> {
        let timeout = request.metadata().get("grpc-timeout").unwrap().to_str().unwrap();
        self.lock().last_request_values.insert("grpc-timeout", timeout.to_owned());
        self.lock().calls.push(method);
        self.wait_while_blocked().await;
        self.take_error(None)?;
        Ok(request.into_inner())
    }

    async fn wait_while_blocked(&self) {
        if !*self.are_calls_allowed.borrow() {
            self.ledger.record("blocked call");
        }
        self.are_calls_allowed.subscribe().wait_for(|is_allowed| *is_allowed).await.unwrap();
    }

    /// Fails with the next queued error, if there is one. With a `message`, an error that has
    /// another message stays in the queue.
    fn take_error(&self, message: Option<&str>) -> Result<(), Status> {
        let matches = |error: &mut Status| message.is_none_or(|message| error.message() == message);
        let Some(error) = self.lock().errors.pop_front_if(matches) else { return Ok(()) };
        self.ledger.record(&fault_name(&error));
        Err(error)
    }

    fn lock(&self) -> MutexGuard<'_, FakeDriverState> {
        self.state.lock().unwrap()
    }
}

#[tonic::async_trait]
impl Controller for FakeDriver {
    async fn create_volume(
        &self,
        request: Request<CreateVolumeRequest>,
    ) -> Result<Response<CreateVolumeResponse>, Status> {
        let request = self.begin_call("CreateVolume", request).await?;
        let mut state = self.lock();
        state.last_secrets = request.secrets;
        state.last_mutable_parameters = request.mutable_parameters;
        let size = request.capacity_range.unwrap_or_default().required_bytes;
        state.volumes.insert(format!("vol-{}", request.name), size);
        let mut volume = Volume {
            volume_id: format!("vol-{}", request.name),
            capacity_bytes: size,
            content_source: request.volume_content_source,
            accessible_topology: request.accessibility_requirements.unwrap().requisite,
            ..Volume::default()
        };
        if let Some(edit) = state.volume_edit {
            self.ledger.record("edited volume");
            edit(&mut volume);
        }
        Ok(Response::new(CreateVolumeResponse { volume: Some(volume) }))
    }

    async fn delete_volume(
        &self,
        request: Request<DeleteVolumeRequest>,
    ) -> Result<Response<DeleteVolumeResponse>, Status> {
        self.lock().calls.push("DeleteVolume");
        self.take_error(Some("cannot delete"))?;
        let mut state = self.lock();
        if let Some(hook) = state.deletion_hook.take() {
            self.ledger.record("action during DeleteVolume");
            hook();
        }
        state.volumes.remove(&request.get_ref().volume_id);
        state.last_secrets = request.into_inner().secrets;
        Ok(Response::new(DeleteVolumeResponse {}))
    }

    async fn controller_publish_volume(
        &self,
        request: Request<ControllerPublishVolumeRequest>,
    ) -> Result<Response<ControllerPublishVolumeResponse>, Status> {
        let request = self.begin_call("ControllerPublishVolume", request).await?;
        let mut state = self.lock();
        state.last_secrets = request.secrets;
        state.last_request_values.insert("readonly", request.readonly.to_string());
        state.attached.insert(request.volume_id, request.node_id.clone());
        let publish_context = [("node".to_owned(), request.node_id)].into();
        Ok(Response::new(ControllerPublishVolumeResponse { publish_context }))
    }

    async fn controller_unpublish_volume(
        &self,
        request: Request<ControllerUnpublishVolumeRequest>,
    ) -> Result<Response<ControllerUnpublishVolumeResponse>, Status> {
        self.lock().calls.push("ControllerUnpublishVolume");
        self.take_error(Some("cannot detach"))?;
        let mut state = self.lock();
        let ControllerUnpublishVolumeRequest { volume_id, node_id, secrets, .. } =
            request.into_inner();
        state.attached.retain(|volume, node| *volume != volume_id || *node != node_id);
        state.unpublish_calls.push([volume_id, node_id]);
        state.last_secrets = secrets;
        Ok(Response::new(ControllerUnpublishVolumeResponse {}))
    }

    async fn list_volumes(
        &self,
        request: Request<ListVolumesRequest>,
    ) -> Result<Response<ListVolumesResponse>, Status> {
        if !request.get_ref().starting_token.is_empty() {
            self.ledger.record("endless list");
            // A paused clock would stand still if the pages took no time.
            sleep(Duration::from_millis(50)).await;
        }
        let mut state = self.lock();
        state.calls.push("ListVolumes");
        state.last_request_values.insert("max_entries", request.get_ref().max_entries.to_string());
        let entries = state.attached.iter().map(|(volume, node)| list_volumes_response::Entry {
            volume: Some(Volume { volume_id: volume.clone(), ..Volume::default() }),
            status: Some(list_volumes_response::VolumeStatus {
                published_node_ids: vec![node.clone()],
            }),
        });
        let entries = entries.collect();
        let has_more = std::mem::take(&mut state.has_endless_list)
            || !request.get_ref().starting_token.is_empty();
        let next_token = if has_more { state.calls.len().to_string() } else { String::new() };
        Ok(Response::new(ListVolumesResponse { entries, next_token }))
    }

    async fn controller_modify_volume(
        &self,
        request: Request<ControllerModifyVolumeRequest>,
    ) -> Result<Response<ControllerModifyVolumeResponse>, Status> {
        self.lock().calls.push("ControllerModifyVolume");
        self.wait_while_blocked().await;
        self.take_error(None)?;
        let mut state = self.lock();
        let request = request.into_inner();
        state.last_mutable_parameters = request.mutable_parameters;
        state.last_secrets = request.secrets;
        Ok(Response::new(ControllerModifyVolumeResponse {}))
    }

    /// Creates the snapshot, and then returns an error if the test has queued one. An error
    /// therefore simulates a lost response.
    async fn create_snapshot(
        &self,
        request: Request<CreateSnapshotRequest>,
    ) -> Result<Response<CreateSnapshotResponse>, Status> {
        let name = request.into_inner().name;
        self.add_snapshot(&name);
        self.lock().calls.push("CreateSnapshot");
        self.wait_while_blocked().await;
        self.take_error(None)?;
        let snapshot = self.lock().snapshots.get(&name).cloned();
        Ok(Response::new(CreateSnapshotResponse { snapshot }))
    }

    async fn delete_snapshot(
        &self,
        request: Request<DeleteSnapshotRequest>,
    ) -> Result<Response<DeleteSnapshotResponse>, Status> {
        let id = request.into_inner().snapshot_id;
        self.lock().calls.push("DeleteSnapshot");
        self.take_error(Some("cannot delete"))?;
        let mut state = self.lock();
        state.snapshots.retain(|_, snapshot| snapshot.snapshot_id != id);
        Ok(Response::new(DeleteSnapshotResponse {}))
    }

    /// Returns all snapshots and ignores the request's filter, as some real drivers do.
    async fn list_snapshots(
        &self,
        _: Request<ListSnapshotsRequest>,
    ) -> Result<Response<ListSnapshotsResponse>, Status> {
        self.take_error(Some("cannot list"))?;
        let state = self.lock();
        let entries =
            state.snapshots.values().map(|snapshot| Entry { snapshot: Some(snapshot.clone()) });
        let entries = entries.collect();
        Ok(Response::new(ListSnapshotsResponse { entries, ..Default::default() }))
    }

    /// Expands a volume to at most 100 GiB, and reports that no expansion on the node is required.
    async fn controller_expand_volume(
        &self,
        request: Request<ControllerExpandVolumeRequest>,
    ) -> Result<Response<ControllerExpandVolumeResponse>, Status> {
        let request = self.begin_call("ControllerExpandVolume", request).await?;
        let required_bytes = request.capacity_range.unwrap().required_bytes;
        if required_bytes > 100 << 30 {
            return Err(Status::out_of_range("too large"));
        }
        // The driver rounds the size up to whole GiB.
        let mut capacity_bytes = ((required_bytes + (1 << 30) - 1) >> 30) << 30;
        if let Some(limit) = self.lock().size_limit
            && limit < capacity_bytes
        {
            self.ledger.record("size limit");
            capacity_bytes = limit;
        }
        let node_expansion_required = false;
        let response = ControllerExpandVolumeResponse { capacity_bytes, node_expansion_required };
        Ok(Response::new(response))
    }

    /// Returns 100 GiB minus the size of all volumes. If the StorageClass has the parameter
    /// `refusal`, returns a capacity of 0 instead, with the value of that parameter as the reason.
    async fn get_capacity(
        &self,
        request: Request<GetCapacityRequest>,
    ) -> Result<Response<GetCapacityResponse>, Status> {
        self.lock().calls.push("GetCapacity");
        self.take_error(Some("cannot measure"))?;
        if let Some(reason) = request.get_ref().parameters.get("refusal") {
            let mut response = Response::new(GetCapacityResponse::default());
            let reason = tonic::metadata::MetadataValue::from_bytes(reason.as_bytes());
            response.metadata_mut().insert_bin(csi_identity::NO_CAPACITY, reason);
            return Ok(response);
        }
        let used: i64 = self.lock().volumes.values().sum();
        let response =
            GetCapacityResponse { available_capacity: (100 << 30) - used, ..Default::default() };
        Ok(Response::new(response))
    }
}

/// The Node service only describes itself, because the tests have no kubelet.
#[tonic::async_trait]
impl Node for FakeDriver {
    async fn node_get_capabilities(
        &self,
        _: Request<NodeGetCapabilitiesRequest>,
    ) -> Result<Response<NodeGetCapabilitiesResponse>, Status> {
        use node_service_capability::{Rpc, Type};
        let rpc = Rpc { r#type: NodeCapability::ExpandVolume.into() };
        let capabilities = vec![NodeServiceCapability { r#type: Some(Type::Rpc(rpc)) }];
        Ok(Response::new(NodeGetCapabilitiesResponse { capabilities }))
    }
}

#[tonic::async_trait]
impl GroupController for FakeDriver {
    async fn group_controller_get_capabilities(
        &self,
        _: Request<GroupControllerGetCapabilitiesRequest>,
    ) -> Result<Response<GroupControllerGetCapabilitiesResponse>, Status> {
        use group_controller_service_capability::{Rpc, Type, rpc};
        self.take_error(Some("not logged in yet"))?;
        let rpc = Rpc { r#type: rpc::Type::CreateDeleteGetVolumeGroupSnapshot.into() };
        let capabilities = vec![GroupControllerServiceCapability { r#type: Some(Type::Rpc(rpc)) }];
        Ok(Response::new(GroupControllerGetCapabilitiesResponse { capabilities }))
    }

    /// Creates a snapshot of each volume, and then returns an error if the test has queued one. An
    /// error therefore simulates a lost response.
    async fn create_volume_group_snapshot(
        &self,
        request: Request<CreateVolumeGroupSnapshotRequest>,
    ) -> Result<Response<CreateVolumeGroupSnapshotResponse>, Status> {
        for volume in &request.get_ref().source_volume_ids {
            self.add_snapshot(volume);
        }
        let request = self.begin_call("CreateVolumeGroupSnapshot", request).await?;
        let snapshots = self.lock().snapshots.values().cloned().collect();
        let group_snapshot = Some(VolumeGroupSnapshot {
            group_snapshot_id: request.name,
            snapshots,
            creation_time: None,
            ready_to_use: true,
        });
        Ok(Response::new(CreateVolumeGroupSnapshotResponse { group_snapshot }))
    }

    async fn get_volume_group_snapshot(
        &self,
        request: Request<GetVolumeGroupSnapshotRequest>,
    ) -> Result<Response<GetVolumeGroupSnapshotResponse>, Status> {
        let request = request.into_inner();
        self.lock().last_secrets = request.secrets;
        self.lock().last_request_values.insert("snapshot_ids", request.snapshot_ids.join(","));
        let group_snapshot = Some(VolumeGroupSnapshot { ready_to_use: true, ..Default::default() });
        Ok(Response::new(GetVolumeGroupSnapshotResponse { group_snapshot }))
    }

    async fn delete_volume_group_snapshot(
        &self,
        request: Request<DeleteVolumeGroupSnapshotRequest>,
    ) -> Result<Response<DeleteVolumeGroupSnapshotResponse>, Status> {
        let request = request.into_inner();
        let mut state = self.lock();
        state.snapshots.retain(|_, snapshot| !request.snapshot_ids.contains(&snapshot.snapshot_id));
        state.last_secrets = request.secrets;
        Ok(Response::new(DeleteVolumeGroupSnapshotResponse {}))
    }
}

fn fault_name(error: &Status) -> String {
    format!("{:?}: {}", error.code(), error.message())
}
