//! Keeps the disk of each of the driver's PVs in memory, so that a detach need not read the PV.

use std::sync::Arc;

use kube::ResourceExt;

use super::annotations::DiskReference;
use super::attacher_finalizer;
use crate::api::watch_index::WatchIndex;
use crate::runtime::shared_watches::SharedWatches;
use crate::volumes::driver_info::DriverInfo;
use crate::volumes::ownership::ObjectOwner;

/// The disks of the driver's PVs by PV name, as the watch has shown them. Clones share the index.
#[derive(Clone)]
pub(super) struct PvDiskIndex(WatchIndex<PvDisk>);

/// The entry for one PV in a [`PvDiskIndex`].
#[derive(Clone)]
struct PvDisk {
    disk: DiskReference,
    /// Whether the PV has the attacher's finalizer.
    has_finalizer: bool,
}

impl PvDiskIndex {
    /// Creates an index that the watch of PVs keeps up to date.
    ///
    /// PVs without the attacher's finalizer are indexed only if `includes_unprotected` is true.
    /// Only the comparison with ListVolumes needs those PVs.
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

    /// Returns whether the watch has listed all PVs.
    pub(super) fn is_complete(&self) -> bool {
        self.0.is_complete()
    }

    /// Returns the disk of a PV, or None if the PV is not in the index.
    pub(super) fn get(&self, pv_name: &str) -> Option<DiskReference> {
        self.0.get(pv_name).map(|entry| entry.disk)
    }

    /// Returns the disk of a PV, but only if the PV has the attacher's finalizer.
    pub(super) fn get_if_protected(&self, pv_name: &str) -> Option<DiskReference> {
        self.0.get(pv_name).filter(|entry| entry.has_finalizer).map(|entry| entry.disk)
    }
}
