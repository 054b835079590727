//! Writes a report for people, programs, CI and tickets.

use std::collections::BTreeMap;
use std::fmt;

use serde_json::{Value, json};

use super::{Problem, Report, Rule, Severity};

/// Summary, failures, and what was not tested.
impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}: {}", self.plugin, self.summary())?;
        for (rule, seen) in self.failures() {
            writeln!(f, "\n{} {}: {}", rule.severity, rule.id, rule.title)?;
            writeln!(f, "  seen  {}", printable(seen))?;
            writeln!(f, "  why   {}", rule.reason)?;
            writeln!(f, "  fix   {}", rule.fix)?;
        }
        let mut not_tested = BTreeMap::<_, usize>::new();
        for row in &self.rows {
            if let Err(Problem::NotTested(reason)) = &row.result {
                *not_tested.entry(reason).or_default() += 1;
            }
        }
        for (number, (reason, rules)) in not_tested.iter().enumerate() {
            let heading = if number == 0 { "\nRules that were not tested:\n" } else { "" };
            writeln!(f, "{heading}  {rules:>2}  {}", printable(reason))?;
        }
        Ok(())
    }
}

impl Report {
    /// How it went, in a line.
    fn summary(&self) -> String {
        let counts = ["MUST", "BREAKS", "ADVICE", "passed", "not tested"].map(|name| {
            let count = self.rows.iter().filter(|row| row.outcome() == name).count();
            if count > 0 { format!(", {count} {name}") } else { String::new() }
        });
        let verdict = if self.passed() { "passed" } else { "failed" };
        format!("{verdict} ({})", counts.concat().trim_start_matches(", "))
    }

    /// The rules that failed, and what was seen. The worst come first.
    fn failures(&self) -> impl Iterator<Item = (&'static Rule, &str)> {
        let failed = self.rows.iter().filter_map(|row| match &row.result {
            Err(Problem::Failed(seen)) => Some((row.rule, seen.as_str())),
            _ => None,
        });
        let mut failed: Vec<_> = failed.collect();
        failed.sort_by_key(|(rule, _)| rule.severity);
        failed.into_iter()
    }

    /// For programs.
    pub fn json(&self) -> Value {
        let rules = self.rows.iter().map(|row| {
            let rule = row.rule;
            let (result, seen) = match &row.result {
                Ok(()) => ("passed", None),
                Err(Problem::Failed(seen)) => ("failed", Some(seen)),
                Err(Problem::NotTested(reason)) => ("not_tested", Some(reason)),
            };
            json!({
                "id": rule.id, "title": rule.title, "severity": rule.severity.to_string(),
                "result": result, "seen": seen,
                "reason": rule.reason, "fix": rule.fix, "source": rule.source,
            })
        });
        json!({
            "plugin": self.plugin, "passed": self.passed(), "seconds": self.took.as_secs_f64(),
            "rules": rules.collect::<Value>(),
        })
    }

    /// For CI: a test case for each rule.
    pub fn junit(&self) -> String {
        let mut cases = String::new();
        let (mut failures, mut skipped) = (0, 0);
        for row in &self.rows {
            let rule = row.rule;
            let result = match &row.result {
                Ok(()) => String::new(),
                Err(Problem::Failed(seen)) if self.fails(row) => {
                    failures += 1;
                    let text = format!("{}\n{}\n{}", seen, rule.reason, rule.fix);
                    let (seen, text) = (xml(seen), xml(&text));
                    format!(
                        "<failure message=\"{seen}\" type=\"{}\">{text}</failure>",
                        rule.severity
                    )
                }
                Err(Problem::Failed(text) | Problem::NotTested(text)) => {
                    skipped += 1;
                    format!("<skipped message=\"{}\"/>", xml(text))
                }
            };
            let name = xml(&format!("{} {}", rule.id, rule.title));
            cases += &format!(
                "  <testcase classname=\"csi-identity\" name=\"{name}\">{result}</testcase>\n"
            );
        }
        let (name, tests, time) = (xml(&self.plugin), self.rows.len(), self.took.as_secs_f64());
        format!(
            "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n\
             <testsuite name=\"{name}\" tests=\"{tests}\" failures=\"{failures}\" \
             skipped=\"{skipped}\" time=\"{time:.3}\">\n{cases}</testsuite>\n"
        )
    }

    /// For tickets: a table of the rules that failed.
    pub fn markdown(&self) -> String {
        let mut out = format!("**{}**: {}\n", cell(&self.plugin), self.summary());
        if self.failures().next().is_some() {
            out += "\n| rule | seen | why | fix |\n| --- | --- | --- | --- |\n";
        }
        for (Rule { id, title, severity, reason, fix, .. }, seen) in self.failures() {
            let seen = cell(seen);
            out += &format!("| {severity} {id}: {title} | {seen} | {reason} | {fix} |\n");
        }
        out
    }
}

pub(super) fn as_text(subjects: &[(&str, Vec<&Rule>)]) -> String {
    let mut out = String::new();
    for (subject, rules) in subjects {
        out += &format!("{subject}\n");
        for Rule { id, severity, title, .. } in rules {
            out += &format!("  {id}  {severity:<6}  {title}\n");
        }
    }
    out
}

pub(super) fn as_markdown(subjects: &[(&str, Vec<&Rule>)]) -> String {
    let mut out = String::from("# Rules\n");
    for (subject, rules) in subjects {
        out += &format!("\n## {subject}\n");
        for Rule { id, severity, title, source, reason, fix, .. } in rules {
            out += &format!("\n### {id}: {title}\n\n{severity}. {reason}\n\n");
            out += &format!("Fix: {fix}\n\nSource: {source}.\n");
        }
    }
    out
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

/// Escapes control characters, so that text from a plugin stays in its line and cannot steer a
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
