//! Works on a limited number of objects at once, retries with a backoff, and reports failures.
//!
//! kube's `Controller` would need a store of all objects. This queue knows only the names of those
//! with work to do.

mod attempts;
mod schedule;
mod user_edits;

use std::convert::Infallible;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use kube::Resource;
use kube::runtime::watcher::Event;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use self::attempts::BackoffRange;
pub(crate) use self::attempts::RetryState;
use self::schedule::QueueSchedule;
use crate::api::client::with_retry_flag;
use crate::api::error::ReconcileError;
use crate::api::object_id::ObjectId;
use crate::runtime::context::ControllerContext;
use crate::runtime::metrics::ControllerMetrics;
use crate::runtime::shared_watches::SharedWatches;

/// What a controller does with one object.
pub(crate) trait Reconciler: Send + Sync + 'static {
    /// What it is called in metrics.
    const QUEUE_NAME: &str;
    /// Whether the work on a deleted object goes on while a new one has its name.
    const IS_KEYED_BY_UID: bool = false;

    /// Reads the object and does what is missing.
    ///
    /// Called after each change, and again after a failure. A change can come during the backoff, so
    /// [`RetryState::begin_step`] has to stand before everything that must not be repeated too often.
    ///
    /// The future is copied several times, and each worker has one. So box a PV or a
    /// VolumeAttachment, which takes over 3 kB, if it lives across an `await` in the usual case.
    fn reconcile(
        &self,
        id: &ObjectId,
        attempts: &mut RetryState,
    ) -> impl Future<Output = Result<(), ReconcileError>> + Send;

    /// Tells the user why `reconcile` has failed. The `step` is the last one that was begun, or empty.
    fn report_failure(
        &self,
        id: &ObjectId,
        step: &'static str,
        error: &ReconcileError,
    ) -> impl Future<Output = ()> + Send;
}

/// The objects that a [`Reconciler`] has to look at. Clones share them.
#[derive(Clone)]
pub(crate) struct WorkQueue(Arc<WorkQueueState>);

struct WorkQueueState {
    name: &'static str,
    metrics: ControllerMetrics,
    schedule: Mutex<QueueSchedule>,
    changed: Notify,
}

impl WorkQueue {
    /// Lets a worker work as long as the watches run.
    pub(crate) fn start<W: Reconciler>(
        context: &ControllerContext,
        watches: &mut SharedWatches,
        worker: Arc<W>,
    ) -> Self {
        let (schedule, metrics) =
            (Mutex::new(QueueSchedule::new(W::IS_KEYED_BY_UID)), context.metrics.clone());
        let queue = Self(Arc::new(WorkQueueState {
            name: W::QUEUE_NAME,
            metrics,
            schedule,
            changed: Notify::new(),
        }));
        watches.spawn(queue.clone().run(context.clone(), worker));
        queue
    }

    /// Looks at an object that has changed.
    pub(crate) fn add(&self, id: ObjectId) {
        self.update_schedule(|schedule| schedule.add(id, Instant::now()));
    }

    /// Looks at an object if its latest version needs work, and otherwise saves that request.
    pub(crate) fn add_or_cancel(&self, id: ObjectId, needs_work: bool) {
        if needs_work {
            self.add(id);
        } else if self.0.schedule.lock().cancel(&id) {
            self.0.metrics.set_waiting(self.0.name, &id.key, false);
            self.0.changed.notify_one();
        }
    }

    /// Like `add_or_cancel`, for an object from a watch. If somebody has edited its labels or annotations, its
    /// backoff ends: that is how operators ask for another attempt.
    pub(crate) fn on_watch_event(&self, object: &impl Resource, needs_work: bool) {
        let id = ObjectId::from_object(object);
        if needs_work {
            let fingerprint = user_edits::metadata_fingerprint(object);
            self.update_schedule(|schedule| {
                schedule.add_from_watch(id, fingerprint, Instant::now());
            });
        } else {
            self.add_or_cancel(id, false);
        }
    }

    /// Looks again at an object, if there is still something to do.
    pub(crate) fn wake(&self, id: &ObjectId) {
        self.update_schedule(|schedule| schedule.wake(id, Instant::now()));
    }

    /// Looks at an object at once, because the cause of its failures may be gone.
    pub(crate) fn end_backoff(&self, id: ObjectId) {
        self.update_schedule(|schedule| schedule.end_backoff(id, Instant::now()));
    }

    /// In a queue of PersistentVolumes, looks again at each that waits and loses a VolumeAttachment.
    pub(crate) fn wake_pvs_on_detach(&self, watches: &mut SharedWatches) {
        let queue = self.clone();
        watches.attachment_listeners.push(Box::new(move |event| match event {
            Event::Delete(attachment) => {
                if let Some(volume) = &attachment.spec.source.persistent_volume_name {
                    queue.wake(&ObjectId::from_name(volume));
                }
            }
            Event::InitDone => queue.wake_all(),
            _ => {}
        }));
    }

