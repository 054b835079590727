//! Translates in-tree PVs and StorageClasses of AWS Elastic Block Store (EBS).

use k8s_openapi::api::core::v1::{
    AWSElasticBlockStoreVolumeSource, CSIPersistentVolumeSource, PersistentVolumeSpec,
};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::zones;

/// The topology key under which the EBS CSI driver reports the zone.
const ZONE_KEY: &str = "topology.ebs.csi.aws.com/zone";

/// Translates the parameters and zones of an in-tree EBS StorageClass for the CSI driver.
pub(super) fn storage_class_to_csi(class: &mut StorageClass) -> Result<(), String> {
    if let Some(parameters) = &mut class.parameters
        && parameters.keys().any(|key| key.eq_ignore_ascii_case("iopsPerGB"))
    {
        // Without this parameter, the driver rejects small volumes that the plugin accepted.
        parameters.entry("allowautoiopspergbincrease".into()).or_insert_with(|| "true".into());
    }
    zones::storage_class_to_csi(class, ZONE_KEY)
}

/// Removes `awsElasticBlockStore` from a PV's spec, and returns the equivalent value for
/// `spec.csi`. Also changes the PV's node affinity to use the CSI driver's zone key.
pub(super) fn take_as_csi_source(
    metadata: &ObjectMeta,
    spec: &mut PersistentVolumeSpec,
) -> Result<CSIPersistentVolumeSource, String> {
    let disk =
        spec.aws_elastic_block_store.take().ok_or("expected a volume with awsElasticBlockStore")?;
    zones::pv_zones_to_csi(metadata, spec, ZONE_KEY);
    let partition = disk.partition.unwrap_or(0).to_string();
    Ok(CSIPersistentVolumeSource {
        volume_handle: bare_volume_id(&disk.volume_id)?.into(),
        fs_type: disk.fs_type,
        read_only: disk.read_only,
        volume_attributes: Some([("partition".into(), partition)].into()),
        ..Default::default()
    })
}

/// Converts a CSI volume source into `awsElasticBlockStore` in a PV's spec. Also puts the
/// well-known zone and region keys into the PV's labels and node affinity.
pub(super) fn set_in_tree_source(
    metadata: &mut ObjectMeta,
    spec: &mut PersistentVolumeSpec,
    source: CSIPersistentVolumeSource,
) -> Result<(), String> {
    let mut partition = None;
    if let Some(text) = source.volume_attributes.unwrap_or_default().remove("partition") {
        let number =
            text.parse().map_err(|_| format!("expected a partition number, got {text:?}"))?;
        partition = Some(number);
    }
    spec.aws_elastic_block_store = Some(AWSElasticBlockStoreVolumeSource {
        volume_id: source.volume_handle,
        fs_type: source.fs_type,
        read_only: source.read_only,
        partition,
    });
    zones::pv_zones_and_region_from_csi(metadata, spec, ZONE_KEY, region_of_zone)
}

/// Returns an EBS volume ID without its optional prefix `aws://ZONE/`.
fn bare_volume_id(volume_id: &str) -> Result<&str, String> {
    let Some(url) = volume_id.strip_prefix("aws://") else { return Ok(volume_id) };
    // The kubelet parses the ID as a URL. With escapes or a query, it would get a different ID.
    let is_plain = |text: &str| {
        text.chars().all(|letter| letter.is_ascii_alphanumeric() || "-._".contains(letter))
    };
    if let Some((zone, path)) = url.split_once('/') {
        let id = path.trim_matches('/');
        if is_plain(zone) && is_plain(id) && id.starts_with("vol-") {
            return Ok(id);
        }
    }
    Err(format!("expected a volume ID like aws://ZONE/vol-ID, got {volume_id:?}"))
}

/// Returns the region in the name of an AWS zone, such as `eu-west-1` for `eu-west-1a`.
fn region_of_zone(zone: &str) -> Option<&str> {
    let dash_positions: Vec<_> = zone.match_indices('-').map(|(index, _)| index).collect();
    match dash_positions[..] {
        // An availability zone ends with the region's digit and a letter.
        [_, last] | [_, _, last] if zone.len() == last + 3 => zone.get(..last + 2),
        // Local Zones and Wavelength Zones add two or four words to the region.
        [_, _, end, _] | [_, _, end, _, _, _] => zone.get(..end),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn a_malformed_aws_url_is_rejected_as_a_volume_id() {
        for id in [
            "aws://vol-1",
            "aws://a/",
            "aws://a/snap-1",
            "aws://a/vol-1/2",
            "aws://a/vol-%31",
            "aws://a?/vol-1",
        ] {
            assert_eq!(
                bare_volume_id(id),
                Err(format!("expected a volume ID like aws://ZONE/vol-ID, got {id:?}"))
            );
        }
    }

    #[test]
    fn the_region_is_found_in_each_valid_form_of_aws_zone_name() {
        for (zone, region) in [
            ("eu-west-1a", Some("eu-west-1")),
            ("us-gov-west-1b", Some("us-gov-west-1")),
            ("eu-central-1-ham-1a", Some("eu-central-1")),
            ("eu-west-2-wl1-lon-wlz-1", Some("eu-west-2")),
            ("eu-west-1", None),
            ("eu-west-é", None),
            ("euw1-az1", None),
        ] {
            assert_eq!(region_of_zone(zone), region, "{zone}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn parsing_an_ebs_volume_id_removes_the_optional_aws_url_prefix(prefix in "(aws://[a-z0-9-]{0,12}/)?", id in "vol-[0-9a-f]{8,17}") {
            let text = prefix + &id;
            prop_assert_eq!(bare_volume_id(&text), Ok(id.as_str()));
        }

        #[test]
        fn parsing_an_arbitrary_aws_url_returns_either_a_plain_ebs_volume_id_or_an_error(text in "aws://(vol-|/|a|.){0,6}") {
            prop_assert!(bare_volume_id(&text).ok().is_none_or(|id| id.starts_with("vol-") && !id.contains('/')));
        }

        #[test]
        fn the_region_extracted_from_an_aws_zone_name_is_always_a_proper_prefix_of_the_zone_name(zone in "[aé1-]{0,16}") {
            prop_assert!(region_of_zone(&zone).is_none_or(|region| zone.starts_with(region) && region != zone));
        }
    }
}
