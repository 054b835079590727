//! Summarizes the state of a driver, with one sentence for all nodes or objects that share a cause.
//!
//! A *problem* makes the command exit with 1, and a *note* does not. A driver's *identity* is the
//! version, capabilities and readiness that `csi-identity agent` publishes in a CSINode annotation.
//! A *pause* means that a controller replica has stopped because its driver is not ready, and an
//! *outage* means that a CSI method keeps failing.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use csi_controllers::status::{
    Driver, IDENTITY_ANNOTATION_PREFIX, Identity, Leader, Node, NodeState, Operation, Pause,
    Waiting, WorkloadFailure,
};
use serde::Serialize;

/// The maximum number of nodes or Kubernetes objects that one sentence of the status report names
/// as examples.
const MAX_NAMES: usize = 3;

/// The maximum number of different reasons that the report lists for one kind of failure, such as
/// "not ready". Without this limit, the report could have one sentence for each node.
const MAX_REASONS: usize = 3;

/// The state of one driver, with sentences that describe its problems. The field names are the keys
/// of the JSON output.
#[derive(Serialize)]
pub(super) struct DriverSummary<'a> {
    /// The number of nodes on which the driver is ready. This is `None` if the CSINodes cannot be
    /// read, or if the count would be 0 while the readiness on some nodes is unknown.
    pub(super) ready: Option<usize>,
    /// The number of nodes that run each version of the driver.
    versions: BTreeMap<&'a str, usize>,
    /// Sentences about failures of the driver. Any entry makes the command exit with 1.
    pub(super) problems: Vec<String>,
    /// Sentences about harmless observations, such as mixed versions or a PVC that waits briefly.
    pub(super) notes: Vec<String>,
    /// Sentences about features that the controllers cannot provide, because the cluster has only
    /// an older API. These are only warnings, because the features may be unused.
    pub(super) warnings: Vec<String>,
    /// Sentences about the nodes on which the driver's readiness is unknown, with the reason.
    pub(super) unknown: Vec<String>,
    #[serde(flatten)]
    pub(super) driver: &'a Driver,
}

/// Whether a sentence in the status report describes a problem, which gives exit code 1, or is a
/// harmless note.
#[derive(Clone, Copy, PartialEq)]
enum Severity {
    Problem,
    Note,
}

impl Severity {
    fn problem_if(is_problem: bool) -> Self {
        if is_problem { Self::Problem } else { Self::Note }
    }
}

/// A list of items that have the same key, such as the nodes that run the same version.
pub(super) struct Group<K, T> {
    pub(super) key: K,
    pub(super) items: Vec<T>,
}

/// A driver's Kubernetes objects of one kind that wait for a storage operation, such as all PVCs
/// that wait for provisioning or expansion.
pub(super) struct WaitingObjects<'a> {
    /// The word for this kind of Kubernetes object in the report, in the singular, such as `PVC`.
    pub(super) noun: &'static str,
    /// The Kubernetes objects that wait for a storage operation, or `None` if this kind of object
    /// could not be read from the API server.
    pub(super) objects: Option<&'a [Waiting]>,
}

