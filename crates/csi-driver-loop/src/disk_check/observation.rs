//! Reads a pool's directory and the node's disk records for the decision in `verdict.rs`. This
//! module writes nothing to the pool.

use std::path::PathBuf;
use std::sync::Arc;

use csi_node::At;
use tonic::Status;

use super::generation::{Generation, read_disk_id};
use super::records::{Confirmation, DiskRecord, ImageStates, KnownDisk, RecordStore};
use crate::host_mounts::{DirLocation, HostMounts, PinnedPath};
use crate::image_id::{DEFAULT_POOL, is_disk_id};
use crate::images::{ImageDir, ImageKind, VOLUMES_DIR};
use crate::pool_setting::PoolSetting;

/// The contents of a pool's directory, together with the node's disk records.
///
/// From these inputs, [`decide`](super::verdict::decide) concludes whether the directory has the
/// right disk.
#[derive(Clone, Default)]
pub(crate) struct DiskObservation {
    pub(crate) pool: PoolSetting,
    pub(crate) records: Vec<KnownDisk>,
    /// The filesystem and path of the pool's directory. The value is `None` for a named pool whose
    /// directory is not a mount point and has no subdirectory `volumes`.
    pub(crate) location: Option<DirLocation>,
    /// A mount point at or above the pool's directory that `/etc/fstab` lists, but that has no
    /// disk.
    pub(crate) unmounted_fstab_entry: Option<PathBuf>,
    pub(crate) disk: Option<String>,
    /// The content of the pool's generation file, or `None` if that file is missing or damaged.
    pub(crate) generation: Option<Generation>,
    /// The state of each image in the pool's directory, or `None` if the subdirectory `volumes`
    /// does not exist.
    pub(crate) images: Option<ImageStates>,
    /// Whether the operator has accepted the current contents of the directory with `confirm-disk`.
    pub(crate) is_confirmed: bool,
}

impl DiskObservation {
    /// Reads the node's disk records and the contents of a pool's directory.
    ///
    /// `dir` is the pool's open directory, or `None` if the directory does not exist. A driver may
    /// be writing to the directory, so this function reads the records first. The right disk then
    /// never looks older than its record.
    pub(crate) fn read(
        host: &Arc<HostMounts>,
        records: &RecordStore,
        pool: &PoolSetting,
        dir: Option<&PinnedPath>,
    ) -> Result<Self, Status> {
        records.reload();
        let unmounted_fstab_entry = host.unmounted_fstab_entry(&pool.dir);
        let mut observed = Self {
            pool: pool.clone(),
            records: records.all(),
            unmounted_fstab_entry,
            ..Self::default()
        };
        let is_pool =
            |dir: &PinnedPath| Ok(dir.join(VOLUMES_DIR).try_exists()? || dir.is_mount_point()?);
        let is_pool: std::io::Result<bool> = dir.map_or(Ok(false), is_pool);
        if !is_pool.at(&pool.dir)? && pool.name != DEFAULT_POOL {
            return Ok(observed);
        }
        observed.location = Some(host.resolve(&pool.dir)?.location);
        if let Some(dir) = dir {
            observed.read_contents(host, dir)?;
        }
        host.check_same_dir(&pool.dir, dir)?;
        let confirmed = records.confirmation(&pool.name);
        observed.is_confirmed = confirmed.is_some_and(|old| old.covers(&observed.confirmation()));
        Ok(observed)
    }

    /// The record for the disk ID in the directory.
    pub(crate) fn own_record(&self) -> Option<&DiskRecord> {
        Some(&self.records.iter().find(|(disk, _)| self.disk.as_ref() == Some(disk))?.1)
    }

    /// Returns the disks that, according to the node's records, were last used in this directory.
    pub(crate) fn disks_recorded_for_dir(&self) -> impl Iterator<Item = &KnownDisk> + Clone {
        self.records.iter().filter(|(_, record)| record.dir == self.pool.dir)
    }

    /// Returns whether the directory has the recorded disk itself or a block-level copy of that
    /// disk. Returns false for a copy that a tool such as `cp` has made file by file.
    pub(crate) fn is_original(&self) -> bool {
        let recorded = self.own_record().and_then(|record| record.generation_file);
        self.generation.as_ref().zip(recorded).is_some_and(|(found, file)| found.file.is_same(file))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.images.as_ref().is_none_or(ImageStates::is_empty)
    }

    /// Returns whether the directory contains at least one image that a disk record lists.
    pub(crate) fn has_image_of(&self, record: &DiskRecord) -> bool {
        self.images.iter().flatten().any(|(key, _)| record.state(key).is_some())
    }

    pub(crate) fn confirmation(&self) -> Confirmation {
        Confirmation {
            path_on_disk: self.location.clone().unwrap_or_default().path_on_disk,
            disk: self.disk.clone(),
            generation: self.generation.as_ref().map(|found| (found.number, found.file)),
        }
    }

    /// Reads the generation, the images and the disk ID from the pool's directory into `self`.
    fn read_contents(&mut self, host: &Arc<HostMounts>, dir: &PinnedPath) -> Result<(), Status> {
        self.generation = Generation::read(dir)?;
        let mut id_in_images = None;
        let mut has_volumes = false;
        for kind in ImageKind::ALL {
            let Some(images) = ImageDir::open(host, dir, kind, "")? else { continue };
            has_volumes |= kind == ImageKind::Volume;
            let states = self.images.get_or_insert_default();
            for entry in images.names()?.keys().filter_map(|name| images.entry_or_damaged(name)) {
                states.insert(kind.key(&entry.name), entry.state());
                id_in_images = id_in_images.or(entry.metadata.and_then(|metadata| metadata.disk));
            }
        }
        // The file `disk-id` may be lost, or not be copied yet.
        let id_in_generation = self.generation.as_ref().map(|found| found.disk.clone());
        let recorded = |matches: &dyn Fn(&DiskRecord) -> bool| {
            let mut disks = self.disks_recorded_for_dir().filter(|(disk, _)| is_disk_id(disk));
            disks.find(|(_, record)| matches(record)).map(|(disk, _)| disk.clone())
        };
        let candidates = [
            read_disk_id(dir)?,
            id_in_generation,
            // An image that was moved here still names its first disk.
            recorded(&|record| self.has_image_of(record)),
            id_in_images,
            recorded(&|record| record.has_plain_ids && !self.is_empty()),
        ];
        self.disk = candidates.into_iter().flatten().find(|id| is_disk_id(id));
        self.images.take_if(|_| !has_volumes);
        Ok(())
    }
}
