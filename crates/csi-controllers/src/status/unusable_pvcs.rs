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

/// Returns a wait if a PVC is `Lost`, or is in another state in which its pod cannot use it.
///
/// `pod` is a pod that uses the PVC and is not running. The wait's driver is empty if the PVC does
/// not show its driver.
pub(super) fn unusable_pvc_wait(
    claim: &PartialPvc,
    classes: &StorageClassesByName,
    pod: Option<&ConsumerPod>,
) -> Option<ObservedWait> {
    let PartialPvc { metadata, spec, status } = claim;
    let driver = claim.driver(classes).unwrap_or_default();
    let wait = ObservedWait::new(driver, Operation::Use, claim.name(), "");
    let lost = || {
        format!("the PVC is Lost: its PV {} is deleted or bound to another PVC", spec.volume_name)
    };
    let Some(pod) = pod.filter(|pod| pod.is_starting()) else {
        return (status.phase == "Lost").then(|| wait.with_reason(StuckAfter::Never, &lost()));
    };
    let refusal = if let PodStage::Unscheduled(reason) = &pod.stage { Some(reason) } else { None };
    let deleted = metadata.deletion_timestamp.0;
    let is_protected =
        metadata.finalizers.iter().any(|finalizer| finalizer == PVC_PROTECTION_FINALIZER);
    let is_foreign = pod.pvc_template(&claim.name()).is_some()
        && !metadata.owner_references.iter().any(|owner| owner.controller && owner.uid == pod.uid);
    let is_unbound = spec.volume_name.is_empty();
    let since = pod.since.max(metadata.creation_timestamp.0).max(deleted);
    let wait = wait.for_pod(&pod.name, pod.node.as_deref()).since(since);
    let reason = if status.phase == "Lost" {
        return Some(wait.with_reason(StuckAfter::Immediately, &lost()));
    } else if deleted.is_some() && (refusal.is_some() || !is_protected || is_unbound) {
        format!("the PVC is being deleted; its finalizers are: {}", metadata.finalizers.join(", "))
    } else if is_foreign {
        "the PVC has the name of an ephemeral volume of the pod, but the pod does not own it"
            .to_owned()
    } else if status.phase == "Pending" && !is_unbound {
        // Kubernetes writes the PV's name a moment before the phase.
        let reason = format!(
            "the PVC is not bound: its PV {} is missing, taken or does not fit",
            spec.volume_name
        );
        return Some(
            wait.since(since.max(metadata.last_write_time()))
                .with_reason(StuckAfter::OneMinute, &reason),
        );
    } else if is_unbound && driver.is_empty() {
        match claim.storage_class_name().filter(|name| !name.is_empty()) {
            Some(name) => format!("StorageClass {name} does not exist or cannot be read"),
            None => "the PVC has no StorageClass, and no PV fits".to_owned(),
        }
    } else if spec.access_modes.iter().any(|mode| mode == READ_WRITE_ONCE_POD)
        && refusal.is_some_and(|reason| reason.contains(READ_WRITE_ONCE_POD))
    {
        // The volume works as intended, and the other pod may run for any time.
        return Some(
            wait.with_reason(StuckAfter::Never, "another pod uses this ReadWriteOncePod PVC"),
        );
    } else {
        return None;
    };
    Some(wait.with_reason(StuckAfter::OneMinute, &reason))
}

/// Returns the wait of a pod for a PVC that does not exist.
///
/// The wait has a driver only if the PVC belongs to an ephemeral volume, whose template leads to a
/// StorageClass.
pub(super) fn missing_pvc_wait(
    name: &str,
    classes: &StorageClassesByName,
    pod: &ConsumerPod,
) -> ObservedWait {
    let (class, reason) = match pod.pvc_template(name) {
        Some(template) => {
            let class = match &template.spec.storage_class_name {
                Some(name) => classes.get(name),
                None => default_storage_class(classes),
            };
            (
                class,
                "Kubernetes has not created the PVC of this ephemeral volume; see the pod's events",
            )
        }
        None => (None, "the PVC does not exist"),
    };
    let driver = class.map_or("", |class| &class.provisioner);
    ObservedWait::new(driver, Operation::Use, name.to_owned(), "")
        .for_pod(&pod.name, pod.node.as_deref())
        .since(pod.since)
        .with_reason(StuckAfter::OneMinute, reason)
}
