//! Runs a controller's work queue: reconciles a limited number of objects at once, retries with a
//! backoff, and reports failures.
//!
//! A watch listener adds an object to the [`WorkQueue`]. When the object is due and a worker is
//! free, the worker calls [`Reconciler::reconcile`]. After a success, the object leaves the queue.
//! After a failure, the object waits for its backoff. One object never has two attempts at the same
//! time, and a change during an attempt causes one more attempt.
//!
//! [`schedule`] decides the order of the objects, and [`attempts`] computes their backoffs.
//!
//! kube's `Controller` is not used, because it needs a store of all objects. This queue knows only
//! the names of the objects that need work.

mod attempts;
mod schedule;
mod user_edits;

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
use self::schedule::{QueueSchedule, StartedAttempt};
pub(crate) use self::user_edits::metadata_fingerprint;
use crate::api::client::with_retry_flag;
use crate::api::error::ReconcileError;
use crate::api::object_id::ObjectId;
use crate::runtime::context::ControllerContext;
use crate::runtime::metrics::ControllerMetrics;
use crate::runtime::shared_watches::SharedWatches;

/// The logic of a controller that brings one object into its desired state.
pub(crate) trait Reconciler: Send + Sync + 'static {
    /// The name of the work queue in metrics and logs.
    const QUEUE_NAME: &str;
    /// Whether objects with the same name but different UIDs are queued separately. If so, the
    /// cleanup after a deleted object continues even if a new object gets the same name.
    const IS_KEYED_BY_UID: bool = false;

    /// Reads the object, and makes the driver calls and writes that bring it into its desired
    /// state.
    ///
    /// The queue calls this after each change, and again after a failure. A change can arrive
    /// during the backoff, so call [`RetryState::begin_step`] before everything that must not be
    /// repeated too often.
    ///
    /// The future is copied several times, and each worker has its own future. A PV or
    /// VolumeAttachment takes over 3 kB, so box such an object if it usually lives across an
    /// `await`.
    fn reconcile(
        &self,
        id: &ObjectId,
        retry_state: &mut RetryState,
    ) -> impl Future<Output = Result<(), ReconcileError>> + Send;

    /// Tells the user why `reconcile` has failed, usually with an event. `step` names the operation
    /// that has failed, such as `expand`. It is empty if no operation had begun.
    fn report_failure(
        &self,
        id: &ObjectId,
        step: &'static str,
        error: &ReconcileError,
    ) -> impl Future<Output = ()> + Send;
}

/// The objects that a [`Reconciler`] has to reconcile. Clones share the queue.
#[derive(Clone)]
pub(crate) struct WorkQueue(Arc<WorkQueueState>);

struct WorkQueueState {
    name: &'static str,
    metrics: ControllerMetrics,
    schedule: Mutex<QueueSchedule>,
    /// Notified after each change of the queue, to wake the loop that hands objects to workers.
    changed: Notify,
}

impl WorkQueue {
    /// Creates a queue for a reconciler. The queue's workers run as long as `watches` run.
    pub(crate) fn start<W: Reconciler>(
        context: &ControllerContext,
        watches: &mut SharedWatches,
        reconciler: Arc<W>,
    ) -> Self {
        let schedule = Mutex::new(QueueSchedule::new(W::IS_KEYED_BY_UID));
        let metrics = context.metrics.clone();
        let queue = Self(Arc::new(WorkQueueState {
            name: W::QUEUE_NAME,
            metrics,
            schedule,
            changed: Notify::new(),
        }));
        watches.spawn(queue.clone().run(context.clone(), reconciler));
        queue
    }

    /// Queues an object that has changed, so that it is reconciled as soon as a worker is free.
    pub(crate) fn add(&self, id: ObjectId) {
        self.update_schedule(|schedule| schedule.add(id, Instant::now()));
    }

    /// Queues an object to be reconciled if `needs_work` is true. Otherwise removes the object from
    /// the queue.
    pub(crate) fn add_or_cancel(&self, id: ObjectId, needs_work: bool) {
        if needs_work {
            self.add(id);
        } else if self.0.schedule.lock().cancel(&id) {
            self.0.metrics.set_waiting(self.0.name, &id.key, false);
            self.0.changed.notify_one();
        }
    }

