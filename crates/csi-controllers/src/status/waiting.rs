//! Decides whether an object that waits for an operation is stuck, and which reason to show.
//!
//! A *wait* is an entry of the status report for an operation that has not finished. A *stuck* wait
//! is reported as a problem.
//!
//! An [`ObservedWait`] starts with [`StuckAfter::OneMinute`]. The object's state can change that
//! rule, and an error in the object or in its events can change it again: a transient error keeps
//! the rule, and most other errors make the wait stuck immediately.
//!
//! This module does no I/O and does not read the clock.

use k8s_openapi::jiff::Timestamp;
use serde::Serialize;

use super::common_fields::{NORMAL_WAIT_SECONDS, seconds_between};
use super::events::AggregatedEvent;
use crate::api::event_cause::FailureCause;
use crate::api::well_known_names::VOLUME_KEPT_REASON;

/// The gRPC codes that even a healthy driver sometimes returns, as text to search for in error
/// messages. Each code is listed as the upstream sidecars write it, and as our controllers write
/// it.
const TRANSIENT_CODES: [&str; 4] =
    ["code = DeadlineExceeded", "DEADLINE_EXCEEDED", "code = Aborted", "ABORTED"];
/// The two spellings in error messages of the gRPC code FAILED_PRECONDITION, which DeleteVolume
/// returns for a volume that is still in use. For a deletion, this error is transient, because the
/// PVC of a force-deleted pod can be deleted before the volume is unmounted.
const TRANSIENT_DELETION_CODES: [&str; 2] = ["code = FailedPrecondition", "FAILED_PRECONDITION"];
/// The parts of error messages that mark an error as transient. They are used for errors without a
/// [`FailureCause`], which come from Kubernetes and from the upstream sidecars.
const TRANSIENT_TEXTS: [&str; 5] = [
    "the object has been modified",
    "is still attached to node",
    // The next errors occur if the StorageClass or data source is created together with the PVC.
    "storageclass.storage.k8s.io \"",
    " not bound",
    "must have a status of Bound",
];

/// A PVC, PV, inline volume or snapshot that waits for an operation to finish.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Waiting {
    /// The name of the object: `namespace/name` for a PVC or snapshot, and only the name for a PV
    /// or an inline volume.
    pub name: String,
    /// The operation that the object waits for.
    pub operation: Operation,
    /// A pod that needs the object, as `namespace/name`. If several pods need the object, this is
    /// the first pod.
    pub pod: Option<String>,
    /// The name of the node on which the volume is needed, if a node is chosen.
    pub node: Option<String>,
    /// The time since which the object has been waiting for the operation, if the object or its
    /// events record that time.
    pub since: Option<Timestamp>,
    /// The explanation of why the operation has not finished: the most informative error, or else
    /// the message of the latest event. It is empty if neither exists.
    pub reason: String,
    /// Whether the status report shows this waiting object as a problem. That is usually the case
    /// if the object has an error, or has waited for the driver for more than a minute.
    /// [`Operation`] has the exact rules.
    pub stuck: bool,
}

