//! Finds out from a VolumeGroupSnapshotContent whether a member snapshot of the group is ready.
//!
//! This is needed for drivers without ListSnapshots, which report readiness only for the group.

use std::time::Duration;

use kube::ResourceExt;
use kube::api::ListParams;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::kind_names::GROUP_MEMBER_ANNOTATION;
use crate::api::error::ReconcileError;
use crate::api::objects::Api;
use crate::api::pagination;
use crate::api::snapshot_types::{SnapshotContent, SnapshotContentStatus, SnapshotKind};
use crate::runtime::context::ControllerContext;

/// The supported versions of the group snapshot API, newest first.
pub(super) const GROUP_API_VERSIONS: [SnapshotKind; 2] =
    [SnapshotKind::Group("v1"), SnapshotKind::Group("v1beta2")];

/// How long a list of unready group snapshots is reused. The members of a group are checked at
/// about the same time, and share one list.
const GROUP_LIST_MAX_AGE: Duration = Duration::from_secs(8);

/// A cache of the statuses of the driver's unready group snapshots, with the time of their list.
#[derive(Default)]
pub(super) struct UnreadyGroupCache(Mutex<Option<(Instant, Vec<SnapshotContentStatus>)>>);

impl UnreadyGroupCache {
    /// Returns whether a member snapshot has to wait, because neither its group nor the group's
    /// entry for the member is ready. Returns false if the group cannot be found.
    pub(super) async fn must_wait_for_group(
        &self,
        context: &ControllerContext,
        member: &SnapshotContent,
    ) -> Result<bool, ReconcileError> {
        let status = member.status.as_ref();
        let group = status.and_then(|it| it.volume_group_snapshot_handle.as_ref());
        let Some(group) = group.or(member.annotations().get(GROUP_MEMBER_ANNOTATION)) else {
            return Ok(false);
        };
        let handle = status.and_then(|it| it.snapshot_handle.as_ref());
        let waits_for = |status: &SnapshotContentStatus| {
            let mut members = status.volume_snapshot_info_list.iter();
            status.volume_group_snapshot_handle.as_ref() == Some(group)
                && !members.any(|it| Some(&it.snapshot_handle) == handle && it.ready_to_use)
        };
        let (asked, mut last) = (Instant::now(), self.0.lock().await);
        if let Some((time, groups)) = &*last {
            // An older list may lack a new group, so it only proves that the member has to wait.
            let is_waiting = groups.iter().any(waits_for);
            if *time >= asked || (is_waiting && time.elapsed() < GROUP_LIST_MAX_AGE) {
                return Ok(is_waiting);
            }
        }
        let (_, groups) = last.insert((Instant::now(), list_unready_groups(context).await?));
        Ok(groups.iter().any(waits_for))
    }
}

/// Returns the statuses of the driver's VolumeGroupSnapshotContents that are not ready.
///
/// The result is empty if the cluster lacks the CRD, or if the RBAC permissions forbid the list.
async fn list_unready_groups(
    context: &ControllerContext,
) -> Result<Vec<SnapshotContentStatus>, ReconcileError> {
    for kind in GROUP_API_VERSIONS {
        let (contents, mut groups) = (Api::all_with(context.client.clone(), &kind), Vec::new());
        let listed = pagination::for_each_object(
            &contents,
            ListParams::default(),
            |content: SnapshotContent| {
                let status = content.status.filter(|_| content.spec.driver == context.driver.name);
                groups.extend(status.filter(|status| status.ready_to_use != Some(true)));
            },
        );
        match listed.await.map_err(ReconcileError::from) {
            Err(ReconcileError::MissingApi(_) | ReconcileError::Forbidden(_)) => {}
            listed => return listed.map(|()| groups),
        }
    }
    Ok(Vec::new())
}
