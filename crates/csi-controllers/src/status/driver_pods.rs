//! Finds out whether the process that published a driver's identity still runs, and whether its pod
//! is being replaced.
//!
//! The *identity* is the driver's version, capabilities and health. The *publisher* is the process
//! that writes the identity to an annotation on the CSINode. The publisher sends no heartbeat, so
//! that a node without changes causes no writes. The annotation is therefore checked against the
//! status that the kubelet reports for the publisher's pod.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, TryStreamExt, stream};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use serde::Deserialize;

use super::common_fields::{LenientTime, NORMAL_WAIT_SECONDS, PartialObject, is_within_a_minute};
use super::events::objects_with_recent_event;
use super::reader::{CORE_API, ClusterReader, ListRequest, ReadError, RowMetadata};

/// The largest number of driver pods that are read with a separate request for each pod. For more
/// pods, one list of the whole namespace is faster.
const MAX_SINGLE_POD_REQUESTS: usize = 200;
const CONCURRENT_REQUESTS: usize = 4;
/// The largest expected delay in seconds from the real start of a container's process to the
/// container's `startedAt`. The container runtime records that time when the process already runs.
const START_TIME_TOLERANCE_SECONDS: i64 = 2;

/// Whether the process that has published a driver's state on a CSINode still runs.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum PublisherState {
    /// The process that has published the driver's state runs, and its container is ready.
    Running,
    /// The process that has published the driver's state runs, but its container fails the
    /// readiness probe.
    Unready,
    /// The process that has published the driver's state has terminated, but its pod still exists.
    /// The string has the details.
    Terminated(String),
    /// The pod that has published the driver's state no longer exists.
    PodDeleted,
    /// The pod that has published the driver's state cannot be checked. The string says why.
    Unknown(&'static str),
}

/// A step of a rolling update that a driver's pod went through in the last minute.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum RecentPodChange {
    /// The pod was created, or its containers started for the first time.
    Started,
    /// The pod's deletion began, or a new pod has replaced the pod.
    Replaced,
}

/// The state of the driver pods that are named in CSINode annotations or in Leases, by namespace. A
/// namespace is missing if RBAC forbids listing its pods.
pub(super) struct DriverPods(BTreeMap<String, NamespacePods>);

/// A pod that [`DriverPods::read`] should read.
pub(super) struct PodQuery<'a> {
    /// The pod's name, as `namespace/name`.
    pub(super) pod: &'a str,
    /// Whether to read the full Pod object, even if the summary that `kubectl get pods` prints
    /// shows the pod as healthy.
    pub(super) needs_details: bool,
}

/// The state of the driver pods in one namespace.
struct NamespacePods {
    /// The state of each driver pod, by the pod's name. The map covers only the pods that a CSINode
    /// annotation or a Lease names, and that still exist.
    pods: BTreeMap<String, DriverPodState>,
    /// The names of the pods that the kubelet began to stop in the last minute. They are read only
    /// if a driver pod that a CSINode annotation or a Lease names no longer exists.
    recently_stopped: BTreeSet<String>,
    /// The name prefix and the node of each pod in the namespace that is at most a minute old.
    recently_created: BTreeSet<PodSlot>,
}

/// The node and the name prefix of a pod. A DaemonSet's pod and its replacement share both.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PodSlot {
    /// The pod's name without its random suffix.
    name_prefix: String,
    node: String,
}

/// The result of reading one pod of a driver.
enum DriverPodState {
    /// The summary that `kubectl get pods` prints shows that all containers are ready and have
    /// never restarted, so the full Pod object was not read.
    Healthy,
    /// The pod exists, but cannot be parsed.
    Unparsable,
    /// The full Pod object was read, and these are the details that matter.
    Details {
        /// The statuses of the pod's containers, limited to the containers that are likely to write
        /// the driver's state to the CSINode annotation.
        containers: Vec<ContainerStatus>,
        created_at: Option<Timestamp>,
        change: Option<RecentPodChange>,
    },
}

