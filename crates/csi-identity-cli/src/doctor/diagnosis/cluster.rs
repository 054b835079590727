//! Finds the problems that only the API server reveals, and that the node itself does not show.

use std::collections::{BTreeMap, BTreeSet};

use super::{Cause, Finding, shorten_message};
use crate::doctor::observations::{ClusterState, NodeObservations};

/// The maximum number of Kubernetes objects that the report lists as evidence for one problem.
const MAX_LISTED_OBJECTS: usize = 3;

/// Returns the problems that the CSINode and the drivers' pods reveal. `node_findings` are the
/// problems that were found without the API server, and are not reported again.
pub(super) fn check_cluster(
    observations: &NodeObservations,
    cluster: &ClusterState,
    driver_names: &BTreeSet<&str>,
    node_findings: &[Finding],
) -> Vec<Finding> {
    let mut findings = check_csinode(observations, cluster, driver_names, node_findings);
    findings.extend(check_waiting_pods(cluster, node_findings));
    findings
}

/// Returns lines of evidence from the API server about one driver: its missing pods, the warning
/// events that mention the driver, and where the driver is registered.
pub(super) fn cluster_evidence(cluster: &ClusterState, driver: &str) -> Vec<String> {
    let mut evidence = Vec::new();
    for pod in cluster.missing_pods.iter().filter(|pod| pod.template.contains(driver)) {
        evidence.push(match &pod.waiting_reason {
            Some(reason) => format!("the pod of DaemonSet {} is waiting: {reason}", pod.daemon_set),
            None => format!("DaemonSet {} has no pod on this node", pod.daemon_set),
        });
    }
    for warning in cluster.warnings.iter().filter(|warning| warning.contains(driver)) {
        evidence.push(shorten_message(warning));
    }
    evidence.truncate(MAX_LISTED_OBJECTS);
    if cluster.registered_drivers.as_ref().is_some_and(|registered| registered.contains(driver)) {
        let node = &cluster.node_name;
        evidence.push(format!("the CSINode {node} still lists the driver, even if it has stopped"));
    } else if cluster.drivers_on_other_nodes.contains(driver) {
        evidence.push("other nodes have the driver".to_owned());
    }
    evidence
}

/// Returns a problem if the CSINode belongs to a deleted Node. Otherwise returns a problem for each
/// driver that looks healthy on the node but is missing from the CSINode.
fn check_csinode(
    observations: &NodeObservations,
    cluster: &ClusterState,
    driver_names: &BTreeSet<&str>,
    node_findings: &[Finding],
) -> Vec<Finding> {
    let node = &cluster.node_name;
    if cluster.is_csinode_stale {
        return vec![Finding {
            cause: Cause::KubeletRefuses,
            driver: None,
            problem: format!("The CSINode {node} belongs to a Node that was deleted."),
            fix: format!(
                "Run `kubectl delete csinode {node}`, and restart the drivers' pods there."
            ),
            evidence: vec![observations.kubelet_evidence()],
        }];
    }
    let Some(registered) = &cluster.registered_drivers else { return Vec::new() };
    let mut findings = Vec::new();
    for &name in driver_names {
        let has_finding =
            node_findings.iter().any(|finding| finding.driver.as_deref() == Some(name));
        if has_finding || registered.contains(name) {
            continue;
        }
        findings.push(Finding {
            cause: Cause::KubeletRefuses,
            driver: Some(name.to_owned()),
            problem: format!(
                "The kubelet has not accepted {name}, although the driver responds correctly."
            ),
            fix: "Wait two minutes: after failed registrations, the kubelet keeps a backoff of up \
                  to 2m 2s for this socket path, even for a new process. Then restart the driver's \
                  pod on this node: before 1.36, kubelets try each socket once."
                .to_owned(),
            evidence: vec![
                format!("the CSINode {node} does not list the driver"),
                observations.kubelet_evidence(),
            ],
        });
    }
    findings
}

/// Returns a problem for each driver pod on this node that cannot start, unless `node_findings`
/// already has a problem of that pod's driver.
fn check_waiting_pods(cluster: &ClusterState, node_findings: &[Finding]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for pod in &cluster.missing_pods {
        let Some(reason) = &pod.waiting_reason else { continue };
        let mut reported_drivers =
            node_findings.iter().filter_map(|finding| finding.driver.as_deref());
        if reported_drivers.any(|name| pod.template.contains(name)) {
            continue;
        }
        let daemon_set = &pod.daemon_set;
        let node = &cluster.node_name;
        findings.push(Finding {
            cause: Cause::NotOnThisNode,
            driver: None,
            problem: format!("The pod of DaemonSet {daemon_set} does not run here: {reason}."),
            fix: "Look at its events with `kubectl describe pod`.".to_owned(),
            evidence: vec![format!("the pod belongs to a driver on the node {node}")],
        });
    }
    findings
}

/// Returns a problem for each driver that a StorageClass or PV needs, but that is not registered on
/// any node. The drivers in `checked_drivers` are skipped.
pub(super) fn check_driver_references(
    cluster: &ClusterState,
    checked_drivers: &BTreeSet<&str>,
) -> Vec<Finding> {
    let Some(registered) = &cluster.registered_drivers else { return Vec::new() };
    let mut objects_by_driver = BTreeMap::<&str, Vec<&str>>::new();
    for reference in &cluster.driver_references {
        let driver = reference.driver.as_str();
        let is_known = checked_drivers.contains(driver)
            || registered.contains(driver)
            || cluster.drivers_on_other_nodes.contains(driver);
        if !is_known {
            objects_by_driver.entry(driver).or_default().push(&reference.object);
        }
    }
    let mut findings = Vec::new();
    for (driver, objects) in objects_by_driver {
        let listed_objects = objects.iter().take(MAX_LISTED_OBJECTS);
        findings.push(Finding {
            cause: Cause::OtherName,
            driver: Some(driver.to_owned()),
            problem: format!("No node has the driver {driver}, which {} needs.", objects[0]),
            fix: "Install the driver, or create the object again with the right name.".to_owned(),
            evidence: listed_objects.map(|object| format!("{object} needs this driver")).collect(),
        });
    }
    findings
}
