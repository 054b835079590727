//! Reads VolumeAttributesClasses as `v1` (since Kubernetes 1.34), or else as `v1beta1`.

use std::collections::BTreeMap;

use csi_identity::ControllerCapability;
use kube::Client;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use serde_json::from_value;

use crate::api::error::ReconcileError;
use crate::api::missing_api::is_missing_api;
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
        return Err(ReconcileError::Unsupported(
            "the driver does not support VolumeAttributesClasses",
        ));
    }
    let Some(class) = read_class(client, name).await? else {
        return Err(format!("VolumeAttributesClass {name} does not exist").into());
    };
    if class.data["driverName"] != *driver.name {
        return Err(format!("VolumeAttributesClass {name} is for another driver").into());
    }
    Ok(from_value(class.data["parameters"].clone()).unwrap_or_default())
}

/// Reads a VolumeAttributesClass in the newest version that the API server serves. The version is
/// not remembered, because the cluster can be upgraded at any time.
async fn read_class(client: &Client, name: &str) -> Result<Option<DynamicObject>, ReconcileError> {
    for version in ["v1", "v1beta1"] {
        let kind = GroupVersionKind::gvk("storage.k8s.io", version, "VolumeAttributesClass");
        let resource = ApiResource::from_gvk_with_plural(&kind, "volumeattributesclasses");
        match Api::<DynamicObject>::all_with(client.clone(), &resource).get_opt(name).await {
            Err(kube::Error::Api(status)) if is_missing_api(&status) => {}
            result => return Ok(result?),
        }
    }
    Err(ReconcileError::MissingApi(
        "the API server does not serve volumeattributesclasses in storage.k8s.io/v1; this API \
         needs Kubernetes 1.34 or later, or 1.31 with storage.k8s.io/v1beta1 enabled"
            .into(),
    ))
}
