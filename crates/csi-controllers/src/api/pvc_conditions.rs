//! Reads and builds the conditions in the status of a PersistentVolumeClaim (PVC).

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimCondition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;

/// A condition to set on a PVC, with the status `True`.
pub(crate) struct PvcCondition<'a> {
    pub(crate) type_: &'a str,
    pub(crate) reason: Option<&'a str>,
    pub(crate) message: Option<&'a str>,
}

/// Returns the conditions of a PVC, with all conditions of the given `types` replaced by `new`.
///
/// An unchanged condition keeps its transition time, so that writing it again does not change the
/// PVC.
pub(crate) fn replace_conditions<'a>(
    pvc: &PersistentVolumeClaim,
    types: &[&str],
    new: impl IntoIterator<Item = PvcCondition<'a>>,
) -> Vec<PersistentVolumeClaimCondition> {
    let old = pvc.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let new = new.into_iter().map(|PvcCondition { type_, reason, message }| {
        let is_same = |condition: &&PersistentVolumeClaimCondition| {
            condition.type_ == type_
                && condition.reason.as_deref() == reason
                && condition.message.as_deref() == message
        };
        old.clone().find(is_same).cloned().unwrap_or_else(|| PersistentVolumeClaimCondition {
            type_: type_.to_owned(),
            status: "True".to_owned(),
            last_transition_time: Some(Time(Timestamp::now())),
            reason: reason.map(str::to_owned),
            message: message.map(str::to_owned),
            ..PersistentVolumeClaimCondition::default()
        })
    });
    let others = old.clone().filter(|condition| !types.contains(&&*condition.type_)).cloned();
    others.chain(new).collect()
}

/// Returns the PVC's condition of this type, if the status of that condition is `True`.
pub(crate) fn find_true_condition<'a>(
    pvc: &'a PersistentVolumeClaim,
    type_: &str,
) -> Option<&'a PersistentVolumeClaimCondition> {
    let mut conditions = pvc.status.as_ref()?.conditions.iter().flatten();
    conditions.find(|condition| condition.type_ == type_ && condition.status == "True")
}
