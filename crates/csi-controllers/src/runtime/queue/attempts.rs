//! Computes the backoff of one object, and decides which failures the user sees.
//!
//! An *attempt* is one call of `reconcile` for an object. An attempt performs a named *step*, such
//! as `expand`, with an *input*, such as the requested size. The backoff belongs to one step with
//! one input, and starts anew when either changes.
//!
//! Ordinary failures double the backoff and are reported each time. Conflicts and outages of the
//! API server are transient: they are retried at a fixed interval, and reported only if they last.
//!
//! An object that misses a capability waits for the driver's answer, without a worker. The answer
//! ends that wait.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tonic::Code;

use crate::api::error::ReconcileError;
use crate::runtime::call_tracking::TrackedObject;
use crate::runtime::context::ControllerContext;
use crate::runtime::driver_watch::{Doubt, DriverWatch, Evidence};

const RETRY_DELAY_WITHOUT_API_SERVER: Duration = Duration::from_secs(2);
/// The delay before a retry after a write conflict (HTTP 409). The delay is not zero, because the
/// other writer may change the object again immediately.
const RETRY_DELAY_AFTER_CONFLICT: Duration = Duration::from_millis(20);
/// How long conflicts or API server errors must last before the user sees them. These errors are
/// usually brief, but a webhook can cause them permanently.
const REPORT_TRANSIENT_ERRORS_AFTER: Duration = Duration::from_secs(18);
/// How often the warning for an object is repeated while its write conflicts or API server errors
/// continue.
const TRANSIENT_ERROR_REPORT_INTERVAL: Duration = Duration::from_secs(5 * 60);
const YEAR: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// The first and the longest delay of an exponential backoff.
#[derive(Clone, Copy, Debug)]
pub(super) struct BackoffRange {
    pub(super) first: Duration,
    pub(super) longest: Duration,
}

/// The retry state of one object in a work queue: the operation that is being attempted, such as an
/// expansion, and the failures and backoff of that operation.
#[derive(Debug)]
pub(crate) struct RetryState {
    /// The name of the operation that is being attempted for the object, such as `expand`. It is
    /// empty before the first operation.
    step: &'static str,
    /// A hash of the parameters of the operation that is being attempted, such as the requested
    /// size. The backoff restarts when the parameters change.
    input: u64,
    step_began_at: Instant,
    /// How many times the current operation has failed. Each failure doubles the backoff.
    failure_count: u32,
    /// The time at which the user is next warned if write conflicts or API server errors continue,
    /// or `None` if no such errors are occurring.
    next_transient_report: Option<Instant>,
    /// An upper limit for the backoff of the current operation, in addition to
    /// `--retry-interval-max`.
    max_backoff: Duration,
    /// The earliest time for the next attempt of the object's current operation.
    next_attempt_at: Instant,
    /// A hash of the object's last error message, so that the same error is not reported twice
    /// during one backoff. The hash is cleared when the operation is attempted again.
    last_error_hash: Option<u64>,
    /// The gRPC code and the time of the driver's latest error for the operation that is being
    /// retried, such as an expansion. The field is cleared when the operation's backoff is ended
    /// early.
    driver_error: Option<(Code, Instant)>,
    /// The handle under which the object's driver calls are recorded, to detect outages of the
    /// storage backend. Dropping the handle forgets the failed calls, so this field keeps the
    /// handle between two attempts to reconcile the object.
    pub(super) tracked_object: Option<Arc<TrackedObject>>,
    /// The object's doubt about a missing capability. It outlives the operations, so that the driver
    /// is asked periodically until the object leaves the queue.
    doubt: Option<Doubt>,
    /// Whether the next attempt is due as soon as `doubt` is settled.
    awaits_evidence: bool,
}

impl Default for RetryState {
    fn default() -> Self {
        let now = Instant::now();
        Self {
            step: "",
            input: 0,
            step_began_at: now,
            failure_count: 0,
            next_transient_report: None,
            max_backoff: Duration::MAX,
            next_attempt_at: now,
            last_error_hash: None,
            driver_error: None,
            tracked_object: None,
            doubt: None,
            awaits_evidence: false,
        }
    }
}

