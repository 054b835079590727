//! Keeps the disk of each of the driver's PVs in memory, so that a detach need not read the PV.

use std::sync::Arc;

use kube::ResourceExt;

use super::annotations::DiskReference;
use super::attacher_finalizer;
use crate::api::watch_index::WatchIndex;
use crate::runtime::shared_watches::SharedWatches;
use crate::volumes::driver_info::DriverInfo;
use crate::volumes::ownership::ObjectOwner;

/// An in-memory index of the volume handle and Secret of each of the driver's PVs, by PV name. A
/// watch of PVs fills the index. Cloning this value does not copy the index.
#[derive(Clone)]
pub(super) struct PvDiskIndex(WatchIndex<PvDisk>);

/// The data that the attacher keeps in memory about one PV: its volume handle and Secret, and
/// whether it has the attacher's finalizer.
#[derive(Clone)]
struct PvDisk {
    disk: DiskReference,
    /// Whether the PV has the attacher's finalizer.
    has_finalizer: bool,
}

impl PvDiskIndex {
    /// Creates an in-memory index of the volume handle and Secret of each PV, which a watch keeps
    /// up to date.
    ///
    /// If `includes_unprotected` is true, the index also has the PVs that lack the attacher's
    /// finalizer. Those PVs are needed only to compare VolumeAttachments with the driver's
    /// ListVolumes response.
    pub(super) fn watch(
        driver: &Arc<DriverInfo>,
        includes_unprotected: bool,
        watches: &mut SharedWatches,
    ) -> Self {
        let disks = WatchIndex::default();
        let listener_disks = disks.clone();
        let finalizer = attacher_finalizer(driver);
        let driver = Arc::clone(driver);
        watches.pv_listeners.push(Box::new(move |event| {
            listener_disks.update(event, |pv| {
                let has_finalizer = pv.finalizers().contains(&finalizer);
                let is_wanted = has_finalizer || includes_unprotected;
                if !is_wanted || driver.owner_of_pv(pv) == ObjectOwner::OtherDriver {
                    return None;
                }
                let disk = DiskReference::from_pv(pv).ok()?;
                Some(PvDisk { disk, has_finalizer })
            });
        }));
        Self(disks)
    }

    /// Returns whether the watch that fills this index has received its initial list of all PVs.
    pub(super) fn is_complete(&self) -> bool {
        self.0.is_complete()
    }

    /// Returns the volume handle and Secret of a PV, or None if this index does not contain the PV.
    pub(super) fn get(&self, pv_name: &str) -> Option<DiskReference> {
        self.0.get(pv_name).map(|entry| entry.disk)
    }

    /// Returns the volume handle and Secret of a PV that is protected by the attacher's finalizer.
    /// Returns None if the PV lacks that finalizer, or if this index does not contain the PV.
    pub(super) fn get_if_protected(&self, pv_name: &str) -> Option<DiskReference> {
        self.0.get(pv_name).filter(|entry| entry.has_finalizer).map(|entry| entry.disk)
    }
}