    /// Queues an object that a watch has reported if `needs_work` is true. Otherwise removes the
    /// object from the queue.
    ///
    /// If a user has edited the object's labels or annotations, the current backoff is skipped.
    /// Operators use such an edit to request a retry.
    pub(crate) fn on_watch_event(&self, object: &impl Resource, needs_work: bool) {
        let id = ObjectId::from_object(object);
        if needs_work {
            self.add_from_watch(id, metadata_fingerprint(object));
        } else {
            self.add_or_cancel(id, false);
        }
    }

    /// Queues an object that a watch has reported with this [`metadata_fingerprint`].
    pub(crate) fn add_from_watch(&self, id: ObjectId, fingerprint: u64) {
        self.update_schedule(|schedule| schedule.add_from_watch(id, fingerprint, Instant::now()));
    }

    /// Moves the next attempt to reconcile a queued object forward to now. Does nothing if the
    /// object is not in the queue.
    pub(crate) fn wake(&self, id: &ObjectId) {
        self.update_schedule(|schedule| schedule.wake(id, Instant::now()));
    }

    /// Queues an object and resets its backoff, because the cause of its failures may be gone.
    pub(crate) fn end_backoff(&self, id: ObjectId) {
        self.update_schedule(|schedule| schedule.end_backoff(id, Instant::now()));
    }

    /// Adds a watch listener so that a queued PV is reconciled immediately when one of its
    /// VolumeAttachments is deleted. Use this only for a queue of PVs.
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

    /// Makes all queued objects due immediately, because something that they depend on has changed.
    pub(crate) fn wake_all(&self) {
        self.update_schedule(|schedule| schedule.wake_all(Instant::now()));
    }

    /// Applies `change` to the queue's schedule, and wakes the loop that hands objects to workers.
    fn update_schedule(&self, change: impl FnOnce(&mut QueueSchedule)) {
        change(&mut self.0.schedule.lock());
        self.0.changed.notify_one();
    }

    /// Runs the work queue forever: whenever an object is due, a worker is free and the driver is
    /// present and unchanged, starts to reconcile that object.
    async fn run<W: Reconciler>(self, context: ControllerContext, reconciler: Arc<W>) -> ! {
        let context = Arc::new(context);
        let ControllerContext { config, driver, in_flight, .. } = &*context;
        let worker_count = context.worker_count;
        let mut driver_watch = context.driver_watch.clone();
        let mut answer_watch = context.driver_watch.clone();
        let backoff = BackoffRange {
            first: config.settings.retry_interval_start,
            longest: config.max_backoff,
        };
        let mut running = JoinSet::new();
        // Retries can be slow, so some workers stay free for objects that have not failed.
        let max_retries = worker_count - worker_count / 4;
        let mut running_retries = 0;
        let mut length_gauge = QueueLengthGauge {
            gauge: self.0.metrics.queue_length(W::QUEUE_NAME),
            reported_length: 0,
        };
        loop {
            length_gauge.set(self.0.schedule.lock().len());
            while running.len() < worker_count && driver_watch.is_present_as(driver) {
                let in_flight_guard = in_flight.enter().await;
                let next = self
                    .0
                    .schedule
                    .lock()
                    .start_next_attempt(Instant::now(), running_retries < max_retries);
                let Some(StartedAttempt { id, retry_state, is_retry }) = next else { break };
                running_retries += usize::from(is_retry);
                let work = self.clone().run_attempt(
                    Arc::clone(&context),
                    Arc::clone(&reconciler),
                    id,
                    retry_state,
                    backoff,
                );
                running.spawn(with_retry_flag(is_retry, work).map(move |()| {
                    drop(in_flight_guard);
                    is_retry
                }));
            }
            let next_due = self.0.schedule.lock().next_due(running_retries < max_retries);
            let waits_for_next_due = next_due.is_some()
                && running.len() < worker_count
                && driver_watch.is_present_as(driver);
            tokio::select! {
                Some(was_retry) = running.join_next() => {
                    running_retries -= usize::from(was_retry.unwrap_or(false));
                }
                () = self.0.changed.notified() => {}
                () = sleep_until(next_due.unwrap_or_else(Instant::now)), if waits_for_next_due => {}
                () = answer_watch.wait_for_answer() => {
                    let has_evidence = |retry_state: &mut RetryState| retry_state.end_wait_for_evidence(&context.driver_watch);
                    self.0.schedule.lock().wake_if(has_evidence, Instant::now());
                }
                () = driver_watch.wait_for_recovery() => {
                    self.update_schedule(|schedule| schedule.end_all_backoffs(Instant::now()));
                }
            }
        }
    }

