//! Decides which capabilities a run has proved.

use std::collections::BTreeSet;

use csi_identity::{ControllerCapability as Controller, NodeCapability as Node};
use csi_proto::csi::v1::plugin_capability::service::Type as Service;

use super::capability::Capability;
use super::case_error::CaseError;
use super::evidence::CaseRecord;
use crate::verify::Problem;

/// The result of testing whether one capability of the driver works.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Proof {
    /// The name of the capability, such as `Controller CLONE_VOLUME`.
    pub capability: String,
    /// `Ok` if the capability is proved. Otherwise, the problem names the failed rules, or says why
    /// the capability was not tested.
    ///
    /// A capability is proved if the run has observed its effect, and no MUST or BREAKS rule about
    /// the capability has failed. A driver that only returns OK does not get this result.
    pub result: Result<(), Problem>,
    /// The cases that could not be tested, each with its reason. The capability is proved only for
    /// the other cases.
    pub gaps: Vec<String>,
}

/// Returns the IDs of the rules that must all observe the effect of a capability to prove it. The
/// error is the reason why no rule can prove the capability.
fn proving_rules(capability: Capability) -> Result<&'static [&'static str], &'static str> {
    use Capability::{Controller as C, Node as N};
    Ok(match capability {
        N(Node::StageUnstageVolume) | Capability::RawBlock => &["CSI-ID-200"],
        Capability::MountOptions => &["CSI-ID-204"],
        C(Controller::SingleNodeMultiWriter) | N(Node::SingleNodeMultiWriter) => &["CSI-ID-205"],
        C(Controller::ExpandVolume) | N(Node::ExpandVolume) | Capability::OnlineExpansion => {
            &["CSI-ID-207"]
        }
        Capability::Inline => &["CSI-ID-208"],
        C(Controller::CreateDeleteVolume) => &["CSI-ID-209"],
        C(
            Controller::ListVolumes | Controller::ListVolumesPublishedNodes | Controller::GetVolume,
        ) => &["CSI-ID-210"],
        C(Controller::ListSnapshots | Controller::GetSnapshot) => &["CSI-ID-211"],
        C(Controller::GetCapacity) => &["CSI-ID-212"],
        N(Node::GetVolumeStats) => &["CSI-ID-213"],
        C(Controller::PublishUnpublishVolume) => &["CSI-ID-216"],
        C(Controller::CloneVolume) => &["CSI-ID-220"],
        C(Controller::CreateDeleteSnapshot) => &["CSI-ID-220", "CSI-ID-225"],
        C(Controller::GetVolumeHealth | Controller::ListVolumeHealth)
        | N(Node::GetVolumeHealth | Node::GetStorageHealth) => {
            return Err(
                "verify cannot break the storage, so CSI-ID-214 sees only a healthy volume",
            );
        }
        Capability::Service(Service::VolumeAccessibilityConstraints) => {
            return Err("verify has no rule for topology, because it uses one node");
        }
        _ => return Err("verify has no rule for it"),
    })
}

/// Returns a proof for each capability that the driver declares or that a case has tested.
pub(super) fn proofs(declared: &BTreeSet<Capability>, evidence: &[CaseRecord]) -> Vec<Proof> {
    let subjects = evidence.iter().flat_map(|case| &case.evidence.subjects);
    let all: BTreeSet<_> = declared.iter().chain(subjects).collect();
    all.into_iter().map(|capability| proof(*capability, evidence)).collect()
}

/// Decides from the finished cases whether one capability is proved, has failed, or was not tested.
fn proof(capability: Capability, evidence: &[CaseRecord]) -> Proof {
    let effect = proving_rules(capability).map_err(str::to_owned).and_then(|rules| {
        rules.iter().try_for_each(|rule| effect_in_rule(capability, rule, evidence))
    });
    let cases = evidence.iter().filter(|case| case.evidence.subjects.contains(&capability));
    let failed = cases.clone().filter(|case| case.counts_against(capability));
    let failed = failed.filter_map(|case| match case.fails_run() {
        true => Some(case.rule.id.to_owned()),
        false => effect.is_err().then(|| format!("{} (only ADVICE)", case.rule.id)),
    });
    let failed: BTreeSet<_> = failed.collect();
    let result = match effect {
        _ if !failed.is_empty() => Err(Problem::Failed(Vec::from_iter(failed).join(", "))),
        effect => effect.map_err(Problem::NotTested),
    };

    // That a driver has no raw block volumes is said once, in their own row.
    let has_block = evidence.iter().any(|case| case.case.is_block() && case.result.is_ok());
    let cases = cases.filter(|case| result.is_ok() && (has_block || !case.case.is_block()));
    let gaps = cases.filter_map(|case| match &case.result {
        Err(stop) => Some(format!("{}: {}", case.selector(), stop.why_not_tested()?)),
        _ => {
            case.duplicate_of.map(|other| format!("{}: {other} has to pass first", case.selector()))
        }
    });
    let gaps = gaps.collect();
    Proof { capability: capability.to_string(), result, gaps }
}

/// Succeeds if a case of the rule has passed and has observed the effect of the capability. The
/// error is the reason why no case has.
fn effect_in_rule(
    capability: Capability,
    rule: &str,
    evidence: &[CaseRecord],
) -> Result<(), String> {
    let mut cases: Vec<_> = evidence.iter().filter(|case| case.rule.id == rule).collect();
    // One rule tests both clones and snapshots, and only its clone cases prove CLONE_VOLUME.
    cases.retain(|case| case.case.is_clone() == (capability == Controller::CloneVolume.into()));
    // The cases that test the capability come first, because they give the best reason.
    cases.sort_by_key(|case| !case.evidence.subjects.contains(&capability));
    let mut first_reason = None;
    for case in cases {
        let reason = match (&case.result, case.evidence.effects.get(&capability)) {
            (Ok(()), Some(Ok(()))) => return Ok(()),
            (_, Some(Err(reason))) => reason.clone(),
            (Err(CaseError::Failed(_)), _) => {
                format!("{} fails", case.duplicate_of.unwrap_or(rule))
            }
            (Err(stop), _) => stop.to_string(),
            (Ok(()), None) => continue,
        };
        first_reason.get_or_insert(reason);
    }
    Err(first_reason.unwrap_or_else(|| format!("{rule} was not selected for it")))
}
