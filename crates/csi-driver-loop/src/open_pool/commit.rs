//! Keeps the generation on the disk and the record on the node in step with the images.
//!
//! The disk is written first, so after a crash it may be ahead of the record but is never behind it.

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

/// While pods write, the generation advances this often. That bounds the age of a block-level copy
/// that passes for the disk.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(60);

/// The ID and generation of an open pool.
pub(crate) struct DiskIdentity {
    /// Empty while a full or read-only disk cannot get an ID.
    disk_id: OnceLock<String>,
    /// The ID that the disk had before its file `disk-id` was lost.
    known_id: Option<String>,
    /// What was last written, for calls that must not wait for a write. None without the file.
    generation: Mutex<Option<Generation>>,
    is_tentative: AtomicBool,
    is_closed: AtomicBool,
    /// Held while the disk and the record are written.
    written: Mutex<LastCommit>,
}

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

    pub(crate) fn disk_id(&self) -> Option<&str> {
        self.disk_id.get().map(String::as_str)
    }

    /// Whether the pool has never had an image, and may hide a disk that has the node's volumes.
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

    /// False if the disk was unmounted, another disk is in its place, a backup was unpacked over it,
    /// or a sync has failed. The pool's thread then has to decide again.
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

    pub(crate) fn check_still_valid(&self) -> Result<(), Status> {
        if self.is_still_valid()? { Ok(()) } else { Err(self.gone()) }
    }

    /// Records the images as the index has them. A change counts as done only after this.
    pub(crate) fn commit(&self) -> Result<(), Status> {
        self.write(&mut self.identity.written.lock(), false)
    }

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

    /// Ends all changes to the record. Calls that are still running fail with UNAVAILABLE.
    pub(crate) fn close(&self) {
        let mut written = self.identity.written.lock();
        if self.identity.is_closed.swap(true, Ordering::SeqCst) {
            return;
        }
        self.space.leave(&self.pool, needed(&self.index.footprints()));
        // The disk was unmounted under a pod, but can still be written.
        if self.index.has_attached()
            && (written.is_outdated || self.index.update().unwrap_or(false))
            && self.has_own_files().unwrap_or(false)
        {
            self.advance(&mut written);
            self.save(&mut written.record);
        }
    }

    /// A failure is retried with the next poll.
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
