//! Reads the state of an expansion from a PVC, and builds the patches that update the PVC's status.
//!
//! The *recovery fields* are `status.allocatedResources` and `status.allocatedResourceStatuses`.
//! API servers before 1.32 drop them. Kubelets before 1.31 and resizers before v1.13 do not update
//! them, but newer kubelets trust them. So they must never stay outdated.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::ResourceExt;
use kube::api::DynamicObject;
use serde_json::{Value, json};

use crate::api::pvc_conditions::{self, PvcCondition};
use crate::api::quantity::quantity_to_bytes;
use crate::runtime::managed_pvcs::PvcWork;

/// The PV annotation that holds the size of a volume before an expansion, until the kubelet has
/// finished that expansion.
pub(super) const PRE_RESIZE_CAPACITY_ANNOTATION: &str =
    "volume.alpha.kubernetes.io/pre-resize-capacity";
/// The key under which PVCs and PVs store their size, as in `spec.resources.requests.storage`.
const STORAGE_RESOURCE: &str = "storage";
/// The PVC annotation that tells the kubelet that the volume needs no expansion on the node.
const NODE_EXPANSION_NOT_REQUIRED_ANNOTATION: &str =
    "volume.kubernetes.io/node-expansion-not-required";

const RESIZING_CONDITION: &str = "Resizing";
const RESIZE_ERROR_CONDITION: &str = "ControllerResizeError";
const FILESYSTEM_PENDING_CONDITION: &str = "FileSystemResizePending";
/// The message of the PVC condition `FileSystemResizePending`. The upstream external-resizer uses
/// the same text.
///
/// The text mentions restarting a pod, but the kubelet also expands the volumes of running pods.
const FILESYSTEM_PENDING_MESSAGE: &str =
    "Waiting for user to (re-)start a pod to finish file system resize of volume on node.";
/// The types of all PVC conditions that belong to an expansion. The resizer writes the first three,
/// and the kubelet writes the last.
const EXPANSION_CONDITIONS: [&str; 4] =
    [RESIZING_CONDITION, RESIZE_ERROR_CONDITION, FILESYSTEM_PENDING_CONDITION, "NodeResizeError"];

