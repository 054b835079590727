//! Handles CreateVolume: returns the existing volume with the requested name, or creates a new one.
//!
//! This module validates the request, and implements the steps that are specific to volumes.
//! `state_machine` decides which step comes next, and `attempt` runs the steps.

use std::collections::BTreeSet;

use csi_identity::proto::csi::v1::{
    CreateVolumeRequest, CreateVolumeResponse, Topology, TopologyRequirement,
};
use tonic::{Code, Status};

use super::attempt::{CreateRequest, hash};
use super::error_codes::to_transient;
use super::state_machine::{Provenance, RequestFingerprint};
use super::{ControllerService, require_capability};
use crate::kind::{SizeRange, min_filesystem_size};
use crate::{Access, Call, NewVolume, Origin, Snapshot, Volume, Volumes};

/// A validated CreateVolume request, with the data that the steps of the volume's creation share.
struct VolumeRequest<'a, V: Volumes> {
    service: &'a ControllerService<V>,
    call: &'a Call,
    /// The description of the requested volume that is passed to the driver.
    new: NewVolume<V::Parameters>,
    range: SizeRange,
    /// The `requisite` topologies of the CreateVolume request. The volume must be accessible in at
    /// least one of them. An empty list allows any topology.
    requisite: Vec<Topology>,
    fingerprint: RequestFingerprint,
    /// The volume to clone or the snapshot to restore. `None` for an empty volume, and before the
    /// method `prepare` has looked up the source.
    source: Option<ContentSource>,
}

/// The volume or snapshot whose content is copied to a new volume.
enum ContentSource {
    Volume(Volume),
    Snapshot(Snapshot),
}

impl<V: Volumes> ControllerService<V> {
    /// Handles CreateVolume: returns the volume with the requested name, and creates it if needed.
    pub(super) async fn handle_create_volume(
        &self,
        request: CreateVolumeRequest,
        call: &Call,
    ) -> Result<CreateVolumeResponse, Status> {
        let name = request.name.clone();
        let mut request = VolumeRequest::read(self, request, call)?;
        let origin = request.new.origin.clone();
        let mut volume = self.find_or_create(&name, origin.id(), &mut request, call).await?;
        volume.context.extend(self.driver.volume_context(&request.new));
        // The provisioner deletes a clone or restore whose response does not name its source.
        let volume = volume.origin(origin).into_message(self.declared.local_topology.as_ref());
        Ok(CreateVolumeResponse { volume: Some(volume) })
    }
}

impl<'a, V: Volumes> VolumeRequest<'a, V> {
    /// Parses and validates a CreateVolume request, without looking up anything in the backend.
    fn read(
        service: &'a ControllerService<V>,
        request: CreateVolumeRequest,
        call: &'a Call,
    ) -> Result<Self, Status> {
        let fingerprint = fingerprint(&request);
        let mut new =
            NewVolume::new(request.name, 0, service.parse_parameters(&request.parameters)?);
        new.access =
            service.parse_capabilities(&request.volume_capabilities, &request.parameters)?;
        new.fs_type = common_fs_type(&new.access)?;
        new.origin = match Origin::from_message(request.volume_content_source) {
            Some(origin) if origin.id() != Some("") => origin,
            _ => {
                let reason = "volume_content_source has no volume ID or snapshot ID";
                return Err(Status::invalid_argument(reason));
            }
        };
        let range = SizeRange::parse(request.capacity_range)?;
        // An invalid size is not an error yet, because the volume may already exist.
        let min_size = min_filesystem_size(new.fs_type.as_deref());
        new.size = service.kind.choose_size(range, min_size).unwrap_or_default();
        let TopologyRequirement { requisite, preferred } =
            request.accessibility_requirements.unwrap_or_default();
        new.topologies = match &service.declared.local_topology {
            Some(local_topology) => vec![local_topology.clone()],
            None => {
                let others = requisite.iter().filter(|topology| !preferred.contains(topology));
                preferred.iter().chain(others).cloned().collect()
            }
        };
        new.mutable_parameters = request.mutable_parameters;
        service.check_attributes(&new.mutable_parameters)?;
        Ok(Self { service, call, new, range, requisite, fingerprint, source: None })
    }

