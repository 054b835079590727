//! Saves (*commits*) changes of a pool's images to the generation on the disk and to the node's
//! disk record.
//!
//! A *disk record* is the description of a disk that the node saves next to the driver's socket,
//! including the list of the disk's images. The *generation* is a change counter on the disk, which
//! is lower in an outdated copy.
//!
//! A commit has three steps, which run under one lock:
//!
//! 1. It checks that the pool's directory still has the same disk, and fails otherwise.
//! 2. If images have changed, it increments the generation number on the disk.
//! 3. It writes the generation number and the state of each image to the node's disk record.
//!
//! The disk is written before the record. After a crash, the disk may therefore be ahead of the
//! record, but is never behind it. `disk_check` relies on this order to recognize an old copy.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use csi_node::At;
use parking_lot::Mutex;
use tonic::Status;

use super::OpenPool;
use crate::disk_check::generation::{Generation, read_disk_id, write_disk_id};
use crate::disk_check::observation::DiskObservation;
use crate::disk_check::records::{DiskRecord, KnownDisk};
use crate::host_mounts::ResolvedDir;
use crate::image_id::{DEFAULT_POOL, is_disk_id, new_disk_id};
use crate::images::{ImageKind, ImageState};

/// How often the driver increments the change counter on a disk while pods write to the disk's
/// volumes.
///
/// The driver recognizes an outdated copy of a disk by its lower counter. A block-level copy that
/// lacks only the writes of the last interval can stay undetected.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(60);

/// The ID and the change counter of a pool's disk, and the description of that disk that the node
/// has last saved. The driver uses these values to notice that the disk was replaced.
pub(crate) struct DiskIdentity {
    /// The ID in the pool's `disk-id` file. The cell stays empty while that file cannot be written
    /// because the disk is full or read-only.
    disk_id: OnceLock<String>,
    /// The disk ID that was found when the pool was opened. The driver writes this ID again if the
    /// `disk-id` file is lost.
    observed_disk_id: Option<String>,
    /// The disk's change counter as stored in the pool's file `generation`, or `None` if that file
    /// does not exist. The value has its own lock, so that CSI calls can read it while another
    /// thread is saving the pool's state.
    generation: Mutex<Option<Generation>>,
    is_tentative: AtomicBool,
    is_closed: AtomicBool,
    /// The state of the pool that the driver has last saved. This lock is held while the driver
    /// updates the disk's change counter and the node's description of the disk.
    last_commit: Mutex<LastCommit>,
}

/// The description of a pool's disk that the driver has last saved on the node, and the counters
/// that show whether the pool has changed since.
struct LastCommit {
    record: DiskRecord,
    /// The version number that the in-memory list of images had when the driver last saved the
    /// pool's state, or `None` if the state has not been saved yet.
    index_version: Option<u64>,
    /// How many times an image had been created, deleted, expanded, attached or detached when the
    /// driver last saved the pool's state.
    change_count: u64,
    /// The time at which the driver last incremented the change counter on the disk.
    advanced_at: Instant,
    /// Whether a pod has written to a volume since the driver last incremented the change counter
    /// on the disk.
    has_new_writes: bool,
}

impl DiskIdentity {
    pub(super) fn new(node: &str, resolved: &ResolvedDir, observed: &DiskObservation) -> Self {
        let record = DiskRecord {
            node: node.to_owned(),
            pool: observed.pool.name.clone(),
            dir: observed.pool.dir.clone(),
            path_on_disk: resolved.location.path_on_disk.clone(),
            filesystem_id: Some(resolved.location.filesystem_id),
            mount_point: Some(resolved.mount.point.clone()),
            generation: observed.disk_record().map_or(0, |record| record.generation),
            ..DiskRecord::default()
        };
        let is_tentative = match &observed.generation {
            Some(generation) => generation.is_tentative,
            None => {
                record.pool == DEFAULT_POOL
                    && resolved.may_be_mount_point
                    && observed.disks_recorded_for_dir().next().is_none()
            }
        };
        let last_commit = LastCommit {
            record,
            index_version: None,
            change_count: 0,
            advanced_at: Instant::now(),
            has_new_writes: false,
        };
        Self {
            disk_id: OnceLock::new(),
            observed_disk_id: observed.disk_id.clone(),
            generation: Mutex::new(observed.generation.clone()),
            is_tentative: AtomicBool::new(is_tentative && !observed.is_confirmed),
            is_closed: AtomicBool::new(false),
            last_commit: Mutex::new(last_commit),
        }
    }

