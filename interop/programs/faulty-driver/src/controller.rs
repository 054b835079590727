//! Volumes and snapshots, copied with `cp`.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, SystemTime};

use csi_identity::proto::csi::v1::controller_server::Controller;
use csi_identity::proto::csi::v1::volume_capability::AccessType;
use csi_identity::proto::csi::v1::volume_content_source::Type;
use csi_identity::proto::csi::v1::*;
use tonic::{Request, Response, Status};

use crate::Fault::*;
use crate::{CONTROLLER, Driver};

type Answer<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Controller for Driver {
    async fn controller_get_capabilities(
        &self,
        _: Request<ControllerGetCapabilitiesRequest>,
    ) -> Answer<ControllerGetCapabilitiesResponse> {
        use controller_service_capability::{Rpc, Type};
        let all = CONTROLLER.map(|it| ControllerServiceCapability {
            r#type: Some(Type::Rpc(Rpc { r#type: it.into() })),
        });
        Ok(Response::new(ControllerGetCapabilitiesResponse { capabilities: all.into() }))
    }

    async fn create_volume(
        &self,
        request: Request<CreateVolumeRequest>,
    ) -> Answer<CreateVolumeResponse> {
        let request = request.into_inner();
        if self.has(LogsSecrets) {
            println!("{:?}", request.secrets);
        }
        let size = request.capacity_range.unwrap_or_default().required_bytes;
        let is_block =
            matches!(request.volume_capabilities[0].access_type, Some(AccessType::Block(_)));
        let source =
            request.volume_content_source.clone().and_then(|it| it.r#type).map(|it| match it {
                Type::Volume(it) => it.volume_id,
                Type::Snapshot(it) => it.snapshot_id,
            });
        let mut id =
            if self.has(OneDirectoryForAll) && !is_block { "all".into() } else { request.name };
        if self.has(NoLockToCreate) {
            let found = self.ids()?.into_iter().find(|it| it.starts_with(&format!("{id}.")));
            sleep(Duration::from_millis(50));
            id = found.unwrap_or_else(|| format!("{id}.{}", fastrand::u32(..)));
        }
        if !self.is_done(&id) || (self.has(CopiesAgain) && source.is_some()) {
            match &source {
                Some(source) => self.copy(source, &id)?,
                Option::None if is_block => drop(self.sh("mkdir -p $1; touch $1/data", &[&id])?),
                Option::None => fs::create_dir_all(self.data(&id))?,
            }
            if is_block && !(self.has(CopyKeepsSize) && source.is_some()) {
                self.sh("truncate --size=$2 $1/data", &[&id, &size.to_string()])?;
            }
            fs::write(self.dir.join(&id).join("done"), "")?;
        }
        let content_source = request.volume_content_source.filter(|_| !self.has(NoContentSource));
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
                "rm -rf $1; for it in $(grep -lsx $1 */done); do rm -r ${it%/done}; done"
            }
            CannotDelete => "false",
            _ => "rm -rf $1",
        };
        self.sh(script, &[&request.get_ref().volume_id])?;
        Ok(Response::new(DeleteVolumeResponse {}))
    }

    async fn create_snapshot(
        &self,
        request: Request<CreateSnapshotRequest>,
    ) -> Answer<CreateSnapshotResponse> {
        let CreateSnapshotRequest { name, source_volume_id, .. } = request.into_inner();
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
        self.sh("rm -rf $1", &[&request.get_ref().snapshot_id])?;
        Ok(Response::new(DeleteSnapshotResponse {}))
    }

    async fn list_volumes(&self, _: Request<ListVolumesRequest>) -> Answer<ListVolumesResponse> {
        let ids = self.ids()?.into_iter().filter(|_| !self.has(ListsNoVolume));
        let volumes = ids.map(|volume_id| Some(Volume { volume_id, ..Default::default() }));
        let entries =
            volumes.map(|volume| list_volumes_response::Entry { volume, ..Default::default() });
        Ok(Response::new(ListVolumesResponse { entries: entries.collect(), ..Default::default() }))
    }

    async fn list_snapshots(
        &self,
        request: Request<ListSnapshotsRequest>,
    ) -> Answer<ListSnapshotsResponse> {
        let id = Some(request.into_inner().snapshot_id)
            .filter(|id| self.is_done(id) && !self.has(ListsNoSnapshot));
        let entries = Vec::from_iter(
            id.map(|id| list_snapshots_response::Entry { snapshot: Some(snapshot(id)) }),
        );
        Ok(Response::new(ListSnapshotsResponse { entries, ..Default::default() }))
    }

    async fn get_capacity(&self, _: Request<GetCapacityRequest>) -> Answer<GetCapacityResponse> {
        let available_capacity = if self.has(HasNoCapacity) { 0 } else { 1 << 40 };
        Ok(Response::new(GetCapacityResponse { available_capacity, ..Default::default() }))
    }
}

impl Driver {
    fn ids(&self) -> Result<Vec<String>, Status> {
        Ok(fs::read_dir(&self.dir)?
            .flatten()
            .map(|it| it.file_name().display().to_string())
            .collect())
    }

    fn is_done(&self, id: &str) -> bool {
        self.dir.join(id).join("done").exists()
    }

    fn copy(&self, from: &str, to: &str) -> Result<(), Status> {
        if !self.is_done(from) {
            return Err(Status::not_found(format!("{from} not found")));
        }
        let script = match self.fault {
            LosesOwners => "cp -aT --no-preserve=ownership $1/data $2/data",
            LosesTimes => "cp -aT --no-preserve=timestamps $1/data $2/data",
            // As slow as real storage, so that a check can look at it meanwhile
            OkWhileCopying | DoneBeforeCopy => {
                "mkdir $2/data; touch $2/done; sleep 0.5; cp -aT $1/data $2/data"
            }
            _ => "cp -aT $1/data $2/data",
        };
        self.sh(&format!("rm -rf $2/data/*; mkdir -p $2; {script}"), &[from, to]).map(drop)
    }
}

fn snapshot(snapshot_id: String) -> Snapshot {
    let creation_time = Some(SystemTime::now().into());
    Snapshot { snapshot_id, creation_time, ready_to_use: true, ..Default::default() }
}
