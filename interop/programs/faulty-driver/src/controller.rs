//! The Controller service of the faulty driver, which copies volumes and snapshots with `cp`.

use std::fs;
use std::time::{Duration, SystemTime};

use csi_identity::proto::csi::v1::controller_server::Controller;
use csi_identity::proto::csi::v1::volume_capability::AccessType;
use csi_identity::proto::csi::v1::volume_content_source::Type;
use csi_identity::proto::csi::v1::*;
use tonic::{Request, Response, Status};

use crate::Fault::*;
use crate::{CONTROLLER, DEVICE, Driver, sleep};

type Answer<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Controller for Driver {
    async fn controller_get_capabilities(
        &self,
        _: Request<ControllerGetCapabilitiesRequest>,
    ) -> Answer<ControllerGetCapabilitiesResponse> {
        use controller_service_capability::{Rpc, Type};
        let all = CONTROLLER.map(|capability| ControllerServiceCapability {
            r#type: Some(Type::Rpc(Rpc { r#type: capability.into() })),
        });
        Ok(Response::new(ControllerGetCapabilitiesResponse { capabilities: all.into() }))
    }

    async fn create_volume(
        &self,
        request: Request<CreateVolumeRequest>,
    ) -> Answer<CreateVolumeResponse> {
        let request = request.into_inner();
        println!("creating {}", request.name);
        if self.has(LogsSecrets) {
            println!("{:?}", request.secrets);
        }
        if self.has(LogsLogin) {
            let secret = |key| request.secrets.get(key).map_or("", String::as_str);
            println!("login of {} with the password {}", secret("username"), secret("password"));
        }
        if self.has(NeedsRealPvc) {
            return Err(Status::internal("no such PVC"));
        }
        if self.has(HasNoQuotaLeft) || (self.has(HasQuotaForOne) && !request.name.ends_with("-1")) {
            return Err(Status::resource_exhausted("quota exceeded"));
        }
        if self.has(LeaksAnonymousVolumes) {
            fs::create_dir(self.dir.join(format!("vol-{}", fastrand::u32(..))))?;
        }
        let size = request.capacity_range.unwrap_or_default().required_bytes;
        let is_block =
            matches!(request.volume_capabilities[0].access_type, Some(AccessType::Block(_)))
                && !self.has(BlockIsADirectory);
        let source_type = request.volume_content_source.clone().and_then(|source| source.r#type);
        let source = source_type.map(|source_type| match source_type {
            Type::Volume(volume) => volume.volume_id,
            Type::Snapshot(snapshot) => snapshot.snapshot_id,
        });
        let mut id =
            if self.has(OneDirectoryForAll) && !is_block { "all".into() } else { request.name };
        if self.has(ShortIds) {
            id = id.rsplit('-').next().unwrap_or_default().to_owned();
        }
        if self.has(NoLockToCreate) {
            let found =
                self.ids()?.into_iter().find(|existing| existing.starts_with(&format!("{id}.")));
            sleep(Duration::from_millis(50));
            id = found.unwrap_or_else(|| format!("{id}.{}", fastrand::u32(..)));
        }
        if !self.is_done(&id) || (self.has(CopiesAgain) && source.is_some()) {
            if let Some(source) = &source
                && !self.has(CopiesAreEmpty)
            {
                self.copy(source, &id)?;
            } else if is_block {
                self.sh("mkdir -p $1; touch $1/data", &[&id])?;
            } else {
                fs::create_dir_all(self.data(&id))?;
            }
            if is_block && !(self.has(CopyKeepsSize) && source.is_some()) {
                self.sh("truncate --size=$2 $1/data", &[&id, &size.to_string()])?;
            }
            fs::write(self.dir.join(&id).join("done"), "")?;
        }
        if self.has(Hangs) {
            sleep(Duration::from_secs(60));
        }
        // A plain `None` would be `Fault::None` in this file.
        let content_source =
            if self.has(NoContentSource) { Option::None } else { request.volume_content_source };
        let volume =
            Volume { volume_id: id, capacity_bytes: size, content_source, ..Default::default() };
        Ok(Response::new(CreateVolumeResponse { volume: Some(volume) }))
    }

    async fn delete_volume(
        &self,
        request: Request<DeleteVolumeRequest>,
    ) -> Answer<DeleteVolumeResponse> {
        let script = match self.fault {
            DeleteFailsTheSecondTime => "rm -r $1",
            DeletesSnapshotsToo => {
                "rm -rf $1; for file in $(grep -lsx $1 */done); do rm -r ${file%/done}; done"
            }
            CannotDelete => "false",
            DoesNotDelete => "true",
            DeletesOnSecondCall => {
                "if [ -e $1/unlisted ]; then rm -r $1; else touch $1/unlisted; fi"
            }
            _ => "rm -rf $1",
        };
        self.sh(script, &[&request.get_ref().volume_id])?;
        Ok(Response::new(DeleteVolumeResponse {}))
    }

    async fn create_snapshot(
        &self,
        request: Request<CreateSnapshotRequest>,
    ) -> Answer<CreateSnapshotResponse> {
        if self.has(NeedsSnapshotSecret) && request.get_ref().secrets.is_empty() {
            return Err(Status::invalid_argument("no secret"));
        }
        let CreateSnapshotRequest { name, source_volume_id, .. } = request.into_inner();
        println!("creating {name}");
        if !self.is_done(&name) || self.has(SnapshotsAgain) {
            self.copy(&source_volume_id, &name)?;
            fs::write(self.dir.join(&name).join("done"), source_volume_id)?;
        }
        Ok(Response::new(CreateSnapshotResponse { snapshot: Some(snapshot(name)) }))
    }

    async fn delete_snapshot(
        &self,
        request: Request<DeleteSnapshotRequest>,
    ) -> Answer<DeleteSnapshotResponse> {
        if !self.has(DoesNotDeleteSnapshots) {
            self.sh("rm -rf $1", &[&request.get_ref().snapshot_id])?;
        }
        Ok(Response::new(DeleteSnapshotResponse {}))
    }

    async fn controller_publish_volume(
        &self,
        request: Request<ControllerPublishVolumeRequest>,
    ) -> Answer<ControllerPublishVolumeResponse> {
        let ControllerPublishVolumeRequest { volume_id, node_id, .. } = request.into_inner();
        if !self.is_done(&volume_id) {
            println!("a missing volume is attached");
            return Err(Status::not_found(format!("{volume_id} not found")));
        }
        if !self.has(AttachDoesNothing) {
            fs::write(self.dir.join(volume_id).join("node"), node_id)?;
        }
        Ok(Response::new(Default::default()))
    }

    async fn controller_unpublish_volume(
        &self,
        request: Request<ControllerUnpublishVolumeRequest>,
    ) -> Answer<ControllerUnpublishVolumeResponse> {
        let ControllerUnpublishVolumeRequest { volume_id, node_id, .. } = request.into_inner();
        if self.has(KnowsItsNodes) && !["node-1", "node-2"].contains(&&*node_id) {
            return Err(Status::not_found(format!("{node_id} not found")));
        }
        let is_there = self.attached_node(&volume_id) == Some(node_id);
        if (is_there && !self.has(DoesNotDetach))
            || matches!(self.fault, DetachesFromAnyNode | KnowsItsNodes)
        {
            self.sh("rm -f $1/node", &[&volume_id])?;
        }
        Ok(Response::new(Default::default()))
    }

    async fn controller_expand_volume(
        &self,
        request: Request<ControllerExpandVolumeRequest>,
    ) -> Answer<ControllerExpandVolumeResponse> {
        let ControllerExpandVolumeRequest { volume_id: id, capacity_range, .. } =
            request.into_inner();
        if self.has(ExpandsOnlyOffline) && self.attached_node(&id).is_some() {
            return Err(Status::failed_precondition("the volume is in use"));
        }
        let capacity_bytes = capacity_range.unwrap_or_default().required_bytes;
        if self.data(&id).is_file() && !self.has(DoesNotGrow) {
            self.sh("truncate --size=$2 $1/data", &[&id, &capacity_bytes.to_string()])?;
            if self.has(GrowsInController) {
                self.sh(&format!("losetup --set-capacity {DEVICE}"), &[&id])?;
            }
        }
        Ok(Response::new(ControllerExpandVolumeResponse {
            capacity_bytes,
            node_expansion_required: true,
        }))
    }

    async fn controller_get_volume(
        &self,
        request: Request<ControllerGetVolumeRequest>,
    ) -> Answer<ControllerGetVolumeResponse> {
        let volume_id = request.into_inner().volume_id;
        if !self.ids()?.contains(&volume_id) && !self.has(FindsAnyVolume) {
            return Err(Status::not_found(format!("{volume_id} not found")));
        }
        let volume = Some(Volume { volume_id, ..Default::default() });
        Ok(Response::new(ControllerGetVolumeResponse { volume, ..Default::default() }))
    }

    async fn list_volumes(&self, _: Request<ListVolumesRequest>) -> Answer<ListVolumesResponse> {
        let ids = self.ids()?.into_iter().filter(|id| !is_snapshot(id) && !self.has(ListsNoVolume));
        let entries = ids.map(|volume_id| {
            let attached_node = self.attached_node(&volume_id);
            let node = if self.has(ListsNoNode) { Option::None } else { attached_node };
            let node = node.or_else(|| self.has(ListsEveryNode).then(|| "node-1".into()));
            list_volumes_response::Entry {
                volume: Some(Volume { volume_id, ..Default::default() }),
                status: Some(list_volumes_response::VolumeStatus {
                    published_node_ids: Vec::from_iter(node),
                }),
            }
        });
        Ok(Response::new(ListVolumesResponse { entries: entries.collect(), ..Default::default() }))
    }

    async fn get_snapshot(
        &self,
        request: Request<GetSnapshotRequest>,
    ) -> Answer<GetSnapshotResponse> {
        let id = request.into_inner().snapshot_id;
        if !self.is_done(&id) && !self.has(FindsAnySnapshot) {
            return Err(Status::not_found(format!("{id} not found")));
        }
        Ok(Response::new(GetSnapshotResponse { snapshot: Some(snapshot(id)) }))
    }

    async fn list_snapshots(
        &self,
        request: Request<ListSnapshotsRequest>,
    ) -> Answer<ListSnapshotsResponse> {
        let wanted = request.into_inner().snapshot_id;
        let ids =
            self.ids()?.into_iter().filter(|id| is_snapshot(id) && !self.has(ListsNoSnapshot));
        let ids = ids.filter(|id| wanted.is_empty() || *id == wanted);
        let entries = ids.map(|id| list_snapshots_response::Entry { snapshot: Some(snapshot(id)) });
        Ok(Response::new(ListSnapshotsResponse {
            entries: entries.collect(),
            ..Default::default()
        }))
    }

    async fn get_capacity(&self, _: Request<GetCapacityRequest>) -> Answer<GetCapacityResponse> {
        let available_capacity = match self.fault {
            HasNoCapacity => 0,
            ConstantCapacity => 1 << 40,
            _ => (1 << 40) - self.used_bytes(".")?,
        };
        Ok(Response::new(GetCapacityResponse { available_capacity, ..Default::default() }))
    }
}

impl Driver {
    /// Returns the IDs of all volumes and snapshots, except for volumes that are marked as
    /// unlisted.
    fn ids(&self) -> Result<Vec<String>, Status> {
        let names =
            fs::read_dir(&self.dir)?.flatten().map(|entry| entry.file_name().display().to_string());
        Ok(names
            .filter(|name| !name.starts_with('.') && !self.dir.join(name).join("unlisted").exists())
            .collect())
    }

    /// Whether a volume or snapshot exists and is marked as complete.
    fn is_done(&self, id: &str) -> bool {
        self.dir.join(id).join("done").exists()
    }

    /// Copies the data of one volume or snapshot to another, with the bugs of the selected fault.
    fn copy(&self, from: &str, to: &str) -> Result<(), Status> {
        if !self.is_done(from) {
            return Err(Status::not_found(format!("{from} not found")));
        }
        let script = match self.fault {
            LosesOwners => "cp -aT --no-preserve=ownership $1/data $2/data",
            LosesTimes => "cp -aT --no-preserve=timestamps $1/data $2/data",
            // The copy is as slow as in real storage, so that a check can see the incomplete copy.
            // The copy must still run when verify has mounted the volume, also on a busy machine.
            OkWhileCopying => {
                "[ -f $1/data ] || mkdir $2/data; touch $2/done; sleep 3; cp -aT $1/data $2/data"
            }
            DoneBeforeCopy => {
                "[ -f $1/data ] || mkdir $2/data; touch $2/done; sleep 0.5; cp -aT $1/data $2/data"
            }
            FuseInContainer => "sleep 0.3; cp -aT $1/data $2/data",
            LeaksCopies => {
                "[ ! -e $2/begun ] || mkdir $2-$$; touch $2/begun; sleep 0.3; cp -aT $1/data $2/data"
            }
            _ => "cp -aT $1/data $2/data",
        };
        self.sh(&format!("rm -rf $2/data/*; mkdir -p $2; {script}"), &[from, to]).map(drop)
    }
}

fn is_snapshot(id: &str) -> bool {
    id.starts_with("snapshot-")
}

fn snapshot(snapshot_id: String) -> Snapshot {
    let creation_time = Some(SystemTime::now().into());
    Snapshot { snapshot_id, creation_time, ready_to_use: true, ..Default::default() }
}
