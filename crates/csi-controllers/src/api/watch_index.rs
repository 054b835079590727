//! Keeps one small fact about some objects of a watch.

use std::collections::HashMap;
use std::sync::Arc;

use kube::ResourceExt;
use kube::runtime::watcher::Event;
use parking_lot::Mutex;

/// Values by the names of objects that have no namespace. Clones share them.
#[derive(Clone)]
pub(crate) struct WatchIndex<V>(Arc<Mutex<IndexState<V>>>);

struct IndexState<V> {
    values: HashMap<Box<str>, V>,
    is_complete: bool,
}

impl<V> Default for WatchIndex<V> {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(IndexState { values: HashMap::new(), is_complete: false })))
    }
}

impl<V: Clone> WatchIndex<V> {
    /// Follows an event. Objects without a value are left out. Returns whether one was added.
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

    /// Whether an object that is missing here really has no value.
    pub(crate) fn is_complete(&self) -> bool {
        self.0.lock().is_complete
    }

    pub(crate) fn len(&self) -> usize {
        self.0.lock().values.len()
    }

    pub(crate) fn get(&self, name: &str) -> Option<V> {
        self.0.lock().values.get(name).cloned()
    }

    pub(crate) fn any_value(&self, matches: impl Fn(&V) -> bool) -> bool {
        self.0.lock().values.values().any(matches)
    }

    /// The name of an object with such a value.
    pub(crate) fn find_name(&self, matches: impl Fn(&V) -> bool) -> Option<String> {
        self.0
            .lock()
            .values
            .iter()
            .find(|(_, value)| matches(value))
            .map(|(name, _)| name.to_string())
    }

    /// For an object whose deletion the watch has not shown.
    pub(crate) fn remove(&self, name: &str) {
        self.0.lock().values.remove(name);
    }

    /// Goes through the names and values.
    pub(crate) fn for_each(&self, mut handle: impl FnMut(&str, &V)) {
        self.0.lock().values.iter().for_each(|(name, value)| handle(name, value));
    }

    pub(crate) fn values(&self) -> Vec<V> {
        self.0.lock().values.values().cloned().collect()
    }
}
