//! Finds out what a pod that uses volumes waits for, from the pod's status and events.
//!
//! Each pod gets a [`PodStage`]. A new pod goes from `Unscheduled` to `Mounting` when it gets a
//! node, and to `Mounted` when the kubelet starts its sandbox or a container. After a reboot of the
//! node, the pod is `Mounting` again. A deleted pod is `Stopping` until its containers have
//! terminated, and is then `Unmounting`.

use k8s_openapi::jiff::Timestamp;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::common_fields::{PartialMetadata, PartialObject, StatusCondition};
use super::events::{AggregatedEvent, EVENT_REPEAT_SECONDS};
use super::waiting::{ObservedWait, Operation, StuckAfter};

/// The reasons of a pod's events about one of its volumes, in the order in which they occur.
const VOLUME_EVENT_REASONS: [&str; 4] =
    ["FailedAttachVolume", "SuccessfulAttachVolume", "FailedMount", "FailedMapVolume"];
/// The reasons of the events that the kubelet emits only after it has mounted all volumes of a pod.
const AFTER_MOUNT_EVENT_REASONS: [&str; 2] = ["FailedCreatePodSandBox", "Pulling"];
/// The number of driver errors from which a mount is stuck at once. The kubelet retries within a
/// second, so one or two errors have not delayed the pod.
const MIN_REPEATED_ERRORS: u32 = 3;
/// The part of the scheduler's message which says that a node lacks the driver. The scheduler
/// checks this only on nodes that fit the pod otherwise.
const DRIVER_NOT_INSTALLED_MESSAGE: &str = "CSI driver is not installed";
/// The part of the scheduler's message which says that a node has reached its volume limit. The
/// scheduler checks this only on nodes that fit the pod otherwise.
const VOLUME_LIMIT_MESSAGE: &str = "exceed max volume count";

/// A pod that uses at least one PVC or inline CSI volume.
pub(super) struct ConsumerPod {
    /// The pod's name, as `namespace/name`.
    pub(super) name: String,
    pub(super) uid: String,
    pub(super) node: Option<String>,
    pub(super) stage: PodStage,
    /// The time since which the pod waits in its current stage.
    pub(super) since: Option<Timestamp>,
    /// The time at which a running pod lost its sandbox, for example in a reboot of its node.
    /// Events from before that time are out of date.
    restarted_at: Option<Timestamp>,
    pub(super) volumes: Vec<PodVolumeSource>,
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
    /// The pod is being deleted, and its containers may still run.
    Stopping,
    /// The pod is being deleted and its containers have terminated. The pod still exists only
    /// because its volumes are not unmounted yet.
    Unmounting,
}

/// An entry of a pod's `spec.volumes` that may belong to a CSI driver.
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
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct PvcTemplate {
    pub(super) spec: PvcTemplateSpec,
}

#[derive(Default, Deserialize)]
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
#[serde(default)]
struct ContainerStatus {
    state: ContainerState,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ContainerState {
    waiting: Option<StatusCondition>,
    running: Option<IgnoredAny>,
}

impl PartialConsumerPod {
    /// Converts the parsed pod into a [`ConsumerPod`]. Returns `None` if the pod has no PVC and no
    /// inline CSI volume, or if the pod no longer needs its volumes.
    pub(super) fn into_consumer_pod(self) -> Option<ConsumerPod> {
        let (stage, since) = self.stage()?;
        let restarted_at =
            since.filter(|_| stage == PodStage::Mounting && self.status.phase == "Running");
        let Self { metadata: PartialMetadata { namespace, name, uid, .. }, spec, .. } = self;
        let source = |it: PodVolume| match (it.persistent_volume_claim, it.csi, it.ephemeral) {
            (Some(claim), ..) => {
                Some(PodVolumeSource::Pvc(format!("{namespace}/{}", claim.claim_name)))
            }
            (_, Some(csi), _) => {
                Some(PodVolumeSource::Inline(DriverVolume { driver: csi.driver, name: it.name }))
            }
            (.., Some(ephemeral)) => Some(PodVolumeSource::Ephemeral(
                format!("{namespace}/{name}-{}", it.name),
                ephemeral.volume_claim_template,
            )),
            _ => None,
        };
        let mut volumes: Vec<_> = spec.volumes.into_iter().filter_map(source).collect();
        volumes.shrink_to_fit();
        let (name, node) = (format!("{namespace}/{name}"), spec.node_name);
        (!volumes.is_empty()).then_some(ConsumerPod {
            name,
            uid,
            node,
            stage,
            since,
            restarted_at,
            volumes,
        })
    }

