//! Records the calls that the controllers make for each object, to notice outages of the storage.

mod history;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use k8s_openapi::jiff::Timestamp;
use parking_lot::{Mutex, MutexGuard};

use self::history::History;
use crate::api::error::Error;

tokio::task_local! {
    /// The object that this task works on.
    static SUBJECT: Arc<Subject>;
}

/// Clones share the history.
#[derive(Clone, Debug, Default)]
pub(crate) struct Calls(Arc<Mutex<History>>);

/// An object that needs work. Its failed calls count until it is dropped.
#[derive(Debug)]
pub(crate) struct Subject {
    calls: Calls,
    number: u64,
    namespace: String,
}

impl Calls {
    pub(crate) fn subject(&self, namespace: &str) -> Arc<Subject> {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        Arc::new(Subject { calls: self.clone(), number, namespace: namespace.to_owned() })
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
}

impl Drop for Subject {
    fn drop(&mut self) {
        self.calls.history().forget(self.number);
    }
}

/// Records the start of a call. Calls that belong to no object, such as Probe, do not count.
pub(crate) fn begin(method: &'static str) {
    _ = SUBJECT.try_with(|subject| {
        subject.calls.history().begin(method, subject.number, &subject.namespace, Timestamp::now());
    });
}

/// Records the result of the call.
pub(crate) fn end(method: &'static str, error: Option<&Error>) {
    _ = SUBJECT.try_with(|subject| {
        subject.calls.history().end(method, subject.number, error, Timestamp::now());
    });
}
