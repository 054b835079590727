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
    /// Whether the driver was asked to create the object.
    pub(super) was_requested: bool,
    /// The driver would create a second object if it got the unfinished one, so we wait until then.
    pub(super) waits_until: Option<Instant>,
    /// A second object that the driver has created for the name, and that has to be deleted.
    pub(super) duplicate: Option<String>,
    /// The error to return after the object is deleted. The error never causes a deletion.
    pub(super) last_error: Option<Status>,
    /// Whether a caller has the ID and waits for this very object to become ready.
    pub(super) is_awaited: bool,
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
    /// Surely not: this process has created the object, or has seen it unfinished.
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

    /// The ID no longer belongs to any remembered name. Some backends give it to the next object.
    pub(super) fn release(&self, kind: &str, id: &str) {
        let is_id = |known: &Option<String>| known.as_deref() == Some(id);
        for (_, (_, record)) in self.0.lock().iter_mut().filter(|(key, _)| key.0 == kind) {
            record.duplicate.take_if(|duplicate| duplicate == id);
            if is_id(&record.id) {
                record.forget();
            }
            record.is_awaited &= !is_id(&record.former_id);
        }
    }
}

impl Record {
    /// The object no longer exists.
    pub(super) fn forget(&mut self) {
        *self = Self {
            former_id: self.id.take(),
            used_tokens: self.used_tokens + 1,
            duplicate: self.duplicate.take(),
            last_error: self.last_error.take(),
            is_awaited: self.is_awaited,
            ..Self::default()
        };
    }

    pub(super) fn must_wait(&self) -> bool {
        self.waits_until.is_some_and(|end| Instant::now() < end)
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
