//! Decides when the next periodic Probe is due. This is a state machine without I/O.
//!
//! A *start* begins with the first Probe, and again when the driver creates a new socket. It ends
//! with the driver's first ready response. The first rule that matches applies:
//!
//! 1. After a new socket, or a change of the readiness of a driver in this process, Probe is due
//!    after [`SETTLE_TIME`].
//! 2. A driver in this process is probed at the interval, because its Probe only reads memory.
//! 3. In the first minute of a start, a driver that is not ready or does not listen yet is probed
//!    quickly: after 100 ms, and then with doubling pauses of at most a second.
//! 4. While the driver returns errors other than NOT_READY, the pause doubles up to
//!    [`MAX_BACKOFF_FACTOR`] intervals. Errors in the [`STARTUP_GRACE_PERIOD`] do not count.
//! 5. Otherwise, the pause is the interval.
//!
//! A pause counts from the beginning of the latest call, so a health request postpones the next
//! periodic call. Only periodic calls make the pauses grow.

use std::time::Duration;

use grpc_socket::ConnectError;
use tokio::time::Instant;
use tonic::Code;

use crate::identity::service::NOT_READY_PREFIX;
use crate::{Backoff, CallError};

/// How long a start has quick Probe calls. After that time the driver probably has an outage, in
/// which the quick calls of all nodes would burden the storage backend.
pub(super) const QUICK_PROBE_PERIOD: Duration = Duration::from_secs(60);

/// The time from a change to its Probe call. It combines a burst of changes, and lets a driver
/// listen on the socket that it has just created.
const SETTLE_TIME: Duration = Duration::from_millis(100);

/// The first pause between the Probe calls to a starting driver.
const FIRST_QUICK_PAUSE: Duration = Duration::from_millis(100);

/// The longest pause after an error, in intervals. Some drivers log in to the storage array for
/// each Probe, so frequent calls with a wrong password could lock the account.
const MAX_BACKOFF_FACTOR: u32 = 6;

/// How long after a new socket the driver may be unready before that causes a warning or a backoff.
const STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(3);

/// The kind of result that a Probe call had.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ProbeOutcome {
    /// The driver is ready. A driver that does not implement Probe counts as ready, because waiting
    /// would not help.
    Ready,
    /// The driver returned `ready: false`, or FAILED_PRECONDITION with the prefix `NOT_READY:`.
    NotReady,
    /// The driver returned any other error.
    DriverError,
    /// The socket exists, but no process listens on it.
    NotListening,
    /// The call got no response for another reason, such as a missing socket or a timeout.
    NoResponse,
}

impl ProbeOutcome {
    pub(crate) fn of(result: Result<bool, &CallError>) -> Self {
        match result {
            Ok(true) => Self::Ready,
            Ok(false) => Self::NotReady,
            Err(CallError::Status(status)) => match status.code() {
                Code::Unimplemented => Self::Ready,
                Code::FailedPrecondition if status.message().starts_with(NOT_READY_PREFIX) => {
                    Self::NotReady
                }
                _ => Self::DriverError,
            },
            Err(CallError::Connect(ConnectError::Refused { .. })) => Self::NotListening,
            Err(_) => Self::NoResponse,
        }
    }
}

/// The events that determine when the next periodic Probe is due.
#[derive(Debug, Default)]
pub(super) struct ProbeSchedule {
    is_in_process: bool,
    phase: DriverPhase,
    /// The beginning and the outcome of the newest Probe call that has finished.
    latest: Option<(Instant, ProbeOutcome)>,
    /// The time at which a call is due whatever the latest result is, as after a change.
    forced_at: Option<Instant>,
    /// The number of periodic calls since the start began.
    call_count: u32,
    /// The number of periodic calls in a row whose errors count for the backoff.
    error_count: u32,
}

/// Whether the driver has been ready since its start.
#[derive(Clone, Copy, Debug, Default)]
enum DriverPhase {
    /// No Probe call has finished, and no socket was created.
    #[default]
    Unknown,
    /// The driver has not been ready yet. Without a new socket, it may have been running for long.
    Starting { since: Instant, has_new_socket: bool },
    /// The driver has been ready.
    Started,
}

