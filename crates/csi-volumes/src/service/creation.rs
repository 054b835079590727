//! CreateVolume: the volume of this name if there is one, and otherwise a new one.

use csi_identity::proto::csi::v1::{
    CreateVolumeRequest, CreateVolumeResponse, Topology, TopologyRequirement,
};
use tonic::{Code, Status};

use super::ControllerService;
use super::attempt::{Attempt, Order};
use super::names::History;
use super::objects::{Object, State, failure};
use super::outcome::{is_final, undone};
use crate::kind::{Range, smallest};
use crate::{Access, Call, NewVolume, Origin, Volume, Volumes};

struct VolumeOrder<'a, V: Volumes> {
    service: &'a ControllerService<V>,
    call: &'a Call,
    new: NewVolume<V::Parameters>,
    range: Range,
    /// Where the volume has to be accessible. Empty for anywhere.
    requisite: Vec<Topology>,
}

impl<V: Volumes> ControllerService<V> {
    pub(super) async fn create(
        &self,
        request: CreateVolumeRequest,
        call: &Call,
    ) -> Result<CreateVolumeResponse, Status> {
        let attributes = request.mutable_parameters.clone();
        let mut order = VolumeOrder::read(self, request, call)?;
        self.check_attributes(&attributes)?;
        let NewVolume { name, origin, .. } = &order.new;
        let mut attempt = Attempt::begin(self, name, origin.id(), call).await?;
        let mut volume: Volume = attempt.obtain(&mut order).await?;
        let history = attempt.history();
        if let State::Failed(reason) = volume.state() {
            let error = failure::<Volume>(&volume.id, reason);
            let is_known = history == History::Returned;
            return Err(if is_known { error } else { attempt.discard(&volume.id, error).await });
        }
        let completed = async {
            order.grow_copy(&mut volume, history).await?;
            // For a known idempotency token, a backend returns the volume of an earlier request.
            if !attempt.has_created || self.remote.is_some() {
                order.check_same(&volume).await?;
            }
            if attributes.is_empty() {
                return Ok(());
            }
            self.set_attributes(&volume, &attributes, call).await
        };
        match completed.await {
            Ok(()) => attempt.deliver(true),
            Err(error) if !is_final(&error) || error.code() == Code::AlreadyExists => {
                return Err(error);
            }
            Err(error) if history == History::New => {
                return Err(attempt.discard(&volume.id, error).await);
            }
            Err(error) => return Err(undone(error, None)),
        }
        volume.context.extend(self.driver.volume_context(&order.new));
        // The provisioner deletes a clone or restore whose response does not name its source.
        let volume = volume.origin(order.new.origin);
        let volume = volume.into_message(self.declared.local_topology.as_ref());
        Ok(CreateVolumeResponse { volume: Some(volume) })
    }
}

impl<'a, V: Volumes> VolumeOrder<'a, V> {
    fn read(
        service: &'a ControllerService<V>,
        request: CreateVolumeRequest,
        call: &'a Call,
    ) -> Result<Self, Status> {
        let mut new = NewVolume::new(request.name, 0, service.parameters(&request.parameters)?);
        new.access = service.access(&request.volume_capabilities, &request.parameters)?;
        new.fs_type = file_system(&new.access)?;
        new.origin = Origin::from_message(request.volume_content_source)
            .filter(|origin| origin.id() != Some(""))
            .ok_or_else(|| {
                Status::invalid_argument("volume_content_source has no volume ID or snapshot ID")
            })?;
        let range = Range::read(request.capacity_range)?;
        // A size that does not fit is an error only if the volume does not exist.
        new.size = service.kind.size(range, smallest(new.fs_type.as_deref())).unwrap_or_default();
        let TopologyRequirement { requisite, preferred } =
            request.accessibility_requirements.unwrap_or_default();
        new.topologies = match &service.declared.local_topology {
            Some(here) => vec![here.clone()],
            None => {
                let others = requisite.iter().filter(|place| !preferred.contains(place));
                preferred.iter().chain(others).cloned().collect()
            }
        };
        Ok(Self { service, call, new, range, requisite })
    }

