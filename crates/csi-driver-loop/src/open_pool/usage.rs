//! Sums up how much disk space the images of a pool use and may still use, for the metrics.

use super::OpenPool;
use crate::images::ImageKind;
use crate::space::needs::{Footprint, need_per_image, total_need};

/// The disk usage of a pool and of each of its volumes, for the metrics. All sizes are in bytes.
pub(crate) struct PoolUsage {
    /// The version number that the pool's in-memory list of images had when the disk usage was
    /// calculated. The usage is calculated again when that number changes.
    pub(crate) index_version: u64,
    pub(crate) volumes: Vec<VolumeUsage>,
    pub(crate) snapshot_count: usize,
    /// The disk space that the pool's images use, as `du` shows it. A shared block counts once for
    /// each image that shares it.
    pub(crate) allocated: u64,
    /// The disk space that the pool would use if pods wrote to every block of every volume.
    pub(crate) promised: u64,
}

/// The size and disk usage of one volume in bytes, for the metrics.
pub(crate) struct VolumeUsage {
    pub(crate) name: String,
    /// The PVC that the volume was created for, as `namespace/name`.
    pub(crate) pvc: Option<String>,
    pub(crate) size: u64,
    pub(crate) allocated: u64,
}

impl OpenPool {
    /// Calculates the disk usage of the pool from its in-memory list of images, without any I/O.
    pub(crate) fn usage(&self) -> PoolUsage {
        let index_version = self.index.version();
        let volumes = self.index.map_images(|kind, entry, _| {
            (kind == ImageKind::Volume).then(|| VolumeUsage {
                name: entry.name.clone(),
                pvc: entry.metadata.as_ref().and_then(|metadata| metadata.created_for.clone()),
                size: entry.size,
                allocated: entry.allocated,
            })
        });
        // Thin volumes count as thick here, because the promise includes their unwritten blocks.
        let footprints = self.index.map_images(|kind, _, footprint| Footprint {
            is_thick: kind == ImageKind::Volume,
            ..footprint
        });
        let allocations =
            self.index.map_images(|_, entry, _| entry.allocated + entry.metadata_bytes);
        let allocated = allocations.into_iter().sum::<u64>();
        let mut promised = allocated;
        for (need, footprint) in need_per_image(&footprints).zip(&footprints) {
            promised = promised.saturating_add(need.min(footprint.size));
        }
        PoolUsage {
            index_version,
            volumes: volumes.into_iter().flatten().collect(),
            snapshot_count: footprints.iter().filter(|footprint| !footprint.is_thick).count(),
            allocated,
            promised,
        }
    }

    /// Returns whether a volume is thick and has neither holes nor shared blocks, so that a pod can
    /// overwrite the whole volume even on a full disk.
    pub(crate) fn is_fully_allocated(&self, volume: &str) -> bool {
        let Some(own) = self.index.footprint(ImageKind::Volume, volume) else { return false };
        let mut footprints = self.space.footprints();
        // The other images count as thin, so that the total is only the need of this volume.
        for footprint in &mut footprints {
            if footprint.image != own.image {
                footprint.is_thick = false;
            }
        }
        own.is_thick && total_need(&footprints) == 0
    }
}
