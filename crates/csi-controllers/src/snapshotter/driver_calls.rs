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
    /// The single snapshot, or the ID, creation time and readiness of the group snapshot.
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
    let plugin = &context.driver_client;
    let response: Option<SnapshotResponse> = match volumes {
        SourceVolumes::Single(id) => {
            let source_volume_id = id.clone();
            let request = CreateSnapshotRequest {
                source_volume_id,
                name,
                parameters,
                secrets,
                ..Default::default()
            };
            plugin
                .call(plugin.controller().create_snapshot(request))
                .await?
                .snapshot
                .map(Into::into)
        }
        SourceVolumes::Group(ids) => {
            let source_volume_ids = ids.to_vec();
            let request =
                CreateVolumeGroupSnapshotRequest { source_volume_ids, name, parameters, secrets };
            let response = plugin
                .call(plugin.group_controller().create_volume_group_snapshot(request))
                .await?;
            response.group_snapshot.map(Into::into)
        }
    };
    let response = response.filter(|it| !it.snapshot.snapshot_id.is_empty());
    response.ok_or_else(|| {
        ReconcileError::Driver(Code::Internal, "the driver's response has no ID".to_owned())
    })
}

/// Looks up an existing snapshot or group snapshot in the driver. Returns None if it is not found.
///
/// The response may spell the ID differently than `handle` does. If the driver cannot list
/// snapshots, a single snapshot is assumed to be ready, and the response has no ID.
pub(super) async fn find_snapshot(
    context: &ControllerContext,
    handle: SnapshotHandle<'_>,
    secrets: StringMap,
) -> Result<Option<SnapshotResponse>, ReconcileError> {
    let ControllerContext { driver_client, driver, .. } = context;
    match handle {
        // There is no way to ask, so it has to be ready.
        SnapshotHandle::Single(_)
            if !driver.has_capability(ControllerCapability::ListSnapshots) =>
        {
            Ok(Some(Snapshot { ready_to_use: true, ..Snapshot::default() }.into()))
        }
        SnapshotHandle::Single(id) => {
            let request =
                ListSnapshotsRequest { snapshot_id: id.to_owned(), secrets, ..Default::default() };
            let entries = driver_client
                .call(driver_client.controller().list_snapshots(request))
                .await?
                .entries;
            // A driver may ignore the filter.
            let is_only = entries.len() == 1;
            let mut snapshots = entries.into_iter().filter_map(|entry| entry.snapshot);
            Ok(snapshots.find(|it| is_only || it.snapshot_id == id).map(Into::into))
        }
        SnapshotHandle::Group(id, snapshot_ids) => {
            let request = GetVolumeGroupSnapshotRequest {
                group_snapshot_id: id.to_owned(),
                snapshot_ids,
                secrets,
            };
            match driver_client
                .call(driver_client.group_controller().get_volume_group_snapshot(request))
                .await
            {
                Err(ReconcileError::Driver(Code::NotFound, _)) => Ok(None),
                // The user imports the members one by one.
                response => Ok(response?
                    .group_snapshot
                    .map(|it| SnapshotResponse::from(it).snapshot.into())),
            }
        }
    }
}

/// Calls DeleteSnapshot or DeleteVolumeGroupSnapshot.
pub(super) async fn delete_snapshot(
    context: &ControllerContext,
    handle: SnapshotHandle<'_>,
    secrets: StringMap,
) -> Result<(), ReconcileError> {
    let plugin = &context.driver_client;
    match handle {
        SnapshotHandle::Single(id) => {
            let request = DeleteSnapshotRequest { snapshot_id: id.to_owned(), secrets };
            plugin.call(plugin.controller().delete_snapshot(request)).await.map(drop)
        }
        SnapshotHandle::Group(id, snapshot_ids) => {
            let request = DeleteVolumeGroupSnapshotRequest {
                group_snapshot_id: id.to_owned(),
                snapshot_ids,
                secrets,
            };
            plugin
                .call(plugin.group_controller().delete_volume_group_snapshot(request))
                .await
                .map(drop)
        }
    }
}
