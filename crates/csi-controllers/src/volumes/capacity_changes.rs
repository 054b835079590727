//! Collects where the free capacity may have changed.

use std::mem::take;

use k8s_openapi::api::core::v1::{NodeSelector, PersistentVolume};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// More count as a change of everything. Without capacity tracking, they are never taken.
const MAX_CHANGES: usize = 100;

#[derive(Debug, PartialEq)]
pub(crate) enum CapacityChange {
    Everything,
    /// Which CSIStorageCapacities there are, or should be.
    CapacityObjects,
    /// All StorageClasses in some topology segments.
    Nodes(NodeSelector),
    /// One StorageClass in all segments.
    StorageClass(String),
}

impl CapacityChange {
    /// What changes when a volume is created, expanded or deleted.
    pub(crate) fn from_pv(volume: &PersistentVolume) -> Self {
        let spec = volume.spec.as_ref();
        let nodes = spec.and_then(|it| it.node_affinity.clone()?.required).map(Self::Nodes);
        let class = || spec?.storage_class_name.clone().map(Self::StorageClass);
        nodes.or_else(class).unwrap_or(Self::Everything)
    }
}

#[derive(Default)]
pub(crate) struct CapacityChanges {
    changes: Mutex<Vec<CapacityChange>>,
    added: Notify,
}

impl CapacityChanges {
    pub(crate) fn add(&self, change: CapacityChange) {
        let mut changes = self.changes.lock();
        if changes.len() == MAX_CHANGES {
            *changes = vec![CapacityChange::Everything];
        } else if !changes.contains(&change) {
            changes.push(change);
        }
        self.added.notify_one();
    }

    /// Waits for changes, and takes them.
    pub(crate) async fn wait_and_take(&self) -> Vec<CapacityChange> {
        self.added.notified().await;
        take(&mut self.changes.lock())
    }
}
