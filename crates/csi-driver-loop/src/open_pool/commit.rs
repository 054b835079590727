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
use crate::space::needs::needed;

/// How often the disk's generation advances while pods write to its volumes.
///
/// The driver can mistake a block-level copy for the disk only if the copy is younger than this.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(60);

/// The disk ID and the generation of an open pool, and the disk record that was last committed.
pub(crate) struct DiskIdentity {
    /// The ID in the pool's `disk-id` file. The cell stays empty while that file cannot be written
    /// because the disk is full or read-only.
    disk_id: OnceLock<String>,
    /// The ID that the disk had before its file `disk-id` was lost.
    known_id: Option<String>,
    /// The content of the pool's generation file, or `None` if there is no such file. The value has
    /// its own lock, so that calls can read it without waiting for a commit.
    generation: Mutex<Option<Generation>>,
    is_tentative: AtomicBool,
    is_closed: AtomicBool,
    /// Held while the disk and the record are written.
    written: Mutex<LastCommit>,
}

/// The disk record that was last committed, and the counters that show when a new commit is needed.
struct LastCommit {
    record: DiskRecord,
    /// The version of the index, and its number of changes.
    version: Option<u64>,
    changes: u64,
    time: Instant,
    /// Whether a pod has written since.
    is_outdated: bool,
}

