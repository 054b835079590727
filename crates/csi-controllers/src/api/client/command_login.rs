//! Logs in to the API server for a CLI command, where a person may have to type a password.
//!
//! Requests have timeouts, and a person has none. So if the process has a terminal, no request runs
//! the login plugin. The command uses its credentials for as long as the server accepts them. If
//! they expire, the command logs in again and starts over.

use std::io::{self, IsTerminal};
use std::pin::pin;
use std::time::Duration;

use kube::{Client, Config};
use rustix::process::{Signal, getpid, kill_process};
use tokio::signal::unix::{self, SignalKind, signal};
use tokio::time::timeout;

use super::{ApiServer, ConnectError};

/// How long a login plugin may clean up after Ctrl-C, before the plugin is killed.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for a signal after a step. Ctrl-C also ends the plugin, and Tokio can report
/// the plugin's exit first.
const SIGNAL_DELAY: Duration = Duration::from_millis(20);

/// Logs in to the API server, and returns the result of `read`. If the credentials expire
/// meanwhile, `read` can run a second time. `login_timeout` applies only if standard input is not a
/// terminal.
///
/// A signal such as Ctrl-C first cancels the login, which restores the terminal, and then ends the
/// process as usual. Call this function only once, because Tokio cannot handle these signals again.
///
/// # Errors
///
/// Fails like [`connect`](super::connect), and if the credentials cannot be read or the login
/// plugin fails.
pub async fn read_with_login<T>(
    config: Config,
    login_timeout: Duration,
    read: impl AsyncFn(Client) -> T,
) -> Result<T, ConnectError> {
    let login_timeout = if io::stdin().is_terminal() { Duration::MAX } else { login_timeout };
    let server = ApiServer::new(config, None)?;
    let credentials = &server.credentials_provider;
    if !credentials.has_login_plugin() {
        return Ok(Box::pin(read(server.log_in(login_timeout).await?)).await);
    }
    credentials.forbid_prompts_in_requests();
    let mut signals = StopSignals::new().map_err(|error| ConnectError::from_error(&error))?;
    let mut is_second_login = false;
    loop {
        let client = signals.run(server.log_in(login_timeout), CLEANUP_TIMEOUT).await??;
        let result = signals.run(Box::pin(read(client)), Duration::ZERO).await?;
        if is_second_login || !credentials.needs_new_login().await {
            return Ok(result);
        }
        is_second_login = true;
    }
}

/// Catches the signals that end a command, until the value is dropped.
struct StopSignals {
    interrupt: unix::Signal,
    quit: unix::Signal,
    terminate: unix::Signal,
}

impl StopSignals {
    fn new() -> io::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            quit: signal(SignalKind::quit())?,
            terminate: signal(SignalKind::terminate())?,
        })
    }

    /// Returns the result of `step`. After a signal, cancels the step within `grace_period`, and
    /// ends the process.
    async fn run<T>(
        &mut self,
        step: impl Future<Output = T>,
        grace_period: Duration,
    ) -> Result<T, ConnectError> {
        let received = {
            let mut step = pin!(step);
            tokio::select! {
                received = self.next() => {
                    _ = timeout(grace_period, step).await;
                    received
                }
                result = &mut step => match timeout(SIGNAL_DELAY, self.next()).await {
                    Ok(received) => received,
                    Err(_) => return Ok(result),
                },
            }
        };
        restore_default_signal_actions();
        _ = kill_process(getpid(), received);
        // The first process of a container survives that signal.
        Err(ConnectError("interrupted by a signal".to_owned()))
    }

    async fn next(&mut self) -> Signal {
        tokio::select! {
            _ = self.interrupt.recv() => Signal::INT,
            _ = self.quit.recv() => Signal::QUIT,
            _ = self.terminate.recv() => Signal::TERM,
        }
    }
}

impl Drop for StopSignals {
    fn drop(&mut self) {
        restore_default_signal_actions();
    }
}

/// Lets the [`StopSignals`] end the process again.
#[expect(unsafe_code, reason = "Tokio cannot remove its signal handlers")]
fn restore_default_signal_actions() {
    for number in [libc::SIGINT, libc::SIGQUIT, libc::SIGTERM] {
        // SAFETY: The default action runs no code in this process.
        unsafe { libc::signal(number, libc::SIG_DFL) };
    }
}
