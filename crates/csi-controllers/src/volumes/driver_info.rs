//! The driver that the controllers work for: what it is called, what it can do, and for which volumes.

use std::collections::BTreeMap;

use csi_identity::ControllerCapability;
use csi_proto::csi::v1::Topology;

pub(crate) const DRIVER_NAME_LABEL: &str = "csi.storage.k8s.io/drivername";
/// What external-provisioner calls itself on each node.
const UPSTREAM_MANAGER_NAME: &str = "external-provisioner";
const MAX_LABEL_VALUE_LENGTH: usize = 63;

/// What the decisions depend on.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct DriverInfo {
    /// Such as `disk.acme.io`.
    pub(crate) name: String,
    pub(crate) scope: ManagedScope,
    pub(crate) capabilities: Vec<ControllerCapability>,
    /// Whether it makes snapshots of several volumes at once.
    pub(crate) has_group_snapshots: bool,
    /// Tells volumes of this process from those of others, as external-provisioner does.
    pub(crate) provisioner_identity: String,
}

/// Which volumes of the driver this process manages.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum ManagedScope {
    /// Those that only this node can use.
    Node(LocalNode),
    /// All. With a topology, some nodes cannot use some volumes.
    Cluster { has_topology: bool },
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct LocalNode {
    /// Name of the Node object.
    pub(crate) name: String,
    /// What volumes on this node can be found by.
    pub(crate) topology: Topology,
}

impl DriverInfo {
    pub(crate) fn has_capability(&self, capability: ControllerCapability) -> bool {
        self.capabilities.contains(&capability)
    }

    /// None if this process works for the whole cluster.
    pub(crate) fn local_node(&self) -> Option<&LocalNode> {
        match &self.scope {
            ManagedScope::Node(node) => Some(node),
            ManagedScope::Cluster { .. } => None,
        }
    }

    pub(crate) fn has_topology(&self) -> bool {
        self.scope != ManagedScope::Cluster { has_topology: false }
    }

    /// Where the volumes of this node can be used.
    pub(crate) fn local_topology(&self) -> Option<&Topology> {
        self.local_node().map(|node| &node.topology)
    }

    /// Labels of objects that are taken care of here.
    ///
    /// external-provisioner puts them on CSIStorageCapacities, with the same values. We put them on
    /// PersistentVolumes too, so that a node can list its volumes.
    pub(crate) fn ownership_labels(&self) -> BTreeMap<String, String> {
        let manager = self.local_node().map(|node| managed_by_label_value(&node.name));
        BTreeMap::from([
            (DRIVER_NAME_LABEL.to_owned(), self.name.clone()),
            (
                "csi.storage.k8s.io/managed-by".to_owned(),
                manager.unwrap_or_else(|| UPSTREAM_MANAGER_NAME.to_owned()),
            ),
        ])
    }

    /// Whether an object has the [ownership labels](Self::ownership_labels) of this process.
    pub(crate) fn matches_ownership_labels(&self, labels: &BTreeMap<String, String>) -> bool {
        labels.get(DRIVER_NAME_LABEL) == Some(&self.name)
            && self.ownership_labels().iter().all(|(key, value)| labels.get(key) == Some(value))
    }

    /// The [ownership labels](Self::ownership_labels) as the API server wants them in a query.
    pub(crate) fn ownership_selector(&self) -> String {
        let labels = self.ownership_labels();
        labels.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",")
    }
}

/// A label value for a node. Long names are shortened in the same way as by external-provisioner.
fn managed_by_label_value(node: &str) -> String {
    let name = format!("{UPSTREAM_MANAGER_NAME}-{node}");
    if name.len() <= MAX_LABEL_VALUE_LENGTH {
        return name;
    }
    match MAX_LABEL_VALUE_LENGTH.checked_sub(10 + node.len()) {
        None | Some(0) => format!("{UPSTREAM_MANAGER_NAME}-{:08x}", fnv1a(&name)),
        Some(rest) => format!(
            "{}-{:08x}-{node}",
            &UPSTREAM_MANAGER_NAME[..rest],
            fnv1a(UPSTREAM_MANAGER_NAME)
        ),
    }
}

fn fnv1a(text: &str) -> u32 {
    text.bytes().fold(0x811c_9dc5, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193))
}

#[cfg(test)]
impl DriverInfo {
    /// A driver for tests, with volumes that stay on its node.
    pub(crate) fn example() -> Self {
        Self {
            name: "loop.csi.internal".into(),
            scope: ManagedScope::Node(LocalNode {
                name: "node-1".into(),
                topology: Topology { segments: [("node".into(), "node-1".into())].into() },
            }),
            capabilities: vec![],
            has_group_snapshots: false,
            provisioner_identity: String::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The values are those of external-provisioner's own test.
    #[test]
    fn the_managed_by_label_shortens_long_node_names_as_external_provisioner_does() {
        for (letters, expected) in [
            (1, "external-provisioner-nodea".to_owned()),
            (38, format!("external-provisioner-node{}", "a".repeat(38))),
            (39, format!("external-p-53f40b57-node{}", "a".repeat(39))),
            (48, format!("e-53f40b57-node{}", "a".repeat(48))),
            (49, "external-provisioner-a3607ff1".to_owned()),
            (63, "external-provisioner-df38e37f".to_owned()),
        ] {
            assert_eq!(managed_by_label_value(&format!("node{}", "a".repeat(letters))), expected);
        }
    }
}
