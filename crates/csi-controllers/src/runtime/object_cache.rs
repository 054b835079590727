//! The objects that need work, as the watch has shown them, so that a first attempt reads nothing.

use std::collections::HashMap;
use std::marker::PhantomData;

use kube::Resource;
use kube::runtime::watcher::Event;
use lz4_flex::block::{compress_prepend_size_with_dict, decompress_size_prepended_with_dict};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::api::object_id::{ObjectId, ObjectKey};

/// In bytes. Each compression reads the whole dictionary.
const MAX_DICTIONARY_BYTES: usize = 2048;

#[derive(Default)]
pub(crate) struct ObjectCache<K> {
    /// By namespace and name, with the latest version that the watch or a write has shown.
    entries: HashMap<Box<str>, (Option<u64>, CacheEntryState)>,
    /// The JSON of the first entry. The objects of a burst differ in little more than their names.
    dictionary: Vec<u8>,
    /// Whether each object that needs work has an entry.
    is_complete: bool,
    /// Deleted objects whose cleanup is done. False until the current list shows the object.
    finalized: HashMap<ObjectId, bool>,
    /// The UIDs of objects that each attempt has to read. False until the current list shows the object.
    bypassed: HashMap<Box<str>, bool>,
    kind: PhantomData<K>,
}

enum CacheEntryState {
    /// The object as compressed JSON, because thousands of objects can wait.
    Waiting(Box<[u8]>),
    /// An attempt has begun, so only the API server has the current object.
    Taken,
    /// The watch has not shown our last write yet.
    Done,
}

pub(crate) enum CacheLookup<K> {
    NeedsNothing,
    NeedsWork(Box<K>),
    /// The caller has to read the object.
    Unknown,
}

impl<K: Resource + Serialize + DeserializeOwned> ObjectCache<K> {
    /// Follows the watch. Returns false for a version from before our last write.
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
                (self.entries, self.is_complete) = (HashMap::new(), false);
                let marks = self.finalized.values_mut().chain(self.bypassed.values_mut());
                marks.for_each(|exists| *exists = false);
            }
            Event::InitDone => {
                self.is_complete = true;
                self.finalized.retain(|_, exists| *exists);
                self.bypassed.retain(|_, exists| *exists);
            }
        }
        true
    }

    /// Returns each version only once, so that a retry reads the object.
    pub(crate) fn take(&mut self, key: &ObjectKey) -> CacheLookup<K> {
        let state = match self.entries.get_mut(&*key.to_string()) {
            None if !self.is_complete => return CacheLookup::Unknown,
            None | Some((_, CacheEntryState::Done)) => return CacheLookup::NeedsNothing,
            Some((_, state)) => std::mem::replace(state, CacheEntryState::Taken),
        };
        let CacheEntryState::Waiting(compressed) = state else { return CacheLookup::Unknown };
        let json = decompress_size_prepended_with_dict(&compressed, &self.dictionary);
        match serde_json::from_slice(&json.unwrap_or_default()) {
            Ok(object)
                if !self.is_finalized(&object) && !self.bypassed.contains_key(uid(&object)) =>
            {
                CacheLookup::NeedsWork(Box::new(object))
            }
            _ => CacheLookup::Unknown,
        }
    }

    /// Makes all later attempts read the object, until the watch shows that it needs no more work.
    /// This outlasts a new list, whose pages can be as late as a watch.
    pub(crate) fn always_read_from_api(&mut self, id: &ObjectId) {
        self.bypassed.insert(id.uid.as_deref().unwrap_or_default().into(), true);
    }

    /// Takes the result of a write or read after which nothing is left to do.
    pub(crate) fn mark_done(&mut self, object: &K) {
        let key = ObjectKey::from_object(object).to_string();
        let Some((seen, state)) = self.entries.get_mut(&*key) else { return };
        match seen.zip(version(object)) {
            Some((old, new)) if old < new => (*seen, *state) = (Some(new), CacheEntryState::Done),
            Some((old, new)) if old == new => drop(self.entries.remove(&*key)),
            // The object has changed again.
            _ => {}
        }
    }

    /// Never returns this object again, because a late version would repeat a destructive call.
    pub(crate) fn mark_finalized(&mut self, object: &K) {
        self.finalized.insert(ObjectId::from_object(object), true);
    }

    pub(crate) fn is_finalized(&self, object: &K) -> bool {
        self.finalized.contains_key(&ObjectId::from_object(object))
    }

    fn store_version(&mut self, object: &K, needs_work: bool) -> bool {
        let (id, seen) = (ObjectId::from_object(object), version(object));
        let key = id.key.to_string();
        self.finalized.entry(id).and_modify(|exists| *exists = true);
        if let Some(exists) = self.bypassed.get_mut(uid(object)) {
            *exists = true;
        }
        if let Some((Some(done), CacheEntryState::Done)) = self.entries.get(&*key)
            && seen.is_some_and(|seen| seen < *done)
        {
            return false;
        }
        if !needs_work {
            self.entries.remove(&*key);
            self.bypassed.remove(uid(object));
        } else {
            let json = serde_json::to_vec(object).ok().filter(|_| seen.is_some());
            let state = json.map_or(CacheEntryState::Taken, |json| {
                CacheEntryState::Waiting(self.compress(&json))
            });
            self.entries.insert(key.into(), (seen, state));
        }
        true
    }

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

/// Kubernetes orders versions as numbers. With a server that has other versions, each attempt reads.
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

    /// Version 1 is the deletion, and 2 has the error of a first attempt.
    #[test]
    fn an_outdated_version_of_a_finalized_object_is_never_returned() {
        let (mut cache, key) =
            (ObjectCache::default(), ObjectKey::from_object(&attachment_at_version(1)));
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

    /// Version 2 has a new label, and 3 is bound. The call can begin at any point of a new list.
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
            let (mut cache, id) =
                (ObjectCache::default(), ObjectId::from_object(&attachment_at_version(1)));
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

    /// Version 1 is new, 2 and 3 are our writes, and 4 is the deletion.
    #[test]
    fn a_later_deletion_needs_work_regardless_of_when_our_own_write_returns() {
        for returns_after in 1..=4 {
            let (mut cache, key) =
                (ObjectCache::default(), ObjectKey::from_object(&attachment_at_version(1)));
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
