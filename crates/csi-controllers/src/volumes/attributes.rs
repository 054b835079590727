//! VolumeAttributesClasses, which Kubernetes has since 1.34.

use std::collections::BTreeMap;

use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::{Api, Client};
use serde_json::from_value;

use crate::api::error::Error;
use crate::volumes::driver::Driver;

/// What a class means for the driver, or why it cannot be used.
pub(crate) async fn parameters(
    client: &Client,
    driver: &Driver,
    name: &str,
) -> Result<Result<BTreeMap<String, String>, String>, Error> {
    let kind = GroupVersionKind::gvk("storage.k8s.io", "v1", "VolumeAttributesClass");
    let kind = ApiResource::from_gvk_with_plural(&kind, "volumeattributesclasses");
    let classes = Api::<DynamicObject>::all_with(client.clone(), &kind);
    let Some(class) = classes.get_opt(name).await? else {
        return Ok(Err(format!("VolumeAttributesClass {name} does not exist")));
    };
    if class.data["driverName"] != *driver.name {
        return Ok(Err(format!("VolumeAttributesClass {name} is for another driver")));
    }
    Ok(Ok(from_value(class.data["parameters"].clone()).unwrap_or_default()))
}