    /// Returns the ID of the pool's disk, or `None` if the driver could not write an ID yet because
    /// the disk is full or read-only.
    pub(crate) fn disk_id(&self) -> Option<&str> {
        self.disk_id.get().map(String::as_str)
    }

    /// Returns whether the pool's real disk, which could have existing volumes, may not be mounted
    /// yet. This is true if the pool was started in an empty directory that could be a mount point,
    /// and has never had an image.
    pub(crate) fn is_tentative(&self) -> bool {
        self.is_tentative.load(Ordering::SeqCst)
    }
}

impl OpenPool {
    /// Returns whether `disk`, one of the disks that the node remembers, is the disk that this pool
    /// uses now.
    pub(crate) fn uses_disk(&self, disk: &KnownDisk) -> bool {
        if is_disk_id(&disk.id) {
            self.identity.disk_id() == Some(&disk.id)
        } else {
            disk.record.dir == self.dir.display_path()
        }
    }

    /// Returns whether CSI calls may still use this pool: the driver has not closed it, and its
    /// directory still has the same, working disk.
    ///
    /// The result is false if the disk was unmounted or replaced, if a backup was unpacked over the
    /// pool, or if an `fsync` has failed. The driver then has to check the disk and open the pool
    /// again.
    pub(crate) fn is_still_valid(&self) -> Result<bool, Status> {
        if self.identity.is_closed.load(Ordering::SeqCst) {
            return Ok(false);
        }
        if self.is_disk_unchanged()? {
            return Ok(true);
        }
        // The first check may have overlapped with a commit, so it is repeated under the lock.
        let _no_commit = self.identity.last_commit.lock();
        self.is_disk_unchanged()
    }

    /// Fails with UNAVAILABLE if the driver has stopped using this pool, or if the pool's disk has
    /// failed or was replaced.
    pub(crate) fn check_still_valid(&self) -> Result<(), Status> {
        if self.is_still_valid()? { Ok(()) } else { Err(self.disk_changed_error()) }
    }

    /// Saves the current state of the pool's images. If images have changed, the function
    /// increments the change counter on the disk. It then updates the node's saved list of the
    /// disk's images.
    ///
    /// A CSI call may report a change to an image as done only after this function has succeeded.
    pub(crate) fn commit(&self) -> Result<(), Status> {
        self.commit_locked(&mut self.identity.last_commit.lock(), false)
    }

    /// Saves the state of the pool's images like [`commit`](Self::commit). While pods write to
    /// volumes, the function also increments the disk's change counter once a minute, so that older
    /// copies of the disk can be recognized.
    ///
    /// `has_writes` says whether a pod has written since this function last ran.
    pub(super) fn checkpoint(&self, has_writes: bool) -> Result<(), Status> {
        let mut last_commit = self.identity.last_commit.lock();
        // If no volume is attached now, the release of the last volume has recorded these writes.
        last_commit.has_new_writes =
            (last_commit.has_new_writes || has_writes) && self.index.has_attached();
        let is_due =
            last_commit.has_new_writes && last_commit.advanced_at.elapsed() > CHECKPOINT_INTERVAL;
        self.commit_locked(&mut last_commit, is_due)
    }

