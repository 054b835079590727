//! Translates in-tree PVs and StorageClasses of GCE Persistent Disk.

use std::fmt;

use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, GCEPersistentDiskVolumeSource, PersistentVolumeSpec,
};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::zones;

/// The topology key under which the GCE Persistent Disk CSI driver reports the zone.
const ZONE_KEY: &str = "topology.gke.io/zone";
/// The placeholder for an unknown project or location in a volume handle. The driver looks up the
/// real value.
const UNSPECIFIED: &str = "UNSPECIFIED";

/// Translates the zones of an in-tree GCE StorageClass for the CSI driver.
pub(super) fn storage_class_to_csi(class: &mut StorageClass) -> Result<(), String> {
    zones::storage_class_to_csi(class, ZONE_KEY)
}

/// Removes `gcePersistentDisk` from a PV's spec, and returns the equivalent value for `spec.csi`.
/// The PV's node affinity and access modes get the form that the CSI driver expects.
pub(super) fn take_as_csi_source(
    metadata: &ObjectMeta,
    spec: &mut PersistentVolumeSpec,
) -> Result<CSIPersistentVolumeSource, String> {
    let disk = spec.gce_persistent_disk.take().ok_or("expected a volume with gcePersistentDisk")?;
    zones::pv_zones_to_csi(metadata, spec, ZONE_KEY);
    // The plugin accepted any list of access modes, so old PVs have lists that the driver rejects.
    if let Some(modes) = &mut spec.access_modes {
        let has_mode = |mode: &str| modes.iter().any(|pv_mode| pv_mode == mode);
        let is_read_only =
            has_mode("ReadOnlyMany") && !has_mode("ReadWriteOnce") && !has_mode("ReadWriteMany");
        let mode = if is_read_only { "ReadOnlyMany" } else { "ReadWriteOnce" };
        *modes = vec![mode.into()];
    }
    let partition = disk.partition.filter(|&number| number != 0).map(|number| number.to_string());
    Ok(CSIPersistentVolumeSource {
        volume_handle: csi_volume_handle(metadata, non_empty_disk_name(&disk.pd_name)?)?,
        fs_type: disk.fs_type,
        read_only: disk.read_only,
        volume_attributes: Some([("partition".into(), partition.unwrap_or_default())].into()),
        ..Default::default()
    })
}

/// Converts a CSI volume source into `gcePersistentDisk` in a PV's spec. Also puts the well-known
/// zone and region keys into the PV's labels and node affinity.
pub(super) fn set_in_tree_source(
    metadata: &mut ObjectMeta,
    spec: &mut PersistentVolumeSpec,
    source: CSIPersistentVolumeSource,
) -> Result<(), String> {
    let disk_name = non_empty_disk_name(GceResourceId::parse(&source.volume_handle)?.name)?;
    let mut partition = None;
    if let Some(text) = source.volume_attributes.unwrap_or_default().remove("partition")
        && !text.is_empty()
    {
        let number =
            text.parse().map_err(|_| format!("expected a partition number, got {text:?}"))?;
        partition = Some(number);
    }
    spec.gce_persistent_disk = Some(GCEPersistentDiskVolumeSource {
        pd_name: disk_name.into(),
        fs_type: source.fs_type,
        read_only: source.read_only,
        partition,
    });
    zones::pv_zones_and_region_from_csi(metadata, spec, ZONE_KEY, region_of_zone)
}

/// Replaces an `UNSPECIFIED` project, zone or region in a GCE volume handle with the value from a
/// CSI node ID.
pub(super) fn repair_handle(handle: &str, node_id: &str) -> Result<String, String> {
    let disk = GceResourceId::parse(handle)?;
    if disk.project != UNSPECIFIED {
        return Ok(handle.into());
    }
    let node = GceResourceId::parse(node_id)?;
    let location = match (disk.scope, disk.location) {
        ("zones", UNSPECIFIED) => node.location,
        ("regions", UNSPECIFIED) => zones::common_region(&[node.location], region_of_zone)?,
        ("zones" | "regions", disk_location) => disk_location,
        _ => return Err(format!("expected the ID of a zonal or regional disk, got {handle:?}")),
    };
    Ok(GceResourceId { project: node.project, location, ..disk }.to_string())
}

