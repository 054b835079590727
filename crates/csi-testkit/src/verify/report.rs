//! Combines a report with its notes into the verdict, the findings, and the list of untested rules.
//! All formats show this content.
//!
//! A report has one row for each rule. A finding is one problem that a rule has found. The notes
//! hold the additional information, such as locations in manifests. A gap is something that a rule
//! could not test.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use super::{Finding, Problem, Report, Row, Severity};

/// The message for a rule that applies to no object in the manifests. It is stored in
/// [`Problem::NotTested`], but reports leave the rule out of their list of untested rules, because
/// nothing was left unchecked.
pub(super) const NOT_APPLICABLE: &str = "the manifests have nothing that the rule applies to";

/// The result of a whole run, which [`Annotated::verdict`] returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verdict {
    /// Rules were tested, and none of them fails the driver.
    Passed,
    /// A finding fails the driver.
    Failed,
    /// No finding fails the driver, but the run could not test what the user requested.
    NotChecked,
    /// The user has stopped the run.
    Stopped,
}

/// The additional information for a [`Report`], such as the locations of findings in manifests and
/// the driver's log.
///
/// The checks of [manifests](super::manifests) and [volumes](super::volumes) return notes. For the
/// report of [`verify`](crate::verify()), use `Notes::default()`. Pass the notes to
/// [`Report::with`] instead of reading their fields, because the fields alone lack some findings.
/// See [how to read the result](crate#read-the-result).
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Notes {
    /// The reason why the run did not finish its work, or `None` if the run is complete.
    pub incomplete: Option<Incomplete>,
    /// The path of the file with the driver's output.
    pub log: Option<PathBuf>,
    /// The details of each failed rule, by rule ID: the `--skip` values of its findings, and lines
    /// from the driver's log.
    pub details: BTreeMap<&'static str, Detail>,
    /// The findings of the rules for manifests and volumes, which can have several findings each.
    /// [`Annotated::findings`] returns the findings of all rules.
    pub findings: Vec<Finding>,
    /// The rules that could not test everything, each as the rule's ID and the reason.
    pub gaps: Vec<(&'static str, String)>,
    /// The last line of the report, if some services were not called. It names these services, and
    /// says how to test them.
    pub uncalled: Option<String>,
}

/// The reason why a run did not finish its work.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Incomplete {
    /// The run could not check the driver, for the given reason.
    NotChecked(String),
    /// The user has stopped the run.
    Stopped,
}

/// The details of one failed rule: the `--skip` values of its findings, and lines from the driver's
/// log. [`Notes::details`] stores them.
///
/// Each [`Finding`] has its own part of this information, so prefer to [read the
/// findings](crate#read-the-result).
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Detail {
    /// The values that select the failed test cases or objects in `--only` and `--skip`.
    pub cases: Vec<String>,
    /// The last lines of the driver's log before the failure, without secrets.
    pub log: Vec<String>,
}

/// A [`Report`] together with the [`Notes`] of its run, as returned by [`Report::with`].
///
/// This is the type through which to [read a result](crate#read-the-result). It returns the
/// [`Verdict`] and every [`Finding`], and writes each output format. `Display` formats the result
/// as text for people.
#[derive(Clone, Copy, Debug)]
pub struct Annotated<'a> {
    pub(super) report: &'a Report,
    pub(super) notes: &'a Notes,
}

impl Report {
    /// Combines the report with its additional information, such as the locations of findings, so
    /// that you can [read the verdict and the findings](crate#read-the-result).
    pub fn with<'a>(&'a self, notes: &'a Notes) -> Annotated<'a> {
        Annotated { report: self, notes }
    }
}

impl Notes {
    /// Stores these findings, and adds the `--skip` value of each finding to the [`Detail`] of its
    /// rule.
    pub fn add(&mut self, findings: impl IntoIterator<Item = Finding>) {
        for finding in findings {
            // The detail keeps the log of the rule's first finding.
            let new_detail = || Detail { cases: Vec::new(), log: finding.log.clone() };
            let detail = self.details.entry(finding.rule.id).or_insert_with(new_detail);
            detail.cases.push(finding.case.clone());
            self.findings.push(finding);
        }
    }
}

