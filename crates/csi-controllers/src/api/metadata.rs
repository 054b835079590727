//! Changes the metadata of objects that others change at the same time.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{ApiResource, DynamicObject, Patch};
use kube::core::PartialObjectMeta;
use kube::{Client, Resource, ResourceExt};
use serde_json::json;

use crate::api::error::ReconcileError;
use crate::api::object_id::ObjectId;
use crate::api::objects::{Api, ApiObject};

/// Sets whether an object of a built-in kind has a finalizer. The API server merges the lists, so this
/// takes one request and has no conflicts.
pub(crate) async fn merge_finalizer<K>(
    client: &Client,
    object: &K,
    finalizer: &str,
    is_wanted: bool,
) -> Result<(), ReconcileError>
where
    K: ApiObject<DynamicType = ()>,
{
    if object.finalizers().iter().any(|it| it == finalizer) == is_wanted {
        return Ok(());
    }
    let field = if is_wanted { "finalizers" } else { "$deleteFromPrimitiveList/finalizers" };
    let patch = Patch::Strategic(json!({"metadata": {"uid": object.uid(), field: [finalizer]}}));
    let objects = Api::<PartialObjectMeta<K>>::all(client.clone());
    match objects.patch(&object.name_any(), &patch).await.map_err(ReconcileError::from_write_error)
    {
        Err(ReconcileError::ObjectDeleted) if is_wanted => Err(ReconcileError::Conflict),
        Ok(_) | Err(ReconcileError::ObjectDeleted) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Sets whether a custom resource has a finalizer.
///
/// Does nothing if the object is gone, or another one has its name now.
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
        // With the version, the API server refuses the patch if the object has changed since.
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

/// The same for any change, which says whether it was needed. Writes the whole object: charts allow
/// external-provisioner to update claims and VolumeSnapshots, but not to patch them.
///
/// Returns whether it has changed the object.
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

/// Adds or removes a finalizer. Returns whether that was needed.
pub(crate) fn change_finalizer(
    metadata: &mut ObjectMeta,
    finalizer: &str,
    is_wanted: bool,
) -> bool {
    let finalizers = metadata.finalizers.get_or_insert_default();
    let is_there = finalizers.iter().any(|it| it == finalizer);
    if is_wanted {
        finalizers.extend((!is_there).then(|| finalizer.to_owned()));
    } else {
        finalizers.retain(|it| it != finalizer);
    }
    is_there != is_wanted
}

/// False if somebody else was faster.
fn is_write_finished<T>(result: kube::Result<T>) -> Result<bool, ReconcileError> {
    match result.map_err(ReconcileError::from_write_error) {
        Ok(_) | Err(ReconcileError::ObjectDeleted) => Ok(true),
        Err(ReconcileError::Conflict) => Ok(false),
        Err(error) => Err(error),
    }
}
