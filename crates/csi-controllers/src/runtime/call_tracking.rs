//! Records the calls that the controllers make for each object, to notice outages of the storage.
//!
//! A queue runs the work on an object in the [scope](Subject::scope) of that object, and the functions of
//! this module refer to it. Calls outside such a scope, such as Probe, are not recorded.

mod history;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use k8s_openapi::jiff::Timestamp;
use parking_lot::{Mutex, MutexGuard};

use self::history::{History, Purpose};
use crate::api::error::Error;

tokio::task_local! {
    /// The object that this task works on.
    static SUBJECT: Arc<Subject>;
}

/// The history of the calls of all controllers. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Calls(Arc<Mutex<History>>);

/// An object that needs work. Its failed calls count until it is dropped.
#[derive(Debug)]
pub(crate) struct Subject {
    calls: Calls,
    number: u64,
    state: Mutex<SubjectState>,
}

#[derive(Debug, Default)]
struct SubjectState {
    purpose: Purpose,
    /// Whether the current attempt has called the driver.
    was_called: bool,
    /// Whether the calls of the current attempt only clean up after a deleted object.
    is_ignored: bool,
}

impl Calls {
    pub(crate) fn subject(&self, namespace: &str) -> Arc<Subject> {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let purpose = Purpose { namespace: namespace.to_owned(), ..Purpose::default() };
        let state = Mutex::new(SubjectState { purpose, ..SubjectState::default() });
        Arc::new(Subject { calls: self.clone(), number, state })
    }

    pub(crate) fn history(&self) -> MutexGuard<'_, History> {
        self.0.lock()
    }
}

impl Subject {
    /// Attributes the calls in `work` to this object.
    pub(crate) fn scope<F: Future>(self: Arc<Self>, work: F) -> impl Future<Output = F::Output> {
        SUBJECT.scope(self, work)
    }

    /// Ends an attempt. If it has failed before it reached the driver, the earlier calls no longer count,
    /// because the object now waits for something else, such as its StorageClass.
    pub(crate) fn end_attempt(&self, error: Option<&Error>) {
        let mut state = self.state.lock();
        let is_retried_soon =
            matches!(error, Some(Error::Paused | Error::Conflict | Error::Unreachable(_)));
        if !state.was_called && !is_retried_soon {
            self.calls.history().forget(self.number);
        }
        state.was_called = false;
        state.is_ignored = false;
    }
}

impl Drop for Subject {
    fn drop(&mut self) {
        self.calls.history().forget(self.number);
    }
}

/// Sets the namespace of the PVC or VolumeSnapshot for which a cluster-scoped object exists.
pub(crate) fn set_namespace(namespace: &str) {
    _ = SUBJECT.try_with(|subject| {
        namespace.clone_into(&mut subject.state.lock().purpose.namespace);
        subject.calls.history().set_namespace(subject.number, namespace);
    });
}

/// Whether the object has a namespace, of its own or from [`set_namespace`].
pub(crate) fn has_namespace() -> bool {
    SUBJECT.try_with(|subject| !subject.state.lock().purpose.namespace.is_empty()).unwrap_or(false)
}

/// Sets the node that the next calls attach to or detach from.
pub(crate) fn set_node(node: &str) {
    _ = SUBJECT.try_with(|subject| subject.state.lock().purpose.node = Some(node.to_owned()));
}

/// Sets whether the next calls copy data, so that being slow is not a failure.
pub(crate) fn set_copy(is_copy: bool) {
    _ = SUBJECT.try_with(|subject| subject.state.lock().purpose.is_copy = is_copy);
}

/// Forgets the object's failed calls, and does not count the failures of this attempt.
pub(crate) fn ignore() {
    _ = SUBJECT.try_with(|subject| {
        subject.state.lock().is_ignored = true;
        subject.calls.history().forget(subject.number);
    });
}

/// Records the start of a call.
pub(crate) fn begin(method: &'static str) {
    _ = SUBJECT.try_with(|subject| {
        let mut state = subject.state.lock();
        state.was_called = true;
        if !state.is_ignored {
            let purpose = state.purpose.clone();
            subject.calls.history().begin(subject.number, method, purpose, Timestamp::now());
        }
    });
}

pub(crate) fn succeed(method: &'static str) {
    _ = SUBJECT.try_with(|subject| {
        subject.calls.history().succeed(subject.number, method, Timestamp::now());
    });
}

/// Records a failed call. For a timeout, returns the object's earlier error if that says more.
pub(crate) fn fail(error: &Error, has_response: bool) -> Option<String> {
    let record = |subject: &Arc<Subject>| {
        subject.calls.history().fail(subject.number, error, has_response, Timestamp::now())
    };
    SUBJECT.try_with(record).ok()?
}

/// Records a call that cannot be made without its Secret. One Secret often serves all namespaces.
pub(crate) fn fail_without_secret(method: &'static str, error: &Error) {
    if matches!(error, Error::Failed(_) | Error::Forbidden(_)) {
        begin(method);
        fail(error, false);
    }
}
