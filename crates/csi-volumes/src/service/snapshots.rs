//! The calls about snapshots.

use std::collections::HashMap;

use csi_identity::proto::csi::v1::{
    CreateSnapshotRequest, CreateSnapshotResponse, DeleteSnapshotRequest, DeleteSnapshotResponse,
    GetSnapshotRequest, GetSnapshotResponse, ListSnapshotsRequest, ListSnapshotsResponse,
    list_snapshots_response,
};
use tonic::{Code, Status};

use super::outcome::{check_created, is_final, undone, unknown};
use super::{ControllerService, implemented};
use crate::pages::page;
use crate::parameters::parse;
use crate::{Call, NewSnapshot, NewVolume, Snapshot, SnapshotList, Snapshots, Volume, Volumes};

type Class = HashMap<String, String>;

impl<V: Volumes> ControllerService<V> {
    pub(super) async fn take_snapshot(
        &self,
        request: CreateSnapshotRequest,
    ) -> Result<CreateSnapshotResponse, Status> {
        let (driver, call) = (implemented(&self.snapshots)?, &Call { secrets: request.secrets });
        let (name, source) = (&request.name, &request.source_volume_id);
        let id = driver.id(name, source, call).await.map_err(unknown)?;
        let _lock = self.lock_id(id.as_deref(), [Some(name), Some(source)])?;
        let take = async {
            driver.create(name, &request.parameters, &self.volume(source, call).await?, call).await
        };
        let found = self.snapshot_if_named(id.as_deref(), call).await.map_err(unknown)?;
        let snapshot = match found {
            Some(snapshot) if snapshot.is_finished && snapshot.volume_id != *source => {
                let reason = format!("{} already exists with another source", snapshot.id);
                return Err(Status::already_exists(reason));
            }
            Some(snapshot) if snapshot.is_finished => snapshot,
            _ => match take.await {
                Err(error) if is_final(&error) => {
                    return Err(undone(
                        error,
                        self.remove_unfinished_snapshot(name, source, call).await,
                    ));
                }
                taken => taken?,
            },
        };
        check_created("snapshot", &snapshot.id, id.as_deref(), snapshot.is_finished)?;
        Ok(CreateSnapshotResponse { snapshot: Some(snapshot.into_message()) })
    }

    pub(super) async fn remove_snapshot(
        &self,
        request: DeleteSnapshotRequest,
    ) -> Result<DeleteSnapshotResponse, Status> {
        let (driver, call) = (implemented(&self.snapshots)?, &Call { secrets: request.secrets });
        if !matches!(driver.find(&request.snapshot_id, call).await, Ok(None)) {
            driver.delete(&request.snapshot_id, call).await?;
        }
        Ok(DeleteSnapshotResponse {})
    }

    pub(super) async fn show_snapshot(
        &self,
        request: GetSnapshotRequest,
    ) -> Result<GetSnapshotResponse, Status> {
        let snapshot =
            self.snapshot(&request.snapshot_id, &Call { secrets: request.secrets }).await?;
        Ok(GetSnapshotResponse { snapshot: Some(snapshot.into_message()) })
    }

    pub(super) async fn show_snapshots(
        &self,
        request: ListSnapshotsRequest,
    ) -> Result<ListSnapshotsResponse, Status> {
        let (list, call) = (implemented(&self.snapshot_list)?, &Call { secrets: request.secrets });
        // A local driver answers RESOURCE_EXHAUSTED for what is on another node.
        let is_local = self.declared.local_topology.is_some();
        let is_not_ours = |error: &Status| is_local && error.code() == Code::ResourceExhausted;
        let source = Some(&*request.source_volume_id).filter(|id| !id.is_empty());
        let mut snapshots = match &*request.snapshot_id {
            "" => list.list(source, call).await?,
            id => match self.snapshot_if_named(Some(id), call).await {
                Err(error) if is_not_ours(&error) => Vec::new(),
                found => Vec::from_iter(found?),
            },
        };
        snapshots.retain(|it| it.is_finished && source.is_none_or(|id| it.volume_id == id));
        let (snapshots, next_token) =
            page(snapshots, |it| &it.id, &request.starting_token, request.max_entries)?;
        let snapshots = snapshots.into_iter().map(|it| Some(it.into_message()));
        let entries = snapshots.map(|snapshot| list_snapshots_response::Entry { snapshot });
        Ok(ListSnapshotsResponse { entries: entries.collect(), next_token })
    }