    /// Returns the pod's stage, or `None` if the pod no longer needs its volumes.
    fn stage(&self) -> Option<(PodStage, Option<Timestamp>)> {
        let Self { metadata, spec, status } = self;
        let condition = |name| status.conditions.iter().find(|it| it.r#type == name);
        let scheduled = condition("PodScheduled");
        let since = scheduled.and_then(|it| it.last_transition_time.0);
        let sandbox = condition("PodReadyToStartContainers");
        let has_sandbox = sandbox.is_some_and(StatusCondition::is_true);
        let containers = || status.container_statuses.iter().chain(&status.init_container_statuses);
        // After a reboot, the containers have ended and the kubelet mounts the volumes again.
        let lost_sandbox =
            sandbox.filter(|_| !has_sandbox && containers().all(|it| it.state.running.is_none()));
        let is_untouched = containers().all(|it| {
            let reason = it.state.waiting.as_ref().map(|it| it.reason.as_str());
            matches!(reason, Some("ContainerCreating" | "PodInitializing"))
        });
        let stage = match (status.phase.as_str(), metadata.deletion_timestamp.0) {
            ("Succeeded" | "Failed", deleted @ Some(_)) if metadata.finalizers.is_empty() => {
                return Some((PodStage::Unmounting, deleted));
            }
            ("Pending", None) if spec.node_name.is_none() => {
                PodStage::Unscheduled(scheduled.map(|it| it.message.clone()).unwrap_or_default())
            }
            ("Pending", None) if is_untouched && !has_sandbox => PodStage::Mounting,
            ("Pending" | "Running", None) => match lost_sandbox {
                Some(it) => return Some((PodStage::Mounting, it.last_transition_time.0)),
                None => PodStage::Mounted,
            },
            ("Pending" | "Running", Some(_)) => PodStage::Stopping,
            _ => return None,
        };
        Some((stage, since.or(metadata.creation_timestamp.0)))
    }
}

impl ConsumerPod {
    /// Returns the pod's PVCs as `namespace/name`, including the PVCs of its ephemeral volumes.
    pub(super) fn pvc_names(&self) -> impl Iterator<Item = &str> {
        self.volumes.iter().filter_map(|it| match it {
            PodVolumeSource::Pvc(name) | PodVolumeSource::Ephemeral(name, _) => Some(name.as_str()),
            PodVolumeSource::Inline(_) => None,
        })
    }

    /// Returns the template of a PVC, if the PVC belongs to an ephemeral volume of this pod.
    pub(super) fn pvc_template(&self, claim: &str) -> Option<&PvcTemplate> {
        self.volumes.iter().find_map(|source| match source {
            PodVolumeSource::Ephemeral(name, template) if name == claim => Some(template),
            _ => None,
        })
    }

    /// Returns whether the pod still waits to be scheduled or to have its volumes mounted.
    pub(super) fn is_starting(&self) -> bool {
        matches!(self.stage, PodStage::Unscheduled(_) | PodStage::Mounting)
    }

    /// The reasons of the events that [`Self::wait`] looks at.
    pub(super) fn reasons() -> Vec<&'static str> {
        [&VOLUME_EVENT_REASONS[..], &AFTER_MOUNT_EVENT_REASONS].concat()
    }

    /// Returns whether the pod has a node, but no event shows that the volume was attached there.
    pub(super) fn is_waiting_for_attachment(
        &self,
        volume: &DriverVolume,
        events: &[AggregatedEvent],
    ) -> bool {
        let is_own = |it: &AggregatedEvent| it.volume.as_ref() == Some(&volume.name);
        let is_later = |it: &AggregatedEvent| {
            AFTER_MOUNT_EVENT_REASONS.contains(&&*it.reason)
                || is_own(it) && it.reason != "FailedAttachVolume"
        };
        self.stage == PodStage::Mounting
            && !events.iter().any(|it| is_later(it) && it.last >= self.restarted_at)
    }

