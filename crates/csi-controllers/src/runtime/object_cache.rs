//! Caches the objects that need work as the watch has reported them, so that the first attempt
//! needs no read from the API server.
//!
//! An entry has one of three states:
//!
//! - `Waiting`: the watch has reported a version that needs work. The first attempt takes that
//!   version.
//! - `Taken`: an attempt has begun, so each retry reads the object from the API server. A new
//!   version from the watch makes the entry `Waiting` again.
//! - `Done`: the controller has finished its work with a write. Versions from before that write are
//!   ignored, until the watch catches up.
//!
//! An object that needs no work has no entry.
//!
//! A watch can lag behind the API server, and an outdated version must never repeat a driver call
//! that creates or destroys something. Controllers therefore mark objects as finalized or bypassed,
//! and the cache never returns a marked object.

use std::cmp::Ordering;
use std::collections::HashMap;
use std::marker::PhantomData;

use kube::Resource;
use kube::runtime::watcher::Event;
use lz4_flex::block::{compress_prepend_size_with_dict, decompress_size_prepended_with_dict};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::api::object_id::{ObjectId, ObjectKey};

/// The size limit of the compression dictionary. The limit is small, because each compression reads
/// the whole dictionary.
const MAX_DICTIONARY_BYTES: usize = 2048;

/// The latest version of each object that needs work, as reported by a watch.
#[derive(Default)]
pub(crate) struct ObjectCache<K> {
    /// The cached objects by `namespace/name`.
    entries: HashMap<Box<str>, CacheEntry>,
    /// The compression dictionary, which is the JSON of the first entry. This works well, because
    /// the objects of a burst differ in little more than their names.
    dictionary: Vec<u8>,
    /// Whether the watch has finished its list, so that each object that needs work has an entry.
    is_complete: bool,
    /// The deleted objects whose cleanup is done. During a new list, the value is false until the
    /// list shows that the object still exists.
    finalized: HashMap<ObjectId, bool>,
    /// The UIDs of the objects that each attempt has to read from the API server. During a new
    /// list, the value is false until the list shows that the object still exists.
    bypassed: HashMap<Box<str>, bool>,
    kind: PhantomData<K>,
}

struct CacheEntry {
    /// The latest resourceVersion that the watch or a write has shown.
    version: Option<u64>,
    state: CacheEntryState,
}

enum CacheEntryState {
    /// The object waits for its first attempt. It is stored as compressed JSON, because thousands
    /// of objects can wait.
    Waiting(Box<[u8]>),
    /// An attempt has begun, so the current object has to be read from the API server.
    Taken,
    /// The work is finished, but the watch has not reported the controller's last write yet.
    Done,
}

/// What the cache knows about an object at the start of an attempt.
pub(crate) enum CacheLookup<K> {
    NeedsNothing,
    /// The object needs work, and this is its latest version from the watch.
    NeedsWork(Box<K>),
    /// The cache has no usable version, so the caller has to read the object from the API server.
    Unknown,
}

impl<K: Resource + Serialize + DeserializeOwned> ObjectCache<K> {
    /// Applies a watch event to the cache. Returns `false` if the event is older than the
    /// controller's last write, and should be ignored.
    pub(crate) fn update(&mut self, event: &Event<K>, needs_work: impl FnOnce(&K) -> bool) -> bool {
        match event {
            Event::Apply(object) | Event::InitApply(object) => {
                return self.store_version(object, needs_work(object));
            }
            Event::Delete(object) => {
                let id = ObjectId::from_object(object);
                self.entries.remove(&*id.key.to_string());
                self.finalized.remove(&id);
                self.bypassed.remove(uid(object));
            }
            Event::Init => {
                self.entries = HashMap::new();
                self.is_complete = false;
                for exists in self.finalized.values_mut().chain(self.bypassed.values_mut()) {
                    *exists = false;
                }
            }
            Event::InitDone => {
                self.is_complete = true;
                self.finalized.retain(|_, exists| *exists);
                self.bypassed.retain(|_, exists| *exists);
            }
        }
        true
    }

