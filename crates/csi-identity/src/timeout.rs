//! Runs blocking calls with a timeout.

use std::io::{self, ErrorKind};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

/// Runs `work` on a new thread called `name`, and waits at most `timeout` for the result.
///
/// Use it for system calls that can hang, for example on a frozen filesystem. Such a call cannot be
/// cancelled, so the thread keeps running after a timeout.
///
/// # Errors
///
/// Returns [`ErrorKind::TimedOut`] if `work` has not finished in time. Returns another kind of
/// error if the thread cannot be started, or if `work` panics.
#[doc(hidden)]
pub fn run_with_timeout<T: Send + 'static>(
    name: &str,
    timeout: Duration,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let (sender, receiver) = mpsc::sync_channel(1);
    // Sending fails if the caller has already timed out.
    thread::Builder::new().name(name.to_owned()).spawn(move || _ = sender.send(work()))?;
    receiver.recv_timeout(timeout).map_err(|error| match error {
        RecvTimeoutError::Timeout => {
            let timeout = humantime::format_duration(timeout);
            io::Error::new(ErrorKind::TimedOut, format!("no result within {timeout}"))
        }
        RecvTimeoutError::Disconnected => io::Error::other(format!("the thread {name} panicked")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG_TIMEOUT: Duration = Duration::from_secs(60);

    #[test]
    fn run_with_timeout_runs_the_closure_on_a_thread_with_the_given_name_and_returns_its_result() {
        let name = run_with_timeout("worker", LONG_TIMEOUT, || {
            thread::current().name().map(str::to_owned)
        });
        assert_eq!(name.unwrap().as_deref(), Some("worker"));
    }

    #[test]
    fn run_with_timeout_returns_timed_out_for_a_slow_closure_and_leaves_its_thread_running() {
        let (release, blocked) = mpsc::channel::<()>();
        let result = run_with_timeout("worker", Duration::from_millis(1), move || blocked.recv());
        assert_eq!(result.unwrap_err().kind(), ErrorKind::TimedOut);
        assert!(release.send(()).is_ok());
    }

    #[test]
    fn run_with_timeout_returns_an_error_that_is_not_a_timeout_if_the_closure_panics() {
        let error =
            run_with_timeout::<()>("worker", LONG_TIMEOUT, || panic!("on purpose")).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Other);
    }
}
