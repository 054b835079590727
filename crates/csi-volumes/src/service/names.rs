//! What this process remembers about the names of new volumes and snapshots.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tokio::time::Instant;
use tonic::Status;

/// Twice the longest backoff of the sidecars.
const LIFETIME: Duration = Duration::from_secs(600);

/// The kind of an object, and its name.
pub(super) type Key = (&'static str, String);

#[derive(Default)]
pub(super) struct Names(Mutex<HashMap<Key, (Instant, Record)>>);

#[derive(Default)]
pub(super) struct Record {
    pub(super) id: Option<String>,
    /// When the driver has returned `id`, as long as no lookup has shown it.
    pub(super) unseen_since: Option<Instant>,
    pub(super) history: History,
    /// Whether the driver would create a second object if it got the unfinished one.
    pub(super) must_wait: bool,
    /// An object that has to be deleted, and the error to return after that.
    pub(super) doomed: Option<(String, Option<Status>)>,
    /// The last object that had the name. A stale list may still show it.
    pub(super) former_id: Option<String>,
    /// The number of idempotency tokens that are used up.
    pub(super) used_tokens: u32,
}

/// Whether a caller has got the ID.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum History {
    #[default]
    Unknown,
    /// Surely not, so DeleteVolume or DeleteSnapshot will never come.
    New,
    Returned,
}

impl Names {
    /// The caller has to hold the lock on the name until it has called [`put`](Self::put).
    pub(super) fn take(&self, key: &Key) -> Record {
        let entry = self.0.lock().remove(key).filter(|(used, _)| used.elapsed() < LIFETIME);
        entry.map(|(_, record)| record).unwrap_or_default()
    }

    pub(super) fn put(&self, key: Key, record: Record) {
        let mut names = self.0.lock();
        if names.len() == names.capacity() {
            names.retain(|_, (used, _)| used.elapsed() < LIFETIME);
        }
        names.insert(key, (Instant::now(), record));
    }
}

impl Record {
    /// The object no longer exists.
    pub(super) fn forget(&mut self) {
        let (former_id, used_tokens) = (self.id.take(), self.used_tokens + 1);
        *self = Self { former_id, used_tokens, doomed: self.doomed.take(), ..Self::default() };
    }

    /// A new process starts with the first token again. The backend then returns the deleted objects
    /// one after the other, until the process has reached the current token.
    pub(super) fn token(&self, (kind, name): &Key) -> String {
        let mut bytes = Sha256::digest(format!("{kind} {} {name}", self.used_tokens));
        // The version and variant of a random UUID, which some backends check.
        bytes[6] = bytes[6] & 0x0f | 0x40;
        bytes[8] = bytes[8] & 0x3f | 0x80;
        let hex: String = bytes[..16].iter().map(|byte| format!("{byte:02x}")).collect();
        [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two versions of a driver have to agree on the token during a rolling update.
    #[test]
    fn the_token_never_changes() {
        let token = Record::default().token(&("volume", "pvc-1".to_owned()));
        assert_eq!(token, "476b74cf-411e-4bf9-a3ca-5a155fd3a228");
    }

    #[tokio::test(start_paused = true)]
    async fn old_names_do_not_pile_up() {
        let names = Names::default();
        for number in 0..10_000 {
            names.put(("volume", number.to_string()), Record::default());
            tokio::time::advance(LIFETIME / 100).await;
        }
        assert!(names.0.lock().len() < 500);
    }
}
