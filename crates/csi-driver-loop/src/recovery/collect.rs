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

/// How many kubectl processes run at once to list the images of the nodes.
const PARALLEL_LISTINGS: usize = 8;

/// Reads the input of a recovery command: API objects such as PVs, PVCs and pods, and the volume
/// and snapshot images that each pod of csi-driver-loop reports.
///
/// `driver` is the name of the CSI driver whose objects the command may change.
pub(super) fn collect_cluster_state(
    kubectl: &Kubectl,
    driver: &str,
) -> anyhow::Result<ClusterState> {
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
    let own_pod = pods.iter().find(|pod| pod.driver == driver).with_context(|| {
        let other_drivers = BTreeSet::from_iter(pods.iter().map(|pod| &pod.driver));
        if other_drivers.is_empty() {
            "the cluster has no pod of csi-driver-loop; install the chart first".to_owned()
        } else {
            format!("--name: expected one of {other_drivers:?}, got {driver:?}")
        }
    })?;
    // Only the driver's namespace is trusted, because these ConfigMaps become PVs.
    let scope = ["--namespace", &own_pod.namespace, "--selector", MOVE_LABEL];
    let config_maps = kubectl.list(&[ObjectKind::ConfigMap], &scope)?;
    cluster.objects.extend(config_maps.into_iter().map(|object| (object.key(), object)));

    for node in nodes_without_pod(&cluster, &pods) {
        cluster.unreachable.insert(node, "it has no pod of the driver".to_owned());
    }
    for batch in pods.chunks(PARALLEL_LISTINGS) {
        let results = thread::scope(|scope| {
            let cluster = &cluster;
            let start_listing = |pod| scope.spawn(move || list_images(kubectl, cluster, pod));
            let threads = Vec::from_iter(batch.iter().map(start_listing));
            Vec::from_iter(threads.into_iter().map(|thread| thread.join()))
        });
        for (pod, result) in batch.iter().zip(results) {
            match result.map_err(|_| anyhow!("a thread panicked"))? {
                Ok(listing) => cluster.drivers.push(NodeDriver { pod: pod.clone(), listing }),
                Err(error) => {
                    cluster.unreachable.insert(pod.node.clone(), format!("{error:#}"));
                }
            }
        }
    }
    Ok(cluster)
}

/// Returns the pods of csi-driver-loop, at most one for each combination of driver name and node.
/// Among several pods, a running pod is preferred.
fn driver_pods(cluster: &ClusterState) -> Vec<DriverPod> {
    let mut pods = Vec::from_iter(cluster.all(ObjectKind::Pod));
    pods.sort_by_key(|pod| (pod.string_at("/status/phase") != "Running", pod.is_terminating()));
    let mut pods = Vec::from_iter(pods.into_iter().filter_map(parse_driver_pod));
    // The pods of a deleted Node remain for a minute.
    pods.retain(|pod| cluster.has_node(&pod.node));
    pods.sort_by(|left, right| (&left.node, &left.driver).cmp(&(&right.node, &right.driver)));
    pods.dedup_by(|left, right| left.node == right.node && left.driver == right.driver);
    pods
}

/// Returns the driver's settings if a pod runs csi-driver-loop, and `None` for any other pod.
///
/// Only a privileged container counts, so that an ordinary user's pod cannot pose as the driver.
fn parse_driver_pod(pod: &ApiObject) -> Option<DriverPod> {
    pod.array_at("/spec/containers").iter().find_map(|container| {
        let args = Vec::from_iter(container["args"].as_array()?.iter().filter_map(Value::as_str));
        let flag_value = |flag| args.iter().find_map(|arg| arg.strip_prefix(flag));
        let driver_flags = ["--data-dir=", "--node-id=", "--endpoint=unix:"];
        let has_driver_flags = driver_flags.into_iter().all(|flag| flag_value(flag).is_some());
        let is_privileged = container["securityContext"]["privileged"] == true;
        if !has_driver_flags || !is_privileged {
            return None;
        }
        let is_pool_flag =
            |arg: &&str| arg.starts_with("--data-dir=") || arg.starts_with("--pool=");
        Some(DriverPod {
            driver: flag_value("--name=")?.to_owned(),
            node: pod.string_at("/spec/nodeName").to_owned(),
            namespace: pod.string_at("/metadata/namespace").to_owned(),
            name: pod.name().to_owned(),
            container: container["name"].as_str()?.to_owned(),
            pool_flags: args.iter().copied().filter(is_pool_flag).map(str::to_owned).collect(),
        })
    })
}

