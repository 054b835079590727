//! The rules, as tables that say what a good driver does, why, and how to fix one that does not.

mod capabilities;
mod identity;
mod node;
mod probe;
mod process;
mod protocol;

use std::borrow::Cow;
use std::fmt;
use std::time::Duration;

use csi_proto::csi::v1::{GetPluginInfoResponse, NodeGetInfoResponse};
use tonic::Code;

use super::Profile;
use crate::observation::{Answers, Failure, NoAnswer, Observation, Process, Socket};

/// All rules by subject.
pub static RULES: [(&str, &[Rule]); 6] = [
    ("Identity service", identity::RULES),
    ("Capabilities", capabilities::RULES),
    ("Probe", probe::RULES),
    ("Node", node::RULES),
    ("gRPC", protocol::RULES),
    ("Socket and process", process::RULES),
];

/// A rule for drivers.
#[derive(Debug)]
pub struct Rule {
    /// Its name, which never changes: `CSI-ID-010`.
    pub id: &'static str,
    /// What a good driver does.
    pub title: &'static str,
    /// How bad it is to break the rule.
    pub severity: Severity,
    /// Where the rule comes from.
    pub source: &'static str,
    /// What happens because of a driver that breaks it.
    pub reason: &'static str,
    /// How to fix the driver.
    pub fix: &'static str,
    pub(super) test: RuleTest,
}

/// How bad it is to break a rule. The worst comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// The specification, gRPC or protobuf does not allow it.
    Must,
    /// It is allowed, but causes trouble with callers in these environments.
    Breaks(&'static [Profile]),
    /// It works, but something else would be better.
    Advice,
}

/// Why a rule did not pass.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Problem {
    /// The driver breaks the rule. The text says what was seen.
    Failed(String),
    /// The rule could not be tested, for this reason.
    NotTested(String),
}

/// What a rule looks at.
#[derive(Clone, Copy, Debug)]
pub(super) enum RuleTest {
    /// GetPluginInfo's response on each socket.
    PluginInfo(fn(&GetPluginInfoResponse) -> RuleResult),
    /// NodeGetInfo's response on the driver's socket.
    NodeInfo(fn(&NodeGetInfoResponse) -> RuleResult),
    /// The driver's socket, which is where a kubelet asks.
    NodeSocket(fn(&Socket) -> RuleResult),
    /// Each socket.
    EachSocket(fn(&Socket) -> RuleResult),
    /// Start and stop.
    Process(fn(&Process) -> RuleResult),
    /// Everything.
    WholeDriver(fn(&Observation) -> RuleResult),
    /// More than an observation has. The [`Check`] of the rule runs with this flag.
    NeedsFlag(&'static str),
}

/// A rule whose test takes other input than an observation.
pub(super) struct RuleCheck<T> {
    pub(super) rule: Rule,
    pub(super) test: T,
}

/// Declares such rules like all other rules. The public [`Rule`] cannot depend on their input.
macro_rules! checks {
    ($flag:literal, $(Rule {
        id: $id:expr, title: $title:expr, severity: $severity:expr, source: $source:expr,
        reason: $reason:expr, fix: $fix:expr, test: $test:expr,
    },)+) => {
        &[$($crate::verify::rules::RuleCheck {
            rule: $crate::verify::Rule {
                id: $id, title: $title, severity: $severity, source: $source,
                reason: $reason, fix: $fix, test: $crate::verify::rules::RuleTest::NeedsFlag($flag),
            },
            test: $test,
        },)+]
    };
}
pub(super) use checks;

const NEEDS_ALL_SOCKETS: &str = "needs --one-socket or --controller-endpoint, to know all sockets";

/// The controller plugin, if it is another one than the node plugin.
fn separate_controller_socket(seen: &Observation) -> Result<&Socket, Problem> {
    let reason =
        if seen.complete { "the same socket has both services" } else { NEEDS_ALL_SOCKETS };
    seen.controller.as_ref().ok_or_else(|| Problem::NotTested(reason.to_owned()))
}

type RuleResult = Result<(), Problem>;

impl Rule {
    /// Judges a driver by this rule.
    pub fn check(&self, seen: &Observation) -> Result<(), Problem> {
        let seen = &*without_unused_services(seen);
        match self.test {
            RuleTest::PluginInfo(test) => on_each_socket(seen, |socket| test(socket.info.first()?)),
            RuleTest::NodeInfo(test) => test(seen.plugin.node_info.first()?),
            RuleTest::NodeSocket(test) => on_socket(&seen.plugin, test),
            RuleTest::EachSocket(test) => on_each_socket(seen, test),
            RuleTest::Process(test) => test(process_record(seen)?),
            RuleTest::WholeDriver(test) => test(seen),
            RuleTest::NeedsFlag(flag) => not_tested(format!("needs {flag}")),
        }
    }

