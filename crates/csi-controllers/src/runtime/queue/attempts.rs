//! The backoff of one object.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tonic::Code;

use crate::api::error::ReconcileError;
use crate::runtime::call_tracking::TrackedObject;

const RETRY_DELAY_WITHOUT_API_SERVER: Duration = Duration::from_secs(2);
/// The other writer may change the object again at once.
const RETRY_DELAY_AFTER_CONFLICT: Duration = Duration::from_millis(20);
/// Conflicts and errors of the API server are mostly brief, but a webhook can cause them for good. The
/// user sees them when they have lasted this long.
const REPORT_TRANSIENT_ERRORS_AFTER: Duration = Duration::from_secs(18);
const TRANSIENT_ERROR_REPORT_INTERVAL: Duration = Duration::from_secs(5 * 60);
const YEAR: Duration = Duration::from_secs(365 * 24 * 60 * 60);

#[derive(Clone, Copy, Debug)]
pub(super) struct BackoffRange {
    pub(super) first: Duration,
    pub(super) longest: Duration,
}

/// The failed attempts to do what one object needs.
#[derive(Debug)]
pub(crate) struct RetryState {
    step: &'static str,
    /// A hash of what the step was done with.
    input: u64,
    step_began_at: Instant,
    failure_count: u32,
    /// When the current series of transient errors has to be reported.
    next_transient_report: Option<Instant>,
    max_backoff: Duration,
    next_attempt_at: Instant,
    /// A hash of the last error, until the next attempt begins.
    last_error_hash: Option<u64>,
    /// The driver's latest error in this step, and its time. Forgotten when a pause is skipped.
    driver_error: Option<(Code, Instant)>,
    /// Keeps the failed calls on record for as long as the object waits.
    pub(super) tracked_object: Option<Arc<TrackedObject>>,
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
        }
    }
}

impl RetryState {
    /// Fails during the backoff after the same step with the same input. Another may begin at once.
    pub(crate) fn begin_step(
        &mut self,
        step: &'static str,
        input: &impl Hash,
    ) -> Result<(), ReconcileError> {
        let input = hash(input);
        if (self.step, self.input) != (step, input) {
            *self = Self { step, input, ..Self::default() };
        }
        if Instant::now() < self.next_attempt_at {
            return Err(ReconcileError::NotDue);
        }
        self.last_error_hash = None;
        Ok(())
    }

    /// Whether an earlier attempt for this object has begun a step.
    pub(crate) fn has_begun_step(&self) -> bool {
        !self.step.is_empty()
    }

    /// Returns the driver's latest error in this step, if it is younger than `max_age`.
    pub(crate) fn recent_driver_error(&self, max_age: Duration) -> Option<Code> {
        let (code, time) = self.driver_error?;
        (time.elapsed() < max_age).then_some(code)
    }

    /// The time since this step was first begun.
    pub(crate) fn step_age(&self) -> Duration {
        self.step_began_at.elapsed()
    }

    /// Fails until this step has a certain age.
    pub(crate) fn require_step_age(&mut self, age: Duration) -> Result<(), ReconcileError> {
        if self.step_age() < age {
            Err(self.requeue_after(age.saturating_sub(self.step_age())))
        } else {
            Ok(())
        }
    }

    /// The error with which work ends that has to wait, although nothing is wrong.
    pub(crate) fn requeue_after(&mut self, time: Duration) -> ReconcileError {
        self.next_transient_report = None;
        self.delay_next_attempt(time);
        ReconcileError::NotDue
    }

    /// Keeps the same step from beginning for at least this time.
    pub(crate) fn delay_next_attempt(&mut self, pause: Duration) {
        self.next_attempt_at = self.next_attempt_at.max(Instant::now() + pause);
    }

    /// Stops retrying this step, until somebody edits the object or the driver has restarted.
    pub(crate) fn give_up(&mut self) {
        self.delay_next_attempt(YEAR);
    }

