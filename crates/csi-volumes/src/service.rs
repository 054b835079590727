//! The Controller service: what it can do, and the calls that need few steps.

mod attachment;
mod calls;
mod creation;
mod modification;
mod outcome;
mod snapshots;

use std::collections::HashMap;
use std::sync::Arc;

use csi_identity::proto::csi::v1::validate_volume_capabilities_response::Confirmed;
use csi_identity::proto::csi::v1::*;
use csi_identity::{
    ControllerCapability, Declared, Lock, NO_CAPACITY, NodeCapability, Plugin, StorageService,
    VolumeExpansion,
};
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Response, Status};

use self::modification::Attributes;
use self::snapshots::AnySnapshots;
use crate::pages::page;
use crate::parameters::{self, FS_TYPE};
use crate::volume::bytes;
use crate::{
    Access, Attachment, Call, Capacity, Clones, Expansion, Kind, Modification, SnapshotList,
    Snapshots, Space, Volume, VolumeList, Volumes,
};

/// Serves the Controller service for a driver's [`Volumes`].
///
/// Give it to [`Plugin::with`], which declares its capabilities, runs each call on a separate thread,
/// and lets one at a time change a volume.
#[must_use = "a service does nothing until a plugin has it"]
pub struct ControllerService<V: Volumes> {
    driver: Arc<V>,
    kind: Kind,
    declared: Declared,
    expansion: Option<Arc<dyn Expansion<Parameters = V::Parameters>>>,
    snapshots: Option<Arc<dyn AnySnapshots<V::Parameters>>>,
    clones: Option<Arc<dyn Clones<Parameters = V::Parameters>>>,
    attachment: Option<Arc<dyn Attachment<Parameters = V::Parameters>>>,
    modification: Option<Arc<dyn Attributes>>,
    capacity: Option<Arc<dyn Capacity<Parameters = V::Parameters>>>,
    volume_list: Option<Arc<dyn VolumeList<Parameters = V::Parameters>>>,
    snapshot_list: Option<Arc<dyn snapshots::AnyList>>,
}

