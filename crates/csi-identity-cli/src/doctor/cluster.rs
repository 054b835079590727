//! Lists the objects from the API server that concern the drivers of a node. Nothing is written.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::{self, IsTerminal};
use std::thread;
use std::time::Duration;

use csi_testkit::kubelet::Version;
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{Event, Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, StorageClass};
use kube::api::{ApiResource, DynamicObject, ListParams};
use kube::{Api, Client, Resource, ResourceExt};
use serde_json::Value;
use tokio::runtime::Builder;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};

use super::observations::{ClusterState, DriverReference, MissingPod};

/// The total time allowed for logging in to the API server and for all list requests, which run
/// concurrently. An interactive login does not count.
const API_TIMEOUT: Duration = Duration::from_secs(4);

/// The extra time to wait after [`API_TIMEOUT`], so that the thread that queries the API server can
/// return the objects that it has listed so far.
const RESULT_GRACE_PERIOD: Duration = Duration::from_millis(200);

/// The maximum number of objects of each kind that `csi-identity doctor` reads from the API server.
const MAX_OBJECTS: u32 = 500;

/// The waiting reasons that a healthy container has while its pod starts.
const NORMAL_WAITING_REASONS: [&str; 2] = ["ContainerCreating", "PodInitializing"];

/// A Kubernetes client for list requests that all share one deadline. The client records each
/// request that fails.
struct ObjectLister {
    client: Client,
    deadline: Instant,
    /// A message for each list request to the API server that failed or was incomplete, with the
    /// reason.
    unchecked: RefCell<Vec<String>>,
}

/// Reads the data about this node from the API server, with the user's kubeconfig or the pod's
/// service account.
///
/// A kubeconfig can name an `auth-provider` that runs a command, and waiting for that command
/// blocks a thread. So the queries get their own thread, which may run until the process exits.
pub(super) async fn read_cluster_state(node_name: String) -> Result<ClusterState, String> {
    let (sender, receiver) = oneshot::channel();
    thread::spawn(move || {
        // The runtime outlives the sending, because dropping it waits for a hanging DNS lookup.
        let runtime = Builder::new_current_thread().enable_all().build();
        let cluster = match &runtime {
            Ok(runtime) => runtime.block_on(query_api_server(&node_name)),
            Err(error) => Err(error.to_string()),
        };
        let _ = sender.send(cluster);
    });
    let limit =
        if io::stdin().is_terminal() { Duration::MAX } else { API_TIMEOUT + RESULT_GRACE_PERIOD };
    match timeout(limit, receiver).await {
        Ok(Ok(cluster)) => cluster,
        Ok(Err(_)) => Err("the request failed".to_owned()),
        Err(_) => Err("timed out while getting credentials".to_owned()),
    }
}

/// Logs in to the API server, and reads the data about this node.
async fn query_api_server(node_name: &str) -> Result<ClusterState, String> {
    let before_login = Instant::now();
    let config = csi_controllers::find_cluster(None, None).map_err(|error| error.to_string())?;
    let read = async |client| {
        let start = if io::stdin().is_terminal() { Instant::now() } else { before_login };
        list_objects(client, node_name, start + API_TIMEOUT).await
    };
    let result = csi_controllers::read_with_login(config, API_TIMEOUT, read).await;
    result.map_err(|error| error.to_string())?
}

