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
pub(super) struct PvDiskIndex(WatchIndex<(DiskReference, bool)>);

impl PvDiskIndex {
    /// Creates an index that the watch of PVs keeps up to date.
    ///
    /// PVs without the attacher's finalizer are indexed only if `includes_unprotected` is true.
    /// Only the comparison with ListVolumes needs those PVs.
    pub(super) fn watch(
        driver: &Arc<DriverInfo>,
        compares: bool,
        watches: &mut SharedWatches,
    ) -> Self {
        let disks = WatchIndex::default();
        let (known, ours, driver) = (disks.clone(), attacher_finalizer(driver), Arc::clone(driver));
        watches.pv_listeners.push(Box::new(move |event| {
            known.update(event, |volume| {
                let is_protected = volume.finalizers().contains(&ours);
                let is_kept = (is_protected || compares)
                    && driver.owner_of_pv(volume) != ObjectOwner::OtherDriver;
                let disk = is_kept.then(|| DiskReference::from_pv(volume).ok())??;
                Some((disk, is_protected))
            });
        }));
        Self(disks)
    }

    /// Returns whether the watch has listed all PVs.
    pub(super) fn is_complete(&self) -> bool {
        self.0.is_complete()
    }

    /// Returns the disk of a PV, or None if the PV is not in the index.
    pub(super) fn get(&self, pv: &str) -> Option<DiskReference> {
        self.0.get(pv).map(|(disk, _)| disk)
    }

    /// Returns the disk of a PV, but only if the PV has the attacher's finalizer.
    pub(super) fn get_if_protected(&self, pv: &str) -> Option<DiskReference> {
        self.0.get(pv).and_then(|(disk, is_protected)| is_protected.then_some(disk))
    }
}
