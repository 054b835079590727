//! Reads the health and labels of the Nodes, to find the PVs that no ready node can access.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::reader::{CORE_API, ClusterReader, ListRequest, ReadError, RowMetadata};

const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";
/// The annotation of a Node in which the kubelet stores each driver's node ID, as a JSON map.
const NODE_IDS_ANNOTATION: &str = "csi.volume.kubernetes.io/nodeid";
/// The largest number of zones that a cluster is assumed to have. Up to this number of nodes, a
/// label with a different value on each node may be a zone label, with one node in each zone.
const MAX_ZONES: usize = 6;

/// The health and the labels of the cluster's Nodes. The default value stands for a cluster whose
/// Nodes cannot be listed.
#[derive(Default)]
pub(super) struct NodeTopology {
    /// Whether the Nodes could be listed.
    was_listed: bool,
    nodes: BTreeMap<String, NodeHealth>,
    /// The values that each label has on the nodes, by the label's key.
    labels: BTreeMap<String, NodeLabelUsage>,
}

/// The values that one label has on the nodes of the cluster.
#[derive(Default)]
struct NodeLabelUsage {
    /// For each value, whether any node with that value is ready.
    values: BTreeMap<String, bool>,
    /// Whether two nodes have the same value.
    is_shared: bool,
    /// Whether some node has its own name, host name or CSI node ID as the value.
    has_node_name: bool,
}

/// The reason why no ready node satisfies the node affinity of a PV.
pub(super) struct UnmetNodeAffinity {
    /// `Missing` if no matching node exists, or `NotReady` if the matching nodes are not ready.
    pub(super) health: NodeHealth,
    /// Whether the PV needs one particular node. Otherwise the PV needs any node of a zone, a rack
    /// or a similar group, where an autoscaler may add a node.
    pub(super) needs_specific_node: bool,
    /// The explanation that the report shows to the user.
    pub(super) reason: String,
}

/// Whether a Node exists and is ready.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum NodeHealth {
    Ready,
    NotReady,
    /// The Node does not exist, usually because it was deleted.
    Missing,
    /// The Nodes cannot be listed, or the API server's table has no status for the Node.
    Unknown,
}

