//! One problem that a rule has found, with everything that a report says about it.

use csi_manifests::Location;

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

impl Finding {
    pub(super) fn new(rule: &'static Rule, message: String) -> Self {
        let case = rule.id.to_owned();
        let fix = rule.fix.to_owned();
        Self { rule, case, message, location: None, fix, paste: None, log: Vec::new() }
    }
}