/// The stage of an expansion that is written into the status of the PVC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExpansionProgress<'a> {
    Begun,
    /// The expansion has failed with this message, but a retry might succeed.
    Failed(&'a str),
    /// The expansion has failed with this message, and a retry cannot succeed until, for example,
    /// the user requests a smaller size or space is freed.
    Infeasible(&'a str),
    /// The kubelet has to finish the expansion on the node.
    NodePending,
    Finished,
}

/// Returns the size that a PVC requests in its spec.
pub(super) fn requested_size(pvc: &PersistentVolumeClaim) -> Option<&Quantity> {
    pvc.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?.get(STORAGE_RESOURCE)
}

/// Returns the size that a PVC's volume really has, from `status.capacity`.
pub(super) fn actual_size(pvc: &PersistentVolumeClaim) -> Option<&Quantity> {
    pvc.status.as_ref()?.capacity.as_ref()?.get(STORAGE_RESOURCE)
}

/// Returns the target size of a PVC's latest expansion, from `status.allocatedResources`.
fn allocated_size(pvc: &PersistentVolumeClaim) -> Option<&Quantity> {
    pvc.status.as_ref()?.allocated_resources.as_ref()?.get(STORAGE_RESOURCE)
}

/// Returns what a PVC alone shows about the resizer's work. Returns `None` if the PVC has its
/// requested size, and nothing in its status can be outdated.
pub(super) fn remaining_work(pvc: &PersistentVolumeClaim, has_recovery: bool) -> Option<PvcWork> {
    actual_size(pvc).and_then(quantity_to_bytes)?;
    let may_have_outdated_fields = if has_recovery {
        is_with_kubelet(pvc) && unfinished_target(pvc).is_none()
    } else {
        has_recovery_fields(pvc) || has_both_progress_conditions(pvc)
    };
    if may_have_outdated_fields || has_obsolete_error(pvc) {
        return Some(PvcWork::Always);
    }
    requests_more(pvc)
        .then(|| pv_bytes_for_kubelet(pvc).map_or(PvcWork::Always, PvcWork::IfPvIsBelow))
}

/// Returns whether a PVC requests more than the size of its volume.
fn requests_more(pvc: &PersistentVolumeClaim) -> bool {
    requested_size(pvc).and_then(quantity_to_bytes) > actual_size(pvc).and_then(quantity_to_bytes)
}

/// Returns whether a PVC shows the resizer's error although it has its requested size, for example
/// because an administrator has expanded the volume by hand.
fn has_obsolete_error(pvc: &PersistentVolumeClaim) -> bool {
    has_condition(pvc, RESIZE_ERROR_CONDITION) && !requests_more(pvc)
}

/// Returns whether a PVC is still `Resizing` while it waits for the kubelet.
fn has_both_progress_conditions(pvc: &PersistentVolumeClaim) -> bool {
    has_condition(pvc, RESIZING_CONDITION) && has_condition(pvc, FILESYSTEM_PENDING_CONDITION)
}

fn has_condition(pvc: &PersistentVolumeClaim, type_: &str) -> bool {
    pvc_conditions::find_true_condition(pvc, type_).is_some()
}

/// Returns the target size of a PVC's latest expansion, unless the volume has reached that size.
fn unfinished_target(pvc: &PersistentVolumeClaim) -> Option<&Quantity> {
    let actual_bytes = actual_size(pvc).and_then(quantity_to_bytes);
    allocated_size(pvc).filter(|size| quantity_to_bytes(size) > actual_bytes)
}

/// Returns the size that the PV must have, so that the kubelet can continue a PVC's expansion.
/// Returns `None` if the PVC does not wait for the kubelet.
fn pv_bytes_for_kubelet(pvc: &PersistentVolumeClaim) -> Option<i64> {
    let requested_bytes = quantity_to_bytes(requested_size(pvc)?)?;
    match resize_status(pvc) {
        Some("NodeResizePending" | "NodeResizeInProgress") => {
            let target_bytes = unfinished_target(pvc).and_then(quantity_to_bytes);
            Some(target_bytes.unwrap_or(requested_bytes).min(requested_bytes))
        }
        Some(_) => None,
        // Without the recovery fields, only the condition shows that the kubelet has to continue.
        None => has_condition(pvc, FILESYSTEM_PENDING_CONDITION).then_some(requested_bytes),
    }
}

/// Returns whether the resize status of a PVC says that it is the kubelet's turn.
fn is_with_kubelet(pvc: &PersistentVolumeClaim) -> bool {
    resize_status(pvc).is_some_and(|status| status.starts_with("NodeResize"))
}

fn has_recovery_fields(pvc: &PersistentVolumeClaim) -> bool {
    allocated_size(pvc).is_some() || resize_status(pvc).is_some()
}

/// Returns the size in the spec of a PV.
pub(super) fn pv_capacity(pv: &PersistentVolume) -> Option<&Quantity> {
    pv.spec.as_ref()?.capacity.as_ref()?.get(STORAGE_RESOURCE)
}

/// Returns whether a PVC's actual size has reached the size of its PV, which means that the kubelet
/// has finished the expansion.
pub(super) fn has_reached_pv_capacity(pvc: &PersistentVolumeClaim, pv: &PersistentVolume) -> bool {
    actual_size(pvc).and_then(quantity_to_bytes) >= pv_capacity(pv).and_then(quantity_to_bytes)
}

/// Returns the state of a PVC's expansion from `status.allocatedResourceStatuses`, such as
/// `NodeResizePending`.
fn resize_status(pvc: &PersistentVolumeClaim) -> Option<&str> {
    Some(pvc.status.as_ref()?.allocated_resource_statuses.as_ref()?.get(STORAGE_RESOURCE)?)
}

/// Returns whether `size` is the target size of a PVC's latest expansion.
fn is_allocated_size(pvc: &PersistentVolumeClaim, size: &Quantity) -> bool {
    allocated_size(pvc).and_then(quantity_to_bytes) == quantity_to_bytes(size)
}

/// Returns whether the kubelet has marked the expansion of a PVC to `size` as infeasible.
pub(super) fn is_refused_by_node(pvc: &PersistentVolumeClaim, size: &Quantity) -> bool {
    resize_status(pvc) == Some("NodeResizeInfeasible") && is_allocated_size(pvc, size)
}

/// Returns whether a pod in the PVC's namespace uses the PVC, has a node, and has not terminated.
pub(super) fn is_used_by_pod(pvc: &PersistentVolumeClaim, pod: &DynamicObject) -> bool {
    let spec = &pod.data["spec"];
    let phase = &pod.data["status"]["phase"];
    let refers_to_pvc = |volume: &Value| {
        let ephemeral_pvc_name =
            format!("{}-{}", pod.name_any(), volume["name"].as_str().unwrap_or_default());
        volume["persistentVolumeClaim"]["claimName"] == pvc.name_any()
            || (volume["ephemeral"].is_object() && ephemeral_pvc_name == pvc.name_any())
    };
    spec["nodeName"].is_string()
        && phase != "Succeeded"
        && phase != "Failed"
        && spec["volumes"].as_array().is_some_and(|volumes| volumes.iter().any(refers_to_pvc))
}

/// Returns the size to which a PVC's volume has to be expanded now, or None if the resizer has
/// nothing to do.
///
/// This is usually the size that the PVC requests. But if an earlier expansion has to be finished
/// first, the result is the target size of that expansion. `has_controller_expansion` says whether
/// the driver supports ControllerExpandVolume.
pub(super) fn next_target_size<'a>(
    pvc: &'a PersistentVolumeClaim,
    pv: &PersistentVolume,
    has_controller_expansion: bool,
) -> Option<&'a Quantity> {
    if pvc.status.as_ref()?.phase.as_deref() != Some("Bound") {
        return None;
    }
    let requested = requested_size(pvc)?;
    let requested_bytes = quantity_to_bytes(requested)?;
    let actual_bytes = quantity_to_bytes(actual_size(pvc)?)?;
    if requested_bytes <= actual_bytes {
        return None;
    }
    let pv_bytes = quantity_to_bytes(pv_capacity(pv)?)?;
    let is_pv_large_enough = pv_bytes >= requested_bytes;
    // A target that the volume has reached must not be repeated, or the PVC would never grow.
    let last_target = unfinished_target(pvc).unwrap_or(requested);
    let status = resize_status(pvc);

    if pv_bytes_for_kubelet(pvc).is_some_and(|needed_bytes| pv_bytes >= needed_bytes) {
        return None;
    }
    if matches!(status, Some("NodeResizePending" | "NodeResizeInProgress")) {
        return Some(last_target);
    }
    if !has_controller_expansion {
        return Some(requested);
    }
    let driver_may_have_begun = (status == Some("ControllerResizeInProgress")
        || is_pv_large_enough)
        && !has_condition(pvc, RESIZE_ERROR_CONDITION);
    let must_finish_last_target = status == Some("NodeResizeInfeasible") || driver_may_have_begun;
    Some(if must_finish_last_target { last_target } else { requested })
}

