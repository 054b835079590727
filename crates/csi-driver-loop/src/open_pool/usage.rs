//! What the images of a pool take and may still take, for the metrics.

use super::OpenPool;
use crate::images::{ImageEntry, ImageKind};
use crate::space::LedgerAccount;
use crate::space::needs::{Footprint, needed, needs};

/// All sizes are bytes.
pub(crate) struct PoolUsage {
    /// Of the index.
    pub(crate) version: u64,
    pub(crate) volumes: Vec<VolumeUsage>,
    pub(crate) snapshots: usize,
    /// What `du` shows, so shared blocks count for each image.
    pub(crate) allocated: u64,
    /// The allocated bytes, and all that volumes may still take.
    pub(crate) promised: u64,
}

pub(crate) struct VolumeUsage {
    pub(crate) name: String,
    pub(crate) claim: Option<String>,
    pub(crate) size: u64,
    pub(crate) allocated: u64,
}

impl OpenPool {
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

    /// Whether a pod can overwrite all of a volume on a full disk.
    pub(crate) fn is_fully_allocated(&self, volume: &str) -> bool {
        let Some(own) = self.index.footprint(ImageKind::Volume, volume) else { return false };
        let mut images = self.index.footprints();
        images.iter_mut().for_each(|image| image.is_thick &= *image == own);
        own.is_thick && needed(&images) == 0
    }
}
