//! Lists the objects from the API server that concern the drivers of a node. Nothing is written.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::thread;
use std::time::Duration;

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

/// The timeout for the login and all list requests together. The requests run concurrently.
const API_TIMEOUT: Duration = Duration::from_secs(4);
/// The extra time after [`API_TIMEOUT`] in which the query thread can hand over its partial result.
const RESULT_GRACE_PERIOD: Duration = Duration::from_millis(200);

/// The maximum number of objects of each kind that `doctor` lists.
const MAX_OBJECTS: u32 = 500;

/// The waiting reasons that a healthy container has while its pod starts.
const NORMAL_WAITING_REASONS: [&str; 2] = ["ContainerCreating", "PodInitializing"];

/// An API client that lists objects before a common deadline, and records each list that fails.
struct ObjectLister {
    client: Client,
    deadline: Instant,
    /// A message for each list that failed or was incomplete, with the reason.
    unchecked: RefCell<Vec<String>>,
}

/// Reads the data about this node from the API server, with the user's kubeconfig or the pod's
/// service account.
///
/// A kubeconfig can name an `auth-provider` that runs a command, and waiting for that command
/// blocks a thread. So the queries get their own thread, which may run until the process exits.
pub(super) async fn read_cluster_state(node: String) -> Result<ClusterState, String> {
    let (sender, answer) = oneshot::channel();
    thread::spawn(move || {
        let cluster = match Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime.block_on(query_api_server(&node)),
            Err(error) => Err(error.to_string()),
        };
        let _ = sender.send(cluster);
    });
    match timeout(API_TIMEOUT + RESULT_GRACE_PERIOD, answer).await {
        Ok(Ok(cluster)) => cluster,
        Ok(Err(_)) => Err("the request failed".to_owned()),
        Err(_) => Err("timed out while getting credentials".to_owned()),
    }
}

