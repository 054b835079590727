//! Decides whether something that waits for a driver is stuck, and why. No I/O and no clock.

use k8s_openapi::jiff::Timestamp;
use serde::Serialize;

use super::common_fields::NORMAL_WAIT_SECONDS;
use super::events::AggregatedEvent;
use crate::api::event_cause::FailureCause;

/// The gRPC codes that healthy drivers return too, as the upstream sidecars and as we print them.
const TRANSIENT_CODES: [&str; 4] =
    ["code = DeadlineExceeded", "DEADLINE_EXCEEDED", "code = Aborted", "ABORTED"];
/// "Still in use": the PVC of a force-deleted pod can be deleted before the volume is unmounted.
const TRANSIENT_DELETION_CODES: [&str; 2] = ["code = FailedPrecondition", "FAILED_PRECONDITION"];
/// Parts of transient errors that have no [`FailureCause`], because Kubernetes, an upstream sidecar or an
/// older release of ours reported them.
const TRANSIENT_TEXTS: [&str; 6] = [
    "the object has been modified",
    "is still attached to node",
    // The StorageClass or the source was created together with the PVC.
    "storageclass.storage.k8s.io \"",
    " not bound",
    "must have a status of Bound",
    "has no volume yet",
];

/// An object that waits.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Waiting {
    /// `namespace/name` of a PVC or snapshot, or the name of a PersistentVolume or inline volume.
    pub name: String,
    /// What it waits for.
    pub operation: Operation,
    /// `namespace/name` of a pod that needs it. The first one, if there are several.
    pub pod: Option<String>,
    /// The node, if one is chosen.
    pub node: Option<String>,
    /// When the wait began, if the object or its events say so.
    pub since: Option<Timestamp>,
    /// The most informative error, or else the latest event. Empty if there is neither.
    pub reason: String,
    /// Whether it has an error, or has waited for the driver for more than a minute.
    pub stuck: bool,
}

/// What an object waits for.
///
/// Unless a variant says otherwise, a wait is stuck if it has an error, or has lasted for over a
/// minute by the clock of the API server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Operation {
    /// CreateVolume, since the PVC got its node and provisioner.
    ///
    /// A restore is never stuck while its VolumeSnapshot is not ready; the snapshot is judged instead.
    /// Otherwise, a clone or restore that takes over a minute is stuck.
    Provision,
    /// A larger volume, since the size was changed.
    ///
    /// The kubelet's part is stuck only with an error, or after five minutes with a running pod.
    Expand,
    /// ControllerPublishVolume, since the VolumeAttachment was created. An attached VolumeAttachment
    /// with an `attachError` is stuck at once, because the storage has lost the attachment.
    ///
    /// In [`Driver::mounts`](super::Driver::mounts), the volume stays attached to another node, or only the
    /// pod's events show the attachment. That wait starts when the pod got its node, or at the first event
    /// `FailedAttachVolume`. It is never stuck while a pod on the other node uses the volume.
    ///
    /// A failing NodeUnstageVolume causes no event, and shows only as this wait. If the new pod has already
    /// waited a minute for the previous pod, the seconds until the detachment begins are reported as stuck.
    Attach,
    /// ControllerUnpublishVolume, since the VolumeAttachment was deleted.
    Detach,
    /// A node for the PVC's pod, since the scheduler first refused the pod.
    ///
    /// It is stuck after a minute only if the scheduler reports too little storage, or only a missing
    /// driver, or if Kubernetes will not request a volume, as for a pod with a `nodeName`.
    Schedule,
    /// A volume populator. It is never stuck, because the populator is not part of the driver.
    Populate,
    /// New attributes, since the PVC's VolumeAttributesClass was changed.
    Modify,
    /// NodeStageVolume or NodePublishVolume, since the first event `FailedMount` or `FailedMapVolume`.
    /// This includes inline volumes, and mounts after a reboot.
    ///
    /// Within the first minute, it is stuck only from the driver's third error. It is not stuck if its
    /// errors ended five minutes before the errors of another volume.
    Mount,
    /// NodeUnpublishVolume for a deleted pod whose containers have terminated, since the end of the
    /// grace period. It is listed only when it is stuck, and for all CSI volumes of the pod.
    Unmount,
    /// DeleteVolume or a finalizer of the driver's controllers, since the PV was released or deleted.
    /// A deleted PVC waits until its clones are created.
    Delete,
    /// A node that the PV's `nodeAffinity` needs, and that is deleted or not ready.
    ///
    /// It is stuck at once if a pod waits and the PV needs one particular node. It is never stuck if the
    /// PV needs an area such as a zone, because an autoscaler can add a node there.
    ///
    /// A topology key identifies one node if it is `kubernetes.io/hostname`. Any other key must have a
    /// different value on each node. In addition, more than six nodes must have the key, or on some node
    /// its value must be the node's name, host name or CSI node ID.
    Node,
    /// A snapshot or group snapshot that is ready to use, since its content was created. After the
    /// storage has taken the snapshot, it is stuck only with an error.
    ///
    /// It is also stuck if the snapshot-controller has not processed the VolumeSnapshot or
    /// VolumeGroupSnapshot for a minute. The reason mentions any CRD that is missing.
    Snapshot,
    /// DeleteSnapshot or DeleteVolumeGroupSnapshot, since the content was deleted.
    DeleteSnapshot,
    /// A PVC that its pod can use, since the pod began to wait or the PVC was created or deleted.
    ///
    /// | state of the PVC | stuck |
    /// |---|---|
    /// | `Lost`: its PV is deleted, or bound to another PVC | at once if a pod waits |
    /// | terminating, while a new pod waits | after a minute |
    /// | `Pending`, although it references a PV | after a minute |
    /// | missing | after a minute |
    /// | it has the name of an ephemeral volume, but the pod does not own it | after a minute |
    /// | `ReadWriteOncePod`, and another pod uses it | never |
    Use,
}

