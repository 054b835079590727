//! Formats a report as text, JSON, JUnit XML, Markdown or GitHub Actions annotations.

use std::fmt;

use annotate_snippets::{AnnotationKind, Group, Level, Renderer, Snippet};
use serde_json::{Value, json};

use super::escape::{fenced, github, github_property, markdown, xml};
use super::printable;
use super::{Annotated, Finding, Location, Notes, Problem, Report, Verdict};

impl Report {
    /// Returns the report as JSON, for scripts. To include the details in [`Notes`], such as
    /// locations in manifests, use [`Annotated::json`].
    pub fn json(&self) -> Value {
        self.with(&Notes::default()).json()
    }

    /// Returns the report as JUnit XML, with a test case for each rule. To include the details in
    /// [`Notes`], such as locations in manifests, use [`Annotated::junit`].
    pub fn junit(&self) -> String {
        self.with(&Notes::default()).junit()
    }

    /// Returns the report as Markdown, with a section for each finding. To include the details in
    /// [`Notes`], such as locations in manifests, use [`Annotated::markdown`].
    pub fn markdown(&self) -> String {
        self.with(&Notes::default()).markdown()
    }
}

/// Shows the summary, the findings, and the rules that were not tested.
impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.with(&Notes::default()).fmt(f)
    }
}

impl fmt::Display for Annotated<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.header())?;
        self.findings().iter().try_for_each(|finding| write!(f, "\n{finding}"))?;
        f.write_str(&self.footer())
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", printable(&headline(self)))?;
        for LabelledLine { label, text, block } in labelled_lines(self) {
            writeln!(f, "  {label:<5} {}", printable(&text))?;
            f.write_str(&indented(&block.unwrap_or_default(), 8))?;
        }
        Ok(())
    }
}

impl Annotated<'_> {
    /// Returns the report as JSON, for scripts.
    pub fn json(&self) -> Value {
        let rules = self.report.rows.iter().map(|row| {
            let rule = row.rule;
            let (result, message) = match &row.result {
                Ok(()) => ("passed", None),
                Err(Problem::Failed(message)) => ("failed", Some(message)),
                Err(Problem::NotTested(reason)) => ("not_tested", Some(reason)),
            };
            let mut entry = json!({
                "id": rule.id, "title": rule.title, "severity": rule.severity.to_string(),
                "result": result, "seen": message,
                "reason": rule.reason, "fix": rule.fix, "source": rule.source,
            });
            if let Some(detail) = self.notes.details.get(rule.id) {
                entry["cases"] = detail.cases.clone().into();
                entry["log"] = detail.log.clone().into();
            }
            entry
        });
        let findings = self.findings().into_iter().map(|finding| {
            let Finding { rule, case, message, location, fix, paste, log } = finding;
            let location = location.map(|Location { file, line, template, snippet, .. }| {
                json!({"file": file, "line": line, "template": template, "snippet": snippet})
            });
            json!({
                "rule": rule.id, "severity": rule.severity.name(), "case": case, "message": message,
                "location": location, "reason": rule.reason, "fix": fix, "paste": paste, "log": log,
            })
        });
        let gaps =
            self.gaps().into_iter().map(|(reason, ids)| json!({"reason": reason, "rules": ids}));
        json!({
            "plugin": self.report.plugin, "passed": self.verdict() == Verdict::Passed,
            "verdict": self.verdict().name().replace(' ', "_"), "incomplete": self.why_incomplete(),
            "log": self.notes.log.as_ref().map(|path| path.display().to_string()),
            "seconds": self.report.took.as_secs_f64(), "rules": rules.collect::<Value>(),
            "findings": findings.collect::<Value>(), "gaps": gaps.collect::<Value>(),
            "uncalled": self.notes.uncalled,
        })
    }

    /// Returns the report as JUnit XML, with a test case for each rule. An incomplete run adds one
    /// test case with an error.
    pub fn junit(&self) -> String {
        self.junit_with_appendix("")
    }

    /// Returns the report as Markdown, with a section for each finding.
    pub fn markdown(&self) -> String {
        self.markdown_with_appendix("")
    }

    /// Returns the report as workflow commands for GitHub Actions, with one annotation for each
    /// finding and one for the summary.
    pub fn github(&self) -> String {
        self.github_with_appendix("")
    }

    /// Returns the Markdown report, with `appendix` added to the code block at its end.
    pub(super) fn markdown_with_appendix(&self, appendix: &str) -> String {
        let mut out = format!("**{}**: {}\n", markdown(&self.report.plugin), self.summary());
        out.extend(self.why_incomplete().map(|reason| format!("\n{}\n", markdown(&reason))));
        for finding in self.findings() {
            out += &format!("\n#### {}\n\n", markdown(&headline(&finding)));
            for LabelledLine { label, text, block } in labelled_lines(&finding) {
                out += &format!("- {label}: {}\n", markdown(&text));
                out.extend(block.map(|block| indented(&fenced(&block), 2)));
            }
        }
        let closing_text = self.footer() + appendix;
        if closing_text.is_empty() { out } else { format!("{out}\n{}", fenced(&closing_text)) }
    }

    /// Returns the annotations for GitHub Actions, with `appendix` added to the summary.
    pub(super) fn github_with_appendix(&self, appendix: &str) -> String {
        let mut out = String::new();
        for finding in self.findings() {
            let level = if self.report.is_failed_by(finding.rule) { "error" } else { "warning" };
            let file_properties = match &finding.location {
                Some(Location { file: Some(file), line, .. }) => {
                    format!(",file={},line={line}", github_property(file))
                }
                Some(Location { template: Some(file), .. }) => {
                    format!(",file={}", github_property(file))
                }
                _ => String::new(),
            };
            out += &format!(
                "::{level} title={}{file_properties}::{}\n",
                finding.rule.id,
                github(&finding.to_string())
            );
        }
        let level = if self.why_incomplete().is_some() { "error" } else { "notice" };
        let closing_text = github(&(self.header() + &self.footer() + appendix));
        format!("{out}::{level} title=csi-identity verify::{closing_text}\n")
    }

    /// Returns the JUnit report, with `appendix` added to the output of the test suite.
    pub(super) fn junit_with_appendix(&self, appendix: &str) -> String {
        let test_case = |name: &str, result: &str| {
            format!(
                "  <testcase classname=\"csi-identity\" name=\"{}\">{result}</testcase>\n",
                xml(name)
            )
        };
        let lines = |text: &str| text.lines().map(xml).collect::<Vec<_>>().join("\n");
        let mut body = String::new();
        let mut failures = 0;
        let mut skipped = 0;
        for row in &self.report.rows {
            let rule = row.rule;
            let findings: Vec<_> = self.findings_of(row).iter().map(Finding::to_string).collect();
            let text = lines(&findings.join("\n"));
            let result = match &row.result {
                Ok(()) => String::new(),
                Err(Problem::Failed(message)) if self.report.is_failed_by(rule) => {
                    failures += 1;
                    format!(
                        "<failure message=\"{}\" type=\"{}\">{text}</failure>",
                        xml(message),
                        rule.severity
                    )
                }
                Err(Problem::Failed(message) | Problem::NotTested(message)) => {
                    skipped += 1;
                    format!("<skipped message=\"{}\">{text}</skipped>", xml(message))
                }
            };
            body += &test_case(&format!("{} {}", rule.id, rule.title), &result);
        }
        let error =
            self.why_incomplete().map(|reason| format!("<error message=\"{}\"/>", xml(&reason)));
        let errors = usize::from(error.is_some());
        body.extend(error.map(|error| test_case("The run is complete", &error)));
        let closing_text = lines(&(self.header() + &self.footer() + appendix));
        let name = xml(&self.report.plugin);
        let tests = self.report.rows.len() + errors;
        let time = self.report.took.as_secs_f64();
        format!(
            "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n\
             <testsuite name=\"{name}\" tests=\"{tests}\" failures=\"{failures}\" \
             skipped=\"{skipped}\" errors=\"{errors}\" time=\"{time:.3}\">\n\
             {body}  <system-out>{closing_text}\n  </system-out>\n</testsuite>\n"
        )
    }

    /// Returns the text above the findings: the title, the summary, and the reason why the run is
    /// incomplete.
    fn header(&self) -> String {
        let mut out = format!("{}: {}\n", printable(&self.report.plugin), self.summary());
        out.extend(self.why_incomplete().map(|reason| format!("  {}\n", printable(&reason))));
        out
    }

    /// Returns the text below the findings: a hint about `--skip`, the path of the log, and the
    /// rules and services that were not tested.
    fn footer(&self) -> String {
        let mut out = String::new();
        if !self.findings().is_empty() {
            out += "\nTo accept a finding, pass its case to --skip.\n";
        }
        if let Some(log) = &self.notes.log {
            out += &format!("\nThe driver's log is in {}\n", printable(&log.to_string_lossy()));
        }
        for (number, (reason, ids)) in self.gaps().iter().enumerate() {
            let heading =
                if number == 0 { "\nRules that were not tested, or only in part:\n" } else { "" };
            let list = ids.join(", ").replace(", CSI-ID-", ", ");
            out += &format!("{heading}  {:>2}  {} ({list})\n", ids.len(), printable(reason));
        }
        out.extend(self.notes.uncalled.iter().map(|line| format!("\n{line}\n")));
        out
    }
}

