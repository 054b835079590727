//! Finds out what a pod that uses volumes waits for, from the pod's status and events.
//!
//! A *wait* is an entry of the status report for an operation that has not finished. A *stuck* wait
//! is reported as a problem.
//!
//! Each pod gets a [`PodStage`]. A new pod goes from `Unscheduled` to `Mounting` when it gets a
//! node, and to `Mounted` when the kubelet starts its sandbox or a container. After a reboot of the
//! node, the pod is `Mounting` again. A deleted pod is `Stopping` until its containers have
//! terminated, and is then `Unmounting`.

use k8s_openapi::jiff::Timestamp;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::common_fields::{LenientTime, PartialMetadata, PartialObject, StatusCondition};
use super::container_errors::{MentionedVolume, mentioned_volume};
use super::events::{AggregatedEvent, EVENT_REPEAT_SECONDS, StartFailure};
use super::waiting::{ObservedWait, Operation, StuckAfter};

/// The values of `reason` in a pod's Events about attaching or mounting a volume, in the order in
/// which the Events can occur.
const VOLUME_EVENT_REASONS: [&str; 4] =
    ["FailedAttachVolume", "SuccessfulAttachVolume", "FailedMount", "FailedMapVolume"];
/// The values of `reason` in the Events that the kubelet emits only after it has mounted all
/// volumes of a pod.
const AFTER_MOUNT_EVENT_REASONS: [&str; 2] = ["FailedCreatePodSandBox", "Pulling"];
/// The number of driver errors after which `csi-identity status` reports a mount as stuck
/// immediately, instead of after a minute. The kubelet retries within a second, so one or two
/// errors do not delay the pod noticeably.
const MIN_REPEATED_ERRORS: u32 = 3;
/// The part of the scheduler's message which says that a node lacks the driver. The scheduler
/// reports this only for nodes that pass its other checks for the pod.
const DRIVER_NOT_INSTALLED_MESSAGE: &str = "CSI driver is not installed";
/// The part of the scheduler's message which says that a node has reached its volume limit. The
/// scheduler reports this only for nodes that pass its other checks for the pod.
const VOLUME_LIMIT_MESSAGE: &str = "exceed max volume count";

/// A pod that uses at least one PVC or inline CSI volume.
pub(super) struct ConsumerPod {
    /// The pod's name, as `namespace/name`.
    pub(super) name: String,
    pub(super) uid: String,
    pub(super) node: Option<String>,
    pub(super) stage: PodStage,
    /// The time since which the pod has been waiting to be scheduled, or for its volumes to be
    /// mounted or unmounted.
    pub(super) since: Option<Timestamp>,
    /// The time at which a running pod lost its sandbox, for example in a reboot of its node.
    /// Events from before that time are out of date.
    restarted_at: Option<Timestamp>,
    pub(super) volumes: Vec<PodVolumeSource>,
    pub(super) unusable_mounts: Vec<UnusableMount>,
}

/// A volume that the kubelet has mounted, but with which a container cannot start.
pub(super) struct UnusableMount {
    /// The name of the PV or inline volume, or the `namespace/name` of the PVC.
    volume: String,
    /// The explanation for the status report, with the container's name and error.
    reason: String,
    /// The time since which the pod has not been ready.
    since: Option<Timestamp>,
}

/// How far a pod is in mounting or unmounting its volumes.
#[derive(PartialEq)]
pub(super) enum PodStage {
    /// The pod has no node yet. The string is the scheduler's message.
    Unscheduled(String),
    /// The pod has a node, but nothing shows yet that its volumes are mounted.
    Mounting,
    /// The kubelet has mounted all volumes of the pod.
    Mounted,
    /// The pod is being deleted, but its containers are not yet known to have terminated.
    Stopping,
    /// The pod is being deleted and its containers have terminated. The pod still exists only
    /// because its volumes are not unmounted yet.
    Unmounting,
}

/// How far a pod is in mounting or unmounting its volumes, and since when the pod has been waiting
/// at that point.
struct StageWithTime {
    stage: PodStage,
    since: Option<Timestamp>,
}

/// An entry of a pod's `spec.volumes` of a kind that a CSI driver can provide.
pub(super) enum PodVolumeSource {
    /// A PVC, as `namespace/name`.
    Pvc(String),
    /// A generic ephemeral volume: the `namespace/name` of the PVC that Kubernetes creates for the
    /// pod, and the template of that PVC.
    Ephemeral(String, PvcTemplate),
    /// An inline CSI volume, which has neither a PVC nor a PV.
    Inline(DriverVolume),
}

