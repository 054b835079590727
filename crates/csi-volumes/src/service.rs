//! Defines [`ControllerService`] with its capabilities, and handles DeleteVolume,
//! ValidateVolumeCapabilities and GetCapacity.
//!
//! The module `grpc` lists the handlers of all gRPC calls, and `objects` has the code that they
//! share. In all modules of the service, a *lookup* reads from the storage backend through the
//! driver, and a *change* writes to the backend. Storage is *remote* if the driver has called
//! [`ControllerService::remote`], as the driver of a cloud does. The *lag* of remote storage is the
//! longest delay until lookups show a change. A volume is *busy* while the backend is changing it,
//! and *idle* otherwise.

mod attachment;
mod attempt;
mod creation;
mod error_codes;
mod expansion;
mod grpc;
mod listing;
mod modification;
mod name_records;
mod objects;
mod recent_effects;
mod snapshots;
mod state_machine;
mod supervisor;
mod unconfirmed_changes;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use csi_identity::proto::csi::v1::validate_volume_capabilities_response::Confirmed;
use csi_identity::proto::csi::v1::*;
use csi_identity::{
    ControllerCapability, Declared, NO_CAPACITY, NodeCapability, Plugin, StorageService,
    VolumeExpansion,
};
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Response, Status};

use self::attachment::AttachmentState;
use self::listing::VolumeListCache;
use self::modification::DynModification;
use self::name_records::NameRecords;
use self::objects::require_usable;
use self::recent_effects::RecentEffects;
use self::snapshots::DynSnapshots;
use self::supervisor::MethodSupervisor;
use self::unconfirmed_changes::UnconfirmedChanges;
use crate::parameters::{self, FS_TYPE_KEY};
use crate::volume::to_csi_size;
use crate::{
    Access, Attachment, Call, Capacity, Clones, Expansion, Kind, Modification, Remote,
    SnapshotList, Snapshots, Space, Volume, VolumeList, Volumes,
};

