//! What the images of a pool take and may still take, for the metrics.

use super::Store;
use crate::images::{Entry, ImageKind};
use crate::space::Account;
use crate::space::needs::{Footprint, needed, needs};

/// All sizes are bytes.
pub(crate) struct Usage {
    /// Of the index.
    pub(crate) version: u64,
    pub(crate) volumes: Vec<Volume>,
    pub(crate) snapshots: usize,
    /// What `du` shows, so shared blocks count for each image.
    pub(crate) allocated: u64,
    /// The allocated bytes, and all that volumes may still take.
    pub(crate) promised: u64,
}

pub(crate) struct Volume {
    pub(crate) name: String,
    pub(crate) claim: Option<String>,
    pub(crate) size: u64,
    pub(crate) allocated: u64,
}

impl Store {
    pub(crate) fn usage(&self) -> Usage {
        let version = self.index.version();
        let volume = |kind, entry: &Entry, _| {
            let claim = entry.metadata.as_ref().and_then(|metadata| metadata.claim.clone());
            let Entry { name, size, allocated, .. } = entry;
            let volume = Volume { name: name.clone(), claim, size: *size, allocated: *allocated };
            (kind == ImageKind::Volume).then_some(volume)
        };
        let volumes = Vec::from_iter(self.index.map(volume).into_iter().flatten());
        // What all volumes would need if they were thick
        let as_thick =
            |kind, _: &Entry, image| Footprint { is_thick: kind == ImageKind::Volume, ..image };
        let images = self.index.map(as_thick);
        let allocated = self.index.map(|_, entry, _| entry.allocated + entry.metadata_bytes);
        let allocated = allocated.into_iter().sum::<u64>();
        let needs = needs(&images).zip(&images).map(|(need, image)| need.min(image.size));
        Usage {
            version,
            snapshots: images.iter().filter(|image| !image.is_thick).count(),
            allocated,
            promised: needs.fold(allocated, u64::saturating_add),
            volumes,
        }
    }

    /// Whether a pod can overwrite all of a volume on a full disk.
    pub(crate) fn has_its_space(&self, volume: &str) -> bool {
        let Some(own) = self.index.footprint(ImageKind::Volume, volume) else { return false };
        let mut images = self.index.footprints();
        images.iter_mut().for_each(|image| image.is_thick &= *image == own);
        own.is_thick && needed(&images) == 0
    }
}
