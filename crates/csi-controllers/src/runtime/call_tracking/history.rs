//! Decides from the results of calls whether the storage has an outage. No I/O and no clock.
//!
//! A method has an outage if at least three objects from at least two namespaces have failed or hung since
//! its last success. Slow clones, restores and snapshots do not count, nor does a single node that is
//! missing or full.

use std::collections::BTreeMap;

use k8s_openapi::jiff::{SignedDuration, Timestamp};
use tonic::Code;

use crate::api::error::ReconcileError;
use crate::api::health_report::Outage;

const MIN_OBJECTS: usize = 3;
/// How long retries may take to succeed before an outage is reported.
const TIME_FOR_RETRIES: SignedDuration = SignedDuration::from_secs(20);
/// A call that runs longer hangs. Some charts set a timeout of hours.
const LONGEST_CALL: SignedDuration = SignedDuration::from_secs(120);

#[derive(Debug, Default)]
pub(crate) struct CallHistory {
    /// When each method that was called has last succeeded.
    pub(crate) last_success: BTreeMap<&'static str, Option<Timestamp>>,
    /// The objects whose latest call runs or has failed, by the number of their `TrackedObject`.
    objects: BTreeMap<u64, ObjectCalls>,
}

/// What a call is made for.
#[derive(Clone, Debug, Default)]
pub(super) struct CallContext {
    /// The namespace of the PVC or VolumeSnapshot, which stands for a team.
    pub(super) namespace: String,
    /// The node of an attach or detach.
    pub(super) node: Option<String>,
    /// Whether the call copies data, and may therefore take any time.
    pub(super) is_copy: bool,
}

#[derive(Debug, Default)]
struct ObjectCalls {
    method: &'static str,
    purpose: CallContext,
    running_since: Option<Timestamp>,
    failure: Option<CallFailure>,
}

/// The failed calls for one object.
#[derive(Clone, Debug)]
struct CallFailure {
    /// The most informative error.
    kind: CallErrorKind,
    text: String,
    /// Whether the code is one that CSI has for a missing or full node.
    may_blame_node: bool,
    /// Whether a later call has timed out, so that the cause may be another by now.
    is_outdated: bool,
    /// When the first and the latest of the calls ended.
    first: Timestamp,
    latest: Timestamp,
}

/// How much an error says about its cause, the least first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum CallErrorKind {
    /// ABORTED: the driver is still busy with an earlier call.
    Busy,
    NoResponse,
    /// The driver has returned an error at the deadline.
    Timeout,
    Other,
}

impl CallHistory {
    pub(super) fn begin(
        &mut self,
        number: u64,
        method: &'static str,
        purpose: CallContext,
        now: Timestamp,
    ) {
        self.last_success.entry(method).or_default();
        let earlier = self.objects.remove(&number).filter(|object| object.method == method);
        let failure = earlier.and_then(|object| object.failure);
        self.objects
            .insert(number, ObjectCalls { method, purpose, running_since: Some(now), failure });
    }

    pub(super) fn succeed(&mut self, number: u64, method: &'static str, now: Timestamp) {
        self.last_success.insert(method, Some(now));
        self.forget(number);
    }

    /// Records a failed call. For a timeout, returns the object's earlier error if that says more.
    pub(super) fn fail(
        &mut self,
        number: u64,
        error: &ReconcileError,
        has_response: bool,
        now: Timestamp,
    ) -> Option<String> {
        let object = self.objects.get_mut(&number)?;
        object.running_since = None;
        let kind = match error.grpc_code() {
            Some(Code::Aborted) => CallErrorKind::Busy,
            Some(Code::DeadlineExceeded) if has_response => CallErrorKind::Timeout,
            Some(Code::DeadlineExceeded) => CallErrorKind::NoResponse,
            _ => CallErrorKind::Other,
        };
        if object.purpose.is_copy && kind != CallErrorKind::Other {
            object.failure = None;
            return None;
        }
        let may_blame_node =
            matches!(error.grpc_code(), Some(Code::NotFound | Code::ResourceExhausted));
        let new = CallFailure { may_blame_node, ..CallFailure::new(kind, error.to_string(), now) };
        let failure = object.failure.get_or_insert(new.clone());
        if kind >= failure.kind {
            *failure = CallFailure { first: failure.first, ..new };
        }
        failure.latest = now;
        let hides_error = kind != CallErrorKind::Busy && kind < failure.kind;
        failure.is_outdated |= hides_error;
        hides_error.then(|| failure.text.clone())
    }

