//! Tracks changes with an unknown outcome, and delays lookups until the backend must show them.
//!
//! Each change starts with a [`ChangeGuard`]. If the outcome becomes known, the guard is confirmed
//! and leaves no trace. If the guard is dropped instead, the change may still take effect. The next
//! call for that volume or snapshot then waits for the backend's lag before its first lookup.

use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::Call;

/// The recent changes whose outcome is unknown, and that a lagging backend may not show yet.
pub(super) struct UnconfirmedChanges {
    /// The longest time until all lookups show a change.
    lag: Duration,
    /// The time of the first call that this process has served. Until then, another process may
    /// have changed anything, for example the previous leader.
    first_call: OnceLock<Instant>,
    changes: Mutex<Vec<(String, Instant)>>,
}

/// A guard for a change in progress. If it is dropped without [`confirm`](Self::confirm), for
/// example in a panic, it records that the outcome of the change is unknown.
pub(super) struct ChangeGuard<'a> {
    unconfirmed: &'a UnconfirmedChanges,
    subject: Option<&'a str>,
    /// When the backend has accepted the change.
    pub(super) accepted: Option<Instant>,
}

impl UnconfirmedChanges {
    pub(super) fn new(lag: Duration) -> Self {
        Self { lag, first_call: OnceLock::new(), changes: Mutex::default() }
    }

    /// Starts to track a change of the volume or snapshot with this name or ID.
    pub(super) fn begin<'a>(&'a self, subject: &'a str) -> ChangeGuard<'a> {
        ChangeGuard { unconfirmed: self, subject: Some(subject), accepted: None }
    }

    /// Returns how much longer lookups of this name or ID may be stale.
    pub(super) fn remaining_lag(&self, subject: &str) -> Duration {
        let changes = self.changes.lock();
        let last =
            changes.iter().filter(|(changed, _)| changed == subject).map(|(_, time)| *time).max();
        let first_call = *self.first_call.get_or_init(Instant::now);
        self.lag.saturating_sub(last.unwrap_or(first_call).elapsed())
    }

    /// Waits until lookups of this name or ID can be trusted. Fails with ABORTED if the deadline of
    /// the call comes first.
    pub(super) async fn wait(&self, subject: &str, call: &Call) -> Result<(), Status> {
        let wait = self.remaining_lag(subject);
        if wait.is_zero() {
            return Ok(());
        }
        let max_wait = call.max_wait();
        sleep(wait.min(max_wait)).await;
        if wait > max_wait {
            let reason = format!("waiting until the backend shows the last change of {subject}");
            return Err(Status::aborted(reason));
        }
        Ok(())
    }
}

impl ChangeGuard<'_> {
    /// Ends a change whose outcome is known, so that later lookups do not have to wait.
    pub(super) fn confirm(mut self) {
        self.subject = None;
    }
}

impl Drop for ChangeGuard<'_> {
    fn drop(&mut self) {
        let Some(subject) = self.subject else { return };
        let mut changes = self.unconfirmed.changes.lock();
        changes.push((subject.to_owned(), self.accepted.unwrap_or_else(Instant::now)));
        changes.retain(|(_, time)| time.elapsed() < self.unconfirmed.lag);
    }
}
