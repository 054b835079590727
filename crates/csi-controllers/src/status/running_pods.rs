//! Reads the few pods in the phase Running that matter for the report.
//!
//! A cluster has many running pods. So each function lists only the namespaces, nodes or pod names
//! that it needs, unless that would take too many requests.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::jiff::Timestamp;

use super::common_fields::seconds_between;
use super::consumer_pods::{ConsumerPod, PartialConsumerPod, PodStage};
use super::events::pods_with_mount_failures;
use super::reader::{CORE_API, ClusterReader, ListRequest, ReadError};
use super::waiting::{ObservedWait, Operation, StuckAfter};

/// The largest number of separate list requests for running pods, each with its own namespace and
/// field selector. If more are needed, one list of all running pods is faster.
const MAX_FILTERED_REQUESTS: usize = 100;
const RUNNING_SELECTOR: &str = "status.phase=Running";
/// The longest time that the kubelet normally needs to finish the expansion of a mounted volume.
/// The kubelet notices the larger volume within 90 s, and its NodeExpandVolume call can then take
/// two minutes.
const NODE_EXPANSION_SECONDS: i64 = 300;

/// The namespace and the field selector of one request for running pods.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PodListFilter {
    namespace: String,
    /// A further condition to append to the field selector for running pods, such as
    /// `,spec.nodeName=a`. It is empty if there is no further condition.
    extra_selector: String,
}

/// A PVC, and a node to which the PVC's volume is attached.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PvcOnNode<'a> {
    /// The PVC's name, as `namespace/name`.
    pub(super) pvc: &'a str,
    pub(super) node: &'a str,
}

/// Returns the pods that ran before, and now fail to remount their volumes, for example after a
/// reboot of their node. Pods with a container that cannot restart on a dead mount count too.
///
/// The phase of these pods stays Running, so only their events reveal them. `known_pods` are the
/// pods that the caller has already read, and are not returned again.
pub(super) async fn find_remounting_pods(
    reader: &ClusterReader,
    known_pods: &[ConsumerPod],
) -> Result<Vec<ConsumerPod>, ReadError> {
    let mut failing_pods = pods_with_mount_failures(reader).await?;
    for pod in known_pods {
        failing_pods.remove(&pod.name);
    }
    let mut filters = BTreeSet::new();
    for pod in failing_pods.keys() {
        let (_, name) = split_full_name(pod);
        filters.insert(PodListFilter::in_namespace_of(pod, format!(",metadata.name={name}")));
    }
    let mut pods = Vec::new();
    let add_pod = |mut pod: PartialConsumerPod| {
        // Removing the name skips a pod that is listed twice.
        let Some(start_failure) = failing_pods.remove(&pod.metadata.full_name()) else { return };
        if let Some(failure) = start_failure {
            pod.reveal_start_failure(&failure);
        }
        if let Some(pod) = pod.into_consumer_pod()
            && (pod.stage == PodStage::Mounting || !pod.unusable_mounts.is_empty())
        {
            pods.push(pod);
        }
    };
    list_running_pods(reader, filters, add_pod).await?;
    Ok(pods)
}

/// Returns, for each given PVC and node, the name of a pod that uses the PVC on that node. The map
/// has no entry if no such pod exists.
///
/// `known_pods` are the pods that the caller has already read. They are searched too.
pub(super) async fn find_pods_using_pvcs<'a>(
    reader: &ClusterReader,
    pvcs_on_nodes: Vec<PvcOnNode<'a>>,
    known_pods: &[ConsumerPod],
) -> Result<BTreeMap<PvcOnNode<'a>, String>, ReadError> {
    let mut nodes_by_pvc = BTreeMap::<&str, BTreeSet<&str>>::new();
    let mut filters = BTreeSet::new();
    for PvcOnNode { pvc, node } in pvcs_on_nodes {
        nodes_by_pvc.entry(pvc).or_default().insert(node);
        filters.insert(PodListFilter::in_namespace_of(pvc, format!(",spec.nodeName={node}")));
    }
    let mut pod_names = BTreeMap::new();
    let mut record_pod = |pod: &ConsumerPod| {
        let Some(pod_node) = pod.node.as_deref() else { return };
        for pvc_name in pod.pvc_names() {
            if let Some((&pvc, nodes)) = nodes_by_pvc.get_key_value(pvc_name)
                && let Some(&node) = nodes.get(pod_node)
            {
                pod_names.insert(PvcOnNode { pvc, node }, pod.name.clone());
            }
        }
    };
    for pod in known_pods {
        record_pod(pod);
    }
    for_each_running_pod(reader, filters, |pod| record_pod(&pod)).await?;
    Ok(pod_names)
}