impl RetryState {
    /// Begins an attempt of an operation on an object, unless the operation is in its backoff.
    /// `step` names the operation, such as `expand`, and `input` is its parameters, such as the
    /// size.
    ///
    /// Fails with `NotDue` during the backoff. If `step` or `input` differs from the previous call,
    /// the backoff is reset first.
    pub(crate) fn begin_step(
        &mut self,
        step: &'static str,
        input: &impl Hash,
    ) -> Result<(), ReconcileError> {
        let input = hash(input);
        if (self.step, self.input) != (step, input) {
            *self = Self { step, input, doubt: self.doubt.take(), ..Self::default() };
        }
        if Instant::now() < self.next_attempt_at {
            return Err(ReconcileError::NotDue);
        }
        self.last_error_hash = None;
        Ok(())
    }

    /// Whether an operation, such as an expansion, was already attempted for this object; see
    /// [`Self::begin_step`].
    pub(crate) fn has_begun_step(&self) -> bool {
        !self.step.is_empty()
    }

    /// Returns the gRPC code of the driver's latest error for the object's current operation, if
    /// that error is younger than `max_age`.
    pub(crate) fn recent_driver_error(&self, max_age: Duration) -> Option<Code> {
        let (code, time) = self.driver_error?;
        (time.elapsed() < max_age).then_some(code)
    }

    /// Returns the time since the first attempt of the object's current operation.
    pub(crate) fn step_age(&self) -> Duration {
        self.step_began_at.elapsed()
    }

    /// Succeeds only if at least `age` has passed since the first attempt of the object's current
    /// operation. Otherwise fails with `NotDue`, and schedules the next attempt for the time when
    /// `age` will have passed.
    pub(crate) fn require_step_age(&mut self, age: Duration) -> Result<(), ReconcileError> {
        if self.step_age() < age {
            Err(self.requeue_after(age.saturating_sub(self.step_age())))
        } else {
            Ok(())
        }
    }

    /// Succeeds once there is `evidence` that the driver still lacks `capability`. If the driver has
    /// gained the capability, the controllers restart instead.
    ///
    /// Until then, fails with `NotDue`, and the next attempt begins as soon as the evidence is there.
    /// Fails with `Unconfirmed` if the evidence is overdue.
    pub(crate) fn require_evidence(
        &mut self,
        context: &ControllerContext,
        capability: &'static str,
        evidence: Evidence,
    ) -> Result<(), ReconcileError> {
        let ControllerContext { driver, driver_watch, .. } = context;
        // The latest answer may be the one that has the capability.
        if !driver_watch.is_present_as(driver) {
            return Err(ReconcileError::Pending("the driver has changed"));
        }
        self.doubt.take_if(|doubt| doubt.evidence != evidence);
        let doubt = self.doubt.get_or_insert_with(|| driver_watch.new_doubt(evidence));
        if driver_watch.is_settled(doubt) {
            self.end_wait_for_evidence(driver_watch);
            return Ok(());
        }
        driver_watch.request_answer();
        self.awaits_evidence = true;
        match doubt.overdue_at().saturating_duration_since(Instant::now()) {
            Duration::ZERO => Err(ReconcileError::Unconfirmed(capability)),
            remaining => Err(self.requeue_after(remaining)),
        }
    }

    /// Replaces the error `Unsupported` with a wait, until a new answer of the driver has confirmed
    /// it. Returns any other error unchanged.
    pub(crate) fn postpone_refusal(
        &mut self,
        context: &ControllerContext,
        error: ReconcileError,
    ) -> ReconcileError {
        let ReconcileError::Unsupported(reason) = error else { return error };
        match self.require_evidence(context, reason, Evidence::NewAnswer) {
            // If the driver does not respond, its earlier response still holds.
            Ok(()) | Err(ReconcileError::Unconfirmed(_)) => error,
            Err(wait) => wait,
        }
    }

    /// Schedules the next attempt to reconcile the object after `delay`, without counting a
    /// failure. Returns the error `NotDue`, which the caller returns to end the current attempt.
    pub(crate) fn requeue_after(&mut self, delay: Duration) -> ReconcileError {
        self.next_transient_report = None;
        self.delay_next_attempt(delay);
        ReconcileError::NotDue
    }

