//! Reads VolumeAttributesClasses, which Kubernetes has had since 1.34.

use std::collections::BTreeMap;

use csi_identity::ControllerCapability;
use kube::Client;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use serde_json::from_value;

use crate::api::error::ReconcileError;
use crate::api::objects::Api;
use crate::volumes::driver_info::DriverInfo;

/// Reads a VolumeAttributesClass, and returns its parameters for the driver.
///
/// Fails if the driver cannot modify volumes, or if the class is missing or for another driver.
pub(crate) async fn read_attributes_class_parameters(
    client: &Client,
    driver: &DriverInfo,
    name: &str,
) -> Result<BTreeMap<String, String>, ReconcileError> {
    if !driver.has_capability(ControllerCapability::ModifyVolume) {
        return Err("the driver does not support VolumeAttributesClasses".into());
    }
    let kind = GroupVersionKind::gvk("storage.k8s.io", "v1", "VolumeAttributesClass");
    let resource = ApiResource::from_gvk_with_plural(&kind, "volumeattributesclasses");
    let class_api = Api::<DynamicObject>::all_with(client.clone(), &resource);
    let Some(class) = class_api.get_opt(name).await? else {
        return Err(format!("VolumeAttributesClass {name} does not exist").into());
    };
    if class.data["driverName"] != *driver.name {
        return Err(format!("VolumeAttributesClass {name} is for another driver").into());
    }
    Ok(from_value(class.data["parameters"].clone()).unwrap_or_default())
}
