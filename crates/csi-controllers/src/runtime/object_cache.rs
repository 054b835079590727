//! Caches the objects that a controller has to reconcile, as the watch has reported them. The first
//! attempt to reconcile an object then needs no read from the API server.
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
//! that creates or destroys something. The cache therefore never returns an object after a
//! controller has passed that object to [`ObjectCache::mark_finalized`] or
//! [`ObjectCache::always_read_from_api`].

use std::cmp::Ordering;
use std::collections::HashMap;
use std::marker::PhantomData;

use kube::Resource;
use kube::runtime::watcher::Event;
use lz4_flex::block::{compress_prepend_size_with_dict, decompress_size_prepended_with_dict};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::api::object_id::{ObjectId, ObjectKey};

/// The size limit of the LZ4 dictionary with which cached objects are compressed. The limit is
/// small, because each compression reads the whole dictionary.
const MAX_DICTIONARY_BYTES: usize = 2048;

/// A cache with the latest version of each object that a controller still has to reconcile, as
/// reported by a watch.
#[derive(Default)]
pub(crate) struct ObjectCache<K> {
    /// The cached objects by `namespace/name`.
    entries: HashMap<Box<str>, CacheEntry>,
    /// The LZ4 dictionary with which all cached objects are compressed. It is the JSON of the
    /// object that was added when the cache was last empty. This compresses well, because objects
    /// that are created together are nearly identical.
    dictionary: Vec<u8>,
    /// Whether the watch has listed all existing objects. If so, an object that is missing from the
    /// cache does not have to be reconciled.
    is_complete: bool,
    /// The objects that are being deleted, and for which the controller has finished its cleanup,
    /// such as a detach. The cache never returns these objects.
    ///
    /// The `bool` says whether the object still exists. It is reset when the watch begins to list
    /// all objects again, and the entries that are still `false` after that list are removed.
    finalized: HashMap<ObjectId, bool>,
    /// The UIDs of the objects that the cache never returns, so that the controller always reads
    /// them from the API server.
    ///
    /// The `bool` says whether the object still exists. It is reset when the watch begins to list
    /// all objects again, and the entries that are still `false` after that list are removed.
    uncacheable: HashMap<Box<str>, bool>,
    kind: PhantomData<K>,
}

struct CacheEntry {
    /// The object's latest resourceVersion, from the watch or from the controller's own write.
    version: Option<u64>,
    state: CacheEntryState,
}

enum CacheEntryState {
    /// The controller has not begun to reconcile this version of the object. It is stored as
    /// compressed JSON, because thousands of objects can wait.
    Waiting(Box<[u8]>),
    /// The controller has taken the object from the cache to reconcile it. A retry has to read the
    /// object from the API server.
    Taken,
    /// The controller has finished reconciling the object, but the watch has not reported the
    /// controller's last write yet.
    Done,
}

/// What the object cache knows about an object when a controller begins to reconcile it.
pub(crate) enum CacheLookup<K> {
    NeedsNothing,
    /// The object has to be reconciled, and this is its latest version from the watch.
    NeedsWork(Box<K>),
    /// The cache has no version of the object that is safe to use, so the caller has to read the
    /// object from the API server.
    Unknown,
}

impl<K: Resource + Serialize + DeserializeOwned> ObjectCache<K> {
    /// Applies a watch event to the object cache. `needs_work` returns whether an object has to be
    /// reconciled. Returns `false` if the event should be ignored, because it is older than the
    /// controller's last write of the object.
    pub(crate) fn update(&mut self, event: &Event<K>, needs_work: impl FnOnce(&K) -> bool) -> bool {
        match event {
            Event::Apply(object) | Event::InitApply(object) => {
                return self.store_version(object, needs_work(object));
            }
            Event::Delete(object) => {
                let id = ObjectId::from_object(object);
                self.entries.remove(&*id.key.to_string());
                self.finalized.remove(&id);
                self.uncacheable.remove(uid(object));
            }
            Event::Init => {
                self.entries = HashMap::new();
                self.is_complete = false;
                for exists in self.finalized.values_mut().chain(self.uncacheable.values_mut()) {
                    *exists = false;
                }
            }
            Event::InitDone => {
                self.is_complete = true;
                self.finalized.retain(|_, exists| *exists);
                self.uncacheable.retain(|_, exists| *exists);
            }
        }
        true
    }