impl<'a> DriverSummary<'a> {
    /// Summarizes the state of a driver. `is_named` says that the user has named this driver on the
    /// command line, in which case the driver is expected to run on some node.
    pub(super) fn new(driver: &'a Driver, is_named: bool) -> Self {
        let mut problems: Vec<_> =
            driver.workload_failures.iter().map(describe_workload_failure).collect();
        let mut notes = describe_node_differences(driver);
        let is_needed = is_named || !driver.storage_classes.is_empty();
        if driver.registered == Some(0) && driver.nodes.is_empty() && is_needed {
            match &driver.updating_daemon_set {
                Some(name) => notes.push(format!(
                    "not registered on any node yet: DaemonSet {name} is starting or replacing its \
                     pods"
                )),
                None => problems.push("not registered on any node".to_owned()),
            }
        }
        problems.extend(describe_outages(driver));
        problems.extend(describe_pauses(driver, Severity::Problem));
        problems.extend(describe_node_states(driver, Severity::Problem));
        problems.extend(describe_storage_faults(driver));
        problems.extend(missing_leaders(driver).map(describe_missing_leader));
        problems.extend(describe_unready_leaders(driver, Severity::Problem));
        problems.extend(describe_waiting_objects(driver, Severity::Problem));

        let mut rolling_updates = describe_node_states(driver, Severity::Note);
        rolling_updates.extend(describe_unready_leaders(driver, Severity::Note));
        for sentence in rolling_updates {
            notes.push(format!("while its pod starts or stops, {sentence}"));
        }
        notes.extend(describe_pauses(driver, Severity::Note));
        notes.extend(describe_waiting_objects(driver, Severity::Note));

        let unknown = describe_unknown_nodes(driver);
        let ready_nodes = driver.nodes.iter().filter(|node| node.state == NodeState::Ready).count();
        let is_count_known = driver.registered.is_some() && (ready_nodes > 0 || unknown.is_empty());
        let versions = nodes_by_version(driver);
        Self {
            ready: is_count_known.then_some(ready_nodes),
            versions: versions.iter().map(|group| (group.key, group.items.len())).collect(),
            problems,
            notes,
            warnings: driver.unsupported.clone(),
            unknown,
            driver,
        }
    }
}

/// Returns the driver's PVCs, attachments, mounts, PVs and snapshots that wait for a storage
/// operation, with one entry for each of these five kinds.
pub(super) fn waiting_by_kind(driver: &Driver) -> [WaitingObjects<'_>; 5] {
    [
        WaitingObjects { noun: "PVC", objects: driver.claims.as_deref() },
        WaitingObjects { noun: "attachment", objects: driver.attachments.as_deref() },
        WaitingObjects { noun: "mount", objects: driver.mounts.as_deref() },
        WaitingObjects { noun: "volume", objects: driver.volumes.as_deref() },
        WaitingObjects { noun: "snapshot", objects: driver.snapshots.as_deref() },
    ]
}

/// Groups the nodes by the version of the driver, with the most common version first.
pub(super) fn nodes_by_version(driver: &Driver) -> Vec<Group<&str, &Node>> {
    group_nodes_by_identity(driver, |identity| Some(identity.version.as_str()))
}

/// Groups the nodes by the driver's list of capabilities, with the most common list first.
pub(super) fn nodes_by_capabilities(driver: &Driver) -> Vec<Group<String, &Node>> {
    group_nodes_by_identity(driver, |identity| match identity.capabilities.as_deref()? {
        [] => Some("none".to_owned()),
        names => Some(names.join(", ")),
    })
}

/// Groups items by a key. The largest group comes first, and equal sizes are sorted by key.
pub(super) fn group_by<T: Copy, K: Ord>(
    items: impl IntoIterator<Item = T>,
    key: impl Fn(T) -> K,
) -> Vec<Group<K, T>> {
    let mut items_by_key = BTreeMap::<K, Vec<T>>::new();
    for item in items {
        items_by_key.entry(key(item)).or_default().push(item);
    }
    let mut groups: Vec<_> =
        items_by_key.into_iter().map(|(key, items)| Group { key, items }).collect();
    groups.sort_by_key(|group| Reverse(group.items.len()));
    groups
}

/// Returns the name of the pod or host in a Lease's `holderIdentity`, without the random suffix.
pub(super) fn replica_name(holder: &str) -> &str {
    holder.split_once('_').map_or(holder, |(name, _)| name)
}