impl Annotated<'_> {
    /// Returns the result of the whole run.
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

    /// Asserts that the verdict is [`Verdict::Passed`].
    ///
    /// # Panics
    ///
    /// Panics with the text of the report for any other verdict.
    #[track_caller]
    pub fn assert_passed(&self) {
        assert!(self.verdict() == Verdict::Passed, "{self}");
    }

    /// Returns all findings, with the most severe findings first.
    pub fn findings(&self) -> Vec<Finding> {
        let mut findings: Vec<_> =
            self.report.rows.iter().flat_map(|row| self.findings_of(row)).collect();
        findings.sort_by_key(|finding| finding.rule.severity);
        findings
    }

    /// Returns the findings of the rule in `row`. If the rule has failed but no separate findings
    /// were stored, this builds one finding from the row's error text.
    pub(super) fn findings_of(&self, row: &Row) -> Vec<Finding> {
        let Err(Problem::Failed(message)) = &row.result else { return Vec::new() };
        let noted = self.notes.findings.iter().filter(|finding| finding.rule.id == row.rule.id);
        let mut findings: Vec<_> = noted.cloned().collect();
        if findings.is_empty() {
            let finding = Finding::new(row.rule, message.clone());
            findings.push(match self.notes.details.get(row.rule.id) {
                Some(Detail { cases, log }) => {
                    Finding { case: cases.join(","), log: log.clone(), ..finding }
                }
                None => finding,
            });
        }
        findings
    }

    /// Returns the IDs of the rules that were not tested, or only in part, grouped by the reason.
    pub(super) fn gaps(&self) -> BTreeMap<&str, Vec<&'static str>> {
        let mut gaps = BTreeMap::<_, Vec<_>>::new();
        for Row { rule, result } in &self.report.rows {
            let noted = self.notes.gaps.iter().filter(|(id, _)| *id == rule.id);
            let mut reasons: Vec<_> = noted.map(|(_, reason)| reason).collect();
            if reasons.is_empty()
                && let Err(Problem::NotTested(reason)) = result
            {
                reasons.push(reason);
            }
            for reason in reasons.into_iter().filter(|reason| *reason != NOT_APPLICABLE) {
                gaps.entry(reason.as_str()).or_default().push(rule.id);
            }
        }
        gaps
    }

    /// Returns the reason why the run is incomplete, or `None` if the run is complete.
    pub(super) fn why_incomplete(&self) -> Option<String> {
        let mut rows = self.report.rows.iter();
        match &self.notes.incomplete {
            Some(Incomplete::Stopped) => Some("the run was stopped before its end".to_owned()),
            Some(Incomplete::NotChecked(reason)) => Some(reason.clone()),
            None if rows.any(|row| !matches!(row.result, Err(Problem::NotTested(_)))) => None,
            None => Some("no rule could be tested".to_owned()),
        }
    }

    /// Returns a one-line summary, such as `failed (1 MUST, 60 passed, 12 not tested)`. Failures
    /// are counted by their severity, such as MUST.
    pub(super) fn summary(&self) -> String {
        let mut outcomes: Vec<_> =
            self.findings().iter().map(|finding| finding.rule.severity.name()).collect();
        outcomes.extend(self.report.rows.iter().filter_map(|row| match &row.result {
            Err(Problem::Failed(_)) => None,
            Err(Problem::NotTested(reason)) if reason == NOT_APPLICABLE => None,
            _ => Some(row.result_label()),
        }));
        let mut counts = Vec::new();
        for name in ["MUST", "BREAKS", "ADVICE", "passed", "not tested"] {
            let count = outcomes.iter().filter(|outcome| **outcome == name).count();
            if count > 0 {
                counts.push(format!("{count} {name}"));
            }
        }
        let verdict = self.verdict().name();
        if counts.is_empty() {
            verdict.to_owned()
        } else {
            format!("{verdict} ({})", counts.join(", "))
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
