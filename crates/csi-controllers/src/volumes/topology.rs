//! Chooses the topology requirements of a new volume, if one process manages the whole cluster.
//!
//! The requirements depend on the PVC's selected node, the allowed topologies of the StorageClass,
//! and the topologies of the nodes on which the driver is registered. [`NodeLocationCache`] reads
//! those topologies from the Node and CSINode objects.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use csi_proto::csi::v1::{Topology, TopologyRequirement};
use k8s_openapi::api::core::v1::{Node, TopologySelectorTerm};
use k8s_openapi::api::storage::v1::{CSINode, StorageClass};
use kube::api::ListParams;
use kube::core::PartialObjectMeta;
use kube::{Client, ResourceExt};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::api::client::PriorityMutex;
use crate::api::error::ReconcileError;
use crate::api::objects::Api;
use crate::api::pagination;
use crate::volumes::driver_info::DriverInfo;

/// How long the topologies of the nodes are cached. Many PVCs are often created at the same time,
/// and nodes seldom change.
const NODE_CACHE_MAX_AGE: Duration = Duration::from_secs(10);

/// The advice that is added to the error message if the driver has not registered any topology keys
/// in a CSINode.
///
/// Some drivers declare the topology capability, but report no topology by default. Their Helm
/// charts set `--feature-gates=Topology=false`.
const NO_TOPOLOGY_HINT: &str = "if it never reports one, set --feature-gates=Topology=false";

/// One topology, such as a zone or a rack, described by the labels that its nodes share.
type TopologySegments = BTreeMap<String, String>;

/// The topologies in which the driver is allowed to create a volume, and the order of preference.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct AccessibilityRequirements {
    /// The topologies, such as zones, in which the driver is allowed to create the volume. CSI
    /// calls them `requisite`.
    allowed: Vec<TopologySegments>,
    /// The allowed topologies in the order in which the driver should try them.
    preferred: Vec<TopologySegments>,
}

impl From<&AccessibilityRequirements> for TopologyRequirement {
    fn from(requirements: &AccessibilityRequirements) -> Self {
        let to_csi = |topologies: &[TopologySegments]| {
            topologies.iter().map(|segments| Topology { segments: segments.clone() }).collect()
        };
        Self {
            requisite: to_csi(&requirements.allowed),
            preferred: to_csi(&requirements.preferred),
        }
    }
}

/// The topology keys and labels of one node.
#[derive(Clone, Debug)]
struct NodeLocation {
    node_name: String,
    /// The topology keys that the driver has registered in the node's CSINode.
    keys: BTreeSet<String>,
    /// The node's labels whose keys the driver has registered as topology keys.
    labels: BTreeMap<String, String>,
}

impl NodeLocation {
    /// Returns the node's labels for the given topology keys.
    ///
    /// Returns None if any of the keys is not registered by the driver on this node, or is missing
    /// from the node's labels.
    fn segments_for_keys(&self, keys: &BTreeSet<String>) -> Option<TopologySegments> {
        if !keys.is_subset(&self.keys) {
            return None;
        }
        keys.iter().map(|key| Some((key.clone(), self.labels.get(key)?.clone()))).collect()
    }
}

/// The topology of the node that the scheduler has selected for a PVC.
struct SelectedNodeTopology<'a> {
    /// The topology keys that the driver has registered on the node.
    keys: &'a BTreeSet<String>,
    segments: TopologySegments,
}

impl<'a> SelectedNodeTopology<'a> {
    /// Finds the topology of a node. Fails if the node's topology is missing or incomplete.
    fn find(node_name: &str, locations: &'a [NodeLocation]) -> Result<Self, String> {
        let location = locations
            .iter()
            .find(|location| location.node_name == node_name && !location.keys.is_empty());
        let Some(location) = location else {
            return Err(format!(
                "the driver has no topology on node {node_name} yet; {NO_TOPOLOGY_HINT}"
            ));
        };
        let Some(segments) = location.segments_for_keys(&location.keys) else {
            return Err(format!("node {node_name} lacks one of the labels {:?}", location.keys));
        };
        Ok(Self { keys: &location.keys, segments })
    }
}