/// Lists all relevant objects, and extracts what the diagnosis needs.
async fn list_objects(
    client: Client,
    node_name: &str,
    deadline: Instant,
) -> Result<ClusterState, String> {
    let lister = ObjectLister { client, deadline, unchecked: RefCell::default() };
    let has_node_name = format!("metadata.name={node_name}");
    let is_on_node = format!("spec.nodeName={node_name}");
    let (nodes, csi_nodes, csi_drivers, storage_classes, pvs, pvcs, daemon_sets, pods, events) = tokio::join!(
        lister.list::<Node>(&has_node_name),
        lister.list::<CSINode>(""),
        lister.list::<CSIDriver>(""),
        lister.list::<StorageClass>(""),
        lister.list::<PersistentVolume>(""),
        lister.list::<PersistentVolumeClaim>(""),
        lister.list::<DaemonSet>(""),
        lister.list::<Pod>(&is_on_node),
        lister.list::<Event>("type=Warning"),
    );
    if nodes.as_ref().is_some_and(Vec::is_empty) {
        return Err(format!("it has no Node {node_name}; set NODE_NAME to the right name"));
    }

    let node = nodes.as_ref().and_then(|nodes| nodes.first());
    let mut cluster = ClusterState {
        node_name: node_name.to_owned(),
        node_labels: node.map(format_labels),
        kubelet_version: node.and_then(kubelet_version),
        ..ClusterState::default()
    };
    if let Some(csi_nodes) = csi_nodes {
        record_csi_nodes(&mut cluster, csi_nodes, node);
    }
    cluster.driver_references = driver_references(
        &csi_drivers.unwrap_or_default(),
        &storage_classes.unwrap_or_default(),
        &pvs.unwrap_or_default(),
    );
    if let Some(pods) = &pods {
        let daemon_sets = daemon_sets.iter().flatten();
        cluster.missing_pods =
            daemon_sets.filter_map(|daemon_set| missing_pod(daemon_set, pods)).collect();
    }
    let pods_and_pvcs = pods.iter().flatten().chain(pvcs.iter().flatten());
    cluster.warnings = warnings_of_pending_objects(pods_and_pvcs, &events.unwrap_or_default());
    cluster.unchecked = lister.unchecked.into_inner();
    Ok(cluster)
}

impl ObjectLister {
    /// Lists the objects of type `T` that match a field selector. Returns `None` if the request
    /// fails or times out.
    ///
    /// The objects stay untyped JSON, because the deserializers of these types would make up a
    /// tenth of the binary.
    async fn list<T: Resource<DynamicType = ()>>(
        &self,
        field_selector: &str,
    ) -> Option<Vec<DynamicObject>> {
        let api = Api::all_with(self.client.clone(), &ApiResource::erase::<T>(&()));
        let params = ListParams::default().limit(MAX_OBJECTS).fields(field_selector);
        let result = timeout_at(self.deadline, api.list(&params)).await;
        let problem = match result {
            Ok(Ok(list)) => {
                let is_complete = list.metadata.continue_.as_deref().is_none_or(str::is_empty);
                if !is_complete {
                    let problem = format!("more than {MAX_OBJECTS} {}", T::plural(&()));
                    self.unchecked.borrow_mut().push(problem);
                }
                return Some(list.items);
            }
            Ok(Err(kube::Error::Api(status))) => status.message.clone(),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no answer within {}", humantime::format_duration(API_TIMEOUT)),
        };
        self.unchecked.borrow_mut().push(format!("{}: {problem}", T::plural(&())));
        None
    }
}

/// Returns the labels of a Node as `key=value`.
fn format_labels(node: &DynamicObject) -> BTreeSet<String> {
    node.labels().iter().map(|(key, value)| format!("{key}={value}")).collect()
}

/// Parses the major and minor version from a Node's `kubeletVersion`, such as `v1.33.2`.
fn kubelet_version(node: &DynamicObject) -> Option<Version> {
    let version = str_or_empty(&node.data["status"]["nodeInfo"]["kubeletVersion"]);
    let mut numbers = version.trim_start_matches('v').split('.');
    let major = numbers.next()?;
    let minor = numbers.next()?;
    format!("{major}.{minor}").parse().ok()
}

/// Stores in `cluster` which drivers the CSINodes of this node and of other nodes list, and whether
/// this node's CSINode belongs to a deleted Node.
fn record_csi_nodes(
    cluster: &mut ClusterState,
    csi_nodes: Vec<DynamicObject>,
    node: Option<&DynamicObject>,
) {
    let (own, others): (Vec<_>, Vec<_>) =
        csi_nodes.into_iter().partition(|csi_node| csi_node.name_any() == cluster.node_name);
    cluster.registered_drivers = Some(own.iter().flat_map(driver_names).collect());
    cluster.drivers_on_other_nodes = others.iter().flat_map(driver_names).collect();
    if let Some(node_uid) = node.and_then(ResourceExt::uid) {
        let mut owners = own.iter().flat_map(ResourceExt::owner_references);
        cluster.is_csinode_stale = owners.any(|owner| owner.uid != node_uid);
    }
}

