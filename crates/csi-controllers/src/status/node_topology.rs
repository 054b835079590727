//! Which nodes exist and are ready, and so which volumes no node can reach.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::reader::{CORE, Labels, List, ReadError, Reader};

const HOSTNAME: &str = "kubernetes.io/hostname";
/// The kubelet keeps each driver's ID of the node here, as a JSON map.
const NODE_IDS: &str = "csi.volume.kubernetes.io/nodeid";
/// A cluster with one node in each zone also has a different value on each node, up to this size.
const MAX_ZONES: usize = 6;

/// The Nodes of the cluster. The default is for Nodes that cannot be read.
#[derive(Default)]
pub(super) struct Topology {
    is_known: bool,
    nodes: BTreeMap<String, Health>,
    /// By the key of the label.
    labels: BTreeMap<String, Label>,
}

/// How the nodes use a label.
#[derive(Default)]
struct Label {
    /// For each value, whether any node with that value is ready.
    values: BTreeMap<String, bool>,
    /// Two nodes have the same value.
    is_shared: bool,
    /// On some node, the value is the node's name, host name or CSI node ID.
    has_node_name: bool,
}

/// Why no ready node can reach a volume.
pub(super) struct Obstacle {
    pub(super) health: Health,
    /// Whether the volume needs one particular node. Otherwise it needs any node of a zone, rack or the
    /// like, and an autoscaler may add one.
    pub(super) is_one_node: bool,
    pub(super) reason: String,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Health {
    Ready,
    NotReady,
    Gone,
    Unknown,
}

/// The `nodeAffinity` of a PersistentVolume.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Affinity {
    required: Selector,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Selector {
    node_selector_terms: Vec<Term>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Term {
    match_expressions: Vec<Requirement>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Requirement {
    key: String,
    operator: String,
    values: Vec<String>,
}

impl Topology {
    pub(super) async fn read(reader: &Reader) -> Result<Self, ReadError> {
        let mut topology = Self::default();
        let add = |[name, status]: [&str; 2], metadata: &Labels| {
            // Such as Ready,SchedulingDisabled
            let health = match status.split(',').next() {
                Some("Ready") => Health::Ready,
                Some("") => Health::Unknown,
                _ => Health::NotReady,
            };
            topology.add(name, health, metadata);
        };
        let list = List::new(CORE, "nodes").with_labels();
        topology.is_known = reader.rows(list, ["Name", "Status"], add).await?;
        Ok(topology)
    }

    pub(super) fn health(&self, node: &str) -> Health {
        let missing = if self.is_known { Health::Gone } else { Health::Unknown };
        self.nodes.get(node).copied().unwrap_or(missing)
    }

    pub(super) fn obstacle(&self, affinity: &Affinity) -> Option<Obstacle> {
        // A term needs all its requirements, and the volume needs only one of its terms.
        let of_term = |term: &Term| {
            let unmet = term.match_expressions.iter().filter_map(|it| self.unmet(it));
            unmet.max_by_key(|obstacle| obstacle.is_one_node)
        };
        let all = affinity.required.node_selector_terms.iter().map(of_term);
        let all = all.collect::<Option<Vec<_>>>()?;
        all.into_iter().min_by_key(|it| (it.is_one_node, it.health == Health::Gone))
    }

    fn add(&mut self, name: &str, health: Health, metadata: &Labels) {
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
            *label.values.entry(value.clone()).or_default() |= health != Health::NotReady;
        }
    }

    fn unmet(&self, requirement: &Requirement) -> Option<Obstacle> {
        let Requirement { key, operator, values } = requirement;
        if !self.is_known || operator != "In" {
            return None;
        }
        let label = self.labels.get(key);
        let is_one_node = key == HOSTNAME || label.is_some_and(Label::names_one_node);
        let is_up = values.iter().filter_map(|value| label?.values.get(value)).max();
        let wanted = || format!("{key}={}", values.join(","));
        let (health, reason) = match is_up {
            Some(true) => return None,
            Some(false) => (Health::NotReady, format!("no node with {} is ready", wanted())),
            None if is_one_node => {
                (Health::Gone, format!("its node was deleted: no node has {}", wanted()))
            }
            None => (Health::Gone, format!("no node has {}", wanted())),
        };
        Some(Obstacle { health, is_one_node, reason })
    }
}

impl Label {
    fn names_one_node(&self) -> bool {
        !self.is_shared && (self.has_node_name || self.values.len() > MAX_ZONES)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    /// Nodes with a name and a value of the label `place`. The node `down` is not ready.
    fn topology(nodes: &[(&str, &str)]) -> Topology {
        let mut topology = Topology { is_known: true, ..Topology::default() };
        for (name, place) in nodes {
            let ids = json!({"disk.acme.io": format!("id-{name}")}).to_string();
            let metadata = json!({"labels": {"place": place}, "annotations": {NODE_IDS: ids}});
            let health = if *name == "down" { Health::NotReady } else { Health::Ready };
            topology.add(name, health, &from_value(metadata).unwrap());
        }
        topology
    }

    fn term(key: &str, operator: &str, values: &[&str]) -> Value {
        json!({"matchExpressions": [{"key": key, "operator": operator, "values": values}]})
    }

    fn affinity(terms: &[Value]) -> Affinity {
        from_value(json!({"required": {"nodeSelectorTerms": terms}})).unwrap()
    }

    #[test]
    fn a_volume_is_out_of_reach_if_no_term_can_match() {
        let topology = topology(&[("up", "up"), ("down", "down")]);
        let host = |values| term("place", "In", values);
        for (terms, expected) in [
            (vec![], None),
            (vec![host(&["gone"])], Some(Health::Gone)),
            (vec![host(&["gone", "down"])], Some(Health::NotReady)),
            (vec![host(&["gone"]), host(&["down"])], Some(Health::NotReady)),
            (vec![host(&["down", "up"])], None),
            (vec![host(&["gone"]), host(&["up"])], None),
            (vec![term("place", "NotIn", &["gone"])], None),
        ] {
            let affinity = affinity(&terms);
            assert_eq!(topology.obstacle(&affinity).map(|it| it.health), expected, "{terms:?}");
            assert!(Topology::default().obstacle(&affinity).is_none());
        }
    }

    #[test]
    fn the_nodes_show_whether_a_key_names_one_node() {
        let many = ["1", "2", "3", "4", "5", "6", "7"].map(|serial| ("node", serial));
        type Labels<'a> = &'a [(&'a str, &'a str)];
        let cases: [(Labels<'_>, &str, bool); 9] = [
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