/// The fields of a driver's pod that show which container publishes the driver's state on the
/// CSINode, and whether that container runs.
type PartialDriverPod = PartialObject<DriverPodSpec, DriverPodStatus>;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct DriverPodSpec {
    containers: Vec<ContainerCommand>,
    init_containers: Vec<ContainerCommand>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ContainerCommand {
    name: String,
    command: Vec<String>,
    args: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct DriverPodStatus {
    container_statuses: Vec<ContainerStatus>,
    init_container_statuses: Vec<ContainerStatus>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ContainerStatus {
    name: String,
    ready: bool,
    state: ContainerState,
    last_state: ContainerState,
}

#[derive(Default, Deserialize)]
struct ContainerState {
    running: Option<ContainerStateDetails>,
    waiting: Option<ContainerStateDetails>,
    terminated: Option<ContainerStateDetails>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ContainerStateDetails {
    reason: Option<String>,
    #[serde(default)]
    started_at: LenientTime,
    #[serde(default)]
    finished_at: LenientTime,
}

impl DriverPods {
    /// Reads the driver pods that `queries` names, one namespace after the other.
    pub(super) async fn read(
        reader: &ClusterReader,
        queries: Vec<PodQuery<'_>>,
    ) -> Result<Self, ReadError> {
        let mut requested = BTreeMap::<&str, BTreeMap<&str, bool>>::new();
        for query in queries {
            if let Some((namespace, name)) = split_pod_name(query.pod) {
                let needs_details = requested.entry(namespace).or_default().entry(name);
                *needs_details.or_default() |= query.needs_details;
            }
        }
        let mut by_namespace = BTreeMap::new();
        for (namespace, needs_details_by_name) in requested {
            if let Some(pods) = read_namespace(reader, namespace, &needs_details_by_name).await? {
                by_namespace.insert(namespace.to_owned(), pods);
            }
        }
        Ok(Self(by_namespace))
    }

    /// Returns whether the process that wrote a driver's state to a CSINode annotation still runs.
    /// `pod` is the `namespace/name` of that process's pod, and `published_at` is the latest time
    /// in the annotation.
    pub(super) fn publisher_state(
        &self,
        pod: Option<&str>,
        published_at: Timestamp,
    ) -> PublisherState {
        let Some((namespace, name)) = pod.and_then(split_pod_name) else {
            return PublisherState::Unknown(
                "the annotation has no pod; set POD_NAME in the driver's container",
            );
        };
        let unreadable = PublisherState::Unknown("its pod cannot be read");
        let Some(namespace_pods) = self.0.get(namespace) else { return unreadable };
        let containers = match namespace_pods.pods.get(name) {
            None => return PublisherState::PodDeleted,
            Some(DriverPodState::Unparsable) => return unreadable,
            Some(DriverPodState::Healthy) => return PublisherState::Running,
            Some(DriverPodState::Details { containers, .. }) => containers,
        };
        if containers.is_empty() {
            return PublisherState::Terminated("its pod is not running".to_owned());
        }
        for container in containers {
            if let Some(reason) = container.termination_reason(published_at) {
                return PublisherState::Terminated(reason);
            }
        }
        if containers.iter().all(|container| container.ready) {
            PublisherState::Running
        } else {
            PublisherState::Unready
        }
    }

    /// Returns how a driver's pod has changed in the last minute: it was started or replaced.
    /// Returns `None` if neither happened.
    ///
    /// If the pod no longer exists, a new pod on `node` can count as its replacement.
    /// `published_at` is the latest time in the driver's CSINode annotation. A pod that was created
    /// after that time counts as the replacement of an earlier pod with the same name.
    pub(super) fn recent_change(
        &self,
        pod: &str,
        node: Option<&str>,
        published_at: Option<Timestamp>,
    ) -> Option<RecentPodChange> {
        let (namespace, name) = split_pod_name(pod)?;
        let namespace_pods = self.0.get(namespace)?;
        let Some(state) = namespace_pods.pods.get(name) else {
            let has_replacement = node.is_some_and(|node| {
                namespace_pods.recently_created.contains(&PodSlot::new(name, node))
            });
            let was_just_stopped = namespace_pods.recently_stopped.contains(name);
            return (has_replacement || was_just_stopped).then_some(RecentPodChange::Replaced);
        };
        let DriverPodState::Details { change: Some(change), created_at, .. } = state else {
            return None;
        };
        // If the pod is newer than the identity, an earlier pod with the same name published it.
        if let Some(created_at) = *created_at
            && let Some(published_at) = published_at
            && created_at > published_at
        {
            return Some(RecentPodChange::Replaced);
        }
        Some(*change)
    }
}

impl PodSlot {
    fn new(pod_name: &str, node: &str) -> Self {
        let name_prefix = pod_name.rsplit_once('-').map_or(pod_name, |(prefix, _)| prefix);
        Self { name_prefix: name_prefix.to_owned(), node: node.to_owned() }
    }
}

impl PartialDriverPod {
    /// Converts a driver's pod into a [`DriverPodState`], and keeps only the containers that are
    /// likely to write the driver's state to the CSINode annotation.
    ///
    /// A configuration file or the driver's code can turn that feature on without a flag. So the
    /// first of these groups that is not empty is kept:
    ///
    /// - the containers with the flag `--publish-identity`;
    /// - the containers that register the driver with the kubelet;
    /// - all containers.
    fn into_state(self, now: Timestamp) -> DriverPodState {
        let change = self.recent_change(now);
        let mut publishers = self.spec.containers_with_flag("--publish-identity");
        if publishers.is_empty() {
            publishers = self.spec.containers_with_flag("-kubelet-registration-path");
        }
        let mut containers = self.status.container_statuses;
        if !publishers.is_empty() {
            containers.extend(self.status.init_container_statuses);
            containers.retain(|container| publishers.contains(&container.name.as_str()));
        }
        containers.shrink_to_fit();
        let created_at = self.metadata.creation_timestamp.0;
        DriverPodState::Details { containers, created_at, change }
    }

    /// Returns whether the pod started, or its deletion began, in the last minute.
    fn recent_change(&self, now: Timestamp) -> Option<RecentPodChange> {
        // The deletion timestamp is the end of the grace period, not the start of the deletion.
        if let Some(deadline) = self.metadata.deletion_timestamp.0 {
            let grace_seconds = self.metadata.deletion_grace_period_seconds.unwrap_or_default();
            let deleted_at = deadline.checked_sub(SignedDuration::from_secs(grace_seconds)).ok();
            return is_within_a_minute(deleted_at, now).then_some(RecentPodChange::Replaced);
        }
        // The minute starts again after the images are pulled, but not after a crash.
        let containers =
            self.status.container_statuses.iter().chain(&self.status.init_container_statuses);
        let latest_first_start = containers.filter_map(ContainerStatus::first_start_time).max();
        let started_at = latest_first_start.or(self.metadata.creation_timestamp.0);
        is_within_a_minute(started_at, now).then_some(RecentPodChange::Started)
    }
}

impl DriverPodSpec {
    /// Returns the names of the containers and init containers whose command line contains `flag`.
    fn containers_with_flag(&self, flag: &str) -> Vec<&str> {
        let mut names = Vec::new();
        for container in self.containers.iter().chain(&self.init_containers) {
            let mut command_line = container.command.iter().chain(&container.args);
            if command_line.any(|argument| argument.contains(flag)) {
                names.push(container.name.as_str());
            }
        }
        names
    }
}

impl ContainerStatus {
    /// Returns the container's start time, if the container runs and has never restarted.
    fn first_start_time(&self) -> Option<Timestamp> {
        if self.last_state.terminated.is_some() {
            return None;
        }
        self.state.running.as_ref()?.started_at.0
    }

    /// Checks whether the process that ran in this container at the time `published_at` has
    /// terminated since. Returns an explanation if it has, and otherwise `None`. All compared times
    /// come from the clock of the same node.
    fn termination_reason(&self, published_at: Timestamp) -> Option<String> {
        let Self { name, state, last_state, .. } = self;
        let Some(running) = &state.running else {
            let details = state.waiting.as_ref().or(state.terminated.as_ref());
            let reason = details.and_then(|details| details.reason.as_deref());
            let reason = reason.unwrap_or("no reason");
            return Some(format!("container {name} is not running ({reason})"));
        };
        let has_started_since = running.started_at.0.is_some_and(|started_at| {
            started_at.as_second() - START_TIME_TOLERANCE_SECONDS > published_at.as_second()
        });
        let finished_at = last_state.terminated.as_ref().and_then(|exit| exit.finished_at.0);
        let has_exited_since = finished_at.is_some_and(|finished_at| finished_at > published_at);
        if has_started_since || has_exited_since {
            return Some(format!("container {name} was restarted and has published nothing since"));
        }
        None
    }
}

/// Reads the state of the named driver pods in one namespace. Returns `None` if RBAC forbids
/// listing them.
///
/// This function first reads the table that `kubectl get pods` prints. It then reads a full Pod
/// object only if the table does not prove that the pod is healthy, or if the pod's value in
/// `needs_details_by_name` is true.
async fn read_namespace(
    reader: &ClusterReader,
    namespace: &str,
    needs_details_by_name: &BTreeMap<&str, bool>,
) -> Result<Option<NamespacePods>, ReadError> {
    let list = ListRequest::new(CORE_API, "pods").namespace(namespace);
    let mut pods = BTreeMap::new();
    let mut names_to_read = BTreeSet::new();
    let mut recently_created = BTreeSet::new();
    let add_row = |[name, ready, status, restarts, age, node]: [&str; 6], _: &RowMetadata| {
        // The table gives the age in seconds only for pods that are less than two minutes old.
        let age_seconds = age.strip_suffix('s').and_then(|number| number.parse::<i64>().ok());
        if age_seconds.is_some_and(|seconds| seconds <= NORMAL_WAIT_SECONDS) {
            recently_created.insert(PodSlot::new(name, node));
        }
        let Some(needs_details) = needs_details_by_name.get(name) else { return };
        let is_ready = ready.split_once('/').is_some_and(|(ready, total)| ready == total);
        let is_healthy = is_ready && status == "Running" && restarts == "0";
        if !needs_details && is_healthy && has_random_suffix(name) {
            pods.insert(name.to_owned(), DriverPodState::Healthy);
        } else {
            names_to_read.insert(name.to_owned());
        }
    };
    let columns = ["Name", "Ready", "Status", "Restarts", "Age", "Node"];
    let was_listed = reader.for_each_row(list, columns, add_row).await?;
    if !was_listed {
        return Ok(None);
    }

    pods.extend(read_full_pods(reader, list, &names_to_read).await?);
    for name in &names_to_read {
        if reader.is_unparsable("pods", &format!("{namespace}/{name}")) {
            pods.insert(name.clone(), DriverPodState::Unparsable);
        }
    }

    let is_any_pod_missing = pods.len() < needs_details_by_name.len();
    let mut recently_stopped = BTreeSet::new();
    if is_any_pod_missing {
        recently_stopped =
            objects_with_recent_event(reader, namespace, "Pod", &["Killing"]).await?;
    }
    Ok(Some(NamespacePods { pods, recently_stopped, recently_created }))
}

/// Reads the named pods in full, and returns the name and the state of each pod that exists.
async fn read_full_pods(
    reader: &ClusterReader,
    list: ListRequest<'_>,
    names: &BTreeSet<String>,
) -> Result<Vec<(String, DriverPodState)>, ReadError> {
    let selectors = if names.len() <= MAX_SINGLE_POD_REQUESTS {
        names.iter().map(|name| format!("metadata.name={name}")).collect()
    } else {
        // The empty selector lists all pods of the namespace.
        vec![String::new()]
    };
    let requests = stream::iter(selectors).map(|selector| async move {
        let mut pods = Vec::new();
        let add_pod = |pod: PartialDriverPod| {
            if names.contains(&pod.metadata.name) {
                pods.push((pod.metadata.name.clone(), pod.into_state(reader.now())));
            }
        };
        reader.for_each_object(list.field_selector(&selector), add_pod).await?;
        Ok(pods)
    });
    requests.buffer_unordered(CONCURRENT_REQUESTS).try_concat().await
}

/// Returns whether a pod's name ends with a random suffix that Kubernetes generated. Other names,
/// as in a StatefulSet, are reused when a pod is replaced.
fn has_random_suffix(name: &str) -> bool {
    let suffix = name.rsplit_once('-').map_or("", |(_, suffix)| suffix);
    // Kubernetes never uses these characters in a random suffix.
    suffix.len() == 5 && !suffix.contains(|character| "aeiouy013.".contains(character))
}

/// Splits a pod's `namespace/name` into its two parts. Returns `None` if the namespace is not
/// valid, because the namespace becomes part of a URL.
fn split_pod_name(pod: &str) -> Option<(&str, &str)> {
    let (namespace, name) = pod.split_once('/')?;
    let is_allowed = |character: char| character.is_ascii_alphanumeric() || character == '-';
    if namespace.is_empty() || !namespace.chars().all(is_allowed) {
        return None;
    }
    Some((namespace, name))
}
