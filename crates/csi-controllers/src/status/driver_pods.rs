//! Finds out whether the process that published a driver's identity still runs, and whether its pod
//! is being replaced.
//!
//! This process, the publisher, writes the identity annotation on the CSINode. The publisher sends
//! no heartbeat, so that an idle node causes no writes. The annotation is therefore checked against
//! the status that the kubelet reports for the publisher's pod.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, TryStreamExt, stream};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use serde::Deserialize;

use super::common_fields::{LenientTime, NORMAL_WAIT_SECONDS, PartialObject, is_within_a_minute};
use super::events::objects_with_recent_event;
use super::reader::{CORE_API, ClusterReader, ListRequest, ReadError};

/// The largest number of pods that are read with one request each. Listing the whole namespace is
/// faster for more pods.
const MAX_SINGLE_POD_REQUESTS: usize = 200;
const CONCURRENT_REQUESTS: usize = 4;
/// How much later than its real start a container's start may be recorded. The container runtime
/// records the time when the process already runs.
const START_TIME_TOLERANCE_SECONDS: i64 = 2;

/// The state of the process that wrote a driver's identity annotation on a CSINode.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum PublisherState {
    /// The process runs, and its container is ready.
    Running,
    /// The process runs, but its container fails the readiness probe.
    Unready,
    /// The process has terminated, but its pod still exists. The string has the details.
    Terminated(String),
    /// The pod of the process no longer exists.
    PodDeleted,
    /// The pod of the process cannot be checked. The string says why.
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

/// The state of the driver pods that identity annotations or Leases refer to, by namespace. A
/// namespace is missing if RBAC forbids listing its pods.
pub(super) struct DriverPods(BTreeMap<String, NamespacePods>);

/// A pod to read, as `namespace/name`, and whether its details are needed even if it looks healthy.
pub(super) type PodQuery<'a> = (&'a str, bool);

/// The state of the driver pods in one namespace.
struct NamespacePods {
    /// The state of each requested pod that exists, by the pod's name.
    pods: BTreeMap<String, DriverPodState>,
    /// The pods that the kubelet has begun to stop in the last minute. Only read if a pod is gone.
    stopped: BTreeSet<String>,
    /// The name without its random suffix, and the node, of each pod that is less than a minute old.
    new: BTreeSet<(String, String)>,
}

/// The result of reading one pod of a driver.
enum DriverPodState {
    /// The table of pods shows that all containers are ready and have never restarted, so the full
    /// pod was not read.
    Healthy,
    /// The pod exists, but cannot be parsed.
    Unparsable,
    /// The full pod was read.
    Details {
        /// The statuses of the containers that may have written the identity annotation.
        containers: Vec<ContainerStatus>,
        created: Option<Timestamp>,
        change: Option<RecentPodChange>,
    },
}