/// Returns the names of the drivers that a CSINode lists.
fn driver_names(csi_node: &DynamicObject) -> impl Iterator<Item = String> {
    let drivers = array_items(&csi_node.data["spec"]["drivers"]);
    drivers.map(|driver| str_or_empty(&driver["name"]).to_owned())
}

/// Returns the StorageClasses and PVs that need a CSI driver, each with the name of its driver.
fn driver_references(
    csi_drivers: &[DynamicObject],
    storage_classes: &[DynamicObject],
    pvs: &[DynamicObject],
) -> Vec<DriverReference> {
    let csi_driver_names: BTreeSet<_> = csi_drivers.iter().map(ResourceExt::name_any).collect();
    let mut references = Vec::new();
    for storage_class in storage_classes {
        let driver = str_or_empty(&storage_class.data["provisioner"]).to_owned();
        // A provisioner without a CSIDriver object may have nothing to do with CSI.
        if csi_driver_names.contains(&driver) {
            let object = format!("StorageClass {}", storage_class.name_any());
            references.push(DriverReference { object, driver });
        }
    }
    for pv in pvs {
        if let Some(driver) = pv.data["spec"]["csi"]["driver"].as_str() {
            let object = format!("PersistentVolume {}", pv.name_any());
            references.push(DriverReference { object, driver: driver.to_owned() });
        }
    }
    references
}

/// Returns why the DaemonSet of a CSI driver has no running pod on this node. `pods` are the pods
/// of this node.
///
/// Returns `None` if the DaemonSet's pod runs or starts normally. Also returns `None` for a
/// DaemonSet that does not mention `plugins_registry`, because it is not a CSI driver.
fn missing_pod(daemon_set: &DynamicObject, pods: &[DynamicObject]) -> Option<MissingPod> {
    let template = daemon_set.data["spec"]["template"].to_string();
    if !template.contains("plugins_registry") {
        return None;
    }
    let uid = daemon_set.uid()?;
    let daemon_set = format!("{}/{}", daemon_set.namespace()?, daemon_set.name_any());
    let own_pod =
        pods.iter().find(|pod| pod.owner_references().iter().any(|owner| owner.uid == uid));
    let Some(pod) = own_pod else {
        return Some(MissingPod { daemon_set, template, waiting_reason: None });
    };
    let status = &pod.data["status"];
    let reason = array_items(&status["initContainerStatuses"])
        .chain(array_items(&status["containerStatuses"]))
        .filter_map(|container| container["state"]["waiting"]["reason"].as_str())
        .find(|reason| !NORMAL_WAITING_REASONS.contains(reason))?;
    Some(MissingPod { daemon_set, template, waiting_reason: Some(reason.to_owned()) })
}

/// Returns a sentence for each warning event whose pod or PVC is in the phase `Pending`.
fn warnings_of_pending_objects<'a>(
    pods_and_pvcs: impl Iterator<Item = &'a DynamicObject>,
    events: &[DynamicObject],
) -> Vec<String> {
    let pending_uids: BTreeSet<_> = pods_and_pvcs
        .filter(|object| object.data["status"]["phase"] == "Pending")
        .filter_map(ResourceExt::uid)
        .collect();
    events
        .iter()
        .map(|event| &event.data)
        .filter(|event| pending_uids.contains(str_or_empty(&event["involvedObject"]["uid"])))
        .map(describe_warning)
        .collect()
}

/// Formats a warning event as a sentence with the object, the reporting component and the message.
fn describe_warning(event: &Value) -> String {
    let object = &event["involvedObject"];
    let kind = str_or_empty(&object["kind"]);
    let namespace = str_or_empty(&object["namespace"]);
    let name = str_or_empty(&object["name"]);
    let reporter = event["source"]["component"].as_str().unwrap_or("an event");
    let message = str_or_empty(&event["message"]);
    format!("{kind} {namespace}/{name} is waiting, according to {reporter}: {message}")
}

fn str_or_empty(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the items of a JSON array, or no items if the value is not an array.
fn array_items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}
