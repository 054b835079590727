//! Commits changes of a pool's images to the generation on the disk and to the node's disk record.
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
use crate::space::LedgerAccount;
use crate::space::needs::total_need;

/// How often the disk's generation advances while pods write to its volumes.
///
/// The driver can mistake a block-level copy for the disk only if the copy is younger than this.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(60);

/// The disk ID and the generation of an open pool, and the disk record that was last committed.
pub(crate) struct DiskIdentity {
    /// The ID in the pool's `disk-id` file. The cell stays empty while that file cannot be written
    /// because the disk is full or read-only.
    disk_id: OnceLock<String>,
    /// The disk ID that was found when the pool was opened. The driver writes this ID again if the
    /// `disk-id` file is lost.
    observed_disk_id: Option<String>,
    /// The content of the pool's generation file, or `None` if there is no such file. The value has
    /// its own lock, so that calls can read it without waiting for a commit.
    generation: Mutex<Option<Generation>>,
    is_tentative: AtomicBool,
    is_closed: AtomicBool,
    /// The state of the last commit. This lock is held while the disk and the record are written.
    last_commit: Mutex<LastCommit>,
}

/// The disk record that was last committed, and the counters that show when a new commit is needed.
struct LastCommit {
    record: DiskRecord,
    /// The version of the image index at the last commit, or `None` before the first commit.
    index_version: Option<u64>,
    /// The number of changes in the image index at the last commit.
    change_count: u64,
    /// The time at which the disk's generation last advanced.
    advanced_at: Instant,
    /// Whether a pod has written to a volume since the disk's generation last advanced.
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

    /// Returns the ID of the pool's disk, or `None` while a full or read-only disk cannot get an
    /// ID.
    pub(crate) fn disk_id(&self) -> Option<&str> {
        self.disk_id.get().map(String::as_str)
    }

    /// Returns whether the pool has never had an image, and its directory may only be the mount
    /// point of a disk that is not mounted yet. That disk could have the node's volumes.
    pub(crate) fn is_tentative(&self) -> bool {
        self.is_tentative.load(Ordering::SeqCst)
    }
}

impl OpenPool {
    /// Returns whether this pool uses the given recorded disk.
    pub(crate) fn uses_disk(&self, disk: &KnownDisk) -> bool {
        if is_disk_id(&disk.id) {
            self.identity.disk_id() == Some(&disk.id)
        } else {
            disk.record.dir == self.dir.display_path()
        }
    }

    /// Returns whether the pool is still open, and its directory still has the same, working disk.
    ///
    /// The result is false if the disk was unmounted or replaced, if a backup was unpacked over the
    /// pool, or if a sync has failed. The pool's thread then has to check the disk again.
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

    /// Fails with UNAVAILABLE if the pool is closed, or if its disk has failed or changed.
    pub(crate) fn check_still_valid(&self) -> Result<(), Status> {
        if self.is_still_valid()? { Ok(()) } else { Err(self.disk_changed_error()) }
    }

    /// Writes the current state of the images to the disk's generation and the node's disk record.
    /// A change to an image counts as done only after this function succeeds.
    pub(crate) fn commit(&self) -> Result<(), Status> {
        self.commit_locked(&mut self.identity.last_commit.lock(), false)
    }

    /// Commits the state of the images, and also advances the generation once a minute while pods
    /// write. `has_writes` says whether a pod has written since the last call.
    pub(super) fn checkpoint(&self, has_writes: bool) -> Result<(), Status> {
        let mut last_commit = self.identity.last_commit.lock();
        // If no volume is attached now, the release of the last volume has recorded these writes.
        last_commit.has_new_writes =
            (last_commit.has_new_writes || has_writes) && self.index.has_attached();
        let is_due =
            last_commit.has_new_writes && last_commit.advanced_at.elapsed() > CHECKPOINT_INTERVAL;
        self.commit_locked(&mut last_commit, is_due)
    }

    /// Makes the first commit of a newly opened pool, which records its directory as the current
    /// disk. If the directory is a copy, the copy's source counts as outdated from now on.
    ///
    /// The function also removes older records of this directory that are no longer needed.
    pub(super) fn adopt_disk(&self, observed: &DiskObservation) -> Result<(), Status> {
        match read_disk_id(&self.dir)? {
            Some(id) => _ = self.identity.disk_id.set(id),
            None => self.write_disk_id(),
        }
        let had_attached_volumes = observed.disk_record().is_some_and(|record| {
            record.all_images().any(|(_, state)| *state == ImageState::Attached)
        });
        let must_advance = observed.is_confirmed || !observed.is_original() || had_attached_volumes;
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

    /// Closes the pool, so that its disk record no longer changes. Calls that are still running
    /// fail with UNAVAILABLE.
    pub(crate) fn close(&self) {
        let mut last_commit = self.identity.last_commit.lock();
        let was_closed = self.identity.is_closed.swap(true, Ordering::SeqCst);
        if was_closed {
            return;
        }
        self.space.set_closed_pool_need(&self.name, total_need(&self.index.footprints()));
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

    /// Writes the pool's `disk-id` file, with the disk's earlier ID or a new ID. After a failure,
    /// the next poll of the pool tries again.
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

    /// Commits the state of the images while the caller holds the commit lock.
    ///
    /// The generation advances if the images have changed, or if `must_advance` is true.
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

    /// Writes the next generation number to the disk.
    ///
    /// A failure is only logged, so a full or read-only disk keeps its generation. The image states
    /// in the disk record can still reveal an old copy.
    fn advance_generation(&self, last_commit: &mut LastCommit) {
        let Some(disk) = self.identity.disk_id().map(str::to_owned) else { return };
        let number_on_disk =
            self.identity.generation.lock().as_ref().map_or(0, |generation| generation.number);
        let number = number_on_disk.max(last_commit.record.generation) + 1;
        let is_tentative = self.identity.is_tentative();
        let mut next = Generation { disk, number, is_tentative, ..Generation::default() };
        match next.write(&self.dir) {
            Ok(()) => *self.identity.generation.lock() = Some(next),
            Err(error) => {
                tracing::debug!(pool = self.name, %error, "cannot advance the generation");
            }
        }
        last_commit.advanced_at = Instant::now();
        last_commit.has_new_writes = false;
    }

    /// Copies the disk's current generation into a disk record, and stores the record on the node.
    fn save_record(&self, record: &mut DiskRecord) {
        let generation = self.identity.generation.lock().clone();
        record.generation = generation.as_ref().map_or(0, |generation| generation.number);
        record.generation_file = generation.map(|generation| generation.file);
        self.context.records.write(self.identity.disk_id(), record.clone());
    }

    /// Returns whether the pool's path still leads to the directory and files that the driver has
    /// opened, and no sync of the pool has failed.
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

    /// Returns whether the files `generation` and `disk-id` still belong to this open pool, and
    /// have not been replaced, for example from a backup.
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