    /// Returns a wait if the scheduler refuses the pod because of the driver of one of its PVCs.
    pub(super) fn scheduling_wait(&self, claim: &str, driver: &str) -> Option<ObservedWait> {
        let PodStage::Unscheduled(reason) = &self.stage else { return None };
        let limit = match reason.contains(&format!(" {driver} {DRIVER_NOT_INSTALLED_MESSAGE}")) {
            // The nodes with the driver may just be full.
            true if reason.contains("Insufficient") => StuckAfter::Never,
            true => StuckAfter::OneMinute,
            false if reason.contains(VOLUME_LIMIT_MESSAGE) => StuckAfter::Never,
            false => return None,
        };
        Some(
            self.new_wait(driver, Operation::Schedule, claim)
                .since(self.since)
                .with_reason(limit, reason),
        )
    }

    /// Returns the wait of this pod for a volume that is still attached to another node.
    ///
    /// `other_pod` is the pod that uses the volume on `node`, if there is such a pod.
    pub(super) fn wait_for_other_node(
        &self,
        claim: &str,
        driver: &str,
        node: &str,
        holder: Option<&str>,
    ) -> ObservedWait {
        let wait = self.new_wait(driver, Operation::Attach, claim).since(self.since);
        match holder {
            Some(pod) => {
                wait.with_reason(StuckAfter::Never, &format!("pod {pod} uses it on {node}"))
            }
            // Kubernetes detaches it only after NodeUnstageVolume, whose errors cause no event.
            None => wait.with_reason(
                StuckAfter::OneMinute,
                &format!(
                    "it stays attached to {node}, where no pod uses it; see that kubelet's log"
                ),
            ),
        }
    }

    /// What it waits for on its node from a volume that the user knows as `name`.
    ///
    /// A pod does not say which volume it waits for, and a slow start has many causes. So only an event
    /// counts. A call that hangs causes one when the kubelet gives up, after two minutes.
    pub(super) fn wait(
        &self,
        name: &str,
        volume: &DriverVolume,
        events: &[AggregatedEvent],
    ) -> Option<ObservedWait> {
        let wait = |operation| self.new_wait(&volume.driver, operation, name);
        if self.stage == PodStage::Unmounting {
            let reason = "the pod's containers have terminated, but the kubelet has not removed the pod; see the kubelet's log";
            return Some(
                wait(Operation::Unmount)
                    .since(self.since)
                    .with_reason(StuckAfter::OneMinute, reason),
            );
        }
        let own = events.iter().filter(|it| it.volume.as_ref() == Some(&volume.name));
        let order = |event: &AggregatedEvent| {
            VOLUME_EVENT_REASONS.iter().position(|it| *it == event.reason)
        };
        let event = own.max_by_key(|it| (it.last, order(it))).filter(|it| it.is_warning)?;
        if event.last < self.restarted_at {
            return None;
        }
        let is_later = |it: &AggregatedEvent| {
            AFTER_MOUNT_EVENT_REASONS.contains(&&*it.reason) && it.last >= event.last
        };
        if self.stage != PodStage::Mounting || events.iter().any(is_later) {
            return None;
        }
        let says = |text| event.message.contains(text);
        let is_attach = event.reason == "FailedAttachVolume";
        let wait = wait(if is_attach { Operation::Attach } else { Operation::Mount });
        // It waits for another pod, or for a detachment that is judged by itself.
        let is_taken = says("Volume is already used") || says("already exclusively attached");
        // A mount that succeeds causes no event. Its errors just end while those of another volume go on.
        let second = |it: &AggregatedEvent| it.last.map_or(0, |it| it.as_second());
        let is_over = !is_attach
            && events
                .iter()
                .any(|it| it.is_warning && second(it) - second(event) > EVENT_REPEAT_SECONDS / 2);
        let limit = if is_taken || is_over { StuckAfter::Never } else { StuckAfter::OneMinute };
        let is_refused = says("rpc error") && event.count >= MIN_REPEATED_ERRORS && !is_over;
        let wait =
            wait.since(event.first.max(self.restarted_at)).with_reason(limit, &event.message);
        Some(wait.with_error(is_refused.then_some(&event.message)))
    }

    /// Creates a wait of this pod for the PVC or inline volume with the given name.
    fn new_wait(&self, driver: &str, operation: Operation, name: &str) -> ObservedWait {
        ObservedWait::new(driver, operation, name.to_owned(), &self.uid)
            .for_pod(&self.name, self.node.as_deref())
    }
}