    /// Takes the cached version of an object for an attempt. Each version is returned only once, so
    /// that a retry reads the object from the API server.
    pub(crate) fn take(&mut self, key: &ObjectKey) -> CacheLookup<K> {
        let Some(entry) = self.entries.get_mut(&*key.to_string()) else {
            return if self.is_complete { CacheLookup::NeedsNothing } else { CacheLookup::Unknown };
        };
        if matches!(entry.state, CacheEntryState::Done) {
            return CacheLookup::NeedsNothing;
        }
        let state = std::mem::replace(&mut entry.state, CacheEntryState::Taken);
        let CacheEntryState::Waiting(compressed) = state else { return CacheLookup::Unknown };
        let json = decompress_size_prepended_with_dict(&compressed, &self.dictionary);
        let Ok(object) = serde_json::from_slice::<K>(&json.unwrap_or_default()) else {
            return CacheLookup::Unknown;
        };
        if self.is_finalized(&object) || self.bypassed.contains_key(uid(&object)) {
            return CacheLookup::Unknown;
        }
        CacheLookup::NeedsWork(Box::new(object))
    }

    /// Makes all later attempts read the object from the API server, until the watch shows that the
    /// object needs no more work.
    ///
    /// The mark survives a new list, because the pages of a list can be as outdated as a watch.
    pub(crate) fn always_read_from_api(&mut self, id: &ObjectId) {
        self.bypassed.insert(id.uid.as_deref().unwrap_or_default().into(), true);
    }

    /// Records that an object needs no more work. `object` is the result of the controller's last
    /// write or read.
    pub(crate) fn mark_done(&mut self, object: &K) {
        let key = ObjectKey::from_object(object).to_string();
        let Some(entry) = self.entries.get_mut(&*key) else { return };
        let Some(cached_version) = entry.version else { return };
        let Some(done_version) = version(object) else { return };
        match cached_version.cmp(&done_version) {
            Ordering::Less => {
                *entry = CacheEntry { version: Some(done_version), state: CacheEntryState::Done }
            }
            Ordering::Equal => drop(self.entries.remove(&*key)),
            // The watch has already reported a later change, which may need work.
            Ordering::Greater => {}
        }
    }

    /// Records that the cleanup of a deleted object is done. The cache never returns this object
    /// again, because an outdated version would repeat a destructive driver call.
    pub(crate) fn mark_finalized(&mut self, object: &K) {
        self.finalized.insert(ObjectId::from_object(object), true);
    }

    pub(crate) fn is_finalized(&self, object: &K) -> bool {
        self.finalized.contains_key(&ObjectId::from_object(object))
    }

    /// Stores a version that the watch has reported, or removes the entry if the object needs no
    /// work. Returns `false` if the version is older than the controller's last write.
    fn store_version(&mut self, object: &K, needs_work: bool) -> bool {
        let id = ObjectId::from_object(object);
        let new_version = version(object);
        let key = id.key.to_string();
        self.finalized.entry(id).and_modify(|exists| *exists = true);
        if let Some(exists) = self.bypassed.get_mut(uid(object)) {
            *exists = true;
        }
        if let Some(entry) = self.entries.get(&*key)
            && matches!(entry.state, CacheEntryState::Done)
            && let Some(done_version) = entry.version
            && new_version.is_some_and(|new_version| new_version < done_version)
        {
            return false;
        }
        if !needs_work {
            self.entries.remove(&*key);
            self.bypassed.remove(uid(object));
            return true;
        }
        let state = match serde_json::to_vec(object) {
            Ok(json) if new_version.is_some() => CacheEntryState::Waiting(self.compress(&json)),
            _ => CacheEntryState::Taken,
        };
        self.entries.insert(key.into(), CacheEntry { version: new_version, state });
        true
    }

    /// Compresses the JSON of an object. If the cache is empty, this JSON becomes the new
    /// dictionary.
    fn compress(&mut self, json: &[u8]) -> Box<[u8]> {
        if self.entries.is_empty() {
            self.dictionary = json[..json.len().min(MAX_DICTIONARY_BYTES)].to_vec();
        }
        compress_prepend_size_with_dict(json, &self.dictionary)[..].into()
    }
}

fn uid(object: &impl Resource) -> &str {
    object.meta().uid.as_deref().unwrap_or_default()
}

