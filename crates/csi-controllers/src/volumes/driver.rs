//! The driver that the controllers work for: what it is called, what it can do, and for which volumes.

use std::collections::BTreeMap;

use csi_identity::ControllerCapability;
use csi_proto::csi::v1::Topology;
use k8s_openapi::api::core::v1::{NodeSelectorRequirement, NodeSelectorTerm, VolumeNodeAffinity};

/// What external-provisioner calls itself on each node.
const MANAGER: &str = "external-provisioner";
const MAX_LABEL: usize = 63;

/// What the decisions depend on.
#[derive(Clone, Debug)]
pub(crate) struct Driver {
    /// Such as `disk.acme.io`.
    pub(crate) name: String,
    /// The node whose volumes are taken care of here. None for all volumes of the driver.
    pub(crate) node: Option<Node>,
    /// Whether some nodes cannot use some volumes.
    pub(crate) has_topology: bool,
    pub(crate) capabilities: Vec<ControllerCapability>,
    /// Tells volumes of this process from those of others, as external-provisioner does.
    pub(crate) identity: String,
}

#[derive(Clone, Debug)]
pub(crate) struct Node {
    /// Name of the Node object.
    pub(crate) name: String,
    /// What volumes on this node can be found by.
    pub(crate) topology: Topology,
}

impl Driver {
    pub(crate) fn can(&self, capability: ControllerCapability) -> bool {
        self.capabilities.contains(&capability)
    }

    /// Whether a claim with this node is taken care of here.
    pub(crate) fn serves(&self, node: Option<&String>) -> bool {
        self.node.as_ref().is_none_or(|own| node == Some(&own.name))
    }

    /// Where the volumes of this node can be used.
    pub(crate) fn topology(&self) -> Option<&Topology> {
        self.node.as_ref().map(|node| &node.topology)
    }

    /// Labels of objects that are taken care of here.
    ///
    /// external-provisioner puts them on CSIStorageCapacities, with the same values. We put them on
    /// PersistentVolumes too, because a node cannot watch its volumes otherwise.
    pub(crate) fn labels(&self) -> BTreeMap<String, String> {
        let manager = self.node.as_ref().map(|node| managed_by(&node.name));
        BTreeMap::from([
            ("csi.storage.k8s.io/drivername".to_owned(), self.name.clone()),
            (
                "csi.storage.k8s.io/managed-by".to_owned(),
                manager.unwrap_or_else(|| MANAGER.to_owned()),
            ),
        ])
    }

    /// The [`labels`](Self::labels) as the API server wants them in a query.
    pub(crate) fn selector(&self) -> String {
        let labels = self.labels();
        labels.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",")
    }

    /// Whether a volume with these nodes is taken care of here: on a node, if it can only be used here.
    pub(crate) fn owns(&self, affinity: Option<&VolumeNodeAffinity>) -> bool {
        let Some(node) = &self.node else { return true };
        let terms =
            affinity.and_then(|affinity| Some(&affinity.required.as_ref()?.node_selector_terms));
        terms.is_some_and(|terms| terms.iter().any(|term| node.matches(term)))
    }
}

impl Node {
    fn matches(&self, term: &NodeSelectorTerm) -> bool {
        let expressions = term.match_expressions.as_deref().unwrap_or_default();
        // A term without expressions matches no node.
        !expressions.is_empty()
            && term.match_fields.as_ref().is_none_or(Vec::is_empty)
            && expressions.iter().all(|expression| self.satisfies(expression))
    }

    fn satisfies(&self, expression: &NodeSelectorRequirement) -> bool {
        let NodeSelectorRequirement { key, operator, values } = expression;
        let values = values.as_deref().unwrap_or_default();
        // Nobody writes other operators for volumes. What is not understood is not ours.
        operator == "In"
            && self.topology.segments.get(key).is_some_and(|value| values.contains(value))
    }
}

/// A label value for a node. Long names are shortened in the same way as by external-provisioner.
fn managed_by(node: &str) -> String {
    let name = format!("{MANAGER}-{node}");
    if name.len() <= MAX_LABEL {
        return name;
    }
    match MAX_LABEL.checked_sub(10 + node.len()) {
        None | Some(0) => format!("{MANAGER}-{:08x}", fnv1a(&name)),
        Some(rest) => format!("{}-{:08x}-{node}", &MANAGER[..rest], fnv1a(MANAGER)),
    }
}

fn fnv1a(text: &str) -> u32 {
    text.bytes().fold(0x811c_9dc5, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193))
}

#[cfg(test)]
impl Driver {
    /// A driver for tests, with volumes that stay on its node.
    pub(crate) fn example() -> Self {
        Self {
            name: "loop.csi.internal".into(),
            node: Some(Node {
                name: "node-1".into(),
                topology: Topology { segments: [("node".into(), "node-1".into())].into() },
            }),
            has_topology: true,
            capabilities: vec![],
            identity: String::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    /// The values are those of external-provisioner's own test.
    #[test]
    fn long_node_names_are_shortened() {
        for (letters, expected) in [
            (1, "external-provisioner-nodea".to_owned()),
            (38, format!("external-provisioner-node{}", "a".repeat(38))),
            (39, format!("external-p-53f40b57-node{}", "a".repeat(39))),
            (48, format!("e-53f40b57-node{}", "a".repeat(48))),
            (49, "external-provisioner-a3607ff1".to_owned()),
            (63, "external-provisioner-df38e37f".to_owned()),
        ] {
            assert_eq!(managed_by(&format!("node{}", "a".repeat(letters))), expected);
        }
    }

    #[test]
    fn volumes_belong_to_nodes() {
        let segments =
            [("zone", "z1"), ("node", "n1")].map(|(key, value)| (key.into(), value.into()));
        let topology = Topology { segments: segments.into() };
        let node = Some(Node { name: "n1".into(), topology });
        let driver = Driver { node, ..Driver::example() };
        let owns = |terms: Value| {
            let affinity = json!({"required": {"nodeSelectorTerms": terms}});
            driver.owns(Some(&from_value(affinity).unwrap()))
        };
        let is_in =
            |key: &str, values: &[&str]| json!({"key": key, "operator": "In", "values": values});
        for own in [
            json!([{"matchExpressions": [is_in("node", &["n1"]), is_in("zone", &["z1"])]}]),
            json!([{"matchExpressions": [is_in("node", &["n2"])]}, {"matchExpressions": [is_in("node", &["n0", "n1"])]}]),
        ] {
            assert!(owns(own.clone()), "{own}");
        }
        for foreign in [
            json!([]),
            json!([{}]),
            json!([{"matchExpressions": [is_in("node", &["n2"])]}]),
            json!([{"matchExpressions": [is_in("node", &["n1"]), is_in("rack", &["r1"])]}]),
            json!([{"matchExpressions": [{"key": "node", "operator": "Exists"}]}]),
            json!([{"matchExpressions": [is_in("node", &["n1"])], "matchFields": [is_in("metadata.name", &["n2"])]}]),
        ] {
            assert!(!owns(foreign.clone()), "{foreign}");
        }
        assert!(!driver.owns(None));
    }
}