/// Returns the first line of a finding, with its severity, rule ID and message.
fn headline(finding: &Finding) -> String {
    format!("{} {}: {}", finding.rule.severity, finding.rule.id, finding.message)
}

/// One line below the headline of a finding, such as its fix.
struct LabelledLine {
    label: &'static str,
    text: String,
    /// The lines of YAML that are shown below the text.
    block: Option<String>,
}

/// Returns the lines that follow the headline of a finding.
fn labelled_lines(finding: &Finding) -> Vec<LabelledLine> {
    let Finding { rule, case, location, fix, paste, log, .. } = finding;
    let plain = |label, text: &str| LabelledLine { label, text: text.to_owned(), block: None };
    let mut lines = Vec::new();
    if let Some(location) = location {
        let block = Some(render_snippet(location));
        lines.push(LabelledLine { label: "at", text: location.to_string(), block });
    }
    lines.push(plain("rule", rule.title));
    lines.push(plain("why", rule.reason));
    lines.push(LabelledLine { label: "fix", text: fix.clone(), block: paste.clone() });
    lines.push(plain("case", case));
    lines.extend(log.iter().map(|line| plain("log", line)));
    lines
}

/// Draws the YAML at a location with its line number and an underline, as a compiler does.
fn render_snippet(location: &Location) -> String {
    let text = printable(&location.snippet);
    let source = Snippet::source(&text).line_start(location.line);
    let source = source.annotation(AnnotationKind::Primary.span(0..text.len()));
    let drawn = Renderer::plain().render(&[Group::with_level(Level::ERROR).element(source)]);
    Vec::from_iter(drawn.lines().filter(|line| line.trim() != "|")).join("\n")
}

/// Indents each line by `width` spaces, and escapes its control characters.
fn indented(block: &str, width: usize) -> String {
    block.lines().map(|line| format!("{:width$}{}\n", "", printable(line))).collect()
}
