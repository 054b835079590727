//! Finds the owner for the CSIStorageCapacity objects, so that Kubernetes deletes them with it.

use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::{Client, ResourceExt};
use tokio::time::sleep;

use crate::api::error::ReconcileError;
use crate::api::objects::Api;
use crate::config::resolved::ResolvedConfig;

/// The delay between attempts to find the owner object for the CSIStorageCapacity objects, while
/// the API server is unavailable.
const API_SERVER_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the owner reference for the CSIStorageCapacity objects, or None if they get no owner.
///
/// `config.capacity_owner_level` selects the owner: 0 is the driver's pod, 1 is the pod's
/// StatefulSet or ReplicaSet, and 2 is the Deployment. The default is the driver's pod, if its UID
/// is known.
pub(super) async fn find_owner(
    client: &Client,
    namespace: &str,
    config: &ResolvedConfig,
) -> Option<OwnerReference> {
    let pod = pod_reference(config);
    let Some(levels) = config.capacity_owner_level else {
        return pod.filter(|pod| !pod.uid.is_empty());
    };
    let Some(pod) = pod else {
        tracing::warn!("the CSIStorageCapacity objects get no owner: $POD_NAME is not set");
        return None;
    };
    loop {
        let result = find_ancestor(client, namespace, pod.clone(), levels).await;
        match result.map_err(ReconcileError::from) {
            Ok(owner) => return owner,
            Err(ReconcileError::ApiServerUnavailable(_)) => sleep(API_SERVER_RETRY_INTERVAL).await,
            Err(error) => {
                tracing::warn!("cannot find the owner for the CSIStorageCapacity objects: {error}");
                return None;
            }
        }
    }
}

/// Returns an owner reference to the driver's pod, or None if the pod's name is not configured.
///
/// The UID in the reference is empty if the pod's UID is not configured.
fn pod_reference(config: &ResolvedConfig) -> Option<OwnerReference> {
    Some(OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Pod".to_owned(),
        name: config.pod_name.clone()?,
        uid: config.pod_uid.clone().unwrap_or_default(),
        controller: Some(true),
        block_owner_deletion: None,
    })
}

/// Follows the owner references with `controller: true` upwards from an object, and returns the
/// owner that is `levels` steps above the object. Returns None if the chain of owners ends earlier.
async fn find_ancestor(
    client: &Client,
    namespace: &str,
    mut reference: OwnerReference,
    levels: u32,
) -> kube::Result<Option<OwnerReference>> {
    if levels == 0 {
        reference.uid =
            read_referenced_object(client, namespace, &reference).await?.uid().unwrap_or_default();
    }
    for _ in 0..levels {
        let object = read_referenced_object(client, namespace, &reference).await?;
        let controller =
            object.owner_references().iter().find(|owner| owner.controller == Some(true));
        let Some(controller) = controller.cloned() else { return Ok(None) };
        reference = OwnerReference { block_owner_deletion: None, ..controller };
    }
    Ok(Some(reference))
}

/// Reads the object that an owner reference points to.
async fn read_referenced_object(
    client: &Client,
    namespace: &str,
    reference: &OwnerReference,
) -> kube::Result<DynamicObject> {
    let OwnerReference { api_version, kind, name, .. } = reference;
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, kind));
    Api::<DynamicObject>::namespaced_with(client.clone(), namespace, &resource).get(name).await
}
