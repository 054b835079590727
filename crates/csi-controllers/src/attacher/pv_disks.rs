//! The disks of the driver's PVs, as the watch shows them.

use std::sync::Arc;

use kube::ResourceExt;

use super::annotations::DiskReference;
use super::attacher_finalizer;
use crate::api::watch_index::WatchIndex;
use crate::runtime::shared_watches::SharedWatches;
use crate::volumes::driver_info::DriverInfo;
use crate::volumes::ownership::ObjectOwner;

/// By the name of the PV: its disk, and whether the PV has our finalizer.
#[derive(Clone)]
pub(super) struct PvDiskIndex(WatchIndex<(DiskReference, bool)>);

impl PvDiskIndex {
    /// Keeps a PV without our finalizer only if the attacher `compares` it with the driver's list.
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

    pub(super) fn is_complete(&self) -> bool {
        self.0.is_complete()
    }

    pub(super) fn get(&self, pv: &str) -> Option<DiskReference> {
        self.0.get(pv).map(|(disk, _)| disk)
    }

    /// None unless the PV has our finalizer.
    pub(super) fn get_if_protected(&self, pv: &str) -> Option<DiskReference> {
        self.0.get(pv).and_then(|(disk, is_protected)| is_protected.then_some(disk))
    }
}