/// The inputs that decide the topology of a new volume. They come from a PVC, its StorageClass and
/// the command-line flags.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TopologyRequest<'a> {
    pub(crate) pvc_name: &'a str,
    /// The node that the scheduler has selected for the PVC.
    pub(crate) selected_node: Option<&'a str>,
    /// The `allowedTopologies` of the StorageClass. An empty list allows all topologies.
    pub(crate) allowed_topologies: &'a [TopologySelectorTerm],
    /// Whether only the topology of the selected node is allowed (`--strict-topology`).
    pub(crate) is_strict: bool,
    /// Whether CreateVolume gets all topologies of the cluster as its requirement if the PVC has no
    /// selected node (`--immediate-topology`). If false, only the StorageClass can restrict the
    /// topology.
    pub(crate) uses_immediate_topology: bool,
}

impl TopologyRequest<'_> {
    /// Computes the topology requirements of the new volume, given the topology labels of the
    /// nodes.
    ///
    /// Returns None if CreateVolume needs no topology requirements.
    fn requirements_among(
        self,
        locations: &[NodeLocation],
    ) -> Result<Option<AccessibilityRequirements>, String> {
        let selected_node = match self.selected_node {
            Some(node_name) => Some(SelectedNodeTopology::find(node_name, locations)?),
            None => None,
        };
        let mut allowed: Vec<_> =
            self.requisite_topologies(selected_node.as_ref(), locations)?.into_iter().collect();
        if allowed.is_empty() {
            return Ok(None);
        }
        // The order must match external-provisioner's, because it decides which topology a PVC
        // prefers.
        allowed.sort_by_key(TopologySegments::len);
        let first_preferred = match &selected_node {
            Some(node) => allowed
                .iter()
                .position(|topology| topology_contains_node(topology, &node.segments))
                .ok_or("the StorageClass does not allow volumes on this node")?,
            None => spreading_hash(self.pvc_name) as usize % allowed.len(),
        };
        let mut preferred = allowed.clone();
        preferred.rotate_left(first_preferred);
        Ok(Some(AccessibilityRequirements { allowed, preferred }))
    }

    /// Returns the topologies, such as zones, in which the driver is allowed to create the new
    /// volume. An empty set means no restriction.
    fn requisite_topologies(
        self,
        selected_node: Option<&SelectedNodeTopology<'_>>,
        locations: &[NodeLocation],
    ) -> Result<BTreeSet<TopologySegments>, String> {
        let is_restricted_by_class = !self.allowed_topologies.is_empty();
        let class_topologies: BTreeSet<_> =
            self.allowed_topologies.iter().flat_map(topologies_of_term).collect();
        if self.is_strict
            && let Some(node) = selected_node
        {
            let contains_node = |topology| topology_contains_node(topology, &node.segments);
            if is_restricted_by_class && !class_topologies.iter().any(contains_node) {
                return Err("the StorageClass does not allow volumes on this node".to_owned());
            }
            return Ok([node.segments.clone()].into());
        }
        if is_restricted_by_class {
            return Ok(class_topologies);
        }
        if let Some(node) = selected_node {
            return Ok(topologies_for_keys(locations, node.keys));
        }
        if !self.uses_immediate_topology {
            return Ok(BTreeSet::new());
        }

        // Nodes can have different sets of topology keys, such as a zone with or without a rack.
        let key_sets: BTreeSet<_> = locations.iter().map(|location| &location.keys).collect();
        let mut cluster_topologies = BTreeSet::new();
        for keys in key_sets.into_iter().filter(|keys| !keys.is_empty()) {
            cluster_topologies.extend(topologies_for_keys(locations, keys));
        }
        if cluster_topologies.is_empty() {
            return Err(format!(
                "the driver has no topology on any node yet; {NO_TOPOLOGY_HINT} or \
                 --immediate-topology=false"
            ));
        }
        Ok(cluster_topologies)
    }
}

/// Checks that the allowed topologies of a StorageClass permit volumes on a node.
pub(crate) fn check_allowed_topologies(
    class: &StorageClass,
    node_topology: &Topology,
) -> Result<(), String> {
    let terms = class.allowed_topologies.as_deref().unwrap_or_default();
    let contains_node = |topology| topology_contains_node(&topology, &node_topology.segments);
    if terms.is_empty() || terms.iter().flat_map(topologies_of_term).any(contains_node) {
        return Ok(());
    }
    Err("the StorageClass does not allow volumes on this node".to_owned())
}

/// Returns whether a node is in a topology, which means that the node has all labels of that
/// topology.
fn topology_contains_node(topology: &TopologySegments, node_labels: &TopologySegments) -> bool {
    topology.iter().all(|(key, value)| node_labels.get(key) == Some(value))
}

