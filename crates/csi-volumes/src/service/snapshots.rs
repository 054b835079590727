//! Handles CreateSnapshot, DeleteSnapshot, GetSnapshot and ListSnapshots.

use std::time::SystemTime;

use csi_identity::proto::csi::v1::{
    CreateSnapshotRequest, CreateSnapshotResponse, DeleteSnapshotRequest, DeleteSnapshotResponse,
    GetSnapshotRequest, GetSnapshotResponse, ListSnapshotsRequest, ListSnapshotsResponse,
    list_snapshots_response,
};
use tonic::{Code, Status};

use super::attempt::{CreateRequest, hash};
use super::objects::require_usable;
use super::state_machine::{Provenance, RequestFingerprint};
use super::{ControllerService, require_capability};
use crate::pagination::{Page, select_page};
use crate::parameters::parse;
use crate::{Call, NewSnapshot, NewVolume, Snapshot, SnapshotList, Snapshots, Volume, Volumes};

impl<V: Volumes> ControllerService<V> {
    /// Handles CreateSnapshot: returns the snapshot with the requested name, and takes it if
    /// needed.
    pub(super) async fn handle_create_snapshot(
        &self,
        request: CreateSnapshotRequest,
        call: &Call,
    ) -> Result<CreateSnapshotResponse, Status> {
        let CreateSnapshotRequest { name, source_volume_id: source, .. } = &request;
        let mut request = require_capability(&self.snapshots)?.read(self, &request, call)?;
        let mut snapshot = self.find_or_create(name, Some(source), &mut *request, call).await?;
        // A failed snapshot is returned as not ready. The caller gets its ID now, and gets the
        // error in the retry.
        if !snapshot.is_cut() {
            snapshot = Snapshot::uploading(snapshot.id, source, 0, SystemTime::now());
        }
        Ok(CreateSnapshotResponse { snapshot: Some(snapshot.into_message()) })
    }

    pub(super) async fn handle_delete_snapshot(
        &self,
        request: DeleteSnapshotRequest,
        call: &Call,
    ) -> Result<DeleteSnapshotResponse, Status> {
        self.delete_by_id::<Snapshot>(&request.snapshot_id, call).await?;
        Ok(DeleteSnapshotResponse {})
    }

    pub(super) async fn handle_get_snapshot(
        &self,
        request: GetSnapshotRequest,
        call: &Call,
    ) -> Result<GetSnapshotResponse, Status> {
        let id = &request.snapshot_id;
        let snapshot = require_usable(id, self.find_object::<Snapshot>(id, call).await?)?;
        Ok(GetSnapshotResponse { snapshot: Some(snapshot.into_message()) })
    }

    /// Handles ListSnapshots: returns one page of the snapshots that match the filters of the
    /// request. A snapshot is listed once its point in time is fixed, even if it is not ready to
    /// use yet.
    pub(super) async fn handle_list_snapshots(
        &self,
        request: ListSnapshotsRequest,
        call: &Call,
    ) -> Result<ListSnapshotsResponse, Status> {
        let list = require_capability(&self.snapshot_list)?;
        // A local driver returns RESOURCE_EXHAUSTED for a snapshot that is on another node.
        let is_local = self.declared.local_topology.is_some();
        let is_on_other_node = |error: &Status| is_local && error.code() == Code::ResourceExhausted;
        let source = match request.source_volume_id.as_str() {
            "" => None,
            id => Some(id),
        };
        let mut snapshots = match &*request.snapshot_id {
            "" => {
                self.supervisor
                    .run_lookup("list_snapshots", "", call, list.list(source, call))
                    .await?
            }
            id => match self.find_object::<Snapshot>(id, call).await {
                Err(error) if is_on_other_node(&error) => Vec::new(),
                result => Vec::from_iter(result?),
            },
        };
        snapshots.retain(|snapshot| {
            snapshot.is_cut() && source.is_none_or(|id| snapshot.volume_id == id)
        });
        let Page { entries: snapshots, next_token } = select_page(
            snapshots,
            |snapshot| &snapshot.id,
            &request.starting_token,
            request.max_entries,
        )?;
        let entries = snapshots
            .into_iter()
            .map(|snapshot| list_snapshots_response::Entry {
                snapshot: Some(snapshot.into_message()),
            })
            .collect();
        Ok(ListSnapshotsResponse { entries, next_token })
    }