/// A wait before the verdict.
pub(super) struct ObservedWait {
    /// Empty as long as no object has named the driver.
    pub(super) driver: String,
    /// Of the object whose events explain it.
    pub(super) uid: String,
    pub(super) limit: StuckAfter,
    pub(super) waiting: Waiting,
}

/// When a wait is too long.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum StuckAfter {
    /// It is not the driver's turn, or the work takes as long as the data needs.
    Never,
    /// It is the kubelet's turn, but only if a pod runs with the volume.
    WhileInUse,
    OneMinute,
    /// There is an error.
    Immediately,
}

impl ObservedWait {
    pub(super) fn new(driver: &str, operation: Operation, name: String, uid: &str) -> Self {
        let (pod, node, since, reason) = (None, None, None, String::new());
        let waiting = Waiting { name, operation, pod, node, since, reason, stuck: false };
        Self { driver: driver.into(), uid: uid.into(), limit: StuckAfter::OneMinute, waiting }
    }

    pub(super) fn since(mut self, time: Option<Timestamp>) -> Self {
        self.waiting.since = time;
        self
    }

    pub(super) fn for_pod(mut self, pod: &str, node: Option<&str>) -> Self {
        self.waiting.pod = Some(pod.to_owned());
        self.waiting.node = node.map(str::to_owned);
        self
    }

    pub(super) fn with_reason(mut self, limit: StuckAfter, reason: &str) -> Self {
        self.limit = limit;
        reason.clone_into(&mut self.waiting.reason);
        self
    }

    pub(super) fn with_error(self, error: Option<&str>) -> Self {
        let Some(error) = error else { return self };
        self.with_cause(guess_cause(error), error)
    }

    fn with_cause(self, cause: FailureCause, error: &str) -> Self {
        let is_deletion = self.waiting.operation == Operation::Delete;
        let more = TRANSIENT_DELETION_CODES.iter().filter(|_| is_deletion);
        let is_transient = TRANSIENT_CODES.iter().chain(more).any(|code| error.contains(code));
        let limit = match cause {
            // The snapshot is judged by itself, and its upload can take hours.
            FailureCause::SnapshotNotReady => StuckAfter::Never,
            FailureCause::DependencyMissing => self.limit,
            FailureCause::Other if is_transient => self.limit,
            FailureCause::Other => StuckAfter::Immediately,
        };
        self.with_reason(limit, error)
    }