    /// Prevents another attempt of the object's current operation for at least `delay`.
    pub(crate) fn delay_next_attempt(&mut self, delay: Duration) {
        self.next_attempt_at = self.next_attempt_at.max(Instant::now() + delay);
    }

    /// Stops retrying the object's current operation, until a user edits the object or the driver
    /// has restarted.
    pub(crate) fn give_up(&mut self) {
        self.delay_next_attempt(YEAR);
    }

    /// Sets an upper limit for the backoff of the object's current operation.
    pub(crate) fn limit_backoff(&mut self, max_backoff: Duration) {
        self.max_backoff = max_backoff;
    }

    pub(super) fn current_step(&self) -> &'static str {
        self.step
    }

    pub(super) fn has_failed(&self) -> bool {
        self.failure_count > 0
    }

    pub(super) fn next_attempt_at(&self) -> Instant {
        self.next_attempt_at
    }

    /// Makes the next attempt due if the object waits for evidence that is now there. Returns whether
    /// that is the case.
    pub(super) fn end_wait_for_evidence(&mut self, driver_watch: &DriverWatch) -> bool {
        let has_ended = self.awaits_evidence
            && self.doubt.as_ref().is_some_and(|doubt| driver_watch.is_settled(doubt));
        if has_ended {
            self.awaits_evidence = false;
            self.next_attempt_at = Instant::now();
            // The next driver process is asked anew, which is not overdue then.
            self.doubt.take_if(|doubt| doubt.evidence == Evidence::NodeAnswer);
        }
        has_ended
    }

    /// Lets an object that is in its backoff after a failure be retried immediately. The failure
    /// count is kept, so after another failure the backoff continues to grow.
    pub(super) fn skip_current_delay(&mut self) {
        if self.has_failed() {
            self.next_attempt_at = Instant::now();
            self.driver_error = None;
        }
    }

    /// Lets the next attempt after a failure begin immediately, and resets the backoff to its
    /// shortest delay.
    pub(super) fn end_backoff(&mut self) {
        self.skip_current_delay();
        self.failure_count = 0;
    }

    /// Records the failure of an attempt that started at `began`, and sets the time of the next
    /// attempt. Returns whether the error should be reported to the user.
    pub(super) fn record_failure(
        &mut self,
        error: &ReconcileError,
        began: Instant,
        backoff: BackoffRange,
    ) -> bool {
        match error {
            ReconcileError::ObjectDeleted | ReconcileError::NotDue => false,
            ReconcileError::Conflict => {
                self.record_transient_failure(began, RETRY_DELAY_AFTER_CONFLICT)
            }
            ReconcileError::ApiServerUnavailable(_) => {
                self.record_transient_failure(began, RETRY_DELAY_WITHOUT_API_SERVER)
            }
            ReconcileError::Pending(_)
            | ReconcileError::Blocked(..)
            | ReconcileError::Forbidden(_)
            | ReconcileError::MissingApi(_)
            | ReconcileError::Driver(..)
            | ReconcileError::DriverUnreachable(_)
            | ReconcileError::CallNotSent
            | ReconcileError::Unsupported(_)
            | ReconcileError::Unconfirmed(_)
            | ReconcileError::Failed(_) => self.increase_backoff(error, backoff),
        }
    }

    /// Doubles the backoff after an error that is neither a write conflict nor an outage of the API
    /// server. Returns whether the error should be reported to the user.
    fn increase_backoff(&mut self, error: &ReconcileError, backoff: BackoffRange) -> bool {
        self.next_transient_report = None;
        if let Some(code) = error.grpc_code() {
            self.driver_error = Some((code, Instant::now()));
        }
        // A report can change the object and thereby cause another attempt. If that attempt has
        // the same error during the backoff, the error does not count again.
        let error_hash = hash(&error.to_string());
        let is_repeated = self.last_error_hash.replace(error_hash) == Some(error_hash);
        if is_repeated && Instant::now() < self.next_attempt_at {
            return false;
        }
        let delay = backoff.first.saturating_mul(2_u32.saturating_pow(self.failure_count));
        // Jitter keeps objects that have failed together from being retried together.
        let delay = delay.saturating_add(delay.mul_f64(fastrand::f64() / 10.0));
        self.delay_next_attempt(delay.min(backoff.longest).min(self.max_backoff));
        self.failure_count += 1;
        !matches!(error, ReconcileError::Pending(_) | ReconcileError::CallNotSent)
    }

    /// Schedules a retry after `delay`, for a write conflict or an outage of the API server.
    /// Returns whether these errors have lasted long enough that the user should be warned now.
    fn record_transient_failure(&mut self, began: Instant, delay: Duration) -> bool {
        self.delay_next_attempt(delay);
        let now = Instant::now();
        let report_time =
            *self.next_transient_report.get_or_insert(began + REPORT_TRANSIENT_ERRORS_AFTER);
        let is_due = now >= report_time;
        if is_due {
            self.next_transient_report = Some(now + TRANSIENT_ERROR_REPORT_INTERVAL);
        }
        is_due
    }
}

