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
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::api::error::ReconcileError;
use crate::api::objects::Api;
use crate::api::pagination;
use crate::volumes::driver_info::DriverInfo;

/// How long the topologies of the nodes are cached. PVCs often come in bursts, and nodes seldom
/// change.
const NODE_CACHE_MAX_AGE: Duration = Duration::from_secs(10);

/// One topology, such as a zone or a rack, described by the labels that its nodes share.
type TopologySegments = BTreeMap<String, String>;

/// The topologies in which the driver may create a volume, and the order of preference.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct AccessibilityRequirements {
    /// The topologies from which the driver may choose. CSI calls them `requisite`.
    allowed: Vec<TopologySegments>,
    /// The allowed topologies in the order in which the driver should try them.
    preferred: Vec<TopologySegments>,
}

impl From<&AccessibilityRequirements> for TopologyRequirement {
    fn from(places: &AccessibilityRequirements) -> Self {
        let topology = |places: &Vec<TopologySegments>| {
            places.iter().map(|segments| Topology { segments: segments.clone() }).collect()
        };
        Self { requisite: topology(&places.allowed), preferred: topology(&places.preferred) }
    }
}

/// The topology keys and labels of one node.
#[derive(Clone, Debug)]
struct NodeLocation {
    node: String,
    /// The topology keys that the driver has registered in the node's CSINode.
    keys: BTreeSet<String>,
    /// The labels of the node that have one of the topology keys.
    labels: BTreeMap<String, String>,
}

impl NodeLocation {
    /// Returns the node's labels for the given topology keys.
    ///
    /// Returns None if the driver has not registered a key on this node, or if a label is missing.
    fn segments_for_keys(&self, keys: &BTreeSet<String>) -> Option<TopologySegments> {
        if !keys.is_subset(&self.keys) {
            return None;
        }
        keys.iter().map(|key| Some((key.clone(), self.labels.get(key)?.clone()))).collect()
    }
}

/// The advice in the error for a driver that has registered no topology.
///
/// Some drivers declare the topology capability, but report no topology by default. Their Helm
/// charts set this flag.
const NO_TOPOLOGY_HINT: &str = "if it never reports one, set --feature-gates=Topology=false";

/// The inputs from a PVC, its StorageClass and the flags that decide the topology of a new volume.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TopologyRequest<'a> {
    pub(crate) pvc_name: &'a str,
    /// The node that the scheduler has selected for the PVC.
    pub(crate) selected_node: Option<&'a str>,
    /// The `allowedTopologies` of the StorageClass. An empty list allows all topologies.
    pub(crate) allowed_topologies: &'a [TopologySelectorTerm],
    /// Whether only the topology of the selected node is allowed (`--strict-topology`).
    pub(crate) is_strict: bool,
    /// Whether the request for a PVC without a selected node lists all topologies of the cluster
    /// (`--immediate-topology`).
    pub(crate) uses_immediate_topology: bool,
}