/// Formats a count with its noun in the singular or plural, such as `1 node` or `3 nodes`.
pub(super) fn count_with_noun(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Lists the first few names and counts the rest, such as `a, b, c and 7 more`.
pub(super) fn list_examples(names: impl ExactSizeIterator<Item = impl ToString>) -> String {
    let omitted = names.len().saturating_sub(MAX_NAMES);
    let examples: Vec<_> = names.take(MAX_NAMES).map(|name| name.to_string()).collect();
    let examples = examples.join(", ");
    if omitted == 0 { examples } else { format!("{examples} and {omitted} more") }
}

/// Groups the nodes by one value that the driver publishes in each CSINode, such as its version.
/// Nodes without that value are left out.
fn group_nodes_by_identity<'a, K: Ord>(
    driver: &'a Driver,
    key: impl Fn(&'a Identity) -> Option<K>,
) -> Vec<Group<K, &'a Node>> {
    let groups = group_by(&driver.nodes, |node| key(node.identity.as_ref()?));
    groups
        .into_iter()
        .filter_map(|group| Some(Group { key: group.key?, items: group.items }))
        .collect()
}

/// Groups items by the text that `reason` returns, which says why the item fails or waits. If there
/// are too many groups, the smallest groups are merged into one last group.
fn group_by_reason<'a, T>(
    items: impl IntoIterator<Item = &'a T>,
    reason: impl Fn(&'a T) -> &'a str,
) -> Vec<Group<String, &'a T>> {
    let groups = group_by(items, |item| match reason(item) {
        "" => "no reason given".to_owned(),
        reason => reason.to_owned(),
    });
    merge_rare_reasons(groups)
}

/// Limits the number of groups to [`MAX_REASONS`], by merging the last groups into one group.
fn merge_rare_reasons<T>(mut groups: Vec<Group<String, T>>) -> Vec<Group<String, T>> {
    if groups.len() > MAX_REASONS {
        let rare = groups.split_off(MAX_REASONS - 1);
        let key = format!("{} other reasons, such as: {}", rare.len(), rare[0].key);
        let items = rare.into_iter().flat_map(|group| group.items).collect();
        groups.push(Group { key, items });
    }
    groups
}

/// Groups the failing mounts whose errors differ only in paths, IDs and numbers.
///
/// If that gives more than [`MAX_REASONS`] groups, the mounts are grouped only by the start of the
/// error, which names the kubelet's operation and the gRPC code.
fn group_by_mount_error(mounts: Vec<&Waiting>) -> Vec<Group<String, &Waiting>> {
    let is_in_path_or_number = |character: char| character == '/' || character.is_ascii_digit();
    let mut groups = group_by(mounts.clone(), |mount| {
        let words = mount.reason.split(' ').filter(|word| !word.contains(is_in_path_or_number));
        words.collect::<String>()
    });
    if groups.len() > MAX_REASONS {
        let step_and_code =
            |mount: &Waiting| mount.reason.split(" desc = ").next().unwrap_or_default().to_owned();
        groups = group_by(mounts, step_and_code);
    }
    for group in &mut groups {
        let example = &group.items[0].reason;
        let are_all_equal = group.items.iter().all(|mount| mount.reason == *example);
        group.key = if are_all_equal { example.clone() } else { format!("for example, {example}") };
    }
    merge_rare_reasons(groups)
}

/// Lists the names of the first few nodes and counts the rest.
fn list_node_names(nodes: &[&Node]) -> String {
    list_examples(nodes.iter().map(|node| &node.name))
}

/// Returns the driver's description of the parts of its storage that do not work on this node, or
/// `None` if the driver has reported no failure.
fn reported_faults(node: &Node) -> Option<&str> {
    node.identity.as_ref()?.faults.as_deref()
}

/// Returns sentences about the nodes on which the driver's readiness is unknown, with one sentence
/// for each of the most frequent reasons.
fn describe_unknown_nodes(driver: &Driver) -> Vec<String> {
    let nodes = driver.nodes.iter().filter(|node| node.state == NodeState::Unknown);
    let groups = group_by(nodes, |node| (node.identity.is_some(), &node.reason));
    let mut sentences = Vec::new();
    for group in groups.iter().take(MAX_REASONS) {
        let (has_version, reason) = group.key;
        let subject = if has_version { "readiness" } else { "version and readiness" };
        let nodes = count_with_noun(group.items.len(), "node");
        sentences.push(format!("{subject} on {nodes}: {reason}"));
    }
    sentences
}