/// The CSI Controller service, which handles each gRPC call by calling the methods of a driver's
/// [`Volumes`] implementation.
///
/// Pass the service to [`Plugin::with`], which advertises the service's capabilities and runs each
/// gRPC call on a separate thread.
///
/// # Sizes and existing volumes
///
/// - A volume gets 1 GiB if the request has no size. The service returns OUT_OF_RANGE for a size,
///   and INVALID_ARGUMENT for a volume capability, that [`Kind`] does not allow.
/// - If a volume or snapshot is missing, deleting and detaching succeed. Other calls return
///   NOT_FOUND.
/// - A clone or restore is never smaller than its source, and volumes never shrink.
/// - If a volume with the requested name exists, CreateVolume compares its size, origin, topology
///   and volume capabilities with the request, and returns ALREADY_EXISTS if they differ. It does
///   not compare parameters.
/// - If the backend puts a new volume outside the requested topology, CreateVolume returns the
///   volume with its actual topology, and logs a warning. After a restart, it does so only for a
///   clone or restore.
/// - If the driver supports only offline expansion, the service returns FAILED_PRECONDITION instead
///   of expanding an attached volume.
///
/// # Locks and retries
///
/// - Only one call at a time changes a volume or snapshot. A second call gets ABORTED.
/// - Attaches and detaches wait for the lock instead, and may run while the volume is the source
///   of a clone or snapshot. With [`remote`](Self::remote), a multi-node volume is attached to
///   different nodes in parallel.
/// - With `remote`, a retried attach, detach or expansion that is already done succeeds without
///   calling the driver. Otherwise the service calls the driver again, so that the driver can
///   finish interrupted work.
/// - With `remote`, a retried CreateVolume grows a detached clone or restore that is too small.
/// - A detach from a node that does not have the volume succeeds without calling the driver, if
///   another node has the volume.
/// - If the lookup of a volume's nodes fails, the service changes nothing.
///
/// # Calls that hang
///
/// To cancel a method of the driver, the service drops its future and unlocks the volume. A method
/// that blocks its thread cannot be cancelled.
///
/// | | without `remote` | with `remote` |
/// |---|---|---|
/// | A lookup is cancelled | at the deadline, but not within 5 s | at the deadline, but not within 5 s |
/// | A change is cancelled | never | after [`Remote::time_limit`] |
/// | A method is reported as stuck | after 2 minutes | after twice the time limit, and at least 2 minutes |
/// | Probe then reports | ready, with a fault | an error (`Readiness::broken`), so a liveness probe on `/healthz` or `/livez` restarts the driver |
///
/// The service logs cancelled and stuck methods. The metrics are `csi_driver_cancelled_calls_total`
/// and `csi_driver_stuck_calls`. [`Call::uninterrupted`] exempts long work.
///
/// # Limits
///
/// - With local volumes and the upstream sidecars, [`expansion`](Self::expansion) does not work,
///   because the cluster has only one resizer. Implement `csi_node::Storage::expand`, and call
///   [`Plugin::volume_expansion`]. In that setup, also return RESOURCE_EXHAUSTED from `find_volume`
///   and `find_snapshot` if the source of a clone or restore is on another node.
/// - A new volume gets its attributes after it is created. If the backend refuses them, the volume
///   [can leak](Volumes#cleanup).
/// - A new process cannot see an earlier creation while the secret is wrong. If the PVC or
///   VolumeSnapshot is deleted during that time, its volume or snapshot leaks without a report.
/// - Locks and remembered IDs apply within one process. A former leader can still be in a call when
///   the next leader starts.
/// - The service remembers the ID of a name for 10 minutes. During that time, the backend must not
///   give this ID to a volume of another client.
/// - If a snapshot disappears during its upload, the service returns INTERNAL. After a restart, the
///   service cannot know about the upload, and takes the snapshot again.
/// - The service assumes that all lookups show a change once [`Remote::lag`] has passed. Until
///   then, a lookup may show an older state than the previous lookup. The service also assumes that
///   a cancelled request has no effect later than the lag.
/// - A volume that stays [busy](Volume::busy) or [pending](Volume::pending) can be neither attached
///   nor deleted. ControllerPublishVolume only waits for a stuck attach, and never restarts it. The
///   attach ends when ControllerUnpublishVolume [detaches](crate::Attachment::detach_volume) the
///   volume, or an administrator detaches it in the backend. Keep setting `busy` until then, because
///   the service would otherwise report the attach as done.
#[must_use = "a service does nothing until a plugin has it"]
pub struct ControllerService<V: Volumes> {
    driver: Arc<V>,
    /// The sizes, filesystems and access modes that the driver supports.
    kind: Kind,
    /// The settings that the plugin shares with its services, such as the volume locks and the
    /// local topology.
    declared: Declared,
    /// The timeouts and other settings for storage with a slow network API, such as a cloud. `None`
    /// if the driver has not declared such storage with [`ControllerService::remote`].
    remote: Option<Remote>,
    supervisor: MethodSupervisor,
    unconfirmed: UnconfirmedChanges,
    recent: RecentEffects,
    names: NameRecords,
    attachment_state: AttachmentState,
    list_cache: VolumeListCache,
    /// The driver as an implementation of [`Expansion`], or `None` if the driver has not enabled
    /// volume expansion.
    expansion: Option<Arc<dyn Expansion<Parameters = V::Parameters>>>,
    snapshots: Option<Arc<dyn DynSnapshots<V>>>,
    clones: Option<Arc<dyn Clones<Parameters = V::Parameters>>>,
    attachment: Option<Arc<dyn Attachment<Parameters = V::Parameters>>>,
    modification: Option<Arc<dyn DynModification>>,
    capacity: Option<Arc<dyn Capacity<Parameters = V::Parameters>>>,
    volume_list: Option<Arc<dyn VolumeList<Parameters = V::Parameters>>>,
    snapshot_list: Option<Arc<dyn snapshots::DynSnapshotList>>,
}

impl<V: Volumes> ControllerService<V> {
    /// Creates a Controller service that creates and deletes volumes with `driver`. `kind`
    /// describes the supported filesystems, access modes and sizes.
    pub fn new(driver: V, kind: Kind) -> Self {
        Self {
            driver: Arc::new(driver),
            kind,
            declared: Declared::default(),
            remote: None,
            supervisor: MethodSupervisor::default(),
            unconfirmed: UnconfirmedChanges::new(Duration::ZERO),
            recent: RecentEffects::default(),
            names: NameRecords::default(),
            attachment_state: AttachmentState::default(),
            list_cache: VolumeListCache::default(),
            expansion: None,
            snapshots: None,
            clones: None,
            attachment: None,
            modification: None,
            capacity: None,
            volume_list: None,
            snapshot_list: None,
        }
    }

    /// Declares *remote* storage: storage that the driver manages through a network API, as in a
    /// cloud. Such an API can be slow, show changes late, and hang. The service then waits for each
    /// change and cancels requests that hang; see [`Remote`].
    pub fn remote(mut self, remote: Remote) -> Self {
        self.supervisor.time_limit = Some(remote.time_limit);
        self.unconfirmed = UnconfirmedChanges::new(remote.lag);
        self.recent = RecentEffects::new(remote.lag);
        Self { remote: Some(remote), ..self }
    }

    /// Enables the expansion of volumes. Volumes in use are expanded too, unless the driver selects
    /// offline expansion with [`Plugin::volume_expansion`].
    pub fn expansion(self) -> Self
    where
        V: Expansion,
    {
        Self { expansion: Some(self.driver.clone()), ..self }
    }

