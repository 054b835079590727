//! The fields of the Node and the CSINode that the registration of a driver changes.

use std::collections::BTreeMap;

use csi_identity::{PluginName, check_label, check_label_syntax};
use csi_proto::csi::v1::NodeGetInfoResponse;
use serde_json::{Value, json};

/// The simulated Node and CSINode objects. Both are kept when the kubelet restarts.
#[derive(Clone, Debug)]
pub struct NodeObjects {
    /// The name of the Node, which is also the name of the CSINode.
    pub name: String,
    /// The labels of the Node.
    pub labels: BTreeMap<String, String>,
    /// The drivers in the CSINode, by driver name.
    pub drivers: BTreeMap<String, CsiNodeDriver>,
}

/// The entry of one driver in the CSINode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CsiNodeDriver {
    /// The driver's ID for this node, from NodeGetInfo.
    pub node_id: String,
    /// The keys of the driver's topology labels, sorted.
    pub topology_keys: Vec<String>,
    /// The maximum number of the driver's volumes on this node, or `None` if there is no limit.
    pub max_volumes: Option<i32>,
}

impl NodeObjects {
    /// Creates the objects of a node without drivers. The Node gets `labels` and the labels that
    /// every kubelet sets. If a key is in both, `labels` wins.
    pub(super) fn new(name: &str, labels: BTreeMap<String, String>) -> Self {
        let arch = match std::env::consts::ARCH {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        };
        let mut all_labels: BTreeMap<_, _> = [
            ("kubernetes.io/arch", arch),
            ("kubernetes.io/hostname", name),
            ("kubernetes.io/os", "linux"),
        ]
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .into();
        all_labels.extend(labels);
        Self { name: name.to_owned(), labels: all_labels, drivers: BTreeMap::new() }
    }

    /// Adds a driver's topology to the labels of the Node, and returns the labels that are new. The
    /// labels remain after the driver is deregistered.
    pub(super) fn add_topology_labels(
        &mut self,
        info: &NodeGetInfoResponse,
    ) -> Result<BTreeMap<String, String>, String> {
        if info.node_id.is_empty() {
            return Err("driverNodeID must not be empty".to_owned());
        }
        let mut added = BTreeMap::new();
        for (key, value) in info.accessible_topology.iter().flat_map(|topology| &topology.segments)
        {
            match self.labels.get(key) {
                Some(existing) if existing == value => {}
                Some(existing) => {
                    return Err(format!(
                        "detected topology value collision: driver reported {key:?}:{value:?} but \
                         existing label is {key:?}:{existing:?}"
                    ));
                }
                None => {
                    check_label_syntax(key, value).map_err(|error| error.to_string())?;
                    // The admission plugin NodeRestriction makes this check in a real cluster.
                    check_label(key, value).map_err(|error| {
                        format!("{error}, or a label that the Node already has")
                    })?;
                    added.insert(key.clone(), value.clone());
                }
            }
        }
        self.labels.extend(added.clone());
        Ok(added)
    }

    /// Adds a driver to the CSINode, and returns its entry. Fails if the API server would reject
    /// the entry.
    pub(super) fn add_driver(
        &mut self,
        name: &str,
        info: &NodeGetInfoResponse,
    ) -> Result<CsiNodeDriver, String> {
        let topology =
            info.accessible_topology.iter().flat_map(|topology| topology.segments.keys());
        let mut topology_keys: Vec<_> = topology.cloned().collect();
        topology_keys.sort();
        let limit = info.max_volumes_per_node;
        let driver = CsiNodeDriver {
            node_id: info.node_id.clone(),
            topology_keys,
            max_volumes: (limit > 0).then(|| i32::try_from(limit).unwrap_or(i32::MAX)),
        };
        check_driver(name, &driver, self.drivers.get(name))
            .map_err(|reason| format!("CSINode {:?} is invalid: {reason}", self.name))?;
        self.drivers.insert(name.to_owned(), driver.clone());
        Ok(driver)
    }

    /// Returns the Node and the CSINode in the format of `kubectl get -o json`. Fields that drivers
    /// do not change are left out.
    pub fn to_json(&self) -> [Value; 2] {
        let node_ids: BTreeMap<_, _> =
            self.drivers.iter().map(|(name, driver)| (name, &driver.node_id)).collect();
        let node_ids = json!(node_ids).to_string();
        let drivers = self.drivers.iter().map(|(name, driver)| {
            let mut entry = json!({
                "name": name,
                "nodeID": driver.node_id,
                "topologyKeys": driver.topology_keys,
            });
            if let Some(count) = driver.max_volumes {
                entry["allocatable"] = json!({"count": count});
            }
            entry
        });
        let node = json!({
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": {
                "name": self.name,
                "labels": self.labels,
                "annotations": {"csi.volume.kubernetes.io/nodeid": node_ids},
            },
        });
        let csi_node = json!({
            "apiVersion": "storage.k8s.io/v1",
            "kind": "CSINode",
            "metadata": {"name": self.name},
            "spec": {"drivers": drivers.collect::<Vec<_>>()},
        });
        [node, csi_node]
    }
}

/// Validates an entry of the CSINode as the API server does. The topology keys are not checked,
/// because they were already validated as labels.
fn check_driver(
    name: &str,
    driver: &CsiNodeDriver,
    existing: Option<&CsiNodeDriver>,
) -> Result<(), String> {
    name.parse::<PluginName>().map_err(|error| error.to_string())?;
    if driver.node_id.len() > 256 {
        return Err(format!("nodeID of {name}: must be 256 characters or less"));
    }
    let changed = |existing: &CsiNodeDriver| {
        existing.node_id != driver.node_id || existing.topology_keys != driver.topology_keys
    };
    if existing.is_some_and(changed) {
        return Err(format!("nodeID and topologyKeys of {name}: field is immutable"));
    }
    Ok(())
}
