//! Writes a report for people, scripts, CI and tickets.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use serde_json::{Value, json};

use super::{Problem, Report, Rule, Severity};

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
    /// More about the findings, by the ID of their rule.
    pub details: BTreeMap<&'static str, Detail>,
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
    report: &'a Report,
    notes: &'a Notes,
}

impl Report {
    /// Adds the notes of the run to each format.
    pub fn with<'a>(&'a self, notes: &'a Notes) -> Annotated<'a> {
        Annotated { report: self, notes }
    }

    /// For scripts.
    pub fn json(&self) -> Value {
        self.with(&Notes::default()).json()
    }

    /// For CI: a test case for each rule.
    pub fn junit(&self) -> String {
        self.with(&Notes::default()).junit()
    }

    /// For tickets: a table of the rules that failed.
    pub fn markdown(&self) -> String {
        self.with(&Notes::default()).markdown()
    }
}

/// Summary, failures, and what was not tested.
impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.with(&Notes::default()).fmt(f)
    }
}

impl fmt::Display for Annotated<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}: {}", self.report.plugin, self.summary())?;
        if let Some(reason) = self.why_incomplete() {
            writeln!(f, "  {}", printable(&reason))?;
        }
        for (rule, seen) in self.failures() {
            writeln!(f, "\n{} {}: {}", rule.severity, rule.id, rule.title)?;
            writeln!(f, "  seen  {}", printable(seen))?;
            writeln!(f, "  why   {}", rule.reason)?;
            writeln!(f, "  fix   {}", rule.fix)?;
            let Some(detail) = self.notes.details.get(rule.id) else { continue };
            writeln!(f, "  case  {}", detail.cases.join(","))?;
            for line in &detail.log {
                writeln!(f, "  log   {}", printable(line))?;
            }
        }
        if !self.notes.details.is_empty() {
            writeln!(
                f,
                "\nPass a case to --only to repeat its finding, or to --skip to accept it."
            )?;
        }
        if let Some(log) = &self.notes.log {
            writeln!(f, "\nThe driver's log is in {}", log.display())?;
        }
        let mut not_tested = BTreeMap::<_, Vec<_>>::new();
        for row in &self.report.rows {
            if let Err(Problem::NotTested(reason)) = &row.result {
                not_tested
                    .entry(reason)
                    .or_default()
                    .push(row.rule.id.trim_start_matches("CSI-ID-"));
            }
        }
        for (number, (reason, ids)) in not_tested.iter().enumerate() {
            let heading = if number == 0 { "\nRules that were not tested:\n" } else { "" };
            writeln!(
                f,
                "{heading}  {:>2}  {} (CSI-ID-{})",
                ids.len(),
                printable(reason),
                ids.join(", ")
            )?;
        }
        Ok(())
    }
}