    /// Enables taking, restoring and deleting snapshots.
    ///
    /// ```compile_fail
    /// # use csi_volumes::{ControllerService, Kind, Volumes};
    /// fn declared_but_missing(driver: impl Volumes) {
    ///     let _ = ControllerService::new(driver, Kind::directory()).snapshots();
    /// }
    /// ```
    pub fn snapshots(self) -> Self
    where
        V: Snapshots,
    {
        Self { snapshots: Some(self.driver.clone()), ..self }
    }

    /// Enables the cloning of volumes.
    pub fn clones(self) -> Self
    where
        V: Clones,
    {
        Self { clones: Some(self.driver.clone()), ..self }
    }

    /// Enables attaching volumes to nodes, and detaching them.
    pub fn attachment(self) -> Self
    where
        V: Attachment,
    {
        Self { attachment: Some(self.driver.clone()), ..self }
    }

    /// Enables changing the attributes of volumes through VolumeAttributesClasses.
    pub fn modification(self) -> Self
    where
        V: Modification,
    {
        Self { modification: Some(self.driver.clone()), ..self }
    }

    /// Enables GetCapacity, which reports the free space for new volumes.
    pub fn capacity(self) -> Self
    where
        V: Capacity,
    {
        Self { capacity: Some(self.driver.clone()), ..self }
    }

    /// Enables ListVolumes. If [`attachment`](Self::attachment) is enabled too, the response
    /// includes the nodes that each volume is attached to.
    pub fn volume_list(self) -> Self
    where
        V: VolumeList,
    {
        Self { volume_list: Some(self.driver.clone()), ..self }
    }

    /// Enables ListSnapshots and GetSnapshot, and also enables [`snapshots`](Self::snapshots).
    pub fn snapshot_list(self) -> Self
    where
        V: SnapshotList,
    {
        Self { snapshot_list: Some(self.driver.clone()), ..self.snapshots() }
    }

    /// Returns the controller capabilities that the service advertises.
    fn capabilities(&self) -> Vec<ControllerCapability> {
        use ControllerCapability::*;
        let candidates = [
            (CreateDeleteVolume, true),
            (CreateDeleteSnapshot, self.snapshots.is_some()),
            (CloneVolume, self.clones.is_some()),
            (
                SingleNodeMultiWriter,
                self.node_service_supports(NodeCapability::SingleNodeMultiWriter),
            ),
            (PublishUnpublishVolume, self.attachment.is_some()),
            (ExpandVolume, self.expansion.is_some()),
            (ModifyVolume, self.modification.is_some()),
            (GetCapacity, self.capacity.is_some()),
            (ListVolumes, self.volume_list.is_some()),
            (ListVolumesPublishedNodes, self.volume_list.is_some() && self.attachment.is_some()),
            (ListSnapshots, self.snapshot_list.is_some()),
            (GetSnapshot, self.snapshot_list.is_some()),
        ];
        candidates
            .into_iter()
            .filter(|(_, is_enabled)| *is_enabled)
            .map(|(capability, _)| capability)
            .collect()
    }

    /// Returns whether the plugin's Node service has `capability`.
    ///
    /// The capabilities are known only if the driver has written its own Node service. For any
    /// other plugin, this method assumes that the capability exists, and returns true.
    fn node_service_supports(&self, capability: NodeCapability) -> bool {
        self.declared
            .node_capabilities
            .as_ref()
            .is_none_or(|capabilities| capabilities.contains(&capability))
    }

    async fn handle_delete_volume(
        &self,
        request: DeleteVolumeRequest,
        call: &Call,
    ) -> Result<DeleteVolumeResponse, Status> {
        self.delete_by_id::<Volume>(&request.volume_id, call).await?;
        Ok(DeleteVolumeResponse {})
    }

    /// Handles ValidateVolumeCapabilities: confirms the request, or responds with the reason why
    /// the volume does not support it.
    async fn handle_validate_capabilities(
        &self,
        request: ValidateVolumeCapabilitiesRequest,
        call: &Call,
    ) -> Result<ValidateVolumeCapabilitiesResponse, Status> {
        let id = &request.volume_id;
        let volume = require_usable(id, self.find_object::<Volume>(id, call).await?)?;
        let check = async {
            if !request.parameters.is_empty() {
                self.parse_parameters(&request.parameters)?;
            }
            self.check_attributes(&request.mutable_parameters)?;
            let access =
                self.parse_capabilities(&request.volume_capabilities, &request.parameters)?;
            self.check_access(&access, Some(&volume), call).await
        };
        match check.await {
            Ok(()) => {}
            Err(error) if error.code() == Code::InvalidArgument => {
                let message = error.message().to_owned();
                return Ok(ValidateVolumeCapabilitiesResponse { confirmed: None, message });
            }
            Err(error) => return Err(error),
        }
        let confirmed = Some(Confirmed {
            volume_capabilities: request.volume_capabilities,
            volume_context: request.volume_context,
            parameters: request.parameters,
            mutable_parameters: request.mutable_parameters,
        });
        Ok(ValidateVolumeCapabilitiesResponse { confirmed, message: String::new() })
    }

