//! Tells the capacity publisher where the free capacity may have changed.
//!
//! The capacity publisher is the provisioner's task that writes the CSIStorageCapacity objects.

use std::mem::take;

use k8s_openapi::api::core::v1::{NodeSelector, PersistentVolume};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The largest number of pending requests to update particular CSIStorageCapacity objects. Beyond
/// this number, they are replaced by one request to update all objects,
/// [`CapacityChange::Everything`].
///
/// The limit is needed because nothing processes the requests if publishing the capacity is turned
/// off.
const MAX_CHANGES: usize = 100;

/// A request to update CSIStorageCapacity objects. The variant says which objects might be
/// outdated.
#[derive(Debug, PartialEq)]
pub(crate) enum CapacityChange {
    /// The capacity may have changed for all StorageClasses in all topology segments.
    Everything,
    /// A CSIStorageCapacity object might be missing or obsolete, for example because an object was
    /// deleted or a node was added.
    CapacityObjects,
    /// The capacity may have changed for all StorageClasses in the topology segments that match
    /// this node selector.
    Nodes(NodeSelector),
    /// The capacity may have changed for the named StorageClass in all topology segments.
    StorageClass(String),
}

impl CapacityChange {
    /// Returns which CSIStorageCapacity objects need an update after a PV's volume was created,
    /// expanded or deleted.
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

/// The pending requests to update CSIStorageCapacity objects. The controllers add requests, and the
/// task that publishes the free capacity takes them.
#[derive(Default)]
pub(crate) struct CapacityChanges {
    changes: Mutex<Vec<CapacityChange>>,
    /// The notification that wakes the task that publishes the free capacity, after a change was
    /// added.
    added: Notify,
}

impl CapacityChanges {
    /// Records that the free capacity may have changed, and wakes the task that updates the
    /// CSIStorageCapacity objects.
    pub(crate) fn add(&self, change: CapacityChange) {
        let mut changes = self.changes.lock();
        if changes.len() == MAX_CHANGES {
            *changes = vec![CapacityChange::Everything];
        } else if !changes.contains(&change) {
            changes.push(change);
        }
        self.added.notify_one();
    }

    /// Waits until a controller reports a change of the free capacity, and then removes and returns
    /// all pending changes.
    pub(crate) async fn wait_and_take(&self) -> Vec<CapacityChange> {
        self.added.notified().await;
        take(&mut self.changes.lock())
    }
}
