//! The calls that may have attached a disk although no VolumeAttachment says so yet.
//!
//! A VolumeAttachment can vanish in spite of its finalizer: somebody removes the finalizer, or the API
//! server finishes a deletion that began before the finalizer came. Only this process knows the disk
//! then. An attachment that was confirmed is not kept here, because a pod may still use its disk.

use std::collections::HashMap;

use parking_lot::Mutex;

use super::target::{Disk, Target};

/// By the name of the VolumeAttachment. A new object with the same name takes the call over.
#[derive(Default)]
pub(super) struct Unconfirmed(Mutex<HashMap<String, Target>>);

impl Unconfirmed {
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
}

impl Drop for Unconfirmed {
    fn drop(&mut self) {
        for (attachment, Target { disk, node_ids }) in self.0.get_mut().drain() {
            let volume = &*disk.handle;
            tracing::warn!(
                attachment,
                volume,
                ?node_ids,
                "the outcome of an attach is unknown; if its VolumeAttachment is gone, check the disk"
            );
        }
    }
}