    /// Handles GetCapacity: returns the free space for a StorageClass in a topology.
    ///
    /// If the driver returns NOT_FOUND, the free space is 0, and the response metadata has the
    /// reason.
    async fn handle_get_capacity(
        &self,
        request: GetCapacityRequest,
        call: &Call,
    ) -> Result<Response<GetCapacityResponse>, Status> {
        let driver = require_capability(&self.capacity)?;
        let topology = request.accessible_topology.as_ref();
        let mut space = Space::new(0).largest_volume(0);
        let mut metadata = MetadataMap::new();
        if topology.is_none_or(|topology| self.can_create_in(topology)) {
            let parameters = self.parse_parameters(&request.parameters).ok();
            let lookup = driver.capacity(parameters.as_ref(), topology, call);
            match self.supervisor.run_lookup("capacity", "", call, lookup).await {
                Err(refusal) if refusal.code() == Code::NotFound => {
                    // Some clients refuse long metadata.
                    let message = refusal.message();
                    let reason = &message[..message.floor_char_boundary(512)];
                    metadata.insert_bin(NO_CAPACITY, MetadataValue::from_bytes(reason.as_bytes()));
                }
                result => space = result?,
            }
        }
        let response = GetCapacityResponse {
            available_capacity: to_csi_size(space.available),
            maximum_volume_size: space.largest_volume.map(to_csi_size),
            ..GetCapacityResponse::default()
        };
        Ok(Response::from_parts(metadata, response, Default::default()))
    }

    /// Waits until the backend is no longer changing the volume with this ID, and returns the
    /// volume. Fails if the volume is missing, half-created or in an error state.
    async fn find_usable_volume(&self, id: &str, call: &Call) -> Result<Volume, Status> {
        require_usable(id, self.find_idle(id, call).await?)
    }

    /// Parses the parameters of a StorageClass into the driver's type.
    fn parse_parameters(
        &self,
        class_parameters: &HashMap<String, String>,
    ) -> Result<V::Parameters, Status> {
        let extra_keys: &[&str] = if self.kind.is_disk() { &[FS_TYPE_KEY] } else { &[] };
        parameters::parse(class_parameters, extra_keys)
    }

    /// Validates the volume capabilities of a request. The StorageClass parameters supply the
    /// filesystem type if a capability has none.
    fn parse_capabilities(
        &self,
        capabilities: &[VolumeCapability],
        class_parameters: &HashMap<String, String>,
    ) -> Result<Vec<Access>, Status> {
        capabilities
            .iter()
            .map(|capability| {
                self.kind.parse_capability(capability, parameters::fs_type(class_parameters))
            })
            .collect()
    }

    /// Calls the driver's `check_access` for each requested volume capability. `volume` is `None`
    /// before the volume is created.
    async fn check_access(
        &self,
        accesses: &[Access],
        volume: Option<&Volume>,
        call: &Call,
    ) -> Result<(), Status> {
        for access in accesses {
            let id = volume.map_or("", |volume| &volume.id);
            let check = self.driver.check_access(access, volume, call);
            self.supervisor.run_lookup("check_access", id, call, check).await?;
        }
        Ok(())
    }

    /// Returns whether this process can create volumes in a topology. A driver for local volumes
    /// can do that only in a topology that includes its node.
    ///
    /// The topology may name only some of the node's segments, such as its zone.
    fn can_create_in(&self, topology: &Topology) -> bool {
        self.declared.local_topology.as_ref().is_none_or(|local_topology| {
            topology
                .segments
                .iter()
                .all(|(key, value)| local_topology.segments.get(key) == Some(value))
        })
    }
}

impl<V: Volumes> StorageService for ControllerService<V> {
    fn volume_expansion(&self) -> Option<VolumeExpansion> {
        self.expansion.as_ref().map(|_| VolumeExpansion::Online)
    }

    fn default_fs_type(&self) -> Option<&str> {
        self.kind.default_fs_type()
    }

    fn add_to(mut self: Box<Self>, plugin: Plugin, declared: &Declared) -> Plugin {
        self.declared = declared.clone();
        self.supervisor.report_to(&plugin);
        plugin.controller_with_own_locks(self.capabilities(), *self)
    }
}

/// Returns the driver's implementation of an optional capability, or UNIMPLEMENTED if the
/// capability is not enabled.
fn require_capability<T: ?Sized>(implementation: &Option<Arc<T>>) -> Result<&T, Status> {
    implementation
        .as_deref()
        .ok_or_else(|| Status::unimplemented("the driver does not have this capability"))
}