    /// Some backends give a clone or restore the size of its source.
    async fn grow_copy(&self, volume: &mut Volume, history: History) -> Result<(), Status> {
        let Self { service, call, new, range, .. } = self;
        let is_our_copy = new.origin != Origin::Empty
            && volume.origin.as_ref().is_none_or(|origin| *origin == new.origin)
            && !self.is_elsewhere(volume)
            && match history {
                History::New => true,
                History::Unknown => service.remote.is_some(),
                History::Returned => false,
            };
        if !(is_our_copy && range.needs_more_than(volume.size) && service.expansion.is_some()) {
            return Ok(());
        }
        match service.check_detached(volume, call).await {
            // It is in use, so its creation has ended long ago.
            Err(error) if error.code() == Code::FailedPrecondition => return Ok(()),
            checked => checked?,
        }
        volume.size = service.grow(volume, service.kind.size(*range, volume.size)?, call).await?;
        Ok(())
    }

    fn is_elsewhere(&self, volume: &Volume) -> bool {
        let is_wanted = |has| self.requisite.iter().any(|needs| overlap(has, needs));
        !(self.requisite.is_empty()
            || volume.topologies.is_empty()
            || volume.topologies.iter().any(is_wanted))
    }

    /// Fails with ALREADY_EXISTS unless this is a repeated call.
    async fn check_same(&self, volume: &Volume) -> Result<(), Status> {
        let Self { service, call, new, range, .. } = self;
        let difference = match service.check_access(&new.access, Some(volume), call).await {
            _ if !range.allows(volume.size) => format!("another size: {} bytes", volume.size),
            _ if volume.origin.as_ref().is_some_and(|it| *it != new.origin) => {
                "another source".to_owned()
            }
            _ if self.is_elsewhere(volume) => {
                format!("another topology: {:?}", volume.topologies[0].segments)
            }
            Err(refusal) if refusal.code() == Code::InvalidArgument => {
                format!("other capabilities: {}", refusal.message())
            }
            checked => return checked.map_err(|error| undone(error, None)),
        };
        Err(Status::already_exists(format!("{} already exists with {difference}", volume.id)))
    }
}

#[tonic::async_trait]
impl<V: Volumes> Order<Volume> for VolumeOrder<'_, V> {
    async fn id(&self) -> Result<Option<String>, Status> {
        let Self { service, call, new, .. } = self;
        let search = service.driver.volume_id_for(new, call);
        service.supervisor.lookup("volume_id", &new.name, call, search).await
    }

    async fn create(
        &mut self,
        unfinished: Option<Volume>,
        token: String,
    ) -> Result<Volume, Status> {
        let Self { service, call, new, range, requisite } = self;
        service.check_access(&new.access, None, call).await?;
        if !requisite.is_empty() && !requisite.iter().any(|place| service.can_create_in(place)) {
            return Err(Status::resource_exhausted("the volume's topology excludes this node"));
        }
        (new.unfinished, new.idempotency_token) = (unfinished, token);
        let cannot = |verb| Status::invalid_argument(format!("the driver cannot {verb}"));
        let (volume, snapshot);
        let (method, work) = match new.origin.clone() {
            Origin::Empty => {
                new.size = service.kind.size(*range, smallest(new.fs_type.as_deref()))?;
                ("create_volume", service.driver.create_volume(new, call))
            }
            Origin::Volume(id) => {
                let driver = service.clones.as_ref().ok_or_else(|| cannot("clone volumes"))?;
                volume = service.volume(&id, call).await?;
                new.size = service.kind.size(*range, volume.size)?;
                ("clone_volume", driver.clone_volume(new, &volume, call))
            }
            Origin::Snapshot(id) => {
                let driver =
                    service.snapshots.as_ref().ok_or_else(|| cannot("restore snapshots"))?;
                snapshot = service.restorable_snapshot(&id, call).await?;
                new.size = service.kind.size(*range, snapshot.size)?;
                ("restore_snapshot", driver.restore(new, &snapshot, call))
            }
        };
        service.creation(method, &new.name, call, work).await
    }
}

/// Whether a node can be in both. One of them may have fewer segments, such as only a region.
fn overlap(first: &Topology, second: &Topology) -> bool {
    first.segments.iter().all(|(key, value)| second.segments.get(key).is_none_or(|it| it == value))
}

/// The one filesystem that all uses need, if any needs one.
fn file_system(access: &[Access]) -> Result<Option<String>, Status> {
    let mut types = access.iter().filter_map(|access| access.fs_type.as_ref());
    let Some(first) = types.next() else { return Ok(None) };
    match types.find(|other| *other != first) {
        None => Ok(Some(first.clone())),
        Some(other) => {
            Err(Status::invalid_argument(format!("a volume cannot have both {first} and {other}")))
        }
    }
}