/// Returns the nodes that should have a pod of an installation of csi-driver-loop, but have none.
///
/// A node should have a pod if it has volumes or snapshots of the installation, or if its CSINode
/// lists the installation.
fn nodes_without_pod(cluster: &ClusterState, pods: &[DriverPod]) -> BTreeSet<String> {
    let mut drivers_and_nodes = BTreeSet::new();
    for object in cluster.all(ObjectKind::Pv).chain(cluster.all(ObjectKind::SnapshotContent)) {
        drivers_and_nodes.insert((object.driver(), object.node()));
    }
    for csi_node in cluster.all(ObjectKind::CsiNode) {
        for driver in csi_node.array_at("/spec/drivers") {
            if let Some(driver_name) = driver["name"].as_str() {
                drivers_and_nodes.insert((driver_name, csi_node.name()));
            }
        }
    }
    let mut nodes = BTreeSet::new();
    for (driver, node) in drivers_and_nodes {
        let is_loop_driver = pods.iter().any(|pod| pod.driver == driver);
        let has_pod = pods.iter().any(|pod| pod.driver == driver && pod.node == node);
        if is_loop_driver && cluster.has_node(node) && !has_pod {
            nodes.insert(node.to_owned());
        }
    }
    nodes
}

/// Runs `csi-driver-loop list` in a driver pod, and returns the parsed output.
fn list_images(
    kubectl: &Kubectl,
    cluster: &ClusterState,
    pod: &DriverPod,
) -> anyhow::Result<Listing> {
    // Without this check, kubectl would wait for a kubelet that does not respond.
    let node = cluster.get(&ObjectKind::Node.key("", &pod.node));
    let is_unresponsive =
        |condition: &Value| condition["type"] == "Ready" && condition["status"] == "Unknown";
    ensure!(
        !node.is_some_and(|node| node.array_at("/status/conditions").iter().any(is_unresponsive)),
        "its kubelet does not report to the cluster"
    );
    // The command gets the pod's pools as flags, because a pool may have no disk record yet, for
    // example while the kubelet's disk is full.
    let node_id = format!("--node-id={}", pod.node);
    let mut args = vec!["list", "--output=json", "--all", &node_id];
    args.extend(pod.pool_flags.iter().map(String::as_str));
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

    /// Returns the JSON of a pod that runs csi-driver-loop in its second container.
    fn driver_pod_json(
        name: &str,
        driver: &str,
        node: &str,
        phase: &str,
        is_privileged: bool,
    ) -> Value {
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
    fn recovery_commands_find_the_driver_pods_and_report_nodes_that_lack_a_driver_pod() {
        let mut cluster = cluster_with_nodes(&["node-1", "node-2", "node-3", "node-4"]);
        for pod in [
            driver_pod_json("a-evicted", DRIVER, "node-1", "Failed", true),
            driver_pod_json("running", DRIVER, "node-1", "Running", true),
            driver_pod_json("second", "second.example", "node-1", "Running", true),
            driver_pod_json("unprivileged", DRIVER, "node-2", "Running", false),
            driver_pod_json("on-deleted-node", DRIVER, "node-9", "Running", true),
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
        assert_eq!(pods[0].pool_flags, ["--data-dir=/d"]);
        assert_eq!(Vec::from_iter(nodes_without_pod(&cluster, &pods)), ["node-2", "node-3"]);
    }
}