    /// Saves on the node that the disk in a newly opened pool is now the current disk. If that disk
    /// is a copy, the driver rejects the original as outdated from now on.
    ///
    /// The function also removes earlier disks of the same directory from the node's list of disks,
    /// if they had no images or if the new disk has all their images.
    pub(super) fn adopt_disk(&self, observed: &DiskObservation) -> Result<(), Status> {
        match read_disk_id(&self.dir)? {
            Some(id) => _ = self.identity.disk_id.set(id),
            None => self.write_disk_id(),
        }
        let had_attached_volumes = observed.disk_record().is_some_and(|record| {
            record.all_images().any(|(_, state)| *state == ImageState::Attached)
        });
        let last_node =
            observed.generation.as_ref().and_then(|generation| generation.node.as_ref());
        let is_from_other_node = last_node.is_some_and(|node| *node != self.context.node);
        let must_advance = observed.is_confirmed
            || !observed.is_original()
            || had_attached_volumes
            || is_from_other_node;
        let mut last_commit = self.identity.last_commit.lock();
        self.commit_locked(&mut last_commit, must_advance)?;
        let Some(own_id) = self.identity.disk_id() else { return Ok(()) };
        let Some(location) = &observed.location else { return Ok(()) };
        for KnownDisk { id, record } in self.context.records.all() {
            if id == own_id || record.dir != observed.pool.dir {
                continue;
            }
            // A backup that is unpacked on a new disk replaces that disk's ID. The record with the
            // replaced ID is obsolete if the pool has all of its images.
            let pool_has_all_images = record.is_at(location)
                && record.images.is_some()
                && record
                    .all_images()
                    .all(|(key, _)| last_commit.record.image_state(key).is_some());
            if !is_disk_id(&id) || !record.has_images || pool_has_all_images {
                self.context.records.retire(&id, &record);
            }
        }
        Ok(())
    }

    /// Stops using the pool, for example because its disk has failed or was unmounted. The node's
    /// saved description of the disk no longer changes, and CSI calls that are still running fail
    /// with UNAVAILABLE.
    pub(crate) fn close(&self) {
        let mut last_commit = self.identity.last_commit.lock();
        let was_closed = self.identity.is_closed.swap(true, Ordering::SeqCst);
        if was_closed {
            return;
        }
        // If the disk was unmounted while a pod uses it, the driver can still write to the disk. A
        // last generation then makes copies from before the pod's recent writes outdated.
        if self.index.has_attached()
            && (last_commit.has_new_writes || self.index.update().unwrap_or(false))
            && self.has_own_identity_files().unwrap_or(false)
        {
            self.advance_generation(&mut last_commit);
            self.save_record(&mut last_commit.record);
        }
    }

    /// Writes the pool's file `disk-id`, with the ID that the disk had before, or with a new ID if
    /// it had none. After a failure, the next periodic check of the pool tries again.
    pub(super) fn write_disk_id(&self) {
        let id = self.identity.observed_disk_id.clone().unwrap_or_else(|| new_disk_id(&self.name));
        match write_disk_id(&self.dir, &id) {
            Ok(()) => {
                _ = self.identity.disk_id.set(id);
                if self.identity.generation.lock().is_none() {
                    self.index.count_change();
                }
            }
            Err(error) => tracing::debug!(pool = self.name, %error, "cannot give the disk an ID"),
        }
    }

    /// Saves the state of the pool's images on the node. `last_commit` is the state that was saved
    /// before, and the caller must hold its lock.
    ///
    /// The function first increments the change counter on the disk if images have changed, or if
    /// `must_advance` is true.
    fn commit_locked(
        &self,
        last_commit: &mut LastCommit,
        must_advance: bool,
    ) -> Result<(), Status> {
        if self.identity.is_closed.load(Ordering::SeqCst) || !self.is_disk_unchanged()? {
            return Err(self.disk_changed_error());
        }
        let is_saved = self.context.records.is_saved(self.identity.disk_id(), &self.name);
        let index_version = self.index.version();
        let is_index_unchanged = last_commit.index_version == Some(index_version);
        last_commit.index_version = Some(index_version);
        if is_index_unchanged && is_saved && !must_advance {
            return Ok(());
        }
        let old_record = last_commit.record.clone();
        let change_count = self.index.copy_into_record(&mut last_commit.record);
        let has_image =
            last_commit.record.all_images().any(|(_, state)| *state != ImageState::Incomplete);
        // With its first image, the pool stops being tentative.
        let was_tentative = has_image && self.identity.is_tentative.swap(false, Ordering::SeqCst);
        if must_advance || was_tentative || change_count != last_commit.change_count {
            last_commit.change_count = change_count;
            self.advance_generation(last_commit);
        } else if is_saved && old_record == last_commit.record {
            return Ok(());
        }
        self.save_record(&mut last_commit.record);
        Ok(())
    }

