//! Checks whether a volume has space to grow, for drivers that leave the expansion to the kubelet.

use csi_identity::{ControllerCapability, NodeCapability};
use csi_proto::csi::v1::NodeGetCapabilitiesRequest;
use csi_proto::csi::v1::node_service_capability::Type;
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

/// Returns the reason why the kubelet cannot expand a volume to `size`, or None if it may succeed.
///
/// The free space is checked only for local volumes. Space that is reserved for other pending
/// expansions on the node does not count as free.
pub(super) async fn why_volume_cannot_grow(
    context: &ControllerContext,
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
    size: &Quantity,
) -> Result<Option<String>, ReconcileError> {
    let ControllerContext { client, driver, driver_client, .. } = context;
    let request = NodeGetCapabilitiesRequest {};
    let answer = driver_client.call(driver_client.node().node_get_capabilities(request)).await?;
    let mut all = answer.capabilities.iter().filter_map(|capability| capability.r#type);
    if !all.any(|Type::Rpc(rpc)| rpc.r#type() == NodeCapability::ExpandVolume) {
        return Ok(Some("the driver cannot expand volumes".to_owned()));
    }
    let Some(node) =
        driver.local_node().filter(|_| driver.has_capability(ControllerCapability::GetCapacity))
    else {
        return Ok(None);
    };
    let class = match volume.spec.as_ref().and_then(|spec| spec.storage_class_name.as_ref()) {
        Some(name) if !name.is_empty() => {
            Api::<StorageClass>::all(client.clone()).get_opt(name).await?
        }
        _ => None,
    };
    let labels = ListParams::default().labels(&driver.ownership_selector());
    let volumes = Api::<PersistentVolume>::all(client.clone()).list(&labels).await?.items;
    let answer = driver_client
        .get_class_capacity(&class.unwrap_or_default(), driver.local_topology())
        .await?;
    // The volume may be elsewhere than new ones of its class, as in a renamed pool. The kubelet finds out.
    if answer.no_capacity_reason.is_some() {
        return Ok(None);
    }
    let mut free = answer.max_volume_size();
    for other in volumes.iter().filter(|it| it.metadata.uid != volume.metadata.uid) {
        free -= reserved_bytes(client, other).await?;
    }
    let actual = actual_size(claim).and_then(quantity_to_bytes).unwrap_or_default();
    let needed = quantity_to_bytes(size).unwrap_or(i64::MAX) - actual;
    if needed <= free {
        return Ok(None);
    }
    let [needed, free] = [needed, free.max(0) >> 20 << 20].map(|bytes| bytes_to_quantity(bytes).0);
    Ok(Some(format!("{needed} more needed, but only {free} free on {}", node.name)))
}

/// Returns the number of bytes by which a volume will still grow, because its PV already has a new
/// size and the kubelet has not expanded the volume yet.
async fn reserved_bytes(client: &Client, volume: &PersistentVolume) -> Result<i64, ReconcileError> {
    let old = volume
        .annotations()
        .get(PRE_RESIZE_CAPACITY_ANNOTATION)
        .and_then(|size| quantity_to_bytes(&Quantity(size.clone())));
    let new = pv_capacity(volume).and_then(quantity_to_bytes);
    let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    let (Some(old), Some(new), Some(claim)) = (old, new, claim) else { return Ok(0) };
    match ObjectId::from(claim).read_object(client).await {
        Ok(claim) if !has_reached_pv_capacity(&claim, volume) => Ok((new - old).max(0)),
        Ok(_) | Err(ReconcileError::ObjectDeleted) => Ok(0),
        Err(error) => Err(error),
    }
}