/// The fields of a driver's pod that show which container publishes the identity, and its state.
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
    /// Reads the requested pods, one namespace after the other.
    pub(super) async fn read(
        reader: &ClusterReader,
        pods: Vec<PodQuery<'_>>,
    ) -> Result<Self, ReadError> {
        let mut wanted = BTreeMap::<_, BTreeMap<_, bool>>::new();
        for (pod, needs_details) in pods {
            if let Some((namespace, name)) = split_pod_name(pod) {
                *wanted.entry(namespace).or_default().entry(name).or_default() |= needs_details;
            }
        }
        let mut found = BTreeMap::new();
        for (namespace, names) in wanted {
            if let Some(pods) = read_namespace(reader, namespace, &names).await? {
                found.insert(namespace.to_owned(), pods);
            }
        }
        Ok(Self(found))
    }

    /// Returns the state of the process that published an identity from `pod` at `published_at`.
    pub(super) fn publisher_state(&self, pod: Option<&str>, ran_at: Timestamp) -> PublisherState {
        let Some((namespace, name)) = pod.and_then(split_pod_name) else {
            return PublisherState::Unknown(
                "the annotation has no pod; set POD_NAME in the driver's container",
            );
        };
        match self.0.get(namespace).map(|it| it.pods.get(name)) {
            None | Some(Some(DriverPodState::Unparsable)) => {
                PublisherState::Unknown("its pod cannot be read")
            }
            Some(None) => PublisherState::PodDeleted,
            Some(Some(DriverPodState::Healthy)) => PublisherState::Running,
            Some(Some(DriverPodState::Details { containers: all, .. })) => {
                match all.iter().find_map(|it| it.termination_reason(ran_at)) {
                    Some(end) => PublisherState::Terminated(end),
                    None if all.is_empty() => {
                        PublisherState::Terminated("its pod is not running".to_owned())
                    }
                    None if all.iter().all(|it| it.ready) => PublisherState::Running,
                    None => PublisherState::Unready,
                }
            }
        }
    }

    /// Returns whether a pod was started or replaced in the last minute.
    ///
    /// `node` is the pod's node, on which a replacement of a deleted pod is searched.
    /// `published_at` is the time at which a pod with this name published an identity.
    pub(super) fn recent_change(
        &self,
        pod: &str,
        node: Option<&str>,
        ran_at: Option<Timestamp>,
    ) -> Option<RecentPodChange> {
        let (namespace, name) = split_pod_name(pod)?;
        let NamespacePods { pods, stopped, new } = self.0.get(namespace)?;
        match pods.get(name) {
            Some(DriverPodState::Healthy | DriverPodState::Unparsable) => None,
            // The process ran in an earlier pod with the same name.
            Some(DriverPodState::Details { change: Some(_), created, .. })
                if created.zip(ran_at).is_some_and(|(created, ran_at)| created > ran_at) =>
            {
                Some(RecentPodChange::Replaced)
            }
            Some(DriverPodState::Details { change, .. }) => *change,
            None => {
                let has_successor = node
                    .is_some_and(|node| new.contains(&(stem(name).to_owned(), node.to_owned())));
                (has_successor || stopped.contains(name)).then_some(RecentPodChange::Replaced)
            }
        }
    }
}

impl PartialDriverPod {
    /// Keeps the containers that have the flag. A configuration file turns the option on in the
    /// container that registers the driver. Keeps all if the driver sets the option in its code.
    fn into_entry(self, now: Timestamp) -> (String, DriverPodState) {
        let change = self.recent_change(now);
        let with_flag = |flag: &str| -> Vec<_> {
            let containers = self.spec.containers.iter().chain(&self.spec.init_containers);
            let has_flag = |container: &&ContainerCommand| {
                container.command.iter().chain(&container.args).any(|arg| arg.contains(flag))
            };
            containers.filter(has_flag).map(|container| &container.name).collect()
        };
        let mut names = with_flag("--publish-identity");
        if names.is_empty() {
            names = with_flag("-kubelet-registration-path");
        }
        let mut statuses = self.status.container_statuses;
        if !names.is_empty() {
            statuses.extend(self.status.init_container_statuses);
            statuses.retain(|it| names.contains(&&it.name));
        }
        statuses.shrink_to_fit();
        let created = self.metadata.creation_timestamp.0;
        (self.metadata.name, DriverPodState::Details { containers: statuses, created, change })
    }

    /// Returns whether the pod started, or its deletion began, in the last minute.
    fn recent_change(&self, now: Timestamp) -> Option<RecentPodChange> {
        if let Some(deadline) = self.metadata.deletion_timestamp.0 {
            let grace = self.metadata.deletion_grace_period_seconds.unwrap_or_default();
            let began = deadline.checked_sub(SignedDuration::from_secs(grace)).ok();
            return is_within_a_minute(began, now).then_some(RecentPodChange::Replaced);
        }
        // The minute starts again after the images are pulled, but not after a crash.
        let containers =
            self.status.container_statuses.iter().chain(&self.status.init_container_statuses);
        let first_runs = containers.filter(|container| container.last_state.terminated.is_none());
        let started = first_runs.filter_map(|it| it.state.running.as_ref()?.started_at.0).max();
        is_within_a_minute(started.or(self.metadata.creation_timestamp.0), now)
            .then_some(RecentPodChange::Started)
    }
}

