//! Reads the state of the cluster for a recovery command: first the API objects, and then the
//! images of each node.
//!
//! In this order, a volume that is created in between never looks lost.

use std::collections::BTreeSet;
use std::thread;

use anyhow::{Context, anyhow, ensure};
use serde_json::Value;

use super::cluster_state::{ClusterState, DriverPod, Listing, MOVE_LABEL, NodeDriver};
use super::kubectl::Kubectl;
use super::object::{ApiObject, ObjectKind, SNAPSHOT_API};

/// How many kubectl processes run at once.
const PARALLEL: usize = 8;

pub(super) fn collect(kubectl: &Kubectl, driver: &str) -> anyhow::Result<ClusterState> {
    let mut cluster = ClusterState { driver: driver.to_owned(), ..ClusterState::default() };
    cluster.has_snapshot_api = kubectl.api_versions()?.lines().any(|line| line == SNAPSHOT_API);
    let mut kinds = vec![ObjectKind::Pv, ObjectKind::Pvc, ObjectKind::StorageClass];
    kinds.extend([ObjectKind::Namespace, ObjectKind::Node, ObjectKind::CsiNode, ObjectKind::Pod]);
    if cluster.has_snapshot_api {
        kinds.extend([
            ObjectKind::SnapshotContent,
            ObjectKind::Snapshot,
            ObjectKind::SnapshotClass,
        ]);
    }
    let objects = kubectl.list(&kinds, &["--all-namespaces"])?;
    cluster.objects.extend(objects.into_iter().map(|object| (object.key(), object)));

    let pods = driver_pods(&cluster);
    let own = pods.iter().find(|pod| pod.driver == driver).with_context(|| {
        let others = BTreeSet::from_iter(pods.iter().map(|pod| &pod.driver));
        match others.is_empty() {
            true => "the cluster has no pod of csi-driver-loop; install the chart first".to_owned(),
            false => format!("--name: expected one of {others:?}, got {driver:?}"),
        }
    })?;
    // Only from the driver's namespace, because these ConfigMaps become PVs.
    let scope = ["--namespace", &own.namespace, "--selector", MOVE_LABEL];
    let records = kubectl.list(&[ObjectKind::ConfigMap], &scope)?;
    cluster.objects.extend(records.into_iter().map(|object| (object.key(), object)));

    for node in nodes_without_pod(&cluster, &pods) {
        cluster.unreachable.insert(node, "it has no pod of the driver".to_owned());
    }
    for pods in pods.chunks(PARALLEL) {
        let listings = thread::scope(|scope| {
            let cluster = &cluster;
            let start = |pod| scope.spawn(move || list_images(kubectl, cluster, pod));
            let threads = Vec::from_iter(pods.iter().map(start));
            Vec::from_iter(threads.into_iter().map(|thread| thread.join()))
        });
        for (pod, listing) in pods.iter().zip(listings) {
            match listing.map_err(|_| anyhow!("a thread panicked"))? {
                Ok(listing) => cluster.drivers.push(NodeDriver { pod: pod.clone(), listing }),
                Err(error) => {
                    _ = cluster.unreachable.insert(pod.node.clone(), format!("{error:#}"));
                }
            }
        }
    }
    Ok(cluster)
}

/// Returns one pod of csi-driver-loop for each installation and node, and prefers running pods.
fn driver_pods(cluster: &ClusterState) -> Vec<DriverPod> {
    let mut pods = Vec::from_iter(cluster.all(ObjectKind::Pod));
    pods.sort_by_key(|pod| (pod.text("/status/phase") != "Running", pod.is_terminating()));
    let mut pods = Vec::from_iter(pods.into_iter().filter_map(as_driver));
    // The pods of a deleted Node remain for a minute.
    pods.retain(|pod| cluster.has_node(&pod.node));
    pods.sort_by(|a, b| (&a.node, &a.driver).cmp(&(&b.node, &b.driver)));
    pods.dedup_by(|a, b| (&a.node, &a.driver) == (&b.node, &b.driver));
    pods
}

/// Only a privileged container counts, so that an ordinary user's pod cannot pose as the driver.
fn as_driver(pod: &ApiObject) -> Option<DriverPod> {
    pod.items("/spec/containers").iter().find_map(|container| {
        let args = container["args"].as_array()?;
        let value = |flag| args.iter().find_map(|arg| arg.as_str()?.strip_prefix(flag));
        value("--data-dir=").and(value("--node-id=")).and(value("--endpoint=unix:"))?;
        let is_pool = |arg: &&str| arg.starts_with("--data-dir=") || arg.starts_with("--pool=");
        let pools = args.iter().filter_map(Value::as_str).filter(is_pool).map(str::to_owned);
        (container["securityContext"]["privileged"] == true).then_some(DriverPod {
            driver: value("--name=")?.to_owned(),
            node: pod.text("/spec/nodeName").to_owned(),
            namespace: pod.text("/metadata/namespace").to_owned(),
            name: pod.name().to_owned(),
            container: container["name"].as_str()?.to_owned(),
            pools: pools.collect(),
        })
    })
}

