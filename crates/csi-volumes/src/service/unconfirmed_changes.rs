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
    changes: Mutex<Vec<UnconfirmedChange>>,
}

/// A change of a volume or snapshot whose outcome is unknown.
struct UnconfirmedChange {
    name_or_id: String,
    /// The time from which the backend's lag is counted.
    time: Instant,
}

/// A guard for a change in progress. If it is dropped without [`confirm`](Self::confirm), for
/// example in a panic, it records that the outcome of the change is unknown.
pub(super) struct ChangeGuard<'a> {
    unconfirmed: &'a UnconfirmedChanges,
    /// The name or ID of the object that is being changed, or `None` after the confirmation.
    name_or_id: Option<&'a str>,
    /// The time at which the backend accepted the change, or `None` if it has not done so yet.
    pub(super) accepted_at: Option<Instant>,
}

impl UnconfirmedChanges {
    pub(super) fn new(lag: Duration) -> Self {
        Self { lag, first_call: OnceLock::new(), changes: Mutex::default() }
    }

    /// Starts to track a change of the volume or snapshot with this name or ID.
    pub(super) fn begin<'a>(&'a self, name_or_id: &'a str) -> ChangeGuard<'a> {
        ChangeGuard { unconfirmed: self, name_or_id: Some(name_or_id), accepted_at: None }
    }

    /// Records that the volume or snapshot with this name or ID may have changed just now.
    pub(super) fn record(&self, name_or_id: &str) {
        drop(self.begin(name_or_id));
    }

    /// Returns how much longer lookups of this name or ID may be stale.
    pub(super) fn remaining_lag(&self, name_or_id: &str) -> Duration {
        let changes = self.changes.lock();
        let last_change = changes
            .iter()
            .filter(|change| change.name_or_id == name_or_id)
            .map(|change| change.time)
            .max();
        let first_call = *self.first_call.get_or_init(Instant::now);
        self.lag.saturating_sub(last_change.unwrap_or(first_call).elapsed())
    }

    /// Waits until lookups of this name or ID can be trusted. Fails with ABORTED if the deadline of
    /// the call comes first.
    pub(super) async fn wait(&self, name_or_id: &str, call: &Call) -> Result<(), Status> {
        let remaining_lag = self.remaining_lag(name_or_id);
        if remaining_lag.is_zero() {
            return Ok(());
        }
        let max_wait = call.max_wait();
        sleep(remaining_lag.min(max_wait)).await;
        if remaining_lag > max_wait {
            let reason = format!("waiting until the backend shows the last change of {name_or_id}");
            return Err(Status::aborted(reason));
        }
        Ok(())
    }
}

impl ChangeGuard<'_> {
    /// Ends a change whose outcome is known, so that later lookups do not have to wait.
    pub(super) fn confirm(mut self) {
        self.name_or_id = None;
    }
}

impl Drop for ChangeGuard<'_> {
    fn drop(&mut self) {
        let Some(name_or_id) = self.name_or_id else { return };
        let mut changes = self.unconfirmed.changes.lock();
        changes.push(UnconfirmedChange {
            name_or_id: name_or_id.to_owned(),
            time: self.accepted_at.unwrap_or_else(Instant::now),
        });
        changes.retain(|change| change.time.elapsed() < self.unconfirmed.lag);
    }
}
