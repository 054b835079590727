//! Records the results of a run as they arrive. Another thread can make a report from them at any
//! time.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use csi_identity::ControllerCapability::CreateDeleteVolume;

use super::Options;
use super::capability::Capability;
use super::case_error::CaseError;
use super::evidence::CaseRecord;
use super::plan::{self, PlannedCase};
use super::proofs::proofs;
use super::report::Report;
use super::resources::ResourceLedger;
use super::rules::{self, BASIC_RULE, LEAK_RULE};
use crate::verify::rules::aborted_call_rule;
use crate::verify::{self, Finding, Incomplete, Notes, Problem, Row};

/// The results of a test run so far. The run's thread writes them, and any thread can make a report
/// from them.
pub(super) struct RunJournal {
    /// The driver's name, version and socket.
    pub(super) driver: String,
    /// The capabilities that the driver declares.
    pub(super) declared: BTreeSet<Capability>,
    /// The result of each finished test case, in the order in which the test cases ran.
    pub(super) records: Vec<CaseRecord>,
    pub(super) ledger: Arc<ResourceLedger>,
    /// A description of each leaked volume or snapshot. The storage system has listed it only since
    /// this test run began, and the run does not know it as one of its undeleted volumes or
    /// snapshots.
    pub(super) leaked: Vec<String>,
    /// The reason why the run could not do a check that the user has requested.
    pub(super) unchecked: Option<String>,
    /// The text that names the call at which the driver has first ended by itself.
    pub(super) end: Arc<OnceLock<String>>,
    options: Options,
    started: Instant,
}

impl RunJournal {
    pub(super) fn new(driver: String, options: Options) -> Self {
        Self {
            driver,
            declared: BTreeSet::new(),
            records: Vec::new(),
            ledger: Arc::default(),
            leaked: Vec::new(),
            unchecked: None,
            end: Arc::default(),
            options,
            started: Instant::now(),
        }
    }

    /// Builds a report from the test cases that have finished so far.
    pub(super) fn report(&self, was_stopped: bool) -> Report {
        let mut notes = Notes::default();
        let mut rows = Vec::new();
        let plan = plan::plan(&self.options);
        for cases in plan.chunk_by(PlannedCase::has_same_rule) {
            let rule = &cases[0].check.rule;
            let row = self.row(rule.id).unwrap_or_else(|| Row {
                rule,
                result: Err(Problem::NotTested("the run ended before this rule".into())),
            });
            let has_failed = matches!(row.result, Err(Problem::Failed(_)));
            notes.add(self.findings(rule.id));
            if has_failed || cases.iter().any(|case| case.is_selected) {
                rows.push(row);
            }
        }
        if let Some(end) = self.end.get() {
            let findings = [Finding::new(aborted_call_rule(), end.clone())];
            rows.extend(Row::from_findings(&findings, ""));
            notes.add(findings);
        }
        rows.sort_by_key(|row| row.rule.id);
        notes.incomplete = if was_stopped {
            Some(Incomplete::Stopped)
        } else {
            self.why_nothing_was_tested()
                .or_else(|| self.why_incomplete())
                .map(Incomplete::NotChecked)
        };
        if !notes.details.is_empty() || notes.incomplete.is_some() {
            notes.log = self.options.launch.log.as_ref().and_then(|log| log.keep());
        }
        let left = self.ledger.left().into_iter().chain(self.leaked.iter().cloned());
        let took = self.started.elapsed();
        Report {
            rules: verify::Report { plugin: self.driver.clone(), rows, strict: false, took },
            capabilities: proofs(&self.declared, &self.records),
            left: left.map(|text| self.options.classes.hide_secrets(&text)).collect(),
            was_stopped,
            notes,
        }
    }

    /// Returns the result of the rule with this ID, or `None` if the rule has not run. The rule
    /// fails if one test case fails, and otherwise passes if one case passes.
    pub(super) fn row(&self, id: &str) -> Option<Row> {
        let records = self.records.iter().filter(|record| record.rule.id == id);
        let first = records.clone().next()?;
        if let Some(row) = Row::from_findings(&self.findings(id), ". ") {
            return Some(row);
        }
        let mut selected = records.filter(|record| record.is_selected);
        let result = if let Some(other) = selected.clone().find_map(|record| record.duplicate_of) {
            Err(Problem::NotTested(format!("it runs into the same error as {other}")))
        } else if selected.clone().any(|record| record.result.is_ok()) {
            Ok(())
        } else {
            let record = selected.next().unwrap_or(first);
            record.result.clone().map_err(|error| Problem::NotTested(error.to_string()))
        };
        Some(Row { rule: first.rule, result })
    }

    /// Returns a finding for each failed test case of a rule, except for failures that an earlier
    /// rule has already reported.
    fn findings(&self, id: &str) -> Vec<Finding> {
        let records = self
            .records
            .iter()
            .filter(|record| record.rule.id == id && record.duplicate_of.is_none());
        let finding = |record: &CaseRecord| {
            let Err(error @ CaseError::Failed(_)) = &record.result else { return None };
            let rule = if error.is_data_loss() {
                rules::raised_for_data_loss(record.rule)
            } else {
                record.rule
            };
            let mut message = error.to_string();
            if id == BASIC_RULE && !record.is_selected {
                message += " (this case always runs, because all others depend on it)";
            }
            let log = record.evidence.log.clone();
            Some(Finding { case: record.selector(), log, ..Finding::new(rule, message) })
        };
        records.filter_map(finding).collect()
    }

    /// Returns the reason why some requested checks could not be done, such as a full storage
    /// system, or `None` if there is no such reason.
    fn why_incomplete(&self) -> Option<String> {
        let exhausted = self.records.iter().find_map(|record| match &record.result {
            Err(error @ CaseError::NoCapacity(_)) => {
                Some(format!("{}: {error}", record.selector()))
            }
            _ => None,
        });
        exhausted.or_else(|| self.unchecked.clone())
    }

    /// Returns the reason if the test run could test no volume or none of the selected rules. Such
    /// a run must not pass, because it says nothing about the driver.
    fn why_nothing_was_tested(&self) -> Option<String> {
        let reason = |record: &CaseRecord| record.result.as_ref().err()?.why_not_tested();
        let basic_record = self.records.iter().find(|record| record.rule.id == BASIC_RULE);
        let selected =
            self.records.iter().filter(|record| record.is_selected && record.rule.id != LEAK_RULE);
        // This is `None` if at least one selected case was tested.
        let reasons: Option<Vec<_>> = selected.map(reason).collect();
        // If the driver declares CREATE_DELETE_VOLUME, tests of inline volumes alone are not
        // enough.
        if let Some(reason) = basic_record.and_then(reason)
            && (reasons.is_some() || self.declared.contains(&CreateDeleteVolume.into()))
        {
            return Some(format!("no volume could be tested: {reason}"));
        }
        let first = reasons?.into_iter().next()?;
        Some(format!("none of the selected rules with volumes could be tested: {first}"))
    }
}