/// Returns the distinct topologies that the nodes have for the given topology keys.
fn topologies_for_keys(
    locations: &[NodeLocation],
    keys: &BTreeSet<String>,
) -> BTreeSet<TopologySegments> {
    locations.iter().filter_map(|location| location.segments_for_keys(keys)).collect()
}

/// Expands one term of a StorageClass's allowed topologies into all combinations of its values.
fn topologies_of_term(term: &TopologySelectorTerm) -> Vec<TopologySegments> {
    let mut topologies = vec![TopologySegments::new()];
    for expression in term.match_label_expressions.iter().flatten() {
        let mut extended_topologies = Vec::new();
        for topology in &topologies {
            for value in &expression.values {
                let mut extended = topology.clone();
                extended.insert(expression.key.clone(), value.clone());
                extended_topologies.push(extended);
            }
        }
        topologies = extended_topologies;
    }
    topologies.retain(|topology| !topology.is_empty());
    topologies
}

/// Hashes the name of a PVC to choose its preferred topology, as external-provisioner does.
///
/// The PVCs of a StatefulSet are named `TEMPLATE-SET-ORDINAL`, such as `data-web-1`. The result is
/// the hash of `SET` plus the number `ORDINAL`. So the PVCs of one pod prefer the same topology,
/// and the pods are spread over different topologies.
fn spreading_hash(pvc_name: &str) -> u32 {
    let mut hashed_name = pvc_name;
    let mut ordinal = 0;
    if let Some((prefix, suffix)) = pvc_name.rsplit_once('-')
        && let Ok(number) = suffix.parse::<u32>()
    {
        hashed_name = prefix.rsplit_once('-').map_or(prefix, |(_, set_name)| set_name);
        ordinal = number;
    }
    let fnv1_hash = hashed_name
        .bytes()
        .fold(0x811c_9dc5_u32, |hash, byte| hash.wrapping_mul(0x0100_0193) ^ u32::from(byte));
    fnv1_hash.wrapping_add(ordinal)
}

/// A short-lived cache of the topologies of all nodes, read from the Node and CSINode objects.
#[derive(Default)]
pub(crate) struct NodeLocationCache {
    /// The time when the nodes were last read, and the topology keys and labels of each node. None
    /// if nothing is cached.
    cached: PriorityMutex<Option<(Instant, Arc<[NodeLocation]>)>>,
    /// Whether the cached topologies of the nodes are outdated, so that the next lookup has to read
    /// the nodes again even if the cache has not expired.
    is_invalidated: AtomicBool,
}

impl NodeLocationCache {
    /// Marks the cached topologies of the nodes as outdated, so that the next lookup reads the
    /// nodes from the API server again.
    pub(crate) fn invalidate(&self) {
        self.is_invalidated.store(true, Ordering::Relaxed);
    }

    /// Returns the distinct topologies of all nodes on which the driver is registered.
    pub(crate) async fn all_topologies(
        &self,
        client: &Client,
        driver: &DriverInfo,
    ) -> Result<Vec<Topology>, ReconcileError> {
        let locations = self.all_locations(client, driver).await?;
        let topologies: BTreeSet<_> = locations
            .iter()
            .filter(|location| !location.keys.is_empty())
            .filter_map(|location| location.segments_for_keys(&location.keys))
            .collect();
        Ok(topologies.into_iter().map(|segments| Topology { segments }).collect())
    }

    /// Returns whether a CSINode still lists the same topology keys for the driver as when this
    /// cache last read the CSINode.
    ///
    /// Returns false if that is unknown, because the node is not cached or another task has locked
    /// the cache.
    pub(crate) fn is_csi_node_unchanged(&self, csi_node: &CSINode, driver: &DriverInfo) -> bool {
        let new_keys = node_location(None, csi_node, driver).keys;
        let Ok(cached) = self.cached.try_lock() else { return false };
        let Some((_, locations)) = &*cached else { return false };
        locations.iter().any(|location| {
            Some(&location.node_name) == csi_node.metadata.name.as_ref()
                && location.keys == new_keys
        })
    }