/// Returns sentences about the nodes on which the driver does not work. `Severity::Note` selects
/// the nodes whose driver pod is in a rolling update, and `Severity::Problem` selects the other
/// nodes.
fn describe_node_states(driver: &Driver, severity: Severity) -> Vec<String> {
    let mut sentences = Vec::new();
    for (state, label) in [
        (NodeState::NotReady, "not ready"),
        (NodeState::NotRegistered, "not registered"),
        (NodeState::Stale, "stale identity"),
        (NodeState::NodeDown, "unavailable"),
    ] {
        let nodes = driver
            .nodes
            .iter()
            .filter(|node| node.state == state && Severity::problem_if(!node.updating) == severity);
        for Group { key: reason, items: nodes } in group_by_reason(nodes, |node| &node.reason) {
            let earliest = nodes
                .iter()
                .filter_map(|node| node.identity.as_ref())
                .filter(|identity| identity.readiness.reason == reason)
                .map(|identity| identity.readiness.since)
                .min();
            let since = earliest.map(|time| format!(" since {time}")).unwrap_or_default();
            let mut sentence = format!("{label} on {}{since}: {reason}", list_node_names(&nodes));
            if state == NodeState::Stale && severity == Severity::Problem {
                sentence = format!(
                    "{sentence}; if the driver no longer publishes its identity, as after a \
                     rollback, run `kubectl annotate csinode --all {IDENTITY_ANNOTATION_PREFIX}{}-`",
                    driver.name
                );
            }
            sentences.push(sentence);
        }
    }
    sentences
}

/// Returns a sentence for each storage failure that the driver's Probe has reported, with the
/// affected nodes.
fn describe_storage_faults(driver: &Driver) -> Vec<String> {
    let faulty_nodes = driver.nodes.iter().filter(|node| reported_faults(node).is_some());
    let groups = group_by_reason(faulty_nodes, |node| reported_faults(node).unwrap_or_default());
    groups
        .iter()
        .map(|group| format!("storage fault on {}: {}", list_node_names(&group.items), group.key))
        .collect()
}

/// Returns a sentence that says why the pods of one of the driver's workloads do not run. For a
/// crashing container, the sentence includes the command that shows the container's log.
fn describe_workload_failure(failure: &WorkloadFailure) -> String {
    let WorkloadFailure { workload, pods, crashing_container, reason, .. } = failure;
    let Some(pod) = &failure.pod else { return format!("{workload} {reason}") };
    let (namespace, name) = pod.split_once('/').unwrap_or_default();
    let others = if *pods > 1 { format!(" (and {} more)", pods - 1) } else { String::new() };
    let advice = crashing_container.as_ref().map(|container| {
        format!("; read `kubectl logs -n {namespace} {name} -c {container} --previous`")
    });
    format!("{workload}: pod {name}{others} does not run: {reason}{}", advice.unwrap_or_default())
}

/// Returns one sentence for each CSI method that keeps failing. The failures that different
/// controller pods report are merged, because a driver for local volumes has controllers on every
/// node.
fn describe_outages(driver: &Driver) -> Vec<String> {
    let mut sentences = Vec::new();
    for group in group_by(driver.outages.iter().flatten(), |outage| &outage.method) {
        let outages = group.items;
        let mut merged = outages[0].clone();
        merged.instance = list_examples(outages.iter().map(|outage| &outage.instance));
        for outage in &outages[1..] {
            merged.objects = merged.objects.saturating_add(outage.objects);
            merged.since = merged.since.min(outage.since);
            merged.last_attempt = merged.last_attempt.max(outage.last_attempt);
            merged.last_success = merged.last_success.max(outage.last_success);
        }
        sentences.push(format!("outage: {merged}"));
    }
    sentences
}

