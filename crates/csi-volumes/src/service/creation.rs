//! CreateVolume: the volume of this name if there is one, and otherwise a new one.

use csi_identity::proto::csi::v1::{
    CreateVolumeRequest, CreateVolumeResponse, Topology, TopologyRequirement,
};
use tonic::{Code, Status};

use super::ControllerService;
use super::outcome::{check_created, is_final, undone, unknown};
use crate::kind::{Range, smallest};
use crate::{Access, Call, NewVolume, Origin, Volume, Volumes};

impl<V: Volumes> ControllerService<V> {
    pub(super) async fn create(
        &self,
        request: CreateVolumeRequest,
    ) -> Result<CreateVolumeResponse, Status> {
        let (name, call) = (request.name, &Call { secrets: request.secrets });
        let mut new = NewVolume::new(&name, 0, self.parameters(&request.parameters)?);
        new.access = self.access(&request.volume_capabilities, &request.parameters)?;
        new.fs_type = file_system(&new.access)?;
        let origin = Origin::from_message(request.volume_content_source)
            .filter(|origin| origin.id() != Some(""))
            .ok_or_else(|| Status::invalid_argument("volume_content_source names nothing"))?;
        new.origin = origin.clone();
        let range = Range::read(request.capacity_range)?;
        self.check_attributes(&request.mutable_parameters)?;

        let id = self.driver.volume_id(&name, call).await.map_err(unknown)?;
        let _lock = self.lock_id(id.as_deref(), [Some(&name), origin.id()])?;
        let found = self.find_if_named(id.as_deref(), call).await.map_err(unknown)?;
        let is_new = !found.as_ref().is_some_and(|volume| volume.is_finished);
        let volume = match found {
            Some(volume) if volume.is_finished => {
                self.check_same(&volume, &new, range, call).await?;
                volume
            }
            _ => match self.make(new, range, request.accessibility_requirements, call).await {
                Err(error) if is_final(&error) => {
                    return Err(undone(error, self.remove_unfinished(&name, call).await));
                }
                made => made?,
            },
        };
        check_created("volume", &volume.id, id.as_deref(), volume.is_finished)?;
        if let Some(driver) = &self.modification
            && !request.mutable_parameters.is_empty()
            && let Err(error) = driver.set(&volume, &request.mutable_parameters, call).await
        {
            // No caller knows of a new one, so DeleteVolume would never come.
            if is_new && is_final(&error) {
                let deleted = self.driver.delete_volume(&volume.id, call).await;
                return Err(undone(error, deleted.map(|()| true)));
            }
            return Err(undone(error, Ok(false)));
        }
        // The provisioner deletes a copy whose answer does not name its source.
        let volume = volume.origin(origin).into_message(self.declared.local_topology.as_ref());
        Ok(CreateVolumeResponse { volume: Some(volume) })
    }

    async fn find_if_named(&self, id: Option<&str>, call: &Call) -> Result<Option<Volume>, Status> {
        let Some(id) = id else { return Ok(None) };
        self.driver.find_volume(id, call).await
    }

    /// Fails with ALREADY_EXISTS unless this is a repeated call.
    async fn check_same(
        &self,
        volume: &Volume,
        new: &NewVolume<V::Parameters>,
        range: Range,
        call: &Call,
    ) -> Result<(), Status> {
        let difference = match self.check_access(&new.access, Some(volume), call).await {
            _ if !range.allows(volume.size) => format!("another size: {} bytes", volume.size),
            _ if volume.origin.as_ref().is_some_and(|it| *it != new.origin) => {
                "another source".to_owned()
            }
            Err(refusal) if refusal.code() == Code::InvalidArgument => {
                format!("other capabilities: {}", refusal.message())
            }
            checked => return checked.map_err(|error| undone(error, Ok(false))),
        };
        Err(Status::already_exists(format!("{} already exists with {difference}", volume.id)))
    }

    async fn make(
        &self,
        mut new: NewVolume<V::Parameters>,
        range: Range,
        places: Option<TopologyRequirement>,
        call: &Call,
    ) -> Result<Volume, Status> {
        self.check_access(&new.access, None, call).await?;
        new.topologies = self.topologies(places.unwrap_or_default())?;
        let cannot = |verb| Status::invalid_argument(format!("the driver cannot {verb}"));
        match &new.origin {
            Origin::Empty => {
                new.size = self.kind.size(range, smallest(new.fs_type.as_deref()))?;
                self.driver.create_volume(&new, call).await
            }
            Origin::Volume(id) => {
                let driver = self.clones.as_ref().ok_or_else(|| cannot("clone volumes"))?;
                let from = self.volume(id, call).await?;
                new.size = self.kind.size(range, from.size)?;
                driver.clone_volume(&new, &from, call).await
            }
            Origin::Snapshot(id) => {
                let driver = self.snapshots.as_ref().ok_or_else(|| cannot("restore snapshots"))?;
                let from = self.snapshot(id, call).await?;
                new.size = self.kind.size(range, from.size)?;
                driver.restore(&new, &from, call).await
            }
        }
    }

    /// Where a new volume may be, the best place first.
    fn topologies(&self, wanted: TopologyRequirement) -> Result<Vec<Topology>, Status> {
        let TopologyRequirement { mut requisite, mut preferred } = wanted;
        if let Some(here) = &self.declared.local_topology {
            if !requisite.is_empty() && !requisite.iter().any(|place| self.can_create_in(place)) {
                return Err(Status::resource_exhausted("the volume's topology excludes this node"));
            }
            return Ok(vec![here.clone()]);
        }
        requisite.retain(|place| !preferred.contains(place));
        preferred.append(&mut requisite);
        Ok(preferred)
    }

    /// Returns whether nothing has this name now. A finished volume is left for the next attempt.
    async fn remove_unfinished(&self, name: &str, call: &Call) -> Result<bool, Status> {
        let id = self.driver.volume_id(name, call).await?;
        match self.find_if_named(id.as_deref(), call).await? {
            Some(volume) if volume.is_finished => Ok(false),
            Some(volume) => self.driver.delete_volume(&volume.id, call).await.map(|()| true),
            None => Ok(true),
        }
    }
}

/// The one file system that all uses need, if any needs one.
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