/// The operation that a PVC, PV, inline volume or snapshot waits for.
///
/// A wait that is *stuck* is reported as a problem. Unless a variant says otherwise, a wait is
/// stuck if it has an error, or has lasted for over a minute by the clock of the API server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Operation {
    /// A PVC waits for CreateVolume. The wait starts when Kubernetes annotates the PVC with its
    /// provisioner and its selected node.
    ///
    /// A restore is never reported as stuck while its VolumeSnapshot is not ready, because the
    /// snapshot is reported separately. Otherwise, a clone or restore that takes over a minute is
    /// stuck.
    Provision,
    /// A PVC waits for its volume to be expanded. The wait starts when the PVC's size is changed,
    /// and again when the resizer sets the condition `Resizing`.
    ///
    /// The last step of an expansion can need the kubelet. That step is reported as stuck only if
    /// it has an error, or if it is still unfinished after five minutes with a running pod.
    Expand,
    /// A volume waits to be attached to a node. The wait starts when the VolumeAttachment is
    /// created, except in these situations:
    ///
    /// - The storage backend has lost the attachment, so the VolumeAttachment is marked as attached
    ///   but has an `attachError`. This is reported as stuck at once.
    /// - Only a pod's events show that attaching fails. The wait starts at the first event
    ///   `FailedAttachVolume`.
    /// - The volume is still attached to another node. The wait starts when the pod that needs the
    ///   volume is scheduled.
    ///
    /// In the last two situations, the wait is listed in [`Driver::mounts`](super::Driver::mounts),
    /// and is never stuck while a pod on another node uses the volume.
    ///
    /// A failing NodeUnstageVolume on the other node causes no event, and shows only as this wait.
    /// A healthy move to another node can be reported as stuck for a few seconds. This happens if
    /// the new pod has already waited a minute when the old pod disappears, and lasts until the
    /// detachment begins.
    Attach,
    /// A volume waits for ControllerUnpublishVolume. The wait starts when the VolumeAttachment is
    /// deleted.
    Detach,
    /// A PVC waits until its pod is scheduled to a node. The wait starts when the scheduler first
    /// refuses the pod.
    ///
    /// The wait is reported as stuck after a minute, but only in these cases:
    ///
    /// - The scheduler reports too little storage capacity.
    /// - The scheduler reports that nodes lack the driver, and no lack of CPU or memory.
    /// - Kubernetes does not pass the PVC to the provisioner, as for a pod with a `nodeName`.
    Schedule,
    /// A PVC waits for a volume populator, or for a PV that matches its selector, as during a
    /// restore with Velero. The wait is never stuck, because the driver does not do that work.
    Populate,
    /// A PVC waits for its volume to get new attributes. The wait starts when the PVC's
    /// VolumeAttributesClass is changed.
    Modify,
    /// A pod waits for a volume to be mounted (NodeStageVolume or NodePublishVolume). This includes
    /// inline volumes, and mounts after a reboot. The wait starts at the first event `FailedMount`
    /// or `FailedMapVolume`.
    ///
    /// The wait is reported as stuck after a minute, or as soon as the driver has returned three
    /// errors.
    ///
    /// A successful mount causes no event. So a volume is assumed to be mounted, and is not stuck,
    /// if its errors ended more than five minutes before the latest error of the pod's other
    /// volumes.
    ///
    /// This variant is also used if a container cannot start because of a volume that the kubelet
    /// has already mounted, such as a dead FUSE mount. That wait is stuck at once.
    Mount,
    /// A deleted pod whose containers have terminated waits for NodeUnpublishVolume. The wait
    /// starts at the end of the pod's grace period.
    ///
    /// The wait is listed only after a minute. It is then listed for all CSI volumes of the pod,
    /// because nothing shows which volume is still mounted.
    Unmount,
    /// A PV waits for DeleteVolume, or for the driver's controllers to remove a finalizer. The wait
    /// starts when the PV is released or deleted.
    ///
    /// This variant is also used for a deleted PVC that still exists because it is being cloned.
    Delete,
    /// A PV cannot be used, because the nodes that its `nodeAffinity` requires are deleted or not
    /// ready.
    ///
    /// If the PV needs one particular node and a pod waits for the PV, this is reported as stuck at
    /// once. If the PV needs any node of an area such as a zone, it is never stuck, because an
    /// autoscaler can add a node there.
    ///
    /// A PV needs one particular node if its affinity uses `kubernetes.io/hostname`, or another
    /// label that differs on every node.
    ///
    /// To rule out a zone label, that other label must be on more than six nodes, or must have a
    /// node's name, host name or CSI node ID as a value.
    Node,
    /// A snapshot or group snapshot waits to become ready to use. The wait starts when its
    /// VolumeSnapshotContent is created. Once the storage backend has taken the snapshot, the
    /// remaining wait, for example for an upload, is reported as stuck only if it has an error.
    ///
    /// The wait is also stuck if the snapshot-controller has not processed the VolumeSnapshot or
    /// VolumeGroupSnapshot for a minute. The reason then mentions any CRD that is missing.
    Snapshot,
    /// A snapshot waits for DeleteSnapshot or DeleteVolumeGroupSnapshot. The wait starts when its
    /// VolumeSnapshotContent is deleted.
    DeleteSnapshot,
    /// A pod waits for a PVC that is missing, or is in a state in which the pod cannot use it. The
    /// wait starts when the pod begins to wait, or when the PVC is created or deleted.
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