impl ContainerStatus {
    /// Returns a message if the process that ran in this container at `published_at` has
    /// terminated since. All compared times come from the clock of the same node.
    fn termination_reason(&self, ran_at: Timestamp) -> Option<String> {
        let Self { name, state, last_state, .. } = self;
        let Some(running) = &state.running else {
            let details = state.waiting.as_ref().or(state.terminated.as_ref());
            let reason = details.and_then(|it| it.reason.as_deref()).unwrap_or("no reason");
            return Some(format!("container {name} is not running ({reason})"));
        };
        let started = running.started_at.0.map(|it| it.as_second() - START_TIME_TOLERANCE_SECONDS);
        let finished = last_state.terminated.as_ref().and_then(|it| it.finished_at.0);
        (started > Some(ran_at.as_second()) || finished > Some(ran_at))
            .then(|| format!("container {name} was restarted and has published nothing since"))
    }
}

/// Reads the requested pods of one namespace. Returns `None` if RBAC forbids listing them.
///
/// This function first reads the table of all pods in the namespace. It then reads the full pod
/// only where the table does not prove that the pod is healthy, or where details were requested.
async fn read_namespace(
    reader: &ClusterReader,
    namespace: &str,
    names: &BTreeMap<&str, bool>,
) -> Result<Option<NamespacePods>, ReadError> {
    let list = ListRequest::new(CORE_API, "pods").namespace(namespace);
    let (mut pods, mut doubtful, mut new) = (BTreeMap::new(), BTreeSet::new(), BTreeSet::new());
    let sort = |[name, ready, status, restarts, age, node]: [&str; 6], _: &_| {
        // Up to two minutes, the table has the age in seconds.
        let seconds = age.strip_suffix('s').and_then(|number| number.parse::<i64>().ok());
        if seconds.is_some_and(|seconds| seconds <= NORMAL_WAIT_SECONDS) {
            new.insert((stem(name).to_owned(), node.to_owned()));
        }
        let Some(needs_details) = names.get(name) else { return };
        let is_ready = ready.split_once('/').is_some_and(|(ready, all)| ready == all);
        if !needs_details
            && is_ready
            && status == "Running"
            && restarts == "0"
            && has_random_suffix(name)
        {
            pods.insert(name.to_owned(), DriverPodState::Healthy);
        } else {
            doubtful.insert(name.to_owned());
        }
    };
    if !reader
        .for_each_row(list, ["Name", "Ready", "Status", "Restarts", "Age", "Node"], sort)
        .await?
    {
        return Ok(None);
    }
    let selectors = match doubtful.len() {
        ..=MAX_SINGLE_POD_REQUESTS => {
            doubtful.iter().map(|name| format!("metadata.name={name}")).collect()
        }
        _ => vec![String::new()],
    };
    let doubtful = &doubtful;
    let lists = stream::iter(selectors).map(|selector| async move {
        let mut found = Vec::new();
        let add = |pod: PartialDriverPod| {
            found.extend(
                doubtful.contains(&pod.metadata.name).then(|| pod.into_entry(reader.now())),
            );
        };
        reader.for_each_object(list.field_selector(&selector), add).await?;
        Ok(found)
    });
    pods.extend(lists.buffer_unordered(CONCURRENT_REQUESTS).try_concat().await?);
    for name in doubtful {
        if reader.is_unparsable("pods", &format!("{namespace}/{name}")) {
            pods.insert(name.clone(), DriverPodState::Unparsable);
        }
    }
    let stopped = match pods.len() < names.len() {
        true => objects_with_recent_event(reader, namespace, "Pod", &["Killing"]).await?,
        false => BTreeSet::new(),
    };
    Ok(Some(NamespacePods { pods, stopped, new }))
}

/// The part of a name that all pods of a DaemonSet share.
fn stem(name: &str) -> &str {
    name.rsplit_once('-').map_or(name, |(stem, _)| stem)
}

/// Returns whether a pod's name ends with a random suffix that Kubernetes generated. A name without
/// such a suffix may belong to a newer pod by now, as in a StatefulSet.
fn has_random_suffix(name: &str) -> bool {
    let suffix = name.rsplit_once('-').map_or("", |(_, suffix)| suffix);
    suffix.len() == 5 && !suffix.contains(|it| "aeiouy013.".contains(it))
}

/// Splits a pod's `namespace/name` into its two parts. Returns `None` if the namespace is not
/// valid, because the namespace becomes part of a URL.
fn split_pod_name(pod: &str) -> Option<(&str, &str)> {
    let is_valid = |text: &str| text.chars().all(|it| it.is_ascii_alphanumeric() || it == '-');
    pod.split_once('/').filter(|(namespace, _)| !namespace.is_empty() && is_valid(namespace))
}
