//! Reads a pool's directory and the node's disk records for the decision in `verdict.rs`. This
//! module writes nothing to the pool.
//!
//! A *disk record* is the description of a disk that the node saves next to the driver's socket,
//! including the list of the disk's images. The *generation* is a change counter on the disk, which
//! is lower in an outdated copy.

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

/// The current contents of a pool's directory, together with the information that the node has
/// saved about each disk that it has used before.
///
/// From these inputs, [`decide`](super::verdict::decide) concludes whether the directory has the
/// right disk.
#[derive(Clone, Default)]
pub(crate) struct DiskObservation {
    pub(crate) pool: PoolSetting,
    /// All disks that the driver has used on this node and still remembers, including the disks of
    /// other pools.
    pub(crate) known_disks: Vec<KnownDisk>,
    /// The filesystem and path of the pool's directory, or `None` if this node does not have the
    /// pool. A node has a pool from `--pool` only if the directory is a mount point or has a
    /// subdirectory `volumes`.
    pub(crate) location: Option<DirLocation>,
    /// A mount point at or above the pool's directory that `/etc/fstab` lists, but at which nothing
    /// is mounted now.
    pub(crate) unmounted_fstab_entry: Option<PathBuf>,
    /// The ID of the disk in the pool's directory, or `None` if the disk has no ID yet.
    pub(crate) disk_id: Option<String>,
    /// The disk's change counter from the pool's file `generation`, or `None` if that file is
    /// missing or damaged.
    pub(crate) generation: Option<Generation>,
    /// The state of each image in the pool's directory, or `None` if the subdirectory `volumes`
    /// does not exist.
    pub(crate) images: Option<ImageStates>,
    /// Whether the operator has run the command `confirm-disk` to make the pool use the current
    /// contents of its directory.
    pub(crate) is_confirmed: bool,
}

impl DiskObservation {
    /// Reads the contents of a pool's directory, and the information that the node has saved about
    /// its disks. `dir` is the pool's open directory, or `None` if the directory does not exist.
    ///
    /// The saved information is read first, because a running driver updates the disk first. In
    /// this order, the right disk never looks like an outdated copy.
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
            known_disks: records.all(),
            unmounted_fstab_entry,
            ..Self::default()
        };
        let is_prepared = match dir {
            Some(dir) => is_prepared_as_pool(dir).at(&pool.dir)?,
            None => false,
        };
        if !is_prepared && pool.name != DEFAULT_POOL {
            return Ok(observed);
        }
        observed.location = Some(host.resolve(&pool.dir)?.location);
        if let Some(dir) = dir {
            observed.read_contents(host, dir)?;
        }
        host.check_same_dir(&pool.dir, dir)?;
        if let Some(confirmation) = records.confirmation(&pool.name) {
            observed.is_confirmed = confirmation.applies_to(&observed.to_confirmation());
        }
        Ok(observed)
    }

    /// Returns the information that the node has saved about the disk that is now in the pool's
    /// directory, or `None` if the node does not know that disk's ID.
    pub(crate) fn disk_record(&self) -> Option<&DiskRecord> {
        let known_disk = self.known_disks.iter().find(|disk| self.has_disk_id(&disk.id))?;
        Some(&known_disk.record)
    }

    /// Returns whether the disk in the pool's directory has the given ID.
    pub(crate) fn has_disk_id(&self, id: &str) -> bool {
        self.disk_id.as_deref() == Some(id)
    }

    /// Returns the disks that the node remembers as last used in this pool's directory.
    pub(crate) fn disks_recorded_for_dir(&self) -> impl Iterator<Item = &KnownDisk> + Clone {
        self.known_disks.iter().filter(|disk| disk.record.dir == self.pool.dir)
    }

    /// Returns whether the pool's directory has the same disk that the node has used before, or a
    /// block-level copy of that disk (as from `dd`). Returns false for a file-by-file copy (as from
    /// `cp`).
    pub(crate) fn is_original(&self) -> bool {
        let recorded_file = self.disk_record().and_then(|record| record.generation_file);
        match (&self.generation, recorded_file) {
            (Some(generation), Some(recorded_file)) => generation.file.is_same(recorded_file),
            _ => false,
        }
    }

    pub(crate) fn has_no_images(&self) -> bool {
        self.images.as_ref().is_none_or(ImageStates::is_empty)
    }

    /// Returns whether the pool's directory contains at least one of the images that are listed in
    /// `record`, the node's saved description of a disk.
    pub(crate) fn has_image_of(&self, record: &DiskRecord) -> bool {
        let Some(images) = &self.images else { return false };
        images.keys().any(|key| record.image_state(key).is_some())
    }

    /// Returns the values that identify the current contents of the pool's directory. The command
    /// `confirm-disk` saves these values, so that the operator's approval applies only to these
    /// contents.
    pub(crate) fn to_confirmation(&self) -> Confirmation {
        let generation = self.generation.as_ref();
        Confirmation {
            path_on_disk: self.location.clone().unwrap_or_default().path_on_disk,
            disk: self.disk_id.clone(),
            generation: generation.map(|generation| (generation.number, generation.file)),
        }
    }

    /// Reads the disk ID, the disk's change counter and the list of images from the pool's
    /// directory into `self`.
    fn read_contents(&mut self, host: &Arc<HostMounts>, dir: &PinnedPath) -> Result<(), Status> {
        self.generation = Generation::read(dir)?;
        let mut id_in_images = None;
        let mut has_volumes_dir = false;
        for kind in ImageKind::ALL {
            let Some(images) = ImageDir::open(host, dir, kind, "")? else { continue };
            has_volumes_dir |= kind == ImageKind::Volume;
            let states = self.images.get_or_insert_default();
            for name in images.inodes_by_name()?.keys() {
                let Some(entry) = images.entry_or_placeholder(name) else { continue };
                states.insert(kind.record_key(&entry.name), entry.detached_state());
                id_in_images = id_in_images.or(entry.metadata.and_then(|metadata| metadata.disk));
            }
        }
        // The file `disk-id` may be lost, or may not be copied yet. The first valid ID counts.
        let id_candidates = [
            read_disk_id(dir)?,
            self.generation.as_ref().map(|generation| generation.disk.clone()),
            // The records come before the images, because an image that was moved here still names
            // its first disk.
            self.find_recorded_disk_id(|record| self.has_image_of(record)),
            id_in_images,
            self.find_recorded_disk_id(|record| record.has_plain_ids && !self.has_no_images()),
        ];
        self.disk_id = id_candidates.into_iter().flatten().find(|id| is_disk_id(id));
        if !has_volumes_dir {
            self.images = None;
        }
        Ok(())
    }

    /// Searches the disks that the node remembers for this pool's directory. Returns the ID of the
    /// first disk for whose saved description `matches` returns true.
    fn find_recorded_disk_id(&self, matches: impl Fn(&DiskRecord) -> bool) -> Option<String> {
        let mut disks = self.disks_recorded_for_dir();
        let disk = disks.find(|disk| is_disk_id(&disk.id) && matches(&disk.record))?;
        Some(disk.id.clone())
    }
}

/// Returns whether a directory has the subdirectory `volumes` or is a mount point. Otherwise, the
/// node ignores the `--pool` flag that names this directory.
fn is_prepared_as_pool(dir: &PinnedPath) -> std::io::Result<bool> {
    Ok(dir.join(VOLUMES_DIR).try_exists()? || dir.is_mount_point()?)
}