    /// Chooses the topology requirements of a new volume, and reads the nodes if necessary.
    ///
    /// Returns None if CreateVolume needs no topology requirements.
    pub(crate) async fn choose_requirements(
        &self,
        client: &Client,
        driver: &DriverInfo,
        request: TopologyRequest<'_>,
    ) -> Result<Option<AccessibilityRequirements>, ReconcileError> {
        let needs_all_nodes = request.selected_node.is_none() || !request.is_strict;
        if needs_all_nodes {
            let result = request.requirements_among(&self.all_locations(client, driver).await?);
            if result.is_ok() || request.selected_node.is_none() {
                return Ok(result?);
            }
        }

        // Either the selected node alone is enough, or it may have joined since the cache was read.
        let node_name = request.selected_node.unwrap_or_default();
        let node = Api::<PartialObjectMeta<Node>>::all(client.clone()).get_opt(node_name).await?;
        let csi_node = Api::<CSINode>::all(client.clone()).get_opt(node_name).await?;
        let selected_location = node
            .zip(csi_node)
            .map(|(node, csi_node)| node_location(node.metadata.labels, &csi_node, driver));
        let requirements = request.requirements_among(selected_location.as_slice())?;
        if request.is_strict {
            return Ok(requirements);
        }
        self.invalidate();
        Ok(request.requirements_among(&self.all_locations(client, driver).await?)?)
    }

    /// Returns the topology keys and labels of all nodes, from the cache or else from the API
    /// server.
    async fn all_locations(
        &self,
        client: &Client,
        driver: &DriverInfo,
    ) -> Result<Arc<[NodeLocation]>, ReconcileError> {
        let node_api = Api::<PartialObjectMeta<Node>>::all(client.clone());
        let csi_node_api = Api::<CSINode>::all(client.clone());
        // The lock is held during the requests, so that a burst of PVCs lists the nodes only once.
        let mut cached = self.cached.lock().await;
        let was_invalidated = self.is_invalidated.swap(false, Ordering::Relaxed);
        if !was_invalidated
            && let Some((read_at, locations)) = &*cached
            && read_at.elapsed() < NODE_CACHE_MAX_AGE
        {
            return Ok(Arc::clone(locations));
        }
        *cached = None;

        let mut labels_by_node = BTreeMap::new();
        pagination::for_each_object(&node_api, ListParams::default(), |node| {
            labels_by_node.insert(node.name_any(), node.metadata.labels);
        })
        .await?;
        let mut locations = Vec::new();
        pagination::for_each_object(&csi_node_api, ListParams::default(), |csi_node| {
            if let Some(labels) = labels_by_node.remove(&csi_node.name_any()) {
                locations.push(node_location(labels, &csi_node, driver));
            }
        })
        .await?;
        let locations: Arc<[_]> = locations.into();
        *cached = Some((Instant::now(), Arc::clone(&locations)));
        Ok(locations)
    }
}