/// The `nodeAffinity` of a PV, which says from which nodes the volume can be accessed.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct PvNodeAffinity {
    required: NodeSelector,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct NodeSelector {
    node_selector_terms: Vec<NodeSelectorTerm>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct NodeSelectorTerm {
    match_expressions: Vec<NodeSelectorRequirement>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct NodeSelectorRequirement {
    key: String,
    operator: String,
    values: Vec<String>,
}

impl NodeTopology {
    /// Lists the Nodes, and records their health and labels.
    pub(super) async fn read(reader: &ClusterReader) -> Result<Self, ReadError> {
        let mut topology = Self::default();
        let add = |[name, status]: [&str; 2], metadata: &RowMetadata| {
            // Such as Ready,SchedulingDisabled
            let health = match status.split(',').next() {
                Some("Ready") => NodeHealth::Ready,
                Some("") => NodeHealth::Unknown,
                _ => NodeHealth::NotReady,
            };
            topology.add_node(name, health, metadata);
        };
        let list = ListRequest::new(CORE_API, "nodes").with_row_metadata();
        topology.was_listed = reader.for_each_row(list, ["Name", "Status"], add).await?;
        Ok(topology)
    }

    /// Returns whether the Node with this name exists and is ready.
    pub(super) fn health(&self, node: &str) -> NodeHealth {
        let missing = if self.was_listed { NodeHealth::Missing } else { NodeHealth::Unknown };
        self.nodes.get(node).copied().unwrap_or(missing)
    }

    /// Returns why no ready node satisfies a PV's node affinity, or `None` if a ready node may
    /// satisfy it. If the affinity has several terms, the term that is easiest to satisfy is used.
    pub(super) fn unmet_affinity(&self, affinity: &PvNodeAffinity) -> Option<UnmetNodeAffinity> {
        // A term needs all its requirements, and the volume needs only one of its terms.
        let of_term = |term: &NodeSelectorTerm| {
            let unmet = term.match_expressions.iter().filter_map(|it| self.unmet_requirement(it));
            unmet.max_by_key(|obstacle| obstacle.needs_specific_node)
        };
        let all = affinity.required.node_selector_terms.iter().map(of_term);
        let all = all.collect::<Option<Vec<_>>>()?;
        all.into_iter().min_by_key(|it| (it.needs_specific_node, it.health == NodeHealth::Missing))
    }

    fn add_node(&mut self, name: &str, health: NodeHealth, metadata: &RowMetadata) {
        self.nodes.insert(name.to_owned(), health);
        let ids = metadata.annotations.get(NODE_IDS_ANNOTATION);
        let ids: BTreeMap<String, String> =
            ids.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
        let mut names = vec![name, name.split('.').next().unwrap_or(name)];
        names.extend(ids.values().chain(metadata.labels.get(HOSTNAME_LABEL)).map(String::as_str));
        for (key, value) in &metadata.labels {
            let label = self.labels.entry(key.clone()).or_default();
            label.is_shared |= label.values.contains_key(value);
            label.has_node_name |= names.contains(&value.as_str());
            *label.values.entry(value.clone()).or_default() |= health != NodeHealth::NotReady;
        }
    }

    /// Returns why no ready node has the label that a requirement needs, or `None` if a ready node
    /// may have the label. Only requirements with the operator `In` are checked.
    fn unmet_requirement(
        &self,
        requirement: &NodeSelectorRequirement,
    ) -> Option<UnmetNodeAffinity> {
        let NodeSelectorRequirement { key, operator, values } = requirement;
        if !self.was_listed || operator != "In" {
            return None;
        }
        let label = self.labels.get(key);
        let needs_specific_node =
            key == HOSTNAME_LABEL || label.is_some_and(NodeLabelUsage::identifies_single_node);
        let is_up = values.iter().filter_map(|value| label?.values.get(value)).max();
        let wanted = || format!("{key}={}", values.join(","));
        let (health, reason) = match is_up {
            Some(true) => return None,
            Some(false) => (NodeHealth::NotReady, format!("no node with {} is ready", wanted())),
            None if needs_specific_node => {
                (NodeHealth::Missing, format!("its node was deleted: no node has {}", wanted()))
            }
            None => (NodeHealth::Missing, format!("no node has {}", wanted())),
        };
        Some(UnmetNodeAffinity { health, needs_specific_node, reason })
    }
}

impl NodeLabelUsage {
    /// Returns whether each value of the label stands for one node, and not for a zone or a rack.
    fn identifies_single_node(&self) -> bool {
        !self.is_shared && (self.has_node_name || self.values.len() > MAX_ZONES)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    /// Builds a topology from pairs of a node's name and the node's value for the label `place`.
    /// All nodes are ready, except a node that is called `down`.
    fn topology_with_nodes(nodes: &[(&str, &str)]) -> NodeTopology {
        let mut topology = NodeTopology { was_listed: true, ..NodeTopology::default() };
        for (name, place) in nodes {
            let ids = json!({"disk.acme.io": format!("id-{name}")}).to_string();
            let metadata =
                json!({"labels": {"place": place}, "annotations": {NODE_IDS_ANNOTATION: ids}});
            let health = if *name == "down" { NodeHealth::NotReady } else { NodeHealth::Ready };
            topology.add_node(name, health, &from_value(metadata).unwrap());
        }
        topology
    }

    fn selector_term(key: &str, operator: &str, values: &[&str]) -> Value {
        json!({"matchExpressions": [{"key": key, "operator": operator, "values": values}]})
    }

    fn node_affinity(terms: &[Value]) -> PvNodeAffinity {
        from_value(json!({"required": {"nodeSelectorTerms": terms}})).unwrap()
    }

    #[test]
    fn a_node_affinity_is_unmet_only_if_no_term_matches_a_ready_node() {
        let topology = topology_with_nodes(&[("up", "up"), ("down", "down")]);
        let host = |values| selector_term("place", "In", values);
        for (terms, expected) in [
            (vec![], None),
            (vec![host(&["gone"])], Some(NodeHealth::Missing)),
            (vec![host(&["gone", "down"])], Some(NodeHealth::NotReady)),
            (vec![host(&["gone"]), host(&["down"])], Some(NodeHealth::NotReady)),
            (vec![host(&["down", "up"])], None),
            (vec![host(&["gone"]), host(&["up"])], None),
            (vec![selector_term("place", "NotIn", &["gone"])], None),
        ] {
            let affinity = node_affinity(&terms);
            assert_eq!(
                topology.unmet_affinity(&affinity).map(|it| it.health),
                expected,
                "{terms:?}"
            );
            assert!(NodeTopology::default().unmet_affinity(&affinity).is_none());
        }
    }

    #[test]
    fn a_label_identifies_one_node_if_its_unique_values_are_node_names_or_more_than_six() {
        let many = ["1", "2", "3", "4", "5", "6", "7"].map(|serial| ("node", serial));
        type NodesWithLabel<'a> = &'a [(&'a str, &'a str)];
        let cases: [(NodesWithLabel<'_>, &str, bool); 9] = [
            (&[("a", "a")], "place", true),
            (&[("a.example.org", "a")], "place", true),
            (&[("a", "id-a")], "place", true),
            (&many, "place", true),
            (&[], HOSTNAME_LABEL, true),
            (&[], "place", false),
            (&[("a", "fsn1")], "place", false),
            (&many[..3], "place", false),
            (&[("a", "a"), ("b", "a")], "place", false),
        ];
        for (nodes, key, expected) in cases {
            let obstacle = topology_with_nodes(nodes)
                .unmet_affinity(&node_affinity(&[selector_term(key, "In", &["empty"])]));
            assert_eq!(obstacle.unwrap().needs_specific_node, expected, "{key} on {nodes:?}");
        }
    }
}
