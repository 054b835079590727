//! Finds out from a VolumeGroupSnapshotContent whether a member snapshot of the group is ready.
//!
//! This is needed for drivers without ListSnapshots, which report readiness only for the group.

use std::time::Duration;

use kube::ResourceExt;
use kube::api::ListParams;
use tokio::time::Instant;

use super::kind_names::GROUP_MEMBER_ANNOTATION;
use crate::api::client::PriorityMutex;
use crate::api::error::ReconcileError;
use crate::api::objects::Api;
use crate::api::pagination;
use crate::api::snapshot_types::{SnapshotContent, SnapshotContentStatus, SnapshotKind};
use crate::runtime::context::ControllerContext;

/// The supported versions of the group snapshot API, newest first.
pub(super) const GROUP_API_VERSIONS: [SnapshotKind; 2] =
    [SnapshotKind::Group("v1"), SnapshotKind::Group("v1beta2")];

/// How long a list of the VolumeGroupSnapshotContents that are not ready is cached. The member
/// snapshots of a group are checked at about the same time, and can then share one list request.
const GROUP_LIST_MAX_AGE: Duration = Duration::from_secs(8);

/// A cache of the statuses of the driver's VolumeGroupSnapshotContents that are not ready, together
/// with the time when they were listed.
#[derive(Default)]
pub(super) struct UnreadyGroupCache(PriorityMutex<Option<(Instant, Vec<SnapshotContentStatus>)>>);

impl UnreadyGroupCache {
    /// Returns whether a snapshot that belongs to a group snapshot is not ready yet, according to
    /// the status of the VolumeGroupSnapshotContent.
    ///
    /// Returns false if that status shows the whole group or this member as ready, or if the group
    /// cannot be found.
    pub(super) async fn must_wait_for_group(
        &self,
        context: &ControllerContext,
        member: &SnapshotContent,
    ) -> Result<bool, ReconcileError> {
        let status = member.status.as_ref();
        let group_handle = status
            .and_then(|status| status.volume_group_snapshot_handle.as_ref())
            .or(member.annotations().get(GROUP_MEMBER_ANNOTATION));
        let Some(group_handle) = group_handle else { return Ok(false) };
        let member_handle = status.and_then(|status| status.snapshot_handle.as_ref());
        let blocks_member = |group: &SnapshotContentStatus| {
            let is_member_ready = group
                .volume_snapshot_info_list
                .iter()
                .any(|entry| Some(&entry.snapshot_handle) == member_handle && entry.ready_to_use);
            group.volume_group_snapshot_handle.as_ref() == Some(group_handle) && !is_member_ready
        };
        let requested_at = Instant::now();
        let mut cached = self.0.lock().await;
        if let Some((listed_at, groups)) = &*cached {
            // A list from before this request may lack a new group. Such a list can prove that the
            // member has to wait, but not that the member is ready.
            let must_wait = groups.iter().any(blocks_member);
            let is_fresh = *listed_at >= requested_at;
            if is_fresh || (must_wait && listed_at.elapsed() < GROUP_LIST_MAX_AGE) {
                return Ok(must_wait);
            }
        }
        let listed_at = Instant::now();
        let groups = list_unready_groups(context).await?;
        let must_wait = groups.iter().any(blocks_member);
        *cached = Some((listed_at, groups));
        Ok(must_wait)
    }
}

/// Returns the statuses of the driver's VolumeGroupSnapshotContents that are not ready.
///
/// The result is empty if the cluster lacks the CRD, or if the RBAC permissions forbid the list.
async fn list_unready_groups(
    context: &ControllerContext,
) -> Result<Vec<SnapshotContentStatus>, ReconcileError> {
    for kind in GROUP_API_VERSIONS {
        let content_api = Api::<SnapshotContent>::all_with(context.client.clone(), &kind);
        let mut groups = Vec::new();
        let list_result =
            pagination::for_each_object(&content_api, ListParams::default(), |content| {
                if content.spec.driver == context.driver.name
                    && let Some(status) = content.status
                    && status.ready_to_use != Some(true)
                {
                    groups.push(status);
                }
            })
            .await;
        match list_result.map_err(ReconcileError::from) {
            Ok(()) => return Ok(groups),
            Err(ReconcileError::MissingApi(_) | ReconcileError::Forbidden(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(Vec::new())
}
