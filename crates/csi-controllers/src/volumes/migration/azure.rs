//! Translates in-tree PVs and StorageClasses of Azure Disk.
//!
//! The node affinity of a PV is not changed in either direction.

use k8s_openapi::api::core::v1::{
    AzureDiskVolumeSource, CSIPersistentVolumeSource, PersistentVolumeSpec,
};
use k8s_openapi::api::storage::v1::StorageClass;

use super::zones;

/// The topology key under which the Azure Disk CSI driver reports the zone.
const ZONE_KEY: &str = "topology.disk.csi.azure.com/zone";
/// The only value of `azureDisk.kind` for which an in-tree PV can be translated to CSI.
const MANAGED_DISK_KIND: &str = "Managed";

/// Translates the zones of an in-tree Azure Disk StorageClass for the CSI driver.
pub(super) fn storage_class_to_csi(class: &mut StorageClass) -> Result<(), String> {
    zones::storage_class_to_csi(class, ZONE_KEY)?;
    for requirement in zones::allowed_topology_requirements(class) {
        if requirement.key != ZONE_KEY {
            continue;
        }
        for zone in &mut requirement.values {
            // A bare number is the fault domain of a node outside any zone. The driver reports an
            // empty zone for such a node.
            if zone.bytes().all(|byte| byte.is_ascii_digit()) {
                zone.clear();
            }
        }
    }
    Ok(())
}

/// Removes `azureDisk` from a PV's spec, and returns the equivalent value for `spec.csi`.
pub(super) fn take_as_csi_source(
    spec: &mut PersistentVolumeSpec,
) -> Result<CSIPersistentVolumeSource, String> {
    let disk = spec.azure_disk.take().ok_or("expected a volume with azureDisk")?;
    if let Some(kind) = disk.kind.filter(|kind| !kind.eq_ignore_ascii_case(MANAGED_DISK_KIND)) {
        return Err(format!("expected an Azure disk of kind {MANAGED_DISK_KIND}, got {kind:?}"));
    }
    let optional_attributes = [
        ("kind", Some(MANAGED_DISK_KIND.into())),
        ("cachingmode", disk.caching_mode),
        ("fstype", disk.fs_type.clone()),
    ];
    let attributes =
        optional_attributes.into_iter().filter_map(|(key, value)| Some((key.into(), value?)));
    Ok(CSIPersistentVolumeSource {
        volume_handle: disk.disk_uri,
        // Unlike a CSI source, an Azure source can be stored with an empty filesystem type.
        fs_type: disk.fs_type.filter(|fs_type| !fs_type.is_empty()),
        read_only: disk.read_only,
        volume_attributes: Some(attributes.collect()),
        ..Default::default()
    })
}

/// Converts a CSI volume source into `azureDisk` in a PV's spec.
pub(super) fn set_in_tree_source(
    spec: &mut PersistentVolumeSpec,
    source: CSIPersistentVolumeSource,
) -> Result<(), String> {
    let uri = source.volume_handle;
    let Some(disk_name) = disk_name_from_uri(&uri) else {
        return Err(format!("expected the URI of an Azure disk, got {uri:?}"));
    };
    let attributes = source.volume_attributes.unwrap_or_default();
    let find_attribute = |name: &str| {
        let entry = attributes
            .iter()
            .find(|(key, value)| key.eq_ignore_ascii_case(name) && !value.is_empty());
        entry.map(|(_, value)| value.clone())
    };
    spec.azure_disk = Some(AzureDiskVolumeSource {
        disk_name: disk_name.into(),
        disk_uri: uri,
        kind: Some(MANAGED_DISK_KIND.into()),
        caching_mode: find_attribute("cachingmode"),
        // The field is set even if it is empty, because the API server would fill in ext4.
        fs_type: Some(find_attribute("fstype").or(source.fs_type).unwrap_or_default()),
        read_only: Some(source.read_only.unwrap_or(false)),
    });
    Ok(())
}

/// Extracts the name of an Azure disk from its URI, which is either the URL of a blob or the
/// resource ID of a managed disk. Returns None for any other URI.
fn disk_name_from_uri(uri: &str) -> Option<&str> {
    let is_blob_url = uri.get(..4).is_some_and(|scheme| scheme.eq_ignore_ascii_case("http"));
    let [first_marker, second_marker, last_marker] = if is_blob_url {
        ["http", "://", "/vhds/"]
    } else {
        ["/subscriptions/", "/resourceGroups/", "/providers/Microsoft.Compute/disks/"]
    };
    let (_, rest) = uri.split_once(first_marker)?;
    let (_, rest) = rest.split_once(second_marker)?;
    let (_, name) = rest.rsplit_once(last_marker)?;
    (!name.is_empty()).then_some(name)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn a_uri_that_is_not_an_azure_disk_gives_no_disk_name() {
        for uri in [
            "disk",
            "https://blob.example/vhds/",
            "/subscriptions/s/providers/Microsoft.Compute/disks/d",
            "/subscriptions/s/resourceGroups/g/providers/Microsoft.Compute/snapshots/d",
        ] {
            assert_eq!(disk_name_from_uri(uri), None, "{uri}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn the_name_of_an_azure_disk_is_extracted_from_a_managed_disk_id_or_from_a_blob_url(account in "[^/]{1,9}", name in "[^/]{1,20}") {
            let managed = format!("/subscriptions/s/resourceGroups/{account}/providers/Microsoft.Compute/disks/{name}");
            for uri in [managed, format!("https://{account}/vhds/{name}")] {
                prop_assert_eq!(disk_name_from_uri(&uri), Some(name.as_str()));
            }
        }

        #[test]
        fn the_azure_disk_name_extracted_from_a_uri_is_always_a_non_empty_suffix_of_the_uri(uri in "(http://)?(/vhds/|.){0,6}") {
            prop_assert!(disk_name_from_uri(&uri).is_none_or(|name| !name.is_empty() && uri.ends_with(name)));
        }
    }
}