fn hash(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep_until;

    use super::*;

    const BACKOFF: BackoffRange =
        BackoffRange { first: Duration::from_secs(1), longest: Duration::from_secs(6) };

    /// Records the same error 50 times in a row for one object. Returns the retry delays in
    /// seconds, without repeated values, and how many of the failures would be reported to the
    /// user.
    async fn fail_50_times(error: ReconcileError) -> (Vec<u64>, usize) {
        let mut retry_state = RetryState::default();
        let mut delays = Vec::new();
        let mut reports = 0;
        for _ in 0..50 {
            retry_state.begin_step("expand", &()).unwrap();
            reports += usize::from(retry_state.record_failure(&error, Instant::now(), BACKOFF));
            delays.push((retry_state.next_attempt_at - Instant::now()).as_secs());
            sleep_until(retry_state.next_attempt_at).await;
        }
        delays.dedup();
        (delays, reports)
    }

    #[tokio::test(start_paused = true)]
    async fn the_retry_delay_doubles_up_to_its_limit_but_stays_fixed_for_conflicts_and_api_server_outages()
     {
        assert_eq!(fail_50_times("disk is full".into()).await, (vec![1, 2, 4, 6], 50));
        assert_eq!(
            fail_50_times(ReconcileError::Pending("not ready yet")).await,
            (vec![1, 2, 4, 6], 0)
        );
        assert_eq!(
            fail_50_times(ReconcileError::ApiServerUnavailable("refused".into())).await,
            (vec![2], 1)
        );
        assert_eq!(fail_50_times(ReconcileError::Conflict).await, (vec![0], 0));
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_write_conflicts_or_api_errors_cause_a_warning_within_a_minute_even_if_each_attempt_is_slow()
     {
        for error in
            [ReconcileError::ApiServerUnavailable("timed out".into()), ReconcileError::Conflict]
        {
            for seconds in [0, 10, 17, 50] {
                let mut retry_state = RetryState::default();
                loop {
                    let began = retry_state.next_attempt_at;
                    sleep_until(began + Duration::from_secs(seconds)).await;
                    assert!(retry_state.step_age().as_secs() < 60, "{error}, {seconds} s");
                    if retry_state.record_failure(&error, began, BACKOFF) {
                        break;
                    }
                }
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_expansion_is_retried_early_only_if_the_requested_size_changes_or_the_backoff_is_reset()
     {
        let mut retry_state = RetryState::default();
        let error = "disk is full".into();
        retry_state.begin_step("expand", &"10 GiB").unwrap();
        assert!(retry_state.record_failure(&error, Instant::now(), BACKOFF));
        assert!(!retry_state.record_failure(&error, Instant::now(), BACKOFF));
        assert!(matches!(retry_state.begin_step("expand", &"10 GiB"), Err(ReconcileError::NotDue)));
        retry_state.begin_step("expand", &"5 GiB").unwrap();
        assert!(retry_state.record_failure(&error, Instant::now(), BACKOFF));
        retry_state.end_backoff();
        retry_state.begin_step("expand", &"5 GiB").unwrap();
    }
}
