//! Defines [`Rule`], and the helpers with which the rules for a driver's responses are written. The
//! submodules contain these rules, one file for each subject.

mod capabilities;
mod identity;
mod node;
mod probe;
mod process;
mod protocol;

use std::fmt;
use std::time::Duration;

use csi_proto::csi::v1::{GetPluginInfoResponse, NodeGetInfoResponse};

use super::Profile;
use crate::observation::{Answers, Failure, NoAnswer, Observation, Process, Socket};

/// The rules for a driver's responses and its process, grouped by subject.
/// [`Listing`](super::Listing) also has the rules for manifests and volumes.
pub static RULES: [(&str, &[Rule]); 6] = [
    ("Identity service", identity::RULES),
    ("Capabilities", capabilities::RULES),
    ("Probe", probe::RULES),
    ("Node", node::RULES),
    ("gRPC", protocol::RULES),
    ("Socket and process", process::RULES),
];

/// One requirement for a driver, with its explanation and its fix.
#[derive(Debug)]
pub struct Rule {
    /// The ID of the rule, such as `CSI-ID-010`. IDs never change.
    pub id: &'static str,
    /// The requirement in one sentence, such as "The name is not empty".
    pub title: &'static str,
    /// The severity of breaking the rule.
    pub severity: Severity,
    /// The specification or the program from which the requirement comes.
    pub source: &'static str,
    /// The consequences if a driver breaks the rule.
    pub reason: &'static str,
    /// The general advice on how to fix a driver that breaks the rule.
    pub fix: &'static str,
    pub(super) test: RuleTest,
}

/// How bad it is to break a rule. In the sort order, the worst severity comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// The CSI specification, gRPC or protobuf forbids the driver's behaviour.
    Must,
    /// The behaviour is allowed, but it causes failures in the listed environments.
    Breaks(&'static [Profile]),
    /// The behaviour works, but the driver could be improved.
    Advice,
}

/// The reason why a rule did not pass, as stored in its [`Row`](super::Row).
///
/// The texts are for people. To get the failures one by one, each as a [`Finding`](super::Finding),
/// [read the result](crate#read-the-result) through [`Report::with`](super::Report::with).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Problem {
    /// The driver breaks the rule. The text describes all failures that the rule has found.
    Failed(String),
    /// The rule could not be tested, for this reason.
    NotTested(String),
}

/// The function that tests a rule. The variant selects which of the driver's recorded responses the
/// function gets. If the driver has ended, only the first three variants are tested, because the
/// others need calls that were never made.
#[derive(Clone, Copy, Debug)]
pub(super) enum RuleTest {
    /// Tests the response of GetPluginInfo on each socket.
    PluginInfo(fn(&GetPluginInfoResponse) -> RuleResult),
    /// Tests the response of NodeGetInfo on the driver's main socket.
    NodeInfo(fn(&NodeGetInfoResponse) -> RuleResult),
    /// Tests each socket, with no more than its file and its first Identity calls.
    FirstCalls(fn(&Socket) -> RuleResult),
    /// Tests the driver's main socket, which is the socket that the kubelet calls.
    NodeSocket(fn(&Socket) -> RuleResult),
    /// Tests each socket of the driver separately.
    EachSocket(fn(&Socket) -> RuleResult),
    /// Tests how the driver's process starts and stops.
    Process(fn(&Process) -> RuleResult),
    /// Tests everything that was recorded about the driver: the responses on all its sockets, and
    /// the behaviour of its process.
    WholeDriver(fn(&Observation) -> RuleResult),
    /// The rule needs manifests or real volumes, and runs only with this command line flag. Its
    /// test function is stored separately, in a [`RuleCheck`].
    NeedsFlag(&'static str),
}

/// A rule for manifests or volumes, together with its test function. The test needs the manifests
/// or real volumes, and not only the driver's recorded responses.
pub(super) struct RuleCheck<T> {
    pub(super) rule: Rule,
    pub(super) test: T,
}

/// Builds a slice of [`RuleCheck`]s from a list of `Rule { ... }` entries, each with its test
/// function. The test is stored next to the rule, because the public type [`Rule`] cannot depend on
/// the test's input.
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

/// The "not tested" message for a rule that needs all sockets of the driver, if the user has not
/// said which sockets the driver has.
const NEEDS_ALL_SOCKETS: &str = "needs --one-socket or --controller-endpoint, to know all sockets";

/// Returns the responses from the controller's socket. Returns [`Problem::NotTested`] if the driver
/// has no separate controller socket.
fn separate_controller_socket(observation: &Observation) -> Result<&Socket, Problem> {
    let reason =
        if observation.complete { "the same socket has both services" } else { NEEDS_ALL_SOCKETS };
    observation.controller.as_ref().ok_or_else(|| Problem::NotTested(reason.to_owned()))
}

/// The result of testing one rule.
type RuleResult = Result<(), Problem>;

impl Rule {
    /// Checks the recorded responses of a driver against this rule. To apply all rules, use
    /// [`verify`](crate::verify()).
    ///
    /// # Errors
    ///
    /// Returns [`Problem::Failed`] if the driver breaks the rule, and [`Problem::NotTested`] if the
    /// observation lacks the data that the rule needs.
    pub fn check(&self, observation: &Observation) -> Result<(), Problem> {
        if let Some((rule, end)) = end_finding(observation) {
            if rule.id == self.id {
                return failed(end);
            }
            let needs_only_first_calls = matches!(
                self.test,
                RuleTest::PluginInfo(_) | RuleTest::NodeInfo(_) | RuleTest::FirstCalls(_)
            );
            return match self.run_test(observation) {
                result @ (Ok(()) | Err(Problem::Failed(_))) if needs_only_first_calls => result,
                _ => not_tested(end),
            };
        }
        match self.run_test(observation) {
            // The rule's own reason could name a flag that would not help.
            Err(Problem::NotTested(_))
                if observation.sockets().any(|(_, socket)| socket.hangs()) =>
            {
                not_tested("the driver does not respond")
            }
            result => result,
        }
    }