impl Annotated<'_> {
    /// The result of the whole run.
    pub fn verdict(&self) -> Verdict {
        if self.notes.incomplete == Some(Incomplete::Stopped) {
            Verdict::Stopped
        } else if self.report.rows.iter().any(|row| self.report.fails(row)) {
            Verdict::Failed
        } else if self.why_incomplete().is_some() {
            Verdict::NotChecked
        } else {
            Verdict::Passed
        }
    }

    /// For scripts.
    pub fn json(&self) -> Value {
        let rules = self.report.rows.iter().map(|row| {
            let rule = row.rule;
            let (result, seen) = match &row.result {
                Ok(()) => ("passed", None),
                Err(Problem::Failed(seen)) => ("failed", Some(seen)),
                Err(Problem::NotTested(reason)) => ("not_tested", Some(reason)),
            };
            let mut entry = json!({
                "id": rule.id, "title": rule.title, "severity": rule.severity.to_string(),
                "result": result, "seen": seen,
                "reason": rule.reason, "fix": rule.fix, "source": rule.source,
            });
            if let Some(detail) = self.notes.details.get(rule.id) {
                entry["cases"] = detail.cases.clone().into();
                entry["log"] = detail.log.clone().into();
            }
            entry
        });
        json!({
            "plugin": self.report.plugin, "passed": self.verdict() == Verdict::Passed,
            "verdict": self.verdict().name().replace(' ', "_"), "incomplete": self.why_incomplete(),
            "log": self.notes.log.as_ref().map(|path| path.display().to_string()),
            "seconds": self.report.took.as_secs_f64(), "rules": rules.collect::<Value>(),
        })
    }

    /// For CI: a test case for each rule, and one with an error if the run is incomplete.
    pub fn junit(&self) -> String {
        self.junit_with_output("")
    }

    /// For tickets: a table of the rules that failed.
    pub fn markdown(&self) -> String {
        let mut out = format!("**{}**: {}\n", cell(&self.report.plugin), self.summary());
        if let Some(reason) = self.why_incomplete() {
            out += &format!("\n{}\n", cell(&reason));
        }
        if self.failures().next().is_some() {
            out += "\n| rule | seen | why | fix |\n| --- | --- | --- | --- |\n";
        }
        for (Rule { id, title, severity, reason, fix, .. }, seen) in self.failures() {
            let seen = cell(seen);
            out += &format!("| {severity} {id}: {title} | {seen} | {reason} | {fix} |\n");
        }
        out
    }

    pub(super) fn junit_with_output(&self, output: &str) -> String {
        let test_case = |name: &str, result: &str| {
            format!(
                "  <testcase classname=\"csi-identity\" name=\"{}\">{result}</testcase>\n",
                xml(name)
            )
        };
        let mut body = String::new();
        let mut failures = 0;
        let mut skipped = 0;
        for row in &self.report.rows {
            let rule = row.rule;
            let result = match &row.result {
                Ok(()) => String::new(),
                Err(Problem::Failed(seen)) if self.report.fails(row) => {
                    failures += 1;
                    let log =
                        self.notes.details.get(rule.id).into_iter().flat_map(|detail| &detail.log);
                    let lines =
                        [seen, rule.reason, rule.fix].into_iter().chain(log.map(String::as_str));
                    let text = lines.map(xml).collect::<Vec<_>>().join("\n");
                    format!(
                        "<failure message=\"{}\" type=\"{}\">{text}</failure>",
                        xml(seen),
                        rule.severity
                    )
                }
                Err(Problem::Failed(text) | Problem::NotTested(text)) => {
                    skipped += 1;
                    format!("<skipped message=\"{}\"/>", xml(text))
                }
            };
            body += &test_case(&format!("{} {}", rule.id, rule.title), &result);
        }
        let error =
            self.why_incomplete().map(|reason| format!("<error message=\"{}\"/>", xml(&reason)));
        let errors = usize::from(error.is_some());
        body.extend(error.map(|error| test_case("The run is complete", &error)));
        if !output.is_empty() {
            let lines = output.lines().map(xml).collect::<Vec<_>>().join("\n");
            body += &format!("  <system-out>{lines}\n  </system-out>\n");
        }
        let name = xml(&self.report.plugin);
        let tests = self.report.rows.len() + errors;
        let time = self.report.took.as_secs_f64();
        format!(
            "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n\
             <testsuite name=\"{name}\" tests=\"{tests}\" failures=\"{failures}\" \
             skipped=\"{skipped}\" errors=\"{errors}\" time=\"{time:.3}\">\n{body}</testsuite>\n"
        )
    }

    fn why_incomplete(&self) -> Option<String> {
        let mut rows = self.report.rows.iter();
        match &self.notes.incomplete {
            Some(Incomplete::Stopped) => Some("the run was stopped before its end".to_owned()),
            Some(Incomplete::NotChecked(reason)) => Some(reason.clone()),
            None if rows.any(|row| !matches!(row.result, Err(Problem::NotTested(_)))) => None,
            None => Some("no rule could be tested".to_owned()),
        }
    }

    /// The verdict and the numbers of rules, in one line.
    fn summary(&self) -> String {
        let counts =
            ["MUST", "BREAKS", "ADVICE", "passed", "not tested"].into_iter().filter_map(|name| {
                let count = self.report.rows.iter().filter(|row| row.outcome() == name).count();
                (count > 0).then(|| format!("{count} {name}"))
            });
        match counts.collect::<Vec<_>>().join(", ") {
            counts if counts.is_empty() => self.verdict().name().to_owned(),
            counts => format!("{} ({counts})", self.verdict().name()),
        }
    }

    /// The rules that failed, and what was seen. The worst come first.
    fn failures(&self) -> impl Iterator<Item = (&'static Rule, &str)> {
        let failed = self.report.rows.iter().filter_map(|row| match &row.result {
            Err(Problem::Failed(seen)) => Some((row.rule, seen.as_str())),
            _ => None,
        });
        let mut failed: Vec<_> = failed.collect();
        failed.sort_by_key(|(rule, _)| rule.severity);
        failed.into_iter()
    }
}

impl Verdict {
    fn name(self) -> &'static str {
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

/// Escapes control characters, so that text from a driver stays in its line and cannot steer a
/// terminal.
pub fn printable(text: &str) -> String {
    let escape = |c: char| if c.is_control() { c.escape_default().to_string() } else { c.into() };
    text.chars().map(escape).collect()
}

fn xml(text: &str) -> String {
    let text = printable(text).replace('&', "&amp;").replace('<', "&lt;");
    text.replace('>', "&gt;").replace('"', "&quot;")
}

fn cell(text: &str) -> String {
    printable(text).replace('|', "\\|").replace('<', "&lt;")
}