/// Returns the resourceVersion of an object as a number, which Kubernetes increases with each
/// change. If a server uses other resourceVersions, nothing is cached and each attempt reads the
/// object.
fn version(object: &impl Resource) -> Option<u64> {
    object.meta().resource_version.as_ref()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::storage::v1::VolumeAttachment;

    use super::*;

    fn attachment_at_version(version: u64) -> VolumeAttachment {
        let mut attachment = VolumeAttachment::default();
        attachment.metadata.name = Some("a".into());
        attachment.metadata.resource_version = Some(version.to_string());
        attachment
    }

    #[test]
    fn cached_objects_stay_intact_after_the_first_object_is_deleted() {
        let objects = [5000, 0, 30, 100_000].map(|size| {
            let mut object = attachment_at_version(1);
            object.metadata.name = Some(format!("size-{size}"));
            object.spec.node_name = "node-1".chars().cycle().take(size).collect();
            object
        });
        let mut cache = ObjectCache::default();
        for object in &objects {
            cache.update(&Event::Apply(object.clone()), |_| true);
        }
        for object in objects {
            let cached = cache.take(&ObjectKey::from_object(&object));
            assert!(matches!(cached, CacheLookup::NeedsWork(cached) if *cached == object));
            cache.update(&Event::Delete(object), |_| true);
            cache.update(&Event::Apply(attachment_at_version(2)), |_| true);
        }
    }

    /// An outdated VolumeAttachment would detach its volume again. Version 1 is the deletion, and
    /// version 2 has the error of a first attempt.
    #[test]
    fn an_outdated_version_of_a_finalized_object_is_never_returned() {
        let mut cache = ObjectCache::default();
        let key = ObjectKey::from_object(&attachment_at_version(1));
        cache.update(&Event::Apply(attachment_at_version(1)), |_| true);
        assert!(matches!(cache.take(&key), CacheLookup::NeedsWork(_)));
        cache.mark_finalized(&attachment_at_version(1));
        cache.mark_done(&attachment_at_version(1));
        for event in [
            Event::Init,
            Event::InitApply(attachment_at_version(1)),
            Event::InitDone,
            Event::Apply(attachment_at_version(2)),
        ] {
            cache.update(&event, |_| true);
            assert!(matches!(cache.take(&key), CacheLookup::Unknown));
        }
        cache.update(&Event::Delete(attachment_at_version(2)), |_| true);
        assert!(cache.entries.is_empty() && cache.finalized.is_empty());
    }

    /// An outdated PVC would create its volume again. Version 2 has a new label, and version 3 is
    /// bound. The CreateVolume call can begin at any point of a new list.
    #[test]
    fn an_outdated_version_of_a_bypassed_object_is_never_returned() {
        let events = [
            Event::Apply(attachment_at_version(1)),
            Event::Init,
            Event::InitApply(attachment_at_version(1)),
            Event::InitDone,
            Event::Apply(attachment_at_version(2)),
        ];
        for call_after in 0..events.len() {
            let mut cache = ObjectCache::default();
            let id = ObjectId::from_object(&attachment_at_version(1));
            for (number, event) in events.iter().enumerate() {
                cache.update(event, |_| true);
                if number == call_after {
                    cache.always_read_from_api(&id);
                }
                if number >= call_after {
                    assert!(matches!(cache.take(&id.key), CacheLookup::Unknown), "{call_after}");
                }
            }
            cache.update(&Event::Apply(attachment_at_version(3)), |_| false);
            assert!(cache.entries.is_empty() && cache.bypassed.is_empty());
        }
    }

    #[test]
    fn deleting_a_bypassed_object_removes_its_mark() {
        for events in
            [vec![Event::Delete(attachment_at_version(2))], vec![Event::Init, Event::InitDone]]
        {
            let mut cache = ObjectCache::default();
            cache.always_read_from_api(&ObjectId::from_object(&attachment_at_version(1)));
            for event in &events {
                cache.update(event, |_| true);
            }
            assert!(cache.bypassed.is_empty());
        }
    }

    /// Version 1 is the new object, versions 2 and 3 are the controller's writes, and version 4 is
    /// the deletion.
    #[test]
    fn a_later_deletion_needs_work_regardless_of_when_our_own_write_returns() {
        for returns_after in 1..=4 {
            let mut cache = ObjectCache::default();
            let key = ObjectKey::from_object(&attachment_at_version(1));
            cache.update(&Event::InitDone, |_| true);
            for version in 1..=4 {
                cache.update(&Event::Apply(attachment_at_version(version)), |_| version != 3);
                if version == 1 {
                    assert!(matches!(cache.take(&key), CacheLookup::NeedsWork(_)));
                    assert!(matches!(cache.take(&key), CacheLookup::Unknown));
                }
                if version == returns_after {
                    cache.mark_done(&attachment_at_version(3));
                }
                if (returns_after..4).contains(&version) {
                    assert!(
                        matches!(cache.take(&key), CacheLookup::NeedsNothing),
                        "{returns_after}"
                    );
                }
            }
            assert!(
                matches!(cache.take(&key), CacheLookup::NeedsWork(object) if *object == attachment_at_version(4))
            );
        }
    }
}
