//! Which nodes exist and are ready, and so which volumes no node can reach.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::reader::{CORE_API, ClusterReader, ListRequest, ReadError, RowMetadata};

const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";
/// The kubelet keeps each driver's ID of the node here, as a JSON map.
const NODE_IDS_ANNOTATION: &str = "csi.volume.kubernetes.io/nodeid";
/// A cluster with one node in each zone also has a different value on each node, up to this size.
const MAX_ZONES: usize = 6;

/// The Nodes of the cluster. The default is for Nodes that cannot be read.
#[derive(Default)]
pub(super) struct NodeTopology {
    was_listed: bool,
    nodes: BTreeMap<String, NodeHealth>,
    /// By the key of the label.
    labels: BTreeMap<String, NodeLabelUsage>,
}

/// How the nodes use a label.
#[derive(Default)]
struct NodeLabelUsage {
    /// For each value, whether any node with that value is ready.
    values: BTreeMap<String, bool>,
    /// Two nodes have the same value.
    is_shared: bool,
    /// On some node, the value is the node's name, host name or CSI node ID.
    has_node_name: bool,
}

/// Why no ready node can reach a volume.
pub(super) struct UnmetNodeAffinity {
    pub(super) health: NodeHealth,
    /// Whether the volume needs one particular node. Otherwise it needs any node of a zone, rack or the
    /// like, and an autoscaler may add one.
    pub(super) needs_specific_node: bool,
    pub(super) reason: String,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum NodeHealth {
    Ready,
    NotReady,
    Missing,
    Unknown,
}

/// The `nodeAffinity` of a PersistentVolume.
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

    pub(super) fn health(&self, node: &str) -> NodeHealth {
        let missing = if self.was_listed { NodeHealth::Missing } else { NodeHealth::Unknown };
        self.nodes.get(node).copied().unwrap_or(missing)
    }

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
    fn identifies_single_node(&self) -> bool {
        !self.is_shared && (self.has_node_name || self.values.len() > MAX_ZONES)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    /// Nodes with a name and a value of the label `place`. The node `down` is not ready.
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