    /// Looks again at all objects that wait, because something else has changed that they need.
    pub(crate) fn wake_all(&self) {
        self.update_schedule(|schedule| schedule.wake_all(Instant::now()));
    }

    fn update_schedule(&self, change: impl FnOnce(&mut QueueSchedule)) {
        change(&mut self.0.schedule.lock());
        self.0.changed.notify_one();
    }

    async fn run<W: Reconciler>(self, context: ControllerContext, worker: Arc<W>) -> Infallible {
        let ControllerContext { config, in_flight, worker_count, mut driver_watch, .. } = context;
        let first = config.retry_interval_start;
        let backoff = BackoffRange { first, longest: config.max_backoff };
        let mut running = JoinSet::new();
        // Retries can be slow, so some workers stay free for objects that have not failed.
        let max_retries = worker_count - worker_count / 4;
        let mut retries = 0;
        let mut length = QueueLengthGauge {
            gauge: self.0.metrics.queue_length(W::QUEUE_NAME),
            reported_length: 0,
        };
        loop {
            length.set(self.0.schedule.lock().len());
            while running.len() < worker_count {
                let guard = in_flight.enter().await;
                let next = self
                    .0
                    .schedule
                    .lock()
                    .start_next_attempt(Instant::now(), retries < max_retries);
                let Some((id, attempts, is_retry)) = next else { break };
                retries += usize::from(is_retry);
                let work = self.clone().run_attempt(Arc::clone(&worker), id, attempts, backoff);
                running.spawn(with_retry_flag(is_retry, work).map(move |()| {
                    drop(guard);
                    is_retry
                }));
            }
            let due = self.0.schedule.lock().next_due(retries < max_retries);
            let is_waiting = due.is_some() && running.len() < worker_count;
            tokio::select! {
                Some(was_retry) = running.join_next() => {
                    retries -= usize::from(was_retry.unwrap_or(false));
                }
                () = self.0.changed.notified() => {}
                () = sleep_until(due.unwrap_or_else(Instant::now)), if is_waiting => {}
                () = driver_watch.wait_for_recovery() => self.update_schedule(|it| it.end_all_backoffs(Instant::now())),
            }
        }
    }

    async fn run_attempt<W: Reconciler>(
        self,
        worker: Arc<W>,
        id: Arc<ObjectId>,
        mut attempts: RetryState,
        backoff: BackoffRange,
    ) {
        let subject = attempts.tracked_object.take();
        let subject =
            subject.unwrap_or_else(|| self.0.metrics.call_tracker.track_object(&id.key.namespace));
        let began = Instant::now();
        // One unexpected object must not stop the work on all others.
        let result = AssertUnwindSafe(
            Arc::clone(&subject).run_in_scope(worker.reconcile(&id, &mut attempts)),
        )
        .catch_unwind()
        .await;
        let result = result.unwrap_or_else(|_| Err("the controller panicked; see its log".into()));
        let error = result.err().filter(|error| !matches!(error, ReconcileError::ObjectDeleted));
        subject.end_attempt(error.as_ref());
        attempts.tracked_object = Some(subject);
        if !matches!(error, Some(ReconcileError::Conflict | ReconcileError::NotDue)) {
            self.0.metrics.set_waiting(W::QUEUE_NAME, &id.key, error.is_some());
        }
        if let Some(error) = &error {
            let (controller, object) = (W::QUEUE_NAME, &id.key);
            if attempts.record_failure(error, began, backoff) {
                let rest = attempts.next_attempt_at() - Instant::now();
                let retry_in = Duration::new(rest.as_secs(), rest.subsec_millis() * 1_000_000);
                tracing::warn!(controller, %object, ?retry_in, "{error}");
                _ = AssertUnwindSafe(worker.report_failure(&id, attempts.current_step(), error))
                    .catch_unwind()
                    .await;
            } else {
                tracing::debug!(controller, %object, "{error}");
            }
        }
        self.0.schedule.lock().finish_attempt(&id, error.map(|_| attempts), Instant::now());
    }
}

/// One queue's share of a gauge.
struct QueueLengthGauge {
    gauge: Gauge,
    reported_length: i64,
}

impl QueueLengthGauge {
    fn set(&mut self, length: usize) {
        let length = length.try_into().unwrap_or(i64::MAX);
        self.gauge.inc_by(length - std::mem::replace(&mut self.reported_length, length));
    }
}

impl Drop for QueueLengthGauge {
    fn drop(&mut self) {
        self.set(0);
    }
}

impl Drop for WorkQueueState {
    fn drop(&mut self) {
        // They wait for the next leader now.
        for id in self.schedule.get_mut().ids() {
            self.metrics.set_waiting(self.name, &id.key, false);
        }
    }
}