    /// Adds what the events of its object say. An error in the object itself comes first.
    pub(super) fn with_events(mut self, events: &[AggregatedEvent]) -> Self {
        use Operation::*;
        let Waiting { operation, since, .. } = self.waiting;
        // These happen more than once in the life of a claim.
        let start = since.filter(|_| matches!(operation, Expand | Modify | Schedule));
        let own = || {
            let is_current = |it: &&AggregatedEvent| start.is_none() || it.last >= start;
            events.iter().filter(|it| reasons(operation).contains(&&*it.reason)).filter(is_current)
        };
        self.waiting.since = since.or_else(|| own().filter_map(|it| it.first).min());
        match own().max_by_key(|event| event.relevance()) {
            _ if self.limit == StuckAfter::Immediately => self,
            Some(event) if event.is_warning => {
                let cause = event.cause.unwrap_or_else(|| guess_cause(&event.message));
                self.with_cause(cause, &event.message)
            }
            Some(event) if self.waiting.reason.is_empty() => {
                let limit = self.limit;
                self.with_reason(limit, &event.message)
            }
            _ => self,
        }
    }

    pub(super) fn is_stuck(&self, now: Timestamp) -> bool {
        let seconds = self.waiting.since.map_or(0, |since| now.as_second() - since.as_second());
        match self.limit {
            StuckAfter::Never | StuckAfter::WhileInUse => false,
            StuckAfter::OneMinute => seconds > NORMAL_WAIT_SECONDS,
            StuckAfter::Immediately => true,
        }
    }
}

/// The reasons of the events about an operation.
pub(super) fn reasons(operation: Operation) -> &'static [&'static str] {
    use Operation::*;
    match operation {
        Schedule => &["WaitForPodScheduled", "ProvisioningFailed"],
        Provision => &["ExternalProvisioning", "Provisioning", "ProvisioningFailed"],
        Expand => {
            &["ExternalExpanding", "Resizing", "VolumeResizeFailed", "FileSystemResizeFailed"]
        }
        Modify => &["VolumeModify", "VolumeModifyFailed"],
        Delete => &["VolumeDelete", "VolumeFailedDelete", "VolumeFailedUpdate"],
        Snapshot => &["SnapshotCreationFailed", "GroupSnapshotCreationFailed"],
        DeleteSnapshot => &["SnapshotDeleteError", "GroupSnapshotDeleteError"],
        Attach | Detach | Populate | Mount | Unmount | Node | Use => &[],
    }
}

/// The cause of an error that has only a text. Our own texts here are frozen: older releases wrote
/// them, and the controllers now set a [`FailureCause`], so their wording is free.
fn guess_cause(error: &str) -> FailureCause {
    let words: Vec<_> = error.rsplitn(6, ' ').collect();
    match words[..] {
        ["Ready", "not", "is", _, "snapshot", ..]
        | ["ready", "not", "is", _, "VolumeSnapshot", ..] => FailureCause::SnapshotNotReady,
        ["exist", "not", "does", _, "StorageClass" | "VolumeSnapshot" | "claim"] => {
            FailureCause::DependencyMissing
        }
        // external-provisioner passes on the API server's error for a missing source.
        [
            "found",
            "not",
            _,
            "volumesnapshots.snapshot.storage.k8s.io" | "persistentvolumeclaims",
            ..,
        ] => FailureCause::DependencyMissing,
        _ if TRANSIENT_TEXTS.iter().any(|text| error.contains(text)) => {
            FailureCause::DependencyMissing
        }
        _ => FailureCause::Other,
    }
}

#[cfg(test)]
mod tests {
    use super::Operation::*;
    use super::*;

    fn timestamp(second: i64) -> Option<Timestamp> {
        Timestamp::from_second(second).ok()
    }

    fn event(reason: &str, message: &str, second: i64) -> AggregatedEvent {
        let (first, last, is_warning) =
            (timestamp(second), timestamp(second), reason.contains("Failed"));
        let (reason, message) = (reason.to_owned(), message.to_owned());
        AggregatedEvent {
            reason,
            message,
            is_warning,
            first,
            last,
            sent: last,
            ..AggregatedEvent::default()
        }
    }

