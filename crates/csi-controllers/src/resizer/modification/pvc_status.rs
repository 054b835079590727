//! Reads the state of a modification from a PVC, and builds the patches that update its status.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use serde_json::{Value, json};
use tonic::{Code, Status};

use crate::api::pvc_conditions::{self, PvcCondition};
use crate::runtime::driver_client::UNKNOWN_OUTCOME_CODES;

const MODIFYING_CONDITION: &str = "ModifyingVolume";
const MODIFY_ERROR_CONDITION: &str = "ModifyVolumeError";
/// The value of a PVC's `modifyVolumeStatus.status` while a modification runs or is retried.
const IN_PROGRESS_STATUS: &str = "InProgress";

/// The next action that the resizer has to take for the VolumeAttributesClass of a PVC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ModificationStep<'a> {
    Nothing,
    /// End a failed modification, because the PVC no longer names a VolumeAttributesClass.
    Cancel,
    /// Apply the named VolumeAttributesClass to the volume.
    Change(&'a str),
}

/// The stage of a modification that is written into the status of the PVC.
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
pub(super) fn next_step(claim: &PersistentVolumeClaim) -> ModificationStep<'_> {
    let (Some(spec), Some(status)) = (&claim.spec, &claim.status) else {
        return ModificationStep::Nothing;
    };
    let wanted = spec.volume_attributes_class_name.as_deref().unwrap_or_default();
    let current = status.current_volume_attributes_class_name.as_deref().unwrap_or_default();
    let Some(change) = &status.modify_volume_status else {
        let is_bound = status.phase.as_deref() == Some("Bound");
        let is_new = is_bound && !wanted.is_empty() && wanted != current;
        return if is_new { ModificationStep::Change(wanted) } else { ModificationStep::Nothing };
    };
    // Until the driver has surely failed, the volume may be half way.
    let error = pvc_conditions::find_true_condition(claim, MODIFY_ERROR_CONDITION)
        .and_then(|it| it.reason.as_deref());
    let has_failed = error
        .is_some_and(|reason| UNKNOWN_OUTCOME_CODES.iter().all(|it| go_code_name(*it) != reason));
    let target = change.target_volume_attributes_class_name.as_deref().unwrap_or_default();
    if change.status == IN_PROGRESS_STATUS
        && !target.is_empty()
        && (wanted.is_empty() || !has_failed)
    {
        ModificationStep::Change(target)
    } else if !wanted.is_empty() {
        ModificationStep::Change(wanted)
    } else if pvc_conditions::find_true_condition(claim, MODIFYING_CONDITION).is_some() {
        ModificationStep::Cancel
    } else {
        ModificationStep::Nothing
    }
}

/// Builds the merge patch that writes the progress of a modification into a PVC's status.
///
/// The patch contains the PVC's resource version, so it fails if the PVC has changed since.
pub(super) fn modification_patch(
    claim: &PersistentVolumeClaim,
    class: &str,
    progress: ModificationProgress<'_>,
) -> Value {
    let conditions = |message: String, error: Option<&Status>| {
        let modifying =
            PvcCondition { type_: MODIFYING_CONDITION, reason: None, message: Some(&message) };
        let reason = error.map(|status| go_code_name(status.code()));
        let error = error.map(|status| PvcCondition {
            type_: MODIFY_ERROR_CONDITION,
            reason: reason.as_deref(),
            message: Some(status.message()),
        });
        let new = [modifying].into_iter().chain(error);
        let mut all = pvc_conditions::replace_conditions(
            claim,
            &[MODIFYING_CONDITION, MODIFY_ERROR_CONDITION],
            new,
        );
        for condition in all
            .iter_mut()
            .filter(|it| [MODIFYING_CONDITION, MODIFY_ERROR_CONDITION].contains(&&*it.type_))
        {
            condition.last_probe_time = condition.last_transition_time.clone();
        }
        all
    };
    let change = |state| json!({"status": state, "targetVolumeAttributesClassName": class});
    let status = match progress {
        ModificationProgress::Pending => json!({"modifyVolumeStatus": {"status": "Pending"}}),
        ModificationProgress::Begun => json!({
            "modifyVolumeStatus": change(IN_PROGRESS_STATUS),
            "conditions": conditions(format!("Modifying volume to {class:?} is in progress."), None),
        }),
        ModificationProgress::Failed(status) => {
            let end = if UNKNOWN_OUTCOME_CODES.contains(&status.code()) {
                "is still in progress."
            } else {
                "failed. Waiting for retry."
            };
            let is_invalid = status.code() == Code::InvalidArgument;
            let message = format!("Modifying volume to {class:?} {end}");
            json!({
                "modifyVolumeStatus": change(if is_invalid { "Infeasible" } else { IN_PROGRESS_STATUS }),
                "conditions": conditions(message, Some(status)),
            })
        }
        ModificationProgress::Cancelled => {
            json!({"conditions": pvc_conditions::replace_conditions(claim, &[MODIFYING_CONDITION], [])})
        }
        ModificationProgress::Finished => json!({
            "currentVolumeAttributesClassName": class,
            "modifyVolumeStatus": null,
            "conditions": pvc_conditions::replace_conditions(claim, &[MODIFYING_CONDITION, MODIFY_ERROR_CONDITION], []),
        }),
    };
    json!({"metadata": {"resourceVersion": claim.metadata.resource_version}, "status": status})
}

