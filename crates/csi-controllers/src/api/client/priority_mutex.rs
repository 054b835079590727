//! Provides a mutex that a task can hold while it makes API requests, without delaying other tasks
//! for long.
//!
//! A *retry* is a task that reconciles an object whose last attempt has failed. Under a rate limit,
//! the requests of a retry wait behind all other retries. If a retry held a mutex during that wait,
//! each task that needs the mutex would wait just as long. So the holder of a [`PriorityMutex`]
//! does not count as a retry.

use std::ops::{Deref, DerefMut};

use tokio::sync::{Mutex, MutexGuard, TryLockError};

use super::rate_limit::RetryFlagSuspension;

/// An async mutex whose holder never has a low priority in the rate limiter for API requests.
///
/// A task that retries a failed object normally has a low priority. Its requests would be slow, so
/// it would keep an ordinary mutex locked for a long time.
#[derive(Default)]
pub(crate) struct PriorityMutex<T>(Mutex<T>);

/// The guard of a locked [`PriorityMutex`]. Dropping the guard unlocks the mutex, and gives the
/// task its previous priority in the rate limiter for API requests.
pub(crate) struct PriorityGuard<'a, T> {
    guard: MutexGuard<'a, T>,
    _suspension: RetryFlagSuspension,
}

impl<T> PriorityMutex<T> {
    pub(crate) async fn lock(&self) -> PriorityGuard<'_, T> {
        let guard = self.0.lock().await;
        PriorityGuard { guard, _suspension: RetryFlagSuspension::begin() }
    }

    /// Locks the mutex without waiting, for a short access that makes no API request.
    pub(crate) fn try_lock(&self) -> Result<MutexGuard<'_, T>, TryLockError> {
        self.0.try_lock()
    }
}

impl<T> Deref for PriorityGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.guard
    }
}

impl<T> DerefMut for PriorityGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.guard
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;

    use super::*;
    use crate::api::client::{RateLimiter, with_retry_flag};

    #[tokio::test]
    async fn a_retrying_task_has_normal_priority_in_the_api_rate_limiter_while_it_holds_a_priority_mutex()
     {
        let rate_limiter = RateLimiter::new(Some(1.0), NonZeroU32::MIN).unwrap();
        let mutex = PriorityMutex::<()>::default();
        let retry = async {
            let guard = mutex.lock().await;
            assert!(rate_limiter.wait_for_earlier_retries().await.is_none());
            drop(guard);
            assert!(rate_limiter.wait_for_earlier_retries().await.is_some());
        };
        with_retry_flag(true, retry).await;
    }
}