/// Logs in to the API server, lists all relevant objects, and extracts what the diagnosis needs.
async fn query_api_server(node: &str) -> Result<ClusterState, String> {
    let deadline = Instant::now() + API_TIMEOUT;
    let config = csi_controllers::find_cluster(None, None).map_err(|error| error.to_string())?;
    let client = csi_controllers::log_in(config, API_TIMEOUT).await;
    let client = client.map_err(|error| error.to_string())?;
    let server = ObjectLister { client, deadline, unchecked: RefCell::default() };
    let (by_name, by_node) = (format!("metadata.name={node}"), format!("spec.nodeName={node}"));
    let (nodes, csi_nodes, drivers, classes, volumes, claims, daemon_sets, pods, events) = tokio::join!(
        server.list::<Node>(&by_name),
        server.list::<CSINode>(""),
        server.list::<CSIDriver>(""),
        server.list::<StorageClass>(""),
        server.list::<PersistentVolume>(""),
        server.list::<PersistentVolumeClaim>(""),
        server.list::<DaemonSet>(""),
        server.list::<Pod>(&by_node),
        server.list::<Event>("type=Warning"),
    );
    let mut cluster = ClusterState { node: node.to_owned(), ..ClusterState::default() };
    let node_object = nodes.as_ref().and_then(|nodes| nodes.first());
    if nodes.as_ref().is_some_and(Vec::is_empty) {
        return Err(format!("it has no Node {node}; set NODE_NAME to the right name"));
    }
    cluster.labels = node_object
        .map(|node| node.labels().iter().map(|(key, value)| format!("{key}={value}")).collect());
    // Such as v1.33.2
    cluster.version = node_object.and_then(|node| {
        let version = str_or_empty(&node.data["status"]["nodeInfo"]["kubeletVersion"]);
        let mut numbers = version.trim_start_matches('v').split('.');
        format!("{}.{}", numbers.next()?, numbers.next()?).parse().ok()
    });
    if let Some(csi_nodes) = csi_nodes {
        let (own, others): (Vec<_>, Vec<_>) =
            csi_nodes.into_iter().partition(|it| it.name_any() == node);
        cluster.accepted = Some(own.iter().flat_map(driver_names).collect());
        cluster.elsewhere = others.iter().flat_map(driver_names).collect();
        if let Some(uid) = node_object.and_then(ResourceExt::uid) {
            let mut owners = own.iter().flat_map(ResourceExt::owner_references);
            cluster.is_csinode_old = owners.any(|owner| owner.uid != uid);
        }
    }
    let drivers: BTreeSet<_> = drivers.iter().flatten().map(ResourceExt::name_any).collect();
    // Other provisioners have nothing to do with CSI.
    cluster.users.extend(classes.iter().flatten().filter_map(|class| {
        let object = format!("StorageClass {}", class.name_any());
        let driver = str_or_empty(&class.data["provisioner"]).to_owned();
        drivers.contains(&driver).then_some(DriverReference { object, driver })
    }));
    cluster.users.extend(volumes.iter().flatten().filter_map(|volume| {
        let object = format!("PersistentVolume {}", volume.name_any());
        let driver = volume.data["spec"]["csi"]["driver"].as_str()?.to_owned();
        Some(DriverReference { object, driver })
    }));
    if let Some(pods) = &pods {
        let daemon_sets = daemon_sets.into_iter().flatten();
        cluster.missing_pods = daemon_sets.filter_map(|it| missing_pod(&it, pods)).collect();
    }
    let waiting: BTreeSet<_> = pods
        .iter()
        .flatten()
        .chain(claims.iter().flatten())
        .filter(|it| it.data["status"]["phase"] == "Pending")
        .filter_map(ResourceExt::uid)
        .collect();
    let events = events.iter().flatten().map(|event| &event.data);
    let events = events.filter(|it| waiting.contains(str_or_empty(&it["involvedObject"]["uid"])));
    cluster.events = events.map(describe_warning).collect();
    cluster.unchecked = server.unchecked.into_inner();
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
        fields: &str,
    ) -> Option<Vec<DynamicObject>> {
        let objects = Api::all_with(self.client.clone(), &ApiResource::erase::<T>(&()));
        let query = ListParams::default().limit(MAX_OBJECTS).fields(fields);
        let result = timeout_at(self.deadline, objects.list(&query)).await;
        let problem = match result {
            Ok(Ok(list)) if list.metadata.continue_.as_deref().is_none_or(str::is_empty) => {
                return Some(list.items);
            }
            Ok(Ok(list)) => {
                let problem = format!("more than {MAX_OBJECTS} {}", T::plural(&()));
                self.unchecked.borrow_mut().push(problem);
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

fn str_or_empty(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the items of a JSON array, or no items if the value is not an array.
fn array_items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// Returns the names of the drivers that a CSINode lists.
fn driver_names(node: &DynamicObject) -> impl Iterator<Item = String> {
    array_items(&node.data["spec"]["drivers"])
        .map(|driver| str_or_empty(&driver["name"]).to_owned())
}

/// Returns why a driver's DaemonSet has no running pod among the pods of this node.
///
/// Returns `None` if the pod runs or starts normally, or if the DaemonSet does not mention
/// `plugins_registry` and so belongs to no driver.
fn missing_pod(daemon_set: &DynamicObject, pods: &[DynamicObject]) -> Option<MissingPod> {
    let template = daemon_set.data["spec"]["template"].to_string();
    if !template.contains("plugins_registry") {
        return None;
    }
    let uid = daemon_set.uid()?;
    let mut own = pods.iter().filter(|pod| pod.owner_references().iter().any(|it| it.uid == uid));
    let daemon_set = format!("{}/{}", daemon_set.namespace()?, daemon_set.name_any());
    let Some(pod) = own.next() else {
        return Some(MissingPod { daemon_set, template, waits_for: None });
    };
    let status = &pod.data["status"];
    let containers = array_items(&status["initContainerStatuses"])
        .chain(array_items(&status["containerStatuses"]));
    let waits_for = containers.into_iter().find_map(|container| {
        let reason = container["state"]["waiting"]["reason"].as_str()?;
        (!NORMAL_WAITING_REASONS.contains(&reason)).then(|| reason.to_owned())
    })?;
    Some(MissingPod { daemon_set, template, waits_for: Some(waits_for) })
}

/// Formats a warning event as a sentence with the object, the reporting component and the message.
fn describe_warning(event: &Value) -> String {
    let object = &event["involvedObject"];
    let [kind, namespace, name] =
        ["kind", "namespace", "name"].map(|key| str_or_empty(&object[key]));
    let reporter = event["source"]["component"].as_str().unwrap_or("an event");
    format!(
        "{kind} {namespace}/{name} is waiting, according to {reporter}: {}",
        str_or_empty(&event["message"])
    )
}
