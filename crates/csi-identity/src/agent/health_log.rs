//! Logs the changes of a driver's health that Probe shows, each change once.
//!
//! A driver that has only just started may be unready or unreachable without a warning. Every error
//! that the driver returns is still logged. Its NOT_READY becomes a warning if it lasts, and is
//! otherwise logged as information when it ends.

use grpc_socket::ConnectError;

use crate::CallError;
use crate::agent::probe_schedule::ProbeOutcome;

/// The description of a Probe response with `ready: false`. livenessprobe has the same message.
pub(super) const NOT_READY_MESSAGE: &str = "driver responded but is not ready";

/// What the log already says about the driver's health.
#[derive(Debug, Default)]
pub(super) struct HealthLog {
    /// Whether a process has ever listened on the driver's socket.
    has_driver_started: bool,
    /// The problem that was logged last, or `None` if the driver has been ready since then.
    logged_error: Option<String>,
    /// The NOT_READY error that a new driver currently returns, and that is not logged yet.
    startup_error: Option<String>,
}

impl HealthLog {
    /// Logs the result of a Probe if it differs from the previous result. `is_new_driver` says
    /// whether the driver has only just started, and has not been ready yet.
    pub(super) fn record(&mut self, result: Result<bool, &CallError>, is_new_driver: bool) {
        let error = match result {
            Ok(true) => None,
            Ok(false) => Some(NOT_READY_MESSAGE.to_owned()),
            Err(error) => Some(error.to_string()),
        };
        if self.startup_error == error {
            self.startup_error = None;
        }
        self.log_startup_error();
        let outcome = ProbeOutcome::of(result);
        if !is_new_driver || outcome == ProbeOutcome::DriverError {
            self.log_change(error, result);
        } else if outcome == ProbeOutcome::NotReady && result.is_err() {
            self.startup_error = error;
        }
    }

    /// Logs the NOT_READY error that a new driver has returned until now, if there is one.
    pub(super) fn log_startup_error(&mut self) {
        if let Some(error) = self.startup_error.take() {
            tracing::info!(%error, "driver was not ready at its start");
        }
    }

    /// Logs `error`, or that the driver is healthy, unless that is already the latest line.
    fn log_change(&mut self, error: Option<String>, result: Result<bool, &CallError>) {
        let had_started_before = self.has_driver_started;
        let is_nobody_listening = matches!(
            result,
            Err(CallError::Connect(ConnectError::NotFound { .. } | ConnectError::Refused { .. }))
        );
        if !is_nobody_listening {
            self.has_driver_started = true;
        }
        if error == self.logged_error {
            return;
        }
        match &error {
            Some(error) if self.has_driver_started => tracing::warn!(%error, "driver is unhealthy"),
            Some(error) => tracing::info!(%error, "driver has not started yet"),
            None if had_started_before => tracing::info!("driver is healthy again"),
            None => tracing::info!("driver has started"),
        }
        self.logged_error = error;
    }
}