    /// Expands a new clone or restore that is smaller than requested. Some backends give such a
    /// volume the size of its source.
    ///
    /// A volume that may already be in use keeps its size.
    async fn grow_to_request(
        &self,
        volume: &mut Volume,
        provenance: Provenance,
    ) -> Result<(), Status> {
        let Self { service, call, new, range, .. } = self;
        let is_requested_copy = new.origin != Origin::Empty
            && !self.has_other_origin(volume)
            && self.accepts_topology(volume, provenance);
        let is_being_created = !provenance.was_returned
            && (provenance.creator.is_some() || provenance.is_unused || service.remote.is_some());
        let should_grow = is_requested_copy
            && is_being_created
            && range.needs_more_than(volume.size)
            && service.expansion.is_some();
        if !should_grow {
            return Ok(());
        }
        match service.check_detached(volume, call).await {
            // The volume is attached, so its creation ended long ago.
            Err(error) if error.code() == Code::FailedPrecondition => return Ok(()),
            result => result?,
        }
        let size = service.kind.choose_size(*range, volume.size)?;
        volume.size = service.grow(volume, size, call).await?;
        Ok(())
    }

    /// Returns whether the content source (snapshot or volume) of the existing `volume` differs
    /// from the requested source. Returns false if the driver does not report the source.
    fn has_other_origin(&self, volume: &Volume) -> bool {
        volume.origin.as_ref().is_some_and(|origin| *origin != self.new.origin)
    }

    /// Returns whether the topology of `volume` is acceptable as the result of this CreateVolume
    /// request.
    ///
    /// Some backends ignore the requested zone. Refusing such a volume would leak it, and a retry
    /// would get the same zone again. So a volume outside the requested topology is accepted if:
    ///
    /// - this process has created the volume for a request with the same topology, or
    /// - the volume is a clone or restore, and this process has not created it (as after a
    ///   restart).
    fn accepts_topology(&self, volume: &Volume, provenance: Provenance) -> bool {
        if !self.is_outside_requested_topology(volume) {
            return true;
        }
        match provenance.creator {
            Some(creator) => creator.requisite_topology == self.fingerprint.requisite_topology,
            None => self.new.origin != Origin::Empty,
        }
    }

    fn is_outside_requested_topology(&self, volume: &Volume) -> bool {
        if self.requisite.is_empty() || volume.topologies.is_empty() {
            return false;
        }
        let is_requested = |topology| {
            self.requisite.iter().any(|requisite| topologies_overlap(topology, requisite))
        };
        !volume.topologies.iter().any(is_requested)
    }

    /// Fails with ALREADY_EXISTS if an existing volume differs from the request in its size,
    /// source, topology or capabilities.
    async fn check_matches_request(
        &self,
        volume: &Volume,
        provenance: Provenance,
    ) -> Result<(), Status> {
        let Self { service, call, new, range, .. } = self;
        let access_result = service.check_access(&new.access, Some(volume), call).await;
        let difference = if !range.allows(volume.size) {
            format!("another size: {} bytes", volume.size)
        } else if self.has_other_origin(volume) {
            "another source".to_owned()
        } else if !self.accepts_topology(volume, provenance) {
            format!("another topology: {:?}", volume.topologies[0].segments)
        } else {
            match access_result {
                Ok(()) => return Ok(()),
                Err(refusal) if refusal.code() == Code::InvalidArgument => {
                    format!("other capabilities: {}", refusal.message())
                }
                Err(error) => return Err(to_transient(error, None)),
            }
        };
        Err(Status::already_exists(format!("{} already exists with {difference}", volume.id)))
    }
}

