//! Records the calls that the controllers make for each object, to notice outages of the storage.
//!
//! A queue runs the work on an object in the [scope](TrackedObject::run_in_scope) of that object, and the functions of
//! this module refer to it. Calls outside such a scope, such as Probe, are not recorded.

mod history;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use k8s_openapi::jiff::Timestamp;
use parking_lot::{Mutex, MutexGuard};

use self::history::{CallContext, CallHistory};
use crate::api::error::ReconcileError;

tokio::task_local! {
    /// The object that this task works on.
    static CURRENT_OBJECT: Arc<TrackedObject>;
}

/// The history of the calls of all controllers. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct CallTracker(Arc<Mutex<CallHistory>>);

/// An object that needs work. Its failed calls count until it is dropped.
#[derive(Debug)]
pub(crate) struct TrackedObject {
    calls: CallTracker,
    number: u64,
    state: Mutex<TrackedObjectState>,
}

#[derive(Debug, Default)]
struct TrackedObjectState {
    purpose: CallContext,
    /// Whether the current attempt has called the driver.
    was_called: bool,
    /// Whether the calls of the current attempt only clean up after a deleted object.
    is_ignored: bool,
}

impl CallTracker {
    pub(crate) fn track_object(&self, namespace: &str) -> Arc<TrackedObject> {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let purpose = CallContext { namespace: namespace.to_owned(), ..CallContext::default() };
        let state = Mutex::new(TrackedObjectState { purpose, ..TrackedObjectState::default() });
        Arc::new(TrackedObject { calls: self.clone(), number, state })
    }

    pub(crate) fn history(&self) -> MutexGuard<'_, CallHistory> {
        self.0.lock()
    }
}

impl TrackedObject {
    /// Attributes the calls in `work` to this object.
    pub(crate) fn run_in_scope<F: Future>(
        self: Arc<Self>,
        work: F,
    ) -> impl Future<Output = F::Output> {
        CURRENT_OBJECT.scope(self, work)
    }

    /// Ends an attempt. If it has failed before it reached the driver, the earlier calls no longer count,
    /// because the object now waits for something else, such as its StorageClass.
    pub(crate) fn end_attempt(&self, error: Option<&ReconcileError>) {
        let mut state = self.state.lock();
        let is_retried_soon = matches!(
            error,
            Some(
                ReconcileError::NotDue
                    | ReconcileError::Conflict
                    | ReconcileError::ApiServerUnavailable(_)
            )
        );
        if !state.was_called && !is_retried_soon {
            self.calls.history().forget(self.number);
        }
        state.was_called = false;
        state.is_ignored = false;
    }
}

impl Drop for TrackedObject {
    fn drop(&mut self) {
        self.calls.history().forget(self.number);
    }
}

/// Sets the namespace of the PVC or VolumeSnapshot for which a cluster-scoped object exists.
pub(crate) fn set_call_namespace(namespace: &str) {
    _ = CURRENT_OBJECT.try_with(|subject| {
        namespace.clone_into(&mut subject.state.lock().purpose.namespace);
        subject.calls.history().set_namespace(subject.number, namespace);
    });
}

/// Whether the object has a namespace, of its own or from [`set_call_namespace`].
pub(crate) fn has_call_namespace() -> bool {
    CURRENT_OBJECT
        .try_with(|subject| !subject.state.lock().purpose.namespace.is_empty())
        .unwrap_or(false)
}

/// Sets the node that the next calls attach to or detach from.
pub(crate) fn set_call_node(node: &str) {
    _ = CURRENT_OBJECT
        .try_with(|subject| subject.state.lock().purpose.node = Some(node.to_owned()));
}

/// Sets whether the next calls copy data, so that being slow is not a failure.
pub(crate) fn set_call_copies_data(is_copy: bool) {
    _ = CURRENT_OBJECT.try_with(|subject| subject.state.lock().purpose.is_copy = is_copy);
}

/// Forgets the object's failed calls, and does not count the failures of this attempt.
pub(crate) fn ignore_call_failures() {
    _ = CURRENT_OBJECT.try_with(|subject| {
        subject.state.lock().is_ignored = true;
        subject.calls.history().forget(subject.number);
    });
}

/// Records the start of a call.
pub(crate) fn record_call_start(method: &'static str) {
    _ = CURRENT_OBJECT.try_with(|subject| {
        let mut state = subject.state.lock();
        state.was_called = true;
        if !state.is_ignored {
            let purpose = state.purpose.clone();
            subject.calls.history().begin(subject.number, method, purpose, Timestamp::now());
        }
    });
}

pub(crate) fn record_call_success(method: &'static str) {
    _ = CURRENT_OBJECT.try_with(|subject| {
        subject.calls.history().succeed(subject.number, method, Timestamp::now());
    });
}

/// Records a failed call. For a timeout, returns the object's earlier error if that says more.
pub(crate) fn record_call_failure(error: &ReconcileError, has_response: bool) -> Option<String> {
    let record = |subject: &Arc<TrackedObject>| {
        subject.calls.history().fail(subject.number, error, has_response, Timestamp::now())
    };
    CURRENT_OBJECT.try_with(record).ok()?
}

/// Records a call that cannot be made without its Secret. One Secret often serves all namespaces.
pub(crate) fn record_secret_failure(method: &'static str, error: &ReconcileError) {
    if matches!(error, ReconcileError::Failed(_) | ReconcileError::Forbidden(_)) {
        record_call_start(method);
        record_call_failure(error, false);
    }
}
