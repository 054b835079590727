//! Translates zones between Kubernetes' well-known labels and the topology key of a CSI driver.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{
    NodeSelectorRequirement, NodeSelectorTerm, PersistentVolumeSpec,
    TopologySelectorLabelRequirement, TopologySelectorTerm,
};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

/// The keys of a zone label and of its region label.
pub(super) struct TopologyLabelKeys {
    pub(super) zone: &'static str,
    pub(super) region: &'static str,
}

pub(super) const STABLE_KEYS: TopologyLabelKeys = TopologyLabelKeys {
    zone: "topology.kubernetes.io/zone",
    region: "topology.kubernetes.io/region",
};
pub(super) const BETA_KEYS: TopologyLabelKeys = TopologyLabelKeys {
    zone: "failure-domain.beta.kubernetes.io/zone",
    region: "failure-domain.beta.kubernetes.io/region",
};
/// The separator in the value of a PV's zone label that lists several zones, as in
/// `zone-a__zone-b`.
pub(super) const ZONE_SEPARATOR: &str = "__";

/// A function that returns the region in the name of a zone, or None if the name is invalid.
type ZoneToRegion = fn(&str) -> Option<&str>;

/// Moves the zones of a StorageClass into its allowed topologies, under the driver's topology key.
///
/// The zones come from the parameter `zone` or `zones`, or from the well-known zone labels in the
/// allowed topologies.
pub(super) fn storage_class_to_csi(
    class: &mut StorageClass,
    driver_key: &str,
) -> Result<(), String> {
    for (name, value) in class.parameters.take().unwrap_or_default() {
        let zones = match name.to_ascii_lowercase().as_str() {
            "zone" => vec![value],
            "zones" => value.split(',').map(String::from).collect(),
            _ => {
                class.parameters.get_or_insert_default().insert(name, value);
                continue;
            }
        };
        let terms = class.allowed_topologies.get_or_insert_default();
        if !terms.is_empty() {
            return Err(
                "expected only one of zone, zones and allowedTopologies in the StorageClass".into(),
            );
        }
        let requirement =
            TopologySelectorLabelRequirement { key: driver_key.into(), values: zones };
        terms.push(TopologySelectorTerm { match_label_expressions: Some(vec![requirement]) });
    }
    allowed_topologies_to_csi(class, driver_key);
    Ok(())
}

/// Replaces the well-known zone keys in the allowed topologies with the driver's topology key.
pub(super) fn allowed_topologies_to_csi(class: &mut StorageClass, driver_key: &str) {
    for requirement in allowed_topology_requirements(class) {
        if requirement.key == STABLE_KEYS.zone || requirement.key == BETA_KEYS.zone {
            requirement.key = driver_key.into();
        }
    }
}

/// Iterates over the label requirements in all allowed topologies of a StorageClass.
pub(super) fn allowed_topology_requirements(
    class: &mut StorageClass,
) -> impl Iterator<Item = &mut TopologySelectorLabelRequirement> {
    let terms = class.allowed_topologies.iter_mut().flatten();
    terms.flat_map(|term| term.match_label_expressions.iter_mut().flatten())
}

/// Puts the zones of an in-tree PV into its node affinity, under the driver's topology key.
pub(super) fn pv_zones_to_csi(
    metadata: &ObjectMeta,
    spec: &mut PersistentVolumeSpec,
    driver_key: &str,
) {
    let terms = node_selector_terms(spec);
    let keys = label_keys_in_use(metadata, terms);
    if !values_of_key(terms, keys.region).is_empty() {
        rename_key(terms, keys.region, STABLE_KEYS.region);
    }
    let zone_label = label_value(metadata, keys.zone).unwrap_or_default();
    affinity_key_to_csi(spec, keys.zone, driver_key, zone_label.split(ZONE_SEPARATOR));
}

/// Replaces a well-known key in a PV's node affinity with the driver's topology key.
///
/// If the affinity has no value for the key, it gets `label_values`, because the oldest PVs have
/// their topology only in labels.
pub(super) fn affinity_key_to_csi<'a>(
    spec: &mut PersistentVolumeSpec,
    key: &str,
    driver_key: &str,
    label_values: impl IntoIterator<Item = &'a str>,
) {
    let terms = node_selector_terms(spec);
    if !values_of_key(terms, key).is_empty() {
        rename_key(terms, key, driver_key);
        return;
    }
    let values: BTreeSet<_> =
        label_values.into_iter().map(str::trim).filter(|value| !value.is_empty()).collect();
    if values.is_empty() {
        return;
    }
    let affinity = spec.node_affinity.get_or_insert_default();
    let terms = &mut affinity.required.get_or_insert_default().node_selector_terms;
    if terms.is_empty() {
        terms.push(NodeSelectorTerm::default());
    }
    for term in terms {
        add_requirement(term, driver_key, values.iter().map(|&value| value.into()).collect());
    }
}