impl DiskIdentity {
    pub(super) fn new(node: &str, resolved: &ResolvedDir, observed: &DiskObservation) -> Self {
        let record = DiskRecord {
            node: node.to_owned(),
            pool: observed.pool.name.clone(),
            dir: observed.pool.dir.clone(),
            path_on_disk: resolved.location.path_on_disk.clone(),
            file_system: Some(resolved.location.file_system),
            mount_point: Some(resolved.mount.point.clone()),
            generation: observed.own_record().map_or(0, |own| own.generation),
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
        let written = LastCommit {
            record,
            version: None,
            changes: 0,
            time: Instant::now(),
            is_outdated: false,
        };
        Self {
            disk_id: OnceLock::new(),
            known_id: observed.disk.clone(),
            generation: Mutex::new(observed.generation.clone()),
            is_tentative: AtomicBool::new(is_tentative && !observed.is_confirmed),
            is_closed: AtomicBool::new(false),
            written: Mutex::new(written),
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
    /// Whether this is the disk of a record.
    pub(crate) fn has_record(&self, (disk, record): &KnownDisk) -> bool {
        match is_disk_id(disk) {
            true => self.identity.disk_id() == Some(disk),
            false => record.dir == self.dir.display_path(),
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
        // A read can overlap with our own write.
        Ok(self.is_unchanged()? || {
            let _writing = self.identity.written.lock();
            self.is_unchanged()?
        })
    }

    /// Fails with UNAVAILABLE if the pool is closed, or if its disk has failed or changed.
    pub(crate) fn check_still_valid(&self) -> Result<(), Status> {
        if self.is_still_valid()? { Ok(()) } else { Err(self.gone()) }
    }

    /// Writes the current state of the images to the disk's generation and the node's disk record.
    /// A change to an image counts as done only after this function succeeds.
    pub(crate) fn commit(&self) -> Result<(), Status> {
        self.write(&mut self.identity.written.lock(), false)
    }

    /// Commits the state of the images, and also advances the generation once a minute while pods
    /// write. `has_writes` says whether a pod has written since the last call.
    pub(super) fn checkpoint(&self, has_writes: bool) -> Result<(), Status> {
        let mut written = self.identity.written.lock();
        // The release of the last volume may have recorded these writes meanwhile.
        written.is_outdated = (written.is_outdated || has_writes) && self.index.has_attached();
        let is_due = written.is_outdated && written.time.elapsed() > CHECKPOINT_INTERVAL;
        self.write(&mut written, is_due)
    }

    /// Makes this directory the disk. If it is a copy, its source is stale from now on.
    pub(super) fn take_over(&self, observed: &DiskObservation) -> Result<(), Status> {
        match read_disk_id(&self.dir)? {
            Some(id) => _ = self.identity.disk_id.set(id),
            None => self.write_disk_id(),
        }
        let was_in_use =
            |own: &DiskRecord| own.all_images().any(|(_, state)| *state == ImageState::Attached);
        let has_changed = observed.is_confirmed
            || !observed.is_original()
            || observed.own_record().is_some_and(was_in_use);
        let mut written = self.identity.written.lock();
        self.write(&mut written, has_changed)?;
        let (Some(own_id), Some(location)) = (self.identity.disk_id(), &observed.location) else {
            return Ok(());
        };
        for (disk, old) in self.setup.records.all() {
            // A backup that is unpacked on a new disk replaces that disk's ID.
            let is_included = old.is_at(location)
                && old.images.is_some()
                && old.all_images().all(|(key, _)| written.record.state(key).is_some());
            if disk != own_id
                && old.dir == observed.pool.dir
                && (!is_disk_id(&disk) || !old.has_images || is_included)
            {
                self.setup.records.retire(&disk, &old);
            }
        }
        Ok(())
    }

    /// Closes the pool, so that its disk record no longer changes. Calls that are still running
    /// fail with UNAVAILABLE.
    pub(crate) fn close(&self) {
        let mut written = self.identity.written.lock();
        if self.identity.is_closed.swap(true, Ordering::SeqCst) {
            return;
        }
        self.space.leave(&self.pool, needed(&self.index.footprints()));
        // If the disk was unmounted while a pod uses it, the driver can still write to the disk. A
        // last generation then makes copies from before the pod's recent writes outdated.
        if self.index.has_attached()
            && (written.is_outdated || self.index.update().unwrap_or(false))
            && self.has_own_files().unwrap_or(false)
        {
            self.advance(&mut written);
            self.save(&mut written.record);
        }
    }

    /// Writes the pool's `disk-id` file, with the disk's earlier ID or a new ID. After a failure,
    /// the next poll of the pool tries again.
    pub(super) fn write_disk_id(&self) {
        let id = self.identity.known_id.clone().unwrap_or_else(|| new_disk_id(&self.pool));
        match write_disk_id(&self.dir, &id) {
            Ok(()) => {
                _ = self.identity.disk_id.set(id);
                if self.identity.generation.lock().is_none() {
                    self.index.count_change();
                }
            }
            Err(error) => tracing::debug!(pool = self.pool, %error, "cannot give the disk an ID"),
        }
    }

    fn write(&self, written: &mut LastCommit, must_advance: bool) -> Result<(), Status> {
        if self.identity.is_closed.load(Ordering::SeqCst) || !self.is_unchanged()? {
            return Err(self.gone());
        }
        let is_saved = self.setup.records.is_saved(self.identity.disk_id(), &self.pool);
        let version = self.index.version();
        if written.version.replace(version) == Some(version) && is_saved && !must_advance {
            return Ok(());
        }
        let old = written.record.clone();
        let changes = self.index.describe(&mut written.record);
        let has_image =
            written.record.all_images().any(|(_, state)| *state != ImageState::Incomplete);
        // With its first image, the pool stops being tentative.
        let was_tentative = has_image && self.identity.is_tentative.swap(false, Ordering::SeqCst);
        if must_advance || was_tentative || changes != written.changes {
            written.changes = changes;
            self.advance(written);
        } else if is_saved && old == written.record {
            return Ok(());
        }
        self.save(&mut written.record);
        Ok(())
    }

    /// A full or read-only disk keeps its generation. The states in the record still show an old copy.
    fn advance(&self, written: &mut LastCommit) {
        let Some(disk) = self.identity.disk_id().map(str::to_owned) else { return };
        let current = self.identity.generation.lock().as_ref().map_or(0, |found| found.number);
        let number = current.max(written.record.generation) + 1;
        let is_tentative = self.identity.is_tentative();
        let mut next = Generation { disk, number, is_tentative, ..Generation::default() };
        match next.write(&self.dir) {
            Ok(()) => *self.identity.generation.lock() = Some(next),
            Err(error) => {
                tracing::debug!(pool = self.pool, %error, "cannot advance the generation");
            }
        }
        (written.time, written.is_outdated) = (Instant::now(), false);
    }

    fn save(&self, record: &mut DiskRecord) {
        let current = self.identity.generation.lock().clone();
        record.generation = current.as_ref().map_or(0, |found| found.number);
        record.generation_file = current.map(|found| found.file);
        self.setup.records.write(self.identity.disk_id(), record.clone());
    }

    fn is_unchanged(&self) -> Result<bool, Status> {
        if ImageKind::ALL.into_iter().any(|kind| self.images(kind).has_failed_sync()) {
            return Ok(false);
        }
        let Some(dir) = self.setup.host.find_dir(self.dir.display_path())? else {
            return Ok(false);
        };
        Ok(dir.is_same_dir(&self.dir).at(dir.display_path())?
            && self.images(ImageKind::Volume).is_in(&dir)?
            && self.has_own_files()?)
    }

    /// A lost file `disk-id` is written again when the pool is next opened.
    fn has_own_files(&self) -> Result<bool, Status> {
        let own = self.identity.generation.lock().clone();
        let is_own_generation = match (own, Generation::read(&self.dir)?) {
            (Some(own), Some(found)) => {
                own.disk == found.disk && own.file.is_same(found.file) && own.number <= found.number
            }
            (own, found) => own.is_none() && found.is_none(),
        };
        let disk = read_disk_id(&self.dir)?;
        Ok(is_own_generation && (disk.is_none() || disk.as_deref() == self.identity.disk_id()))
    }

    fn gone(&self) -> Status {
        Status::unavailable(format!(
            "pool {}: its disk has just failed, changed or been unmounted",
            self.pool
        ))
    }
}
