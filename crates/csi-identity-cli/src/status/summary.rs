//! Summarizes the state of a driver, with one sentence for all nodes or objects that share a cause.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use csi_controllers::status::{
    Driver, Identity, Node, NodeState, Operation, Pause, Waiting, WorkloadFailure,
};
use serde::Serialize;

/// The maximum number of nodes or objects that one sentence names as examples.
const MAX_NAMES: usize = 3;
/// The maximum number of sentences for one node state or operation. Without this limit, a reason
/// that differs on each node would give one sentence for each node.
const MAX_REASONS: usize = 3;

/// The state of one driver, with sentences that describe its problems. The field names are the keys
/// of the JSON output.
#[derive(Serialize)]
pub(super) struct DriverSummary<'a> {
    /// The number of nodes on which the driver is ready, or `None` if no node is known to be ready
    /// but some nodes may be ready.
    pub(super) ready: Option<usize>,
    /// The number of nodes that run each version of the driver.
    versions: BTreeMap<&'a str, usize>,
    /// Sentences about failures of the driver. Any entry makes the command exit with 1.
    pub(super) problems: Vec<String>,
    /// Sentences about harmless observations, such as mixed versions or a PVC that waits briefly.
    pub(super) notes: Vec<String>,
    /// Sentences about features that do not work in this cluster, but that may be unused.
    pub(super) warnings: Vec<String>,
    /// Sentences about the nodes on which the driver's readiness is unknown, with the reason.
    pub(super) unknown: Vec<String>,
    #[serde(flatten)]
    pub(super) driver: &'a Driver,
}

impl<'a> DriverSummary<'a> {
    /// Summarizes the state of a driver. `is_named` says that the user has named this driver on the
    /// command line, in which case the driver is expected to run on some node.
    pub(super) fn new(driver: &'a Driver, is_named: bool) -> Self {
        let in_state = |state| driver.nodes.iter().filter(move |it| it.state == state);
        let ready = in_state(NodeState::Ready).count();
        let unknown =
            group_by(in_state(NodeState::Unknown), |it| (it.identity.is_some(), &it.reason));
        let unknown = unknown.iter().take(MAX_REASONS).map(|((has_version, reason), nodes)| {
            let facts = if *has_version { "readiness" } else { "version and readiness" };
            format!("{facts} on {}: {reason}", count_with_noun(nodes.len(), "node"))
        });
        let unknown: Vec<_> = unknown.collect();

        let mut problems: Vec<_> =
            driver.workload_failures.iter().map(describe_workload_failure).collect();
        let mut notes = describe_node_differences(driver);
        let is_needed = is_named || !driver.storage_classes.is_empty();
        if driver.registered == Some(0) && driver.nodes.is_empty() && is_needed {
            match &driver.updating_daemon_set {
                Some(name) => notes.push(format!("not registered on any node yet: DaemonSet {name} is starting or replacing its pods")),
                None => problems.push("not registered on any node".to_owned()),
            }
        }
        problems.extend(describe_outages(driver));
        problems.extend(describe_pauses(driver, true));
        problems.extend(describe_node_states(driver, false));
        problems.extend(describe_storage_faults(driver));
        problems.extend(describe_missing_leaders(driver));
        problems.extend(describe_unready_leaders(driver, false));
        problems.extend(describe_waiting_objects(driver, true));
        let updates = describe_node_states(driver, true)
            .into_iter()
            .chain(describe_unready_leaders(driver, true));
        notes.extend(updates.map(|text| format!("while its pod starts or stops, {text}")));
        notes.extend(describe_pauses(driver, false));
        notes.extend(describe_waiting_objects(driver, false));
        Self {
            ready: driver.registered.and(Some(ready)).filter(|_| ready > 0 || unknown.is_empty()),
            versions: nodes_by_version(driver)
                .iter()
                .map(|(it, nodes)| (*it, nodes.len()))
                .collect(),
            problems,
            notes,
            warnings: driver.unsupported.clone(),
            unknown,
            driver,
        }
    }
}