    pub(super) fn applies(&self, profile: Profile) -> bool {
        match self.severity {
            Severity::Must => true,
            Severity::Breaks(profiles) => profiles.contains(&profile),
            Severity::Advice => profile != Profile::Spec,
        }
    }
}

/// Leaves out the calls that nobody makes if the controller has its own socket: Controller calls to
/// the node's socket, and Node calls to the controller's socket.
fn without_unused_services(seen: &Observation) -> Cow<'_, Observation> {
    fn mark_unimplemented<T>(unused: &mut Answers<T>, used: &Answers<T>) {
        for call in unused.calls.iter_mut().filter(|_| used.is_served() == Some(true)) {
            let message = "the other socket has this service".to_owned();
            call.result =
                Err(Failure::Error { code: Code::Unimplemented, message, has_details: false });
        }
    }
    let Some(mut controller) = seen.controller.clone() else { return Cow::Borrowed(seen) };
    let mut node = seen.plugin.clone();
    mark_unimplemented(&mut node.controller, &controller.controller);
    mark_unimplemented(&mut node.group_controller, &controller.group_controller);
    mark_unimplemented(&mut node.snapshot_metadata, &controller.snapshot_metadata);
    node.with_secret.calls.clear();
    node.declared_rpcs.retain(|(_, answers)| answers.rpc.starts_with("Node/"));
    mark_unimplemented(&mut controller.node, &node.node);
    mark_unimplemented(&mut controller.node_info, &node.node_info);
    controller.declared_rpcs.retain(|(_, answers)| !answers.rpc.starts_with("Node/"));
    let process = seen.process.clone();
    Cow::Owned(Observation { plugin: node, controller: Some(controller), process, ..*seen })
}

/// Stops the test if the only known socket seems to be meant for the `other` service. Some drivers
/// register both services in each process, and leave the unused service empty.
fn skip_if_service_is_unused<A, B, C>(
    seen: &Observation,
    (call, sibling): (&Answers<A>, &Answers<B>),
    other: &Answers<C>,
) -> RuleResult {
    let Err(error) = call.first() else { return Ok(()) };
    let is_empty = error.to_string().contains("nil pointer")
        || sibling.first().is_err_and(|same| same.failure == error.failure);
    if is_empty && !seen.complete && other.first().is_ok() {
        skip_if_unimplemented(call)?;
        return not_tested(format!("{NEEDS_ALL_SOCKETS}; {error}"));
    }
    Ok(())
}

/// The worst result of all sockets.
fn on_each_socket(seen: &Observation, test: impl Fn(&Socket) -> RuleResult) -> RuleResult {
    let mut result = not_tested("no socket");
    for (name, socket) in seen.sockets() {
        match on_socket(socket, &test) {
            Err(Problem::Failed(seen)) => return failed(format!("{name}{seen}")),
            Err(Problem::NotTested(_)) if result.is_ok() => {}
            outcome => result = outcome,
        }
    }
    result
}

fn on_socket(socket: &Socket, test: impl Fn(&Socket) -> RuleResult) -> RuleResult {
    match &socket.unusable {
        Some(reason) => not_tested(reason),
        None => test(socket),
    }
}

fn process_record(seen: &Observation) -> Result<&Process, Problem> {
    Err(Problem::NotTested(match &seen.process {
        Some(Ok(process)) => return Ok(process),
        Some(Err(reason)) => format!("the driver did not start: {reason}"),
        None => "needs --command, to start and stop the driver".to_owned(),
    }))
}

fn failed(seen: impl Into<String>) -> RuleResult {
    Err(Problem::Failed(seen.into()))
}

fn not_tested(reason: impl Into<String>) -> RuleResult {
    Err(Problem::NotTested(reason.into()))
}

/// The result of a rule that a driver breaks if the condition holds. What was seen is formatted
/// like a message of `println!`.
macro_rules! fails_if {
    ($condition:expr, $($seen:tt)+) => {
        if $condition { $crate::verify::rules::failed(format!($($seen)+)) } else { Ok(()) }
    };
}
use fails_if;

/// Fails if a call failed in this way.
fn expect_no_failure<'a>(
    mut failures: impl Iterator<Item = NoAnswer<'a>>,
    in_this_way: fn(&Failure) -> bool,
) -> RuleResult {
    let found = failures.find(|it| in_this_way(it.failure));
    found.map_or(Ok(()), |it| failed(it.to_string()))
}

/// Fails if an RPC changed its answer, or the part of it that is given.
fn expect_unchanged<T, K: PartialEq + fmt::Display>(
    answers: &Answers<T>,
    part: fn(&T) -> K,
) -> RuleResult {
    let first = part(answers.first()?);
    let other = answers.good().map(part).find(|other| *other != first);
    other.map_or(Ok(()), |other| {
        failed(format!("{} returned {first} first, and {other} later", answers.name()))
    })
}

/// Stops the test if the driver does not implement this RPC.
fn skip_if_unimplemented<T>(answers: &Answers<T>) -> RuleResult {
    match answers.first() {
        Err(reason) if answers.is_served() == Some(false) => Err(reason.into()),
        _ => Ok(()),
    }
}

/// Stops the test if the driver aborted a call. Another rule reports that.
fn skip_if_call_was_aborted(plugin: &Socket) -> RuleResult {
    let mut failures = plugin.identity_failures();
    let aborted = failures.find(|it| matches!(it.failure, Failure::Lost(_)));
    aborted.map_or(Ok(()), |it| Err(it.into()))
}

/// Fails if an RPC never returned within this time.
fn expect_faster_than<T>(answers: &Answers<T>, seconds: u64) -> RuleResult {
    answers.first()?;
    let fastest = answers.fastest().unwrap_or_default();
    fails_if!(fastest > Duration::from_secs(seconds), "{} took {fastest:.1?}", answers.name())
}

impl From<NoAnswer<'_>> for Problem {
    fn from(reason: NoAnswer<'_>) -> Self {
        Self::NotTested(reason.to_string())
    }
}