impl TopologyRequest<'_> {
    /// Computes the topology requirements of the new volume, given the locations of the nodes.
    ///
    /// Returns None if CreateVolume needs no topology requirements.
    fn requirements_among(
        self,
        locations: &[NodeLocation],
    ) -> Result<Option<AccessibilityRequirements>, String> {
        let node = match self.selected_node {
            None => None,
            Some(name) => {
                let location = locations.iter().find(|it| it.node == name && !it.keys.is_empty());
                let location = location.ok_or_else(|| {
                    format!("the driver has no topology on node {name} yet; {NO_TOPOLOGY_HINT}")
                })?;
                let segments = location.segments_for_keys(&location.keys).ok_or_else(|| {
                    format!("node {name} lacks one of the labels {:?}", location.keys)
                })?;
                Some((&location.keys, segments))
            }
        };
        let places = |keys: &BTreeSet<String>| -> Vec<_> {
            locations.iter().filter_map(|it| it.segments_for_keys(keys)).collect()
        };
        let allowed: BTreeSet<_> =
            self.allowed_topologies.iter().flat_map(topologies_of_term).collect();
        let allowed: BTreeSet<_> = match &node {
            Some((_, node)) if self.is_strict => {
                if !self.allowed_topologies.is_empty()
                    && !allowed.iter().any(|place| topology_contains_node(place, node))
                {
                    return Err("the StorageClass does not allow volumes on this node".to_owned());
                }
                [node.clone()].into()
            }
            _ if !self.allowed_topologies.is_empty() => allowed,
            Some((keys, _)) => places(keys).into_iter().collect(),
            None if !self.uses_immediate_topology => return Ok(None),
            None => {
                // Nodes may say more or less exactly where they are.
                let keys: BTreeSet<_> = locations.iter().map(|location| &location.keys).collect();
                let places: BTreeSet<_> =
                    keys.into_iter().filter(|keys| !keys.is_empty()).flat_map(places).collect();
                if places.is_empty() {
                    return Err(format!(
                        "the driver has no topology on any node yet; {NO_TOPOLOGY_HINT} or \
                         --immediate-topology=false"
                    ));
                }
                places
            }
        };
        let mut allowed: Vec<_> = allowed.into_iter().collect();
        // In the order of external-provisioner, because it decides which topology a PVC prefers.
        allowed.sort_by_key(TopologySegments::len);
        let mut preferred = allowed.clone();
        if preferred.is_empty() {
            return Ok(None);
        }
        let first = match &node {
            Some((_, node)) => preferred
                .iter()
                .position(|place| topology_contains_node(place, node))
                .ok_or("the StorageClass does not allow volumes on this node")?,
            None => spreading_hash(self.pvc_name) as usize % preferred.len(),
        };
        preferred.rotate_left(first);
        Ok(Some(AccessibilityRequirements { allowed, preferred }))
    }
}

/// Checks that the allowed topologies of a StorageClass permit volumes on a node.
pub(crate) fn check_allowed_topologies(
    class: &StorageClass,
    node: &Topology,
) -> Result<(), String> {
    let terms = class.allowed_topologies.as_deref().unwrap_or_default();
    if terms.is_empty()
        || terms
            .iter()
            .flat_map(topologies_of_term)
            .any(|it| topology_contains_node(&it, &node.segments))
    {
        return Ok(());
    }
    Err("the StorageClass does not allow volumes on this node".to_owned())
}

/// Returns whether a node is in a topology, which means that the node has all of its labels.
fn topology_contains_node(place: &TopologySegments, node: &TopologySegments) -> bool {
    place.iter().all(|(key, value)| node.get(key) == Some(value))
}

/// Expands one term of a StorageClass's allowed topologies into all combinations of its values.
fn topologies_of_term(term: &TopologySelectorTerm) -> Vec<TopologySegments> {
    let expressions = term.match_label_expressions.iter().flatten();
    let all = expressions.fold(vec![TopologySegments::new()], |places, expression| {
        let with = |place: &TopologySegments, value: &String| {
            let mut place = place.clone();
            place.insert(expression.key.clone(), value.clone());
            place
        };
        places
            .iter()
            .flat_map(|place| expression.values.iter().map(|value| with(place, value)))
            .collect()
    });
    all.into_iter().filter(|place| !place.is_empty()).collect()
}

/// Hashes the name of a PVC to choose its preferred topology, as external-provisioner does.
///
/// The PVCs of a StatefulSet are named `TEMPLATE-SET-ORDINAL`, such as `data-web-1`. The hash
/// ignores the template and adds the ordinal. So the PVCs of one pod prefer the same topology, and
/// the pods are spread over different topologies.
fn spreading_hash(claim: &str) -> u32 {
    let numbered =
        claim.rsplit_once('-').and_then(|(set, number)| Some((set, number.parse().ok()?)));
    let (name, number): (_, u32) = match numbered {
        Some((set, number)) => (set.rsplit_once('-').map_or(set, |(_, set)| set), number),
        None => (claim, 0),
    };
    // FNV-1
    let hash = name
        .bytes()
        .fold(0x811c_9dc5_u32, |hash, byte| hash.wrapping_mul(0x0100_0193) ^ u32::from(byte));
    hash.wrapping_add(number)
}

/// A short-lived cache of the topologies of all nodes, read from the Node and CSINode objects.
#[derive(Default)]
pub(crate) struct NodeLocationCache {
    known: Mutex<Option<(Instant, Arc<[NodeLocation]>)>>,
    are_old: AtomicBool,
}

impl NodeLocationCache {
    /// Makes the next lookup read the nodes from the API server again.
    pub(crate) fn invalidate(&self) {
        self.are_old.store(true, Ordering::Relaxed);
    }