    /// Increments the change counter in the disk's file `generation`, so that all earlier copies of
    /// the disk can be recognized as outdated.
    ///
    /// On a full or read-only disk, the write fails and is only logged. The sizes and modification
    /// times that the node saves for each image can then still reveal an outdated copy.
    fn advance_generation(&self, last_commit: &mut LastCommit) {
        let Some(disk) = self.identity.disk_id().map(str::to_owned) else { return };
        let on_disk = self.identity.generation.lock().clone();
        let number_on_disk = on_disk.as_ref().map_or(0, |generation| generation.number);
        let node = &self.context.node;
        let mut next = Generation {
            disk,
            number: number_on_disk.max(last_commit.record.generation) + 1,
            is_tentative: self.identity.is_tentative(),
            node: Some(node.clone()),
            arrived_with: on_disk.and_then(|generation| generation.number_on_arrival(node)),
            ..Generation::default()
        };
        match next.write(&self.dir) {
            Ok(()) => *self.identity.generation.lock() = Some(next),
            Err(error) => {
                tracing::debug!(pool = self.name, %error, "cannot advance the generation");
            }
        }
        last_commit.advanced_at = Instant::now();
        last_commit.has_new_writes = false;
    }

    /// Saves `record`, the node's description of the pool's disk, in a file on the node. The
    /// function first copies the current value of the disk's change counter into `record`.
    fn save_record(&self, record: &mut DiskRecord) {
        let generation = self.identity.generation.lock().clone();
        record.generation = generation.as_ref().map_or(0, |generation| generation.number);
        record.generation_file = generation.map(|generation| generation.file);
        self.context.records.write(self.identity.disk_id(), record.clone());
    }

    /// Returns whether the pool's path still leads to the directory and files that the driver has
    /// opened, and no `fsync` in the pool has failed.
    fn is_disk_unchanged(&self) -> Result<bool, Status> {
        if ImageKind::ALL.into_iter().any(|kind| self.images(kind).has_failed_sync()) {
            return Ok(false);
        }
        let Some(dir) = self.context.host.find_dir(self.dir.display_path())? else {
            return Ok(false);
        };
        Ok(dir.is_same_dir(&self.dir).at(dir.display_path())?
            && self.images(ImageKind::Volume).is_still_in(&dir)?
            && self.has_own_identity_files()?)
    }

    /// Returns whether the pool's files `disk-id` and `generation`, which identify its disk, are
    /// still the files that the driver has opened or written. Returns false if somebody has
    /// replaced them, for example from a backup.
    ///
    /// A missing `disk-id` is accepted. The driver writes that file again when it next opens the
    /// pool.
    fn has_own_identity_files(&self) -> Result<bool, Status> {
        let expected = self.identity.generation.lock().clone();
        let found = Generation::read(&self.dir)?;
        let is_own_generation = match (expected, found) {
            (Some(expected), Some(found)) => {
                expected.disk == found.disk
                    && expected.file.is_same(found.file)
                    && expected.number <= found.number
            }
            (None, None) => true,
            _ => false,
        };
        let disk_id = read_disk_id(&self.dir)?;
        let is_own_disk_id = disk_id.is_none() || disk_id.as_deref() == self.identity.disk_id();
        Ok(is_own_generation && is_own_disk_id)
    }

    fn disk_changed_error(&self) -> Status {
        Status::unavailable(format!(
            "pool {}: its disk has just failed, changed or been unmounted",
            self.name
        ))
    }
}
