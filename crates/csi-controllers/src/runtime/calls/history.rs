//! Decides from the results of calls whether the storage has an outage. No I/O and no clock.
//!
//! Each method is judged by itself, because a full pool still deletes volumes. An object counts
//! only if no call of that method has begun after the object's first failure and succeeded. Otherwise
//! the storage works, and the cause is in the object.

use std::collections::BTreeMap;

use k8s_openapi::jiff::{SignedDuration, Timestamp};
use tonic::Code;

use crate::api::error::Error;
use crate::api::outage::Outage;

/// Retries get this time to succeed after the first failure.
const TIME_FOR_RETRIES: SignedDuration = SignedDuration::from_secs(20);
/// A call that runs longer hangs. Some charts set a timeout of hours.
const LONGEST_CALL: SignedDuration = SignedDuration::from_secs(120);
/// Rejections count from this many objects on, if they are not all in one namespace.
const MANY_REJECTIONS: usize = 3;
/// These blame the storage, whatever the code is. CephFS returns INVALID_ARGUMENT for a wrong key.
const STORAGE_ERRORS: [&str; 9] = [
    "pool is full",
    "failed to get connection",
    "failed to connect",
    "connection refused",
    "permission denied",
    "operation not permitted",
    "unauthorized",
    "authentication fail",
    "login fail",
];

#[derive(Debug, Default)]
pub(crate) struct History(BTreeMap<&'static str, Method>);

#[derive(Debug, Default)]
pub(crate) struct Method {
    pub(crate) last_success: Option<Timestamp>,
    /// When the newest of the successful calls began.
    proved_at: Option<Timestamp>,
    /// The objects whose latest call runs or has failed.
    objects: BTreeMap<u64, Object>,
}

#[derive(Debug, Default)]
struct Object {
    namespace: String,
    running_since: Option<Timestamp>,
    failure: Option<Failure>,
}

#[derive(Debug)]
struct Failure {
    kind: Kind,
    text: String,
    /// The start and the end of the first failed call.
    began: Timestamp,
    ended: Timestamp,
    latest: Timestamp,
}

/// The most informative kind comes last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    /// The driver blames the request.
    Rejection,
    Timeout,
    Error,
}

impl History {
    pub(super) fn begin(
        &mut self,
        method: &'static str,
        object: u64,
        namespace: &str,
        now: Timestamp,
    ) {
        let object = self.0.entry(method).or_default().objects.entry(object).or_default();
        namespace.clone_into(&mut object.namespace);
        object.running_since = Some(now);
    }

    pub(super) fn end(
        &mut self,
        method: &'static str,
        object: u64,
        error: Option<&Error>,
        now: Timestamp,
    ) {
        let method = self.0.entry(method).or_default();
        let Some(error) = error else {
            method.last_success = Some(now);
            let began = method.objects.remove(&object).and_then(|object| object.running_since);
            method.proved_at = method.proved_at.max(began);
            return;
        };
        let object = method.objects.entry(object).or_default();
        let began = object.running_since.take().unwrap_or(now);
        let Some(kind) = Kind::of(error) else {
            // Only a call that has timed out can still be in the way.
            object.failure.take_if(|failure| failure.kind != Kind::Timeout);
            return;
        };
        let is_alike = |old: &Failure| (old.kind == Kind::Rejection) == (kind == Kind::Rejection);
        let first = object.failure.take().filter(is_alike);
        let (began, ended) = first.map_or((began, now), |first| (first.began, first.ended));
        object.failure = Some(Failure { kind, text: error.to_string(), began, ended, latest: now });
    }

    pub(super) fn forget(&mut self, object: u64) {
        self.0.values_mut().for_each(|method| _ = method.objects.remove(&object));
    }

    /// Each method that was called.
    pub(crate) fn methods(&self) -> impl Iterator<Item = (&'static str, &Method)> {
        self.0.iter().map(|(name, method)| (*name, method))
    }
}

impl Method {
    /// The caller adds the names of the method and the instance.
    pub(crate) fn outage(&self, now: Timestamp) -> Option<Outage> {
        let is_current = |time: Timestamp| Some(time) > self.last_success;
        let mut affected = Vec::new();
        for object in self.objects.values() {
            let (kind, text, began, is_overdue) = match (&object.failure, object.running_since) {
                // While a pool fills up, some calls succeed after others have failed.
                (Some(failure), _)
                    if Some(failure.ended) > self.proved_at && is_current(failure.latest) =>
                {
                    let is_overdue = now.duration_since(failure.ended) >= TIME_FOR_RETRIES;
                    (failure.kind, failure.text.as_str(), failure.began, is_overdue)
                }
                (None, Some(began))
                    if is_current(began) && now.duration_since(began) >= LONGEST_CALL =>
                {
                    (Kind::Timeout, "no response yet", began, true)
                }
                _ => continue,
            };
            affected.push(Affected { namespace: &object.namespace, kind, text, began, is_overdue });
        }
        let rejected = affected.iter().filter(|object| object.kind == Kind::Rejection);
        let namespaces: Vec<_> = rejected.map(|object| object.namespace).collect();
        if namespaces.len() < MANY_REJECTIONS
            || namespaces.iter().all(|name| *name == namespaces[0])
        {
            affected.retain(|object| object.kind != Kind::Rejection);
        }
        affected.iter().find(|object| object.is_overdue)?;
        let best = affected.iter().max_by_key(|object| (object.kind, object.began))?;
        Some(Outage {
            hanging: best.kind == Kind::Timeout,
            since: affected.iter().map(|object| object.began).min()?,
            objects: affected.len(),
            last_success: self.last_success,
            error: best.text.to_owned(),
            ..Outage::default()
        })
    }
}

