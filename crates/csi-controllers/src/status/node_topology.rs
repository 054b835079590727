//! Reads the health and labels of the Nodes, to find the PVs that no ready node can access.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::reader::{CORE_API, ClusterReader, ListRequest, ReadError, RowMetadata};

const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";
/// The annotation of a Node in which the kubelet stores each driver's node ID, as a JSON map.
const NODE_IDS_ANNOTATION: &str = "csi.volume.kubernetes.io/nodeid";
/// The largest number of zones that a cluster is assumed to have. This distinguishes zone labels
/// from labels that identify a single node: a label that differs on every node, and has more values
/// than this number, is not a zone label.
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
    /// Maps each value of the label to whether a node with that value is ready.
    has_ready_node: BTreeMap<String, bool>,
    /// Whether at least two nodes have the same value for this label.
    is_shared: bool,
    /// Whether, on at least one node, the value of this label is that node's name, host name or CSI
    /// node ID.
    has_node_name: bool,
}

/// The reason why no ready node satisfies the node affinity of a PV.
pub(super) struct UnmetNodeAffinity {
    /// The state of the nodes that match a PV's node affinity: `Missing` if no node matches, or
    /// `NotReady` if none of the matching nodes is ready.
    pub(super) health: NodeHealth,
    /// Whether the PV needs one particular node. Otherwise the PV needs any node of a zone, a rack
    /// or a similar group, to which an autoscaler can add a node.
    pub(super) needs_specific_node: bool,
    /// The explanation for the user of why no ready node satisfies the PV's node affinity.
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
        let add_row = |[name, status]: [&str; 2], metadata: &RowMetadata| {
            // The column has a list such as `Ready,SchedulingDisabled`.
            let health = match status.split(',').next() {
                Some("Ready") => NodeHealth::Ready,
                Some("NotReady" | "Unknown") => NodeHealth::NotReady,
                _ => NodeHealth::Unknown,
            };
            topology.add_node(name, health, metadata);
        };
        let list = ListRequest::new(CORE_API, "nodes").with_row_metadata();
        topology.was_listed = reader.for_each_row(list, ["Name", "Status"], add_row).await?;
        Ok(topology)
    }

    /// Returns whether the Node with this name exists and is ready.
    pub(super) fn health(&self, node: &str) -> NodeHealth {
        let fallback = if self.was_listed { NodeHealth::Missing } else { NodeHealth::Unknown };
        self.nodes.get(node).copied().unwrap_or(fallback)
    }

    /// Returns why no ready node satisfies a PV's node affinity. Returns `None` if a ready node
    /// satisfies it, or if that cannot be ruled out. If the affinity has several terms, the result
    /// describes the term that is most likely to be met later.
    pub(super) fn unmet_affinity(&self, affinity: &PvNodeAffinity) -> Option<UnmetNodeAffinity> {
        let mut unmet_terms = Vec::new();
        for term in &affinity.required.node_selector_terms {
            // The PV needs only one of its terms, so a term that may be met ends the search.
            unmet_terms.push(self.unmet_term(term)?);
        }
        unmet_terms
            .into_iter()
            .min_by_key(|unmet| (unmet.needs_specific_node, unmet.health == NodeHealth::Missing))
    }

    fn add_node(&mut self, name: &str, health: NodeHealth, metadata: &RowMetadata) {
        self.nodes.insert(name.to_owned(), health);

        let annotation = metadata.annotations.get(NODE_IDS_ANNOTATION);
        let node_ids: BTreeMap<String, String> =
            annotation.and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default();
        let short_name = name.split('.').next().unwrap_or(name);
        let mut node_names = vec![name, short_name];
        node_names.extend(node_ids.values().map(String::as_str));
        node_names.extend(metadata.labels.get(HOSTNAME_LABEL).map(String::as_str));

        for (key, value) in &metadata.labels {
            let label = self.labels.entry(key.clone()).or_default();
            label.is_shared |= label.has_ready_node.contains_key(value);
            label.has_node_name |= node_names.contains(&value.as_str());
            let has_ready_node = label.has_ready_node.entry(value.clone()).or_default();
            *has_ready_node |= health != NodeHealth::NotReady;
        }
    }

    /// Returns why no ready node satisfies one term of a node affinity. Returns `None` if each
    /// requirement of the term is met by some ready node, or cannot be checked.
    fn unmet_term(&self, term: &NodeSelectorTerm) -> Option<UnmetNodeAffinity> {
        term.match_expressions
            .iter()
            .filter_map(|requirement| self.unmet_requirement(requirement))
            .max_by_key(|unmet| unmet.needs_specific_node)
    }

    /// Returns why no ready node meets one requirement of a node affinity, or `None` if a ready
    /// node meets it. Also returns `None` if the requirement cannot be checked, because its
    /// operator is not `In` or the Nodes could not be listed.
    fn unmet_requirement(
        &self,
        requirement: &NodeSelectorRequirement,
    ) -> Option<UnmetNodeAffinity> {
        let NodeSelectorRequirement { key, operator, values } = requirement;
        if !self.was_listed || operator != "In" {
            return None;
        }
        let label = self.labels.get(key);
        let mut has_matching_node = false;
        for value in values {
            match label.and_then(|label| label.has_ready_node.get(value)) {
                Some(true) => return None,
                Some(false) => has_matching_node = true,
                None => {}
            }
        }

        let needs_specific_node =
            key == HOSTNAME_LABEL || label.is_some_and(NodeLabelUsage::identifies_single_node);
        let required_label = format!("{key}={}", values.join(","));
        let health = if has_matching_node { NodeHealth::NotReady } else { NodeHealth::Missing };
        let reason = if has_matching_node {
            format!("no node with {required_label} is ready")
        } else if needs_specific_node {
            format!("its node was deleted: no node has {required_label}")
        } else {
            format!("no node has {required_label}")
        };
        Some(UnmetNodeAffinity { health, needs_specific_node, reason })
    }
}

