//! Limits the concurrent requests of one client.

use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

use super::rate_limit::RateLimiter;

/// The longest time for which one request counts towards a client's limit of concurrent requests.
///
/// A slower request continues, but lets the next request start. An admission webhook that hangs for
/// some objects therefore does not block the requests for other objects. The number of workers
/// still limits the number of slow requests.
const MAX_SLOT_TIME: Duration = Duration::from_secs(1);

/// Limits how many requests of one client run at the same time. Each running request occupies one
/// slot.
pub(super) struct ConcurrencyLimiter {
    free_slots: Semaphore,
    rate_limiter: Option<RateLimiter>,
}

impl ConcurrencyLimiter {
    pub(super) fn new(max_concurrent_requests: usize, rate_limiter: Option<RateLimiter>) -> Self {
        Self { free_slots: Semaphore::new(max_concurrent_requests), rate_limiter }
    }

    /// Runs `request` as soon as both the limit of concurrent requests and the rate limit allow it.
    pub(super) async fn run<T>(&self, mut request: impl Future<Output = T> + Unpin) -> T {
        let retry_lock = match &self.rate_limiter {
            Some(rate_limiter) => rate_limiter.wait_for_earlier_retries().await,
            None => None,
        };
        let slot = self.free_slots.acquire().await;
        // The request takes its token only after it has a slot. Otherwise one client could reserve
        // all tokens of a shared rate limiter.
        let delay = match &self.rate_limiter {
            Some(rate_limiter) => rate_limiter.reserve_token(Instant::now()),
            None => Duration::ZERO,
        };
        if !delay.is_zero() {
            sleep(delay).await;
        }
        drop(retry_lock);
        if let Ok(response) = timeout(MAX_SLOT_TIME, &mut request).await {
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
    async fn an_api_request_counts_towards_the_concurrency_limit_for_at_most_one_second() {
        let limiter = ConcurrencyLimiter::new(1, None);
        let start = Instant::now();
        let requests = [300, 30_000, 300].map(|millis| {
            limiter.run(Box::pin(async move {
                sleep(Duration::from_millis(millis)).await;
                start.elapsed().as_millis()
            }))
        });
        assert_eq!(join_all(requests).await, [300, 30_300, 1600]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_api_rate_limiter_serves_a_new_request_before_waiting_retries_without_exceeding_the_rate_limit()
     {
        let limiter =
            ConcurrencyLimiter::new(16, RateLimiter::new(Some(10.0), 1.try_into().unwrap()));
        let start = Instant::now();
        let requests = (0..=100).map(|number| {
            with_retry_flag(
                number < 100,
                limiter.run(Box::pin(async { start.elapsed().as_millis() })),
            )
        });
        let mut times = join_all(requests).await;
        assert!(times[100] <= 300, "{times:?}");
        times.sort_unstable();
        assert_eq!(times, (0..=100).map(|number| number * 100).collect::<Vec<_>>());
    }
}
