//! The report of a run with volumes: rules, what is proved of each capability, and what is left.

use std::fmt;

use serde_json::{Value, json};

use super::proofs::Proof;
use crate::verify::{self, Annotated, Notes, Problem, Verdict, printable};

/// What a run with volumes has found. It is displayed as text for people.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Report {
    /// The result of each rule.
    pub rules: verify::Report,
    /// Each capability that the driver declares.
    pub capabilities: Vec<Proof>,
    /// The volumes and snapshots that are left in the storage system, with their IDs.
    pub left: Vec<String>,
    /// Whether the run was stopped before its end.
    pub was_stopped: bool,
    /// The driver's log, and whether the run has tested a volume.
    pub notes: Notes,
}

impl Report {
    /// Whether the run has tested volumes, has ended, and has found nothing that fails the driver.
    pub fn passed(&self) -> bool {
        self.verdict() == Verdict::Passed
    }

    /// The result of the whole run.
    pub fn verdict(&self) -> Verdict {
        if self.was_stopped { Verdict::Stopped } else { self.annotated().verdict() }
    }

    /// Panics with the report unless the driver has passed.
    #[track_caller]
    pub fn assert_passed(&self) {
        assert!(self.passed(), "{self}");
    }

    /// For scripts: the report of the rules, with `capabilities`, `left` and `stopped`.
    pub fn json(&self) -> Value {
        let capabilities = self.capabilities.iter().map(|proof| {
            let (result, seen) = result_and_reason(proof);
            let result = result.replace(' ', "_");
            json!({"name": proof.capability, "result": result, "seen": seen, "gaps": proof.gaps})
        });
        let mut report = self.annotated().json();
        report["capabilities"] = capabilities.collect();
        report["left"] = self.left.clone().into();
        report["stopped"] = self.was_stopped.into();
        report
    }

    /// For CI: a test case for each rule, and the rest of the text as the suite's output.
    pub fn junit(&self) -> String {
        self.annotated().junit_with_appendix(&self.appendix())
    }

    /// For tickets: the findings, and the rest of the text.
    pub fn markdown(&self) -> String {
        self.annotated().markdown_with_appendix(&self.appendix())
    }

    /// For GitHub Actions: an annotation for each finding, and one with the rest of the text.
    pub fn github(&self) -> String {
        self.annotated().github_with_appendix(&self.appendix())
    }

    fn annotated(&self) -> Annotated<'_> {
        self.rules.with(&self.notes)
    }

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
            let (result, seen) = result_and_reason(proof);
            let seen = seen.map(|seen| format!(": {}", printable(seen))).unwrap_or_default();
            text += &format!("  {:width$}  {result}{seen}\n", proof.capability);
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

fn result_and_reason(proof: &Proof) -> (&'static str, Option<&str>) {
    match &proof.result {
        Ok(()) => ("proved", None),
        Err(Problem::Failed(rules)) => ("failed", Some(rules)),
        Err(Problem::NotTested(reason)) => ("not tested", Some(reason)),
    }
}
