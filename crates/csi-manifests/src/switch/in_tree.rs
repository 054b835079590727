//! Finds the drivers that may manage migrated in-tree volumes that our controllers do not support.

use crate::installation::Installation;
use crate::objects::{name, text};
use crate::workload::Workload;

/// The CSI drivers whose migrated in-tree volumes our controllers cannot translate.
const UNSUPPORTED_DRIVERS: [&str; 4] = [
    "file.csi.azure.com",
    "cinder.csi.openstack.org",
    "pxd.portworx.com",
    "csi.vsphere.vmware.com",
];
/// The words in an image or container name that indicate one of the [`UNSUPPORTED_DRIVERS`].
const UNSUPPORTED_DRIVER_WORDS: [&str; 5] =
    ["azurefile", "azure-file", "cinder", "portworx", "vsphere"];

/// Returns a message if the driver of a workload may manage unsupported in-tree volumes.
///
/// That is the case for the [`UNSUPPORTED_DRIVERS`], and if the input does not show the driver.
pub(super) fn in_tree_volume_risk(
    installation: &Installation<'_>,
    workload: &Workload<'_>,
) -> Option<&'static str> {
    let names = possible_driver_names(installation, workload);
    let has_name = UNSUPPORTED_DRIVERS
        .iter()
        .any(|driver| names.contains(driver) || workload.mentioned().contains(*driver));
    let has_image = workload.drivers().any(|driver| {
        let is_in_names =
            |word| driver.image.repository.contains(word) || driver.name.contains(word);
        UNSUPPORTED_DRIVER_WORDS.into_iter().any(is_in_names)
    });
    if has_name || has_image {
        return Some("in-tree volumes of this driver are not supported");
    }
    // The images of an OpenShift release have one name, and differ only in their digests.
    let has_named_image = workload.drivers().any(|driver| !driver.image.tag.is_empty());
    (names.is_empty() && !has_named_image).then_some(
        "the manifests do not show the driver, and in-tree volumes of Azure File, Cinder, Portworx and \
         vSphere are not supported",
    )
}

/// Returns the name of the workload's driver. If that driver is unknown, the result has the names
/// from all CSIDrivers and StorageClasses in the input.
fn possible_driver_names<'a>(
    installation: &'a Installation<'a>,
    workload: &Workload<'_>,
) -> Vec<&'a str> {
    let owner = installation.driver_of(workload).name;
    if !owner.is_empty() {
        return vec![owner];
    }
    let objects = &installation.objects;
    let of_classes = objects.of_kind("StorageClass").map(|class| text(&class["provisioner"]));
    objects.of_kind("CSIDriver").map(name).chain(of_classes).collect()
}
