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
    pub(super) test: Test,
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
pub(super) enum Test {
    /// GetPluginInfo's response on each socket.
    Info(fn(&GetPluginInfoResponse) -> Outcome),
    /// NodeGetInfo's response on the driver's socket.
    NodeInfo(fn(&NodeGetInfoResponse) -> Outcome),
    /// The driver's socket, which is where a kubelet asks.
    Node(fn(&Socket) -> Outcome),
    /// Each socket.
    Socket(fn(&Socket) -> Outcome),
    /// Start and stop.
    Process(fn(&Process) -> Outcome),
    /// Everything.
    Plugin(fn(&Observation) -> Outcome),
    /// More than an observation has. The [`Check`] of the rule runs with this flag.
    Needs(&'static str),
}

/// A rule whose test takes other input than an observation.
pub(super) struct Check<T> {
    pub(super) rule: Rule,
    pub(super) test: T,
}

/// Declares such rules like all other rules. The public [`Rule`] cannot depend on their input.
macro_rules! checks {
    ($flag:literal, $(Rule {
        id: $id:expr, title: $title:expr, severity: $severity:expr, source: $source:expr,
        reason: $reason:expr, fix: $fix:expr, test: $test:expr,
    },)+) => {
        &[$(Check {
            rule: $crate::verify::Rule {
                id: $id, title: $title, severity: $severity, source: $source,
                reason: $reason, fix: $fix, test: $crate::verify::rules::Test::Needs($flag),
            },
            test: $test,
        },)+]
    };
}
pub(super) use checks;

const NEEDS_CONTROLLER: &str = "needs --one-socket or --controller-endpoint, to know all sockets";

/// The controller plugin, if it is another one than the node plugin.
fn controller_plugin(seen: &Observation) -> Result<&Socket, Problem> {
    let reason = if seen.complete { "the same socket has both services" } else { NEEDS_CONTROLLER };
    seen.controller.as_ref().ok_or_else(|| Problem::NotTested(reason.to_owned()))
}

type Outcome = Result<(), Problem>;

impl Rule {
    /// Judges a driver by this rule.
    pub fn check(&self, seen: &Observation) -> Result<(), Problem> {
        let seen = &*as_called(seen);
        match self.test {
            Test::Info(test) => on_each_socket(seen, |socket| test(socket.info.first()?)),
            Test::NodeInfo(test) => test(seen.plugin.node_info.first()?),
            Test::Node(test) => on_socket(&seen.plugin, test),
            Test::Socket(test) => on_each_socket(seen, test),
            Test::Process(test) => test(process(seen)?),
            Test::Plugin(test) => test(seen),
            Test::Needs(flag) => not_tested(format!("needs {flag}")),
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
fn as_called(seen: &Observation) -> Cow<'_, Observation> {
    fn remove<T>(unused: &mut Answers<T>, used: &Answers<T>) {
        for call in unused.calls.iter_mut().filter(|_| used.is_served() == Some(true)) {
            let message = "the other socket has this service".to_owned();
            call.result =
                Err(Failure::Error { code: Code::Unimplemented, message, has_details: false });
        }
    }
    let Some(mut controller) = seen.controller.clone() else { return Cow::Borrowed(seen) };
    let mut node = seen.plugin.clone();
    remove(&mut node.controller, &controller.controller);
    remove(&mut node.group_controller, &controller.group_controller);
    remove(&mut node.snapshot_metadata, &controller.snapshot_metadata);
    node.with_secret.calls.clear();
    node.declared_rpcs.retain(|(_, answers)| answers.rpc.starts_with("Node/"));
    remove(&mut controller.node, &node.node);
    remove(&mut controller.node_info, &node.node_info);
    controller.declared_rpcs.retain(|(_, answers)| !answers.rpc.starts_with("Node/"));
    let process = seen.process.clone();
    Cow::Owned(Observation { plugin: node, controller: Some(controller), process, ..*seen })
}

/// Stops the test if the only known socket seems to be meant for the `other` service. Some drivers
/// register both services in each process, and leave the unused service empty.
fn needs_own_socket<A, B, C>(
    seen: &Observation,
    (call, sibling): (&Answers<A>, &Answers<B>),
    other: &Answers<C>,
) -> Outcome {
    let Err(error) = call.first() else { return Ok(()) };
    let is_empty = error.to_string().contains("nil pointer")
        || sibling.first().is_err_and(|same| same.failure == error.failure);
    if is_empty && !seen.complete && other.first().is_ok() {
        needs(call)?;
        return not_tested(format!("{NEEDS_CONTROLLER}; {error}"));
    }
    Ok(())
}

/// The worst result of all sockets.
fn on_each_socket(seen: &Observation, test: impl Fn(&Socket) -> Outcome) -> Outcome {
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

fn on_socket(socket: &Socket, test: impl Fn(&Socket) -> Outcome) -> Outcome {
    match &socket.unusable {
        Some(reason) => not_tested(reason),
        None => test(socket),
    }
}

fn process(seen: &Observation) -> Result<&Process, Problem> {
    Err(Problem::NotTested(match &seen.process {
        Some(Ok(process)) => return Ok(process),
        Some(Err(reason)) => format!("the driver did not start: {reason}"),
        None => "needs --command, to start and stop the driver".to_owned(),
    }))
}

fn failed(seen: impl Into<String>) -> Outcome {
    Err(Problem::Failed(seen.into()))
}

fn not_tested(reason: impl Into<String>) -> Outcome {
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
fn never<'a>(
    mut failures: impl Iterator<Item = NoAnswer<'a>>,
    in_this_way: fn(&Failure) -> bool,
) -> Outcome {
    let found = failures.find(|it| in_this_way(it.failure));
    found.map_or(Ok(()), |it| failed(it.to_string()))
}

/// Fails if an RPC changed its answer, or the part of it that is given.
fn unchanged<T, K: PartialEq + fmt::Display>(answers: &Answers<T>, part: fn(&T) -> K) -> Outcome {
    let first = part(answers.first()?);
    let other = answers.good().map(part).find(|other| *other != first);
    other.map_or(Ok(()), |other| {
        failed(format!("{} returned {first} first, and {other} later", answers.name()))
    })
}

/// Stops the test if the driver does not implement this RPC.
fn needs<T>(answers: &Answers<T>) -> Outcome {
    match answers.first() {
        Err(reason) if answers.is_served() == Some(false) => Err(reason.into()),
        _ => Ok(()),
    }
}

/// Stops the test if the driver aborted a call. Another rule reports that.
fn needs_no_abort(plugin: &Socket) -> Outcome {
    let mut failures = plugin.identity_failures();
    let aborted = failures.find(|it| matches!(it.failure, Failure::Lost(_)));
    aborted.map_or(Ok(()), |it| Err(it.into()))
}

/// Fails if an RPC never returned within this time.
fn faster_than<T>(answers: &Answers<T>, seconds: u64) -> Outcome {
    answers.first()?;
    let fastest = answers.fastest().unwrap_or_default();
    fails_if!(fastest > Duration::from_secs(seconds), "{} took {fastest:.1?}", answers.name())
}

impl From<NoAnswer<'_>> for Problem {
    fn from(reason: NoAnswer<'_>) -> Self {
        Self::NotTested(reason.to_string())
    }
}