/// Returns the name of a gRPC code as Go spells it, which the upstream sidecars use as the reason
/// of a condition.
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
    /// `state` is the running modification as `STATUS CLASS`, and `error` is the reason of its
    /// error condition. Both can be empty.
    fn bound_pvc(wanted: &str, current: &str, state: &str, error: &str) -> PersistentVolumeClaim {
        let change = state.split_once(' ').map(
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
            "spec": {"volumeAttributesClassName": wanted},
            "status": {
                "phase": "Bound",
                "currentVolumeAttributesClassName": current,
                "modifyVolumeStatus": change,
                "conditions": conditions,
            },
        }))
        .unwrap()
    }

    /// The expected steps are what external-resizer does, including after its own restart.
    #[test]
    fn the_next_modification_step_for_a_pvc_is_the_same_as_in_external_resizer() {
        use ModificationStep::{Cancel, Change, Nothing};
        for (wanted, current, state, error, expected) in [
            ("", "", "", "", Nothing),
            ("gold", "gold", "", "", Nothing),
            ("gold", "silver", "", "", Change("gold")),
            ("gold", "", "", "", Change("gold")),
            ("", "silver", "", "", Nothing),
            // The class did not exist.
            ("gold", "silver", "Pending gold", "", Change("gold")),
            ("", "silver", "Pending gold", "", Nothing),
            // The driver may be busy with the first class.
            ("gold", "silver", "InProgress bronze", "", Change("bronze")),
            ("gold", "silver", "InProgress bronze", "DeadlineExceeded", Change("bronze")),
            ("gold", "silver", "InProgress bronze", "Canceled", Change("bronze")),
            ("", "", "InProgress bronze", "Internal", Change("bronze")),
            ("gold", "silver", "InProgress bronze", "Internal", Change("gold")),
            ("gold", "silver", "Infeasible bronze", "InvalidArgument", Change("gold")),
            ("silver", "silver", "Infeasible bronze", "InvalidArgument", Change("silver")),
            ("", "", "Infeasible bronze", "InvalidArgument", Cancel),
        ] {
            let claim = bound_pvc(wanted, current, state, error);
            assert_eq!(next_step(&claim), expected, "{wanted} {current} {state} {error}");
        }
    }

    #[test]
    fn each_modification_progress_writes_its_status_and_keeps_unrelated_conditions() {
        let claim = bound_pvc("gold", "silver", "InProgress gold", "Internal");
        let (invalid, late) = (Status::invalid_argument("no"), Status::deadline_exceeded("late"));
        for (progress, state, conditions) in [
            (ModificationProgress::Begun, json!("InProgress"), "ModifyingVolume is in progress."),
            (
                ModificationProgress::Failed(&invalid),
                json!("Infeasible"),
                "ModifyingVolume failed. Waiting for retry., ModifyVolumeError no",
            ),
            (
                ModificationProgress::Failed(&late),
                json!("InProgress"),
                "ModifyingVolume is still in progress., ModifyVolumeError late",
            ),
            (ModificationProgress::Finished, Value::Null, ""),
        ] {
            let patch = modification_patch(&claim, "gold", progress);
            assert_eq!(patch["metadata"]["resourceVersion"], "7");
            let status = &patch["status"];
            assert_eq!(status["modifyVolumeStatus"]["status"], state);
            let written = status["conditions"].as_array().unwrap();
            assert_eq!(written[0]["type"], "Resizing");
            let written = written[1..].iter().map(|it| {
                let message = it["message"].as_str().unwrap();
                let message = message.trim_start_matches("Modifying volume to \"gold\" ");
                format!("{} {message}", it["type"].as_str().unwrap())
            });
            assert_eq!(written.collect::<Vec<_>>().join(", "), conditions);
        }
    }
}
