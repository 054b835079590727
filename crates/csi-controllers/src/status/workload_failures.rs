//! Explains why the pods of a driver's DaemonSet, Deployment or StatefulSet do not run.
//!
//! Only a workload with missing or unready pods causes requests. Its pods are first read as a
//! table. Then one pod is read in full for each different status in that table.

use std::collections::BTreeMap;

use k8s_openapi::jiff::Timestamp;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::common_fields::{PartialObject, StatusCondition, is_within_a_minute, seconds_between};
use super::driver_workloads::DriverWorkload;
use super::events::latest_warning;
use super::reader::{CORE_API, ClusterReader, ListRequest, ReadError, RowMetadata};

/// The largest number of different pod statuses, such as `CrashLoopBackOff`, for which the report
/// explains the cause, per DaemonSet, Deployment or StatefulSet.
const MAX_EXPLAINED_STATUSES: usize = 8;
/// How long a pod may be unready or terminating before it counts as blocking a rollout. This is
/// the default progress deadline of a Deployment.
const ROLLOUT_STEP_SECONDS: i64 = 600;
/// The reasons that the kubelet gives for a waiting container whose image it cannot get.
const IMAGE_FAILURE_REASONS: [&str; 5] = [
    "ErrImagePull",
    "ImagePullBackOff",
    "ErrImageNeverPull",
    "InvalidImageName",
    "ImageInspectError",
];
/// The reasons that the kubelet gives for a waiting container that is starting normally.
const STARTING_REASONS: [&str; 2] = ["ContainerCreating", "PodInitializing"];
/// The reasons of the kubelet's events for a pod that it cannot prepare, for example because a
/// ConfigMap is missing.
const SETUP_FAILURE_EVENT_REASONS: [&str; 2] = ["FailedMount", "FailedCreatePodSandBox"];

/// A failure that keeps pods of a driver's own DaemonSet, Deployment or StatefulSet from running.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct WorkloadFailure {
    /// The kind and name of the workload, such as `Deployment storage/csi-controller`.
    pub workload: String,
    /// One affected pod as `namespace/name`, or `None` if the failure is not that of a pod.
    pub pod: Option<String>,
    /// The number of the workload's pods that have the same status as [`pod`](Self::pod).
    pub pods: usize,
    /// The name of the container that crashes, if a crash is the failure. Its log has the cause.
    pub crashing_container: Option<String>,
    /// The description of the failure, including the message from Kubernetes.
    pub reason: String,
}

