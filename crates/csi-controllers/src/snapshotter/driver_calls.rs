//! Makes the CSI calls for snapshots, with one interface for single snapshots and group snapshots.

use std::collections::HashMap;

use csi_identity::ControllerCapability;
use csi_proto::csi::v1::{
    CreateSnapshotRequest, CreateVolumeGroupSnapshotRequest, DeleteSnapshotRequest,
    DeleteVolumeGroupSnapshotRequest, GetVolumeGroupSnapshotRequest, ListSnapshotsRequest,
    Snapshot, VolumeGroupSnapshot,
};
use tonic::Code;

use crate::api::error::ReconcileError;
use crate::runtime::context::ControllerContext;

/// The parameters or secrets in a CSI request.
type StringMap = HashMap<String, String>;

/// The IDs of the volumes from which a snapshot or group snapshot is taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SourceVolumes<'a> {
    Single(&'a String),
    Group(&'a [String]),
}

/// The driver's ID of a snapshot, or the IDs of a group snapshot and its members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SnapshotHandle<'a> {
    Single(&'a str),
    /// The ID of the group snapshot, and the IDs of its member snapshots.
    Group(&'a str, Vec<String>),
}

/// The driver's description of a snapshot or a group snapshot.
#[derive(Clone, Debug, Default)]
pub(super) struct SnapshotResponse {
    /// The snapshot that the driver has returned. For a group snapshot, this field holds the ID,
    /// the creation time and the readiness of the whole group.
    pub(super) snapshot: Snapshot,
    /// The member snapshots of a group snapshot. The list is empty for a single snapshot.
    pub(super) members: Vec<Snapshot>,
}

impl SnapshotHandle<'_> {
    /// Returns the ID of the single snapshot or of the whole group snapshot.
    pub(super) fn id(&self) -> &str {
        let (Self::Single(id) | Self::Group(id, _)) = self;
        id
    }
}

impl From<Snapshot> for SnapshotResponse {
    fn from(snapshot: Snapshot) -> Self {
        Self { snapshot, members: Vec::new() }
    }
}

impl From<VolumeGroupSnapshot> for SnapshotResponse {
    fn from(group: VolumeGroupSnapshot) -> Self {
        let VolumeGroupSnapshot {
            group_snapshot_id: snapshot_id,
            creation_time,
            ready_to_use,
            snapshots,
        } = group;
        let snapshot = Snapshot { snapshot_id, creation_time, ready_to_use, ..Snapshot::default() };
        Self { snapshot, members: snapshots }
    }
}

/// Calls CreateSnapshot or CreateVolumeGroupSnapshot. Fails if the response contains no ID.
pub(super) async fn create_snapshot(
    context: &ControllerContext,
    volumes: SourceVolumes<'_>,
    name: String,
    parameters: StringMap,
    secrets: StringMap,
) -> Result<SnapshotResponse, ReconcileError> {
    let driver_client = &context.driver_client;
    let created = match volumes {
        SourceVolumes::Single(volume_id) => {
            let request = CreateSnapshotRequest {
                source_volume_id: volume_id.clone(),
                name,
                parameters,
                secrets,
                ..Default::default()
            };
            let response =
                driver_client.call(driver_client.controller().create_snapshot(request)).await?;
            response.snapshot.map(SnapshotResponse::from)
        }
        SourceVolumes::Group(volume_ids) => {
            let source_volume_ids = volume_ids.to_vec();
            let request =
                CreateVolumeGroupSnapshotRequest { source_volume_ids, name, parameters, secrets };
            let response = driver_client
                .call(driver_client.group_controller().create_volume_group_snapshot(request))
                .await?;
            response.group_snapshot.map(SnapshotResponse::from)
        }
    };
    match created {
        Some(created) if !created.snapshot.snapshot_id.is_empty() => Ok(created),
        _ => Err(ReconcileError::Driver(
            Code::Internal,
            "the driver's response has no ID".to_owned(),
        )),
    }
}

/// Looks up an existing snapshot or group snapshot in the driver. Returns None if it is not found.
///
/// The driver might spell the ID in the result differently than `handle` does. If the driver does
/// not support ListSnapshots, a single snapshot cannot be looked up, and the result is a ready
/// snapshot with an empty ID.
pub(super) async fn find_snapshot(
    context: &ControllerContext,
    handle: SnapshotHandle<'_>,
    secrets: StringMap,
) -> Result<Option<SnapshotResponse>, ReconcileError> {
    let ControllerContext { driver_client, driver, .. } = context;
    match handle {
        SnapshotHandle::Single(id) => {
            if !driver.has_capability(ControllerCapability::ListSnapshots) {
                return Ok(Some(Snapshot { ready_to_use: true, ..Snapshot::default() }.into()));
            }
            let request =
                ListSnapshotsRequest { snapshot_id: id.to_owned(), secrets, ..Default::default() };
            let response =
                driver_client.call(driver_client.controller().list_snapshots(request)).await?;
            // A driver may ignore the filter, so with several entries the ID has to match.
            let has_one_entry = response.entries.len() == 1;
            let mut snapshots = response.entries.into_iter().filter_map(|entry| entry.snapshot);
            let snapshot = snapshots.find(|snapshot| has_one_entry || snapshot.snapshot_id == id);
            Ok(snapshot.map(SnapshotResponse::from))
        }
        SnapshotHandle::Group(id, snapshot_ids) => {
            let request = GetVolumeGroupSnapshotRequest {
                group_snapshot_id: id.to_owned(),
                snapshot_ids,
                secrets,
            };
            let result = driver_client
                .call(driver_client.group_controller().get_volume_group_snapshot(request))
                .await;
            if let Err(ReconcileError::Driver(Code::NotFound, _)) = result {
                return Ok(None);
            }
            let Some(group) = result?.group_snapshot else { return Ok(None) };
            // The members are left out, because the user imports each member separately.
            Ok(Some(SnapshotResponse { members: Vec::new(), ..SnapshotResponse::from(group) }))
        }
    }
}

/// Calls DeleteSnapshot or DeleteVolumeGroupSnapshot.
pub(super) async fn delete_snapshot(
    context: &ControllerContext,
    handle: SnapshotHandle<'_>,
    secrets: StringMap,
) -> Result<(), ReconcileError> {
    let driver_client = &context.driver_client;
    match handle {
        SnapshotHandle::Single(id) => {
            let request = DeleteSnapshotRequest { snapshot_id: id.to_owned(), secrets };
            driver_client.call(driver_client.controller().delete_snapshot(request)).await?;
        }
        SnapshotHandle::Group(id, snapshot_ids) => {
            let request = DeleteVolumeGroupSnapshotRequest {
                group_snapshot_id: id.to_owned(),
                snapshot_ids,
                secrets,
            };
            driver_client
                .call(driver_client.group_controller().delete_volume_group_snapshot(request))
                .await?;
        }
    }
    Ok(())
}
