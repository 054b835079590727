//! Which nodes exist and are ready, and so which volumes no node can reach.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::reader::{CORE, ClusterReader, ListRequest, ReadError, RowMetadata};

const HOSTNAME: &str = "kubernetes.io/hostname";
/// The kubelet keeps each driver's ID of the node here, as a JSON map.
const NODE_IDS: &str = "csi.volume.kubernetes.io/nodeid";
/// A cluster with one node in each zone also has a different value on each node, up to this size.
const MAX_ZONES: usize = 6;

/// The Nodes of the cluster. The default is for Nodes that cannot be read.
#[derive(Default)]
pub(super) struct NodeTopology {
    is_known: bool,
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
    pub(super) is_one_node: bool,
    pub(super) reason: String,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum NodeHealth {
    Ready,
    NotReady,
    Gone,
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
            topology.add(name, health, metadata);
        };
        let list = ListRequest::new(CORE, "nodes").with_labels();
        topology.is_known = reader.rows(list, ["Name", "Status"], add).await?;
        Ok(topology)
    }

    pub(super) fn health(&self, node: &str) -> NodeHealth {
        let missing = if self.is_known { NodeHealth::Gone } else { NodeHealth::Unknown };
        self.nodes.get(node).copied().unwrap_or(missing)
    }

    pub(super) fn obstacle(&self, affinity: &PvNodeAffinity) -> Option<UnmetNodeAffinity> {
        // A term needs all its requirements, and the volume needs only one of its terms.
        let of_term = |term: &NodeSelectorTerm| {
            let unmet = term.match_expressions.iter().filter_map(|it| self.unmet(it));
            unmet.max_by_key(|obstacle| obstacle.is_one_node)
        };
        let all = affinity.required.node_selector_terms.iter().map(of_term);
        let all = all.collect::<Option<Vec<_>>>()?;
        all.into_iter().min_by_key(|it| (it.is_one_node, it.health == NodeHealth::Gone))
    }

    fn add(&mut self, name: &str, health: NodeHealth, metadata: &RowMetadata) {
        self.nodes.insert(name.to_owned(), health);
        let ids = metadata.annotations.get(NODE_IDS);
        let ids: BTreeMap<String, String> =
            ids.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
        let mut names = vec![name, name.split('.').next().unwrap_or(name)];
        names.extend(ids.values().chain(metadata.labels.get(HOSTNAME)).map(String::as_str));
        for (key, value) in &metadata.labels {
            let label = self.labels.entry(key.clone()).or_default();
            label.is_shared |= label.values.contains_key(value);
            label.has_node_name |= names.contains(&value.as_str());
            *label.values.entry(value.clone()).or_default() |= health != NodeHealth::NotReady;
        }
    }

    fn unmet(&self, requirement: &NodeSelectorRequirement) -> Option<UnmetNodeAffinity> {
        let NodeSelectorRequirement { key, operator, values } = requirement;
        if !self.is_known || operator != "In" {
            return None;
        }
        let label = self.labels.get(key);
        let is_one_node = key == HOSTNAME || label.is_some_and(NodeLabelUsage::names_one_node);
        let is_up = values.iter().filter_map(|value| label?.values.get(value)).max();
        let wanted = || format!("{key}={}", values.join(","));
        let (health, reason) = match is_up {
            Some(true) => return None,
            Some(false) => (NodeHealth::NotReady, format!("no node with {} is ready", wanted())),
            None if is_one_node => {
                (NodeHealth::Gone, format!("its node was deleted: no node has {}", wanted()))
            }
            None => (NodeHealth::Gone, format!("no node has {}", wanted())),
        };
        Some(UnmetNodeAffinity { health, is_one_node, reason })
    }
}

impl NodeLabelUsage {
    fn names_one_node(&self) -> bool {
        !self.is_shared && (self.has_node_name || self.values.len() > MAX_ZONES)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    /// Nodes with a name and a value of the label `place`. The node `down` is not ready.
    fn topology(nodes: &[(&str, &str)]) -> NodeTopology {
        let mut topology = NodeTopology { is_known: true, ..NodeTopology::default() };
        for (name, place) in nodes {
            let ids = json!({"disk.acme.io": format!("id-{name}")}).to_string();
            let metadata = json!({"labels": {"place": place}, "annotations": {NODE_IDS: ids}});
            let health = if *name == "down" { NodeHealth::NotReady } else { NodeHealth::Ready };
            topology.add(name, health, &from_value(metadata).unwrap());
        }
        topology
    }

    fn term(key: &str, operator: &str, values: &[&str]) -> Value {
        json!({"matchExpressions": [{"key": key, "operator": operator, "values": values}]})
    }

    fn affinity(terms: &[Value]) -> PvNodeAffinity {
        from_value(json!({"required": {"nodeSelectorTerms": terms}})).unwrap()
    }

    #[test]
    fn a_volume_is_out_of_reach_if_no_term_can_match() {
        let topology = topology(&[("up", "up"), ("down", "down")]);
        let host = |values| term("place", "In", values);
        for (terms, expected) in [
            (vec![], None),
            (vec![host(&["gone"])], Some(NodeHealth::Gone)),
            (vec![host(&["gone", "down"])], Some(NodeHealth::NotReady)),
            (vec![host(&["gone"]), host(&["down"])], Some(NodeHealth::NotReady)),
            (vec![host(&["down", "up"])], None),
            (vec![host(&["gone"]), host(&["up"])], None),
            (vec![term("place", "NotIn", &["gone"])], None),
        ] {
            let affinity = affinity(&terms);
            assert_eq!(topology.obstacle(&affinity).map(|it| it.health), expected, "{terms:?}");
            assert!(NodeTopology::default().obstacle(&affinity).is_none());
        }
    }

    #[test]
    fn the_nodes_show_whether_a_key_names_one_node() {
        let many = ["1", "2", "3", "4", "5", "6", "7"].map(|serial| ("node", serial));
        type NodesWithLabel<'a> = &'a [(&'a str, &'a str)];
        let cases: [(NodesWithLabel<'_>, &str, bool); 9] = [
            (&[("a", "a")], "place", true),
            (&[("a.example.org", "a")], "place", true),
            (&[("a", "id-a")], "place", true),
            (&many, "place", true),
            (&[], HOSTNAME, true),
            (&[], "place", false),
            (&[("a", "fsn1")], "place", false),
            (&many[..3], "place", false),
            (&[("a", "a"), ("b", "a")], "place", false),
        ];
        for (nodes, key, expected) in cases {
            let obstacle = topology(nodes).obstacle(&affinity(&[term(key, "In", &["empty"])]));
            assert_eq!(obstacle.unwrap().is_one_node, expected, "{key} on {nodes:?}");
        }
    }
}