/// A PV or an inline volume, together with the name of its CSI driver.
pub(super) struct DriverVolume {
    pub(super) driver: String,
    /// The name by which events refer to the volume: the PV's name, or the name that an inline
    /// volume has in the pod's spec.
    pub(super) name: String,
}

/// The fields of a pod that show which volumes the pod uses and whether they are mounted.
pub(super) type PartialConsumerPod = PartialObject<ConsumerPodSpec, ConsumerPodStatus>;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ConsumerPodSpec {
    node_name: Option<String>,
    volumes: Vec<PodVolume>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodVolume {
    name: String,
    persistent_volume_claim: Option<PvcOrCsiSource>,
    csi: Option<PvcOrCsiSource>,
    ephemeral: Option<EphemeralVolumeSource>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct EphemeralVolumeSource {
    volume_claim_template: PvcTemplate,
}

/// The template from which Kubernetes creates the PVC of a generic ephemeral volume.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct PvcTemplate {
    pub(super) spec: PvcTemplateSpec,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PvcTemplateSpec {
    pub(super) storage_class_name: Option<String>,
}

/// The source of a pod's volume. A `persistentVolumeClaim` source sets `claim_name`, and a `csi`
/// source sets `driver`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PvcOrCsiSource {
    claim_name: String,
    driver: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ConsumerPodStatus {
    phase: String,
    conditions: Vec<StatusCondition>,
    container_statuses: Vec<ContainerStatus>,
    init_container_statuses: Vec<ContainerStatus>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ContainerStatus {
    name: String,
    state: ContainerState,
    last_state: ContainerState,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ContainerState {
    waiting: Option<StatusCondition>,
    running: Option<IgnoredAny>,
    terminated: Option<ContainerExit>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ContainerExit {
    reason: String,
    message: String,
    finished_at: LenientTime,
}

impl PartialConsumerPod {
    /// Converts the parsed pod into a [`ConsumerPod`]. Returns `None` if the pod has no PVC and no
    /// inline CSI volume, or if the pod no longer needs its volumes.
    pub(super) fn into_consumer_pod(self) -> Option<ConsumerPod> {
        let StageWithTime { stage, since } = self.stage()?;
        let has_restarted = stage == PodStage::Mounting && self.status.phase == "Running";
        let restarted_at = if has_restarted { since } else { None };
        let unusable_mounts = self.unusable_mounts();

        let Self { metadata, spec, .. } = self;
        let PartialMetadata { namespace, name, uid, .. } = metadata;
        let mut volumes = Vec::new();
        for volume in spec.volumes {
            volumes.extend(volume.source(&namespace, &name));
        }
        if volumes.is_empty() {
            return None;
        }
        volumes.shrink_to_fit();
        Some(ConsumerPod {
            name: format!("{namespace}/{name}"),
            uid,
            node: spec.node_name,
            stage,
            since,
            restarted_at,
            volumes,
            unusable_mounts,
        })
    }

    /// Copies the error of an event into the status of its container, if the container has not run
    /// since that event. Between two attempts, the kubelet shows only `CrashLoopBackOff`.
    pub(super) fn reveal_start_failure(&mut self, failure: &StartFailure) {
        let ConsumerPodStatus { container_statuses, init_container_statuses, .. } =
            &mut self.status;
        for container in container_statuses.iter_mut().chain(init_container_statuses) {
            if container.name == failure.container
                && let Some(waiting) = &mut container.state.waiting
                && waiting.reason == "CrashLoopBackOff"
                && let Some(exit) = &container.last_state.terminated
                && exit.finished_at.0 <= failure.time
            {
                "CreateContainerError".clone_into(&mut waiting.reason);
                waiting.message.clone_from(&failure.error);
            }
        }
    }

    /// Returns the volumes that the errors of the pod's containers mention.
    fn unusable_mounts(&self) -> Vec<UnusableMount> {
        let ready = self.status.condition("ContainersReady");
        let since = ready.and_then(|condition| condition.last_transition_time.0);
        let unusable_mount = |container: &ContainerStatus| {
            let error = container.start_error()?;
            let volume = match mentioned_volume(error)? {
                MentionedVolume::InPath(name) => name.to_owned(),
                MentionedVolume::InPodSpec(name) => {
                    let volume = self.spec.volumes.iter().find(|volume| volume.name == name)?;
                    match volume.source(&self.metadata.namespace, &self.metadata.name)? {
                        PodVolumeSource::Pvc(pvc) | PodVolumeSource::Ephemeral(pvc, _) => pvc,
                        PodVolumeSource::Inline(volume) => volume.name,
                    }
                }
            };
            let reason = format!(
                "container {} cannot start: {error}; if the mount is dead, recreate the pod",
                container.name
            );
            Some(UnusableMount { volume, reason, since })
        };
        self.status.containers().filter_map(unusable_mount).collect()
    }

    /// Returns how far the pod is in mounting or unmounting its volumes, and since when. Returns
    /// `None` if the pod no longer needs its volumes.
    fn stage(&self) -> Option<StageWithTime> {
        let Self { metadata, spec, status } = self;
        let phase = status.phase.as_str();
        let deleted_at = metadata.deletion_timestamp.0;
        let has_terminated = matches!(phase, "Succeeded" | "Failed");
        if has_terminated && deleted_at.is_some() && metadata.finalizers.is_empty() {
            return Some(StageWithTime { stage: PodStage::Unmounting, since: deleted_at });
        }
        if !matches!(phase, "Pending" | "Running") {
            return None;
        }

        let scheduled = status.condition("PodScheduled");
        let scheduled_at = scheduled.and_then(|condition| condition.last_transition_time.0);
        let since = scheduled_at.or(metadata.creation_timestamp.0);
        if deleted_at.is_some() {
            return Some(StageWithTime { stage: PodStage::Stopping, since });
        }
        if phase == "Pending" && spec.node_name.is_none() {
            let message = scheduled.map(|condition| condition.message.clone()).unwrap_or_default();
            return Some(StageWithTime { stage: PodStage::Unscheduled(message), since });
        }

        let sandbox = status.condition("PodReadyToStartContainers");
        let has_sandbox = sandbox.is_some_and(StatusCondition::is_true);
        let are_all_being_created = status.containers().all(ContainerStatus::is_being_created);
        if phase == "Pending" && are_all_being_created && !has_sandbox {
            return Some(StageWithTime { stage: PodStage::Mounting, since });
        }
        // After a reboot, the containers have terminated and the kubelet mounts the volumes again.
        if let Some(sandbox) = sandbox
            && !has_sandbox
            && status.containers().all(|container| container.state.running.is_none())
        {
            let lost_at = sandbox.last_transition_time.0;
            return Some(StageWithTime { stage: PodStage::Mounting, since: lost_at });
        }
        Some(StageWithTime { stage: PodStage::Mounted, since })
    }
}

impl PodVolume {
    /// Returns the volume's source, or `None` for a kind of volume that no CSI driver provides.
    fn source(&self, namespace: &str, pod_name: &str) -> Option<PodVolumeSource> {
        if let Some(pvc) = &self.persistent_volume_claim {
            return Some(PodVolumeSource::Pvc(format!("{namespace}/{}", pvc.claim_name)));
        }
        if let Some(csi) = &self.csi {
            let volume = DriverVolume { driver: csi.driver.clone(), name: self.name.clone() };
            return Some(PodVolumeSource::Inline(volume));
        }
        let ephemeral = self.ephemeral.as_ref()?;
        let pvc_name = format!("{namespace}/{pod_name}-{}", self.name);
        Some(PodVolumeSource::Ephemeral(pvc_name, ephemeral.volume_claim_template.clone()))
    }
}

impl ConsumerPodStatus {
    fn condition(&self, condition_type: &str) -> Option<&StatusCondition> {
        self.conditions.iter().find(|condition| condition.r#type == condition_type)
    }

    /// Returns the statuses of the pod's containers, including its init containers.
    fn containers(&self) -> impl Iterator<Item = &ContainerStatus> {
        self.container_statuses.iter().chain(&self.init_container_statuses)
    }
}

impl ContainerStatus {
    /// Returns the error with which the kubelet or the runtime fails to start the container.
    fn start_error(&self) -> Option<&str> {
        let exit = match &self.state.waiting {
            Some(waiting) if waiting.reason != "CrashLoopBackOff" => return Some(&waiting.message),
            Some(_) => self.last_state.terminated.as_ref()?,
            None => self.state.terminated.as_ref()?,
        };
        // With any other reason, the message comes from the application.
        matches!(exit.reason.as_str(), "StartError" | "ContainerCannotRun")
            .then_some(exit.message.as_str())
    }

    fn is_being_created(&self) -> bool {
        let reason = self.state.waiting.as_ref().map(|waiting| waiting.reason.as_str());
        matches!(reason, Some("ContainerCreating" | "PodInitializing"))
    }
}

impl ConsumerPod {
    /// Returns the pod's PVCs as `namespace/name`, including the PVCs of its ephemeral volumes.
    pub(super) fn pvc_names(&self) -> impl Iterator<Item = &str> {
        self.volumes.iter().filter_map(|source| match source {
            PodVolumeSource::Pvc(name) | PodVolumeSource::Ephemeral(name, _) => Some(name.as_str()),
            PodVolumeSource::Inline(_) => None,
        })
    }

    /// Returns the template of a PVC, if the PVC belongs to an ephemeral volume of this pod.
    pub(super) fn pvc_template(&self, pvc: &str) -> Option<&PvcTemplate> {
        self.volumes.iter().find_map(|source| match source {
            PodVolumeSource::Ephemeral(name, template) if name == pvc => Some(template),
            _ => None,
        })
    }

    /// Returns whether the pod still waits to be scheduled or to have its volumes mounted.
    pub(super) fn is_starting(&self) -> bool {
        matches!(self.stage, PodStage::Unscheduled(_) | PodStage::Mounting)
    }

    /// Returns the values of `reason` in the pod Events that show whether a volume was attached or
    /// mounted.
    pub(super) fn event_reasons() -> Vec<&'static str> {
        [&VOLUME_EVENT_REASONS[..], &AFTER_MOUNT_EVENT_REASONS].concat()
    }

    /// Returns whether the pod is scheduled and waits for its volumes, but none of its events shows
    /// that `volume` was attached to the pod's node.
    pub(super) fn is_waiting_for_attachment(
        &self,
        volume: &DriverVolume,
        events: &[AggregatedEvent],
    ) -> bool {
        let shows_attachment = |event: &AggregatedEvent| {
            let is_about_volume = event.is_about(&volume.name);
            is_after_mount(event) || (is_about_volume && event.reason != "FailedAttachVolume")
        };
        let mut current_events = events.iter().filter(|event| event.last_time >= self.restarted_at);
        self.stage == PodStage::Mounting && !current_events.any(shows_attachment)
    }

    /// Returns an entry for the status report if the pod cannot be scheduled because nodes lack the
    /// PVC's driver, or have reached their volume limit.
    pub(super) fn scheduling_wait(&self, pvc: &str, driver: &str) -> Option<ObservedWait> {
        let PodStage::Unscheduled(message) = &self.stage else { return None };
        let stuck_after = judge_scheduler_message(message, driver)?;
        let wait = self.new_wait(driver, Operation::Schedule, pvc).since(self.since);
        Some(wait.with_reason(stuck_after, message))
    }

    /// Returns the status report's entry for this pod's volume, which cannot be attached because it
    /// is still attached to another node, `node`.
    ///
    /// `other_pod` is the pod that uses the volume on `node`, if there is such a pod.
    pub(super) fn wait_for_other_node(
        &self,
        pvc: &str,
        driver: &str,
        node: &str,
        other_pod: Option<&str>,
    ) -> ObservedWait {
        let wait = self.new_wait(driver, Operation::Attach, pvc).since(self.since);
        if let Some(other_pod) = other_pod {
            let reason = format!("pod {other_pod} uses it on {node}");
            return wait.with_reason(StuckAfter::Never, &reason);
        }
        // Kubernetes detaches a volume only after NodeUnstageVolume, whose errors cause no event.
        let reason =
            format!("it stays attached to {node}, where no pod uses it; see that kubelet's log");
        wait.with_reason(StuckAfter::OneMinute, &reason)
    }

    /// Returns an entry for the status report if the pod waits for a volume to be attached, mounted
    /// or unmounted. `display_name` is the name of the PVC or of the inline volume.
    ///
    /// A starting pod gets an entry only if it has a warning event about the volume, because a slow
    /// start has many other causes. A driver call that hangs causes that event after two minutes,
    /// when the kubelet gives up.
    pub(super) fn volume_wait(
        &self,
        display_name: &str,
        volume: &DriverVolume,
        events: &[AggregatedEvent],
    ) -> Option<ObservedWait> {
        if self.stage == PodStage::Unmounting {
            let reason = "the pod's containers have terminated, but the kubelet has not removed \
                the pod; see the kubelet's log";
            let wait = self.new_wait(&volume.driver, Operation::Unmount, display_name);
            return Some(wait.since(self.since).with_reason(StuckAfter::OneMinute, reason));
        }
        if self.stage == PodStage::Mounted {
            let mut mounts = self.unusable_mounts.iter();
            let mount =
                mounts.find(|mount| mount.volume == volume.name || mount.volume == display_name)?;
            let wait = self.new_wait(&volume.driver, Operation::Mount, display_name);
            return Some(
                wait.since(mount.since).with_reason(StuckAfter::Immediately, &mount.reason),
            );
        }
        if self.stage != PodStage::Mounting {
            return None;
        }
        let warning = self.current_volume_warning(volume, events)?;
        let message = warning.message.as_str();
        let is_attach_error = warning.reason == "FailedAttachVolume";

        // With these messages, the pod waits for another pod, or for a detachment that is reported
        // as a wait of its own.
        let is_used_elsewhere = message.contains("Volume is already used")
            || message.contains("already exclusively attached");
        // A successful mount causes no event. The only sign is that the errors of this volume stop
        // while the errors of another volume continue.
        let has_recovered = !is_attach_error && has_much_later_warning(events, warning);
        let stuck_after = if is_used_elsewhere || has_recovered {
            StuckAfter::Never
        } else {
            StuckAfter::OneMinute
        };

        let operation = if is_attach_error { Operation::Attach } else { Operation::Mount };
        let wait = self
            .new_wait(&volume.driver, operation, display_name)
            .since(warning.first_time.max(self.restarted_at))
            .with_reason(stuck_after, message);
        let is_repeated_driver_error =
            message.contains("rpc error") && warning.count >= MIN_REPEATED_ERRORS;
        if is_repeated_driver_error && !has_recovered {
            return Some(wait.with_error(Some(message)));
        }
        Some(wait)
    }

    /// Returns the pod's latest event about a volume, if that event is a warning. Returns `None` if
    /// the pod has restarted or has mounted its volumes since that warning.
    fn current_volume_warning<'a>(
        &self,
        volume: &DriverVolume,
        events: &'a [AggregatedEvent],
    ) -> Option<&'a AggregatedEvent> {
        // Events have times in whole seconds, so the order of their reasons breaks a tie.
        let reason_order = |event: &AggregatedEvent| {
            VOLUME_EVENT_REASONS.iter().position(|reason| *reason == event.reason)
        };
        let latest = events
            .iter()
            .filter(|event| event.is_about(&volume.name))
            .max_by_key(|event| (event.last_time, reason_order(event)))?;
        if !latest.is_warning || latest.last_time < self.restarted_at {
            return None;
        }
        let was_mounted_since =
            events.iter().any(|event| is_after_mount(event) && event.last_time >= latest.last_time);
        if was_mounted_since {
            return None;
        }
        Some(latest)
    }

    /// Creates an entry for the status report which says that this pod waits for an operation on
    /// the named PVC or inline volume.
    fn new_wait(&self, driver: &str, operation: Operation, name: &str) -> ObservedWait {
        ObservedWait::new(driver, operation, name.to_owned(), &self.uid)
            .for_pod(&self.name, self.node.as_deref())
    }
}

/// Decides from the scheduler's message when the status report shows an unscheduled pod as stuck.
/// Returns `None` if the message mentions neither a missing driver nor a node's volume limit.
///
/// - If nodes lack the driver, the pod is stuck after a minute. It is never stuck if the message
///   also reports a lack of CPU or memory.
/// - If nodes have only reached their volume limit, the pod is never stuck.
pub(super) fn judge_scheduler_message(message: &str, driver: &str) -> Option<StuckAfter> {
    if message.contains(&format!(" {driver} {DRIVER_NOT_INSTALLED_MESSAGE}")) {
        // The nodes that have the driver may only lack CPU or memory.
        if message.contains("Insufficient") {
            return Some(StuckAfter::Never);
        }
        return Some(StuckAfter::OneMinute);
    }
    if message.contains(VOLUME_LIMIT_MESSAGE) {
        return Some(StuckAfter::Never);
    }
    None
}

/// Returns whether an event proves that the kubelet has mounted all volumes of the pod.
fn is_after_mount(event: &AggregatedEvent) -> bool {
    AFTER_MOUNT_EVENT_REASONS.contains(&event.reason.as_str())
}

/// Returns whether one of `events` is a warning that came more than five minutes after `warning`.
fn has_much_later_warning(events: &[AggregatedEvent], warning: &AggregatedEvent) -> bool {
    let last_second = |event: &AggregatedEvent| event.last_time.map_or(0, |time| time.as_second());
    events.iter().any(|event| {
        event.is_warning && last_second(event) - last_second(warning) > EVENT_REPEAT_SECONDS / 2
    })
}
