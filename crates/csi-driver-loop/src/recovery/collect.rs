//! Reads the facts: the API objects first, and then the images of each node.
//!
//! In this order, a volume that is created in between never looks lost.

use std::collections::BTreeSet;
use std::thread;

use anyhow::{Context, anyhow, ensure};
use serde_json::Value;

use super::cluster_state::{Driver, DriverPod, Facts, Listing, MOVE_LABEL};
use super::kubectl::Kubectl;
use super::object::{Kind, Object, SNAPSHOT_API};

/// How many kubectl processes run at once.
const PARALLEL: usize = 8;

pub(super) fn collect(kubectl: &Kubectl, driver: &str) -> anyhow::Result<Facts> {
    let mut facts = Facts { driver: driver.to_owned(), ..Facts::default() };
    facts.has_snapshot_api = kubectl.api_versions()?.lines().any(|line| line == SNAPSHOT_API);
    let mut kinds = vec![Kind::Pv, Kind::Pvc, Kind::StorageClass];
    kinds.extend([Kind::Namespace, Kind::Node, Kind::CsiNode, Kind::Pod]);
    if facts.has_snapshot_api {
        kinds.extend([Kind::SnapshotContent, Kind::Snapshot, Kind::SnapshotClass]);
    }
    let objects = kubectl.list(&kinds, &["--all-namespaces"])?;
    facts.objects.extend(objects.into_iter().map(|object| (object.key(), object)));

    let pods = driver_pods(&facts);
    let own = pods.iter().find(|pod| pod.driver == driver).with_context(|| {
        let others = BTreeSet::from_iter(pods.iter().map(|pod| &pod.driver));
        match others.is_empty() {
            true => "the cluster has no pod of csi-driver-loop; install the chart first".to_owned(),
            false => format!("--name: expected one of {others:?}, got {driver:?}"),
        }
    })?;
    // Only from the driver's namespace, because these ConfigMaps become PVs.
    let scope = ["--namespace", &own.namespace, "--selector", MOVE_LABEL];
    let records = kubectl.list(&[Kind::ConfigMap], &scope)?;
    facts.objects.extend(records.into_iter().map(|object| (object.key(), object)));

    for node in nodes_without_pod(&facts, &pods) {
        facts.unreachable.insert(node, "it has no pod of the driver".to_owned());
    }
    for pods in pods.chunks(PARALLEL) {
        let listings = thread::scope(|scope| {
            let facts = &facts;
            let start = |pod| scope.spawn(move || list_images(kubectl, facts, pod));
            let threads = Vec::from_iter(pods.iter().map(start));
            Vec::from_iter(threads.into_iter().map(|thread| thread.join()))
        });
        for (pod, listing) in pods.iter().zip(listings) {
            match listing.map_err(|_| anyhow!("a thread panicked"))? {
                Ok(listing) => facts.drivers.push(Driver { pod: pod.clone(), listing }),
                Err(error) => _ = facts.unreachable.insert(pod.node.clone(), format!("{error:#}")),
            }
        }
    }
    Ok(facts)
}

/// One pod for each installation and node. The pods of a deleted Node remain for a minute.
fn driver_pods(facts: &Facts) -> Vec<DriverPod> {
    let mut pods = Vec::from_iter(facts.all(Kind::Pod));
    pods.sort_by_key(|pod| (pod.text("/status/phase") != "Running", pod.is_terminating()));
    let mut pods = Vec::from_iter(pods.into_iter().filter_map(as_driver));
    pods.retain(|pod| facts.has_node(&pod.node));
    pods.sort_by(|a, b| (&a.node, &a.driver).cmp(&(&b.node, &b.driver)));
    pods.dedup_by(|a, b| (&a.node, &a.driver) == (&b.node, &b.driver));
    pods
}

/// Only a privileged container counts, so that an ordinary user's pod cannot pose as the driver.
fn as_driver(pod: &Object) -> Option<DriverPod> {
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

/// Nodes that have volumes or snapshots of an installation, or its registration, but not its pod.
fn nodes_without_pod(facts: &Facts, pods: &[DriverPod]) -> BTreeSet<String> {
    let objects = facts.all(Kind::Pv).chain(facts.all(Kind::SnapshotContent));
    let mut expected = BTreeSet::from_iter(objects.map(|it| (it.driver(), it.node())));
    for node in facts.all(Kind::CsiNode) {
        let drivers = node.items("/spec/drivers").iter().filter_map(|it| it["name"].as_str());
        expected.extend(drivers.map(|driver| (driver, node.name())));
    }
    expected.retain(|(driver, node)| {
        let mut own = pods.iter().filter(|pod| pod.driver == *driver).peekable();
        own.peek().is_some() && facts.has_node(node) && own.all(|pod| pod.node != *node)
    });
    expected.into_iter().map(|(_, node)| node.to_owned()).collect()
}

fn list_images(kubectl: &Kubectl, facts: &Facts, pod: &DriverPod) -> anyhow::Result<Listing> {
    // Otherwise kubectl waits for a kubelet that does not respond.
    let node = facts.get(&Kind::Node.key("", &pod.node));
    let is_silent =
        |condition: &Value| condition["type"] == "Ready" && condition["status"] == "Unknown";
    ensure!(
        !node.is_some_and(|node| node.items("/status/conditions").iter().any(is_silent)),
        "its kubelet does not report to the cluster"
    );
    // A pool may have no note yet, for example while the kubelet's disk is full.
    let node_id = format!("--node-id={}", pod.node);
    let mut args = vec!["list", "--output=json", "--all", &node_id];
    args.extend(pod.pools.iter().map(String::as_str));
    // `list` exits with 1 for a missing disk, and still prints the JSON.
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
    use crate::recovery::test_cluster::{DRIVER, cluster};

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
    fn each_node_that_may_have_images_is_asked_or_reported() {
        let mut facts = cluster(&["node-1", "node-2", "node-3", "node-4"]);
        for pod in [
            pod("a-evicted", DRIVER, "node-1", "Failed", true),
            pod("running", DRIVER, "node-1", "Running", true),
            pod("second", "second.example", "node-1", "Running", true),
            pod("unprivileged", DRIVER, "node-2", "Running", false),
            pod("on-deleted-node", DRIVER, "node-9", "Running", true),
        ] {
            facts.add(Kind::Pod, pod);
        }
        facts.add_bound("node-2/pvc-1", "data");
        facts.add_bound("node-9/pvc-2", "gone");
        for (node, driver) in [("node-3", "second.example"), ("node-4", "disk.acme.io")] {
            let spec = json!({"drivers": [{"name": driver}]});
            facts.add(Kind::CsiNode, json!({"metadata": {"name": node}, "spec": spec}));
        }
        let pods = driver_pods(&facts);
        assert_eq!(Vec::from_iter(pods.iter().map(|pod| &pod.name)), ["running", "second"]);
        assert_eq!(pods[0].pools, ["--data-dir=/d"]);
        assert_eq!(Vec::from_iter(nodes_without_pod(&facts, &pods)), ["node-2", "node-3"]);
    }
}
