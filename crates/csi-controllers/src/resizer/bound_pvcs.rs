//! Reads and patches the bound PVCs of this driver and their PVs, for the resizer.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::api::Patch;
use kube::{Client, ResourceExt};
use serde_json::{Value, json};

use crate::api::error::ReconcileError;
use crate::api::object_id::ObjectId;
use crate::api::objects::Api;
use crate::runtime::context::ControllerContext;
use crate::runtime::managed_pvcs::pv_name;
use crate::volumes::ownership::ObjectOwner;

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
