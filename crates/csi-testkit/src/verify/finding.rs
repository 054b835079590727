//! One problem that a rule has found, with everything that a report says about it.

use std::fmt;

use super::Rule;

/// One problem that a rule has found.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Finding {
    /// The rule, which has the severity.
    pub rule: &'static Rule,
    /// The value for `--skip` that accepts this finding: `RULE` or `RULE:CASE`.
    pub case: String,
    /// What is wrong.
    pub message: String,
    /// Where it is in the manifests.
    pub location: Option<Location>,
    /// What to do.
    pub fix: String,
    /// The YAML that the fix refers to.
    pub paste: Option<String>,
    /// The last lines of the driver's log before the failure, without secrets.
    pub log: Vec<String>,
}

/// A place in the manifests.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Location {
    /// `None` for the standard input, and for other text without a name.
    pub file: Option<String>,
    /// The line in that file, from 1.
    pub line: usize,
    /// The Helm template that the object was rendered from.
    pub template: Option<String>,
    /// The field in question, without the rest of its line, which may contain secrets.
    pub snippet: String,
}

impl Finding {
    pub(super) fn new(rule: &'static Rule, message: String) -> Self {
        let case = rule.id.to_owned();
        let fix = rule.fix.to_owned();
        Self { rule, case, message, location: None, fix, paste: None, log: Vec::new() }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.file {
            Some(file) => write!(f, "{file}:{}", self.line)?,
            None => write!(f, "line {} of the input", self.line)?,
        }
        self.template.iter().try_for_each(|template| write!(f, ", rendered from {template}"))
    }
}
