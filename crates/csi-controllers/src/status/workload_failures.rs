//! Explains why the pods of a driver's DaemonSet, Deployment or StatefulSet do not run.
//!
//! Only a workload with missing or unready pods causes requests. Its pods are first read as a
//! table. Then one pod is read in full for each different status in that table.

use std::collections::BTreeMap;

use k8s_openapi::jiff::Timestamp;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::common_fields::{PartialObject, StatusCondition, is_within_a_minute};
use super::driver_workloads::DriverWorkload;
use super::events::latest_warning;
use super::reader::{CORE_API, ClusterReader, ListRequest, ReadError};

/// The largest number of different pod statuses that are explained for one workload.
const MAX_EXPLAINED_STATUSES: usize = 8;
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
    /// One affected pod as `namespace/name`, or `None` if the workload cannot create its pods.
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

/// The kind of failure that keeps a container from running.
///
/// If several containers of a pod fail, the report shows the kind that comes first here. The later
/// kinds are often only consequences: the upstream sidecars exit while the driver is unreachable.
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
    app: &DriverWorkload,
) -> Result<Vec<WorkloadFailure>, ReadError> {
    let mut failures = Vec::new();
    if app.counts.is_rollout_complete() {
        return Ok(failures);
    }
    let workload = format!("{} {}", app.kind, app.metadata.full_name());
    let mut refusal = app.replica_failure.clone();
    if app.kind != "Deployment" && app.counts.existing < app.counts.desired {
        refusal = latest_warning(reader, &app.metadata, &["FailedCreate"]).await?;
    }
    failures.extend(refusal.map(|message| WorkloadFailure {
        workload: workload.clone(),
        pod: None,
        pods: 0,
        crashing_container: None,
        reason: format!("cannot create its pods: {message}"),
    }));
    for (name, count) in group_unready_pods(reader, app).await? {
        let fields = format!("metadata.name={name}");
        let list = ListRequest::new(CORE_API, "pods")
            .namespace(&app.metadata.namespace)
            .field_selector(&fields);
        let mut pods = Vec::new();
        reader.for_each_object(list, |pod: PartialWorkloadPod| pods.push(pod)).await?;
        let Some(pod) = pods.iter().find(|pod| pod.metadata.name == name) else { continue };
        let cause = match pod.failure_from_status(app, reader.now()) {
            None => pod.failure_from_events(reader).await?.map(|reason| (None, reason)),
            cause => cause,
        };
        failures.extend(cause.map(|(crashing_container, reason)| WorkloadFailure {
            workload: workload.clone(),
            pod: Some(pod.metadata.full_name()),
            pods: count,
            crashing_container,
            reason,
        }));
    }
    Ok(failures)
}

/// Reads a workload's pods as a table, and groups the unready pods by their status.
async fn group_unready_pods(
    reader: &ClusterReader,
    app: &DriverWorkload,
) -> Result<Vec<(String, usize)>, ReadError> {
    let mut by_status = BTreeMap::new();
    let add = |[name, ready, status]: [&str; 3], _: &_| {
        let is_ready = ready.split_once('/').is_some_and(|(ready, all)| ready == all);
        // The kubelet alternates between the reasons for a failed pull.
        let status =
            if IMAGE_FAILURE_REASONS.contains(&status) { IMAGE_FAILURE_REASONS[0] } else { status };
        if !is_ready && !["Terminating", "Completed", "Evicted"].contains(&status) {
            let (_, count) = by_status.entry(status.to_owned()).or_insert((name.to_owned(), 0));
            *count += 1;
        }
    };
    // An empty selector would list the pods of other workloads.
    if !app.selector.is_empty() {
        let list = ListRequest::new(CORE_API, "pods")
            .namespace(&app.metadata.namespace)
            .label_selector(&app.selector);
        reader.for_each_row(list, ["Name", "Ready", "Status"], add).await?;
    }
    Ok(by_status.into_values().take(MAX_EXPLAINED_STATUSES).collect())
}