/// Replaces the driver's topology key in a PV's node affinity with the well-known zone and region
/// keys, and labels the PV with its zones and region.
pub(super) fn pv_zones_and_region_from_csi(
    metadata: &mut ObjectMeta,
    spec: &mut PersistentVolumeSpec,
    driver_key: &str,
    region_of_zone: ZoneToRegion,
) -> Result<(), String> {
    pv_zones_from_csi(metadata, spec, driver_key);
    let terms = node_selector_terms(spec);
    let keys = label_keys_in_use(metadata, terms);
    for term in terms.iter_mut().filter(|term| !term_has_key(term, keys.region)) {
        let term_zones = values_of_key(std::slice::from_ref(term), keys.zone);
        let region = common_region(&term_zones, region_of_zone)?.to_owned();
        add_requirement(term, keys.region, vec![region]);
    }
    if let [region] = values_of_key(terms, keys.region)[..] {
        add_label(metadata, keys.region, region);
    }
    Ok(())
}

/// Replaces the driver's topology key in a PV's node affinity with the well-known zone key, and
/// labels the PV with its zones.
pub(super) fn pv_zones_from_csi(
    metadata: &mut ObjectMeta,
    spec: &mut PersistentVolumeSpec,
    driver_key: &str,
) {
    let terms = node_selector_terms(spec);
    let keys = label_keys_in_use(metadata, terms);
    rename_key(terms, driver_key, keys.zone);
    let zones = values_of_key(terms, keys.zone);
    if !zones.is_empty() {
        add_label(metadata, keys.zone, &zones.join(ZONE_SEPARATOR));
    }
}

/// Adds a label to a PV, unless the PV already has a label with that key.
pub(super) fn add_label(metadata: &mut ObjectMeta, key: &str, value: &str) {
    metadata.labels.get_or_insert_default().entry(key.into()).or_insert_with(|| value.into());
}

/// Returns the region that contains all given zones, or an error if there is no such region.
pub(super) fn common_region<'a>(
    zones: &[&'a str],
    region_of_zone: ZoneToRegion,
) -> Result<&'a str, String> {
    if let [first_zone, other_zones @ ..] = zones
        && let Some(region) = region_of_zone(first_zone)
        && other_zones.iter().all(|zone| region_of_zone(zone) == Some(region))
    {
        return Ok(region);
    }
    Err(format!("expected valid zones of one region, got {zones:?}"))
}

pub(super) fn label_value<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.labels.as_ref()?.get(key).map(String::as_str)
}

/// Returns the zone and region label keys that a PV uses: either the stable keys
/// (`topology.kubernetes.io/...`) or the beta keys (`failure-domain.beta.kubernetes.io/...`).
///
/// The PV's node affinity is checked first, and then its labels. If neither has a zone key, the
/// result is the stable keys.
pub(super) fn label_keys_in_use(
    metadata: &ObjectMeta,
    terms: &[NodeSelectorTerm],
) -> TopologyLabelKeys {
    let keys_in_affinity = [STABLE_KEYS, BETA_KEYS]
        .into_iter()
        .find(|keys| terms.iter().any(|term| term_has_key(term, keys.zone)));
    let keys_in_labels = [STABLE_KEYS, BETA_KEYS]
        .into_iter()
        .find(|keys| label_value(metadata, keys.zone).is_some());
    keys_in_affinity.or(keys_in_labels).unwrap_or(STABLE_KEYS)
}

/// Returns the terms of a PV's required node affinity, or an empty slice if the PV has none.
pub(super) fn node_selector_terms(spec: &mut PersistentVolumeSpec) -> &mut [NodeSelectorTerm] {
    let required = spec.node_affinity.as_mut().and_then(|affinity| affinity.required.as_mut());
    required.map(|selector| selector.node_selector_terms.as_mut_slice()).unwrap_or_default()
}

/// Returns the values that node selector terms list for a label key, sorted and without duplicates.
pub(super) fn values_of_key<'a>(terms: &'a [NodeSelectorTerm], key: &str) -> Vec<&'a str> {
    let mut values = BTreeSet::new();
    for requirement in terms.iter().flat_map(|term| term.match_expressions.iter().flatten()) {
        if requirement.key == key {
            values.extend(requirement.values.iter().flatten().map(String::as_str));
        }
    }
    values.into_iter().collect()
}

/// Replaces a label key with another key in all requirements of the node selector terms.
pub(super) fn rename_key(terms: &mut [NodeSelectorTerm], old_key: &str, new_key: &str) {
    let requirements =
        terms.iter_mut().flat_map(|term| term.match_expressions.iter_mut().flatten());
    for requirement in requirements.filter(|requirement| requirement.key == old_key) {
        requirement.key = new_key.into();
    }
}

/// Adds the requirement `key In values` to a node selector term.
fn add_requirement(term: &mut NodeSelectorTerm, key: &str, values: Vec<String>) {
    let requirement =
        NodeSelectorRequirement { key: key.into(), operator: "In".into(), values: Some(values) };
    term.match_expressions.get_or_insert_default().push(requirement);
}

fn term_has_key(term: &NodeSelectorTerm, key: &str) -> bool {
    term.match_expressions.iter().flatten().any(|requirement| requirement.key == key)
}