    pub(super) fn set_namespace(&mut self, number: u64, namespace: &str) {
        if let Some(object) = self.objects.get_mut(&number) {
            namespace.clone_into(&mut object.purpose.namespace);
        }
    }

    pub(super) fn forget(&mut self, number: u64) {
        self.objects.remove(&number);
    }

    /// Returns the outage of a method, without the name of the instance.
    pub(crate) fn outage(&self, method: &str, now: Timestamp) -> Option<Outage> {
        let last_success = *self.last_success.get(method)?;
        let objects = self.objects.values().filter(|object| object.method == method);
        let failed = objects.filter_map(|object| Some((&object.purpose, object.failure(now)?)));
        let (purposes, failures): (Vec<_>, Vec<_>) =
            failed.filter(|(_, failure)| Some(failure.latest) > last_success).unzip();
        let first = purposes.first()?;
        let is_one_team = purposes.iter().all(|other| other.namespace == first.namespace);
        let is_one_node = first.node.is_some()
            && purposes.iter().all(|other| other.node == first.node)
            && failures.iter().all(|failure| failure.may_blame_node);
        if failures.len() < MIN_OBJECTS || is_one_team || is_one_node {
            return None;
        }
        let since = failures.iter().map(|failure| failure.first).min().max(last_success)?;
        let best = failures.iter().max_by_key(|failure| (failure.kind, failure.latest))?;
        let note = if best.is_outdated { " (later calls timed out)" } else { "" };
        (now.duration_since(since) >= TIME_FOR_RETRIES).then(|| Outage {
            instance: String::new(),
            method: method.to_owned(),
            hanging: best.kind != CallErrorKind::Other,
            since,
            objects: failures.len(),
            last_success,
            last_attempt: failures.iter().map(|failure| failure.latest).max(),
            error: format!("{}{note}", best.text),
        })
    }
}

impl CallFailure {
    fn new(kind: CallErrorKind, text: String, time: Timestamp) -> Self {
        Self { kind, text, may_blame_node: false, is_outdated: false, first: time, latest: time }
    }
}

impl ObjectCalls {
    /// Returns the recorded failure. A call that hangs counts as a timeout, from the time when it began.
    fn failure(&self, now: Timestamp) -> Option<CallFailure> {
        let began = self.running_since.filter(|began| now.duration_since(*began) >= LONGEST_CALL);
        let Some(began) = began else { return self.failure.clone() };
        let hanging =
            CallFailure::new(CallErrorKind::NoResponse, "no response yet".to_owned(), began);
        let failure = self.failure.clone().unwrap_or(hanging);
        (!self.purpose.is_copy).then_some(CallFailure { latest: began, ..failure })
    }
}

#[cfg(test)]
mod tests {
    use Code::{Aborted, DeadlineExceeded, Internal, InvalidArgument, ResourceExhausted};

    use super::*;

    const CREATE: &str = "CreateVolume";
    const SUCCESS: (u64, Code) = (99, Code::Ok);

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    /// Each ten objects have their own namespace. The objects from 100 on are clones.
    fn purpose(number: u64) -> CallContext {
        CallContext { namespace: (number / 10).to_string(), node: None, is_copy: number >= 100 }
    }

    /// One call ends in each second, from second 1 on.
    fn after(calls: &[(u64, Code)]) -> CallHistory {
        let mut history = CallHistory::default();
        for (second, (number, code)) in (1..).zip(calls) {
            history.begin(*number, CREATE, purpose(*number), at(second - 1));
            match code {
                Code::Ok => history.succeed(*number, CREATE, at(second)),
                code => drop(history.fail(
                    *number,
                    &ReconcileError::Driver(*code, String::new()),
                    true,
                    at(second),
                )),
            }
        }
        history
    }

    fn of_teams(code: Code) -> Vec<(u64, Code)> {
        vec![(1, code), (2, code), (10, code)]
    }