impl PartialWorkloadPod {
    /// Reads the pod's events to find out why the kubelet has started none of its containers.
    /// Returns `None` if the pod is less than a minute old or is being deleted.
    async fn failure_from_events(
        &self,
        reader: &ClusterReader,
    ) -> Result<Option<String>, ReadError> {
        let mut containers = self.status.container_statuses.iter();
        if self.metadata.deletion_timestamp.0.is_some()
            || is_within_a_minute(self.metadata.creation_timestamp.0, reader.now())
            || !containers.all(|container| container.state.waiting.is_some())
        {
            return Ok(None);
        }
        let warning = latest_warning(reader, &self.metadata, &SETUP_FAILURE_EVENT_REASONS).await?;
        Ok(warning.map(|message| format!("it cannot start: {message}")))
    }

    /// Returns the failure that the pod's status shows: a container that cannot start or crashes,
    /// or a pod that cannot be scheduled. A pod that is being deleted has no failure.
    fn failure_from_status(
        &self,
        app: &DriverWorkload,
        now: Timestamp,
    ) -> Option<(Option<String>, String)> {
        if self.metadata.deletion_timestamp.0.is_some() {
            return None;
        }
        let containers =
            || self.status.init_container_statuses.iter().chain(&self.status.container_statuses);
        let obstacles =
            containers().filter_map(|container| Some((container, container.failure(app)?)));
        if let Some((container, (obstacle, reason))) =
            obstacles.min_by_key(|(_, (obstacle, _))| *obstacle)
        {
            let crashing =
                (obstacle >= ContainerFailureKind::DriverCrash).then(|| container.name.clone());
            return Some((crashing, format!("container {} {reason}", container.name)));
        }
        let mut conditions = self.status.conditions.iter();
        let refusal = conditions.find(|condition| condition.reason == "Unschedulable")?;
        let is_new = is_within_a_minute(self.metadata.creation_timestamp.0, now);
        // A spare replica without a node does no harm.
        let has_other = app.counts.ready > 0
            && app.kind != "DaemonSet"
            && app.counts.updated >= app.counts.desired;
        (!is_new && !has_other)
            .then(|| (None, format!("it cannot be scheduled: {}", refusal.message)))
    }
}

impl ContainerStatus {
    /// Returns a failure if the container cannot start or crashes repeatedly.
    fn failure(&self, app: &DriverWorkload) -> Option<(ContainerFailureKind, String)> {
        let exit = match (&self.state.waiting, &self.state.terminated) {
            (Some(waiting), _) if waiting.reason == "CrashLoopBackOff" => {
                self.last_state.terminated.as_ref()?
            }
            (Some(waiting), _) => return self.start_failure(waiting),
            (None, Some(exit)) if exit.exit_code != 0 && self.restart_count > 0 => exit,
            (None, _) => return None,
        };
        let obstacle = if app.is_sidecar(&self.name) {
            ContainerFailureKind::SidecarCrash
        } else {
            ContainerFailureKind::DriverCrash
        };
        let mut reason = format!("crashes with exit code {} ({})", exit.exit_code, exit.reason);
        if let Some(line) = exit.message.lines().next_back() {
            reason += &format!(": {line}");
        }
        Some((obstacle, reason))
    }

    /// Returns why a waiting container cannot start, or `None` if the container starts normally.
    fn start_failure(
        &self,
        ContainerStateDetails { reason, message, .. }: &ContainerStateDetails,
    ) -> Option<(ContainerFailureKind, String)> {
        if IMAGE_FAILURE_REASONS.contains(&reason.as_str()) {
            return Some((
                ContainerFailureKind::Image,
                format!("cannot get its image {}: {reason}: {message}", self.image),
            ));
        }
        let is_starting = reason.is_empty() || STARTING_REASONS.contains(&reason.as_str());
        (!is_starting).then(|| {
            (ContainerFailureKind::Configuration, format!("cannot start: {reason}: {message}"))
        })
    }
}
