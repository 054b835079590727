//! Changes the finalizers and other metadata of objects that other clients change concurrently.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{ApiResource, DynamicObject, Patch};
use kube::core::PartialObjectMeta;
use kube::{Client, Resource, ResourceExt};
use serde_json::json;

use crate::api::error::ReconcileError;
use crate::api::object_id::ObjectId;
use crate::api::objects::{Api, ApiObject};

/// Adds a finalizer to a cluster-scoped object of a built-in kind if `is_wanted` is true, and
/// otherwise removes the finalizer.
///
/// The API server merges the lists of finalizers, so this takes one request and never conflicts
/// with another write.
pub(crate) async fn merge_finalizer<K>(
    client: &Client,
    object: &K,
    finalizer: &str,
    is_wanted: bool,
) -> Result<(), ReconcileError>
where
    K: ApiObject<DynamicType = ()>,
{
    let has_finalizer = object.finalizers().iter().any(|name| name == finalizer);
    if has_finalizer == is_wanted {
        return Ok(());
    }
    let field = if is_wanted { "finalizers" } else { "$deleteFromPrimitiveList/finalizers" };
    let patch = Patch::Strategic(json!({"metadata": {"uid": object.uid(), field: [finalizer]}}));
    let objects = Api::<PartialObjectMeta<K>>::all(client.clone());
    let result = objects.patch(&object.name_any(), &patch).await;
    match result.map_err(ReconcileError::from_write_error) {
        Err(ReconcileError::ObjectDeleted) if is_wanted => Err(ReconcileError::Conflict),
        Ok(_) | Err(ReconcileError::ObjectDeleted) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Adds a finalizer to a custom resource if `is_wanted` is true, and otherwise removes the
/// finalizer. Retries after a conflict.
///
/// Does nothing if the object was deleted, or was replaced by an object with another UID.
pub(crate) async fn set_custom_resource_finalizer<K>(
    objects: &Api<K>,
    name: &str,
    uid: Option<&str>,
    finalizer: &str,
    is_wanted: bool,
) -> Result<(), ReconcileError>
where
    K: ApiObject,
{
    loop {
        let Some(mut object) = objects.get_opt(name).await? else { return Ok(()) };
        if object.uid().as_deref() != uid
            || !change_finalizer(object.meta_mut(), finalizer, is_wanted)
        {
            return Ok(());
        }
        // Because the patch contains the resourceVersion, the API server rejects the patch if the
        // object has changed in the meantime.
        let ObjectMeta { resource_version, finalizers, .. } = object.meta();
        let patch = json!({"metadata": {
            "resourceVersion": resource_version,
            "finalizers": finalizers,
        }});
        if is_write_finished(objects.patch(name, &Patch::Merge(patch)).await)? {
            return Ok(());
        }
    }
}

/// Applies `change` to the metadata of a namespaced object, and retries after a conflict. Returns
/// whether the object was changed.
///
/// `change` returns whether it has modified the metadata. The whole object is written, because Helm
/// charts allow external-provisioner to update PVCs and VolumeSnapshots, but not to patch them.
pub(crate) async fn update_metadata<K: Resource<DynamicType = ()>>(
    client: &Client,
    id: &ObjectId,
    change: impl Fn(&mut ObjectMeta) -> bool,
) -> Result<bool, ReconcileError> {
    let ObjectId { key, uid } = id;
    let kind = ApiResource::erase::<K>(&());
    let objects = Api::<DynamicObject>::namespaced_with(client.clone(), &key.namespace, &kind);
    loop {
        let Some(mut object) = objects.get_opt(&key.name).await? else { return Ok(false) };
        if object.metadata.uid != *uid || !change(&mut object.metadata) {
            return Ok(false);
        }
        if is_write_finished(objects.replace(&key.name, &object).await)? {
            return Ok(true);
        }
    }
}

/// Adds a finalizer to `metadata` if `is_wanted` is true, and otherwise removes the finalizer. This
/// changes only the value in memory. Returns whether the finalizers have changed.
pub(crate) fn change_finalizer(
    metadata: &mut ObjectMeta,
    finalizer: &str,
    is_wanted: bool,
) -> bool {
    let finalizers = metadata.finalizers.get_or_insert_default();
    let has_finalizer = finalizers.iter().any(|name| name == finalizer);
    if has_finalizer == is_wanted {
        return false;
    }
    if is_wanted {
        finalizers.push(finalizer.to_owned());
    } else {
        finalizers.retain(|name| name != finalizer);
    }
    true
}

/// Returns `true` if a write to the API server has succeeded or its object was deleted, and `false`
/// if the write has to be retried after a conflict.
fn is_write_finished<T>(result: kube::Result<T>) -> Result<bool, ReconcileError> {
    match result.map_err(ReconcileError::from_write_error) {
        Ok(_) | Err(ReconcileError::ObjectDeleted) => Ok(true),
        Err(ReconcileError::Conflict) => Ok(false),
        Err(error) => Err(error),
    }
}