impl<V: Volumes> ControllerService<V> {
    /// A service that creates and deletes volumes of this kind.
    pub fn new(driver: V, kind: Kind) -> Self {
        Self {
            driver: Arc::new(driver),
            kind,
            declared: Declared::default(),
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

    /// Expands volumes, also while they are in use unless [`Plugin::volume_expansion`] says otherwise.
    pub fn expansion(self) -> Self
    where
        V: Expansion,
    {
        Self { expansion: Some(self.driver.clone()), ..self }
    }

    /// Takes, restores and deletes snapshots.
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

    /// Creates volumes from other volumes.
    pub fn clones(self) -> Self
    where
        V: Clones,
    {
        Self { clones: Some(self.driver.clone()), ..self }
    }

    /// Attaches volumes to nodes and detaches them.
    pub fn attachment(self) -> Self
    where
        V: Attachment,
    {
        Self { attachment: Some(self.driver.clone()), ..self }
    }

    /// Changes the attributes of volumes.
    pub fn modification(self) -> Self
    where
        V: Modification,
    {
        Self { modification: Some(self.driver.clone()), ..self }
    }

    /// Reports the room for new volumes.
    pub fn capacity(self) -> Self
    where
        V: Capacity,
    {
        Self { capacity: Some(self.driver.clone()), ..self }
    }

    /// Lists volumes, with their nodes if they are [attached](Self::attachment).
    pub fn volume_list(self) -> Self
    where
        V: VolumeList,
    {
        Self { volume_list: Some(self.driver.clone()), ..self }
    }

    /// Lists snapshots and shows single ones. It includes [`snapshots`](Self::snapshots).
    pub fn snapshot_list(self) -> Self
    where
        V: SnapshotList,
    {
        Self { snapshot_list: Some(self.driver.clone()), ..self.snapshots() }
    }

    fn capabilities(&self) -> Vec<ControllerCapability> {
        use ControllerCapability::*;
        let all = [
            (CreateDeleteVolume, true),
            (CreateDeleteSnapshot, self.snapshots.is_some()),
            (CloneVolume, self.clones.is_some()),
            (SingleNodeMultiWriter, self.node_may_have(NodeCapability::SingleNodeMultiWriter)),
            (PublishUnpublishVolume, self.attachment.is_some()),
            (ExpandVolume, self.expansion.is_some()),
            (ModifyVolume, self.modification.is_some()),
            (GetCapacity, self.capacity.is_some()),
            (ListVolumes, self.volume_list.is_some()),
            (ListVolumesPublishedNodes, self.volume_list.is_some() && self.attachment.is_some()),
            (ListSnapshots, self.snapshot_list.is_some()),
            (GetSnapshot, self.snapshot_list.is_some()),
        ];
        all.into_iter().filter(|(_, has)| *has).map(|(capability, _)| capability).collect()
    }

    /// Only a Node service that the driver has written itself can lack these.
    fn node_may_have(&self, capability: NodeCapability) -> bool {
        self.declared.node_capabilities.as_ref().is_none_or(|all| all.contains(&capability))
    }

    async fn delete(&self, request: DeleteVolumeRequest) -> Result<DeleteVolumeResponse, Status> {
        let (id, call) = (&request.volume_id, &Call { secrets: request.secrets });
        match (self.driver.find_volume(id, call).await, &self.attachment) {
            (Ok(None), _) => return Ok(DeleteVolumeResponse {}),
            (Ok(Some(volume)), Some(driver)) if volume.is_finished => {
                if let Some(node) = driver.attached_nodes(&volume, call).await?.first() {
                    let reason = format!("{id} is still attached to node {node}");
                    return Err(Status::failed_precondition(reason));
                }
            }
            // One that is too damaged to be found has to go too.
            _ => {}
        }
        self.driver.delete_volume(id, call).await?;
        Ok(DeleteVolumeResponse {})
    }

    async fn validate(
        &self,
        request: ValidateVolumeCapabilitiesRequest,
    ) -> Result<ValidateVolumeCapabilitiesResponse, Status> {
        let call = &Call { secrets: request.secrets };
        let volume = self.volume(&request.volume_id, call).await?;
        let check = async {
            if !request.parameters.is_empty() {
                self.parameters(&request.parameters)?;
            }
            self.check_attributes(&request.mutable_parameters)?;
            let access = self.access(&request.volume_capabilities, &request.parameters)?;
            self.check_access(&access, Some(&volume), call).await
        };
        let (is_confirmed, message) = match check.await {
            Ok(()) => (true, String::new()),
            Err(it) if it.code() == Code::InvalidArgument => (false, it.message().to_owned()),
            Err(error) => return Err(error),
        };
        let confirmed = is_confirmed.then_some(Confirmed {
            volume_capabilities: request.volume_capabilities,
            volume_context: request.volume_context,
            parameters: request.parameters,
            mutable_parameters: request.mutable_parameters,
        });
        Ok(ValidateVolumeCapabilitiesResponse { confirmed, message })
    }

    async fn expand(
        &self,
        request: ControllerExpandVolumeRequest,
    ) -> Result<ControllerExpandVolumeResponse, Status> {
        let (driver, call) = (implemented(&self.expansion)?, &Call { secrets: request.secrets });
        let volume = self.volume(&request.volume_id, call).await?;
        let size = self.kind.grown_size(volume.size, request.capacity_range.unwrap_or_default())?;
        let grown = driver.expand_volume(&volume, size, call).await?;
        if grown < size {
            let reason = format!("{} has not grown: expected {size} bytes, got {grown}", volume.id);
            return Err(Status::internal(reason));
        }
        let has_node_part = self.kind.is_disk() && self.node_may_have(NodeCapability::ExpandVolume);
        Ok(ControllerExpandVolumeResponse {
            capacity_bytes: bytes(grown),
            node_expansion_required: has_node_part,
        })
    }

    async fn space(
        &self,
        request: GetCapacityRequest,
    ) -> Result<Response<GetCapacityResponse>, Status> {
        let (driver, place) = (implemented(&self.capacity)?, request.accessible_topology.as_ref());
        let (mut space, mut metadata) = (Space::new(0).largest_volume(0), MetadataMap::new());
        if place.is_none_or(|place| self.can_create_in(place)) {
            let parameters = self.parameters(&request.parameters).ok();
            match driver.capacity(parameters.as_ref(), place, &Call::default()).await {
                Err(refusal) if refusal.code() == Code::NotFound => {
                    // Some clients refuse long metadata.
                    let reason = &refusal.message()[..refusal.message().floor_char_boundary(512)];
                    metadata.insert_bin(NO_CAPACITY, MetadataValue::from_bytes(reason.as_bytes()));
                }
                answer => space = answer?,
            }
        }
        let answer = GetCapacityResponse {
            available_capacity: bytes(space.available),
            maximum_volume_size: space.largest_volume.map(bytes),
            ..GetCapacityResponse::default()
        };
        Ok(Response::from_parts(metadata, answer, Default::default()))
    }

    async fn list(&self, request: ListVolumesRequest) -> Result<ListVolumesResponse, Status> {
        let call = &Call::default();
        let mut volumes = implemented(&self.volume_list)?.list_volumes(call).await?;
        volumes.retain(|volume| volume.is_finished);
        let (volumes, next_token) =
            page(volumes, |it| &it.id, &request.starting_token, request.max_entries)?;
        let mut entries = Vec::new();
        for volume in volumes {
            let mut status = None;
            if let Some(driver) = &self.attachment {
                let published_node_ids = match driver.attached_nodes(&volume, call).await {
                    // It has just been deleted.
                    Err(error) if error.code() == Code::NotFound => continue,
                    nodes => nodes?,
                };
                status = Some(list_volumes_response::VolumeStatus { published_node_ids });
            }
            let volume = Some(volume.into_message(self.declared.local_topology.as_ref()));
            entries.push(list_volumes_response::Entry { volume, status });
        }
        Ok(ListVolumesResponse { entries, next_token })
    }

    /// A volume that callers may know of.
    async fn volume(&self, id: &str, call: &Call) -> Result<Volume, Status> {
        let volume = self.driver.find_volume(id, call).await?.filter(|it| it.is_finished);
        volume.ok_or_else(|| Status::not_found(format!("volume {id} not found")))
    }

    fn parameters(&self, class: &HashMap<String, String>) -> Result<V::Parameters, Status> {
        parameters::parse(class, if self.kind.is_disk() { &[FS_TYPE] } else { &[] })
    }

    fn access(
        &self,
        capabilities: &[VolumeCapability],
        class: &HashMap<String, String>,
    ) -> Result<Vec<Access>, Status> {
        capabilities.iter().map(|it| self.kind.access(it, parameters::fs_type(class))).collect()
    }

    async fn check_access(
        &self,
        all: &[Access],
        volume: Option<&Volume>,
        call: &Call,
    ) -> Result<(), Status> {
        for access in all {
            self.driver.check_access(access, volume, call).await?;
        }
        Ok(())
    }

    /// A place may name only some of this node's segments, such as its zone.
    fn can_create_in(&self, place: &Topology) -> bool {
        self.declared.local_topology.as_ref().is_none_or(|here| {
            place.segments.iter().all(|(key, value)| here.segments.get(key) == Some(value))
        })
    }

    /// A call that creates has locked the name and the source. All other calls lock the ID.
    fn lock_id(&self, id: Option<&str>, locked: [Option<&str>; 2]) -> Result<Option<Lock>, Status> {
        id.filter(|_| !locked.contains(&id)).map(|id| self.declared.locks.try_lock(id)).transpose()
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
        plugin.controller_with(self.capabilities(), *self)
    }
}

fn implemented<T: ?Sized>(part: &Option<Arc<T>>) -> Result<&T, Status> {
    part.as_deref().ok_or_else(|| Status::unimplemented("the driver does not have this capability"))
}
