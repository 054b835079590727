//! The calls that may have attached a disk although no VolumeAttachment says so yet.
//!
//! A VolumeAttachment can vanish in spite of its finalizer: somebody removes the finalizer, or the API
//! server finishes a deletion that began before the finalizer came. Only this process knows the disk
//! then. An attachment that was confirmed is not kept here, because a pod may still use its disk.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::target::{Disk, Target};

/// By the name of the VolumeAttachment. A new object with the same name takes the call over.
/// Clones share the calls, which outlast a loss of the Lease.
#[derive(Clone, Default)]
pub(crate) struct Unconfirmed(Arc<Mutex<HashMap<String, Target>>>);

impl Unconfirmed {
    /// Another leader may have confirmed the calls, so pods may use the disks by now.
    pub(crate) fn forget_all(&self) {
        self.0.lock().clear();
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.0.lock().keys().cloned().collect()
    }

    pub(super) fn insert(&self, name: String, target: Target) {
        self.0.lock().insert(name, target);
    }

    pub(super) fn get(&self, name: &str) -> Option<Target> {
        self.0.lock().get(name).cloned()
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.0.lock().contains_key(name)
    }

    /// The VolumeAttachment says that it is attached.
    pub(super) fn confirm(&self, name: &str) {
        self.0.lock().remove(name);
    }

    /// This disk is detached.
    pub(super) fn remove(&self, name: &str, disk: &Disk) {
        let mut calls = self.0.lock();
        if calls.get(name).is_some_and(|target| target.disk.handle == disk.handle) {
            calls.remove(name);
        }
    }

    /// This process may never work on the calls again.
    pub(super) fn log_all(&self) {
        for (attachment, Target { disk, node_ids }) in &*self.0.lock() {
            let volume = &*disk.handle;
            tracing::warn!(
                attachment,
                volume,
                ?node_ids,
                "the outcome of ControllerPublishVolume is unknown; if the VolumeAttachment was deleted, check whether the disk is attached"
            );
        }
    }
}
