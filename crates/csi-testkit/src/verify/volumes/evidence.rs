//! What one case of a rule has shown.

use std::collections::{BTreeMap, BTreeSet};

use csi_identity::ControllerCapability::{CreateDeleteVolume, PublishUnpublishVolume};
use csi_identity::NodeCapability::StageUnstageVolume;

use super::capability::Capability;
use super::case::TestCase;
use super::case_error::{CaseError, CaseResult, RuleViolation};
use crate::verify::{Rule, Severity};

pub(super) struct CaseRecord {
    pub(super) rule: &'static Rule,
    pub(super) case: TestCase,
    /// Whether the rule has other cases too.
    pub(super) is_one_of_several: bool,
    /// A case that the user has not selected runs as a precaution, and is reported only if it fails.
    pub(super) is_selected: bool,
    pub(super) result: CaseResult,
    /// An earlier rule that has failed with the same cause.
    pub(super) duplicate_of: Option<&'static str>,
    pub(super) evidence: CaseEvidence,
}

/// What a case records while it runs.
#[derive(Default)]
pub(super) struct CaseEvidence {
    /// These capabilities fail with the case.
    pub(super) subjects: BTreeSet<Capability>,
    /// The capabilities whose effect was seen, or the reason why it could not be seen.
    pub(super) effects: BTreeMap<Capability, Result<(), String>>,
    /// The driver's last lines before the failure.
    pub(super) log: Vec<String>,
}

impl CaseRecord {
    pub(super) fn violation(&self) -> Option<&RuleViolation> {
        if let Err(CaseError::Failed(finding)) = &self.result { Some(finding) } else { None }
    }

    /// Whether the case fails the run even without `--strict`.
    pub(super) fn fails_run(&self) -> bool {
        let finding = self.violation();
        finding
            .is_some_and(|finding| finding.is_data_loss || self.rule.severity != Severity::Advice)
    }

    /// Whether the case has failed because of one of its subjects, and not of another subject or rule.
    pub(super) fn counts_against(&self, subject: Capability) -> bool {
        let Some(finding) = self.violation().filter(|_| self.duplicate_of.is_none()) else {
            return false;
        };
        let owner: Option<Capability> = match finding.rpc().unwrap_or_default() {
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

    /// The value for `--skip` or `--only` that selects this case.
    pub(super) fn selector(&self) -> String {
        match self.is_one_of_several {
            true => format!("{}:{}", self.rule.id, self.case.name()),
            false => self.rule.id.to_owned(),
        }
    }
}