    /// Returns the distinct topologies of all nodes on which the driver is registered.
    pub(crate) async fn all_topologies(
        &self,
        client: &Client,
        driver: &DriverInfo,
    ) -> Result<Vec<Topology>, ReconcileError> {
        let locations = self.all_locations(client, driver).await?;
        let known = locations.iter().filter(|it| !it.keys.is_empty());
        let places: BTreeSet<_> = known.filter_map(|it| it.segments_for_keys(&it.keys)).collect();
        Ok(places.into_iter().map(|segments| Topology { segments }).collect())
    }

    /// Returns whether the cache already has a CSINode's node, with the same topology keys.
    ///
    /// Returns false while the cache is empty or locked.
    pub(crate) fn is_csi_node_unchanged(&self, node: &CSINode, driver: &DriverInfo) -> bool {
        let (new, known) = (node_location(None, node, driver), self.known.try_lock());
        let mut all = known.iter().flat_map(|it| it.iter()).flat_map(|(_, all)| all.iter());
        all.any(|it| Some(&it.node) == node.metadata.name.as_ref() && it.keys == new.keys)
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
        if (request.selected_node.is_none() || !request.is_strict)
            && let places = request.requirements_among(&self.all_locations(client, driver).await?)
            && (places.is_ok() || request.selected_node.is_none())
        {
            return Ok(places?);
        }
        // The node alone is enough, or has joined since the last look at all.
        let name = request.selected_node.unwrap_or_default();
        let node = Api::<PartialObjectMeta<Node>>::all(client.clone()).get_opt(name).await?;
        let drivers = Api::<CSINode>::all(client.clone()).get_opt(name).await?;
        let own = node
            .zip(drivers)
            .map(|(node, drivers)| node_location(node.metadata.labels, &drivers, driver));
        let places = request.requirements_among(own.as_slice())?;
        if request.is_strict {
            return Ok(places);
        }
        self.invalidate();
        Ok(request.requirements_among(&self.all_locations(client, driver).await?)?)
    }

    /// Returns the locations of all nodes, from the cache or else from the API server.
    async fn all_locations(
        &self,
        client: &Client,
        driver: &DriverInfo,
    ) -> Result<Arc<[NodeLocation]>, ReconcileError> {
        let nodes = Api::<PartialObjectMeta<Node>>::all(client.clone());
        let drivers = Api::<CSINode>::all(client.clone());
        // Many claims at once ask only once.
        let mut known = self.known.lock().await;
        if !self.are_old.swap(false, Ordering::Relaxed)
            && let Some((time, locations)) = &*known
            && time.elapsed() < NODE_CACHE_MAX_AGE
        {
            return Ok(Arc::clone(locations));
        }
        *known = None;
        let (mut labels, mut locations) = (BTreeMap::new(), Vec::new());
        pagination::for_each_object(&nodes, ListParams::default(), |node| {
            labels.insert(node.name_any(), node.metadata.labels);
        })
        .await?;
        pagination::for_each_object(&drivers, ListParams::default(), |drivers| {
            let node = labels.remove(&drivers.name_any());
            locations.extend(node.map(|node| node_location(node, &drivers, driver)));
        })
        .await?;
        let locations: Arc<[_]> = locations.into();
        *known = Some((Instant::now(), Arc::clone(&locations)));
        Ok(locations)
    }
}

