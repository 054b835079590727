//! Reads the state of an expansion from a PVC, and builds the patches that update the PVC's status.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::ResourceExt;
use kube::api::DynamicObject;
use serde_json::{Value, json};

use crate::api::pvc_conditions::{self, PvcCondition};
use crate::api::quantity::quantity_to_bytes;

/// The PV annotation that holds the old size while the kubelet has not expanded the volume yet.
pub(super) const PRE_RESIZE_CAPACITY_ANNOTATION: &str =
    "volume.alpha.kubernetes.io/pre-resize-capacity";
/// The key of the volume size in the resource maps of PVCs and PVs.
const STORAGE_RESOURCE: &str = "storage";
/// The PVC annotation that tells the kubelet that the volume needs no expansion on the node.
const NODE_EXPANSION_NOT_REQUIRED_ANNOTATION: &str =
    "volume.kubernetes.io/node-expansion-not-required";

const RESIZING_CONDITION: &str = "Resizing";
const RESIZE_ERROR_CONDITION: &str = "ControllerResizeError";
const FILESYSTEM_PENDING_CONDITION: &str = "FileSystemResizePending";
/// The message of the condition `FileSystemResizePending`, in the same words as external-resizer's.
///
/// Despite this text, the kubelet also expands the volumes of running pods.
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
    /// The expansion has failed with this message, but a retry may succeed.
    Failed(&'a str),
    /// The expansion has failed with this message, and cannot succeed unless something changes.
    Infeasible(&'a str),
    /// The kubelet has to finish the expansion on the node.
    NodePending,
    Finished,
}

/// Returns the size that a PVC requests in its spec.
pub(super) fn requested_size(claim: &PersistentVolumeClaim) -> Option<&Quantity> {
    claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?.get(STORAGE_RESOURCE)
}

/// Returns the size that a PVC's volume really has, from `status.capacity`.
pub(super) fn actual_size(claim: &PersistentVolumeClaim) -> Option<&Quantity> {
    claim.status.as_ref()?.capacity.as_ref()?.get(STORAGE_RESOURCE)
}

/// Returns the target size of a PVC's latest expansion, from `status.allocatedResources`.
fn allocated_size(claim: &PersistentVolumeClaim) -> Option<&Quantity> {
    claim.status.as_ref()?.allocated_resources.as_ref()?.get(STORAGE_RESOURCE)
}

/// Returns whether the resizer can ignore a PVC, because the PVC has no volume yet or has never
/// requested more than its actual size.
pub(super) fn needs_no_expansion(claim: &PersistentVolumeClaim) -> bool {
    let Some(actual) = actual_size(claim).and_then(quantity_to_bytes) else { return true };
    requested_size(claim).and_then(quantity_to_bytes) <= Some(actual)
        && allocated_size(claim).is_none()
}

/// Returns the size in the spec of a PV.
pub(super) fn pv_capacity(volume: &PersistentVolume) -> Option<&Quantity> {
    volume.spec.as_ref()?.capacity.as_ref()?.get(STORAGE_RESOURCE)
}

/// Returns whether a PVC's actual size has reached the size of its PV, which means that the kubelet
/// has finished the expansion.
pub(super) fn has_reached_pv_capacity(
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
) -> bool {
    actual_size(claim).and_then(quantity_to_bytes)
        >= pv_capacity(volume).and_then(quantity_to_bytes)
}

/// Returns the state of a PVC's expansion from `status.allocatedResourceStatuses`, such as
/// `NodeResizePending`.
fn resize_status(claim: &PersistentVolumeClaim) -> Option<&str> {
    Some(claim.status.as_ref()?.allocated_resource_statuses.as_ref()?.get(STORAGE_RESOURCE)?)
}

/// Returns whether `size` is the target size of a PVC's latest expansion.
fn is_allocated_size(claim: &PersistentVolumeClaim, size: &Quantity) -> bool {
    allocated_size(claim).and_then(quantity_to_bytes) == quantity_to_bytes(size)
}

/// Returns whether the kubelet has marked the expansion of a PVC to `size` as infeasible.
pub(super) fn is_refused_by_node(claim: &PersistentVolumeClaim, size: &Quantity) -> bool {
    resize_status(claim) == Some("NodeResizeInfeasible") && is_allocated_size(claim, size)
}

/// Returns whether a pod in the PVC's namespace uses the PVC, has a node, and has not terminated.
pub(super) fn is_used_by_pod(claim: &PersistentVolumeClaim, pod: &DynamicObject) -> bool {
    let (spec, phase) = (&pod.data["spec"], &pod.data["status"]["phase"]);
    let is_claim = |volume: &Value| {
        let generated =
            format!("{}-{}", pod.name_any(), volume["name"].as_str().unwrap_or_default());
        volume["persistentVolumeClaim"]["claimName"] == claim.name_any()
            || (volume["ephemeral"].is_object() && generated == claim.name_any())
    };
    spec["nodeName"].is_string()
        && phase != "Succeeded"
        && phase != "Failed"
        && spec["volumes"].as_array().is_some_and(|volumes| volumes.iter().any(is_claim))
}

/// Returns the size to which a PVC's volume has to be expanded now.
///
/// Returns None if the volume is large enough, or if the kubelet is working on the expansion.
///
/// A driver with ControllerExpandVolume may still be working on an earlier size, which has to be
/// finished first. With other drivers, nothing begins before the PV has its new size.
pub(super) fn next_target_size<'a>(
    claim: &'a PersistentVolumeClaim,
    volume: &PersistentVolume,
    expands_itself: bool,
) -> Option<&'a Quantity> {
    let status = claim.status.as_ref()?;
    let asked = requested_size(claim)?;
    if status.phase.as_deref() != Some("Bound")
        || quantity_to_bytes(asked)? <= quantity_to_bytes(actual_size(claim)?)?
    {
        return None;
    }
    let promised = quantity_to_bytes(pv_capacity(volume)?)?;
    let is_promised = promised >= quantity_to_bytes(asked)?;
    let begun = allocated_size(claim).unwrap_or(asked);
    let has = |condition| pvc_conditions::find_true_condition(claim, condition).is_some();
    let size = match resize_status(claim) {
        Some("NodeResizePending" | "NodeResizeInProgress") => {
            return Some(begun)
                .filter(|size| !is_promised && quantity_to_bytes(size) > Some(promised));
        }
        // API servers before 1.32 do not store the state.
        None if is_promised && has(FILESYSTEM_PENDING_CONDITION) => return None,
        _ if !expands_itself => asked,
        Some("NodeResizeInfeasible") => begun,
        Some("ControllerResizeInProgress") if !has(RESIZE_ERROR_CONDITION) => begun,
        _ if is_promised => begun,
        _ => asked,
    };
    Some(size)
}

