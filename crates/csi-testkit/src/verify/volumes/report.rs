//! The report of a run with volumes: the result of each rule and capability, and the volumes that
//! are left.

use std::fmt;

use serde_json::{Value, json};

use super::proofs::Proof;
use crate::verify::{self, Annotated, Notes, Problem, Verdict, printable};

/// The result of [`verify_volumes`](super::verify_volumes). `Display` formats it as text for
/// people.
///
/// In a test, call [`assert_passed`](Self::assert_passed). To [read the
/// findings](crate#read-the-result) in code, call `report.rules.with(&report.notes)`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Report {
    /// The result of each rule.
    pub rules: verify::Report,
    /// The result for each capability that the driver declares or that the test run has tested.
    pub capabilities: Vec<Proof>,
    /// The volumes and snapshots that are left in the storage system, with their IDs.
    pub left: Vec<String>,
    /// Whether the test run was stopped before its end.
    pub was_stopped: bool,
    /// The additional information for [`rules`](Self::rules), such as the findings and the path of
    /// the driver's log.
    pub notes: Notes,
}

impl Report {
    /// Whether the driver has passed: volumes were tested, the run was not stopped, and no finding
    /// fails the driver.
    pub fn passed(&self) -> bool {
        self.verdict() == Verdict::Passed
    }

    /// Returns the result of the whole run.
    pub fn verdict(&self) -> Verdict {
        if self.was_stopped { Verdict::Stopped } else { self.annotated().verdict() }
    }

    /// Asserts that the driver has [passed](Self::passed).
    ///
    /// # Panics
    ///
    /// Panics with the text of the report if the driver has not passed.
    #[track_caller]
    pub fn assert_passed(&self) {
        assert!(self.passed(), "{self}");
    }

    /// Returns the report as JSON. It has the fields of [`Annotated::json`], and also
    /// `capabilities`, `left` and `stopped`.
    pub fn json(&self) -> Value {
        let capabilities = self.capabilities.iter().map(|proof| {
            let (result, message) = result_and_reason(proof);
            let result = result.replace(' ', "_");
            json!({"name": proof.capability, "result": result, "seen": message, "gaps": proof.gaps})
        });
        let mut report = self.annotated().json();
        report["capabilities"] = capabilities.collect();
        report["left"] = self.left.clone().into();
        report["stopped"] = self.was_stopped.into();
        report
    }

    /// Returns the report as JUnit XML, with a test case for each rule. The capabilities and the
    /// remaining volumes are in the output of the test suite.
    pub fn junit(&self) -> String {
        self.annotated().junit_with_appendix(&self.appendix())
    }

    /// Returns the report as Markdown, with the findings, the remaining volumes and the
    /// capabilities.
    pub fn markdown(&self) -> String {
        self.annotated().markdown_with_appendix(&self.appendix())
    }

    /// Returns the report as workflow commands for GitHub Actions, with one annotation for each
    /// finding and one for the rest of the report.
    pub fn github(&self) -> String {
        self.annotated().github_with_appendix(&self.appendix())
    }

    fn annotated(&self) -> Annotated<'_> {
        self.rules.with(&self.notes)
    }

    /// Returns the last section of the report: the volumes that were not deleted, and the table of
    /// capabilities.
    fn appendix(&self) -> String {
        let mut text = String::new();
        if !self.left.is_empty() {
            text += "\nLeft in the storage system:\n";
        }
        for left in &self.left {
            text += &format!("  {}\n", printable(left));
        }
        if !self.capabilities.is_empty() {
            text += "\nCapabilities:\n";
        }
        let names = self.capabilities.iter().map(|proof| proof.capability.len());
        let width = names.max().unwrap_or_default();
        for proof in &self.capabilities {
            let (result, message) = result_and_reason(proof);
            let message =
                message.map(|message| format!(": {}", printable(message))).unwrap_or_default();
            text += &format!("  {:width$}  {result}{message}\n", proof.capability);
            for gap in &proof.gaps {
                text += &format!("  {:width$}    except {}\n", "", printable(gap));
            }
        }
        text
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.annotated(), self.appendix())
    }
}

/// Returns the word that the report shows as the test result of a capability. If the capability has
/// failed or was not tested, this also returns the reason.
fn result_and_reason(proof: &Proof) -> (&'static str, Option<&str>) {
    match &proof.result {
        Ok(()) => ("proved", None),
        Err(Problem::Failed(rules)) => ("failed", Some(rules)),
        Err(Problem::NotTested(reason)) => ("not tested", Some(reason)),
    }
}
