//! Describes the driver that the controllers work for: its name, capabilities and scope.

use std::collections::BTreeMap;

use csi_identity::ControllerCapability;
use csi_proto::csi::v1::Topology;

use crate::api::error::ReconcileError;

/// The label that names the driver on CSIStorageCapacity objects and on PVs of local volumes.
pub(crate) const DRIVER_NAME_LABEL: &str = "csi.storage.k8s.io/drivername";
/// The name that the upstream external-provisioner writes into the label
/// `csi.storage.k8s.io/managed-by`. This provisioner writes the same name, for compatibility.
const UPSTREAM_MANAGER_NAME: &str = "external-provisioner";
const MAX_LABEL_VALUE_LENGTH: usize = 63;

/// The driver's name and capabilities, and whether this process manages the volumes of one node or
/// of the whole cluster.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct DriverInfo {
    /// The name of the driver, such as `disk.acme.io`.
    pub(crate) name: String,
    pub(crate) scope: ManagedScope,
    pub(crate) capabilities: Vec<ControllerCapability>,
    /// Whether the driver can take a snapshot of several volumes at once.
    pub(crate) has_group_snapshots: bool,
    /// The ID of this process, which is written into the volume attribute `csiProvisionerIdentity`
    /// of each new PV. It shows which process has created the volume.
    pub(crate) provisioner_identity: String,
}

/// The set of the driver's volumes that this process manages.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum ManagedScope {
    /// This process manages only the local volumes of one node.
    Node(LocalNode),
    /// This process manages all volumes of the driver in the cluster. `has_topology` is true if the
    /// driver's volumes can be limited to some nodes, for example to one zone.
    Cluster { has_topology: bool },
}

/// The node whose local volumes this process manages.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct LocalNode {
    /// The name of the Node object.
    pub(crate) name: String,
    /// The topology labels that the driver reports for this node. The node affinity of each local
    /// PV on this node requires these labels.
    pub(crate) topology: Topology,
}

impl DriverInfo {
    pub(crate) fn has_capability(&self, capability: ControllerCapability) -> bool {
        self.capabilities.contains(&capability)
    }

    /// Fails unless the driver supports CreateVolume and DeleteVolume.
    pub(crate) fn check_creates_and_deletes(&self) -> Result<(), ReconcileError> {
        if self.has_capability(ControllerCapability::CreateDeleteVolume) {
            return Ok(());
        }
        Err(ReconcileError::Unsupported(
            "the driver cannot create or delete volumes: it does not have CREATE_DELETE_VOLUME",
        ))
    }

    /// Returns the node whose volumes this process manages, or None if it manages the whole
    /// cluster.
    pub(crate) fn local_node(&self) -> Option<&LocalNode> {
        match &self.scope {
            ManagedScope::Node(node) => Some(node),
            ManagedScope::Cluster { .. } => None,
        }
    }

    /// Returns whether the driver's volumes can be limited to some nodes, for example to one zone.
    pub(crate) fn has_topology(&self) -> bool {
        self.scope != ManagedScope::Cluster { has_topology: false }
    }

    /// Returns the topology of the node whose local volumes this process manages, or None if this
    /// process manages the whole cluster.
    pub(crate) fn local_topology(&self) -> Option<&Topology> {
        self.local_node().map(|node| &node.topology)
    }

    /// Returns the labels that mark an object as managed by this process.
    ///
    /// external-provisioner puts the same labels on CSIStorageCapacity objects. We also put them on
    /// PVs, so that a node can list its own PVs.
    pub(crate) fn ownership_labels(&self) -> BTreeMap<String, String> {
        let managed_by = match self.local_node() {
            Some(node) => managed_by_label_value(&node.name),
            None => UPSTREAM_MANAGER_NAME.to_owned(),
        };
        BTreeMap::from([
            (DRIVER_NAME_LABEL.to_owned(), self.name.clone()),
            ("csi.storage.k8s.io/managed-by".to_owned(), managed_by),
        ])
    }

    /// Returns whether `labels` contains the [labels](Self::ownership_labels) that mark an object
    /// as managed by this process.
    pub(crate) fn matches_ownership_labels(&self, labels: &BTreeMap<String, String>) -> bool {
        labels.get(DRIVER_NAME_LABEL) == Some(&self.name)
            && self.ownership_labels().iter().all(|(key, value)| labels.get(key) == Some(value))
    }

    /// Returns the label selector for the objects that are [labelled](Self::ownership_labels) as
    /// managed by this process.
    pub(crate) fn ownership_selector(&self) -> String {
        let labels = self.ownership_labels();
        labels.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",")
    }
}

/// Returns the value of the label `csi.storage.k8s.io/managed-by` for a node, which is normally
/// `external-provisioner-NODE`.
///
/// A value that is too long for a label is shortened in the same way as by external-provisioner.
fn managed_by_label_value(node_name: &str) -> String {
    let full_value = format!("{UPSTREAM_MANAGER_NAME}-{node_name}");
    if full_value.len() <= MAX_LABEL_VALUE_LENGTH {
        return full_value;
    }
    // The hash and its two dashes take 10 characters.
    match MAX_LABEL_VALUE_LENGTH.checked_sub(10 + node_name.len()) {
        None | Some(0) => format!("{UPSTREAM_MANAGER_NAME}-{:08x}", fnv1a(&full_value)),
        Some(prefix_length) => {
            let prefix = &UPSTREAM_MANAGER_NAME[..prefix_length];
            format!("{prefix}-{:08x}-{node_name}", fnv1a(UPSTREAM_MANAGER_NAME))
        }
    }
}

/// Returns the 32-bit FNV-1a hash of a text.
fn fnv1a(text: &str) -> u32 {
    text.bytes().fold(0x811c_9dc5, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193))
}

#[cfg(test)]
impl DriverInfo {
    /// Returns a driver for tests that manages the local volumes of `node-1`.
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

    /// The node names and label values come from a test in external-provisioner.
    #[test]
    fn the_managed_by_label_shortens_long_node_names_as_external_provisioner_does() {
        for (suffix_length, expected) in [
            (1, "external-provisioner-nodea".to_owned()),
            (38, format!("external-provisioner-node{}", "a".repeat(38))),
            (39, format!("external-p-53f40b57-node{}", "a".repeat(39))),
            (48, format!("e-53f40b57-node{}", "a".repeat(48))),
            (49, "external-provisioner-a3607ff1".to_owned()),
            (63, "external-provisioner-df38e37f".to_owned()),
        ] {
            assert_eq!(
                managed_by_label_value(&format!("node{}", "a".repeat(suffix_length))),
                expected
            );
        }
    }
}
