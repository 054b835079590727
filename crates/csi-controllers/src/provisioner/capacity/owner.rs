//! What CSIStorageCapacities belong to, so that Kubernetes deletes them together with it.

use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::{Api, Client, ResourceExt};
use tokio::time::sleep;

use crate::api::error::Error;

const PAUSE: Duration = Duration::from_secs(2);

/// Finds the object that is some levels above a pod: 1 for its StatefulSet or ReplicaSet, 2 for the
/// Deployment. Without a number, it is the pod, if its UID is known.
pub(super) async fn find(
    client: &Client,
    pod: Option<OwnerReference>,
    levels: Option<u32>,
) -> Option<OwnerReference> {
    let Some(levels) = levels else { return pod.filter(|pod| !pod.uid.is_empty()) };
    let pod = pod?;
    loop {
        match climb(client, pod.clone(), levels).await.map_err(Error::from) {
            Ok(owner) => return owner,
            Err(Error::Unreachable(_)) => sleep(PAUSE).await,
            Err(error) => {
                tracing::warn!("cannot find out what the CSIStorageCapacities belong to: {error}");
                return None;
            }
        }
    }
}

async fn climb(
    client: &Client,
    mut owner: OwnerReference,
    levels: u32,
) -> kube::Result<Option<OwnerReference>> {
    if levels == 0 {
        owner.uid = get(client, &owner).await?.uid().unwrap_or_default();
    }
    for _ in 0..levels {
        let object = get(client, &owner).await?;
        let controller = object.owner_references().iter().find(|it| it.controller == Some(true));
        let Some(controller) = controller.cloned() else { return Ok(None) };
        owner = OwnerReference { block_owner_deletion: None, ..controller };
    }
    Ok(Some(owner))
}

async fn get(client: &Client, owner: &OwnerReference) -> kube::Result<DynamicObject> {
    let (group, version) = owner.api_version.split_once('/').unwrap_or(("", &owner.api_version));
    let kind = ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, &owner.kind));
    Api::<DynamicObject>::default_namespaced_with(client.clone(), &kind).get(&owner.name).await
}
