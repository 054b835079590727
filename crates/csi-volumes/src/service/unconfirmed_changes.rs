//! Tracks changes with an unknown outcome, and delays lookups until the backend must show them.
//!
//! Each change starts with a [`ChangeGuard`]. If the outcome becomes known, the guard is confirmed
//! and leaves no trace. If the guard is dropped instead, the change may still take effect. The next
//! call for that volume or snapshot then waits before it reads from the backend. The wait is the
//! backend's *lag*: the longest delay until all reads (*lookups*) show a change.

use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::Call;

/// The recent changes of volumes and snapshots whose outcome is unknown, and that the storage API
/// may not show yet.
pub(super) struct UnconfirmedChanges {
    /// The longest delay until all reads from the storage API show a change.
    lag: Duration,
    /// The time at which this process got its first gRPC call. Another process, such as the
    /// previous leader, may have changed any volume until then. So the service treats every volume
    /// as if it had been changed at this time, with an unknown outcome.
    first_call: OnceLock<Instant>,
    changes: Mutex<Vec<UnconfirmedChange>>,
}

/// A change of a volume or snapshot whose outcome is unknown.
struct UnconfirmedChange {
    name_or_id: String,
    /// The time at which the backend accepted the change, or else at which the request ended. The
    /// delay until the storage API shows the change is counted from this time.
    time: Instant,
}

/// A guard for a running change of a volume or snapshot. If the guard is dropped without
/// [`confirm`](Self::confirm), for example in a panic, the service remembers that the outcome of
/// the change is unknown.
pub(super) struct ChangeGuard<'a> {
    unconfirmed: &'a UnconfirmedChanges,
    /// The name or ID of the volume or snapshot that is being changed, or `None` once the outcome
    /// of the change is known.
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

    /// Returns how much longer the storage API may show an outdated state for this volume or
    /// snapshot, after a change with an unknown outcome.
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

    /// Waits for as long as the storage API may still show an outdated state of this volume or
    /// snapshot, after a change with an unknown outcome. Fails with ABORTED if the gRPC deadline
    /// comes first.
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
    /// Marks the outcome of the change as known, so that later gRPC calls do not have to wait
    /// before they read the volume or snapshot.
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