/// Builds the merge patch that removes obsolete conditions and outdated recovery fields from a
/// PVC's status, or returns `None` if the PVC has neither.
///
/// If `has_recovery` is false, both fields are outdated, because nothing updates them. Otherwise,
/// the resize status is outdated if an old kubelet has finished the expansion without clearing it.
pub(super) fn outdated_status_patch(
    pvc: &PersistentVolumeClaim,
    pv: &PersistentVolume,
    has_recovery: bool,
) -> Option<Value> {
    let mut patch = json!({
        "metadata": {"resourceVersion": pvc.metadata.resource_version},
        "status": {"allocatedResourceStatuses": {STORAGE_RESOURCE: null}},
    });
    let has_obsolete_condition =
        has_obsolete_error(pvc) || (!has_recovery && has_both_progress_conditions(pvc));
    if has_obsolete_condition {
        let types = [RESIZING_CONDITION, RESIZE_ERROR_CONDITION];
        patch["status"]["conditions"] = json!(pvc_conditions::replace_conditions(pvc, &types, []));
    }
    if !has_recovery {
        patch["status"]["allocatedResources"] = json!({STORAGE_RESOURCE: null});
        return (has_obsolete_condition || has_recovery_fields(pvc)).then_some(patch);
    }
    let is_finished = unfinished_target(pvc).is_none() && has_reached_pv_capacity(pvc, pv);
    (has_obsolete_condition || (is_with_kubelet(pvc) && is_finished)).then_some(patch)
}

