//! Finds the drivers that may manage migrated in-tree volumes that our controllers do not support.

use serde_json::Value;

use crate::installation::Installation;
use crate::objects::{name, text};
use crate::workload::Workload;

/// The CSI drivers that can manage volumes migrated from an in-tree plugin, where csi-identity does
/// not support that migration.
const UNSUPPORTED_DRIVERS: [&str; 4] = [
    "file.csi.azure.com",
    "cinder.csi.openstack.org",
    "pxd.portworx.com",
    "csi.vsphere.vmware.com",
];
/// The words in an image or container name that indicate a driver whose migrated in-tree volumes
/// csi-identity does not support.
const UNSUPPORTED_DRIVER_WORDS: [&str; 5] =
    ["azurefile", "azure-file", "cinder", "portworx", "vsphere"];
/// The provisioners of the in-tree plugins whose migration csi-identity does not support.
const UNSUPPORTED_PROVISIONERS: [&str; 4] = [
    "kubernetes.io/azure-file",
    "kubernetes.io/cinder",
    "kubernetes.io/portworx-volume",
    "kubernetes.io/vsphere-volume",
];
/// The fields in a PV's `spec` for the in-tree plugins whose migration csi-identity does not support.
const UNSUPPORTED_SOURCES: [&str; 4] = ["azureFile", "cinder", "portworxVolume", "vsphereVolume"];

/// Returns a PV or StorageClass of an in-tree plugin whose migration csi-identity does not support.
pub(super) fn find_in_tree_object<'a>(installation: &Installation<'a>) -> Option<&'a Value> {
    installation.objects.all.iter().find(|object| match text(&object["kind"]) {
        "StorageClass" => UNSUPPORTED_PROVISIONERS.contains(&text(&object["provisioner"])),
        "PersistentVolume" => {
            UNSUPPORTED_SOURCES.iter().any(|source| object["spec"][source].is_object())
        }
        _ => false,
    })
}

/// Returns a message if the driver of a workload may manage migrated in-tree volumes that
/// csi-identity does not support.
///
/// That is the case for Azure File, Cinder, Portworx and vSphere, and if the manifests do not show
/// which driver the workload runs.
pub(super) fn in_tree_volume_risk(
    installation: &Installation<'_>,
    workload: &Workload<'_>,
) -> Option<&'static str> {
    let driver_names = possible_driver_names(installation, workload);
    let has_unsupported_name = UNSUPPORTED_DRIVERS.iter().any(|driver| {
        driver_names.contains(driver) || workload.mentioned_words().contains(*driver)
    });
    let has_unsupported_container = workload.driver_candidates().any(|container| {
        UNSUPPORTED_DRIVER_WORDS
            .into_iter()
            .any(|word| container.image.repository.contains(word) || container.name.contains(word))
    });
    if has_unsupported_name || has_unsupported_container {
        return Some("in-tree volumes of this driver are not supported");
    }
    // An image without a tag does not identify the driver, because all images of an OpenShift
    // release have the same name, and differ only in their digests.
    let has_tagged_image =
        workload.driver_candidates().any(|container| !container.image.tag.is_empty());
    if driver_names.is_empty() && !has_tagged_image {
        return Some(
            "the manifests do not show the driver, and in-tree volumes of Azure File, Cinder, Portworx and \
             vSphere are not supported",
        );
    }
    None
}

/// Returns the name of the workload's driver. If that driver is unknown, the result has the names
/// from all CSIDrivers and StorageClasses in the input.
fn possible_driver_names<'a>(
    installation: &'a Installation<'a>,
    workload: &Workload<'_>,
) -> Vec<&'a str> {
    let driver_name = installation.driver_of(workload).name;
    if !driver_name.is_empty() {
        return vec![driver_name];
    }
    let objects = &installation.objects;
    let provisioners = objects.of_kind("StorageClass").map(|class| text(&class["provisioner"]));
    objects.of_kind("CSIDriver").map(name).chain(provisioners).collect()
}
