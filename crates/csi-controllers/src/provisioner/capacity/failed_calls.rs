//! Schedules the retries of failed GetCapacity calls. Each pair of a StorageClass and a topology
//! segment has its own backoff.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::published_objects::CapacityKey;
use crate::config::resolved::ResolvedConfig;

/// The pairs of a StorageClass and a topology segment whose latest GetCapacity call has failed.
#[derive(Default)]
pub(super) struct FailedCalls(BTreeMap<CapacityKey, PlannedRetry>);

struct PlannedRetry {
    due: Instant,
    backoff: Duration,
}

impl FailedCalls {
    /// Schedules a retry for a pair, with twice the backoff of its previous failure.
    pub(super) fn add(&mut self, key: &CapacityKey, config: &ResolvedConfig) {
        let doubled = self.0.get(key).map(|retry| retry.backoff.saturating_mul(2));
        let backoff =
            doubled.unwrap_or(config.settings.retry_interval_start).min(config.max_backoff);
        self.0.insert(key.clone(), PlannedRetry { due: Instant::now() + backoff, backoff });
    }

    pub(super) fn remove(&mut self, key: &CapacityKey) {
        self.0.remove(key);
    }

    pub(super) fn retain(&mut self, is_wanted: impl Fn(&CapacityKey) -> bool) {
        self.0.retain(|key, _| is_wanted(key));
    }

    pub(super) fn contains(&self, key: &CapacityKey) -> bool {
        self.0.contains_key(key)
    }

    /// Returns up to `limit` pairs whose backoff has ended, starting with the longest wait.
    pub(super) fn due_retries(&self, limit: usize) -> Vec<CapacityKey> {
        let now = Instant::now();
        let mut due: Vec<_> = self.0.iter().filter(|(_, retry)| retry.due <= now).collect();
        due.sort_by_key(|(_, retry)| retry.due);
        due.into_iter().take(limit).map(|(key, _)| key.clone()).collect()
    }

    /// Returns the time of the earliest retry.
    pub(super) fn next_retry(&self) -> Option<Instant> {
        self.0.values().map(|retry| retry.due).min()
    }
}
