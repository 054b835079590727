//! Reads the state of a modification from a PVC, and builds the patches that update its status.
//!
//! A "modification" is the change of a volume to another VolumeAttributesClass.

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimCondition};
use serde_json::{Value, json};
use tonic::{Code, Status};

use crate::api::pvc_conditions::{self, PvcCondition};
use crate::runtime::driver_client::UNKNOWN_OUTCOME_CODES;

const MODIFYING_CONDITION: &str = "ModifyingVolume";
const MODIFY_ERROR_CONDITION: &str = "ModifyVolumeError";
/// The types of the PVC conditions that describe a change of the VolumeAttributesClass.
const MODIFICATION_CONDITIONS: [&str; 2] = [MODIFYING_CONDITION, MODIFY_ERROR_CONDITION];
/// The value of a PVC's `modifyVolumeStatus.status` while ControllerModifyVolume runs or is
/// retried.
const IN_PROGRESS_STATUS: &str = "InProgress";

/// The next action that the resizer has to take for the VolumeAttributesClass of a PVC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ModificationStep<'a> {
    Nothing,
    /// Give up a failed change of the VolumeAttributesClass, because the PVC no longer names any
    /// class.
    Cancel,
    /// Apply the named VolumeAttributesClass to the volume.
    Change(&'a str),
}

/// The stage of a VolumeAttributesClass change, which is written into the status of the PVC.
#[derive(Clone, Copy, Debug)]
pub(super) enum ModificationProgress<'a> {
    /// The VolumeAttributesClass cannot be used yet, for example because it does not exist.
    Pending,
    Begun,
    /// ControllerModifyVolume has returned this error.
    Failed(&'a Status),
    Cancelled,
    Finished,
}

/// Decides whether the volume of a PVC has to be modified, and to which VolumeAttributesClass.
pub(super) fn next_step(pvc: &PersistentVolumeClaim) -> ModificationStep<'_> {
    let Some(spec) = &pvc.spec else { return ModificationStep::Nothing };
    let Some(status) = &pvc.status else { return ModificationStep::Nothing };
    let requested_class = spec.volume_attributes_class_name.as_deref().unwrap_or_default();
    let current_class = status.current_volume_attributes_class_name.as_deref().unwrap_or_default();
    let Some(modification) = &status.modify_volume_status else {
        let is_bound = status.phase.as_deref() == Some("Bound");
        if is_bound && !requested_class.is_empty() && requested_class != current_class {
            return ModificationStep::Change(requested_class);
        }
        return ModificationStep::Nothing;
    };
    // Until the driver has certainly failed, the volume may be partly modified. The running
    // modification is therefore finished first, unless it has failed and the user names a class.
    let target_class =
        modification.target_volume_attributes_class_name.as_deref().unwrap_or_default();
    let is_in_progress = modification.status == IN_PROGRESS_STATUS && !target_class.is_empty();
    if is_in_progress && (requested_class.is_empty() || !has_final_error(pvc)) {
        ModificationStep::Change(target_class)
    } else if !requested_class.is_empty() {
        ModificationStep::Change(requested_class)
    } else if MODIFICATION_CONDITIONS
        .iter()
        .any(|type_| pvc_conditions::find_true_condition(pvc, type_).is_some())
    {
        ModificationStep::Cancel
    } else {
        ModificationStep::Nothing
    }
}

/// Returns whether a PVC's conditions show that the last ControllerModifyVolume certainly failed.
fn has_final_error(pvc: &PersistentVolumeClaim) -> bool {
    let condition = pvc_conditions::find_true_condition(pvc, MODIFY_ERROR_CONDITION);
    let Some(reason) = condition.and_then(|condition| condition.reason.as_deref()) else {
        return false;
    };
    UNKNOWN_OUTCOME_CODES.iter().all(|code| go_code_name(*code) != reason)
}