    /// Takes the cached version of an object that the controller is about to reconcile. Each
    /// version is returned only once, so that a retry reads the object from the API server.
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
        if self.is_finalized(&object) || self.uncacheable.contains_key(uid(&object)) {
            return CacheLookup::Unknown;
        }
        CacheLookup::NeedsWork(Box::new(object))
    }

    /// Stops the cache from returning this object, so that the controller always reads the object
    /// from the API server. This lasts until the watch shows that the object is deleted or fully
    /// reconciled.
    ///
    /// A new list of all objects does not make the object cacheable again, because a list can be
    /// outdated too.
    pub(crate) fn always_read_from_api(&mut self, id: &ObjectId) {
        self.uncacheable.insert(id.uid.as_deref().unwrap_or_default().into(), true);
    }

    /// Records that the controller has finished reconciling an object. `object` is the result of
    /// the controller's last write or read.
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

    /// Records that the controller has finished its cleanup, such as a detach, for an object that
    /// is being deleted. The cache never returns this object again, because an outdated version
    /// would repeat a destructive driver call.
    pub(crate) fn mark_finalized(&mut self, object: &K) {
        self.finalized.insert(ObjectId::from_object(object), true);
    }

    pub(crate) fn is_finalized(&self, object: &K) -> bool {
        self.finalized.contains_key(&ObjectId::from_object(object))
    }

    /// Stores a version of an object that the watch has reported, or removes the object from the
    /// cache if `needs_work` is false. Returns `false`, and stores nothing, if the version is older
    /// than the controller's last write.
    fn store_version(&mut self, object: &K, needs_work: bool) -> bool {
        let id = ObjectId::from_object(object);
        let new_version = version(object);
        let key = id.key.to_string();
        self.finalized.entry(id).and_modify(|exists| *exists = true);
        if let Some(exists) = self.uncacheable.get_mut(uid(object)) {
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
            self.uncacheable.remove(uid(object));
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
    /// compression dictionary.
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
/// change. Returns `None` if the resourceVersion is missing or not a number. The object is then not
/// cached, and is always read from the API server.
pub(super) fn version(object: &impl Resource) -> Option<u64> {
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
    fn cached_objects_can_still_be_read_after_deleting_the_object_that_served_as_the_compression_dictionary()
     {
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

    /// Checks that the cache does not return a VolumeAttachment after its detach, because the
    /// controller would then detach the volume again. At resourceVersion 1 the object is being
    /// deleted, and at resourceVersion 2 it has the error of a failed detach.
    #[test]
    fn the_object_cache_never_returns_a_stale_volume_attachment_after_its_detach_has_finished() {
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

    /// Checks that the object cache never returns an object after a call of `always_read_from_api`,
    /// whatever watch events come before or after that call. An outdated PVC would make the
    /// provisioner create its volume again. The test object stands for a PVC that gets a label at
    /// resourceVersion 2, and is bound at resourceVersion 3.
    #[test]
    fn the_object_cache_never_returns_an_object_that_is_marked_to_be_always_read_from_the_api_server()
     {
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
            assert!(cache.entries.is_empty() && cache.uncacheable.is_empty());
        }
    }

    #[test]
    fn the_object_cache_removes_a_deleted_object_from_its_list_of_objects_that_must_not_be_cached()
    {
        for events in
            [vec![Event::Delete(attachment_at_version(2))], vec![Event::Init, Event::InitDone]]
        {
            let mut cache = ObjectCache::default();
            cache.always_read_from_api(&ObjectId::from_object(&attachment_at_version(1)));
            for event in &events {
                cache.update(event, |_| true);
            }
            assert!(cache.uncacheable.is_empty());
        }
    }

    /// Checks that the controller's own writes never hide a later deletion of the object. The
    /// object is created at resourceVersion 1, the controller writes resourceVersions 2 and 3, and
    /// the deletion begins at resourceVersion 4.
    #[test]
    fn a_late_response_to_a_controllers_write_does_not_hide_the_objects_later_deletion_in_the_object_cache()
     {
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