#[tonic::async_trait]
impl<V: Volumes> CreateRequest<Volume> for VolumeRequest<'_, V> {
    fn fingerprint(&self) -> RequestFingerprint {
        self.fingerprint
    }

    async fn search(&self) -> Result<Option<String>, Status> {
        let Self { service, call, new, .. } = self;
        let search = service.driver.volume_id_for(new, call);
        service.supervisor.run_lookup("volume_id", &new.name, call, search).await
    }

    async fn prepare(&mut self) -> Result<(), Status> {
        let Self { service, call, new, range, requisite, source, .. } = self;
        service.check_access(&new.access, None, call).await?;
        if !requisite.is_empty()
            && !requisite.iter().any(|topology| service.can_create_in(topology))
        {
            return Err(Status::resource_exhausted("the volume's topology excludes this node"));
        }
        let unsupported = |verb| Err(Status::invalid_argument(format!("the driver cannot {verb}")));
        *source = match &new.origin {
            Origin::Empty => None,
            Origin::Volume(_) if service.clones.is_none() => return unsupported("clone volumes"),
            Origin::Volume(id) => {
                Some(ContentSource::Volume(service.find_usable_volume(id, call).await?))
            }
            Origin::Snapshot(_) if service.snapshots.is_none() => {
                return unsupported("restore snapshots");
            }
            Origin::Snapshot(id) => {
                Some(ContentSource::Snapshot(service.restorable_snapshot(id, call).await?))
            }
        };
        let content_size = match source {
            None => min_filesystem_size(new.fs_type.as_deref()),
            Some(ContentSource::Volume(volume)) => volume.size,
            Some(ContentSource::Snapshot(snapshot)) => snapshot.size,
        };
        new.size = service.kind.choose_size(*range, content_size)?;
        Ok(())
    }

    async fn create(
        &mut self,
        unfinished: Option<Volume>,
        token: String,
    ) -> Result<Volume, Status> {
        let Self { service, call, new, source, .. } = self;
        new.unfinished = unfinished;
        new.idempotency_token = token;
        let (method, work) = match source {
            None => ("create_volume", service.driver.create_volume(new, call)),
            Some(ContentSource::Volume(volume)) => (
                "clone_volume",
                require_capability(&service.clones)?.clone_volume(new, volume, call),
            ),
            Some(ContentSource::Snapshot(snapshot)) => (
                "restore_snapshot",
                require_capability(&service.snapshots)?.restore(new, snapshot, call),
            ),
        };
        service.run_creation(method, &new.name, call, work).await
    }

    async fn finish(&self, volume: &mut Volume, provenance: Provenance) -> Result<(), Status> {
        self.grow_to_request(volume, provenance).await?;
        // Even a new remote volume is compared with the request. For a known idempotency token, a
        // backend returns the volume of an earlier request.
        if !provenance.is_new || self.service.remote.is_some() {
            self.check_matches_request(volume, provenance).await?;
        }
        if self.is_outside_requested_topology(volume) {
            let topology = &volume.topologies[0].segments;
            tracing::warn!(
                id = volume.id,
                ?topology,
                "the volume is outside the requested topology"
            );
        }
        let attributes = &self.new.mutable_parameters;
        if attributes.is_empty() {
            return Ok(());
        }
        self.service.set_attributes(volume, attributes, self.call).await
    }
}

/// Hashes a CreateVolume request, to distinguish a retry from a different request with the same
/// volume name.
///
/// The order of the requisite topologies is ignored, because it can change in a retry.
fn fingerprint(request: &CreateVolumeRequest) -> RequestFingerprint {
    let TopologyRequirement { requisite, preferred } =
        request.accessibility_requirements.clone().unwrap_or_default();
    let requisite: BTreeSet<_> = requisite.iter().map(|topology| &topology.segments).collect();
    let fields = (
        preferred.first().map(|topology| &topology.segments),
        request.capacity_range,
        &request.volume_capabilities,
        &request.volume_content_source,
    );
    let maps = [&request.parameters, &request.mutable_parameters, &request.secrets];
    RequestFingerprint {
        requisite_topology: hash(requisite, &[]),
        other_fields: hash(fields, &maps),
    }
}

/// Returns whether a node can be in both topologies. One topology may have fewer segments than the
/// other, for example only a region.
fn topologies_overlap(first: &Topology, second: &Topology) -> bool {
    first
        .segments
        .iter()
        .all(|(key, value)| second.segments.get(key).is_none_or(|other| other == value))
}

/// Returns the filesystem type that the volume capabilities need, or `None` if none needs a
/// filesystem. Fails if they need different types.
fn common_fs_type(access: &[Access]) -> Result<Option<String>, Status> {
    let mut types = access.iter().filter_map(|access| access.fs_type.as_ref());
    let Some(first) = types.next() else { return Ok(None) };
    match types.find(|other| *other != first) {
        None => Ok(Some(first.clone())),
        Some(other) => {
            Err(Status::invalid_argument(format!("a volume cannot have both {first} and {other}")))
        }
    }
}