/// Builds the merge patch that writes the progress of a VolumeAttributesClass change into a PVC's
/// status.
///
/// The patch contains the PVC's resource version, so it fails if the PVC has changed since.
pub(super) fn modification_patch(
    pvc: &PersistentVolumeClaim,
    class_name: &str,
    progress: ModificationProgress<'_>,
) -> Value {
    let modify_volume_status =
        |state| json!({"status": state, "targetVolumeAttributesClassName": class_name});
    let status = match progress {
        ModificationProgress::Pending => json!({"modifyVolumeStatus": {"status": "Pending"}}),
        ModificationProgress::Begun => {
            let message = format!("Modifying volume to {class_name:?} is in progress.");
            json!({
                "modifyVolumeStatus": modify_volume_status(IN_PROGRESS_STATUS),
                "conditions": conditions_while_modifying(pvc, &message, None),
            })
        }
        ModificationProgress::Failed(error) => {
            let outcome = if UNKNOWN_OUTCOME_CODES.contains(&error.code()) {
                "is still in progress."
            } else {
                "failed. Waiting for retry."
            };
            let message = format!("Modifying volume to {class_name:?} {outcome}");
            let is_infeasible = error.code() == Code::InvalidArgument;
            let state = if is_infeasible { "Infeasible" } else { IN_PROGRESS_STATUS };
            json!({
                "modifyVolumeStatus": modify_volume_status(state),
                "conditions": conditions_while_modifying(pvc, &message, Some(error)),
            })
        }
        // As in external-resizer, `modifyVolumeStatus` stays: the volume may be partly modified.
        ModificationProgress::Cancelled => json!({
            "conditions": pvc_conditions::replace_conditions(pvc, &MODIFICATION_CONDITIONS, []),
        }),
        ModificationProgress::Finished => json!({
            "currentVolumeAttributesClassName": class_name,
            "modifyVolumeStatus": null,
            "conditions": pvc_conditions::replace_conditions(pvc, &MODIFICATION_CONDITIONS, []),
        }),
    };
    json!({"metadata": {"resourceVersion": pvc.metadata.resource_version}, "status": status})
}

/// Returns the conditions of a PVC with `ModifyingVolume` set to `message`. The condition
/// `ModifyVolumeError` is set if `error` is given, and is removed otherwise.
fn conditions_while_modifying(
    pvc: &PersistentVolumeClaim,
    message: &str,
    error: Option<&Status>,
) -> Vec<PersistentVolumeClaimCondition> {
    let error_reason = error.map(|error| go_code_name(error.code()));
    let mut new_conditions =
        vec![PvcCondition { type_: MODIFYING_CONDITION, reason: None, message: Some(message) }];
    if let Some(error) = error {
        new_conditions.push(PvcCondition {
            type_: MODIFY_ERROR_CONDITION,
            reason: error_reason.as_deref(),
            message: Some(error.message()),
        });
    }
    let mut conditions =
        pvc_conditions::replace_conditions(pvc, &MODIFICATION_CONDITIONS, new_conditions);
    for condition in &mut conditions {
        if MODIFICATION_CONDITIONS.contains(&condition.type_.as_str()) {
            condition.last_probe_time = condition.last_transition_time.clone();
        }
    }
    conditions
}