    /// Returns the snapshot with this ID as the source of a restore. If the backend is still
    /// copying the snapshot's data in the background, this method waits until the snapshot is
    /// ready.
    pub(super) async fn restorable_snapshot(
        &self,
        id: &str,
        call: &Call,
    ) -> Result<Snapshot, Status> {
        let snapshot: Snapshot = require_usable(id, self.find_idle(id, call).await?)?;
        if snapshot.is_finished {
            return Ok(snapshot);
        }
        let has_upload_ended = |found: Option<&Snapshot>| {
            found.is_none_or(|found| found.is_finished || !found.is_cut())
        };
        require_usable(id, self.wait_until(id, call, "ready", has_upload_ended).await?)
    }
}

/// A validated CreateSnapshot request, with the data that the steps of the snapshot's creation
/// share.
struct SnapshotRequest<'a, V: Snapshots> {
    service: &'a ControllerService<V>,
    call: &'a Call,
    new: NewSnapshot<V::SnapshotParameters>,
    message: &'a CreateSnapshotRequest,
    /// The volume to take the snapshot of, or `None` before the method `prepare` has looked it up.
    source: Option<Volume>,
}

#[tonic::async_trait]
impl<V: Snapshots> CreateRequest<Snapshot> for SnapshotRequest<'_, V> {
    fn fingerprint(&self) -> RequestFingerprint {
        let CreateSnapshotRequest { source_volume_id, parameters, secrets, .. } = self.message;
        RequestFingerprint {
            requisite_topology: 0,
            other_fields: hash(source_volume_id, &[parameters, secrets]),
        }
    }

    async fn search(&self) -> Result<Option<String>, Status> {
        let Self { service, call, new, message, .. } = self;
        let search = service.driver.snapshot_id_for(new, &message.source_volume_id, call);
        service.supervisor.run_lookup("snapshot_id", &new.name, call, search).await
    }

    async fn prepare(&mut self) -> Result<(), Status> {
        self.source =
            Some(self.service.find_usable_volume(&self.message.source_volume_id, self.call).await?);
        Ok(())
    }

    async fn create(
        &mut self,
        unfinished: Option<Snapshot>,
        token: String,
    ) -> Result<Snapshot, Status> {
        let Self { service, call, new, source, .. } = self;
        new.unfinished = unfinished;
        new.idempotency_token = token;
        let source = source.as_ref().expect("the machine prepares each creation");
        let work = service.driver.create_snapshot(new, source, call);
        service.run_creation("create_snapshot", &new.name, call, work).await
    }

    async fn finish(&self, snapshot: &mut Snapshot, provenance: Provenance) -> Result<(), Status> {
        if provenance.is_new || snapshot.volume_id == self.message.source_volume_id {
            return Ok(());
        }
        Err(Status::already_exists(format!("{} already exists with another source", snapshot.id)))
    }
}

/// A version of [`Snapshots`] that the service can store as a trait object, without knowing the
/// driver's type for snapshot parameters.
#[tonic::async_trait]
pub(super) trait DynSnapshots<V: Volumes>: Send + Sync {
    /// Parses the parameters of a CreateSnapshot request into the driver's type, and returns an
    /// object whose methods run the steps of the snapshot's creation.
    fn read<'a>(
        &self,
        service: &'a ControllerService<V>,
        request: &'a CreateSnapshotRequest,
        call: &'a Call,
    ) -> Result<Box<dyn CreateRequest<Snapshot> + 'a>, Status>;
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
impl<V: Snapshots> DynSnapshots<V> for V {
    fn read<'a>(
        &self,
        service: &'a ControllerService<V>,
        request: &'a CreateSnapshotRequest,
        call: &'a Call,
    ) -> Result<Box<dyn CreateRequest<Snapshot> + 'a>, Status> {
        let new = NewSnapshot::new(&request.name, parse(&request.parameters, &[])?);
        Ok(Box::new(SnapshotRequest { service, call, new, message: request, source: None }))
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

/// A version of [`SnapshotList`] that the service can store as a trait object, without knowing the
/// driver's parameter types.
#[tonic::async_trait]
pub(super) trait DynSnapshotList: Send + Sync {
    async fn list(&self, source: Option<&str>, call: &Call) -> Result<Vec<Snapshot>, Status>;
}

#[tonic::async_trait]
impl<V: SnapshotList> DynSnapshotList for V {
    async fn list(&self, source: Option<&str>, call: &Call) -> Result<Vec<Snapshot>, Status> {
        self.list_snapshots(source, call).await
    }
}