/// Builds the merge patch that writes the progress of an expansion into a PVC's status.
///
/// The patch contains the PVC's resource version, so it fails if the PVC has changed since.
pub(super) fn expansion_patch(
    claim: &PersistentVolumeClaim,
    size: &Quantity,
    progress: ExpansionProgress<'_>,
) -> Value {
    let condition = |type_, message| PvcCondition { type_, reason: None, message };
    let resizing = || condition(RESIZING_CONDITION, None);
    let (state, new) = match progress {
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
    let is_finished = progress == ExpansionProgress::Finished;
    // The driver may have rounded the size up. Quotas count the size that was requested.
    let requested = match progress {
        ExpansionProgress::NodePending | ExpansionProgress::Finished => {
            allocated_size(claim).unwrap_or(size)
        }
        _ => size,
    };
    // The kubelet's error holds as long as the size is the same.
    let replaced = if is_allocated_size(claim, requested) && !is_finished {
        &EXPANSION_CONDITIONS[..3]
    } else {
        &EXPANSION_CONDITIONS
    };
    let conditions = pvc_conditions::replace_conditions(claim, replaced, new);
    let mut patch = json!({
        "metadata": {
            "resourceVersion": claim.metadata.resource_version,
            "annotations": {NODE_EXPANSION_NOT_REQUIRED_ANNOTATION: is_finished.then_some("true")},
        },
        "status": {
            "conditions": conditions,
            "allocatedResources": {STORAGE_RESOURCE: requested},
            "allocatedResourceStatuses": {STORAGE_RESOURCE: state},
        },
    });
    if is_finished {
        patch["status"]["capacity"] = json!({STORAGE_RESOURCE: size});
    }
    patch
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::*;

    /// Builds a bound PVC with the given sizes and resize status. An empty `allocated` or
    /// `resize_status` is left out.
    fn bound_pvc(asked: &str, actual: &str, allocated: &str, state: &str) -> PersistentVolumeClaim {
        let mut status = json!({"phase": "Bound", "capacity": {"storage": actual}});
        if !allocated.is_empty() {
            status["allocatedResources"] = json!({"storage": allocated});
        }
        if !state.is_empty() {
            status["allocatedResourceStatuses"] = json!({"storage": state});
        }
        let claim = json!({
            "metadata": {"resourceVersion": "7"},
            "spec": {"resources": {"requests": {"storage": asked}}},
            "status": status,
        });
        from_value(claim).unwrap()
    }

    fn pv_with_capacity(size: &str) -> PersistentVolume {
        from_value(json!({"metadata": {}, "spec": {"capacity": {"storage": size}}})).unwrap()
    }

    /// The first ten cases come from a test in external-resizer.
    #[test]
    fn the_next_target_size_depends_on_the_sizes_and_the_resize_status_of_the_pvc() {
        let final_error = "ControllerResizeInProgress with an error";
        for (asked, actual, allocated, state, promised, by_driver, by_node) in [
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
            // Our own: a restart after the PersistentVolume has grown
            ("2G", "1G", "2G", "ControllerResizeInProgress", "2G", "2G", "2G"),
            ("2G", "1G", "3G", "ControllerResizeInProgress", "3G", "3G", "2G"),
            ("2G", "1G", "3G", "NodeResizePending", "3G", "", ""),
            // A size that is no longer asked for
            ("1G", "1G", "3G", "ControllerResizeInfeasible", "1G", "", ""),
        ] {
            let has_error = state == final_error;
            let mut claim = bound_pvc(asked, actual, allocated, state.split(' ').next().unwrap());
            if has_error {
                let error = json!([{"type": "ControllerResizeError", "status": "True"}]);
                claim.status.as_mut().unwrap().conditions = from_value(error).unwrap();
            }
            for (expands_itself, expected) in [(true, by_driver), (false, by_node)] {
                let size = next_target_size(&claim, &pv_with_capacity(promised), expands_itself);
                let size = size.map_or("", |size| &*size.0);
                assert_eq!(size, expected, "{asked} {actual} {allocated} {state} {expands_itself}");
            }
        }
    }

    #[test]
    fn only_a_pvc_that_is_unbound_or_was_never_resized_needs_no_expansion() {
        assert!(needs_no_expansion(&bound_pvc("1Gi", "1Gi", "", "")));
        assert!(!needs_no_expansion(&bound_pvc("2Gi", "1Gi", "", "")));
        // The kubelet has expanded it, but its PersistentVolume may still say the old size.
        assert!(!needs_no_expansion(&bound_pvc("2Gi", "2Gi", "2Gi", "")));
        let mut pending = bound_pvc("1Gi", "", "", "");
        pending.status.as_mut().unwrap().capacity = None;
        assert!(needs_no_expansion(&pending));
    }

    #[test]
    fn without_a_resize_status_the_pending_condition_prevents_a_second_expansion() {
        let mut claim = bound_pvc("2G", "1G", "", "");
        let pending = json!([{"type": "FileSystemResizePending", "status": "True"}]);
        claim.status.as_mut().unwrap().conditions = from_value(pending).unwrap();
        assert_eq!(next_target_size(&claim, &pv_with_capacity("2G"), false), None);
        assert!(next_target_size(&claim, &pv_with_capacity("1G"), false).is_some());
    }

    #[test]
    fn the_kubelets_resize_error_is_kept_until_the_target_size_changes() {
        let mut claim = bound_pvc("2Gi", "1Gi", "2Gi", "NodeResizeInfeasible");
        let error = json!([{"type": "NodeResizeError", "status": "True"}]);
        claim.status.as_mut().unwrap().conditions = from_value(error).unwrap();
        for (size, stays) in [("2048Mi", true), ("1500Mi", false)] {
            let size = Quantity(size.to_owned());
            assert_eq!(is_refused_by_node(&claim, &size), stays);
            // The result of a call belongs to the allocated size, also if the driver has rounded it.
            for (progress, stays) in
                [(ExpansionProgress::Begun, stays), (ExpansionProgress::NodePending, true)]
            {
                assert_eq!(
                    expansion_patch(&claim, &size, progress)
                        .to_string()
                        .contains("NodeResizeError"),
                    stays
                );
            }
        }
    }

    #[test]
    fn each_expansion_progress_writes_its_resize_status_and_keeps_unrelated_conditions() {
        let time = "2026-01-02T03:04:05Z";
        let old = json!([
            {"type": "ModifyingVolume", "status": "True"},
            {"type": "Resizing", "status": "True", "lastTransitionTime": time},
            {"type": "NodeResizeError", "status": "True", "message": "no"},
        ]);
        let mut claim = bound_pvc("400Mi", "300Mi", "", "");
        claim.status.as_mut().unwrap().conditions = from_value(old).unwrap();
        let size = Quantity("400Mi".to_owned());
        for (progress, state, conditions) in [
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
            let mut patch = expansion_patch(&claim, &size, progress);
            let Value::Array(written) = patch["status"]["conditions"].take() else { panic!() };
            assert_eq!(written[0]["type"], "ModifyingVolume");
            let written: Vec<_> = written[1..]
                .iter()
                .map(|it| {
                    assert_eq!(it["lastTransitionTime"] == time, it["type"] == "Resizing");
                    let text = format!("{} {}", it["type"], it["message"]);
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
                    "allocatedResourceStatuses": {"storage": state},
                },
            });
            if is_finished {
                expected["status"]["capacity"] = json!({"storage": "400Mi"});
            }
            assert_eq!(patch, expected);
        }
    }
}