/// Returns sentences about the controllers that are paused because their driver is not ready.
/// `Severity::Note` selects the harmless pauses, where another replica leads or a rolling update
/// runs. `Severity::Problem` selects the other pauses.
fn describe_pauses(driver: &Driver, severity: Severity) -> Vec<String> {
    let pauses = driver.pauses.iter().flatten();
    let pauses =
        pauses.filter(|pause| Severity::problem_if(pause_stops_work(driver, pause)) == severity);
    let mut sentences = Vec::new();
    for Group { key: reason, items: pauses } in group_by_reason(pauses, |pause| &pause.reason) {
        let instances: BTreeSet<_> = pauses.iter().map(|pause| &pause.instance).collect();
        let instances = list_examples(instances.iter());
        let controllers: BTreeSet<_> =
            pauses.iter().flat_map(|pause| &pause.controllers).map(String::as_str).collect();
        let controllers = Vec::from_iter(controllers).join(", ");
        let since = pauses.iter().map(|pause| pause.since).min().unwrap_or_default();
        sentences.push(format!("paused in {instances} ({controllers}) since {since}: {reason}"));
    }
    sentences
}

/// Returns whether a controller, such as the provisioner, runs nowhere because this replica has
/// paused while its driver is not ready. Returns `false` if another ready replica is the leader, or
/// during a rolling update.
pub(super) fn pause_stops_work(driver: &Driver, pause: &Pause) -> bool {
    let mut working_controllers = Vec::new();
    for leader in driver.leaders.iter().flatten() {
        let is_other_replica =
            leader.holder.as_deref().is_some_and(|holder| replica_name(holder) != pause.instance);
        if leader.updating || (is_other_replica && !leader.not_ready) {
            working_controllers.push(&leader.controller);
        }
    }
    pause.controllers.iter().any(|controller| !working_controllers.contains(&controller))
}

/// Returns the provisioner and the attacher, if their Leases have no holder.
///
/// The resizer and the snapshotter are not reported, because users often turn them off, which
/// leaves their Leases without a holder.
pub(super) fn missing_leaders(driver: &Driver) -> impl Iterator<Item = &Leader> {
    driver.leaders.iter().flatten().filter(|Leader { controller, abandoned, .. }| {
        let is_essential = ["provisioner", "attacher"].contains(&controller.as_str());
        // A paused controller has released its Lease, and the report of the pause gives the cause.
        let is_paused =
            driver.pauses.iter().flatten().any(|pause| pause.controllers.contains(controller));
        *abandoned && is_essential && !is_paused
    })
}

fn describe_missing_leader(Leader { controller, lease, .. }: &Leader) -> String {
    format!("the {controller} has no leader: Lease {lease} is not held")
}

/// Returns a sentence for each controller pod that holds a leader Lease while its driver is not
/// ready. `Severity::Note` selects the pods that are in a rolling update, and `Severity::Problem`
/// selects the other pods.
fn describe_unready_leaders(driver: &Driver, severity: Severity) -> Vec<String> {
    let leaders = driver.leaders.iter().flatten();
    let unready = leaders
        .filter(|leader| leader.not_ready && Severity::problem_if(!leader.updating) == severity);
    let mut sentences = Vec::new();
    for group in group_by(unready, |leader| leader.holder.as_deref().map_or("", replica_name)) {
        let replica = group.key;
        // The sentence about a pause already names this replica, and also gives the reason.
        if driver.pauses.iter().flatten().any(|pause| pause.instance == replica) {
            continue;
        }
        let controllers = list_controllers(&group.items);
        sentences.push(format!("not ready in the leader {replica} ({controllers}); see its log"));
    }
    sentences
}

/// Joins the names of the controllers that these Leases belong to, such as `provisioner, attacher`.
pub(super) fn list_controllers(leaders: &[&Leader]) -> String {
    let controllers: Vec<_> = leaders.iter().map(|leader| leader.controller.as_str()).collect();
    controllers.join(", ")
}

