//! What a report says in every format: the verdict, the findings, and what was not tested.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use super::{Finding, Problem, Report, Row, Severity};

/// A rule with this result leaves no gap in the check.
pub(super) const NOT_APPLICABLE: &str = "the manifests have nothing that the rule applies to";

/// The result of a whole run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verdict {
    /// Rules were tested, and none of them fails the driver.
    Passed,
    /// A finding fails the driver.
    Failed,
    /// No finding fails the driver, but the run could not test what it was asked to test.
    NotChecked,
    /// The user has stopped the run.
    Stopped,
}

/// What a run knows beyond the results of its rules.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Notes {
    /// Why the run has not done all its work.
    pub incomplete: Option<Incomplete>,
    /// The file with the driver's output.
    pub log: Option<PathBuf>,
    /// The cases and the log of the findings, by the ID of their rule.
    pub details: BTreeMap<&'static str, Detail>,
    /// The findings of the rules that can have several. [`Annotated::findings`] has all findings.
    pub findings: Vec<Finding>,
    /// The ID of such a rule, and the reason for each thing that it could not test.
    pub gaps: Vec<(&'static str, String)>,
}

/// Why a run has not done all its work.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Incomplete {
    /// It could not check the driver, for this reason.
    NotChecked(String),
    /// The user has stopped it.
    Stopped,
}

/// More about one finding.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Detail {
    /// The cases that have failed, as `--only` and `--skip` take them.
    pub cases: Vec<String>,
    /// The last lines of the driver's log before the failure, without secrets.
    pub log: Vec<String>,
}

/// A report with the notes of its run. It is displayed as text for people.
#[derive(Clone, Copy, Debug)]
pub struct Annotated<'a> {
    pub(super) report: &'a Report,
    pub(super) notes: &'a Notes,
}

impl Report {
    /// Adds the notes of the run to each format.
    pub fn with<'a>(&'a self, notes: &'a Notes) -> Annotated<'a> {
        Annotated { report: self, notes }
    }
}

impl Notes {
    /// Adds findings, and their details.
    pub fn add(&mut self, findings: impl IntoIterator<Item = Finding>) {
        for finding in findings {
            let first = || Detail { cases: Vec::new(), log: finding.log.clone() };
            self.details
                .entry(finding.rule.id)
                .or_insert_with(first)
                .cases
                .push(finding.case.clone());
            self.findings.push(finding);
        }
    }
}

impl Annotated<'_> {
    /// The result of the whole run.
    pub fn verdict(&self) -> Verdict {
        if self.notes.incomplete == Some(Incomplete::Stopped) {
            Verdict::Stopped
        } else if self.findings().iter().any(|finding| self.report.is_failed_by(finding.rule)) {
            Verdict::Failed
        } else if self.why_incomplete().is_some() {
            Verdict::NotChecked
        } else {
            Verdict::Passed
        }
    }

    /// Panics with the report unless the driver has passed.
    #[track_caller]
    pub fn assert_passed(&self) {
        assert!(self.verdict() == Verdict::Passed, "{self}");
    }

    /// All findings. The worst come first.
    pub fn findings(&self) -> Vec<Finding> {
        let mut findings: Vec<_> =
            self.report.rows.iter().flat_map(|row| self.findings_of(row)).collect();
        findings.sort_by_key(|finding| finding.rule.severity);
        findings
    }

    pub(super) fn findings_of(&self, row: &Row) -> Vec<Finding> {
        let Err(Problem::Failed(seen)) = &row.result else { return Vec::new() };
        let noted = self.notes.findings.iter().filter(|finding| finding.rule.id == row.rule.id);
        let mut findings: Vec<_> = noted.cloned().collect();
        if findings.is_empty() {
            let finding = Finding::new(row.rule, seen.clone());
            findings.push(match self.notes.details.get(row.rule.id) {
                Some(Detail { cases, log }) => {
                    Finding { case: cases.join(","), log: log.clone(), ..finding }
                }
                None => finding,
            });
        }
        findings
    }

    /// The IDs of the rules that could not test everything, by the reason.
    pub(super) fn gaps(&self) -> BTreeMap<&str, Vec<&'static str>> {
        let mut gaps = BTreeMap::<_, Vec<_>>::new();
        for Row { rule, result } in &self.report.rows {
            let noted = self.notes.gaps.iter().filter(|(id, _)| *id == rule.id);
            let mut reasons: Vec<_> = noted.map(|(_, reason)| reason).collect();
            if let (Err(Problem::NotTested(reason)), true) = (result, reasons.is_empty()) {
                reasons.push(reason);
            }
            for reason in reasons.into_iter().filter(|reason| *reason != NOT_APPLICABLE) {
                gaps.entry(reason.as_str()).or_default().push(rule.id);
            }
        }
        gaps
    }

    pub(super) fn why_incomplete(&self) -> Option<String> {
        let mut rows = self.report.rows.iter();
        match &self.notes.incomplete {
            Some(Incomplete::Stopped) => Some("the run was stopped before its end".to_owned()),
            Some(Incomplete::NotChecked(reason)) => Some(reason.clone()),
            None if rows.any(|row| !matches!(row.result, Err(Problem::NotTested(_)))) => None,
            None => Some("no rule could be tested".to_owned()),
        }
    }

    /// The verdict, the numbers of findings, and the numbers of the other rules.
    pub(super) fn summary(&self) -> String {
        let mut outcomes: Vec<_> =
            self.findings().iter().map(|finding| finding.rule.severity.name()).collect();
        outcomes.extend(self.report.rows.iter().filter_map(|row| match &row.result {
            Err(Problem::Failed(_)) => None,
            Err(Problem::NotTested(reason)) if reason == NOT_APPLICABLE => None,
            _ => Some(row.result_label()),
        }));
        let counts =
            ["MUST", "BREAKS", "ADVICE", "passed", "not tested"].into_iter().filter_map(|name| {
                let count = outcomes.iter().filter(|outcome| **outcome == name).count();
                (count > 0).then(|| format!("{count} {name}"))
            });
        match counts.collect::<Vec<_>>().join(", ") {
            counts if counts.is_empty() => self.verdict().name().to_owned(),
            counts => format!("{} ({counts})", self.verdict().name()),
        }
    }
}

impl Verdict {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Passed => "passed",
            Self::Failed => "failed",
            Self::NotChecked => "not checked",
            Self::Stopped => "stopped",
        }
    }
}

impl Severity {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Must => "MUST",
            Self::Breaks(_) => "BREAKS",
            Self::Advice => "ADVICE",
        }
    }
}

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}