/// Collects the topology keys that the driver has registered in a CSINode, and the node's labels
/// for those keys.
fn node_location(
    node_labels: Option<TopologySegments>,
    csi_node: &CSINode,
    driver: &DriverInfo,
) -> NodeLocation {
    let registered_keys =
        driver.csi_node_entry(csi_node).and_then(|entry| entry.topology_keys.clone());
    let keys: BTreeSet<_> = registered_keys.unwrap_or_default().into_iter().collect();
    let mut labels = node_labels.unwrap_or_default();
    labels.retain(|key, _| keys.contains(key));
    NodeLocation { node_name: csi_node.name_any(), keys, labels }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    /// Builds test nodes from strings of the form `NAME ZONE RACK`. A dash in place of the zone or
    /// rack means that the node does not have that topology label.
    fn parse_locations(nodes: &[&str]) -> Vec<NodeLocation> {
        let mut locations = Vec::new();
        for description in nodes {
            let words: Vec<_> = description.split(' ').collect();
            let mut labels = TopologySegments::new();
            for (key, &value) in ["zone", "rack"].into_iter().zip(&words[1..]) {
                if value != "-" {
                    labels.insert(key.to_owned(), value.to_owned());
                }
            }
            let keys = labels.keys().cloned().collect();
            locations.push(NodeLocation { node_name: words[0].to_owned(), keys, labels });
        }
        locations
    }

    /// Formats each topology as `zone/rack`, and separates the topologies with spaces.
    fn format_topologies(topologies: &[TopologySegments]) -> String {
        let format_topology = |topology: &TopologySegments| {
            topology.values().rev().cloned().collect::<Vec<_>>().join("/")
        };
        topologies.iter().map(format_topology).collect::<Vec<_>>().join(" ")
    }

    /// Chooses the topology requirements for an example PVC, and formats them as text. For example,
    /// `z1 z2, first z2` means that the zones z1 and z2 are allowed, and z2 is preferred.
    fn describe_requirements(
        selected_node: Option<&str>,
        allowed: Value,
        is_strict: bool,
        nodes: &[&str],
    ) -> Result<String, String> {
        let allowed: Vec<_> = from_value(allowed).unwrap();
        let request = TopologyRequest {
            pvc_name: "data-web-1",
            selected_node,
            allowed_topologies: &allowed,
            is_strict,
            uses_immediate_topology: true,
        };
        let requirements = request.requirements_among(&parse_locations(nodes))?.unwrap_or_default();
        Ok(format!(
            "{}, first {}",
            format_topologies(&requirements.allowed),
            format_topologies(&requirements.preferred[..1])
        ))
    }

    #[test]
    fn a_new_volume_prefers_the_zone_of_the_selected_node_and_requires_it_with_the_strict_topology_flag()
     {
        let allowed_topologies = |values: Value| {
            let expression =
                |(key, values): (&String, &Value)| json!({"key": key, "values": values});
            let expressions: Vec<_> = values.as_object().unwrap().iter().map(expression).collect();
            json!([{"matchLabelExpressions": expressions}])
        };
        let nodes = ["a z1 r1", "b z1 r2", "c z2 r1", "d z2 r1"];
        for (selected_node, allowed, is_strict, expected) in [
            (Some("c"), json!([]), true, Ok("z2/r1, first z2/r1")),
            (Some("c"), json!([]), false, Ok("z1/r1 z2/r1 z1/r2, first z2/r1")),
            (
                Some("c"),
                allowed_topologies(json!({"zone": ["z1", "z2"]})),
                false,
                Ok("z1 z2, first z2"),
            ),
            (
                Some("c"),
                allowed_topologies(json!({"zone": ["z1", "z2"]})),
                true,
                Ok("z2/r1, first z2/r1"),
            ),
            (
                Some("c"),
                allowed_topologies(json!({"zone": ["z1", "z2"], "rack": ["r1", "r3"]})),
                false,
                Ok("z1/r1 z2/r1 z1/r3 z2/r3, first z2/r1"),
            ),
            (
                Some("c"),
                allowed_topologies(json!({"zone": ["z1"]})),
                true,
                Err("the StorageClass does not allow volumes on this node"),
            ),
            (
                Some("x"),
                json!([]),
                false,
                Err(
                    "the driver has no topology on node x yet; if it never reports one, set --feature-gates=Topology=false",
                ),
            ),
        ] {
            let description =
                describe_requirements(selected_node, allowed.clone(), is_strict, &nodes);
            let expected = expected.map(str::to_owned).map_err(str::to_owned);
            assert_eq!(description, expected, "{selected_node:?} {allowed} {is_strict}");
        }
    }

    #[test]
    fn a_pvc_without_a_selected_node_is_allowed_in_every_zone_but_fails_if_no_node_has_a_topology()
    {
        // Node b has a zone but no rack, and node c has no topology.
        let nodes = ["a z1 r1", "b z2 -", "c - -"];
        let description = describe_requirements(None, json!([]), false, &nodes).unwrap();
        assert!(description.starts_with("z1 z2 z1/r1, first "), "{description}");
        let error = describe_requirements(None, json!([]), false, &["c - -"]).unwrap_err();
        assert!(error.starts_with("the driver has no topology on any node yet"), "{error}");
        assert!(error.ends_with("Topology=false or --immediate-topology=false"), "{error}");
    }

    #[test]
    fn the_hash_that_chooses_a_zone_is_equal_for_pvcs_of_one_stateful_set_pod_and_differs_between_pods()
     {
        assert_eq!(spreading_hash("data-web-1"), spreading_hash("logs-web-1"));
        assert_eq!(spreading_hash("data-web-2"), spreading_hash("data-web-1") + 1);
        assert_eq!(spreading_hash("web-2"), spreading_hash("data-web-2"));
        assert_eq!(spreading_hash("web"), spreading_hash("web-0"));
        // This number is the FNV-1 hash of "a".
        assert_eq!(spreading_hash("a"), 0x050c_5d7e);
    }
}