    #[test]
    fn three_objects_of_two_namespaces_are_an_outage_with_any_code() {
        for code in (1..=16).map(Code::from) {
            let outage = after(&of_teams(code)).outage(CREATE, at(900));
            assert_eq!(outage.map(|outage| outage.objects), Some(3), "{code:?}");
        }
    }

    #[test]
    fn few_objects_one_team_slow_copies_and_failures_before_a_success_are_no_outage() {
        for calls in [
            vec![(1, Internal); 5],
            vec![(1, Internal), (10, Internal)],
            vec![(1, Internal), (2, Internal), (3, Internal), (4, InvalidArgument)],
            vec![(100, DeadlineExceeded), (110, Aborted), (120, Internal), (120, Aborted)],
            [of_teams(Internal), vec![SUCCESS]].concat(),
        ] {
            assert_eq!(after(&calls).outage(CREATE, at(900)), None, "{calls:?}");
        }
    }

    #[test]
    fn copies_that_return_an_error_count() {
        let history = after(&[(100, Internal), (110, Internal), (120, Internal)]);
        assert!(history.outage(CREATE, at(900)).is_some());
    }

    #[test]
    fn an_outage_returns_when_the_objects_fail_again_after_a_success() {
        let history = after(&[of_teams(Internal), vec![SUCCESS], of_teams(Internal)].concat());
        assert_eq!(history.outage(CREATE, at(23)), None);
        let outage = history.outage(CREATE, at(24)).unwrap();
        assert_eq!((outage.since, outage.last_attempt), (at(4), Some(at(7))));
    }

    #[test]
    fn an_outage_ends_when_an_object_is_gone_but_not_when_another_method_succeeds() {
        let mut history = after(&of_teams(Internal));
        history.succeed(50, "DeleteVolume", at(10));
        assert!(history.outage(CREATE, at(21)).is_some());
        history.forget(2);
        assert_eq!(history.outage(CREATE, at(21)), None);
    }

    #[test]
    fn a_timeout_does_not_replace_a_more_informative_error() {
        let calls = [vec![(1, ResourceExhausted)], of_teams(DeadlineExceeded), of_teams(Aborted)];
        let mut history = after(&calls.concat());
        let outage = history.outage(CREATE, at(900)).unwrap();
        assert_eq!(outage.error, "RESOURCE_EXHAUSTED:  (later calls timed out)");
        let timeout = ReconcileError::Driver(DeadlineExceeded, String::new());
        assert_eq!(history.fail(1, &timeout, true, at(10)).unwrap(), "RESOURCE_EXHAUSTED: ");
        assert_eq!(history.fail(2, &timeout, true, at(10)), None);
        // The driver's own text at the deadline says more than no response.
        assert_eq!(history.fail(2, &timeout, false, at(11)), Some(timeout.to_string()));
    }

    #[test]
    fn attachments_are_no_outage_if_their_only_node_is_missing_or_full() {
        for (last_node, code, is_outage) in [
            ("a", Code::NotFound, false),
            ("a", ResourceExhausted, false),
            ("a", Internal, true),
            ("b", ResourceExhausted, true),
        ] {
            let mut history = CallHistory::default();
            for (number, node) in [(1, "a"), (10, "a"), (20, last_node)] {
                let purpose = CallContext { node: Some(node.to_owned()), ..purpose(number) };
                history.begin(number, CREATE, purpose, at(0));
                history.fail(number, &ReconcileError::Driver(code, String::new()), true, at(1));
            }
            assert_eq!(history.outage(CREATE, at(900)).is_some(), is_outage, "{code:?}");
        }
    }

    #[test]
    fn calls_without_a_response_count_after_two_minutes_unless_they_copy() {
        for (numbers, is_outage) in [([1, 2, 10], true), ([100, 101, 110], false)] {
            let mut history = CallHistory::default();
            numbers
                .iter()
                .for_each(|number| history.begin(*number, CREATE, purpose(*number), at(0)));
            assert_eq!(history.outage(CREATE, at(119)), None);
            assert_eq!(
                history.outage(CREATE, at(120)).is_some_and(|outage| outage.hanging),
                is_outage
            );
        }
    }
}
