//! Finds the problems that only the API server reveals, and that the node itself does not show.

use std::collections::{BTreeMap, BTreeSet};

use super::{Cause, Finding, shorten_message};
use crate::doctor::observations::{ClusterState, NodeObservations};

/// How many objects to name in a sentence or as evidence.
const MAX_NAMED: usize = 3;

/// Returns the problems that the CSINode and the drivers' pods reveal, in addition to the problems
/// already found on the node.
pub(super) fn check_cluster(
    facts: &NodeObservations,
    cluster: &ClusterState,
    names: &BTreeSet<&str>,
    findings: &[Finding],
) -> Vec<Finding> {
    let mut found = check_csinode(facts, cluster, names, findings);
    found.extend(check_pods(cluster, findings));
    found
}

/// Returns lines of evidence from the API server about one driver: its missing pods, the warning
/// events that mention the driver, and where the driver is registered.
pub(super) fn cluster_evidence(cluster: &ClusterState, driver: &str) -> Vec<String> {
    let pods = cluster.missing_pods.iter().filter(|pod| pod.template.contains(driver));
    let pods = pods.map(|pod| match &pod.waits_for {
        Some(reason) => format!("the pod of DaemonSet {} is waiting: {reason}", pod.daemon_set),
        None => format!("DaemonSet {} has no pod on this node", pod.daemon_set),
    });
    let events = cluster.events.iter().filter(|event| event.contains(driver));
    let mut evidence: Vec<_> = pods.chain(events.map(|event| shorten_message(event))).collect();
    evidence.truncate(MAX_NAMED);
    if cluster.accepted.as_ref().is_some_and(|accepted| accepted.contains(driver)) {
        let node = &cluster.node;
        evidence.push(format!("the CSINode {node} still lists the driver, even if it has stopped"));
    } else if cluster.elsewhere.contains(driver) {
        evidence.push("other nodes have the driver".to_owned());
    }
    evidence
}

/// Reports a stale CSINode, or else each driver that looks healthy on the node but is missing from
/// the CSINode.
fn check_csinode(
    facts: &NodeObservations,
    cluster: &ClusterState,
    names: &BTreeSet<&str>,
    findings: &[Finding],
) -> Vec<Finding> {
    let node = &cluster.node;
    if cluster.is_csinode_old {
        return vec![Finding {
            cause: Cause::KubeletRefuses,
            driver: None,
            problem: format!("The CSINode {node} belongs to a Node that was deleted."),
            fix: format!(
                "Run `kubectl delete csinode {node}`, and restart the drivers' pods there."
            ),
            evidence: vec![facts.kubelet_evidence()],
        }];
    }
    let Some(accepted) = &cluster.accepted else { return Vec::new() };
    let is_well = |name: &&&str| findings.iter().all(|it| it.driver.as_deref() != Some(**name));
    let refused = names.iter().filter(is_well).filter(|name| !accepted.contains(**name));
    let finding = |name: &&str| Finding {
        cause: Cause::KubeletRefuses,
        driver: Some((*name).to_owned()),
        problem: format!(
            "The kubelet has not accepted {name}, although the driver responds correctly."
        ),
        fix: "Wait two minutes: after failed registrations, the kubelet keeps a backoff of up to \
              2m 2s for this socket path, even for a new process. Then restart the driver's pod on \
              this node: before 1.36, kubelets try each socket once."
            .to_owned(),
        evidence: vec![
            format!("the CSINode {node} does not list the driver"),
            facts.kubelet_evidence(),
        ],
    };
    refused.map(finding).collect()
}

/// Pods of drivers that wait, unless their driver was named already.
fn check_pods(cluster: &ClusterState, findings: &[Finding]) -> Vec<Finding> {
    let is_known = |template: &str| {
        findings.iter().filter_map(|it| it.driver.as_deref()).any(|name| template.contains(name))
    };
    let pods = cluster.missing_pods.iter().filter(|pod| !is_known(&pod.template));
    let waiting = pods.filter_map(|pod| Some((pod, pod.waits_for.as_ref()?)));
    let finding = |daemon_set: &str, reason: &str| Finding {
        cause: Cause::NotOnThisNode,
        driver: None,
        problem: format!("The pod of DaemonSet {daemon_set} does not run here: {reason}."),
        fix: "Look at its events with `kubectl describe pod`.".to_owned(),
        evidence: vec![format!("the pod belongs to a driver on the node {}", cluster.node)],
    };
    waiting.map(|(pod, reason)| finding(&pod.daemon_set, reason)).collect()
}

/// Reports each driver that a StorageClass or PV needs, but that is registered on no node. Drivers
/// that were already checked on this node are skipped.
pub(super) fn check_driver_references(
    cluster: &ClusterState,
    checked: &BTreeSet<&str>,
) -> Vec<Finding> {
    let Some(accepted) = &cluster.accepted else { return Vec::new() };
    let mut users = BTreeMap::<&str, Vec<&str>>::new();
    for user in cluster.users.iter().filter(|user| !checked.contains(&*user.driver)) {
        if !accepted.contains(&user.driver) && !cluster.elsewhere.contains(&user.driver) {
            users.entry(&user.driver).or_default().push(&user.object);
        }
    }
    let finding = |(driver, objects): (&str, Vec<&str>)| Finding {
        cause: Cause::OtherName,
        driver: Some(driver.to_owned()),
        problem: format!("No node has the driver {driver}, which {} needs.", objects[0]),
        fix: "Install the driver, or create the object again with the right name.".to_owned(),
        evidence: objects
            .iter()
            .take(MAX_NAMED)
            .map(|object| format!("{object} needs this driver"))
            .collect(),
    };
    users.into_iter().map(finding).collect()
}