/// An entry of the status report for an object that waits for an operation, together with the data
/// that decides whether the object is reported as stuck.
pub(super) struct ObservedWait {
    /// The name of the driver that the object waits for. It is empty while the driver is unknown.
    pub(super) driver: String,
    /// The UID of the object, such as a PVC, whose Kubernetes events can explain this entry of the
    /// status report. It is empty if no events apply.
    pub(super) object_uid: String,
    pub(super) stuck_after: StuckAfter,
    /// The description of the waiting object that the status report shows. Its field `stuck` is set
    /// only after all data has been read.
    pub(super) waiting: Waiting,
}

/// When the status report shows an unfinished operation as stuck. The variants are ordered from
/// "never" to "immediately".
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum StuckAfter {
    /// The operation is never reported as stuck, because the driver does not cause the delay, or
    /// because the duration depends on the amount of data.
    Never,
    /// The kubelet has to finish the operation, and does that only while a pod runs with the
    /// volume. The operation is reported as stuck only if a running pod with the volume is found.
    WhileInUse,
    /// The operation is reported as stuck when it has lasted for more than a minute.
    OneMinute,
    /// The operation is reported as stuck regardless of its duration, because it has an error.
    Immediately,
}

impl ObservedWait {
    /// Creates the status report's entry for an object that waits for `operation`. The entry counts
    /// as stuck after a minute, and has no start time, pod or reason yet.
    pub(super) fn new(driver: &str, operation: Operation, name: String, object_uid: &str) -> Self {
        let waiting = Waiting {
            name,
            operation,
            pod: None,
            node: None,
            since: None,
            reason: String::new(),
            stuck: false,
        };
        Self {
            driver: driver.into(),
            object_uid: object_uid.into(),
            stuck_after: StuckAfter::OneMinute,
            waiting,
        }
    }

    /// Sets the time since which the object has been waiting for its operation.
    pub(super) fn since(mut self, time: Option<Timestamp>) -> Self {
        self.waiting.since = time;
        self
    }

    /// Sets the pod that needs the waiting object, and the node of that pod.
    pub(super) fn for_pod(mut self, pod: &str, node: Option<&str>) -> Self {
        self.waiting.pod = Some(pod.to_owned());
        self.waiting.node = node.map(str::to_owned);
        self
    }

    /// Sets the explanation that this entry of the status report shows, and the rule for when the
    /// entry is reported as stuck.
    pub(super) fn with_reason(mut self, stuck_after: StuckAfter, reason: &str) -> Self {
        self.stuck_after = stuck_after;
        reason.clone_into(&mut self.waiting.reason);
        self
    }

    /// Sets `error` as the explanation that this entry of the status report shows. The entry is
    /// then reported as stuck immediately, unless the text shows that the error is transient.
    /// Changes nothing if `error` is `None`.
    pub(super) fn with_error(self, error: Option<&str>) -> Self {
        let Some(error) = error else { return self };
        self.with_cause(guess_cause(error), error)
    }

    /// Sets `error` as the explanation that this entry of the status report shows, and uses `cause`
    /// to decide when the entry is reported as stuck. `cause` itself is not stored.
    ///
    /// - If a snapshot to restore is not ready, the entry is never stuck.
    /// - If a needed object is missing, or `error` has a transient gRPC code, the entry keeps its
    ///   current rule, which is usually "stuck after a minute".
    /// - After any other error, the entry is stuck immediately.
    fn with_cause(self, cause: FailureCause, error: &str) -> Self {
        let has_any_code = |codes: &[&str]| codes.iter().any(|code| error.contains(code));
        let is_deletion = self.waiting.operation == Operation::Delete;
        let is_transient = has_any_code(&TRANSIENT_CODES)
            || (is_deletion && has_any_code(&TRANSIENT_DELETION_CODES));
        let stuck_after = match cause {
            // The snapshot has a wait of its own, and its upload can take hours.
            FailureCause::SnapshotNotReady => StuckAfter::Never,
            FailureCause::DependencyMissing => self.stuck_after,
            FailureCause::Other if is_transient => self.stuck_after,
            FailureCause::Other => StuckAfter::Immediately,
        };
        self.with_reason(stuck_after, error)
    }

