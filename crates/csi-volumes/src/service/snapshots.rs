//! The calls about snapshots.

use std::time::SystemTime;

use csi_identity::proto::csi::v1::{
    CreateSnapshotRequest, CreateSnapshotResponse, DeleteSnapshotRequest, DeleteSnapshotResponse,
    GetSnapshotRequest, GetSnapshotResponse, ListSnapshotsRequest, ListSnapshotsResponse,
    list_snapshots_response,
};
use tonic::{Code, Status};

use super::attempt::{Attempt, Order};
use super::names::History;
use super::objects::{Object, State, failure, usable};
use super::{ControllerService, implemented};
use crate::pages::page;
use crate::parameters::parse;
use crate::{Call, NewSnapshot, NewVolume, Snapshot, SnapshotList, Snapshots, Volume, Volumes};

impl<V: Volumes> ControllerService<V> {
    pub(super) async fn take_snapshot(
        &self,
        request: CreateSnapshotRequest,
        call: &Call,
    ) -> Result<CreateSnapshotResponse, Status> {
        let (name, source) = (&request.name, &request.source_volume_id);
        let mut order = implemented(&self.snapshots)?.order(self, &request, call)?;
        let mut attempt = Attempt::begin(self, name, Some(source), call).await?;
        let mut snapshot = attempt.obtain(&mut *order).await?;
        let error = match snapshot.state() {
            State::Failed(reason) => Some(failure::<Snapshot>(&snapshot.id, reason)),
            _ if attempt.has_created || snapshot.volume_id == *source => None,
            _ => Some(Status::already_exists(format!(
                "{} already exists with another source",
                snapshot.id
            ))),
        };
        match (error, attempt.history()) {
            (None, _) => {}
            (Some(error), History::New) if !snapshot.is_cut() => {
                return Err(attempt.discard(&snapshot.id, error).await);
            }
            // It must stay if a caller has its ID, and would leak otherwise. So the caller gets the
            // ID now, and the error when it asks again.
            (Some(_), History::Unknown) if !snapshot.is_cut() => {
                snapshot = Snapshot::uploading(snapshot.id, source, 0, SystemTime::now());
            }
            (Some(error), _) => return Err(error),
        }
        attempt.deliver(snapshot.is_finished);
        Ok(CreateSnapshotResponse { snapshot: Some(snapshot.into_message()) })
    }

    pub(super) async fn remove_snapshot(
        &self,
        request: DeleteSnapshotRequest,
        call: &Call,
    ) -> Result<DeleteSnapshotResponse, Status> {
        self.delete_by_id::<Snapshot>(&request.snapshot_id, call).await?;
        Ok(DeleteSnapshotResponse {})
    }

    pub(super) async fn show_snapshot(
        &self,
        request: GetSnapshotRequest,
        call: &Call,
    ) -> Result<GetSnapshotResponse, Status> {
        let id = &request.snapshot_id;
        let snapshot = usable(id, Snapshot::find(self, id, call).await?)?;
        Ok(GetSnapshotResponse { snapshot: Some(snapshot.into_message()) })
    }

    pub(super) async fn show_snapshots(
        &self,
        request: ListSnapshotsRequest,
        call: &Call,
    ) -> Result<ListSnapshotsResponse, Status> {
        let list = implemented(&self.snapshot_list)?;
        // A local driver returns RESOURCE_EXHAUSTED for what is on another node.
        let is_local = self.declared.local_topology.is_some();
        let is_not_ours = |error: &Status| is_local && error.code() == Code::ResourceExhausted;
        let source = Some(&*request.source_volume_id).filter(|id| !id.is_empty());
        let mut snapshots = match &*request.snapshot_id {
            "" => {
                self.supervisor.lookup("list_snapshots", "", call, list.list(source, call)).await?
            }
            id => match Snapshot::find(self, id, call).await {
                Err(error) if is_not_ours(&error) => Vec::new(),
                found => Vec::from_iter(found?),
            },
        };
        snapshots.retain(|it| it.is_cut() && source.is_none_or(|id| it.volume_id == id));
        let (snapshots, next_token) =
            page(snapshots, |it| &it.id, &request.starting_token, request.max_entries)?;
        let snapshots = snapshots.into_iter().map(|it| Some(it.into_message()));
        let entries = snapshots.map(|snapshot| list_snapshots_response::Entry { snapshot });
        Ok(ListSnapshotsResponse { entries: entries.collect(), next_token })
    }

    /// Waits for the end of an upload.
    pub(super) async fn restorable_snapshot(
        &self,
        id: &str,
        call: &Call,
    ) -> Result<Snapshot, Status> {
        let snapshot: Snapshot = usable(id, self.current(id, call).await?)?;
        if snapshot.is_finished {
            return Ok(snapshot);
        }
        let is_uploaded =
            |it: Option<&Snapshot>| it.is_none_or(|it| it.is_finished || !it.is_cut());
        usable(id, self.wait_until(id, call, "ready", is_uploaded).await?)
    }
}

struct SnapshotOrder<'a, V: Snapshots> {
    service: &'a ControllerService<V>,
    call: &'a Call,
    new: NewSnapshot<V::SnapshotParameters>,
    source: &'a str,
}

#[tonic::async_trait]
impl<V: Snapshots> Order<Snapshot> for SnapshotOrder<'_, V> {
    async fn id(&self) -> Result<Option<String>, Status> {
        let Self { service, call, new, source } = self;
        let search = service.driver.snapshot_id_for(new, source, call);
        service.supervisor.lookup("snapshot_id", &new.name, call, search).await
    }

    async fn create(
        &mut self,
        unfinished: Option<Snapshot>,
        token: String,
    ) -> Result<Snapshot, Status> {
        let Self { service, call, new, source } = self;
        (new.unfinished, new.idempotency_token) = (unfinished, token);
        let volume = service.volume(source, call).await?;
        let work = service.driver.create_snapshot(new, &volume, call);
        service.creation("create_snapshot", &new.name, call, work).await
    }
}

/// [`Snapshots`] without the driver's type for their parameters.
#[tonic::async_trait]
pub(super) trait AnySnapshots<V: Volumes>: Send + Sync {
    fn order<'a>(
        &self,
        service: &'a ControllerService<V>,
        request: &'a CreateSnapshotRequest,
        call: &'a Call,
    ) -> Result<Box<dyn Order<Snapshot> + 'a>, Status>;
    async fn find(&self, id: &str, call: &Call) -> Result<Option<Snapshot>, Status>;
    async fn delete(&self, id: &str, call: &Call) -> Result<(), Status>;
    async fn restore(
        &self,
        new: &NewVolume<V::Parameters>,
        from: &Snapshot,
        call: &Call,
    ) -> Result<Volume, Status>;
}

#[tonic::async_trait]
impl<V: Snapshots> AnySnapshots<V> for V {
    fn order<'a>(
        &self,
        service: &'a ControllerService<V>,
        request: &'a CreateSnapshotRequest,
        call: &'a Call,
    ) -> Result<Box<dyn Order<Snapshot> + 'a>, Status> {
        let new = NewSnapshot::new(&request.name, parse(&request.parameters, &[])?);
        Ok(Box::new(SnapshotOrder { service, call, new, source: &request.source_volume_id }))
    }

    async fn find(&self, id: &str, call: &Call) -> Result<Option<Snapshot>, Status> {
        self.find_snapshot(id, call).await
    }

    async fn delete(&self, id: &str, call: &Call) -> Result<(), Status> {
        self.delete_snapshot(id, call).await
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
