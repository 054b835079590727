//! Stores what the service knows about each volume or snapshot name between calls.
//!
//! The *record* of a name ([`NameRecord`]) has the ID of its volume or snapshot, and the progress
//! of the creation. An *idempotency token* lets a backend recognize a retried create request. A
//! token is *spent* when it can no longer create anything, for example after the backend has
//! refused it.
//!
//! A CreateVolume or CreateSnapshot call takes the record of its name out of the table as a
//! [`NameEntry`], and puts it back when the entry is dropped. The call holds the lock on the name
//! during that time, so no other call can miss the record. Records expire, and exist only in
//! memory.

use std::collections::HashMap;
use std::collections::hash_map::Entry::Occupied;
use std::hash::{BuildHasher, RandomState};
use std::mem::take;
use std::time::Duration;

use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tokio::time::Instant;

use super::state_machine::{ID_LIFETIME, NameRecord};

/// The time for which the service remembers the progress of an unfinished CreateVolume or
/// CreateSnapshot, for a retry. It must be longer than any `--retry-interval-max` of the sidecars.
const RETRY_LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// An in-memory table with the ID and the creation progress for each volume or snapshot name that a
/// recent CreateVolume or CreateSnapshot has used.
#[derive(Default)]
pub(super) struct NameRecords(Mutex<RecordTable>);

/// The remembered ID and creation progress for each volume or snapshot name, with an index from IDs
/// back to names.
#[derive(Default)]
struct RecordTable {
    records: HashMap<NameKey, StoredRecord>,
    /// An index from each volume or snapshot ID to the names for which the service remembers that
    /// ID.
    by_id: HashMap<IdKey, Vec<String>>,
}

/// Identifies a volume or a snapshot by its name. A volume and a snapshot may have the same name.
#[derive(Default, PartialEq, Eq, Hash)]
struct NameKey {
    kind: &'static str,
    name: String,
}

/// Identifies a volume or a snapshot by its ID. A volume and a snapshot may have the same ID.
#[derive(PartialEq, Eq, Hash)]
struct IdKey {
    kind: &'static str,
    id: String,
}

/// The remembered ID and creation progress of one volume or snapshot name, as stored between two
/// gRPC calls.
struct StoredRecord {
    record: NameRecord,
    /// The random number from which new idempotency tokens for this name are derived, after the
    /// original token has become unusable. The original token depends only on the name.
    salt: u64,
    expires: Instant,
}

/// The remembered ID and creation progress of one volume or snapshot name, taken out of the shared
/// table for one gRPC call. Dropping the entry puts the data back, also after a panic.
pub(super) struct NameEntry<'a> {
    names: &'a NameRecords,
    pub(super) record: NameRecord,
    pub(super) tokens: IdempotencyTokens,
}

/// Generates the idempotency tokens for one volume or snapshot name. A backend uses such a token to
/// recognize a retried create request.
pub(super) struct IdempotencyTokens {
    key: NameKey,
    /// The random number from which new idempotency tokens are derived, after the original token
    /// has become unusable. The original token depends only on the volume or snapshot name.
    salt: u64,
}

impl NameRecords {
    /// Takes the remembered ID and creation progress of a volume or snapshot name out of the table.
    /// The entry is empty if nothing is remembered.
    ///
    /// Hold the lock on the name until the entry is dropped.
    pub(super) fn entry(&self, kind: &'static str, name: &str) -> NameEntry<'_> {
        let key = NameKey { kind, name: name.to_owned() };
        let (record, salt) = match self.0.lock().remove(&key) {
            Some(stored) if Instant::now() < stored.expires => (stored.record, stored.salt),
            _ => (NameRecord::default(), RandomState::new().hash_one(name)),
        };
        NameEntry { names: self, record, tokens: IdempotencyTokens { key, salt } }
    }

    /// Forgets which names belong to this volume or snapshot ID. Call this after the object was
    /// deleted, or after the backend has reused the ID for a new object.
    pub(super) fn forget_names_of_id(&self, kind: &'static str, id: &str) {
        let mut table = self.0.lock();
        let names = table.by_id.remove(&IdKey { kind, id: id.to_owned() }).unwrap_or_default();
        for name in names {
            table.records.entry(NameKey { kind, name }).and_modify(|stored| stored.record.forget());
        }
    }
}

impl RecordTable {
    fn insert(&mut self, key: NameKey, stored: StoredRecord) {
        if let Some(id) = stored.record.last_id() {
            let id_key = IdKey { kind: key.kind, id: id.to_owned() };
            self.by_id.entry(id_key).or_default().push(key.name.clone());
        }
        self.records.insert(key, stored);
    }

    fn remove(&mut self, key: &NameKey) -> Option<StoredRecord> {
        let stored = self.records.remove(key)?;
        if let Some(id) = stored.record.last_id()
            && let Occupied(mut names) =
                self.by_id.entry(IdKey { kind: key.kind, id: id.to_owned() })
        {
            names.get_mut().retain(|name| *name != key.name);
            if names.get().is_empty() {
                names.remove();
            }
        }
        Some(stored)
    }

