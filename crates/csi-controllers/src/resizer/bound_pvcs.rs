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

/// Adds watch listeners that queue each PVC that needs work and whose PV this process may manage.
///
/// Only the PV shows who manages the volume, because a PVC that was rebound to another PV keeps its
/// old annotations.
pub(super) fn watch_pvcs(
    context: &ControllerContext,
    watches: &mut SharedWatches,
    queue: &WorkQueue,
    needs_work: fn(&PersistentVolumeClaim) -> bool,
) {
    // Not all nodes should read each claim, so each knows the names of its volumes.
    let own = WatchIndex::<()>::default();
    if context.driver.local_node().is_some() {
        let (own, queue) = (own.clone(), queue.clone());
        watches.pv_listeners.push(Box::new(move |event| {
            let is_new = own.update(event, |volume| {
                volume.spec.as_ref()?.claim_ref.as_ref()?.uid.as_ref().and(Some(()))
            });
            // The claim may have come first.
            if let (true, Event::Apply(volume)) = (is_new, event) {
                bound_pvc_id(volume).into_iter().for_each(|claim| queue.add(claim));
            }
        }));
    }
    let (driver, queue) = (Arc::clone(&context.driver), queue.clone());
    watches.pvc_listeners.push(Box::new(move |event| match event {
        Event::Apply(claim) | Event::InitApply(claim) => {
            let may_be_ours = driver.local_node().is_none()
                || driver.owner_of_pvc(claim) == Some(ObjectOwner::ThisProcess)
                || own.get(pv_name(claim)).is_some();
            queue.on_watch_event(claim, may_be_ours && needs_work(claim));
        }
        Event::Delete(claim) => queue.add_or_cancel(ObjectId::from_object(claim), false),
        Event::Init | Event::InitDone => {}
    }));
}

/// Returns the ID of the PVC that a PV is bound to, or None if the PV is not bound.
fn bound_pvc_id(volume: &PersistentVolume) -> Option<ObjectId> {
    let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
    (volume.status.as_ref()?.phase.as_deref() == Some("Bound")).then(|| claim.into())
}

/// Returns the name of a PVC's PV, or an empty string if the PVC names no PV.
fn pv_name(claim: &PersistentVolumeClaim) -> &str {
    claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).unwrap_or_default()
}

/// Reads the PV of a PVC. Returns None unless the PV is bound to this PVC and this process manages
/// the PV.
pub(super) async fn read_managed_pv(
    context: &ControllerContext,
    claim: &PersistentVolumeClaim,
) -> Result<Option<PersistentVolume>, ReconcileError> {
    if pv_name(claim).is_empty() {
        return Ok(None);
    }
    let volume = Api::<PersistentVolume>::all(context.client.clone()).get(pv_name(claim)).await?;
    let bound_to = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    let is_ours = context.driver.owner_of_pv(&volume) == ObjectOwner::ThisProcess
        && bound_to.is_some_and(|it| it.uid == claim.metadata.uid);
    Ok(is_ours.then_some(volume))
}

/// Applies a merge patch to a PV. Fails if another PV with the same name has replaced the PV.
pub(super) async fn patch_pv(
    client: &Client,
    volume: &PersistentVolume,
    mut patch: Value,
) -> Result<(), ReconcileError> {
    patch["metadata"]["uid"] = json!(volume.metadata.uid);
    let volumes = Api::<PersistentVolume>::all(client.clone());
    let saved = volumes.patch(&volume.name_any(), &Patch::Merge(patch)).await;
    saved.map(drop).map_err(ReconcileError::from_write_error)
}

/// Applies a merge patch to the status of a PVC, and returns the updated PVC.
pub(super) async fn patch_pvc_status(
    client: &Client,
    claim: &PersistentVolumeClaim,
    patch: Value,
) -> Result<PersistentVolumeClaim, ReconcileError> {
    let claims = Api::namespaced(client.clone(), &claim.namespace().unwrap_or_default());
    let saved = claims.patch_status(&claim.name_any(), &Patch::Merge(patch)).await;
    saved.map_err(ReconcileError::from_write_error)
}

/// Writes the result of a driver call into the status of a PVC, and retries after each conflict.
///
/// The result must be saved even if the PVC has changed during the call. Otherwise the call would
/// count as still running, and would be repeated although the user now requests something else.
pub(super) async fn save_call_result(
    client: &Client,
    claim: &PersistentVolumeClaim,
    patch: impl Fn(&PersistentVolumeClaim) -> Value,
) -> Result<(), ReconcileError> {
    let mut result = patch_pvc_status(client, claim, patch(claim)).await;
    while let Err(ReconcileError::Conflict) = result {
        let claim = ObjectId::from_object(claim).read_object(client).await?;
        result = patch_pvc_status(client, &claim, patch(&claim)).await;
    }
    result.map(drop)
}