    fn run_test(&self, observation: &Observation) -> RuleResult {
        match self.test {
            RuleTest::PluginInfo(test) => {
                on_each_socket(observation, |socket| test(socket.info.first()?))
            }
            RuleTest::NodeInfo(test) => {
                on_socket(&observation.plugin, |socket| test(socket.node_info.first()?))
            }
            RuleTest::NodeSocket(test) => on_socket(&observation.plugin, test),
            RuleTest::FirstCalls(test) | RuleTest::EachSocket(test) => {
                on_each_socket(observation, test)
            }
            RuleTest::Process(test) => test(process_record(observation)?),
            RuleTest::WholeDriver(test) => test(observation),
            RuleTest::NeedsFlag(flag) => not_tested(format!("needs {flag}")),
        }
    }

    /// Whether the rule applies when a driver is checked for this environment, such as Kubernetes
    /// or Nomad.
    pub(super) fn applies(&self, profile: Profile) -> bool {
        match self.severity {
            Severity::Must => true,
            Severity::Breaks(profiles) => profiles.contains(&profile),
            Severity::Advice => profile != Profile::Spec,
        }
    }
}

/// Returns the one rule that reports the driver's end, and the message of its finding. Returns
/// `None` if the driver has survived all calls.
///
/// A report has this rule with any profile and any selection of rules. It would otherwise pass,
/// although most rules were not tested.
pub fn end_finding(observation: &Observation) -> Option<(&'static Rule, String)> {
    let (name, socket) = observation.ended_socket()?;
    let rule = if socket.probe_after_cancel.failures().next().is_some() {
        basic_rule("CSI-ID-141")
    } else if socket.probe_after_lost_client.failures().next().is_some() {
        basic_rule("CSI-ID-142")
    } else {
        aborted_call_rule()
    };
    Some((rule, format!("{name}{}", socket.end()?)))
}

/// Returns the rule that a driver breaks if it ends during an ordinary call.
pub(super) fn aborted_call_rule() -> &'static Rule {
    basic_rule("CSI-ID-008")
}

fn basic_rule(id: &str) -> &'static Rule {
    let mut rules = RULES.iter().flat_map(|(_, rules)| *rules);
    rules.find(|rule| rule.id == id).expect("IDs never change")
}

/// Skips the rule if `rpc` seems to fail only because its service runs on another socket, which was
/// not called. For example, a node plugin may also expose a Controller service that it has never
/// initialized.
///
/// `same_service_rpc` is a second RPC of the service of `rpc`, and `other_service_rpc` is an RPC of
/// the other service.
fn skip_if_service_is_unused<A, B, C>(
    observation: &Observation,
    rpc: &Answers<A>,
    same_service_rpc: &Answers<B>,
    other_service_rpc: &Answers<C>,
) -> RuleResult {
    let Err(error) = rpc.first() else { return Ok(()) };
    let seems_unused = error.to_string().contains("nil pointer")
        || matches!(error.failure, Failure::Lost(_))
        || same_service_rpc.first().is_err_and(|second| second.failure == error.failure);
    if seems_unused && !observation.complete && other_service_rpc.first().is_ok() {
        skip_if_unimplemented(rpc)?;
        return not_tested(format!("{NEEDS_ALL_SOCKETS}; {error}"));
    }
    Ok(())
}

