//! Judges a driver by the rules of CSI and of its callers.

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

pub use csi_manifests::Location;
pub use escape::printable;
pub use finding::Finding;
pub use listing::Listing;
pub use report::{Annotated, Detail, Incomplete, Notes, Verdict};
pub use rules::{Problem, RULES, Rule, Severity};

/// Observes the driver at an endpoint, and judges it by the rules for Kubernetes. Waits up to 10
/// seconds for the driver to start.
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
    let channel = Channel::new(plugin.clone(), &ConnectOptions::default());
    let started = Instant::now();
    while channel.connect().await.is_err() && started.elapsed() < Duration::from_secs(10) {
        sleep(Duration::from_millis(10)).await;
    }
    let seen = observe(&plugin, &ObserveOptions::default()).await?;
    Ok(Report::new(&seen, Profile::Kubernetes))
}

/// All rules, a line for each.
pub fn rules_as_text() -> String {
    Listing::new(|_| true).text()
}

/// All rules, with what happens to a driver that breaks them.
pub fn rules_as_markdown() -> String {
    Listing::new(|_| true).markdown()
}

/// A set of rules to apply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Profile {
    /// The specification, gRPC and protobuf.
    Spec,
    /// The specification, and what Kubernetes and its sidecars need.
    #[default]
    Kubernetes,
    /// The specification, and what Nomad needs.
    Nomad,
}

/// The result of each rule. It is displayed as text for people.
#[derive(Clone, Debug)]
pub struct Report {
    /// The driver's name, version and socket.
    pub plugin: String,
    /// A row for each rule.
    pub rows: Vec<Row>,
    /// Whether advice fails the driver too.
    pub strict: bool,
    /// How long it took to ask the driver.
    pub took: Duration,
}

/// The result of one rule.
#[derive(Clone, Debug)]
pub struct Row {
    /// The rule.
    pub rule: &'static Rule,
    /// What it found.
    pub result: Result<(), Problem>,
}

impl Row {
    /// Sums up the findings of one rule, if there are any.
    fn from_findings(findings: &[Finding], separator: &str) -> Option<Self> {
        let rule = findings.iter().map(|finding| finding.rule).min_by_key(|rule| rule.severity)?;
        let seen =
            findings.iter().map(|Finding { case, message, .. }| match case.split_once(':') {
                Some((_, name)) => format!("{name}: {message}"),
                None => message.clone(),
            });
        Some(Self { rule, result: Err(Problem::Failed(Vec::from_iter(seen).join(separator))) })
    }

    /// `passed`, `not tested`, or the severity of the rule that has failed.
    fn result_label(&self) -> &'static str {
        match self.result {
            Ok(()) => "passed",
            Err(Problem::Failed(_)) => self.rule.severity.name(),
            Err(Problem::NotTested(_)) => "not tested",
        }
    }
}

impl Report {
    /// Judges a driver.
    pub fn new(seen: &Observation, profile: Profile) -> Self {
        let rules = RULES.iter().flat_map(|(_, rules)| *rules).filter(|rule| rule.applies(profile));
        let rows = rules.map(|rule| Row { rule, result: rule.check(seen) }).collect();
        Self { plugin: seen.plugin.to_string(), rows, strict: false, took: seen.took }
    }

    /// Whether the driver has passed. It has not if no rule could be tested.
    pub fn passed(&self) -> bool {
        self.with(&Notes::default()).verdict() == Verdict::Passed
    }

    /// Panics with the failed rules, if there are any.
    #[track_caller]
    pub fn assert_passed(&self) {
        assert!(self.passed(), "{self}");
    }

    /// Whether a finding of this rule fails the driver.
    fn is_failed_by(&self, rule: &Rule) -> bool {
        self.strict || rule.severity != Severity::Advice
    }
}