/// Returns the name that the Go gRPC library uses for a status code, such as `Canceled`. The
/// upstream external-resizer writes this name into the `reason` of a PVC condition.
fn go_code_name(code: Code) -> String {
    match code {
        Code::Cancelled => "Canceled".to_owned(),
        code => format!("{code:?}"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::*;

    /// Builds a bound PVC with a requested and a current VolumeAttributesClass.
    ///
    /// `state` gives the PVC's `modifyVolumeStatus` as a status and a target class, such as
    /// `InProgress gold`. `error` is the reason of the condition `ModifyVolumeError`. An empty
    /// string leaves the field or the condition out.
    fn bound_pvc(
        requested: &str,
        current: &str,
        state: &str,
        error: &str,
    ) -> PersistentVolumeClaim {
        let modify_volume_status = state.split_once(' ').map(
            |(state, class)| json!({"status": state, "targetVolumeAttributesClassName": class}),
        );
        let mut conditions = vec![json!({"type": "Resizing", "status": "True"})];
        if !error.is_empty() {
            conditions.push(json!({"type": MODIFYING_CONDITION, "status": "True"}));
            conditions
                .push(json!({"type": MODIFY_ERROR_CONDITION, "status": "True", "reason": error}));
        }
        from_value(json!({
            "metadata": {"resourceVersion": "7"},
            "spec": {"volumeAttributesClassName": requested},
            "status": {
                "phase": "Bound",
                "currentVolumeAttributesClassName": current,
                "modifyVolumeStatus": modify_volume_status,
                "conditions": conditions,
            },
        }))
        .unwrap()
    }

    /// The expected results match the behaviour of the upstream external-resizer, including its
    /// behaviour after a restart.
    #[test]
    fn the_resizer_chooses_the_same_volume_attributes_class_to_apply_as_the_upstream_resizer() {
        use ModificationStep::{Cancel, Change, Nothing};
        for (requested, current, state, error, expected) in [
            ("", "", "", "", Nothing),
            ("gold", "gold", "", "", Nothing),
            ("gold", "silver", "", "", Change("gold")),
            ("gold", "", "", "", Change("gold")),
            ("", "silver", "", "", Nothing),
            // The VolumeAttributesClass did not exist.
            ("gold", "silver", "Pending gold", "", Change("gold")),
            ("", "silver", "Pending gold", "", Nothing),
            // The driver may still be applying the earlier class.
            ("gold", "silver", "InProgress bronze", "", Change("bronze")),
            ("gold", "silver", "InProgress bronze", "DeadlineExceeded", Change("bronze")),
            ("gold", "silver", "InProgress bronze", "Canceled", Change("bronze")),
            ("", "", "InProgress bronze", "Internal", Change("bronze")),
            ("gold", "silver", "InProgress bronze", "Internal", Change("gold")),
            ("gold", "silver", "Infeasible bronze", "InvalidArgument", Change("gold")),
            ("silver", "silver", "Infeasible bronze", "InvalidArgument", Change("silver")),
            ("", "", "Infeasible bronze", "InvalidArgument", Cancel),
        ] {
            let pvc = bound_pvc(requested, current, state, error);
            assert_eq!(next_step(&pvc), expected, "{requested} {current} {state} {error}");
        }
    }

    #[test]
    fn each_stage_of_modifying_a_volume_updates_the_pvc_status_and_keeps_unrelated_pvc_conditions()
    {
        let pvc = bound_pvc("gold", "silver", "InProgress gold", "Internal");
        let invalid = Status::invalid_argument("no");
        let timeout = Status::deadline_exceeded("late");
        for (progress, state, conditions) in [
            (ModificationProgress::Begun, json!("InProgress"), "ModifyingVolume is in progress."),
            (
                ModificationProgress::Failed(&invalid),
                json!("Infeasible"),
                "ModifyingVolume failed. Waiting for retry., ModifyVolumeError no",
            ),
            (
                ModificationProgress::Failed(&timeout),
                json!("InProgress"),
                "ModifyingVolume is still in progress., ModifyVolumeError late",
            ),
            (ModificationProgress::Finished, Value::Null, ""),
        ] {
            let patch = modification_patch(&pvc, "gold", progress);
            assert_eq!(patch["metadata"]["resourceVersion"], "7");
            let status = &patch["status"];
            assert_eq!(status["modifyVolumeStatus"]["status"], state);
            let written = status["conditions"].as_array().unwrap();
            assert_eq!(written[0]["type"], "Resizing");
            let written = written[1..].iter().map(|condition| {
                let message = condition["message"].as_str().unwrap();
                let message = message.trim_start_matches("Modifying volume to \"gold\" ");
                format!("{} {message}", condition["type"].as_str().unwrap())
            });
            assert_eq!(written.collect::<Vec<_>>().join(", "), conditions);
        }
    }
}
