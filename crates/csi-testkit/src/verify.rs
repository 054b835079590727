//! Checks a driver against the rules of CSI and of the driver's clients, such as the kubelet and
//! the sidecars.
//!
//! Call [`verify()`] to get a [`Report`]. The crate's front page shows [how to read the
//! result](crate#read-the-result), and how the types of this module relate. The submodules add
//! rules for [`manifests`] and for [`volumes`].

mod escape;
mod finding;
mod formats;
mod listing;
pub mod manifests;
mod report;
mod rules;
#[cfg(test)]
pub(crate) mod tests;
pub mod volumes;

use std::io;
use std::time::{Duration, Instant};

use csi_identity::Endpoint;
use grpc_socket::{Channel, ConnectOptions};
use tokio::time::sleep;

use crate::{Observation, ObserveOptions, observe};

pub use csi_identity::printable;
pub use csi_manifests::Location;
pub use finding::Finding;
pub use listing::Listing;
pub use report::{Annotated, Detail, Incomplete, Notes, Verdict};
pub use rules::{Problem, RULES, Rule, Severity, end_finding};

/// Calls the driver at an endpoint, and checks its responses against the rules for Kubernetes.
/// Waits up to 10 seconds for the driver to start.
///
/// Call [`Report::assert_passed`] on the result, or [read the findings](crate#read-the-result).
///
/// ```no_run
/// # async fn test(endpoint: csi_identity::Endpoint) -> std::io::Result<()> {
/// csi_testkit::verify(endpoint).await?.assert_passed();
/// # Ok(())
/// # }
/// ```
///
/// # Errors
///
/// Fails if nothing listens at the endpoint.
pub async fn verify(plugin: Endpoint) -> io::Result<Report> {
    let timeout = Duration::from_secs(10);
    let channel = Channel::new(plugin.clone(), &ConnectOptions { timeout, ..Default::default() });
    let started = Instant::now();
    while channel.connect().await.is_err() && started.elapsed() < timeout {
        sleep(Duration::from_millis(10)).await;
    }
    let observation = observe(&plugin, &ObserveOptions::default()).await?;
    Ok(Report::new(&observation, Profile::Kubernetes))
}

/// Returns a list of all rules, with one line for each rule. To select rules, use [`Listing`].
pub fn rules_as_text() -> String {
    Listing::new(|_| true).text()
}

/// Returns a Markdown page that explains each rule and its fix. To select rules, use [`Listing`].
pub fn rules_as_markdown() -> String {
    Listing::new(|_| true).markdown()
}

/// The environment that a driver is checked for, which selects the rules to apply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Profile {
    /// Only the rules of the CSI specification, gRPC and protobuf.
    Spec,
    /// The rules of the specification, and the requirements of Kubernetes and its sidecars.
    #[default]
    Kubernetes,
    /// The rules of the specification, and the requirements of Nomad.
    Nomad,
}

/// The result of checking a driver, with one [`Row`] for each rule.
///
/// In a test, call [`assert_passed`](Self::assert_passed). To read the verdict and the [`Finding`]s
/// in code, combine the report with its [`Notes`] by calling [`with`](Self::with). See [how to read
/// the result](crate#read-the-result). `Display` formats the report as text for people.
#[derive(Clone, Debug)]
pub struct Report {
    /// The title of the report, which is usually the driver's name, version and socket.
    pub plugin: String,
    /// The result of each rule that was applied.
    pub rows: Vec<Row>,
    /// Whether the driver also fails if it only breaks a recommendation, which is a rule with the
    /// severity [`Severity::Advice`].
    pub strict: bool,
    /// How long the checks took.
    pub took: Duration,
}

/// The result of one rule in a [`Report`].
///
/// Use the rows to see which rules passed or were not tested. A row sums up all failures of its
/// rule in one [`Problem`]. To get each failure separately, as a [`Finding`], [read the
/// result](crate#read-the-result) through [`Report::with`].
#[derive(Clone, Debug)]
pub struct Row {
    /// The rule that was applied.
    pub rule: &'static Rule,
    /// `Ok` if the rule passed. Otherwise, the problem says whether the rule failed or was not
    /// tested.
    pub result: Result<(), Problem>,
}

impl Row {
    /// Returns a failed row whose text joins the findings of one rule with `separator`. Returns
    /// `None` if there are no findings.
    fn from_findings(findings: &[Finding], separator: &str) -> Option<Self> {
        // A loss of data raises the severity of a finding, so the row takes the worst severity.
        let rule = findings.iter().map(|finding| finding.rule).min_by_key(|rule| rule.severity)?;
        let messages: Vec<_> = findings
            .iter()
            .map(|Finding { case, message, .. }| match case.split_once(':') {
                Some((_rule_id, case_name)) => format!("{case_name}: {message}"),
                None => message.clone(),
            })
            .collect();
        Some(Self { rule, result: Err(Problem::Failed(messages.join(separator))) })
    }

    /// Returns the word for this result in a report: `passed`, `not tested`, or the severity of a
    /// failed rule.
    fn result_label(&self) -> &'static str {
        match self.result {
            Ok(()) => "passed",
            Err(Problem::Failed(_)) => self.rule.severity.name(),
            Err(Problem::NotTested(_)) => "not tested",
        }
    }
}

impl Report {
    /// Checks the recorded responses of a driver against the rules of a profile.
    ///
    /// [`verify()`] calls this function. Call it yourself only after [`observe`], if you need other
    /// options or another profile.
    pub fn new(observation: &Observation, profile: Profile) -> Self {
        let end_rule = end_finding(observation).map(|(rule, _)| rule.id);
        let rules = RULES.iter().flat_map(|(_, rules)| *rules);
        let rules = rules.filter(|rule| rule.applies(profile) || end_rule == Some(rule.id));
        let rows = rules.map(|rule| Row { rule, result: rule.check(observation) }).collect();
        Self { plugin: observation.plugin.to_string(), rows, strict: false, took: observation.took }
    }

    /// Whether the driver has passed. The driver passes if at least one rule was tested and no
    /// finding fails the driver.
    pub fn passed(&self) -> bool {
        self.with(&Notes::default()).verdict() == Verdict::Passed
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

    /// Whether breaking this rule makes the driver fail the whole check. A rule that is only a
    /// recommendation does so only if [`strict`](Self::strict) is set.
    fn is_failed_by(&self, rule: &Rule) -> bool {
        self.strict || rule.severity != Severity::Advice
    }
}