    /// A snapshot that callers may know of.
    pub(super) async fn snapshot(&self, id: &str, call: &Call) -> Result<Snapshot, Status> {
        let snapshot = self.snapshot_if_named(Some(id), call).await?.filter(|it| it.is_finished);
        snapshot.ok_or_else(|| Status::not_found(format!("snapshot {id} not found")))
    }

    async fn snapshot_if_named(
        &self,
        id: Option<&str>,
        call: &Call,
    ) -> Result<Option<Snapshot>, Status> {
        let Some(id) = id else { return Ok(None) };
        implemented(&self.snapshots)?.find(id, call).await
    }

    /// Returns whether nothing has this name now.
    async fn remove_unfinished_snapshot(
        &self,
        name: &str,
        source: &str,
        call: &Call,
    ) -> Result<bool, Status> {
        let driver = implemented(&self.snapshots)?;
        match self.snapshot_if_named(driver.id(name, source, call).await?.as_deref(), call).await? {
            Some(snapshot) if snapshot.is_finished => Ok(false),
            Some(snapshot) => driver.delete(&snapshot.id, call).await.map(|()| true),
            None => Ok(true),
        }
    }
}

/// [`Snapshots`] without the driver's type for their parameters. `P` is that for volumes.
#[tonic::async_trait]
pub(super) trait AnySnapshots<P: Sync>: Send + Sync {
    async fn id(&self, name: &str, source: &str, call: &Call) -> Result<Option<String>, Status>;
    async fn find(&self, id: &str, call: &Call) -> Result<Option<Snapshot>, Status>;
    async fn delete(&self, id: &str, call: &Call) -> Result<(), Status>;
    async fn create(
        &self,
        name: &str,
        class: &Class,
        of: &Volume,
        call: &Call,
    ) -> Result<Snapshot, Status>;
    async fn restore(
        &self,
        new: &NewVolume<P>,
        from: &Snapshot,
        call: &Call,
    ) -> Result<Volume, Status>;
}

#[tonic::async_trait]
impl<V: Snapshots> AnySnapshots<V::Parameters> for V {
    async fn id(&self, name: &str, source: &str, call: &Call) -> Result<Option<String>, Status> {
        self.snapshot_id(name, source, call).await
    }

    async fn find(&self, id: &str, call: &Call) -> Result<Option<Snapshot>, Status> {
        self.find_snapshot(id, call).await
    }

    async fn delete(&self, id: &str, call: &Call) -> Result<(), Status> {
        self.delete_snapshot(id, call).await
    }

    async fn create(
        &self,
        name: &str,
        class: &Class,
        of: &Volume,
        call: &Call,
    ) -> Result<Snapshot, Status> {
        self.create_snapshot(&NewSnapshot::new(name, parse(class, &[])?), of, call).await
    }

    async fn restore(
        &self,
        new: &NewVolume<V::Parameters>,
        from: &Snapshot,
        call: &Call,
    ) -> Result<Volume, Status> {
        self.restore_snapshot(new, from, call).await
    }
}

/// [`SnapshotList`] without the driver's types.
#[tonic::async_trait]
pub(super) trait AnyList: Send + Sync {
    async fn list(&self, source: Option<&str>, call: &Call) -> Result<Vec<Snapshot>, Status>;
}

#[tonic::async_trait]
impl<V: SnapshotList> AnyList for V {
    async fn list(&self, source: Option<&str>, call: &Call) -> Result<Vec<Snapshot>, Status> {
        self.list_snapshots(source, call).await
    }
}