/// Runs a test on each socket. The rule fails if one socket fails, and otherwise passes if one
/// socket passes.
fn on_each_socket(observation: &Observation, test: impl Fn(&Socket) -> RuleResult) -> RuleResult {
    let mut result = not_tested("no socket");
    for (name, socket) in observation.sockets() {
        match on_socket(socket, &test) {
            Err(Problem::Failed(message)) => return failed(format!("{name}{message}")),
            Err(Problem::NotTested(_)) if result.is_ok() => {}
            outcome => result = outcome,
        }
    }
    result
}

/// Runs a test on one socket. Skips the rule if no call could be made on the socket.
fn on_socket(socket: &Socket, test: impl Fn(&Socket) -> RuleResult) -> RuleResult {
    match &socket.unusable {
        Some(reason) if socket.end().is_none() => not_tested(reason),
        _ => test(socket),
    }
}

/// Returns how the driver's process started, stopped and restarted. Returns [`Problem::NotTested`]
/// if the driver did not start, or was already running before the test.
fn process_record(observation: &Observation) -> Result<&Process, Problem> {
    let reason = match &observation.process {
        Some(Ok(process)) => return Ok(process),
        Some(Err(reason)) => format!("the driver did not start: {reason}"),
        None => "needs --command, to start and stop the driver".to_owned(),
    };
    Err(Problem::NotTested(reason))
}

fn failed(message: impl Into<String>) -> RuleResult {
    Err(Problem::Failed(message.into()))
}

fn not_tested(reason: impl Into<String>) -> RuleResult {
    Err(Problem::NotTested(reason.into()))
}

/// Returns a failed result if the condition is true, and `Ok(())` otherwise. The remaining
/// arguments are the message, in the syntax of `format!`.
macro_rules! fails_if {
    ($condition:expr, $($message:tt)+) => {
        if $condition { $crate::verify::rules::failed(format!($($message)+)) } else { Ok(()) }
    };
}
use fails_if;

/// Fails the rule if `is_forbidden` returns true for one of these failed calls.
fn expect_no_failure<'a>(
    mut failures: impl Iterator<Item = NoAnswer<'a>>,
    is_forbidden: fn(&Failure) -> bool,
) -> RuleResult {
    match failures.find(|error| is_forbidden(error.failure)) {
        Some(error) => failed(error.to_string()),
        None => Ok(()),
    }
}

/// Fails the rule if the responses of an RPC differ in the value that `part` extracts.
fn expect_unchanged<T, K: PartialEq + fmt::Display>(
    record: &Answers<T>,
    part: fn(&T) -> K,
) -> RuleResult {
    let first = part(record.first()?);
    match record.good().map(part).find(|later| *later != first) {
        Some(later) => {
            failed(format!("{} returned {first} first, and {later} later", record.name()))
        }
        None => Ok(()),
    }
}

/// Skips the rule if the driver does not implement this RPC, or if the RPC was not called.
fn skip_if_unimplemented<T>(record: &Answers<T>) -> RuleResult {
    match record.first() {
        Err(reason) if record.is_served() == Some(false) || !record.was_called() => {
            Err(reason.into())
        }
        _ => Ok(()),
    }
}

/// Whether the driver implements this RPC. Skips the rule if the first call got no response, or if
/// the RPC was not called.
fn is_implemented<T>(record: &Answers<T>) -> Result<bool, Problem> {
    match record.is_served() {
        Some(is_served) => Ok(is_served),
        None => record.first().map(|_| true).map_err(Problem::from),
    }
}

/// Whether the driver has returned an error or has aborted the call.
fn is_error_or_abort(failure: &Failure) -> bool {
    matches!(failure, Failure::Error { .. } | Failure::Lost(_))
}

/// Skips the rule unless ValidateVolumeCapabilities got a response.
fn skip_without_validation(socket: &Socket) -> RuleResult {
    if socket.controller.was_called() && !socket.with_secret.was_called() {
        return not_tested("the socket has no Controller service");
    }
    is_implemented(&socket.with_secret).map(drop)
}

/// Skips the rule if the driver aborted a call of the Identity service, because another rule
/// (CSI-ID-008) reports that failure.
fn skip_if_call_was_aborted(socket: &Socket) -> RuleResult {
    let mut failures = socket.identity_failures();
    let aborted = failures.find(|error| matches!(error.failure, Failure::Lost(_)));
    aborted.map_or(Ok(()), |error| Err(error.into()))
}

/// Fails the rule if even the fastest call of an RPC took more than `seconds`.
fn expect_faster_than<T>(record: &Answers<T>, seconds: u64) -> RuleResult {
    record.first()?;
    let fastest = record.fastest().unwrap_or_default();
    fails_if!(fastest > Duration::from_secs(seconds), "{} took {fastest:.1?}", record.name())
}

/// Lets `?` skip a rule if a call that the rule depends on has failed.
impl From<NoAnswer<'_>> for Problem {
    fn from(reason: NoAnswer<'_>) -> Self {
        Self::NotTested(reason.why_not_tested())
    }
}
