//! Reads the few pods in the phase Running that matter for the report.
//!
//! A cluster has many running pods. So each function lists only the namespaces, nodes or pod names
//! that it needs, unless that would take too many requests.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::jiff::Timestamp;

use super::consumer_pods::{ConsumerPod, PartialConsumerPod, PodStage};
use super::events::pods_with_mount_failures;
use super::reader::{CORE_API, ClusterReader, ListRequest, ReadError};
use super::waiting::{ObservedWait, Operation, StuckAfter};

/// The largest number of filtered pod lists to request. One list of all running pods is faster than
/// more requests.
const MAX_FILTERED_REQUESTS: usize = 100;
const RUNNING_SELECTOR: &str = "status.phase=Running";
/// How long the kubelet may take to finish the expansion of a mounted volume. The kubelet notices
/// the larger volume at the pod's next sync, within 90 s, and its call may then take two minutes.
const NODE_EXPANSION_SECONDS: i64 = 300;

/// A namespace, and a further field selector with its comma.
type PodListFilter = (String, String);

/// A claim as `namespace/name`, and a node to which its volume is attached.
pub(super) type PvcOnNode<'a> = (&'a str, &'a str);

/// Returns the running pods that fail to mount their volumes again, as after a reboot of their
/// node.
///
/// The phase of these pods stays Running, so only their events reveal them. `known_pods` are the
/// pods that the caller has already read, and are not returned again.
pub(super) async fn find_remounting_pods(
    reader: &ClusterReader,
    known: &[ConsumerPod],
) -> Result<Vec<ConsumerPod>, ReadError> {
    let mut names = pods_with_mount_failures(reader).await?;
    known.iter().for_each(|it| _ = names.remove(&it.name));
    let scopes =
        names.iter().map(|it| scope(it, format!(",metadata.name={}", split_full_name(it).1)));
    let mut pods = Vec::new();
    for_each_running_pod(reader, scopes.collect(), |pod| {
        pods.extend((pod.stage == PodStage::Mounting && names.remove(&pod.name)).then_some(pod));
    })
    .await?;
    Ok(pods)
}

/// Returns, for each given PVC and node, the name of a pod that uses the PVC on that node. The map
/// has no entry if no such pod exists.
///
/// `known_pods` are the pods that the caller has already read. They are searched too.
pub(super) async fn find_pods_using_pvcs<'a>(
    reader: &ClusterReader,
    places: Vec<PvcOnNode<'a>>,
    known: &[ConsumerPod],
) -> Result<BTreeMap<PvcOnNode<'a>, Option<String>>, ReadError> {
    let mut by_claim = BTreeMap::<&str, BTreeMap<&str, Option<String>>>::new();
    let mut scopes = BTreeSet::new();
    for (claim, node) in places {
        by_claim.entry(claim).or_default().insert(node, None);
        scopes.insert(scope(claim, format!(",spec.nodeName={node}")));
    }
    let mut note = |pod: &ConsumerPod| {
        for claim in pod.pvc_names() {
            let nodes = by_claim.get_mut(claim);
            if let Some(holder) = nodes.and_then(|it| it.get_mut(pod.node.as_deref()?)) {
                *holder = Some(pod.name.clone());
            }
        }
    };
    known.iter().for_each(&mut note);
    for_each_running_pod(reader, scopes, |pod| note(&pod)).await?;
    let all = by_claim.into_iter().flat_map(|(claim, nodes)| {
        nodes.into_iter().map(move |(node, holder)| ((claim, node), holder))
    });
    Ok(all.collect())
}

/// Adds a running pod that uses the PVC, and that pod's node, to each overdue expansion or
/// modification in `pvc_waits`.
///
/// The kubelet on that node may be the cause of the delay. An expansion that has waited five
/// minutes for the kubelet of a running pod becomes stuck.
pub(super) async fn add_pods_to_pvc_changes(
    reader: &ClusterReader,
    claims: &mut [ObservedWait],
) -> Result<(), ReadError> {
    let now = reader.now();
    let is_old = |since: Option<Timestamp>| {
        since.is_some_and(|it| now.as_second() - it.as_second() > NODE_EXPANSION_SECONDS)
    };
    let needs_pod = |it: &&mut ObservedWait| match it.limit {
        _ if !matches!(it.waiting.operation, Operation::Expand | Operation::Modify) => false,
        StuckAfter::WhileInUse => is_old(it.waiting.since),
        _ => it.is_stuck(now) && it.waiting.pod.is_none(),
    };
    let claims = claims.iter_mut().filter(needs_pod).map(|it| (it.waiting.name.clone(), it));
    let mut claims: BTreeMap<_, _> = claims.collect();
    let scopes = claims.keys().map(|it| scope(it, String::new())).collect();
    for_each_running_pod(reader, scopes, |pod| {
        let names = pod.pvc_names().filter(|_| pod.stage == PodStage::Mounted);
        for ObservedWait { waiting, limit, .. } in names.filter_map(|it| claims.remove(it)) {
            (waiting.pod, waiting.node) = (Some(pod.name.clone()), pod.node.clone());
            if *limit == StuckAfter::WhileInUse && is_old(pod.since) {
                *limit = StuckAfter::Immediately;
                "the kubelet has not finished the expansion; see the pod's events"
                    .clone_into(&mut waiting.reason);
            }
        }
    })
    .await
}

/// Calls `handle` for each running pod with volumes that matches one of the filters.
///
/// `handle` may get a pod twice. With too many filters, it gets all running pods with volumes.
async fn for_each_running_pod(
    reader: &ClusterReader,
    scopes: BTreeSet<PodListFilter>,
    mut handle: impl FnMut(ConsumerPod),
) -> Result<(), ReadError> {
    let mut handle =
        |pod: PartialConsumerPod| pod.into_consumer_pod().into_iter().for_each(&mut handle);
    let list = ListRequest::new(CORE_API, "pods");
    if scopes.len() > MAX_FILTERED_REQUESTS {
        return reader
            .for_each_object(list.or_default_namespace().field_selector(RUNNING_SELECTOR), handle)
            .await
            .map(drop);
    }
    for (namespace, more) in scopes {
        let fields = format!("{RUNNING_SELECTOR}{more}");
        reader
            .for_each_object(list.namespace(&namespace).field_selector(&fields), &mut handle)
            .await?;
    }
    Ok(())
}

/// The namespace of an object that is given as `namespace/name`.
fn scope(object: &str, selector: String) -> PodListFilter {
    (split_full_name(object).0.to_owned(), selector)
}

/// Splits `namespace/name` into its two parts. Both parts are empty if the text has no slash.
fn split_full_name(object: &str) -> (&str, &str) {
    object.split_once('/').unwrap_or_default()
}