/// Builds the merge patch that writes the progress of an expansion into a PVC's status. The patch
/// has the recovery fields, an error and the annotation for the kubelet only if
/// `has_recovery` is true.
///
/// The patch contains the PVC's resource version, so it fails if the PVC has changed since.
pub(super) fn expansion_patch(
    pvc: &PersistentVolumeClaim,
    size: &Quantity,
    progress: ExpansionProgress<'_>,
    has_recovery: bool,
) -> Value {
    let condition = |type_, message| PvcCondition { type_, reason: None, message };
    let resizing = || condition(RESIZING_CONDITION, None);
    let (new_resize_status, mut new_conditions) = match progress {
        ExpansionProgress::Begun => (Some("ControllerResizeInProgress"), vec![resizing()]),
        ExpansionProgress::Failed(reason) => (
            Some("ControllerResizeInProgress"),
            vec![resizing(), condition(RESIZE_ERROR_CONDITION, Some(reason))],
        ),
        ExpansionProgress::Infeasible(reason) => (
            Some("ControllerResizeInfeasible"),
            vec![resizing(), condition(RESIZE_ERROR_CONDITION, Some(reason))],
        ),
        ExpansionProgress::NodePending => {
            let pending = condition(FILESYSTEM_PENDING_CONDITION, Some(FILESYSTEM_PENDING_MESSAGE));
            (Some("NodeResizePending"), vec![resizing(), pending])
        }
        ExpansionProgress::Finished => (None, vec![]),
    };
    if !has_recovery {
        // Some operators start the pod that finishes an expansion only after `Resizing` is gone.
        let is_pending = progress == ExpansionProgress::NodePending;
        let only_type = if is_pending { FILESYSTEM_PENDING_CONDITION } else { RESIZING_CONDITION };
        new_conditions.retain(|condition| condition.type_ == only_type);
    }
    let is_finished = progress == ExpansionProgress::Finished;
    let skips_node = is_finished && has_recovery;
    // The driver may have rounded the size up, but quotas have to count the requested size.
    let new_allocated_size = match progress {
        ExpansionProgress::NodePending | ExpansionProgress::Finished => {
            allocated_size(pvc).unwrap_or(size)
        }
        _ => size,
    };
    // The kubelet's error condition stays valid as long as the target size is the same.
    let keeps_node_error = is_allocated_size(pvc, new_allocated_size) && !is_finished;
    let replaced_types =
        if keeps_node_error { &EXPANSION_CONDITIONS[..3] } else { &EXPANSION_CONDITIONS };
    let conditions = pvc_conditions::replace_conditions(pvc, replaced_types, new_conditions);
    let mut patch = json!({
        "metadata": {
            "resourceVersion": pvc.metadata.resource_version,
            "annotations": {NODE_EXPANSION_NOT_REQUIRED_ANNOTATION: skips_node.then_some("true")},
        },
        "status": {"conditions": conditions},
    });
    if has_recovery {
        patch["status"]["allocatedResources"] = json!({STORAGE_RESOURCE: new_allocated_size});
        patch["status"]["allocatedResourceStatuses"] = json!({STORAGE_RESOURCE: new_resize_status});
    }
    if is_finished {
        patch["status"]["capacity"] = json!({STORAGE_RESOURCE: size});
    }
    patch
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::*;

    /// Builds a bound PVC from its requested size, its actual size, its `allocatedResources` and
    /// its `allocatedResourceStatuses`. If `allocated` or `resize_status` is an empty string, that
    /// field is not set.
    fn bound_pvc(
        requested: &str,
        actual: &str,
        allocated: &str,
        resize_status: &str,
    ) -> PersistentVolumeClaim {
        let mut status = json!({"phase": "Bound", "capacity": {"storage": actual}});
        if !allocated.is_empty() {
            status["allocatedResources"] = json!({"storage": allocated});
        }
        if !resize_status.is_empty() {
            status["allocatedResourceStatuses"] = json!({"storage": resize_status});
        }
        let pvc = json!({
            "metadata": {"resourceVersion": "7"},
            "spec": {"resources": {"requests": {"storage": requested}}},
            "status": status,
        });
        from_value(pvc).unwrap()
    }

    fn pv_with_capacity(size: &str) -> PersistentVolume {
        from_value(json!({"metadata": {}, "spec": {"capacity": {"storage": size}}})).unwrap()
    }

    /// The first ten rows of this test's table come from a test in the upstream external-resizer.
    #[test]
    fn the_resizer_chooses_the_size_to_expand_to_from_the_sizes_and_the_resize_status_of_the_pvc() {
        let final_error = "ControllerResizeInProgress with an error";
        for (
            requested,
            actual,
            allocated,
            resize_status,
            pv_size,
            with_controller_expansion,
            with_node_expansion,
        ) in [
            ("2G", "1G", "", "", "1Gi", "2G", "2G"),
            ("1G", "1G", "", "", "1Gi", "", ""),
            ("5G", "3G", "10G", "ControllerResizeInfeasible", "3Gi", "5G", "5G"),
            ("5G", "3G", "10G", final_error, "3Gi", "5G", "5G"),
            ("5G", "3G", "10G", "ControllerResizeInProgress", "3Gi", "10G", "5G"),
            ("5G", "3G", "10G", "NodeResizeInfeasible", "10Gi", "10G", "5G"),
            ("1G", "1G", "1G", "NodeResizePending", "1Gi", "", ""),
            ("2G", "1G", "2G", "NodeResizeInfeasible", "2Gi", "2G", "2G"),
            ("10G", "1G", "3G", "NodeResizePending", "3Gi", "", ""),
            ("10G", "1G", "3G", "NodeResizeInProgress", "3Gi", "", ""),
            // The resizer has restarted after the PV got its new size.
            ("2G", "1G", "2G", "ControllerResizeInProgress", "2G", "2G", "2G"),
            ("2G", "1G", "3G", "ControllerResizeInProgress", "3G", "3G", "2G"),
            ("2G", "1G", "3G", "NodeResizePending", "3G", "", ""),
            // The driver has rounded the last size up, and the user now requests that size.
            ("10Gi", "10G", "10G", "", "10Gi", "10Gi", "10Gi"),
            // The PV was edited to a size that the driver cannot provide.
            ("5G", "3G", "10G", final_error, "10G", "5G", "5G"),
            // The user has lowered the request to the current size.
            ("1G", "1G", "3G", "ControllerResizeInfeasible", "1G", "", ""),
        ] {
            let has_error = resize_status == final_error;
            let mut pvc =
                bound_pvc(requested, actual, allocated, resize_status.split(' ').next().unwrap());
            if has_error {
                let error = json!([{"type": "ControllerResizeError", "status": "True"}]);
                pvc.status.as_mut().unwrap().conditions = from_value(error).unwrap();
            }
            for (has_controller_expansion, expected) in
                [(true, with_controller_expansion), (false, with_node_expansion)]
            {
                let size =
                    next_target_size(&pvc, &pv_with_capacity(pv_size), has_controller_expansion);
                let size = size.map_or("", |size| &*size.0);
                assert_eq!(
                    size, expected,
                    "{requested} {actual} {allocated} {resize_status} {has_controller_expansion}"
                );
            }
        }
    }

    #[test]
    fn a_resize_status_is_outdated_only_if_the_kubelet_has_finished_the_expansion() {
        for (actual, allocated, resize_status, pv_size, is_outdated) in [
            ("2G", "2G", "NodeResizePending", "2G", true),
            ("2G", "2G", "NodeResizeInProgress", "2G", true),
            // The driver has rounded the size up.
            ("2Gi", "2G", "NodeResizePending", "2Gi", true),
            ("2G", "2G", "", "2G", false),
            ("1G", "2G", "NodeResizePending", "2G", false),
            // The PV was restored with its old size.
            ("1G", "2G", "NodeResizePending", "1G", false),
            ("1G", "2G", "ControllerResizeInProgress", "1G", false),
        ] {
            let pvc = bound_pvc("3G", actual, allocated, resize_status);
            let patch = outdated_status_patch(&pvc, &pv_with_capacity(pv_size), true);
            assert_eq!(patch.is_some(), is_outdated, "{actual} {resize_status} {pv_size}");
        }
    }

    #[test]
    fn a_pvc_needs_work_only_if_it_requests_more_or_its_recovery_fields_may_be_outdated() {
        for (requested, actual, allocated, resize_status, with_recovery, without_recovery) in [
            ("1Gi", "1Gi", "", "", false, false),
            ("2Gi", "1Gi", "", "", true, true),
            ("2Gi", "2Gi", "2Gi", "", false, true),
            ("2Gi", "2Gi", "2Gi", "NodeResizePending", true, true),
            // The PVC is not bound.
            ("1Gi", "", "", "", false, false),
        ] {
            let pvc = bound_pvc(requested, actual, allocated, resize_status);
            assert_eq!(remaining_work(&pvc, true).is_some(), with_recovery, "{pvc:?}");
            assert_eq!(remaining_work(&pvc, false).is_some(), without_recovery, "{pvc:?}");
        }
    }

    #[test]
    fn the_resizer_does_not_repeat_an_expansion_if_the_pvc_condition_is_file_system_resize_pending()
    {
        let mut pvc = bound_pvc("2G", "1G", "", "");
        let pending = json!([{"type": "FileSystemResizePending", "status": "True"}]);
        pvc.status.as_mut().unwrap().conditions = from_value(pending).unwrap();
        assert_eq!(next_target_size(&pvc, &pv_with_capacity("2G"), false), None);
        assert!(next_target_size(&pvc, &pv_with_capacity("1G"), false).is_some());
    }

    #[test]
    fn the_resizer_clears_a_pvcs_node_resize_error_condition_only_when_it_tries_a_different_size() {
        let mut pvc = bound_pvc("2Gi", "1Gi", "2Gi", "NodeResizeInfeasible");
        let error = json!([{"type": "NodeResizeError", "status": "True"}]);
        pvc.status.as_mut().unwrap().conditions = from_value(error).unwrap();
        for (size, keeps_error) in [("2048Mi", true), ("1500Mi", false)] {
            let size = Quantity(size.to_owned());
            assert_eq!(is_refused_by_node(&pvc, &size), keeps_error);
            // The result of a call keeps the allocated size, even if the driver has rounded it.
            for (progress, keeps_error) in
                [(ExpansionProgress::Begun, keeps_error), (ExpansionProgress::NodePending, true)]
            {
                assert_eq!(
                    expansion_patch(&pvc, &size, progress, true)
                        .to_string()
                        .contains("NodeResizeError"),
                    keeps_error
                );
            }
        }
    }

    #[test]
    fn each_stage_of_an_expansion_updates_the_pvc_status_and_keeps_unrelated_pvc_conditions() {
        let time = "2026-01-02T03:04:05Z";
        let old_conditions = json!([
            {"type": "ModifyingVolume", "status": "True"},
            {"type": "Resizing", "status": "True", "lastTransitionTime": time},
            {"type": "NodeResizeError", "status": "True", "message": "no"},
        ]);
        let mut pvc = bound_pvc("400Mi", "300Mi", "", "");
        pvc.status.as_mut().unwrap().conditions = from_value(old_conditions).unwrap();
        let size = Quantity("400Mi".to_owned());
        for (progress, resize_status, conditions) in [
            (ExpansionProgress::Begun, json!("ControllerResizeInProgress"), "Resizing"),
            (
                ExpansionProgress::Failed("disk is broken"),
                json!("ControllerResizeInProgress"),
                "Resizing, ControllerResizeError disk is broken",
            ),
            (
                ExpansionProgress::Infeasible("disk is full"),
                json!("ControllerResizeInfeasible"),
                "Resizing, ControllerResizeError disk is full",
            ),
            (
                ExpansionProgress::NodePending,
                json!("NodeResizePending"),
                &format!("Resizing, FileSystemResizePending {FILESYSTEM_PENDING_MESSAGE}"),
            ),
            (ExpansionProgress::Finished, Value::Null, ""),
        ] {
            let mut patch = expansion_patch(&pvc, &size, progress, true);
            let Value::Array(written) = patch["status"]["conditions"].take() else { panic!() };
            assert_eq!(written[0]["type"], "ModifyingVolume");
            let written: Vec<_> = written[1..]
                .iter()
                .map(|condition| {
                    assert_eq!(
                        condition["lastTransitionTime"] == time,
                        condition["type"] == "Resizing"
                    );
                    let text = format!("{} {}", condition["type"], condition["message"]);
                    text.replace('"', "").replace(" null", "")
                })
                .collect();
            assert_eq!(written.join(", "), conditions);
            let is_finished = progress == ExpansionProgress::Finished;
            let mut expected = json!({
                "metadata": {
                    "resourceVersion": "7",
                    "annotations": {
                        "volume.kubernetes.io/node-expansion-not-required":
                            is_finished.then_some("true"),
                    },
                },
                "status": {
                    "conditions": null,
                    "allocatedResources": {"storage": "400Mi"},
                    "allocatedResourceStatuses": {"storage": resize_status},
                },
            });
            if is_finished {
                expected["status"]["capacity"] = json!({"storage": "400Mi"});
            }
            assert_eq!(patch, expected);
        }
    }
}