    /// Removes the expired entries from the table of remembered names, and rebuilds the index of
    /// IDs.
    ///
    /// The new table has capacity for twice the remaining entries, so this cleanup rarely runs.
    fn remove_expired(&mut self, now: Instant) {
        let mut records = take(self).records;
        records.retain(|_, stored| now < stored.expires);
        self.records.reserve(2 * records.len());
        for (key, stored) in records {
            self.insert(key, stored);
        }
    }
}

impl Drop for NameEntry<'_> {
    fn drop(&mut self) {
        let now = Instant::now();
        let lifetime = if self.record.is_done() { ID_LIFETIME } else { RETRY_LIFETIME };
        let stored = StoredRecord {
            record: take(&mut self.record),
            salt: self.tokens.salt,
            expires: now + lifetime,
        };
        let mut table = self.names.0.lock();
        if table.records.len() == table.records.capacity() {
            table.remove_expired(now);
        }
        table.insert(take(&mut self.tokens.key), stored);
    }
}

impl IdempotencyTokens {
    /// Returns the idempotency token, a UUID, for the next create request. `spent_tokens` is the
    /// number of earlier tokens for the same name that can no longer be used.
    ///
    /// The first token depends only on the name, so it is the same after a restart of the driver.
    /// Later tokens are random. With a fixed sequence, a restarted driver would have to try each
    /// unusable token again before it reached a usable token.
    pub(super) fn get(&self, spent_tokens: u32) -> String {
        let NameKey { kind, name } = &self.key;
        let number =
            if spent_tokens == 0 { 0 } else { self.salt.wrapping_add(spent_tokens.into()) };
        let mut bytes = Sha256::digest(format!("{kind} {number} {name}"));
        // These bits are the version and variant of a random UUID. Some backends check them.
        bytes[6] = bytes[6] & 0x0f | 0x40;
        bytes[8] = bytes[8] & 0x3f | 0x80;
        let hex: String = bytes[..16].iter().map(|byte| format!("{byte:02x}")).collect();
        [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    /// Returns the idempotency token for creating the volume `pvc-1`, after `spent_tokens` earlier
    /// tokens have become unusable.
    fn token(names: &NameRecords, spent_tokens: u32) -> String {
        names.entry("volume", "pvc-1").tokens.get(spent_tokens)
    }

    /// Makes `names` remember that the volume or snapshot called `name` has this ID.
    fn store(names: &NameRecords, kind: &'static str, name: &str, id: &str) {
        names.entry(kind, name).record = NameRecord::with_id(id);
    }

    /// Checks the token against a fixed value, because the old and the new version of a driver must
    /// send the same idempotency token for a volume name during a rolling update.
    #[test]
    fn the_first_idempotency_token_for_a_volume_name_is_the_same_in_every_release() {
        assert_eq!(token(&NameRecords::default(), 0), "476b74cf-411e-4bf9-a3ca-5a155fd3a228");
    }

    #[tokio::test(start_paused = true)]
    async fn retries_of_a_creation_that_the_cloud_refused_share_one_idempotency_token_until_a_restart_or_new_refusal()
     {
        let names = NameRecords::default();
        let second = token(&names, 1);
        advance(Duration::from_secs(3600)).await;
        assert_eq!(token(&names, 1), second);
        assert_ne!(token(&names, 2), second);
        assert_ne!(token(&NameRecords::default(), 1), second);
    }

    #[tokio::test(start_paused = true)]
    async fn the_cache_of_volume_ids_by_name_drops_expired_entries_so_memory_stays_bounded() {
        let names = NameRecords::default();
        for number in 0..10_000 {
            store(&names, "volume", &number.to_string(), &format!("vol-{number}"));
            advance(RETRY_LIFETIME / 100).await;
        }
        let state = names.0.lock();
        assert!(state.records.len() < 500 && state.by_id.len() < 500);
    }

    #[test]
    fn removing_a_volume_id_from_the_name_to_id_cache_keeps_the_entries_of_other_objects() {
        let names = NameRecords::default();
        store(&names, "volume", "replaced", "1");
        let cases = [
            ("volume", "a", "1", None),
            ("volume", "b", "1", None),
            ("volume", "replaced", "2", Some("2")),
            ("snapshot", "a", "1", Some("1")),
        ];
        for (kind, name, id, _) in cases {
            store(&names, kind, name, id);
        }
        names.forget_names_of_id("volume", "1");
        for (kind, name, _, expected) in cases {
            assert_eq!(names.entry(kind, name).record.last_id(), expected, "{kind} {name}");
        }
    }

    #[test]
    fn forgetting_a_volume_id_does_not_scan_the_name_to_id_cache() {
        let names = NameRecords::default();
        store(&names, "volume", "a", "1");
        // Only a scan can find a name that is missing from the index.
        names.0.lock().by_id.clear();
        names.forget_names_of_id("volume", "1");
        assert_eq!(names.entry("volume", "a").record.last_id(), Some("1"));
    }

    #[test]
    fn adding_10000_volumes_rebuilds_the_name_to_id_cache_fewer_than_20_times() {
        let names = NameRecords::default();
        // A rebuild drops an entry of the index that belongs to no record.
        let marker = || IdKey { kind: "marker", id: String::new() };
        let mut rebuilds = 0;
        for number in 0..10_000 {
            names.0.lock().by_id.insert(marker(), Vec::new());
            store(&names, "volume", &number.to_string(), &format!("vol-{number}"));
            rebuilds += u32::from(!names.0.lock().by_id.contains_key(&marker()));
            assert!(rebuilds < 20, "after {number} volumes");
        }
        assert!(rebuilds > 0);
    }
}
