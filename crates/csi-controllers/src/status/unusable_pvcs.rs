//! Finds the PVCs that keep their pod from starting, although the driver has no pending operation.
//!
//! The rules mirror the checks of the scheduler's volume plugins and of the kubelet's volume
//! manager.

use super::consumer_pods::{ConsumerPod, PodStage};
use super::pvcs::{PartialPvc, StorageClassesByName, default_storage_class};
use super::waiting::{ObservedWait, Operation, StuckAfter};

/// The finalizer that Kubernetes puts on a PVC while pods use it. The kubelet still starts a pod
/// whose PVC is terminating, as long as the PVC has this finalizer.
const PVC_PROTECTION_FINALIZER: &str = "kubernetes.io/pvc-protection";
/// The access mode that allows only one pod. The scheduler's message names this mode if another pod
/// already uses the PVC.
const READ_WRITE_ONCE_POD: &str = "ReadWriteOncePod";

/// Returns an entry for the status report if a PVC is `Lost`, or cannot be used by its pod for
/// another reason, for example because it is being deleted.
///
/// `pod` is a pod that uses the PVC and is not running. The `driver` of the entry is empty if
/// neither the PVC nor its StorageClass names a driver.
pub(super) fn unusable_pvc_wait(
    pvc: &PartialPvc,
    classes: &StorageClassesByName,
    pod: Option<&ConsumerPod>,
) -> Option<ObservedWait> {
    let PartialPvc { metadata, spec, status } = pvc;
    let driver = pvc.driver(classes).unwrap_or_default();
    let wait = ObservedWait::new(driver, Operation::Use, pvc.full_name(), "");
    let is_lost = status.phase == "Lost";
    let Some(pod) = pod.filter(|pod| pod.is_starting()) else {
        if is_lost {
            return Some(wait.with_reason(StuckAfter::Never, &lost_pvc_reason(pvc)));
        }
        return None;
    };

    let deleted_at = metadata.deletion_timestamp.0;
    let since = pod.since.max(metadata.creation_timestamp.0).max(deleted_at);
    let wait = wait.for_pod(&pod.name, pod.node.as_deref()).since(since);
    if is_lost {
        return Some(wait.with_reason(StuckAfter::Immediately, &lost_pvc_reason(pvc)));
    }

    let scheduler_message = match &pod.stage {
        PodStage::Unscheduled(message) => Some(message),
        _ => None,
    };
    let is_unbound = spec.volume_name.is_empty();
    let is_protected =
        metadata.finalizers.iter().any(|finalizer| finalizer == PVC_PROTECTION_FINALIZER);
    if deleted_at.is_some() && (scheduler_message.is_some() || !is_protected || is_unbound) {
        let finalizers = metadata.finalizers.join(", ");
        let reason = format!("the PVC is being deleted; its finalizers are: {finalizers}");
        return Some(wait.with_reason(StuckAfter::OneMinute, &reason));
    }

    let is_ephemeral = pod.pvc_template(&pvc.full_name()).is_some();
    let is_owned_by_pod =
        metadata.owner_references.iter().any(|owner| owner.controller && owner.uid == pod.uid);
    if is_ephemeral && !is_owned_by_pod {
        let reason =
            "the PVC has the name of an ephemeral volume of the pod, but the pod does not own it";
        return Some(wait.with_reason(StuckAfter::OneMinute, reason));
    }

    if status.phase == "Pending" && !is_unbound {
        let reason = format!(
            "the PVC is not bound: its PV {} is missing, taken or does not fit",
            spec.volume_name
        );
        // Kubernetes writes the PV's name a moment before the phase, so the wait starts again at
        // the PVC's last change.
        let wait = wait.since(since.max(metadata.last_write_time()));
        return Some(wait.with_reason(StuckAfter::OneMinute, &reason));
    }

    if is_unbound && driver.is_empty() {
        let reason = match pvc.storage_class_name() {
            None | Some("") => "the PVC has no StorageClass, and no PV fits".to_owned(),
            Some(name) => format!("StorageClass {name} does not exist or cannot be read"),
        };
        return Some(wait.with_reason(StuckAfter::OneMinute, &reason));
    }

    if spec.access_modes.iter().any(|mode| mode == READ_WRITE_ONCE_POD)
        && scheduler_message.is_some_and(|message| message.contains(READ_WRITE_ONCE_POD))
    {
        // The volume works as intended, and the other pod may run for any length of time.
        let reason = "another pod uses this ReadWriteOncePod PVC";
        return Some(wait.with_reason(StuckAfter::Never, reason));
    }
    None
}

/// Returns the status report's entry for a pod that waits for a PVC that does not exist.
///
/// The driver is known only if the PVC belongs to a generic ephemeral volume, because the pod's PVC
/// template then gives the StorageClass.
pub(super) fn missing_pvc_wait(
    pvc_name: &str,
    classes: &StorageClassesByName,
    pod: &ConsumerPod,
) -> ObservedWait {
    let template = pod.pvc_template(pvc_name);
    let class = template.and_then(|template| match &template.spec.storage_class_name {
        Some(class_name) => classes.get(class_name),
        None => default_storage_class(classes),
    });
    let driver = class.map_or("", |class| &class.provisioner);
    let reason = if template.is_some() {
        "Kubernetes has not created the PVC of this ephemeral volume; see the pod's events"
    } else {
        "the PVC does not exist"
    };
    ObservedWait::new(driver, Operation::Use, pvc_name.to_owned(), "")
        .for_pod(&pod.name, pod.node.as_deref())
        .since(pod.since)
        .with_reason(StuckAfter::OneMinute, reason)
}

/// Returns the message that the report shows for a PVC in the phase `Lost`.
fn lost_pvc_reason(pvc: &PartialPvc) -> String {
    format!("the PVC is Lost: its PV {} is deleted or bound to another PVC", pvc.spec.volume_name)
}