/// The parsed ID of a GCE disk or node. `Display` always formats it as the ID of a disk.
struct GceResourceId<'a> {
    project: &'a str,
    /// The word `zones` or `regions`, which says whether the GCE resource is zonal or regional.
    scope: &'a str,
    /// The name of the zone or region.
    location: &'a str,
    name: &'a str,
}

impl<'a> GceResourceId<'a> {
    /// Parses an ID of the form `projects/PROJECT/zones/ZONE/KIND/NAME`.
    fn parse(id: &'a str) -> Result<Self, String> {
        let parts: Vec<_> = id.split('/').collect();
        let [_, project, scope, location, _, name, ..] = parts[..] else {
            return Err(format!(
                "expected an ID like projects/PROJECT/zones/ZONE/KIND/NAME, got {id:?}"
            ));
        };
        Ok(Self { project, scope, location, name })
    }
}

impl fmt::Display for GceResourceId<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "projects/{}/{}/{}/disks/{}", self.project, self.scope, self.location, self.name)
    }
}

/// Builds the CSI volume handle of an in-tree PV from its zone label and the name of its disk.
///
/// A disk in several zones gets a regional handle.
fn csi_volume_handle(metadata: &ObjectMeta, disk_name: &str) -> Result<String, String> {
    // The beta label takes precedence here, unlike in the translation of the node affinity.
    let zone_label = [zones::BETA_KEYS, zones::STABLE_KEYS]
        .into_iter()
        .filter_map(|keys| zones::label_value(metadata, keys.zone))
        .find(|value| !value.is_empty());
    let disk_zones: Vec<_> =
        zone_label.unwrap_or(UNSPECIFIED).split(zones::ZONE_SEPARATOR).collect();
    let (scope, location) = match disk_zones[..] {
        [zone] => ("zones", zone),
        _ => ("regions", zones::common_region(&disk_zones, region_of_zone)?),
    };
    Ok(GceResourceId { project: UNSPECIFIED, scope, location, name: disk_name }.to_string())
}

/// Returns a disk name unchanged, or an error if the name is empty.
fn non_empty_disk_name(name: &str) -> Result<&str, String> {
    if name.is_empty() { Err("the disk name is empty".into()) } else { Ok(name) }
}

/// Returns the region in the name of a GCE zone, such as `us-east1` for `us-east1-b`.
fn region_of_zone(zone: &str) -> Option<&str> {
    let (region, _) = zone.rsplit_once('-')?;
    (region.matches('-').count() == 1).then_some(region)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    const NODE_ID: &str = "projects/p/zones/us-east1-b/instances/n";

    #[test]
    fn an_unspecified_project_or_zone_in_a_gce_volume_handle_is_filled_in_from_the_node_id() {
        for (incomplete, repaired) in [
            ("UNSPECIFIED/zones/UNSPECIFIED", "p/zones/us-east1-b"),
            ("UNSPECIFIED/zones/us-east1-c", "p/zones/us-east1-c"),
            ("UNSPECIFIED/regions/UNSPECIFIED", "p/regions/us-east1"),
            ("other/zones/us-east1-c", "other/zones/us-east1-c"),
        ] {
            assert_eq!(
                repair_handle(&format!("projects/{incomplete}/disks/d"), NODE_ID),
                Ok(format!("projects/{repaired}/disks/d"))
            );
        }
    }

    #[test]
    fn finding_the_region_of_gce_zones_fails_if_the_zones_are_invalid_or_in_different_regions() {
        for zones in [&[][..], &["us-east1"], &["us-east1-b", ""], &["us-east1-b", "us-west1-b"]] {
            let expected = format!("expected valid zones of one region, got {zones:?}");
            assert_eq!(zones::common_region(zones, region_of_zone), Err(expected));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn parsing_and_then_formatting_a_gce_disk_id_returns_the_original_id(id in "projects/[^/]{1,9}/(zones|regions)/[^/]{1,9}/disks/[^/]{1,9}") {
            prop_assert_eq!(&GceResourceId::parse(&id).unwrap().to_string(), &id);
        }

        #[test]
        fn filling_in_the_missing_parts_of_a_gce_volume_handle_keeps_the_disk_name_and_is_idempotent(id in "((UNSPECIFIED|zones|regions|.?)/){0,7}d") {
            if let Ok(repaired) = repair_handle(&id, NODE_ID) {
                prop_assert_eq!(repaired.split('/').nth(5), id.split('/').nth(5));
                prop_assert_eq!(repair_handle(&repaired, NODE_ID), Ok(repaired));
            }
        }
    }
}
