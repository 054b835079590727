//! Sums up how much disk space the images of a pool use and may still use, for the metrics.

use super::OpenPool;
use crate::images::{ImageEntry, ImageKind};
use crate::space::LedgerAccount;
use crate::space::needs::{Footprint, needed, needs};

/// The disk usage of a pool and of each of its volumes, for the metrics. All sizes are in bytes.
pub(crate) struct PoolUsage {
    /// Of the index.
    pub(crate) version: u64,
    pub(crate) volumes: Vec<VolumeUsage>,
    pub(crate) snapshots: usize,
    /// The disk space that the pool's images use, as `du` shows it. A shared block counts once for
    /// each image that shares it.
    pub(crate) allocated: u64,
    /// The disk space that the pool would use if pods wrote to every block of every volume.
    pub(crate) promised: u64,
}

/// The size and disk usage of one volume in bytes, for the metrics.
pub(crate) struct VolumeUsage {
    pub(crate) name: String,
    pub(crate) claim: Option<String>,
    pub(crate) size: u64,
    pub(crate) allocated: u64,
}

impl OpenPool {
    /// Calculates the disk usage of the pool from its index, without any I/O.
    pub(crate) fn usage(&self) -> PoolUsage {
        let version = self.index.version();
        let volume = |kind, entry: &ImageEntry, _| {
            let claim = entry.metadata.as_ref().and_then(|metadata| metadata.claim.clone());
            let ImageEntry { name, size, allocated, .. } = entry;
            let volume =
                VolumeUsage { name: name.clone(), claim, size: *size, allocated: *allocated };
            (kind == ImageKind::Volume).then_some(volume)
        };
        let volumes = Vec::from_iter(self.index.map(volume).into_iter().flatten());
        // What all volumes would need if they were thick
        let as_thick = |kind, _: &ImageEntry, image| Footprint {
            is_thick: kind == ImageKind::Volume,
            ..image
        };
        let images = self.index.map(as_thick);
        let allocated = self.index.map(|_, entry, _| entry.allocated + entry.metadata_bytes);
        let allocated = allocated.into_iter().sum::<u64>();
        let needs = needs(&images).zip(&images).map(|(need, image)| need.min(image.size));
        PoolUsage {
            version,
            snapshots: images.iter().filter(|image| !image.is_thick).count(),
            allocated,
            promised: needs.fold(allocated, u64::saturating_add),
            volumes,
        }
    }

    /// Returns whether a volume is thick and has neither holes nor shared blocks, so that a pod can
    /// overwrite the whole volume even on a full disk.
    pub(crate) fn is_fully_allocated(&self, volume: &str) -> bool {
        let Some(own) = self.index.footprint(ImageKind::Volume, volume) else { return false };
        let mut images = self.index.footprints();
        images.iter_mut().for_each(|image| image.is_thick &= *image == own);
        own.is_thick && needed(&images) == 0
    }
}