impl ProbeSchedule {
    pub(super) fn new(is_in_process: bool) -> Self {
        Self { is_in_process, ..Self::default() }
    }

    /// Returns the time until the next periodic call, which is zero if that call is due.
    pub(super) fn time_until_due(&self, interval: Duration, now: Instant) -> Duration {
        if let Some(forced_at) = self.forced_at {
            return forced_at - now;
        }
        let Some((called_at, outcome)) = self.latest else { return Duration::ZERO };
        self.pause_after(called_at, outcome, interval).saturating_sub(now - called_at)
    }

    /// Returns the time at which the newest finished call began.
    pub(super) fn probed_at(&self) -> Option<Instant> {
        self.latest.map(|(called_at, _)| called_at)
    }

    /// Returns whether the driver has only just created its socket, and has not been ready yet.
    pub(super) fn is_new_driver(&self, now: Instant) -> bool {
        matches!(self.phase, DriverPhase::Starting { since, has_new_socket: true }
            if now - since < STARTUP_GRACE_PERIOD)
    }

    /// Makes a call due immediately.
    pub(super) fn force_call(&mut self, now: Instant) {
        self.forced_at = Some(now);
    }

    /// Records that a driver in this process has changed its readiness, or that a driver in another
    /// process has created a new socket.
    pub(super) fn on_change(&mut self, now: Instant) {
        if self.forced_at.is_none_or(|forced_at| forced_at <= now) {
            self.forced_at = Some(now + SETTLE_TIME);
        }
        if !self.is_in_process {
            self.phase = DriverPhase::Starting { since: now, has_new_socket: true };
            self.call_count = 0;
            self.error_count = 0;
        }
    }

    /// Records the result of any caller's Probe. Returns false, and ignores the result, if a call
    /// that began later has already finished.
    pub(super) fn on_result(&mut self, called_at: Instant, outcome: ProbeOutcome) -> bool {
        if self.probed_at().is_some_and(|probed_at| called_at < probed_at) {
            return false;
        }
        self.latest = Some((called_at, outcome));
        self.phase = match (self.phase, outcome) {
            // The result is from the process before the new socket.
            (DriverPhase::Starting { since, .. }, _) if called_at < since => self.phase,
            (_, ProbeOutcome::Ready) => DriverPhase::Started,
            (DriverPhase::Unknown, _) => {
                DriverPhase::Starting { since: called_at, has_new_socket: false }
            }
            (phase, _) => phase,
        };
        true
    }

    /// Records that a periodic call has finished, after [`Self::on_result`] has received its result.
    pub(super) fn on_periodic_call(&mut self, now: Instant) {
        self.forced_at = None;
        self.call_count = self.call_count.saturating_add(1);
        let is_error = matches!(self.latest, Some((_, ProbeOutcome::DriverError)));
        if is_error && !self.is_new_driver(now) {
            self.error_count = self.error_count.saturating_add(1);
        } else {
            self.error_count = 0;
        }
    }

    /// Returns the pause between a call and the next periodic call.
    fn pause_after(
        &self,
        called_at: Instant,
        outcome: ProbeOutcome,
        interval: Duration,
    ) -> Duration {
        if self.is_in_process {
            return interval;
        }
        let is_early = matches!(self.phase, DriverPhase::Starting { since, .. }
            if called_at - since < QUICK_PROBE_PERIOD);
        match outcome {
            ProbeOutcome::NotReady | ProbeOutcome::NotListening if is_early => {
                let factor = 2_u32.saturating_pow(self.call_count.saturating_sub(1));
                FIRST_QUICK_PAUSE.saturating_mul(factor).min(Backoff::WHILE_STARTING).min(interval)
            }
            ProbeOutcome::DriverError => {
                let factor = 2_u32.saturating_pow(self.error_count).min(MAX_BACKOFF_FACTOR);
                interval.saturating_mul(factor)
            }
            _ => interval,
        }
    }
}
