//! Translates in-tree PVs and StorageClasses of vSphere.
//!
//! An in-tree PV has the path of its disk, and not the ID that CreateVolume has returned. The CSI
//! driver accepts that path as a volume ID.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, PersistentVolumeSpec, VsphereVirtualDiskVolumeSource,
};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::zones::{self, TopologyLabelKeys};

const DRIVER_KEYS: TopologyLabelKeys = TopologyLabelKeys {
    zone: "topology.csi.vmware.com/zone",
    region: "topology.csi.vmware.com/region",
};
/// The StorageClass parameter and volume attribute that names the storage policy.
const POLICY_KEY: &str = "storagepolicyname";
/// The volume attribute in which the driver returns the path of a new disk.
const PATH_ATTRIBUTE: &str = "initialvolumefilepath";
/// The in-tree parameters that the CSI driver accepts only with the suffix `-migrationparam`.
const SUFFIXED_PARAMETERS: [&str; 8] = [
    "cachereservation",
    "datastore",
    "diskformat",
    "diskstripes",
    "forceprovisioning",
    "hostfailurestotolerate",
    "iopslimit",
    "objectspacereservation",
];

/// Translates the parameters and allowed topologies of an in-tree vSphere StorageClass for the CSI
/// driver. Any parameter that the in-tree plugin did not have is dropped with a warning.
pub(super) fn storage_class_to_csi(class: &mut StorageClass) {
    // This parameter makes the driver return the path of the new disk.
    let mut parameters = BTreeMap::from([("csimigration".to_owned(), "true".to_owned())]);
    for (parameter, value) in class.parameters.take().unwrap_or_default() {
        let key = parameter.to_ascii_lowercase();
        if SUFFIXED_PARAMETERS.contains(&key.as_str()) {
            parameters.insert(format!("{key}-migrationparam"), value);
        } else if key == POLICY_KEY || key == "fstype" {
            parameters.insert(key, value);
        } else {
            tracing::warn!(
                class = class.metadata.name,
                parameter,
                "ignoring an unknown parameter of an in-tree StorageClass"
            );
        }
    }
    class.parameters = Some(parameters);
    zones::allowed_topologies_to_csi(class, DRIVER_KEYS.zone);
}

/// Removes `vsphereVolume` from a PV's spec, and returns the equivalent value for `spec.csi`. Also
/// changes the PV's node affinity to use the CSI driver's zone and region keys.
pub(super) fn take_as_csi_source(
    metadata: &ObjectMeta,
    spec: &mut PersistentVolumeSpec,
) -> Result<CSIPersistentVolumeSource, String> {
    let disk = spec.vsphere_volume.take().ok_or("expected a volume with vsphereVolume")?;
    let keys = zones::label_keys_in_use(metadata, zones::node_selector_terms(spec));
    for (key, driver_key) in [(keys.zone, DRIVER_KEYS.zone), (keys.region, DRIVER_KEYS.region)] {
        zones::affinity_key_to_csi(spec, key, driver_key, zones::label_value(metadata, key));
    }
    let policy = disk.storage_policy_name.filter(|name| !name.is_empty());
    Ok(CSIPersistentVolumeSource {
        volume_handle: disk.volume_path,
        fs_type: disk.fs_type,
        volume_attributes: policy.map(|name| [(POLICY_KEY.into(), name)].into()),
        ..Default::default()
    })
}

/// Converts a CSI volume source into `vsphereVolume` in a PV's spec. Also puts the well-known keys
/// into the PV's node affinity, and labels the PV with its first zone and region.
pub(super) fn set_in_tree_source(
    metadata: &mut ObjectMeta,
    spec: &mut PersistentVolumeSpec,
    source: CSIPersistentVolumeSource,
) -> Result<(), String> {
    let path = source.volume_attributes.unwrap_or_default().remove(PATH_ATTRIBUTE);
    let Some(volume_path) = path.filter(|path| !path.is_empty()) else {
        return Err(format!("the driver returned no {PATH_ATTRIBUTE}, which an in-tree PV needs"));
    };
    spec.vsphere_volume = Some(VsphereVirtualDiskVolumeSource {
        volume_path,
        fs_type: source.fs_type,
        ..Default::default()
    });
    let terms = zones::node_selector_terms(spec);
    let keys = zones::label_keys_in_use(metadata, terms);
    for (key, driver_key) in [(keys.zone, DRIVER_KEYS.zone), (keys.region, DRIVER_KEYS.region)] {
        zones::rename_key(terms, driver_key, key);
        if let Some(first_value) = zones::values_of_key(terms, key).first() {
            zones::add_label(metadata, key, first_value);
        }
    }
    Ok(())
}
