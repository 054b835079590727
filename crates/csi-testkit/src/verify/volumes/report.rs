//! The report of a run with volumes: rules, what is proved of each capability, and what is left.

use std::collections::BTreeSet;
use std::fmt;

use serde_json::{Value, json};

use super::driver::Capability;
use crate::verify::{self, Problem, Rule, Severity, printable};

/// What a run with volumes has found. It is displayed as text for people.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Report {
    /// The result of each rule.
    pub rules: verify::Report,
    /// Each capability that the plugin declares.
    pub capabilities: Vec<Proof>,
    /// The volumes and snapshots that could not be deleted, with their IDs.
    pub left: Vec<String>,
    /// Whether the run was stopped before its end.
    pub was_stopped: bool,
}

/// Whether a capability works.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Proof {
    /// Such as `Controller CLONE_VOLUME`.
    pub capability: String,
    /// It is proved if a rule about it has passed, and none above ADVICE has failed.
    pub result: Result<(), Problem>,
    /// The cases that could not be tested, although it is proved for others.
    pub gaps: Vec<String>,
}

/// One case of a rule.
pub(super) struct Evidence {
    pub(super) rule: &'static Rule,
    pub(super) label: &'static str,
    pub(super) subjects: BTreeSet<Capability>,
    pub(super) result: Result<(), Problem>,
}

impl Evidence {
    pub(super) fn labelled(&self, text: &str) -> String {
        if self.label.is_empty() { text.to_owned() } else { format!("{}: {text}", self.label) }
    }
}

pub(super) fn proofs(declared: &BTreeSet<Capability>, evidence: &[Evidence]) -> Vec<Proof> {
    let all = declared.iter().chain(evidence.iter().flat_map(|it| &it.subjects));
    all.collect::<BTreeSet<_>>().into_iter().map(|it| proof(it, evidence)).collect()
}

fn proof(capability: &Capability, evidence: &[Evidence]) -> Proof {
    let cases = || evidence.iter().filter(|case| case.subjects.contains(capability));
    let has_passed = cases().any(|case| case.result.is_ok());
    let counts = |case: &&Evidence| !has_passed || case.rule.severity != Severity::Advice;
    let failed =
        cases().filter(counts).filter(|case| matches!(case.result, Err(Problem::Failed(_))));
    let failed = Vec::from_iter(failed.map(|case| case.rule.id).collect::<BTreeSet<_>>());
    let mut gaps = Vec::new();
    // That a plugin has no raw block volumes is said once.
    let is_raw = |case: &Evidence| case.subjects.contains(&Capability::RawBlock);
    let has_raw = evidence.iter().any(|case| is_raw(case) && case.result.is_ok());
    for case in
        cases().filter(|case| has_raw || !is_raw(case) || *capability == Capability::RawBlock)
    {
        if let Err(Problem::NotTested(reason)) = &case.result {
            gaps.push(format!("{} {}", case.rule.id, case.labelled(reason)));
        }
    }
    let result = match has_passed {
        _ if !failed.is_empty() => Err(Problem::Failed(failed.join(", "))),
        true => Ok(()),
        false => Err(Problem::NotTested(
            gaps.drain(..).next().unwrap_or("no rule that ran uses it".into()),
        )),
    };
    Proof { capability: capability.to_string(), result, gaps }
}

impl Report {
    /// Whether the run has ended, and the plugin has passed it.
    pub fn passed(&self) -> bool {
        self.rules.passed() && !self.was_stopped
    }

    /// Panics with the report unless the plugin has passed.
    #[track_caller]
    pub fn assert_passed(&self) {
        assert!(self.passed(), "{self}");
    }

    /// For programs: the report of the rules, with `capabilities`, `left` and `stopped`.
    pub fn json(&self) -> Value {
        let capabilities = self.capabilities.iter().map(|proof| {
            let (result, seen) = proof.outcome();
            let result = result.replace(' ', "_");
            json!({"name": proof.capability, "result": result, "seen": seen, "gaps": proof.gaps})
        });
        let mut report = self.rules.json();
        report["passed"] = self.passed().into();
        report["capabilities"] = capabilities.collect();
        report["left"] = self.left.clone().into();
        report["stopped"] = self.was_stopped.into();
        report
    }

    /// For tickets: the rules that failed, and the rest of the text.
    pub fn markdown(&self) -> String {
        let mut rest = String::new();
        // Writing to a string does not fail.
        let _ = self.write_rest(&mut rest);
        format!("{}\n```{}```\n", self.with_verdict(self.rules.markdown()), rest.replace('`', "'"))
    }

    /// The rules that have run may all have passed.
    fn with_verdict(&self, text: String) -> String {
        if self.was_stopped { text.replacen(": passed (", ": stopped (", 1) } else { text }
    }

    fn write_rest(&self, f: &mut impl fmt::Write) -> fmt::Result {
        if self.was_stopped {
            writeln!(f, "\nThe run was stopped before its end.")?;
        }
        for (number, left) in self.left.iter().enumerate() {
            let heading = if number == 0 { "\nCould not be deleted:\n" } else { "" };
            writeln!(f, "{heading}  {}", printable(left))?;
        }
        writeln!(f, "\nCapabilities:")?;
        let width =
            self.capabilities.iter().map(|it| it.capability.len()).max().unwrap_or_default();
        for proof in &self.capabilities {
            let (result, seen) = proof.outcome();
            let seen = seen.map(|it| format!(": {}", printable(it))).unwrap_or_default();
            writeln!(f, "  {:width$}  {result}{seen}", proof.capability)?;
            for gap in &proof.gaps {
                writeln!(f, "  {:width$}    except {}", "", printable(gap))?;
            }
        }
        Ok(())
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.with_verdict(self.rules.to_string()))?;
        let is_ours = |id: &str| super::rules().any(|rule| rule.id == id);
        let mut failed =
            self.rules.rows.iter().filter(|it| matches!(it.result, Err(Problem::Failed(_))));
        if let Some(row) = failed.find(|row| is_ours(row.rule.id)) {
            writeln!(f, "\nTo repeat one finding alone, add for example --only {}.", row.rule.id)?;
        }
        self.write_rest(f)
    }
}

impl Proof {
    fn outcome(&self) -> (&'static str, Option<&str>) {
        match &self.result {
            Ok(()) => ("proved", None),
            Err(Problem::Failed(rules)) => ("failed", Some(rules)),
            Err(Problem::NotTested(reason)) => ("not tested", Some(reason)),
        }
    }
}