/// Finds a running pod for each PVC whose expansion or modification takes too long, and adds the
/// pod and its node to the PVC's entry in the status report.
///
/// The kubelet on that node may be the cause of the delay. If the kubelet has not finished an
/// expansion after five minutes with a running pod, the expansion is marked as stuck.
pub(super) async fn add_pods_to_pvc_changes(
    reader: &ClusterReader,
    pvc_waits: &mut [ObservedWait],
) -> Result<(), ReadError> {
    let now = reader.now();
    let mut waits_by_pvc = BTreeMap::new();
    for wait in pvc_waits {
        if needs_running_pod(wait, now) {
            waits_by_pvc.insert(wait.waiting.name.clone(), wait);
        }
    }
    let mut filters = BTreeSet::new();
    for pvc in waits_by_pvc.keys() {
        filters.insert(PodListFilter::in_namespace_of(pvc, String::new()));
    }
    let add_pod = |pod: ConsumerPod| {
        if pod.stage != PodStage::Mounted {
            return;
        }
        for pvc in pod.pvc_names() {
            let Some(wait) = waits_by_pvc.remove(pvc) else { continue };
            wait.waiting.pod = Some(pod.name.clone());
            wait.waiting.node = pod.node.clone();
            if wait.stuck_after == StuckAfter::WhileInUse && is_kubelet_overdue(pod.since, now) {
                wait.stuck_after = StuckAfter::Immediately;
                wait.waiting.reason =
                    "the kubelet has not finished the expansion; see the pod's events".to_owned();
            }
        }
    };
    for_each_running_pod(reader, filters, add_pod).await
}

/// Returns whether an entry of the status report should name a running pod that uses its PVC. That
/// is the case if the PVC's expansion or modification takes too long.
fn needs_running_pod(wait: &ObservedWait, now: Timestamp) -> bool {
    if !matches!(wait.waiting.operation, Operation::Expand | Operation::Modify) {
        return false;
    }
    if wait.stuck_after == StuckAfter::WhileInUse {
        return is_kubelet_overdue(wait.waiting.since, now);
    }
    wait.is_stuck(now) && wait.waiting.pod.is_none()
}

/// Returns whether more time has passed after `since` than the kubelet needs to expand a volume.
fn is_kubelet_overdue(since: Option<Timestamp>, now: Timestamp) -> bool {
    since.is_some_and(|since| seconds_between(since, now) > NODE_EXPANSION_SECONDS)
}

/// Calls `handle` for each running pod with volumes that matches one of the filters.
///
/// `handle` can get a pod twice. If there are more than [`MAX_FILTERED_REQUESTS`] filters, they are
/// ignored, and `handle` gets all running pods with volumes.
async fn for_each_running_pod(
    reader: &ClusterReader,
    filters: BTreeSet<PodListFilter>,
    mut handle: impl FnMut(ConsumerPod),
) -> Result<(), ReadError> {
    let handle_pod = |pod: PartialConsumerPod| {
        if let Some(pod) = pod.into_consumer_pod() {
            handle(pod);
        }
    };
    list_running_pods(reader, filters, handle_pod).await
}

/// Like [`for_each_running_pod`], but passes each pod as it was parsed, even if it has no volumes.
async fn list_running_pods(
    reader: &ClusterReader,
    filters: BTreeSet<PodListFilter>,
    mut handle_pod: impl FnMut(PartialConsumerPod),
) -> Result<(), ReadError> {
    let all_pods = ListRequest::new(CORE_API, "pods");
    if filters.len() > MAX_FILTERED_REQUESTS {
        let list = all_pods.or_default_namespace().field_selector(RUNNING_SELECTOR);
        reader.for_each_object(list, handle_pod).await?;
        return Ok(());
    }
    for PodListFilter { namespace, extra_selector } in filters {
        let selector = format!("{RUNNING_SELECTOR}{extra_selector}");
        let list = all_pods.namespace(&namespace).field_selector(&selector);
        reader.for_each_object(list, &mut handle_pod).await?;
    }
    Ok(())
}

impl PodListFilter {
    /// Creates a filter for the pods in the namespace of an object, given as `namespace/name`.
    fn in_namespace_of(object: &str, extra_selector: String) -> Self {
        let (namespace, _) = split_full_name(object);
        Self { namespace: namespace.to_owned(), extra_selector }
    }
}

/// Splits `namespace/name` into its two parts. Both parts are empty if the text has no slash.
fn split_full_name(full_name: &str) -> (&str, &str) {
    full_name.split_once('/').unwrap_or_default()
}
