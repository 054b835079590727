//! Tells the capacity publisher where the free capacity may have changed.

use std::mem::take;

use k8s_openapi::api::core::v1::{NodeSelector, PersistentVolume};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The largest number of changes that are stored. More changes are merged into
/// [`CapacityChange::Everything`].
///
/// The limit is needed because nothing takes the changes if capacity tracking is off.
const MAX_CHANGES: usize = 100;

/// The part of the published capacity that has to be refreshed.
#[derive(Debug, PartialEq)]
pub(crate) enum CapacityChange {
    /// The capacity may have changed for all StorageClasses in all topology segments.
    Everything,
    /// The set of CSIStorageCapacity objects that exist, or that should exist, may have changed.
    CapacityObjects,
    /// The capacity may have changed for all StorageClasses in the selected topology segments.
    Nodes(NodeSelector),
    /// The capacity may have changed for the named StorageClass in all topology segments.
    StorageClass(String),
}

impl CapacityChange {
    /// Returns the capacity that is affected when a PV's volume is created, expanded or deleted.
    pub(crate) fn from_pv(pv: &PersistentVolume) -> Self {
        let Some(spec) = &pv.spec else { return Self::Everything };
        if let Some(selector) = spec.node_affinity.clone().and_then(|affinity| affinity.required) {
            return Self::Nodes(selector);
        }
        match &spec.storage_class_name {
            Some(class_name) => Self::StorageClass(class_name.clone()),
            None => Self::Everything,
        }
    }
}

/// The capacity changes that the controllers have reported and the publisher has not handled yet.
#[derive(Default)]
pub(crate) struct CapacityChanges {
    changes: Mutex<Vec<CapacityChange>>,
    /// The notification that wakes the publisher after a change was added.
    added: Notify,
}

impl CapacityChanges {
    /// Records a change, and wakes the capacity publisher.
    pub(crate) fn add(&self, change: CapacityChange) {
        let mut changes = self.changes.lock();
        if changes.len() == MAX_CHANGES {
            *changes = vec![CapacityChange::Everything];
        } else if !changes.contains(&change) {
            changes.push(change);
        }
        self.added.notify_one();
    }

    /// Waits until a change is added, and then removes and returns all recorded changes.
    pub(crate) async fn wait_and_take(&self) -> Vec<CapacityChange> {
        self.added.notified().await;
        take(&mut self.changes.lock())
    }
}
