//! Starts a graceful shutdown at SIGTERM or SIGINT, and aborts the shutdown at a second signal.

use std::pin::Pin;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

use crate::Error;

/// Runs the future that `run` creates, and tells that future to shut down at SIGTERM or SIGINT.
///
/// The argument of `run` is a future that completes at the first signal.
///
/// # Errors
///
/// Returns the error of `run`, [`Error::Signal`] if the signal handlers cannot be installed, and
/// [`Error::Aborted`] if a second signal arrives before `run` has finished.
#[doc(hidden)]
pub async fn until_signal<F: Future<Output = Result<(), Error>>>(
    run: impl FnOnce(Pin<Box<dyn Future<Output = ()> + Send>>) -> F,
) -> Result<(), Error> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let (stop_sender, stop_receiver) = oneshot::channel::<()>();
    let mut next_signal = async || {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    };
    let second_signal = async {
        next_signal().await;
        tracing::info!("stopping");
        drop(stop_sender);
        next_signal().await;
    };
    let first_signal = async { _ = stop_receiver.await };
    tokio::select! {
        result = run(Box::pin(first_signal)) => result,
        () = second_signal => Err(Error::Aborted),
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use rustix::process::{Signal, getpid, kill_process};

    use super::*;

    #[tokio::test]
    async fn a_second_sigterm_aborts_a_shutdown_that_hangs() {
        let terminate = || kill_process(getpid(), Signal::TERM).unwrap();
        let result = until_signal(async |shutdown| {
            terminate();
            shutdown.await;
            terminate();
            pending().await
        });
        assert!(matches!(result.await, Err(Error::Aborted)));
    }
}