    /// Limits the backoff of this step.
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

    /// Lets the next attempt begin at once, if it waits because of a failure.
    pub(super) fn skip_current_delay(&mut self) {
        if self.has_failed() {
            self.next_attempt_at = Instant::now();
            self.driver_error = None;
        }
    }

    /// Like `skip_current_delay`, and the next failure gets the shortest backoff.
    pub(super) fn end_backoff(&mut self) {
        self.skip_current_delay();
        self.failure_count = 0;
    }

    /// Sets the time of the next attempt. Returns whether the user has to see the error.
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
            | ReconcileError::Failed(_) => {
                self.next_transient_report = None;
                if let Some(code) = error.grpc_code() {
                    self.driver_error = Some((code, Instant::now()));
                }
                // A report can change the object, which causes another look at it.
                let text = hash(&error.to_string());
                if self.last_error_hash.replace(text) == Some(text)
                    && Instant::now() < self.next_attempt_at
                {
                    return false;
                }
                let pause = backoff.first.saturating_mul(2_u32.saturating_pow(self.failure_count));
                // Objects that have failed together should not all come again together.
                let pause = pause.saturating_add(pause.mul_f64(fastrand::f64() / 10.0));
                self.delay_next_attempt(pause.min(backoff.longest).min(self.max_backoff));
                self.failure_count += 1;
                !matches!(error, ReconcileError::Pending(_))
            }
        }
    }

    fn record_transient_failure(&mut self, began: Instant, pause: Duration) -> bool {
        self.delay_next_attempt(pause);
        let now = Instant::now();
        let is_due =
            now >= *self.next_transient_report.get_or_insert(began + REPORT_TRANSIENT_ERRORS_AFTER);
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

    /// The seconds after each of 50 failures, and how many were reported.
    async fn fail_50_times(error: ReconcileError) -> (Vec<u64>, usize) {
        let (mut attempts, mut pauses, mut reports) = (RetryState::default(), Vec::new(), 0);
        for _ in 0..50 {
            attempts.begin_step("expand", &()).unwrap();
            reports += usize::from(attempts.record_failure(&error, Instant::now(), BACKOFF));
            pauses.push((attempts.next_attempt_at - Instant::now()).as_secs());
            sleep_until(attempts.next_attempt_at).await;
        }
        pauses.dedup();
        (pauses, reports)
    }

    #[tokio::test(start_paused = true)]
    async fn the_backoff_doubles_up_to_its_limit_except_for_transient_errors() {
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
    async fn a_transient_error_is_reported_within_a_minute_however_long_each_attempt_takes() {
        for error in
            [ReconcileError::ApiServerUnavailable("timed out".into()), ReconcileError::Conflict]
        {
            for seconds in [0, 10, 17, 50] {
                let mut attempts = RetryState::default();
                loop {
                    let began = attempts.next_attempt_at;
                    sleep_until(began + Duration::from_secs(seconds)).await;
                    assert!(attempts.step_age().as_secs() < 60, "{error}, {seconds} s");
                    if attempts.record_failure(&error, began, BACKOFF) {
                        break;
                    }
                }
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_backoff_of_a_step_ends_only_with_another_input_or_a_recovery() {
        let (mut attempts, error) = (RetryState::default(), "disk is full".into());
        attempts.begin_step("expand", &"10 GiB").unwrap();
        assert!(attempts.record_failure(&error, Instant::now(), BACKOFF));
        assert!(!attempts.record_failure(&error, Instant::now(), BACKOFF));
        assert!(matches!(attempts.begin_step("expand", &"10 GiB"), Err(ReconcileError::NotDue)));
        attempts.begin_step("expand", &"5 GiB").unwrap();
        assert!(attempts.record_failure(&error, Instant::now(), BACKOFF));
        attempts.end_backoff();
        attempts.begin_step("expand", &"5 GiB").unwrap();
    }
}