    /// The first second at which it is stuck, and the reason.
    fn stuck_second_and_reason(
        operation: Operation,
        since: Option<i64>,
        events: &[AggregatedEvent],
    ) -> (i64, String) {
        let wait = ObservedWait::new("disk", operation, String::new(), "")
            .since(since.and_then(timestamp));
        let wait = wait.with_events(events);
        let second = (100..1000).find(|it| wait.is_stuck(timestamp(*it).unwrap()));
        (second.unwrap(), wait.waiting.reason)
    }

    #[test]
    fn a_wait_is_stuck_at_once_with_an_error_and_after_a_minute_without() {
        let routine = || event("ExternalProvisioning", "waiting", 102);
        assert_eq!(
            stuck_second_and_reason(Provision, Some(100), &[routine()]),
            (161, "waiting".into())
        );
        let events = [event("ProvisioningFailed", "full", 101), routine()];
        assert_eq!(stuck_second_and_reason(Provision, Some(100), &events), (100, "full".into()));
    }

    #[test]
    fn deleting_a_volume_that_is_still_in_use_is_stuck_only_after_a_minute() {
        for text in
            ["persistentvolume a is still attached to node b", "FAILED_PRECONDITION: in use"]
        {
            let events = [event("VolumeFailedDelete", text, 101)];
            assert_eq!(stuck_second_and_reason(Delete, Some(100), &events), (161, text.into()));
        }
    }

    #[test]
    fn a_pvc_with_a_missing_storage_class_or_data_source_is_stuck_only_after_a_minute() {
        for text in [
            "storageclass.storage.k8s.io \"disk\" not found",
            "snapshot monday not bound",
            "claim data has no volume yet",
            "StorageClass disk does not exist",
            "error getting snapshot monday from api server: volumesnapshots.snapshot.storage.k8s.io \"monday\" not found",
        ] {
            let events = [event("ProvisioningFailed", text, 101)];
            assert_eq!(stuck_second_and_reason(Provision, Some(100), &events), (161, text.into()));
        }
    }

    #[test]
    fn a_restore_from_a_snapshot_that_is_not_ready_is_never_stuck() {
        for (text, limit) in [
            ("by Name monday: snapshot monday is not Ready", StuckAfter::Never),
            ("VolumeSnapshot monday is not ready", StuckAfter::Never),
            ("node a is not ready", StuckAfter::Immediately),
        ] {
            let wait =
                ObservedWait::new("disk", Provision, String::new(), "").with_error(Some(text));
            assert_eq!(wait.limit, limit, "{text}");
        }
    }

    #[test]
    fn an_event_with_a_cause_annotation_is_judged_by_the_cause_and_not_by_its_text() {
        for (cause, text, limit) in [
            (FailureCause::SnapshotNotReady, "any words", StuckAfter::Never),
            (FailureCause::DependencyMissing, "any words", StuckAfter::OneMinute),
            (FailureCause::Other, "VolumeSnapshot monday is not ready", StuckAfter::Immediately),
            (FailureCause::Other, "INTERNAL: port not bound", StuckAfter::Immediately),
            (FailureCause::Other, "ABORTED: any words", StuckAfter::OneMinute),
        ] {
            let cause = Some(FailureCause::from_annotation_value(cause.annotation_value()));
            let events = [AggregatedEvent { cause, ..event("ProvisioningFailed", text, 101) }];
            let wait = ObservedWait::new("disk", Provision, String::new(), "").with_events(&events);
            assert_eq!(wait.limit, limit, "{cause:?}: {text}");
        }
    }

    #[test]
    fn an_expansion_ignores_error_events_of_earlier_operations() {
        let events = [event("VolumeResizeFailed", "old", 99), event("ProvisioningFailed", "", 100)];
        assert_eq!(stuck_second_and_reason(Expand, Some(100), &events), (161, String::new()));
    }

    #[test]
    fn a_wait_without_a_start_time_starts_at_its_first_event() {
        let events = [event("ExternalExpanding", "a", 200), event("Resizing", "b", 230)];
        assert_eq!(stuck_second_and_reason(Expand, None, &events), (261, "b".into()));
    }
}
