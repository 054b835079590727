//! The changes that lookups may not show yet, because the backend lags.

use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::Call;

pub(super) struct Doubts {
    pub(super) lag: Duration,
    /// Another process may have changed anything until then, such as the leader of a standby replica.
    first_call: OnceLock<Instant>,
    /// The name or ID and the time of each change with an unknown outcome.
    changes: Mutex<Vec<(String, Instant)>>,
}

/// A change in progress. Its outcome is unknown if it is dropped, which includes a panic.
pub(super) struct Doubt<'a> {
    doubts: &'a Doubts,
    subject: Option<&'a str>,
    /// When the backend has accepted the change.
    pub(super) accepted: Option<Instant>,
}

impl Doubts {
    pub(super) fn new(lag: Duration) -> Self {
        Self { lag, first_call: OnceLock::new(), changes: Mutex::default() }
    }

    pub(super) fn begin<'a>(&'a self, subject: &'a str) -> Doubt<'a> {
        Doubt { doubts: self, subject: Some(subject), accepted: None }
    }

    /// Waits until lookups of this name or ID can be trusted.
    pub(super) async fn wait(&self, subject: &str, call: &Call) -> Result<(), Status> {
        let last = self.changes.lock().iter().filter(|it| it.0 == subject).map(|it| it.1).max();
        let first_call = *self.first_call.get_or_init(Instant::now);
        let wait = self.lag.saturating_sub(last.unwrap_or(first_call).elapsed());
        if wait.is_zero() {
            return Ok(());
        }
        let patience = call.patience();
        sleep(wait.min(patience)).await;
        if wait > patience {
            let reason = format!("waiting until the backend shows the last change of {subject}");
            return Err(Status::aborted(reason));
        }
        Ok(())
    }
}

impl Doubt<'_> {
    /// The outcome is known.
    pub(super) fn dismiss(mut self) {
        self.subject = None;
    }
}

impl Drop for Doubt<'_> {
    fn drop(&mut self) {
        let Some(subject) = self.subject else { return };
        let mut changes = self.doubts.changes.lock();
        changes.push((subject.to_owned(), self.accepted.unwrap_or_else(Instant::now)));
        changes.retain(|(_, time)| time.elapsed() < self.doubts.lag);
    }
}