    /// Completes this entry of the status report from the Kubernetes events of its object: fills in
    /// why the object still waits, and since when.
    ///
    /// An error in the object's own status takes precedence over the events.
    pub(super) fn with_events(mut self, events: &[AggregatedEvent]) -> Self {
        use Operation::*;
        let Waiting { operation, since, .. } = self.waiting;
        // These operations can happen several times in the life of a PVC, so an event from before
        // the start of the wait belongs to an earlier operation.
        let is_repeatable = matches!(operation, Expand | Modify | Schedule);
        let is_from_earlier_operation =
            |event: &AggregatedEvent| is_repeatable && event.last_time < since;
        let operation_events: Vec<_> = events
            .iter()
            .filter(|event| event_reasons(operation).contains(&event.reason.as_str()))
            .filter(|event| !is_from_earlier_operation(event))
            .collect();

        if since.is_none() {
            self.waiting.since = operation_events.iter().filter_map(|event| event.first_time).min();
        }
        if self.stuck_after == StuckAfter::Immediately {
            return self;
        }
        if let Some(latest) = operation_events.iter().max_by_key(|event| event.last_time)
            && latest.reason == VOLUME_KEPT_REASON
        {
            return self.with_reason(StuckAfter::Never, &latest.message);
        }
        let Some(event) = operation_events.iter().max_by_key(|event| event.relevance()) else {
            return self;
        };
        if event.is_warning {
            let cause = event.cause.unwrap_or_else(|| guess_cause(&event.message));
            return self.with_cause(cause, &event.message);
        }
        if self.waiting.reason.is_empty() {
            self.waiting.reason.clone_from(&event.message);
        }
        self
    }

    pub(super) fn is_stuck(&self, now: Timestamp) -> bool {
        let waited_seconds = self.waiting.since.map_or(0, |since| seconds_between(since, now));
        match self.stuck_after {
            StuckAfter::Never | StuckAfter::WhileInUse => false,
            StuckAfter::OneMinute => waited_seconds > NORMAL_WAIT_SECONDS,
            StuckAfter::Immediately => true,
        }
    }
}

/// Returns the values of `reason` in the Kubernetes events that report the progress or failure of
/// an operation.
pub(super) fn event_reasons(operation: Operation) -> &'static [&'static str] {
    use Operation::*;
    match operation {
        Schedule => &["WaitForPodScheduled", "ProvisioningFailed"],
        Provision => &["ExternalProvisioning", "Provisioning", "ProvisioningFailed"],
        Expand => {
            &["ExternalExpanding", "Resizing", "VolumeResizeFailed", "FileSystemResizeFailed"]
        }
        Modify => &["VolumeModify", "VolumeModifyFailed"],
        Delete => &["VolumeDelete", "VolumeFailedDelete", "VolumeFailedUpdate", VOLUME_KEPT_REASON],
        Snapshot => &["SnapshotCreationFailed", "GroupSnapshotCreationFailed"],
        DeleteSnapshot => &["SnapshotDeleteError", "GroupSnapshotDeleteError"],
        Attach | Detach | Populate | Mount | Unmount | Node | Use => &[],
    }
}

