//! Limits the rate of requests.
//!
//! Requests for Leases and watches are never throttled.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A token bucket. Clones share the tokens.
#[derive(Clone, Debug)]
pub(crate) struct Throttle {
    interval: Duration,
    burst: u32,
    /// When the bucket is full again.
    full_at: Arc<Mutex<Instant>>,
}

impl Throttle {
    /// None if there is no limit. As in client-go, 0 means 5 a second, and less means no limit.
    pub(crate) fn new(per_second: Option<f64>, burst: NonZeroU32) -> Option<Self> {
        let per_second = per_second.map(|it| if it == 0.0 { 5.0 } else { it })?;
        let interval = Duration::try_from_secs_f64(per_second.recip()).ok()?;
        Some(Self { interval, burst: burst.get(), full_at: Arc::new(Instant::now().into()) })
    }

    /// Takes a token. Returns how long the request has to wait for it.
    pub(super) fn take(&self, now: Instant) -> Duration {
        let mut full_at = self.full_at.lock();
        *full_at = now.max(*full_at) + self.interval;
        (*full_at - now).saturating_sub(self.interval.saturating_mul(self.burst))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_wait_after_a_burst() {
        let burst = NonZeroU32::new(2).unwrap();
        let throttle = Throttle::new(Some(4.0), burst).unwrap();
        let start = Instant::now();
        let waits = [0, 0, 0, 0, 60, 60, 60]
            .map(|second| throttle.take(start + Duration::from_secs(second)).as_millis());
        assert_eq!(waits, [0, 0, 250, 500, 0, 0, 250]);
        assert!(Throttle::new(Some(-1.0), burst).is_none());
    }
}
