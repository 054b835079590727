//! Limits the rate of requests to the API server.
//!
//! Requests for Leases, watches and the later pages of a list are never limited.
//!
//! A *retry* is a task that reconciles an object whose last attempt has failed. All retries wait
//! for one lock, and only the retry that holds the lock competes for a token of the token bucket.
//! Any other request therefore waits for at most one retry, and the limit still holds for all
//! requests together.

use std::cell::Cell;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, MutexGuard};
use tokio::time::Instant;

tokio::task_local! {
    /// Whether this task reconciles an object whose last attempt has failed.
    static IS_RETRY: Cell<bool>;
}

/// Runs the future `work`. If `is_retry` is true, the [`RateLimiter`] gives the API requests of
/// `work` a low priority, because they are for an object that has failed before.
pub(crate) fn with_retry_flag<F: Future>(
    is_retry: bool,
    work: F,
) -> impl Future<Output = F::Output> {
    IS_RETRY.scope(Cell::new(is_retry), work)
}

/// A guard that gives the current task's API requests the normal priority in the rate limiter until
/// the guard is dropped, even if the task retries a failed object.
pub(super) struct RetryFlagSuspension {
    was_retry: bool,
}

impl RetryFlagSuspension {
    pub(super) fn begin() -> Self {
        Self { was_retry: IS_RETRY.try_with(Cell::take).unwrap_or(false) }
    }
}

impl Drop for RetryFlagSuspension {
    fn drop(&mut self) {
        if self.was_retry {
            _ = IS_RETRY.try_with(|is_retry| is_retry.set(true));
        }
    }
}

/// A token bucket that limits the rate of requests. Clones share the tokens.
#[derive(Clone, Debug)]
pub(crate) struct RateLimiter {
    /// The time in which the rate limiter's token bucket gains one token.
    token_interval: Duration,
    /// The size of the token bucket: how many requests can start at once without a delay.
    burst: u32,
    /// The time at which the rate limiter's token bucket will be full again, if no further request
    /// takes a token.
    full_at: Arc<Mutex<Instant>>,
    /// The lock that gives retries a low priority in the rate limiter. An API request for a
    /// previously failed object holds this lock while it waits for the rate limit, so at most one
    /// retry competes with the other requests.
    retry_lock: Arc<AsyncMutex<()>>,
}

impl RateLimiter {
    /// Creates a rate limiter, or returns `None` if the rate is unlimited. As in client-go, a rate
    /// of 0 means 5 requests per second, and a negative rate means no limit.
    pub(crate) fn new(per_second: Option<f64>, burst: NonZeroU32) -> Option<Self> {
        let per_second = per_second.map(|rate| if rate == 0.0 { 5.0 } else { rate })?;
        let token_interval = Duration::try_from_secs_f64(per_second.recip()).ok()?;
        let full_at = Arc::new(Instant::now().into());
        Some(Self { token_interval, burst: burst.get(), full_at, retry_lock: Arc::default() })
    }

    /// Makes the retries of failed objects pass the API rate limiter one at a time.
    ///
    /// If the current task is a retry, waits for the earlier retries, and returns a guard that
    /// blocks the later retries. Otherwise returns `None` immediately.
    pub(super) async fn wait_for_earlier_retries(&self) -> Option<MutexGuard<'_, ()>> {
        let is_retry = IS_RETRY.try_with(Cell::get).unwrap_or(false);
        if is_retry { Some(self.retry_lock.lock().await) } else { None }
    }

    /// Reserves one token of the rate limiter's token bucket for a request, and returns how long
    /// the request has to wait until that token is available.
    pub(super) fn reserve_token(&self, now: Instant) -> Duration {
        let mut full_at = self.full_at.lock();
        *full_at = now.max(*full_at) + self.token_interval;
        let time_until_full = *full_at - now;
        let time_to_fill_bucket = self.token_interval.saturating_mul(self.burst);
        time_until_full.saturating_sub(time_to_fill_bucket)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_api_rate_limiter_delays_requests_once_its_burst_allowance_is_used_up() {
        let burst = NonZeroU32::new(2).unwrap();
        let rate_limiter = RateLimiter::new(Some(4.0), burst).unwrap();
        let start = Instant::now();
        let waits = [0, 0, 0, 0, 60, 60, 60].map(|second| {
            rate_limiter.reserve_token(start + Duration::from_secs(second)).as_millis()
        });
        assert_eq!(waits, [0, 0, 250, 500, 0, 0, 250]);
        assert!(RateLimiter::new(Some(-1.0), burst).is_none());
    }
}