/// Derives the cause of an error from its text, for errors that come without a [`FailureCause`].
///
/// The texts are those of Kubernetes and the upstream sidecars. Our controllers set a
/// [`FailureCause`], so their messages can be reworded freely.
fn guess_cause(error: &str) -> FailureCause {
    // The patterns have the last words of the message, in reverse order.
    let last_words: Vec<_> = error.rsplitn(6, ' ').collect();
    match last_words[..] {
        ["Ready", "not", "is", _, "snapshot", ..] => FailureCause::SnapshotNotReady,
        // external-provisioner passes on the API server's error for a missing data source.
        [
            "found",
            "not",
            _,
            "volumesnapshots.snapshot.storage.k8s.io" | "persistentvolumeclaims",
            ..,
        ] => FailureCause::DependencyMissing,
        _ => {
            let is_transient = TRANSIENT_TEXTS.iter().any(|text| error.contains(text));
            if is_transient { FailureCause::DependencyMissing } else { FailureCause::Other }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Operation::*;
    use super::*;

    fn timestamp(second: i64) -> Option<Timestamp> {
        Timestamp::from_second(second).ok()
    }

    /// Builds an event that occurred at `second`. It is a warning if its reason contains `Failed`.
    fn event(reason: &str, message: &str, second: i64) -> AggregatedEvent {
        AggregatedEvent {
            reason: reason.to_owned(),
            message: message.to_owned(),
            is_warning: reason.contains("Failed"),
            first_time: timestamp(second),
            last_time: timestamp(second),
            message_time: timestamp(second),
            ..AggregatedEvent::default()
        }
    }

    /// Simulates an operation that began at the second `since` and has these events. Returns the
    /// first second at which the status report shows the operation as stuck, and the explanation
    /// that it shows. The search for that second starts at 100.
    fn stuck_second_and_reason(
        operation: Operation,
        since: Option<i64>,
        events: &[AggregatedEvent],
    ) -> (i64, String) {
        let wait = ObservedWait::new("disk", operation, String::new(), "")
            .since(since.and_then(timestamp))
            .with_events(events);
        let second = (100..1000).find(|second| wait.is_stuck(timestamp(*second).unwrap()));
        (second.unwrap(), wait.waiting.reason)
    }

    #[test]
    fn status_command_shows_a_pending_pvc_as_stuck_at_once_after_an_error_and_otherwise_after_a_minute()
     {
        let routine_event = || event("ExternalProvisioning", "waiting", 102);
        let events = [routine_event()];
        assert_eq!(stuck_second_and_reason(Provision, Some(100), &events), (161, "waiting".into()));
        let events = [event("ProvisioningFailed", "full", 101), routine_event()];
        assert_eq!(stuck_second_and_reason(Provision, Some(100), &events), (100, "full".into()));
    }

    #[test]
    fn status_command_shows_the_deletion_of_a_volume_that_is_still_in_use_as_stuck_only_after_a_minute()
     {
        for text in
            ["persistentvolume a is still attached to node b", "FAILED_PRECONDITION: in use"]
        {
            let events = [event("VolumeFailedDelete", text, 101)];
            assert_eq!(stuck_second_and_reason(Delete, Some(100), &events), (161, text.into()));
        }
    }

    #[test]
    fn status_command_shows_a_pvc_with_a_missing_storage_class_or_source_as_stuck_only_after_a_minute()
     {
        for text in [
            "storageclass.storage.k8s.io \"disk\" not found",
            "snapshot monday not bound",
            "error getting snapshot monday from api server: \
                volumesnapshots.snapshot.storage.k8s.io \"monday\" not found",
        ] {
            let events = [event("ProvisioningFailed", text, 101)];
            assert_eq!(stuck_second_and_reason(Provision, Some(100), &events), (161, text.into()));
        }
    }

    #[test]
    fn status_command_never_shows_a_restore_as_stuck_while_its_snapshot_is_not_ready() {
        for (text, stuck_after) in [
            ("by Name monday: snapshot monday is not Ready", StuckAfter::Never),
            ("node a is not ready", StuckAfter::Immediately),
        ] {
            let wait =
                ObservedWait::new("disk", Provision, String::new(), "").with_error(Some(text));
            assert_eq!(wait.stuck_after, stuck_after, "{text}");
        }
    }

    #[test]
    fn status_command_uses_an_events_cause_annotation_rather_than_its_text_to_decide_if_a_pvc_is_stuck()
     {
        for (cause, text, stuck_after) in [
            (FailureCause::SnapshotNotReady, "any words", StuckAfter::Never),
            (FailureCause::DependencyMissing, "any words", StuckAfter::OneMinute),
            (FailureCause::Other, "snapshot monday is not Ready", StuckAfter::Immediately),
            (FailureCause::Other, "INTERNAL: port not bound", StuckAfter::Immediately),
            (FailureCause::Other, "ABORTED: any words", StuckAfter::OneMinute),
        ] {
            let cause = Some(FailureCause::from_annotation_value(cause.annotation_value()));
            let events = [AggregatedEvent { cause, ..event("ProvisioningFailed", text, 101) }];
            let wait = ObservedWait::new("disk", Provision, String::new(), "").with_events(&events);
            assert_eq!(wait.stuck_after, stuck_after, "{cause:?}: {text}");
        }
    }

    #[test]
    fn status_command_ignores_error_events_of_earlier_operations_when_it_explains_a_pending_pvc_expansion()
     {
        let events = [event("VolumeResizeFailed", "old", 99), event("ProvisioningFailed", "", 100)];
        assert_eq!(stuck_second_and_reason(Expand, Some(100), &events), (161, String::new()));
    }

    #[test]
    fn status_command_shows_an_expansion_of_unknown_age_as_stuck_a_minute_after_the_first_expansion_event()
     {
        let events = [event("ExternalExpanding", "a", 200), event("Resizing", "b", 230)];
        assert_eq!(stuck_second_and_reason(Expand, None, &events), (261, "b".into()));
    }
}
