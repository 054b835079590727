//! Limits the concurrent requests of one client.

use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

use super::rate_limit::RateLimiter;

/// A slower request frees its slot, so that a webhook that hangs for some objects delays only their
/// own workers. The number of workers limits such requests.
const SLOW_REQUEST: Duration = Duration::from_secs(1);

pub(super) struct ConcurrencyLimiter {
    free: Semaphore,
    throttle: Option<RateLimiter>,
}

impl ConcurrencyLimiter {
    pub(super) fn new(count: usize, throttle: Option<RateLimiter>) -> Self {
        Self { free: Semaphore::new(count), throttle }
    }

    /// Starts a request when it has a slot, and the rate limit allows it.
    pub(super) async fn run<T>(&self, mut request: impl Future<Output = T> + Unpin) -> T {
        let turn = match &self.throttle {
            Some(throttle) => throttle.wait_behind_retries().await,
            None => None,
        };
        let slot = self.free.acquire().await;
        // Waiting inside the slot keeps one client from reserving all tokens of a shared throttle.
        let delay = self.throttle.as_ref().map(|throttle| throttle.take(Instant::now()));
        if let Some(delay) = delay.filter(|delay| !delay.is_zero()) {
            sleep(delay).await;
        }
        drop(turn);
        if let Ok(response) = timeout(SLOW_REQUEST, &mut request).await {
            return response;
        }
        drop(slot);
        request.await
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;
    use crate::api::client::with_retry_flag;

    #[tokio::test(start_paused = true)]
    async fn a_request_keeps_its_slot_until_it_ends_or_is_slow() {
        let (slots, start) = (ConcurrencyLimiter::new(1, None), Instant::now());
        let requests = [300, 30_000, 300].map(|millis| {
            slots.run(Box::pin(async move {
                sleep(Duration::from_millis(millis)).await;
                start.elapsed().as_millis()
            }))
        });
        assert_eq!(join_all(requests).await, [300, 30_300, 1600]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_first_attempt_waits_for_one_retry_and_the_limit_holds_for_all() {
        let slots =
            ConcurrencyLimiter::new(16, RateLimiter::new(Some(10.0), 1.try_into().unwrap()));
        let start = Instant::now();
        let requests = (0..=100).map(|number| {
            with_retry_flag(
                number < 100,
                slots.run(Box::pin(async { start.elapsed().as_millis() })),
            )
        });
        let mut times = join_all(requests).await;
        assert!(times[100] <= 300, "{times:?}");
        times.sort_unstable();
        assert_eq!(times, (0..=100).map(|number| number * 100).collect::<Vec<_>>());
    }
}