/// An object that counts for an outage.
struct Affected<'a> {
    namespace: &'a str,
    kind: Kind,
    text: &'a str,
    began: Timestamp,
    is_overdue: bool,
}

impl Kind {
    /// None for ABORTED, which says nothing new. It follows a call that hangs, but healthy drivers
    /// also return it until a clone is complete.
    fn of(error: &Error) -> Option<Self> {
        let text = error.to_string().to_lowercase();
        Some(match error.code()? {
            Code::Aborted => return None,
            Code::DeadlineExceeded => Self::Timeout,
            _ if STORAGE_ERRORS.iter().any(|words| text.contains(words)) => Self::Error,
            Code::InvalidArgument
            | Code::OutOfRange
            | Code::ResourceExhausted
            | Code::NotFound
            | Code::AlreadyExists
            | Code::FailedPrecondition
            | Code::Unimplemented => Self::Rejection,
            _ => Self::Error,
        })
    }
}

#[cfg(test)]
mod tests {
    use Code::{Aborted, DeadlineExceeded, Internal, InvalidArgument};

    use super::*;

    const CREATE: &str = "CreateVolume";

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    /// One call ends in each second, from second 1 on. Objects 10 to 19 have their own namespace.
    fn after(calls: &[(u64, Code, &str)]) -> History {
        let mut history = History::default();
        for (second, (object, code, text)) in (1..).zip(calls) {
            history.begin(CREATE, *object, &(object / 10).to_string(), at(second - 1));
            let error = (*code != Code::Ok).then(|| Error::Driver(*code, (*text).to_owned()));
            history.end(CREATE, *object, error.as_ref(), at(second));
        }
        history
    }

    fn outage(history: &History, second: i64) -> Option<Outage> {
        history.0[CREATE].outage(at(second))
    }

    #[test]
    fn which_results_are_an_outage() {
        let invalid = |object| (object, InvalidArgument, "block mode is not supported");
        let full = |object| (object, Internal, "pool is full");
        let success = (9, Code::Ok, "");
        let timeout = (1, DeadlineExceeded, "no response");
        let aborted = (1, Aborted, "an operation already exists");
        for (calls, expected) in [
            (&[success, full(1)][..], Some((1, "pool is full"))),
            (&[timeout, aborted, aborted], Some((1, "no response"))),
            (&[full(2), timeout, invalid(3)], Some((2, "pool is full"))),
            (&[(1, InvalidArgument, "rados: Permission denied")], Some((1, "Permission denied"))),
            (&[invalid(1), invalid(2), invalid(10)], Some((3, "not supported"))),
            (&[invalid(1), success, timeout], Some((1, "no response"))),
            (&[invalid(1), invalid(1), invalid(1)], None),
            (&[invalid(1), invalid(2), invalid(3)], None),
            (&[aborted, aborted], None),
            (&[full(1), aborted], None),
            (&[(1, Code::ResourceExhausted, "pool is full")], Some((1, "full"))),
            (&[(1, Code::ResourceExhausted, "1Pi is too large")], None),
            (&[full(1), full(2), success], None),
            (&[full(1), success, full(1)], None),
            (&[timeout, invalid(1)], None),
        ] {
            match (outage(&after(calls), 900), expected) {
                (None, None) => {}
                (Some(found), Some((objects, text)))
                    if found.objects == objects && found.error.ends_with(text) => {}
                (found, _) => panic!("{calls:?}: {found:?}"),
            }
        }
    }

    #[test]
    fn an_outage_lasts_from_the_failed_retries_until_no_object_waits() {
        let mut history = after(&[(9, Code::Ok, ""), (1, Internal, ""), (1, Internal, "")]);
        history.end("DeleteVolume", 2, None, at(10));
        assert_eq!(outage(&history, 21), None);
        let found = outage(&history, 22).unwrap();
        assert_eq!((found.since, found.last_success, found.hanging), (at(1), Some(at(1)), false));
        history.forget(1);
        assert_eq!(outage(&history, 22), None);
    }

    #[test]
    fn a_success_that_began_before_the_failures_hides_them_only_until_their_retry() {
        let mut history = after(&[(1, Internal, "")]);
        history.begin(CREATE, 2, "", at(0));
        history.end(CREATE, 2, None, at(30));
        assert_eq!(outage(&history, 31), None);
        history.end(CREATE, 1, Some(&Error::Driver(Internal, String::new())), at(32));
        assert!(outage(&history, 32).is_some());
    }

    #[test]
    fn a_call_can_hang_before_its_timeout() {
        let mut history = History::default();
        history.begin(CREATE, 1, "", at(0));
        assert_eq!(outage(&history, 119), None);
        assert!(outage(&history, 120).unwrap().hanging);
        history.end(CREATE, 2, None, at(121));
        assert_eq!(outage(&history, 122), None);
    }
}