/// The fields of a driver's pod that show why the pod does not run.
type PartialWorkloadPod = PartialObject<IgnoredAny, WorkloadPodStatus>;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct WorkloadPodStatus {
    conditions: Vec<StatusCondition>,
    init_container_statuses: Vec<ContainerStatus>,
    container_statuses: Vec<ContainerStatus>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ContainerStatus {
    name: String,
    image: String,
    restart_count: u32,
    state: ContainerState,
    last_state: ContainerState,
}

#[derive(Default, Deserialize)]
struct ContainerState {
    waiting: Option<ContainerStateDetails>,
    terminated: Option<ContainerStateDetails>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ContainerStateDetails {
    reason: String,
    message: String,
    exit_code: i32,
}

/// The unready pods of a workload that have the same status, such as `CrashLoopBackOff`.
struct UnreadyPodGroup {
    /// The name of the first pod with this status, which is inspected for the whole group.
    first_pod: String,
    count: usize,
}

/// The reason why one pod does not run.
struct PodFailure {
    /// The name of the container that crashes, if a crash is the reason.
    crashing_container: Option<String>,
    reason: String,
}

/// The reason why one container does not run.
struct ContainerFailure {
    kind: ContainerFailureKind,
    /// The description of the failure, such as "crashes with exit code 1". The report prints it
    /// after "container NAME".
    description: String,
}

/// The kind of failure that keeps a container from running.
///
/// If several containers of a pod fail, the report shows the failure whose variant is declared
/// first. The later variants are often only consequences: for example, the upstream sidecars exit
/// while the driver is unreachable.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ContainerFailureKind {
    /// The kubelet cannot get the container's image.
    Image,
    /// The kubelet cannot create the container, for example because a Secret is missing.
    Configuration,
    DriverCrash,
    SidecarCrash,
}

/// Returns the failures that keep a workload's pods from being created or from running.
///
/// The list is empty for a healthy workload, and during a rolling update that makes progress.
pub(super) async fn find_failures(
    reader: &ClusterReader,
    workload: &DriverWorkload,
) -> Result<Vec<WorkloadFailure>, ReadError> {
    let mut failures = Vec::new();
    if workload.counts.is_rollout_complete() {
        return Ok(failures);
    }
    let workload_name = format!("{} {}", workload.kind, workload.metadata.full_name());
    let failure_without_pod = |reason| WorkloadFailure {
        workload: workload_name.clone(),
        pod: None,
        pods: 0,
        crashing_container: None,
        reason,
    };
    if let Some(message) = pod_creation_error(reader, workload).await? {
        failures.push(failure_without_pod(format!("cannot create its pods: {message}")));
    }
    for group in group_unready_pods(reader, workload).await? {
        let namespace = &workload.metadata.namespace;
        let Some(pod) = read_pod(reader, namespace, &group.first_pod).await? else { continue };
        let mut failure = pod.failure_from_status(workload, reader.now());
        if failure.is_none() {
            failure = pod.failure_from_events(reader).await?;
        }
        let failure = failure.or_else(|| pod.rollout_failure(workload, reader.now()));
        if let Some(PodFailure { crashing_container, reason }) = failure {
            failures.push(WorkloadFailure {
                workload: workload_name.clone(),
                pod: Some(pod.metadata.full_name()),
                pods: group.count,
                crashing_container,
                reason,
            });
        }
    }
    if failures.is_empty()
        && workload.counts.has_outdated_pods()
        && let Some(message) = &workload.stalled_rollout
    {
        failures.push(failure_without_pod(format!("cannot finish its rollout: {message}")));
    }
    Ok(failures)
}

/// Returns the error with which a workload fails to create its pods. A Deployment has that error in
/// a condition, while a DaemonSet or StatefulSet has it only in an event.
async fn pod_creation_error(
    reader: &ClusterReader,
    workload: &DriverWorkload,
) -> Result<Option<String>, ReadError> {
    if workload.kind != "Deployment" && workload.counts.existing < workload.counts.desired {
        return latest_warning(reader, &workload.metadata, &["FailedCreate"]).await;
    }
    Ok(workload.replica_failure.clone())
}

/// Reads a workload's pods as the table that `kubectl get pods` prints, and groups the unready pods
/// by their status.
async fn group_unready_pods(
    reader: &ClusterReader,
    workload: &DriverWorkload,
) -> Result<Vec<UnreadyPodGroup>, ReadError> {
    // An empty selector would list the pods of other workloads too.
    if workload.selector.is_empty() {
        return Ok(Vec::new());
    }
    let mut groups_by_status = BTreeMap::new();
    let add_row = |[name, ready, status]: [&str; 3], _: &RowMetadata| {
        let is_ready = ready.split_once('/').is_some_and(|(ready, total)| ready == total);
        // The kubelet alternates between several reasons for one failed pull, so they form one
        // group.
        let status =
            if IMAGE_FAILURE_REASONS.contains(&status) { IMAGE_FAILURE_REASONS[0] } else { status };
        let may_have_failure = match status {
            // A Deployment does not wait for its old pods to terminate.
            "Terminating" => workload.is_rolling_out() && workload.kind != "Deployment",
            "Completed" | "Evicted" => false,
            _ => !is_ready,
        };
        if may_have_failure {
            let new_group = UnreadyPodGroup { first_pod: name.to_owned(), count: 0 };
            groups_by_status.entry(status.to_owned()).or_insert(new_group).count += 1;
        }
    };
    let list = ListRequest::new(CORE_API, "pods")
        .namespace(&workload.metadata.namespace)
        .label_selector(&workload.selector);
    reader.for_each_row(list, ["Name", "Ready", "Status"], add_row).await?;
    Ok(groups_by_status.into_values().take(MAX_EXPLAINED_STATUSES).collect())
}

/// Reads one pod with a `list` request, so that `status` needs no RBAC permission to `get` pods.
async fn read_pod(
    reader: &ClusterReader,
    namespace: &str,
    name: &str,
) -> Result<Option<PartialWorkloadPod>, ReadError> {
    let selector = format!("metadata.name={name}");
    let list = ListRequest::new(CORE_API, "pods").namespace(namespace).field_selector(&selector);
    let mut pods = Vec::new();
    reader.for_each_object(list, |pod: PartialWorkloadPod| pods.push(pod)).await?;
    Ok(pods.into_iter().find(|pod| pod.metadata.name == name))
}

impl PartialWorkloadPod {
    /// Returns the failure that the pod's status shows: a container that cannot start or crashes,
    /// or a pod that cannot be scheduled. A pod that is being deleted has no failure.
    fn failure_from_status(&self, workload: &DriverWorkload, now: Timestamp) -> Option<PodFailure> {
        if self.metadata.deletion_timestamp.0.is_some() {
            return None;
        }
        self.container_failure(workload).or_else(|| self.scheduling_failure(workload, now))
    }

    /// Returns the failure of the container that most likely causes the pod's other failures.
    fn container_failure(&self, workload: &DriverWorkload) -> Option<PodFailure> {
        let status = &self.status;
        let mut failures = Vec::new();
        for container in status.init_container_statuses.iter().chain(&status.container_statuses) {
            if let Some(failure) = container.failure(workload) {
                failures.push((&container.name, failure));
            }
        }
        let (name, failure) = failures.into_iter().min_by_key(|(_, failure)| failure.kind)?;
        let is_crash = matches!(
            failure.kind,
            ContainerFailureKind::DriverCrash | ContainerFailureKind::SidecarCrash
        );
        Some(PodFailure {
            crashing_container: is_crash.then(|| name.clone()),
            reason: format!("container {name} {}", failure.description),
        })
    }

    /// Returns a failure if a driver's pod is unschedulable and older than a minute.
    ///
    /// Returns `None` for a spare replica, which does no harm. A pod is a spare replica if its
    /// Deployment or StatefulSet has another ready pod, and is not being updated.
    fn scheduling_failure(&self, workload: &DriverWorkload, now: Timestamp) -> Option<PodFailure> {
        let mut conditions = self.status.conditions.iter();
        let unschedulable = conditions.find(|condition| condition.reason == "Unschedulable")?;
        let is_new = is_within_a_minute(self.metadata.creation_timestamp.0, now);
        // A spare replica without a node does no harm.
        let is_spare_replica = workload.counts.ready > 0
            && workload.kind != "DaemonSet"
            && !workload.counts.has_outdated_pods();
        if is_new || is_spare_replica {
            return None;
        }
        let reason = format!("it cannot be scheduled: {}", unschedulable.message);
        Some(PodFailure { crashing_container: None, reason })
    }

    /// Returns a failure if the pod has been unready or terminating for ten minutes, while outdated
    /// pods wait to be replaced or the workload has no ready pod.
    fn rollout_failure(&self, workload: &DriverWorkload, now: Timestamp) -> Option<PodFailure> {
        if !workload.is_rolling_out() && workload.counts.ready > 0 {
            return None;
        }
        let mut conditions = self.status.conditions.iter();
        let ready = conditions.find(|condition| condition.r#type == "Ready");
        let (since, cause) = match (self.metadata.deletion_timestamp.0, ready) {
            (Some(deleted_at), _) => (deleted_at, "it does not terminate; check its node"),
            (None, Some(ready)) if ready.is_true() => return None,
            (None, Some(ready)) => (ready.last_transition_time.0?, ready.message.as_str()),
            (None, None) if self.status.container_statuses.is_empty() => {
                (self.metadata.creation_timestamp.0?, "no kubelet has started it")
            }
            (None, None) => return None,
        };
        if seconds_between(since, now) <= ROLLOUT_STEP_SECONDS {
            return None;
        }
        let reason = format!("it stays unready, so the rollout cannot finish: {cause}");
        Some(PodFailure { crashing_container: None, reason })
    }

    /// Reads the pod's events to find out why the kubelet has started none of its containers.
    /// Returns `None` if the pod is less than a minute old or is being deleted.
    async fn failure_from_events(
        &self,
        reader: &ClusterReader,
    ) -> Result<Option<PodFailure>, ReadError> {
        let containers = &self.status.container_statuses;
        let are_all_waiting = containers.iter().all(|container| container.state.waiting.is_some());
        if self.metadata.deletion_timestamp.0.is_some()
            || is_within_a_minute(self.metadata.creation_timestamp.0, reader.now())
            || !are_all_waiting
        {
            return Ok(None);
        }
        let warning = latest_warning(reader, &self.metadata, &SETUP_FAILURE_EVENT_REASONS).await?;
        Ok(warning.map(|message| PodFailure {
            crashing_container: None,
            reason: format!("it cannot start: {message}"),
        }))
    }
}

impl ContainerStatus {
    /// Returns a failure if the container cannot start or crashes repeatedly.
    fn failure(&self, workload: &DriverWorkload) -> Option<ContainerFailure> {
        let exit = match (&self.state.waiting, &self.state.terminated) {
            (Some(waiting), _) if waiting.reason == "CrashLoopBackOff" => {
                self.last_state.terminated.as_ref()?
            }
            (Some(waiting), _) => return self.start_failure(waiting),
            (None, Some(exit)) if exit.exit_code != 0 && self.restart_count > 0 => exit,
            (None, _) => return None,
        };
        let kind = if workload.has_sidecar_named(&self.name) {
            ContainerFailureKind::SidecarCrash
        } else {
            ContainerFailureKind::DriverCrash
        };
        let mut description =
            format!("crashes with exit code {} ({})", exit.exit_code, exit.reason);
        if let Some(last_line) = exit.message.lines().next_back() {
            description += &format!(": {last_line}");
        }
        Some(ContainerFailure { kind, description })
    }

    /// Returns why a waiting container cannot start, or `None` if the container starts normally.
    fn start_failure(&self, waiting: &ContainerStateDetails) -> Option<ContainerFailure> {
        let ContainerStateDetails { reason, message, .. } = waiting;
        if IMAGE_FAILURE_REASONS.contains(&reason.as_str()) {
            let description = format!("cannot get its image {}: {reason}: {message}", self.image);
            return Some(ContainerFailure { kind: ContainerFailureKind::Image, description });
        }
        if reason.is_empty() || STARTING_REASONS.contains(&reason.as_str()) {
            return None;
        }
        let description = format!("cannot start: {reason}: {message}");
        Some(ContainerFailure { kind: ContainerFailureKind::Configuration, description })
    }
}