/// Returns sentences about the PVCs, volumes and snapshots that wait for a storage operation,
/// grouped by operation and reason. `Severity::Problem` selects the objects that have an error or
/// have waited too long, and `Severity::Note` selects the other objects.
fn describe_waiting_objects(driver: &Driver, severity: Severity) -> Vec<String> {
    let objects = waiting_by_kind(driver)
        .into_iter()
        .flat_map(|kind| kind.objects.unwrap_or_default())
        .filter(|waiting| Severity::problem_if(waiting.stuck) == severity);
    let mut sentences = Vec::new();
    for Group { key: operation, items: objects } in group_by(objects, |waiting| waiting.operation) {
        let groups = match operation {
            Operation::Mount => group_by_mount_error(objects),
            _ => group_by_reason(objects, |waiting| &waiting.reason),
        };
        for group in groups {
            sentences.push(describe_wait(operation, &group.items, &group.key));
        }
    }
    sentences
}

/// Returns one sentence that says that these PVCs, volumes or snapshots wait for `operation`, such
/// as an attachment, because of `reason`.
fn describe_wait(operation: Operation, objects: &[&Waiting], reason: &str) -> String {
    let (noun, goal) = match operation {
        Operation::Schedule => ("PVC", "a node"),
        Operation::Populate => ("PVC", "data"),
        Operation::Expand => ("PVC", "expansion"),
        Operation::Modify => ("PVC", "modification"),
        Operation::Attach => ("volume", "attachment"),
        Operation::Detach => ("volume", "detachment"),
        Operation::Mount => ("volume", "mounting"),
        Operation::Unmount => ("volume", "unmounting"),
        Operation::Delete => ("volume", "deletion"),
        Operation::Node => ("volume", "a node"),
        Operation::Snapshot => ("snapshot", "completion"),
        Operation::DeleteSnapshot => ("snapshot", "deletion"),
        _ => ("PVC", "a volume"),
    };
    let (plural, verb) = if objects.len() == 1 { ("", "waits") } else { ("s", "wait") };
    let names = list_examples(objects.iter().map(|waiting| name_with_pod_and_node(waiting)));
    let earliest = objects.iter().filter_map(|waiting| waiting.since).min();
    let since = earliest.map(|time| format!(" since {time}")).unwrap_or_default();
    let state = match operation {
        Operation::Use => "cannot be used".to_owned(),
        _ => format!("{verb} for {goal}"),
    };
    format!("{noun}{plural} {names} {state}{since}: {reason}")
}

/// Returns the name of a waiting PVC, volume or snapshot with its pod and node, such as
/// `shop/data of pod shop/web on node-1`.
fn name_with_pod_and_node(waiting: &Waiting) -> String {
    let pod = waiting.pod.as_ref().map(|pod| format!(" of pod {pod}")).unwrap_or_default();
    let node = waiting.node.as_ref().map(|node| format!(" on {node}")).unwrap_or_default();
    format!("{}{pod}{node}", waiting.name)
}

/// Returns notes about the nodes that differ from the majority: nodes with another version, with
/// other capabilities, or without the driver.
fn describe_node_differences(driver: &Driver) -> Vec<String> {
    let mut notes = Vec::new();
    for group in nodes_by_version(driver).iter().skip(1).take(MAX_REASONS) {
        notes.push(format!("version {} on {}", group.key, list_node_names(&group.items)));
    }
    for group in nodes_by_capabilities(driver).iter().skip(1).take(MAX_REASONS) {
        let nodes = list_node_names(&group.items);
        notes.push(format!("other capabilities on {nodes}: {}", group.key));
    }
    if !driver.absent_from.is_empty() && !driver.nodes.is_empty() {
        notes.push(format!("absent from {}", list_examples(driver.absent_from.iter())));
    }
    notes
}
