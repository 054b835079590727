//! Decides which capabilities a run has proved. A capability is proved if the tests have seen its
//! effect, such as the data in a clone, and not only a response of OK.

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
    /// `Ok` if the tests have proved that the capability works. Otherwise, the problem names the
    /// failed rules, or says why the capability was not tested.
    ///
    /// A capability is proved if a test has seen its effect, and no rule about the capability with
    /// the severity MUST or BREAKS has failed. A driver that only returns OK does not get this
    /// result.
    pub result: Result<(), Problem>,
    /// The test cases of the capability that could not run, each with its reason. The result says
    /// nothing about these test cases.
    pub gaps: Vec<String>,
}

/// Returns the IDs of the rules whose tests must all see a capability work before the report calls
/// the capability proved. The error is the reason why no rule can test the capability.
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

/// Returns whether each capability works, has failed or was not tested. The list has the
/// capabilities that the driver declares or that a test case has tested.
pub(super) fn proofs(declared: &BTreeSet<Capability>, records: &[CaseRecord]) -> Vec<Proof> {
    let subjects = records.iter().flat_map(|record| &record.evidence.subjects);
    let all: BTreeSet<_> = declared.iter().chain(subjects).collect();
    all.into_iter().map(|capability| proof(*capability, records)).collect()
}

/// Decides from the finished test cases whether one capability is proved, has failed, or was not
/// tested.
fn proof(capability: Capability, records: &[CaseRecord]) -> Proof {
    let effect = proving_rules(capability).map_err(str::to_owned).and_then(|rules| {
        rules.iter().try_for_each(|rule| effect_in_rule(capability, rule, records))
    });
    let mut failed_rules = BTreeSet::new();
    for record in records_about(capability, records) {
        if !record.counts_against(capability) {
            continue;
        }
        if record.fails_run() {
            failed_rules.insert(record.rule.id.to_owned());
        } else if effect.is_err() {
            failed_rules.insert(format!("{} (only ADVICE)", record.rule.id));
        }
    }
    let result = if failed_rules.is_empty() {
        effect.map_err(Problem::NotTested)
    } else {
        Err(Problem::Failed(Vec::from_iter(failed_rules).join(", ")))
    };
    let gaps = if result.is_ok() { untested_cases(capability, records) } else { Vec::new() };
    Proof { capability: capability.to_string(), result, gaps }
}

/// Returns the records of the test cases that test a capability.
fn records_about(
    capability: Capability,
    records: &[CaseRecord],
) -> impl Iterator<Item = &CaseRecord> {
    records.iter().filter(move |record| record.evidence.subjects.contains(&capability))
}

/// Returns a line for each test case of a capability that could not be tested, with the reason.
fn untested_cases(capability: Capability, records: &[CaseRecord]) -> Vec<String> {
    // If the driver has no raw block volumes, only the row for raw block volumes says so.
    let has_block = records.iter().any(|record| record.case.is_block() && record.result.is_ok());
    records_about(capability, records)
        .filter(|record| has_block || !record.case.is_block())
        .filter_map(|record| match &record.result {
            Err(error) => Some(format!("{}: {}", record.selector(), error.why_not_tested()?)),
            Ok(()) => {
                let other = record.duplicate_of?;
                Some(format!("{}: {other} has to pass first", record.selector()))
            }
        })
        .collect()
}

/// Succeeds if a test case of the rule has passed and has seen the capability work. Otherwise, the
/// error explains why the rule has not shown that the capability works.
fn effect_in_rule(
    capability: Capability,
    rule: &str,
    records: &[CaseRecord],
) -> Result<(), String> {
    let mut rule_records: Vec<_> = records.iter().filter(|record| record.rule.id == rule).collect();
    // One rule tests both clones and snapshots, and only its clone cases prove CLONE_VOLUME.
    rule_records
        .retain(|record| record.case.is_clone() == (capability == Controller::CloneVolume.into()));
    // The cases that test the capability come first, because they give the best reason.
    rule_records.sort_by_key(|record| !record.evidence.subjects.contains(&capability));
    let mut first_reason = None;
    for record in rule_records {
        let reason = match (&record.result, record.evidence.effects.get(&capability)) {
            (Ok(()), Some(Ok(()))) => return Ok(()),
            (_, Some(Err(reason))) => reason.clone(),
            (Err(CaseError::Failed(_)), _) => {
                format!("{} fails", record.duplicate_of.unwrap_or(rule))
            }
            (Err(error), _) => error.to_string(),
            (Ok(()), None) => continue,
        };
        first_reason.get_or_insert(reason);
    }
    Err(first_reason.unwrap_or_else(|| format!("{rule} was not selected for it")))
}
