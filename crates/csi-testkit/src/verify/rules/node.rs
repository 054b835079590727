//! Rules about the Node service's responses, which the kubelet needs to register a driver.

use std::collections::{BTreeMap, BTreeSet};

use csi_identity::{check_label_syntax, reserved_labels};
use csi_proto::csi::v1::NodeGetInfoResponse;

use super::RuleTest::{NodeInfo, NodeSocket, WholeDriver};
use super::Severity::{Advice, Breaks, Must};
use super::{
    Rule, expect_no_failure, expect_unchanged, failed, fails_if, is_error_or_abort, is_implemented,
    on_socket, skip_if_service_is_unused, skip_if_unimplemented,
};
use crate::verify::Profile::{Kubernetes, Nomad};

pub(super) static RULES: &[Rule] = &[
    Rule {
        id: "CSI-ID-054",
        title: "A Node service implements NodeGetInfo",
        severity: Breaks(&[Kubernetes, Nomad]),
        source: "CSI specification, NodeGetInfo; kubelet",
        reason: "The kubelet calls NodeGetInfo during registration, and refuses the driver if the \
                 call fails.",
        fix: "Implement NodeGetInfo, and return at least node_id.",
        test: NodeSocket(|socket| {
            skip_if_unimplemented(&socket.node)?;
            fails_if!(!is_implemented(&socket.node_info)?, "NodeGetInfo is not implemented")
        }),
    },
    Rule {
        id: "CSI-ID-055",
        title: "A Node service implements NodeGetCapabilities",
        severity: Breaks(&[Kubernetes]),
        source: "kubelet",
        reason: "The kubelet calls NodeGetCapabilities before each mount, so all mounts fail.",
        fix: "Implement NodeGetCapabilities. An empty list is fine.",
        test: NodeSocket(|socket| {
            socket.node_info.first()?;
            expect_no_failure(socket.node.failures(), is_error_or_abort)
        }),
    },
    Rule {
        id: "CSI-ID-080",
        title: "The node ID is not empty",
        severity: Must,
        source: "csi.proto, NodeGetInfoResponse.node_id",
        reason: "The kubelet refuses the driver: \"driverNodeID must not be empty\".",
        fix: "Return the node's name. In a DaemonSet, pass spec.nodeName as an environment \
            variable.",
        test: NodeInfo(|node| fails_if!(node.node_id.is_empty(), "node_id is empty")),
    },
    Rule {
        id: "CSI-ID-081",
        title: "The node ID has at most 256 bytes",
        severity: Must,
        source: "csi.proto, NodeGetInfoResponse.node_id",
        reason: "The API server refuses the CSINode, so the kubelet does not register the driver.",
        fix: "Return a shorter node ID.",
        test: NodeInfo(|node| {
            let len = node.node_id.len();
            fails_if!(len > 256, "node_id has {len} bytes")
        }),
    },
    Rule {
        id: "CSI-ID-082",
        title: "The node ID has at most 128 bytes",
        severity: Advice,
        source: "csi.proto, NodeGetInfoResponse.node_id",
        reason: "The specification recommends this limit, and older callers reject longer IDs.",
        fix: "Return a shorter node ID.",
        test: NodeInfo(|node| {
            let len = node.node_id.len();
            fails_if!((129..=256).contains(&len), "node_id has {len} bytes")
        }),
    },
    Rule {
        id: "CSI-ID-083",
        title: "The volume limit is not negative",
        severity: Must,
        source: "csi.proto, NodeGetInfoResponse.max_volumes_per_node",
        reason: "The kubelet logs an error, and the node gets no volume limit.",
        fix: "Return 0 for no limit.",
        test: NodeInfo(|node| {
            let max = node.max_volumes_per_node;
            fails_if!(max < 0, "max_volumes_per_node is {max}")
        }),
    },
    Rule {
        id: "CSI-ID-085",
        title: "All topology keys have the same prefix",
        severity: Must,
        source: "csi.proto, Topology",
        reason: "Orchestrators recognise a driver's keys by their prefix.",
        fix: "In a new driver, use one prefix for all keys, such as topology.example.com/zone. \
              If PVs already exist, keep the keys and accept this finding, because \
              the node affinity of a PV cannot change.",
        test: NodeInfo(|node| {
            let prefix =
                |key: &String| key.rsplit_once('/').map_or("", |(prefix, _)| prefix).to_owned();
            let prefixes: BTreeSet<_> = topology_keys(node).map(prefix).collect();
            fails_if!(prefixes.len() > 1, "the topology keys have different prefixes: {prefixes:?}")
        }),
    },
    Rule {
        id: "CSI-ID-086",
        title: "No two topology keys differ only in case",
        severity: Must,
        source: "csi.proto, Topology",
        reason: "Keys are case-insensitive, so the same key has two values.",
        fix: "In a new driver, use one spelling for each key. \
              If PVs already exist, keep the keys and accept this finding, because \
              the node affinity of a PV cannot change.",
        test: NodeInfo(|node| {
            let different: BTreeSet<_> =
                topology_keys(node).map(|key| key.to_lowercase()).collect();
            fails_if!(
                different.len() < topology_keys(node).count(),
                "topology keys differ only in case: {:?}",
                Vec::from_iter(topology_keys(node))
            )
        }),
    },
    Rule {
        id: "CSI-ID-091",
        title: "The prefix of a topology key has at most 63 characters",
        severity: Must,
        source: "csi.proto, Topology",
        reason: "Orchestrators may reject a longer prefix, although Kubernetes accepts it.",
        fix: "In a new driver, use a shorter domain, such as topology.example.com/zone. \
              If PVs already exist, keep the keys and accept this finding, because \
              the node affinity of a PV cannot change.",
        test: NodeInfo(|node| {
            let long = topology_keys(node).find(|key| key.rfind('/').is_some_and(|len| len > 63));
            let Some(key) = long else { return Ok(()) };
            failed(format!("the topology key {key:?} has too long a prefix"))
        }),
    },
    Rule {
        id: "CSI-ID-092",
        title: "Topology values are not empty",
        severity: Must,
        source: "csi.proto, Topology",
        reason: "Orchestrators may treat an empty value as missing, although Kubernetes accepts \
                 it.",
        fix: "In a new driver, leave the key out, or return a value such as none. \
              If PVs already exist, keep the topology and accept this finding, because \
              the node affinity of a PV cannot change.",
        test: NodeInfo(|node| {
            let mut segments =
                node.accessible_topology.iter().flat_map(|topology| &topology.segments);
            let empty = segments.find(|(_, value)| value.is_empty());
            let Some((key, _)) = empty else { return Ok(()) };
            failed(format!("the value of {key:?} is empty"))
        }),
    },
    Rule {
        id: "CSI-ID-087",
        title: "Kubernetes accepts the topology as labels of the node",
        severity: Breaks(&[Kubernetes]),
        source: "Kubernetes, validation of labels",
        reason: "The kubelet adds the topology to its Node as labels. If the API server rejects a \
                 label, the driver is not registered.",
        fix: "Correct the rejected key or value, with only letters, digits, dashes, underscores and \
              dots. Keep the other keys, because PVs may use them.",
        test: NodeInfo(|node| {
            let mut segments =
                node.accessible_topology.iter().flat_map(|topology| &topology.segments);
            match segments.find_map(|(key, value)| check_label_syntax(key, value).err()) {
                Some(reason) => failed(reason.to_string()),
                None => Ok(()),
            }
        }),
    },
    Rule {
        id: "CSI-ID-093",
        title: "The topology has no key that Kubernetes reserves",
        severity: Advice,
        source: "Kubernetes, admission plugin NodeRestriction",
        reason: "A kubelet may not add such a label to its Node. The driver is registered only on \
                 nodes that an administrator has labelled.",
        fix: "Label each node before the driver starts on it. Only a new driver, which has no PVs \
              yet, can use its own domain as the prefix instead.",
        test: NodeInfo(|node| {
            let labels = reserved_labels(node);
            fails_if!(!labels.is_empty(), "the Node needs the labels {}", labels.join(" "))
        }),
    },
    Rule {
        id: "CSI-ID-088",
        title: "Node ID and topology do not change",
        severity: Breaks(&[Kubernetes]),
        source: "Kubernetes, CSINode cannot be changed",
        reason: "When the kubelet restarts, the API server refuses the change. Before Kubernetes \
            1.36 the node then stays without the driver.",
        fix: "Determine the node ID and the topology when the driver starts, and do not change \
              them.",
        test: NodeSocket(|socket| {
            expect_unchanged(&socket.node_info, |node| {
                let topology =
                    node.accessible_topology.iter().flat_map(|topology| &topology.segments);
                format!("{:?} with topology {:?}", node.node_id, BTreeMap::from_iter(topology))
            })
        }),
    },
    Rule {
        id: "CSI-ID-089",
        title: "NodeGetInfo does not fail",
        severity: Breaks(&[Kubernetes, Nomad]),
        source: "kubelet, Nomad",
        reason: "The kubelet refuses the driver. Before Kubernetes 1.36, it does not retry.",
        fix: "Get the node information before you start serving, and return it from memory.",
        test: WholeDriver(|observation| {
            on_socket(&observation.plugin, |socket| {
                skip_if_unimplemented(&socket.node_info)?;
                skip_if_service_is_unused(
                    observation,
                    &socket.node_info,
                    &socket.node,
                    &socket.controller,
                )?;
                expect_no_failure(socket.node_info.failures(), is_error_or_abort)
            })
        }),
    },
];

fn topology_keys(node: &NodeGetInfoResponse) -> impl Iterator<Item = &String> {
    node.accessible_topology.iter().flat_map(|topology| topology.segments.keys())
}
