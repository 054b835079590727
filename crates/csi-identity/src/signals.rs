//! Stops at SIGTERM and SIGINT.

use std::pin::Pin;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

use crate::Error;

/// Runs something until SIGTERM or SIGINT, and aborts it at a second signal.
#[doc(hidden)]
pub async fn until_signal<F: Future<Output = Result<(), Error>>>(
    run: impl FnOnce(Pin<Box<dyn Future<Output = ()> + Send>>) -> F,
) -> Result<(), Error> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let (stop, stopped) = oneshot::channel::<()>();
    let mut next_signal = async || {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    };
    let signals = async {
        next_signal().await;
        tracing::info!("stopping");
        drop(stop);
        next_signal().await;
    };
    tokio::select! {
        result = run(Box::pin(async { _ = stopped.await })) => result,
        () = signals => Err(Error::Aborted),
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
