//! Checks whether a volume has space to grow, for drivers that leave the expansion to the kubelet.

use csi_identity::ControllerCapability;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::api::ListParams;
use kube::{Client, ResourceExt};

use super::pvc_status::{
    PRE_RESIZE_CAPACITY_ANNOTATION, actual_size, has_reached_pv_capacity, pv_capacity,
};
use crate::api::error::ReconcileError;
use crate::api::object_id::ObjectId;
use crate::api::objects::Api;
use crate::api::quantity::{bytes_to_quantity, quantity_to_bytes};
use crate::runtime::context::ControllerContext;

/// Returns the reason why the kubelet cannot expand a volume to `size`, or None if no obstacle is
/// known.
///
/// The free space is checked only for local volumes. Space that is reserved for other pending
/// expansions on the node does not count as free.
pub(super) async fn why_volume_cannot_grow(
    context: &ControllerContext,
    pvc: &PersistentVolumeClaim,
    pv: &PersistentVolume,
    size: &Quantity,
) -> Result<Option<String>, ReconcileError> {
    let ControllerContext { client, driver, .. } = context;
    let Some(node) = driver.local_node() else { return Ok(None) };
    if !driver.has_capability(ControllerCapability::GetCapacity) {
        return Ok(None);
    }
    let query = ListParams::default().labels(&driver.ownership_selector());
    let local_pvs = Api::<PersistentVolume>::all(client.clone()).list(&query).await?.items;
    // The volume may be in another location than new volumes of its StorageClass, for example after
    // a pool was renamed. The kubelet will find out whether the volume can grow.
    let Some(mut free_bytes) = free_bytes_of_class(context, pv).await? else { return Ok(None) };
    for other_pv in local_pvs.iter().filter(|other_pv| other_pv.metadata.uid != pv.metadata.uid) {
        let reserved = reserved_bytes(client, other_pv).await?;
        // An expansion that was not checked can have any size, and may never finish.
        if reserved > 0 && free_bytes_of_class(context, other_pv).await?.is_some() {
            free_bytes -= reserved;
        }
    }
    let actual_bytes = actual_size(pvc).and_then(quantity_to_bytes).unwrap_or_default();
    let needed_bytes = quantity_to_bytes(size).unwrap_or(i64::MAX) - actual_bytes;
    if needed_bytes <= free_bytes {
        return Ok(None);
    }
    let needed = bytes_to_quantity(needed_bytes).0;
    // The message shows the free space rounded down to whole MiB.
    let free = bytes_to_quantity(free_bytes.max(0) >> 20 << 20).0;
    Ok(Some(format!("{needed} more needed, but only {free} free on {}", node.name)))
}

/// Returns the size of the largest new volume in the StorageClass of `pv`, or None if the driver
/// names a reason why this node takes no volume of that class.
async fn free_bytes_of_class(
    context: &ControllerContext,
    pv: &PersistentVolume,
) -> Result<Option<i64>, ReconcileError> {
    let ControllerContext { client, driver, driver_client, .. } = context;
    let class = match pv.spec.as_ref().and_then(|spec| spec.storage_class_name.as_ref()) {
        Some(name) if !name.is_empty() => {
            Api::<StorageClass>::all(client.clone()).get_opt(name).await?
        }
        _ => None,
    };
    let capacity = driver_client
        .get_class_capacity(&class.unwrap_or_default(), driver.local_topology())
        .await?;
    Ok(capacity.no_capacity_reason.is_none().then(|| capacity.max_volume_size()))
}

/// Returns the number of bytes by which the kubelet still has to expand a volume whose PV already
/// shows the new size. Returns 0 if no expansion is pending.
async fn reserved_bytes(client: &Client, pv: &PersistentVolume) -> Result<i64, ReconcileError> {
    let Some(old_size) = pv.annotations().get(PRE_RESIZE_CAPACITY_ANNOTATION) else { return Ok(0) };
    let Some(old_bytes) = quantity_to_bytes(&Quantity(old_size.clone())) else { return Ok(0) };
    let Some(new_bytes) = pv_capacity(pv).and_then(quantity_to_bytes) else { return Ok(0) };
    let Some(claim_ref) = pv.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()) else {
        return Ok(0);
    };
    match ObjectId::from(claim_ref).read_object(client).await {
        Ok(pvc) if !has_reached_pv_capacity(&pvc, pv) => Ok((new_bytes - old_bytes).max(0)),
        Ok(_) | Err(ReconcileError::ObjectDeleted) => Ok(0),
        Err(error) => Err(error),
    }
}