/// Builds the location of a node from its labels and the driver's topology keys in its CSINode.
fn node_location(
    labels: Option<TopologySegments>,
    drivers: &CSINode,
    driver: &DriverInfo,
) -> NodeLocation {
    let registered = driver.csi_node_entry(drivers);
    let keys: BTreeSet<_> = registered
        .and_then(|it| it.topology_keys.clone())
        .unwrap_or_default()
        .into_iter()
        .collect();
    let mut labels = labels.unwrap_or_default();
    labels.retain(|key, _| keys.contains(key));
    NodeLocation { node: drivers.name_any(), keys, labels }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    /// Parses descriptions of nodes in the form `name zone rack`. A dash means that the driver does
    /// not use that label on the node.
    fn parse_locations(nodes: &[&str]) -> Vec<NodeLocation> {
        let location = |text: &&str| {
            let words: Vec<_> = text.split(' ').collect();
            let labels =
                ["zone", "rack"].into_iter().zip(&words[1..]).filter(|(_, it)| **it != "-");
            let labels: TopologySegments =
                labels.map(|(key, it)| (key.to_owned(), (*it).to_owned())).collect();
            let keys = labels.keys().cloned().collect();
            NodeLocation { node: words[0].to_owned(), keys, labels }
        };
        nodes.iter().map(location).collect()
    }

    /// Formats each topology as `zone/rack`, and separates the topologies with spaces.
    fn format_topologies(places: &[TopologySegments]) -> String {
        let place =
            |it: &TopologySegments| it.values().rev().cloned().collect::<Vec<_>>().join("/");
        places.iter().map(place).collect::<Vec<_>>().join(" ")
    }

    /// Chooses the topology requirements for an example PVC, and describes them as
    /// `ALLOWED, first PREFERRED`.
    fn describe_requirements(
        node: Option<&str>,
        allowed: Value,
        is_strict: bool,
        nodes: &[&str],
    ) -> Result<String, String> {
        let allowed: Vec<_> = from_value(allowed).unwrap();
        let wanted = TopologyRequest {
            pvc_name: "data-web-1",
            selected_node: node,
            allowed_topologies: &allowed,
            is_strict,
            uses_immediate_topology: true,
        };
        let places = wanted.requirements_among(&parse_locations(nodes))?.unwrap_or_default();
        Ok(format!(
            "{}, first {}",
            format_topologies(&places.allowed),
            format_topologies(&places.preferred[..1])
        ))
    }

    #[test]
    fn the_selected_node_is_preferred_and_strict_topology_allows_only_its_topology() {
        let allow = |values: Value| {
            let expression =
                |(key, values): (&String, &Value)| json!({"key": key, "values": values});
            let expressions: Vec<_> = values.as_object().unwrap().iter().map(expression).collect();
            json!([{"matchLabelExpressions": expressions}])
        };
        let nodes = ["a z1 r1", "b z1 r2", "c z2 r1", "d z2 r1"];
        for (node, allowed, is_strict, expected) in [
            (Some("c"), json!([]), true, Ok("z2/r1, first z2/r1")),
            (Some("c"), json!([]), false, Ok("z1/r1 z2/r1 z1/r2, first z2/r1")),
            (Some("c"), allow(json!({"zone": ["z1", "z2"]})), false, Ok("z1 z2, first z2")),
            (Some("c"), allow(json!({"zone": ["z1", "z2"]})), true, Ok("z2/r1, first z2/r1")),
            (
                Some("c"),
                allow(json!({"zone": ["z1", "z2"], "rack": ["r1", "r3"]})),
                false,
                Ok("z1/r1 z2/r1 z1/r3 z2/r3, first z2/r1"),
            ),
            (
                Some("c"),
                allow(json!({"zone": ["z1"]})),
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
            let found = describe_requirements(node, allowed.clone(), is_strict, &nodes);
            let expected = expected.map(str::to_owned).map_err(str::to_owned);
            assert_eq!(found, expected, "{node:?} {allowed} {is_strict}");
        }
    }

    #[test]
    fn a_pvc_without_a_selected_node_may_use_all_topologies_and_fails_if_none_exist() {
        // One half of the cluster says less about where it is.
        let nodes = ["a z1 r1", "b z2 -", "c - -"];
        let found = describe_requirements(None, json!([]), false, &nodes).unwrap();
        assert!(found.starts_with("z1 z2 z1/r1, first "), "{found}");
        let error = describe_requirements(None, json!([]), false, &["c - -"]).unwrap_err();
        assert!(error.starts_with("the driver has no topology on any node yet"), "{error}");
        assert!(error.ends_with("Topology=false or --immediate-topology=false"), "{error}");
    }

    #[test]
    fn pvcs_of_one_pod_share_a_hash_and_stateful_set_replicas_get_consecutive_hashes() {
        assert_eq!(spreading_hash("data-web-1"), spreading_hash("logs-web-1"));
        assert_eq!(spreading_hash("data-web-2"), spreading_hash("data-web-1") + 1);
        assert_eq!(spreading_hash("web-2"), spreading_hash("data-web-2"));
        assert_eq!(spreading_hash("web"), spreading_hash("web-0"));
        // FNV-1 of "a"
        assert_eq!(spreading_hash("a"), 0x050c_5d7e);
    }
}
