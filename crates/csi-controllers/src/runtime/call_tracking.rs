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
    tracker: CallTracker,
    tracking_id: u64,
    state: Mutex<TrackedObjectState>,
}

#[derive(Debug, Default)]
struct TrackedObjectState {
    call_context: CallContext,
    /// Whether the current attempt has called the driver.
    has_called_driver: bool,
    /// Whether the calls of the current attempt only clean up after a deleted object.
    ignores_failures: bool,
}

impl CallTracker {
    pub(crate) fn track_object(&self, namespace: &str) -> Arc<TrackedObject> {
        static NEXT_TRACKING_ID: AtomicU64 = AtomicU64::new(0);
        let tracking_id = NEXT_TRACKING_ID.fetch_add(1, Ordering::Relaxed);
        let call_context =
            CallContext { namespace: namespace.to_owned(), ..CallContext::default() };
        let state =
            Mutex::new(TrackedObjectState { call_context, ..TrackedObjectState::default() });
        Arc::new(TrackedObject { tracker: self.clone(), tracking_id, state })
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
        if !state.has_called_driver && !is_retried_soon {
            self.tracker.history().forget_object(self.tracking_id);
        }
        state.has_called_driver = false;
        state.ignores_failures = false;
    }
}

impl Drop for TrackedObject {
    fn drop(&mut self) {
        self.tracker.history().forget_object(self.tracking_id);
    }
}

/// Sets the namespace of the PVC or VolumeSnapshot for which a cluster-scoped object exists.
pub(crate) fn set_call_namespace(namespace: &str) {
    _ = CURRENT_OBJECT.try_with(|subject| {
        namespace.clone_into(&mut subject.state.lock().call_context.namespace);
        subject.tracker.history().set_namespace(subject.tracking_id, namespace);
    });
}

/// Whether the object has a namespace, of its own or from [`set_call_namespace`].
pub(crate) fn has_call_namespace() -> bool {
    CURRENT_OBJECT
        .try_with(|subject| !subject.state.lock().call_context.namespace.is_empty())
        .unwrap_or(false)
}

/// Sets the node that the next calls attach to or detach from.
pub(crate) fn set_call_node(node: &str) {
    _ = CURRENT_OBJECT
        .try_with(|subject| subject.state.lock().call_context.node = Some(node.to_owned()));
}

/// Sets whether the next calls copy data, so that being slow is not a failure.
pub(crate) fn set_call_copies_data(is_copy: bool) {
    _ = CURRENT_OBJECT.try_with(|subject| subject.state.lock().call_context.copies_data = is_copy);
}

/// Forgets the object's failed calls, and does not count the failures of this attempt.
pub(crate) fn ignore_call_failures() {
    _ = CURRENT_OBJECT.try_with(|subject| {
        subject.state.lock().ignores_failures = true;
        subject.tracker.history().forget_object(subject.tracking_id);
    });
}

/// Records the start of a call.
pub(crate) fn record_call_start(method: &'static str) {
    _ = CURRENT_OBJECT.try_with(|subject| {
        let mut state = subject.state.lock();
        state.has_called_driver = true;
        if !state.ignores_failures {
            let call_context = state.call_context.clone();
            subject.tracker.history().record_start(
                subject.tracking_id,
                method,
                call_context,
                Timestamp::now(),
            );
        }
    });
}

pub(crate) fn record_call_success(method: &'static str) {
    _ = CURRENT_OBJECT.try_with(|subject| {
        subject.tracker.history().record_success(subject.tracking_id, method, Timestamp::now());
    });
}

/// Records a failed call. For a timeout, returns the object's earlier error if that says more.
pub(crate) fn record_call_failure(error: &ReconcileError, has_response: bool) -> Option<String> {
    let record = |subject: &Arc<TrackedObject>| {
        subject.tracker.history().record_failure(
            subject.tracking_id,
            error,
            has_response,
            Timestamp::now(),
        )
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
