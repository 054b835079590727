//! Defines [`Finding`], which is one problem with all the information that a report shows about it.

use csi_manifests::Location;

use super::Rule;

/// One problem that a rule has found, with its location and its fix.
///
/// [`Annotated::findings`](super::Annotated::findings) returns the findings of a run. A rule can
/// have several findings, which its [`Row`](super::Row) sums up in one [`Problem`](super::Problem).
/// See [how to read the result](crate#read-the-result).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Finding {
    /// The rule that is broken. Its severity is the severity of the finding.
    pub rule: &'static Rule,
    /// The value that a user can pass to `--skip` to suppress this finding. It is the rule's ID,
    /// optionally followed by a colon and the name of the affected object or test case.
    pub case: String,
    /// The description of what is wrong.
    pub message: String,
    /// The location of the problem in the manifests, if the finding is about manifests.
    pub location: Option<Location>,
    /// The advice on how to fix the problem.
    pub fix: String,
    /// The YAML to paste into the manifests, if `fix` refers to YAML.
    pub paste: Option<String>,
    /// The last lines of the driver's log before the failure, without secrets.
    pub log: Vec<String>,
}

impl Finding {
    /// Returns a finding that has only a message and the rule's default advice on how to fix it.
    /// The finding names no object or test case.
    pub(super) fn new(rule: &'static Rule, message: String) -> Self {
        let case = rule.id.to_owned();
        let fix = rule.fix.to_owned();
        Self { rule, case, message, location: None, fix, paste: None, log: Vec::new() }
    }
}
