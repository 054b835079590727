//! Logs in to the API server for `status` and `doctor`, where a person may have to type a password.

use std::io::{self, IsTerminal};
use std::pin::pin;
use std::time::Duration;

use anyhow::bail;
use kube::{Client, Config};
use rustix::process::{Signal, getpid, kill_process};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

/// How long a login plugin may clean up after Ctrl-C, before the plugin is killed.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for a signal after the login. Ctrl-C also ends the plugin, and Tokio can report
/// the plugin's exit first.
const SIGNAL_DELAY: Duration = Duration::from_millis(20);

/// Returns whether a person can take part in the login, because standard input is a terminal.
pub(crate) fn is_interactive() -> bool {
    io::stdin().is_terminal()
}

/// Logs in to the API server. `limit` applies only if the login is not interactive.
///
/// A signal such as Ctrl-C first cancels the login, which restores the terminal, and then ends the
/// process as usual. Afterwards, Tokio cannot handle these signals again.
pub(crate) async fn log_in(config: Config, limit: Duration) -> anyhow::Result<Client> {
    let has_plugin = config.auth_info.exec.is_some();
    let limit = if is_interactive() { Duration::MAX } else { limit };
    let login = csi_controllers::log_in(config, limit);
    if !has_plugin {
        return Ok(login.await?);
    }
    let result = run_until_signal(login).await?;
    restore_default_signal_actions();
    match result {
        Ok(client) => Ok(client?),
        Err(received) => {
            kill_process(getpid(), received)?;
            // The first process of a container survives that signal.
            bail!("the login was interrupted")
        }
    }
}

/// Returns the result of `login`, or the signal that has cancelled it.
async fn run_until_signal<T>(login: impl Future<Output = T>) -> io::Result<Result<T, Signal>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut quit = signal(SignalKind::quit())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut login = pin!(login);
    let mut next_signal = pin!(async {
        tokio::select! {
            _ = interrupt.recv() => Signal::INT,
            _ = quit.recv() => Signal::QUIT,
            _ = terminate.recv() => Signal::TERM,
        }
    });
    Ok(tokio::select! {
        received = &mut next_signal => {
            _ = timeout(CLEANUP_TIMEOUT, login).await;
            Err(received)
        }
        result = &mut login => match timeout(SIGNAL_DELAY, next_signal).await {
            Ok(received) => Err(received),
            Err(_) => Ok(result),
        },
    })
}

/// Lets the signals of [`run_until_signal`] end the process again.
#[expect(unsafe_code, reason = "Tokio cannot remove its signal handlers")]
fn restore_default_signal_actions() {
    for number in [libc::SIGINT, libc::SIGQUIT, libc::SIGTERM] {
        // SAFETY: The default action runs no code in this process.
        unsafe { libc::signal(number, libc::SIG_DFL) };
    }
}
