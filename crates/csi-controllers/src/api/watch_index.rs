//! Keeps one small value for each relevant object of a watch, instead of the whole objects.

use std::collections::HashMap;
use std::sync::Arc;

use kube::ResourceExt;
use kube::runtime::watcher::Event;
use parking_lot::Mutex;

/// A map from the names of cluster-scoped objects to values, which a watch keeps up to date. Clones
/// share the map.
#[derive(Clone)]
pub(crate) struct WatchIndex<V>(Arc<Mutex<IndexState<V>>>);

struct IndexState<V> {
    values: HashMap<Box<str>, V>,
    /// Whether the watch has finished listing all existing objects, so that the index lacks no
    /// object.
    is_complete: bool,
}

impl<V> Default for WatchIndex<V> {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(IndexState { values: HashMap::new(), is_complete: false })))
    }
}

impl<V: Clone> WatchIndex<V> {
    /// Applies a watch event to the index, and returns whether a new object was added. `value`
    /// computes an object's value, or returns `None` to leave the object out.
    pub(crate) fn update<K: ResourceExt>(
        &self,
        event: &Event<K>,
        value: impl FnOnce(&K) -> Option<V>,
    ) -> bool {
        let mut state = self.0.lock();
        match event {
            Event::Init => *state = IndexState { values: HashMap::new(), is_complete: false },
            Event::InitDone => state.is_complete = true,
            Event::Apply(object) | Event::InitApply(object) => match value(object) {
                Some(value) => {
                    return state.values.insert(object.name_any().into(), value).is_none();
                }
                None => drop(state.values.remove(&*object.name_any())),
            },
            Event::Delete(object) => drop(state.values.remove(&*object.name_any())),
        }
        false
    }

    /// Whether the watch has listed all objects. Before that, the absence of an object from the
    /// index proves nothing.
    pub(crate) fn is_complete(&self) -> bool {
        self.0.lock().is_complete
    }

    pub(crate) fn len(&self) -> usize {
        self.0.lock().values.len()
    }

    pub(crate) fn get(&self, name: &str) -> Option<V> {
        self.0.lock().values.get(name).cloned()
    }

    /// Whether any value in the index satisfies `matches`.
    pub(crate) fn any_value(&self, matches: impl Fn(&V) -> bool) -> bool {
        self.0.lock().values.values().any(matches)
    }

    /// Returns the name of any object whose value satisfies `matches`.
    pub(crate) fn find_name(&self, matches: impl Fn(&V) -> bool) -> Option<String> {
        let state = self.0.lock();
        let (name, _) = state.values.iter().find(|(_, value)| matches(value))?;
        Some(name.to_string())
    }

    /// Removes an object from the index. This is for an object that is known to be deleted,
    /// although the watch has not reported the deletion.
    pub(crate) fn remove(&self, name: &str) {
        self.0.lock().values.remove(name);
    }

    /// Calls `handle` with each name and value, while the index is locked.
    pub(crate) fn for_each(&self, mut handle: impl FnMut(&str, &V)) {
        self.0.lock().values.iter().for_each(|(name, value)| handle(name, value));
    }

    pub(crate) fn values(&self) -> Vec<V> {
        self.0.lock().values.values().cloned().collect()
    }
}