/// Returns the nodes that should have a pod of an installation of csi-driver-loop, but have none.
///
/// A node should have a pod if it has volumes or snapshots of the installation, or if its CSINode
/// lists the installation.
fn nodes_without_pod(cluster: &ClusterState, pods: &[DriverPod]) -> BTreeSet<String> {
    let objects = cluster.all(ObjectKind::Pv).chain(cluster.all(ObjectKind::SnapshotContent));
    let mut expected = BTreeSet::from_iter(objects.map(|it| (it.driver(), it.node())));
    for node in cluster.all(ObjectKind::CsiNode) {
        let drivers = node.items("/spec/drivers").iter().filter_map(|it| it["name"].as_str());
        expected.extend(drivers.map(|driver| (driver, node.name())));
    }
    expected.retain(|(driver, node)| {
        let mut own = pods.iter().filter(|pod| pod.driver == *driver).peekable();
        own.peek().is_some() && cluster.has_node(node) && own.all(|pod| pod.node != *node)
    });
    expected.into_iter().map(|(_, node)| node.to_owned()).collect()
}

/// Runs `csi-driver-loop list` in a driver pod, and returns the parsed output.
fn list_images(
    kubectl: &Kubectl,
    cluster: &ClusterState,
    pod: &DriverPod,
) -> anyhow::Result<Listing> {
    // Without this check, kubectl would wait for a kubelet that does not respond.
    let node = cluster.get(&ObjectKind::Node.key("", &pod.node));
    let is_silent =
        |condition: &Value| condition["type"] == "Ready" && condition["status"] == "Unknown";
    ensure!(
        !node.is_some_and(|node| node.items("/status/conditions").iter().any(is_silent)),
        "its kubelet does not report to the cluster"
    );
    // The command gets the pod's pools as flags, because a pool may have no disk record yet, for
    // example while the kubelet's disk is full.
    let node_id = format!("--node-id={}", pod.node);
    let mut args = vec!["list", "--output=json", "--all", &node_id];
    args.extend(pod.pools.iter().map(String::as_str));
    // The exit code is ignored, because `list` exits with 1 for a missing disk, and still prints
    // the JSON.
    let output = kubectl.exec(pod, &args)?;
    let name = format!("pod {}/{}", pod.namespace, pod.name);
    ensure!(
        !output.stdout.is_empty(),
        "{name}: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    let listing: Listing = serde_json::from_slice(&output.stdout)
        .with_context(|| format!("{name} needs the same version as this command"))?;
    ensure!(
        listing.node == pod.node,
        "{name}: expected the node ID {}, got {:?}",
        pod.node,
        listing.node
    );
    Ok(listing)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::recovery::test_cluster::{DRIVER, cluster_with_nodes};

    fn pod(name: &str, driver: &str, node: &str, phase: &str, is_privileged: bool) -> Value {
        let name_flag = format!("--name={driver}");
        let args = [&name_flag, "--node-id=$(NODE_NAME)", "--data-dir=/d", "--endpoint=unix:///s"];
        let security = json!({"privileged": is_privileged});
        let container = json!({"name": "driver", "args": args, "securityContext": security});
        json!({
            "metadata": {"namespace": "storage", "name": name},
            "spec": {"nodeName": node, "containers": [{"name": "proxy"}, container]},
            "status": {"phase": phase},
        })
    }

    #[test]
    fn discovery_finds_the_driver_pods_and_reports_nodes_that_lack_a_driver_pod() {
        let mut cluster = cluster_with_nodes(&["node-1", "node-2", "node-3", "node-4"]);
        for pod in [
            pod("a-evicted", DRIVER, "node-1", "Failed", true),
            pod("running", DRIVER, "node-1", "Running", true),
            pod("second", "second.example", "node-1", "Running", true),
            pod("unprivileged", DRIVER, "node-2", "Running", false),
            pod("on-deleted-node", DRIVER, "node-9", "Running", true),
        ] {
            cluster.add(ObjectKind::Pod, pod);
        }
        cluster.add_bound_pvc("node-2/pvc-1", "data");
        cluster.add_bound_pvc("node-9/pvc-2", "gone");
        for (node, driver) in [("node-3", "second.example"), ("node-4", "disk.acme.io")] {
            let spec = json!({"drivers": [{"name": driver}]});
            cluster.add(ObjectKind::CsiNode, json!({"metadata": {"name": node}, "spec": spec}));
        }
        let pods = driver_pods(&cluster);
        assert_eq!(Vec::from_iter(pods.iter().map(|pod| &pod.name)), ["running", "second"]);
        assert_eq!(pods[0].pools, ["--data-dir=/d"]);
        assert_eq!(Vec::from_iter(nodes_without_pod(&cluster, &pods)), ["node-2", "node-3"]);
    }
}