    /// Reconciles an object once, reports a failure if needed, and schedules the object's next
    /// attempt.
    async fn run_attempt<W: Reconciler>(
        self,
        context: Arc<ControllerContext>,
        reconciler: Arc<W>,
        id: Arc<ObjectId>,
        mut retry_state: RetryState,
        backoff: BackoffRange,
    ) {
        let tracked_object = retry_state.tracked_object.take();
        let tracked_object = tracked_object
            .unwrap_or_else(|| self.0.metrics.call_tracker.track_object(&id.key.namespace));
        let began = Instant::now();
        // A panic is caught, because one unexpected object must not stop the work on all other
        // objects.
        let result = AssertUnwindSafe(
            Arc::clone(&tracked_object).run_in_scope(reconciler.reconcile(&id, &mut retry_state)),
        )
        .catch_unwind()
        .await;
        let result = result.unwrap_or_else(|_| Err("the controller panicked; see its log".into()));
        let result = result.map_err(|error| retry_state.postpone_refusal(&context, error));
        let error = result.err().filter(|error| !matches!(error, ReconcileError::ObjectDeleted));
        tracked_object.end_attempt(error.as_ref());
        retry_state.tracked_object = Some(tracked_object);
        if !matches!(error, Some(ReconcileError::Conflict | ReconcileError::NotDue)) {
            self.0.metrics.set_waiting(W::QUEUE_NAME, &id.key, error.is_some());
        }
        if let Some(error) = &error {
            let controller = W::QUEUE_NAME;
            let object = &id.key;
            let should_report = retry_state.record_failure(error, began, backoff);
            if should_report {
                let delay = retry_state.next_attempt_at() - Instant::now();
                // The log shows the delay in whole milliseconds.
                let retry_in = Duration::new(delay.as_secs(), delay.subsec_millis() * 1_000_000);
                tracing::warn!(controller, %object, ?retry_in, "{error}");
                _ = AssertUnwindSafe(reconciler.report_failure(
                    &id,
                    retry_state.current_step(),
                    error,
                ))
                .catch_unwind()
                .await;
            } else {
                tracing::debug!(controller, %object, "{error}");
            }
        }
        // The answer may have arrived during this attempt.
        retry_state.end_wait_for_evidence(&context.driver_watch);
        let needs_retry = error.is_some();
        self.0.schedule.lock().finish_attempt(
            &id,
            needs_retry.then_some(retry_state),
            Instant::now(),
        );
    }
}

/// Adds the length of one queue to a gauge that several queues can share. Dropping this value
/// subtracts the length again.
struct QueueLengthGauge {
    gauge: Gauge,
    /// The queue length that was last added to the gauge, which several queues can share.
    reported_length: i64,
}

impl QueueLengthGauge {
    fn set(&mut self, length: usize) {
        let length = length.try_into().unwrap_or(i64::MAX);
        self.gauge.inc_by(length - self.reported_length);
        self.reported_length = length;
    }
}

impl Drop for QueueLengthGauge {
    fn drop(&mut self) {
        self.set(0);
    }
}

impl Drop for WorkQueueState {
    fn drop(&mut self) {
        // The queued objects now wait for the next leader, so this process stops reporting them.
        for id in self.schedule.get_mut().ids() {
            self.metrics.set_waiting(self.name, &id.key, false);
        }
    }
}