impl NodeLabelUsage {
    /// Returns whether each value of the label stands for one node, and not for a zone or a rack.
    fn identifies_single_node(&self) -> bool {
        !self.is_shared && (self.has_node_name || self.has_ready_node.len() > MAX_ZONES)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    /// Builds a [`NodeTopology`] for a test. Each pair is the name of a node, and the value of that
    /// node's label `place`. All nodes are ready, except a node with the name `down`.
    fn topology_with_nodes(nodes: &[(&str, &str)]) -> NodeTopology {
        let mut topology = NodeTopology { was_listed: true, ..NodeTopology::default() };
        for (name, label_value) in nodes {
            let node_ids = json!({"disk.acme.io": format!("id-{name}")}).to_string();
            let metadata = json!({
                "labels": {"place": label_value},
                "annotations": {NODE_IDS_ANNOTATION: node_ids},
            });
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
    fn status_command_reports_a_pvs_node_affinity_as_unmet_only_if_no_term_matches_a_ready_node() {
        let topology = topology_with_nodes(&[("up", "up"), ("down", "down")]);
        let label_in = |values| selector_term("place", "In", values);
        for (terms, expected) in [
            (vec![], None),
            (vec![label_in(&["gone"])], Some(NodeHealth::Missing)),
            (vec![label_in(&["gone", "down"])], Some(NodeHealth::NotReady)),
            (vec![label_in(&["gone"]), label_in(&["down"])], Some(NodeHealth::NotReady)),
            (vec![label_in(&["down", "up"])], None),
            (vec![label_in(&["gone"]), label_in(&["up"])], None),
            (vec![selector_term("place", "NotIn", &["gone"])], None),
        ] {
            let affinity = node_affinity(&terms);
            let health = topology.unmet_affinity(&affinity).map(|unmet| unmet.health);
            assert_eq!(health, expected, "{terms:?}");
            assert!(NodeTopology::default().unmet_affinity(&affinity).is_none());
        }
    }

    #[test]
    fn status_command_distinguishes_node_labels_that_identify_a_single_node_from_zone_labels() {
        let seven_nodes = ["1", "2", "3", "4", "5", "6", "7"].map(|serial| ("node", serial));
        type NodesWithLabel<'a> = &'a [(&'a str, &'a str)];
        let cases: [(NodesWithLabel<'_>, &str, bool); 9] = [
            (&[("a", "a")], "place", true),
            (&[("a.example.org", "a")], "place", true),
            (&[("a", "id-a")], "place", true),
            (&seven_nodes, "place", true),
            (&[], HOSTNAME_LABEL, true),
            (&[], "place", false),
            (&[("a", "fsn1")], "place", false),
            (&seven_nodes[..3], "place", false),
            (&[("a", "a"), ("b", "a")], "place", false),
        ];
        for (nodes, key, expected) in cases {
            let affinity = node_affinity(&[selector_term(key, "In", &["empty"])]);
            let unmet = topology_with_nodes(nodes).unmet_affinity(&affinity);
            assert_eq!(unmet.unwrap().needs_specific_node, expected, "{key} on {nodes:?}");
        }
    }
}
