//! The changes that lookups may not show yet, because the backend lags.

use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::Call;

pub(super) struct UnconfirmedChanges {
    lag: Duration,
    /// Another process may have changed anything until then, such as the leader of a standby replica.
    first_call: OnceLock<Instant>,
    /// The name or ID and the time of each change with an unknown outcome.
    changes: Mutex<Vec<(String, Instant)>>,
}

/// A change in progress. Its outcome is unknown if it is dropped, which includes a panic.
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

    pub(super) fn begin<'a>(&'a self, subject: &'a str) -> ChangeGuard<'a> {
        ChangeGuard { unconfirmed: self, subject: Some(subject), accepted: None }
    }

    /// How long lookups of this name or ID may still be stale.
    pub(super) fn remaining_lag(&self, subject: &str) -> Duration {
        let changes = self.changes.lock();
        let last =
            changes.iter().filter(|(changed, _)| changed == subject).map(|(_, time)| *time).max();
        let first_call = *self.first_call.get_or_init(Instant::now);
        self.lag.saturating_sub(last.unwrap_or(first_call).elapsed())
    }

    /// Waits until lookups of this name or ID can be trusted.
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
    /// The outcome is known.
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
