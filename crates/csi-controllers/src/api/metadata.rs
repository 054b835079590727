//! Changes the metadata of objects that others change at the same time.

use std::fmt::Debug;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{ApiResource, DynamicObject, Patch, PatchParams, PostParams};
use kube::core::PartialObjectMeta;
use kube::{Api, Client, Resource, ResourceExt};
use serde_json::json;

use crate::api::error::Error;
use crate::api::key::Key;

/// Sets whether an object has a finalizer.
///
/// Does nothing if the object is gone, or another one has its name now.
pub(crate) async fn set_finalizer<K>(
    objects: &Api<PartialObjectMeta<K>>,
    name: &str,
    uid: Option<&str>,
    finalizer: &str,
    is_wanted: bool,
) -> Result<(), Error>
where
    K: Resource<DynamicType = ()> + Clone + Debug,
{
    loop {
        let Some(mut object) = objects.get_opt(name).await? else { return Ok(()) };
        if object.uid().as_deref() != uid
            || !change_finalizer(&mut object.metadata, finalizer, is_wanted)
        {
            return Ok(());
        }
        // With the version, the API server refuses the patch if the object has changed since.
        let ObjectMeta { resource_version, finalizers, .. } = object.metadata;
        let patch = json!({"metadata": {
            "resourceVersion": resource_version,
            "finalizers": finalizers,
        }});
        if is_written(objects.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await)? {
            return Ok(());
        }
    }
}

/// The same for any change, which says whether it was needed. Writes the whole object: charts allow
/// external-provisioner to update claims and VolumeSnapshots, but not to patch them.
pub(crate) async fn update<K: Resource<DynamicType = ()>>(
    client: &Client,
    key: &Key,
    uid: Option<&str>,
    change: impl Fn(&mut ObjectMeta) -> bool,
) -> Result<(), Error> {
    let kind = ApiResource::erase::<K>(&());
    let objects = Api::<DynamicObject>::namespaced_with(client.clone(), &key.namespace, &kind);
    loop {
        let Some(mut object) = objects.get_opt(&key.name).await? else { return Ok(()) };
        if object.uid().as_deref() != uid || !change(&mut object.metadata) {
            return Ok(());
        }
        if is_written(objects.replace(&key.name, &PostParams::default(), &object).await)? {
            return Ok(());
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
fn is_written<T>(result: kube::Result<T>) -> Result<bool, Error> {
    match result.map_err(Error::from) {
        Ok(_) | Err(Error::Gone) => Ok(true),
        Err(Error::Conflict) => Ok(false),
        Err(error) => Err(error),
    }
}
