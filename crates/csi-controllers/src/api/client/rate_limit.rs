//! Limits the rate of requests.
//!
//! Requests for Leases and watches are never throttled. The retries of all failing objects wait in one
//! line, and only the first of them competes for a token. So a healthy object never waits for more than
//! one retry, and the limit still holds for all requests together.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, MutexGuard};
use tokio::time::Instant;

tokio::task_local! {
    /// Whether this task works on an object whose last attempt has failed.
    static IS_RETRY: bool;
}

/// Runs `work`, and tells the rate limit whether its requests belong to a retry.
pub(crate) fn with_retry_flag<F: Future>(
    is_retry: bool,
    work: F,
) -> impl Future<Output = F::Output> {
    IS_RETRY.scope(is_retry, work)
}

/// A token bucket. Clones share the tokens.
#[derive(Clone, Debug)]
pub(crate) struct RateLimiter {
    token_interval: Duration,
    burst: u32,
    /// When the bucket is full again.
    full_at: Arc<Mutex<Instant>>,
    /// Held by the one retry that waits for a token.
    retry_lock: Arc<AsyncMutex<()>>,
}

impl RateLimiter {
    /// None if there is no limit. As in client-go, 0 means 5 a second, and less means no limit.
    pub(crate) fn new(per_second: Option<f64>, burst: NonZeroU32) -> Option<Self> {
        let per_second = per_second.map(|it| if it == 0.0 { 5.0 } else { it })?;
        let token_interval = Duration::try_from_secs_f64(per_second.recip()).ok()?;
        let full_at = Arc::new(Instant::now().into());
        Some(Self { token_interval, burst: burst.get(), full_at, retry_lock: Arc::default() })
    }

    /// Waits until a retry is the first in its line. Returns None at once for other requests.
    pub(super) async fn wait_for_earlier_retries(&self) -> Option<MutexGuard<'_, ()>> {
        if IS_RETRY.try_get().unwrap_or(false) { Some(self.retry_lock.lock().await) } else { None }
    }

    /// Takes a token. Returns how long the request has to wait for it.
    pub(super) fn reserve_token(&self, now: Instant) -> Duration {
        let mut full_at = self.full_at.lock();
        *full_at = now.max(*full_at) + self.token_interval;
        (*full_at - now).saturating_sub(self.token_interval.saturating_mul(self.burst))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_beyond_the_burst_wait_for_a_token() {
        let burst = NonZeroU32::new(2).unwrap();
        let throttle = RateLimiter::new(Some(4.0), burst).unwrap();
        let start = Instant::now();
        let waits = [0, 0, 0, 0, 60, 60, 60]
            .map(|second| throttle.reserve_token(start + Duration::from_secs(second)).as_millis());
        assert_eq!(waits, [0, 0, 250, 500, 0, 0, 250]);
        assert!(RateLimiter::new(Some(-1.0), burst).is_none());
    }
}
