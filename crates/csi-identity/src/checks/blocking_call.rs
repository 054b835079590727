//! Runs calls that may hang in the kernel, one at a time for each check.

use std::sync::Arc;
use std::{io, thread};

use tokio::sync::{OwnedMutexGuard, oneshot};

/// Lets a call that may hang in the kernel wait until the one before it has returned.
pub(super) type BlockingCallLock = Arc<tokio::sync::Mutex<()>>;

/// Runs a call that may hang on its own thread. Tokio would wait for its own threads when the
/// process ends.
pub(super) async fn run_blocking_call<T: Send + 'static>(
    turn: OwnedMutexGuard<()>,
    call: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (sender, result) = oneshot::channel();
    thread::Builder::new().name("check".into()).spawn(move || {
        // Fails if the caller has given up.
        let _ = sender.send(call());
        drop(turn);
    })?;
    result.await.unwrap_or_else(|_| Err(io::Error::other("the check panicked")))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn a_hanging_call_keeps_the_lock_after_its_caller_times_out() {
        let turns = BlockingCallLock::default();
        let (release, hangs) = mpsc::channel::<()>();
        let turn = Arc::clone(&turns).lock_owned().await;
        let call = run_blocking_call(turn, move || Ok(hangs.recv().is_ok()));
        timeout(Duration::from_millis(1), call).await.unwrap_err();
        assert!(turns.try_lock().is_err());
        drop(release);
        drop(timeout(Duration::from_secs(10), turns.lock()).await.unwrap());
    }
}