/// Returns the driver's waiting PVCs, attachments, mounts, PVs and snapshots.
pub(super) fn waiting_by_kind(driver: &Driver) -> [(&'static str, Option<&[Waiting]>); 5] {
    [
        ("PVC", driver.claims.as_deref()),
        ("attachment", driver.attachments.as_deref()),
        ("mount", driver.mounts.as_deref()),
        ("volume", driver.volumes.as_deref()),
        ("snapshot", driver.snapshots.as_deref()),
    ]
}

/// Groups the nodes by the version of the driver, with the most common version first.
pub(super) fn nodes_by_version(driver: &Driver) -> Vec<(&str, Vec<&Node>)> {
    group_nodes_by_identity(driver, |identity| Some(identity.version.as_str()))
}

/// Groups the nodes by the driver's list of capabilities, with the most common list first.
pub(super) fn nodes_by_capabilities(driver: &Driver) -> Vec<(String, Vec<&Node>)> {
    group_nodes_by_identity(driver, |identity| match identity.capabilities.as_deref()? {
        [] => Some("none".to_owned()),
        names => Some(names.join(", ")),
    })
}

/// Groups items by a key. The largest group comes first, and equal sizes are sorted by key.
pub(super) fn group_by<T: Copy, K: Ord>(
    items: impl IntoIterator<Item = T>,
    key: impl Fn(T) -> K,
) -> Vec<(K, Vec<T>)> {
    let mut groups = BTreeMap::<K, Vec<T>>::new();
    items.into_iter().for_each(|item| groups.entry(key(item)).or_default().push(item));
    let mut groups = Vec::from_iter(groups);
    groups.sort_by_key(|(_, items)| Reverse(items.len()));
    groups
}

/// Returns the name of the pod or host in a Lease's `holderIdentity`, without the random suffix.
pub(super) fn replica_name(holder: &str) -> &str {
    holder.split_once('_').map_or(holder, |(name, _)| name)
}

/// Formats a count with its noun in the singular or plural, such as `1 node` or `3 nodes`.
pub(super) fn count_with_noun(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Lists the first few names and counts the rest, such as `a, b, c and 7 more`.
pub(super) fn list_examples(names: impl ExactSizeIterator<Item = impl ToString>) -> String {
    let more = names.len().saturating_sub(MAX_NAMES);
    let first = names.take(MAX_NAMES).map(|it| it.to_string()).collect::<Vec<_>>().join(", ");
    if more == 0 { first } else { format!("{first} and {more} more") }
}

/// Groups the nodes by a value from the identity that the driver publishes on each node. Nodes
/// without that value are left out.
fn group_nodes_by_identity<'a, K: Ord>(
    driver: &'a Driver,
    fact: impl Fn(&'a Identity) -> Option<K>,
) -> Vec<(K, Vec<&'a Node>)> {
    let groups = group_by(&driver.nodes, |node| fact(node.identity.as_ref()?));
    groups.into_iter().filter_map(|(fact, nodes)| Some((fact?, nodes))).collect()
}

/// Groups items by the text of their reason, and merges the rare reasons into one last group.
fn group_by_reason<'a, T>(
    items: impl IntoIterator<Item = &'a T>,
    reason: impl Fn(&'a T) -> &'a str,
) -> Vec<(String, Vec<&'a T>)> {
    let given = |it| Some(reason(it)).filter(|it| !it.is_empty()).unwrap_or("no reason given");
    merge_rare_reasons(group_by(items, |item| given(item).to_owned()))
}

/// Limits the number of groups to [`MAX_REASONS`], by merging the last groups into one group.
fn merge_rare_reasons<T>(mut groups: Vec<(String, Vec<T>)>) -> Vec<(String, Vec<T>)> {
    if groups.len() > MAX_REASONS {
        let rest = groups.split_off(MAX_REASONS - 1);
        let reason = format!("{} other reasons, such as: {}", rest.len(), rest[0].0);
        groups.push((reason, rest.into_iter().flat_map(|(_, items)| items).collect()));
    }
    groups
}

/// Groups the failing mounts whose errors differ only in paths, IDs and numbers.
///
/// If that leaves too many groups, the mounts are grouped by the kubelet's step and the gRPC code,
/// which precede the driver's message.
fn group_by_mount_error(mounts: Vec<&Waiting>) -> Vec<(String, Vec<&Waiting>)> {
    let is_variable = |letter: char| letter == '/' || letter.is_ascii_digit();
    let mut groups = group_by(mounts.clone(), |mount| {
        let words = mount.reason.split(' ').filter(|word| !word.contains(is_variable));
        words.collect::<String>()
    });
    if groups.len() > MAX_REASONS {
        let start =
            |mount: &Waiting| mount.reason.split(" desc = ").next().unwrap_or_default().to_owned();
        groups = group_by(mounts.clone(), start);
    }
    let groups = groups.into_iter().map(|(_, mounts)| {
        let example = &mounts[0].reason;
        let is_same = mounts.iter().all(|mount| mount.reason == *example);
        (if is_same { example.clone() } else { format!("for example, {example}") }, mounts)
    });
    merge_rare_reasons(groups.collect())
}

/// Lists the names of the first few nodes and counts the rest.
fn list_node_names(nodes: &[&Node]) -> String {
    list_examples(nodes.iter().map(|it| &it.name))
}

/// Returns the storage faults that the driver has published on this node, if any.
fn reported_faults(node: &Node) -> Option<&str> {
    node.identity.as_ref()?.faults.as_deref()
}

/// Returns sentences about the nodes on which the driver does not work. A node is only a note
/// during a rolling update of its pod, and otherwise a problem.
fn describe_node_states(driver: &Driver, updating: bool) -> Vec<String> {
    let mut sentences = Vec::new();
    for (state, words) in [
        (NodeState::NotReady, "not ready"),
        (NodeState::NotRegistered, "not registered"),
        (NodeState::Stale, "stale identity"),
        (NodeState::NodeDown, "unavailable"),
    ] {
        let nodes = driver.nodes.iter().filter(|it| it.state == state && it.updating == updating);
        for (reason, nodes) in group_by_reason(nodes, |it| &it.reason) {
            let probes = nodes.iter().filter_map(|it| Some(&it.identity.as_ref()?.readiness));
            let since = probes.filter(|it| it.reason == reason).map(|it| it.since).min();
            let since = since.map(|time| format!(" since {time}")).unwrap_or_default();
            sentences.push(format!("{words} on {}{since}: {reason}", list_node_names(&nodes)));
        }
    }
    sentences
}

/// Returns a sentence for each storage fault that the driver has published on some nodes.
fn describe_storage_faults(driver: &Driver) -> impl Iterator<Item = String> {
    let faulty = driver.nodes.iter().filter(|it| reported_faults(it).is_some());
    let groups = group_by_reason(faulty, |it| reported_faults(it).unwrap_or_default()).into_iter();
    groups.map(|(reason, nodes)| format!("storage fault on {}: {reason}", list_node_names(&nodes)))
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

/// Returns one sentence for each CSI method that keeps failing. The reports of all controller
/// instances are merged, because with local volumes many nodes may report the same outage.
fn describe_outages(driver: &Driver) -> impl Iterator<Item = String> {
    let methods = group_by(driver.outages.iter().flatten(), |outage| &outage.method);
    methods.into_iter().map(|(_, outages)| {
        let mut total = outages[0].clone();
        total.instance = list_examples(outages.iter().map(|outage| &outage.instance));
        for outage in &outages[1..] {
            total.objects = total.objects.saturating_add(outage.objects);
            total.since = total.since.min(outage.since);
            total.last_attempt = total.last_attempt.max(outage.last_attempt);
            total.last_success = total.last_success.max(outage.last_success);
        }
        format!("outage: {total}")
    })
}

/// Returns sentences about the controllers that are paused because their driver is not ready. A
/// pause is a problem if it stops the work, and otherwise a note.
fn describe_pauses(driver: &Driver, are_problems: bool) -> impl Iterator<Item = String> {
    let all = driver
        .pauses
        .iter()
        .flatten()
        .filter(|pause| pause_stops_work(driver, pause) == are_problems);
    group_by_reason(all, |pause| &pause.reason).into_iter().map(|(reason, pauses)| {
        let instances = BTreeSet::from_iter(pauses.iter().map(|pause| &pause.instance));
        let controllers = pauses.iter().flat_map(|pause| &pause.controllers).map(String::as_str);
        let controllers = Vec::from_iter(BTreeSet::from_iter(controllers)).join(", ");
        let since = pauses.iter().map(|pause| pause.since).min().unwrap_or_default();
        format!(
            "paused in {} ({controllers}) since {since}: {reason}",
            list_examples(instances.iter())
        )
    })
}

/// Returns whether a paused replica leaves the work of some controller undone. A pause is harmless
/// while another ready replica is the leader, or during a rolling update.
pub(super) fn pause_stops_work(driver: &Driver, pause: &Pause) -> bool {
    let leaders = driver.leaders.iter().flatten().filter(|leader| {
        let is_other =
            leader.holder.as_deref().is_some_and(|name| replica_name(name) != pause.instance);
        leader.updating || (is_other && !leader.not_ready)
    });
    let working: Vec<_> = leaders.map(|leader| &leader.controller).collect();
    pause.controllers.iter().any(|controller| !working.contains(&controller))
}

/// Returns a sentence for each provisioner or attacher whose Lease has no holder.
///
/// The resizer and the snapshotter are not reported, because they are often turned off, and their
/// Leases then stay behind.
fn describe_missing_leaders(driver: &Driver) -> impl Iterator<Item = String> {
    // A paused controller has released its Lease, and the pause has the cause.
    let paused = || driver.pauses.iter().flatten().flat_map(|pause| &pause.controllers);
    let leaders = driver.leaders.iter().flatten();
    let free = leaders
        .filter(move |leader| leader.abandoned && paused().all(|name| *name != leader.controller));
    free.filter(|it| ["provisioner", "attacher"].contains(&it.controller.as_str()))
        .map(|it| format!("the {} has no leader: Lease {} is not held", it.controller, it.lease))
}

/// Returns a sentence for each leader replica whose driver is not ready. A leader is only a note
/// during a rolling update of its pod, and otherwise a problem.
fn describe_unready_leaders(driver: &Driver, updating: bool) -> impl Iterator<Item = String> {
    let unready =
        driver.leaders.iter().flatten().filter(|it| it.not_ready && it.updating == updating);
    let mut holders = group_by(unready, |it| it.holder.as_deref().map_or("", replica_name));
    // The report of a pause also has the reason.
    holders.retain(|(holder, _)| {
        driver.pauses.iter().flatten().all(|pause| pause.instance != *holder)
    });
    holders.into_iter().map(|(holder, leases)| {
        let controllers: Vec<_> = leases.iter().map(|it| it.controller.as_str()).collect();
        format!("not ready in the leader {holder} ({}); see its log", controllers.join(", "))
    })
}

/// Returns sentences about the waiting PVCs, volumes and snapshots, grouped by operation and
/// reason. An object is a problem if it is stuck, and otherwise a note.
fn describe_waiting_objects(driver: &Driver, stuck: bool) -> Vec<String> {
    let all = waiting_by_kind(driver).into_iter().flat_map(|(_, all)| all.unwrap_or_default());
    let mut sentences = Vec::new();
    for (operation, all) in group_by(all.filter(|it| it.stuck == stuck), |it| it.operation) {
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
        let name = |it: &&Waiting| {
            let pod = it.pod.as_ref().map(|pod| format!(" of pod {pod}")).unwrap_or_default();
            let node = it.node.as_ref().map(|node| format!(" on {node}")).unwrap_or_default();
            format!("{}{pod}{node}", it.name)
        };
        let groups = match operation {
            Operation::Mount => group_by_mount_error(all),
            _ => group_by_reason(all, |waiting| &waiting.reason),
        };
        for (reason, all) in groups {
            let (plural, verb) = if all.len() == 1 { ("", "waits") } else { ("s", "wait") };
            let names = list_examples(all.iter().map(name));
            let since = all.iter().filter_map(|it| it.since).min();
            let since = since.map(|time| format!(" since {time}")).unwrap_or_default();
            let state = match operation {
                Operation::Use => "cannot be used".to_owned(),
                _ => format!("{verb} for {goal}"),
            };
            sentences.push(format!("{noun}{plural} {names} {state}{since}: {reason}"));
        }
    }
    sentences
}

/// Returns notes about the nodes that differ from the majority: nodes with another version, with
/// other capabilities, or without the driver.
fn describe_node_differences(driver: &Driver) -> Vec<String> {
    let mut notes = Vec::new();
    for (version, nodes) in nodes_by_version(driver).iter().skip(1).take(MAX_REASONS) {
        notes.push(format!("version {version} on {}", list_node_names(nodes)));
    }
    for (list, nodes) in nodes_by_capabilities(driver).iter().skip(1).take(MAX_REASONS) {
        notes.push(format!("other capabilities on {}: {list}", list_node_names(nodes)));
    }
    if !driver.absent_from.is_empty() && !driver.nodes.is_empty() {
        notes.push(format!("absent from {}", list_examples(driver.absent_from.iter())));
    }
    notes
}
