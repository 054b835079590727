//! The record of one finished test case, with the evidence that the case has collected about
//! capabilities.

use std::collections::{BTreeMap, BTreeSet};

use csi_identity::ControllerCapability::{CreateDeleteVolume, PublishUnpublishVolume};
use csi_identity::NodeCapability::StageUnstageVolume;

use super::capability::Capability;
use super::case::TestCase;
use super::case_error::{CaseError, CaseResult, RuleViolation};
use crate::verify::{Rule, Severity};

/// The result of one test case of a rule.
pub(super) struct CaseRecord {
    pub(super) rule: &'static Rule,
    pub(super) case: TestCase,
    /// Whether the rule has other test cases too.
    pub(super) is_one_of_several: bool,
    /// Whether the user's `--only` and `--skip` select this test case. The basic volume test and
    /// the search for leaks can run without being selected, and are then reported only if they
    /// fail.
    pub(super) is_selected: bool,
    pub(super) result: CaseResult,
    /// The ID of an earlier rule that has already failed with the same cause.
    pub(super) duplicate_of: Option<&'static str>,
    pub(super) evidence: CaseEvidence,
}

/// The information that a test case collects while it runs: which capabilities it tests, which of
/// them have worked, and lines from the driver's log.
#[derive(Default)]
pub(super) struct CaseEvidence {
    /// The driver's capabilities that the test case tests. If the test case fails, the report can
    /// show these capabilities as failed.
    pub(super) subjects: BTreeSet<Capability>,
    /// Whether each tested capability had a visible effect, such as data in a clone. The error is
    /// the reason why no effect was seen.
    pub(super) effects: BTreeMap<Capability, Result<(), String>>,
    /// The last lines of the driver's log before the failure.
    pub(super) log: Vec<String>,
}

impl CaseRecord {
    /// Returns how the driver has broken the rule, or `None` if the test case has not failed.
    pub(super) fn violation(&self) -> Option<&RuleViolation> {
        if let Err(CaseError::Failed(violation)) = &self.result { Some(violation) } else { None }
    }

    /// Whether the test case has failed in a way that fails the driver even without `--strict`: a
    /// pod has lost data, or the rule is more than a recommendation.
    pub(super) fn fails_run(&self) -> bool {
        let violation = self.violation();
        violation.is_some_and(|violation| {
            violation.is_data_loss || self.rule.severity != Severity::Advice
        })
    }

    /// Whether the report shows the capability `subject` as failed because this test case has
    /// failed. Returns false if the failed RPC belongs to another tested capability, or if an
    /// earlier rule has found the same bug.
    pub(super) fn counts_against(&self, subject: Capability) -> bool {
        let Some(violation) = self.violation() else { return false };
        if self.duplicate_of.is_some() {
            return false;
        }
        let owner: Option<Capability> = match violation.rpc().unwrap_or_default() {
            "CreateVolume" | "DeleteVolume" => Some(CreateDeleteVolume.into()),
            "ControllerPublishVolume" | "ControllerUnpublishVolume" => {
                Some(PublishUnpublishVolume.into())
            }
            "NodeStageVolume" | "NodeUnstageVolume" => Some(StageUnstageVolume.into()),
            _ => None,
        };
        match owner.filter(|owner| self.evidence.subjects.contains(owner)) {
            Some(owner) => subject == owner,
            None => subject != Capability::RawBlock || self.evidence.subjects.len() == 1,
        }
    }

    /// Returns the value for `--skip` or `--only` that selects this test case.
    pub(super) fn selector(&self) -> String {
        if self.is_one_of_several {
            format!("{}:{}", self.rule.id, self.case.name())
        } else {
            self.rule.id.to_owned()
        }
    }
}
