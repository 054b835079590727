//! Which nodes exist and are ready, and so which volumes no node can reach.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::reader::{CORE, List, ReadError, Reader};

/// The Nodes of the cluster. The default is for Nodes that cannot be read.
#[derive(Default)]
pub(super) struct Topology {
    is_known: bool,
    nodes: BTreeMap<String, Health>,
    /// Whether any of the nodes with a label is ready, by `key=value`.
    labels: BTreeMap<String, bool>,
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
        let add = |[name, status]: [&str; 2], labels: &BTreeMap<String, String>| {
            // Such as Ready,SchedulingDisabled
            let health = match status.split(',').next() {
                Some("Ready") => Health::Ready,
                Some("") => Health::Unknown,
                _ => Health::NotReady,
            };
            topology.nodes.insert(name.to_owned(), health);
            for (key, value) in labels {
                let is_up = topology.labels.entry(format!("{key}={value}")).or_default();
                *is_up |= health != Health::NotReady;
            }
        };
        let list = List::new(CORE, "nodes").with_labels();
        topology.is_known = reader.rows(list, ["Name", "Status"], add).await?;
        Ok(topology)
    }

    pub(super) fn health(&self, node: &str) -> Health {
        let missing = if self.is_known { Health::Gone } else { Health::Unknown };
        self.nodes.get(node).copied().unwrap_or(missing)
    }

    /// Why no ready node can reach a volume, if that is certain.
    pub(super) fn obstacle(&self, affinity: &Affinity) -> Option<(Health, String)> {
        let of_term = |term: &Term| term.match_expressions.iter().find_map(|it| self.unmet(it));
        // One term is enough.
        let all = affinity.required.node_selector_terms.iter().map(of_term);
        all.collect::<Option<Vec<_>>>()?.into_iter().min_by_key(|it| it.0 == Health::Gone)
    }

    fn unmet(&self, requirement: &Requirement) -> Option<(Health, String)> {
        let Requirement { key, operator, values } = requirement;
        // An autoscaler may empty a zone, and fills it again for a pod.
        let is_area = key.ends_with("zone") || key.ends_with("region");
        if !self.is_known || operator != "In" || is_area {
            return None;
        }
        let is_up = values.iter().filter_map(|it| self.labels.get(&format!("{key}={it}"))).max();
        let label = || format!("{key}={}", values.join(","));
        match is_up {
            Some(true) => None,
            Some(false) => Some((Health::NotReady, format!("no node with {} is ready", label()))),
            None => Some((Health::Gone, format!("its node is gone: no node has {}", label()))),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_volume_is_out_of_reach_if_no_term_can_match() {
        let labels =
            BTreeMap::from([("host=up".to_owned(), true), ("host=down".to_owned(), false)]);
        let topology = Topology { is_known: true, labels, ..Topology::default() };
        let term = |key, operator, values: &[&str]| json!({"matchExpressions": [{"key": key, "operator": operator, "values": values}]});
        let host = |values| term("host", "In", values);
        for (terms, expected) in [
            (vec![], None),
            (vec![host(&["gone"])], Some(Health::Gone)),
            (vec![host(&["gone", "down"])], Some(Health::NotReady)),
            (vec![host(&["gone"]), host(&["down"])], Some(Health::NotReady)),
            (vec![host(&["down", "up"])], None),
            (vec![host(&["gone"]), host(&["up"])], None),
            (vec![term("host", "NotIn", &["gone"])], None),
            (vec![term("topology.kubernetes.io/zone", "In", &["empty"])], None),
        ] {
            let affinity = from_value(json!({"required": {"nodeSelectorTerms": terms}})).unwrap();
            assert_eq!(topology.obstacle(&affinity).map(|it| it.0), expected, "{terms:?}");
            assert_eq!(Topology::default().obstacle(&affinity), None);
        }
    }
}
