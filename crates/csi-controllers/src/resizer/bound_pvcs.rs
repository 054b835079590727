//! Watches, reads and patches the bound PVCs of this driver and their PVs, for the resizer.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::api::Patch;
use kube::runtime::watcher::Event;
use kube::{Client, ResourceExt};
use serde_json::{Value, json};

use crate::api::error::ReconcileError;
use crate::api::object_id::ObjectId;
use crate::api::objects::Api;
use crate::api::watch_index::WatchIndex;
use crate::runtime::context::ControllerContext;
use crate::runtime::queue::WorkQueue;
use crate::runtime::shared_watches::SharedWatches;
use crate::volumes::ownership::ObjectOwner;

/// Adds watch listeners that put each PVC into `queue` for which `needs_work` returns true. A
/// resizer on a node skips the PVCs of other nodes.
///
/// The resizer still has to check the PV of each queued PVC, because a PVC that was bound to a
/// different PV keeps annotations that name its old driver and node.
pub(super) fn watch_pvcs(
    context: &ControllerContext,
    watches: &mut SharedWatches,
    queue: &WorkQueue,
    needs_work: impl Fn(&PersistentVolumeClaim) -> bool + Send + Sync + 'static,
) {
    // Each node knows the names of its own PVs, so that not every node has to read every PVC.
    let local_pvs = WatchIndex::<()>::default();
    if context.driver.local_node().is_some() {
        let local_pvs = local_pvs.clone();
        let queue = queue.clone();
        watches.pv_listeners.push(Box::new(move |event| {
            let is_new = local_pvs.update(event, |pv| {
                let claim_ref = pv.spec.as_ref()?.claim_ref.as_ref()?;
                claim_ref.uid.is_some().then_some(())
            });
            // The watch of PVCs may have shown the PVC before this PV was known.
            if is_new
                && let Event::Apply(pv) = event
                && let Some(pvc_id) = bound_pvc_id(pv)
            {
                queue.add(pvc_id);
            }
        }));
    }
    let driver = Arc::clone(&context.driver);
    let queue = queue.clone();
    watches.pvc_listeners.push(Box::new(move |event| match event {
        Event::Apply(pvc) | Event::InitApply(pvc) => {
            let may_be_managed = driver.local_node().is_none()
                || driver.owner_of_pvc(pvc) == Some(ObjectOwner::ThisProcess)
                || local_pvs.get(pv_name(pvc)).is_some();
            queue.on_watch_event(pvc, may_be_managed && needs_work(pvc));
        }
        Event::Delete(pvc) => queue.add_or_cancel(ObjectId::from_object(pvc), false),
        Event::Init | Event::InitDone => {}
    }));
}

/// Returns the ID of the PVC that a PV is bound to, or None if the PV is not bound.
pub(super) fn bound_pvc_id(pv: &PersistentVolume) -> Option<ObjectId> {
    let claim_ref = pv.spec.as_ref()?.claim_ref.as_ref()?;
    let is_bound = pv.status.as_ref()?.phase.as_deref() == Some("Bound");
    is_bound.then(|| ObjectId::from(claim_ref))
}

/// Returns the name of a PVC's PV, or an empty string if the PVC names no PV.
pub(super) fn pv_name(pvc: &PersistentVolumeClaim) -> &str {
    pvc.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).unwrap_or_default()
}

/// Reads the PV of a PVC. Returns None unless the PV is bound to this PVC and this process manages
/// the PV.
pub(super) async fn read_managed_pv(
    context: &ControllerContext,
    pvc: &PersistentVolumeClaim,
) -> Result<Option<PersistentVolume>, ReconcileError> {
    let name = pv_name(pvc);
    if name.is_empty() {
        return Ok(None);
    }
    let pv = Api::<PersistentVolume>::all(context.client.clone()).get(name).await?;
    let claim_ref = pv.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    let is_bound_to_pvc = claim_ref.is_some_and(|claim_ref| claim_ref.uid == pvc.metadata.uid);
    let is_managed = context.driver.owner_of_pv(&pv) == ObjectOwner::ThisProcess;
    Ok((is_managed && is_bound_to_pvc).then_some(pv))
}

/// Applies a merge patch to a PV. Fails if the PV was deleted and created again under the same
/// name.
pub(super) async fn patch_pv(
    client: &Client,
    pv: &PersistentVolume,
    mut patch: Value,
) -> Result<(), ReconcileError> {
    patch["metadata"]["uid"] = json!(pv.metadata.uid);
    let pv_api = Api::<PersistentVolume>::all(client.clone());
    let result = pv_api.patch(&pv.name_any(), &Patch::Merge(patch)).await;
    result.map(drop).map_err(ReconcileError::from_write_error)
}

/// Applies a merge patch to the status of a PVC, and returns the updated PVC.
pub(super) async fn patch_pvc_status(
    client: &Client,
    pvc: &PersistentVolumeClaim,
    patch: Value,
) -> Result<PersistentVolumeClaim, ReconcileError> {
    let pvc_api = Api::namespaced(client.clone(), &pvc.namespace().unwrap_or_default());
    let result = pvc_api.patch_status(&pvc.name_any(), &Patch::Merge(patch)).await;
    result.map_err(ReconcileError::from_write_error)
}

/// Writes the result of a driver call into the status of a PVC, and retries after each conflict.
///
/// The result must be saved even if the PVC has changed during the call. Otherwise the status would
/// still show the call as in progress, and the resizer would repeat the call with outdated values.
pub(super) async fn save_call_result(
    client: &Client,
    pvc: &PersistentVolumeClaim,
    build_patch: impl Fn(&PersistentVolumeClaim) -> Value,
) -> Result<(), ReconcileError> {
    let mut result = patch_pvc_status(client, pvc, build_patch(pvc)).await;
    while let Err(ReconcileError::Conflict) = result {
        let current_pvc = ObjectId::from_object(pvc).read_object(client).await?;
        result = patch_pvc_status(client, &current_pvc, build_patch(&current_pvc)).await;
    }
    result.map(drop)
}
