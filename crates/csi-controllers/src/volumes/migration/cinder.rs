//! Translates in-tree PVs and StorageClasses of OpenStack Cinder.

use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, CinderPersistentVolumeSource, PersistentVolumeSpec,
};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::zones;

/// The topology key under which the Cinder CSI driver reports the zone.
const ZONE_KEY: &str = "topology.cinder.csi.openstack.org/zone";

/// Translates the allowed topologies of an in-tree Cinder StorageClass for the CSI driver.
pub(super) fn storage_class_to_csi(class: &mut StorageClass) {
    zones::allowed_topologies_to_csi(class, ZONE_KEY);
}

/// Removes `cinder` from a PV's spec, and returns the equivalent value for `spec.csi`. Also changes
/// the PV's node affinity to use the CSI driver's zone key.
pub(super) fn take_as_csi_source(
    metadata: &ObjectMeta,
    spec: &mut PersistentVolumeSpec,
) -> Result<CSIPersistentVolumeSource, String> {
    let disk = spec.cinder.take().ok_or("expected a volume with cinder")?;
    zones::pv_zones_to_csi(metadata, spec, ZONE_KEY);
    Ok(CSIPersistentVolumeSource {
        volume_handle: disk.volume_id,
        fs_type: disk.fs_type,
        read_only: disk.read_only,
        ..Default::default()
    })
}

/// Converts a CSI volume source into `cinder` in a PV's spec. Also puts the well-known zone key
/// into the PV's labels and node affinity. The name of a Cinder zone does not show its region.
pub(super) fn set_in_tree_source(
    metadata: &mut ObjectMeta,
    spec: &mut PersistentVolumeSpec,
    source: CSIPersistentVolumeSource,
) {
    spec.cinder = Some(CinderPersistentVolumeSource {
        volume_id: source.volume_handle,
        fs_type: source.fs_type,
        read_only: source.read_only,
        secret_ref: None,
    });
    zones::pv_zones_from_csi(metadata, spec, ZONE_KEY);
}
