//! Runs the blocking calls of checks on their own threads.
//!
//! A call such as `stat` on a dead NFS mount can hang in the kernel, and cannot be cancelled. The
//! thread holds a lock until the call returns, and the next run of the check waits for that lock.
//! A hanging check therefore occupies one thread, instead of one more thread for each run.

use std::sync::Arc;
use std::{io, thread};

use tokio::sync::{OwnedMutexGuard, oneshot};

/// The lock that keeps a check from starting a blocking call while its previous call still hangs.
pub(super) type BlockingCallLock = Arc<tokio::sync::Mutex<()>>;

/// Runs a blocking call on a new thread, which holds `guard` until the call returns.
///
/// The thread is not from tokio's blocking pool, because tokio waits for that pool at shutdown.
pub(super) async fn run_blocking_call<T: Send + 'static>(
    guard: OwnedMutexGuard<()>,
    call: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (sender, receiver) = oneshot::channel();
    thread::Builder::new().name("check".into()).spawn(move || {
        // Sending fails if the caller has already timed out.
        let _ = sender.send(call());
        drop(guard);
    })?;
    receiver.await.unwrap_or_else(|_| Err(io::Error::other("the check panicked")))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn run_blocking_call_holds_its_lock_after_a_timeout_until_the_hanging_closure_returns() {
        let lock = BlockingCallLock::default();
        let (release, wait_for_release) = mpsc::channel::<()>();
        let guard = Arc::clone(&lock).lock_owned().await;
        let call = run_blocking_call(guard, move || Ok(wait_for_release.recv().is_ok()));
        timeout(Duration::from_millis(1), call).await.unwrap_err();
        assert!(lock.try_lock().is_err());
        drop(release);
        drop(timeout(Duration::from_secs(60), lock.lock()).await.unwrap());
    }
}
