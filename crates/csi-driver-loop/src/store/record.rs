//! Keeps the generation on the disk and the note on the node in step with the images.
//!
//! The disk is written first, so after a crash it may be ahead of the note but is never behind it.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use csi_node::At;
use parking_lot::Mutex;
use tonic::Status;

use super::Store;
use crate::disk::evidence::{Evidence, open_dir};
use crate::disk::generation::{DISK_ID, Generation, read_disk_id};
use crate::disk::notes::{Note, Noted, Stamps};
use crate::disk::verdict::is_superseded;
use crate::id::{is_disk, new_disk};
use crate::images::{ImageKind, Stamp};
use crate::space::Account;
use crate::space::needs::needed;
use crate::system::replace_file;

/// While pods write, the generation advances this often. That bounds the age of a block-level copy
/// that passes for the disk.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct Record {
    /// Empty while a full or read-only disk cannot get an ID.
    disk_id: OnceLock<String>,
    /// The ID that the disk had before its file `disk-id` was lost.
    known_id: Option<String>,
    /// What was last written, for calls that must not wait for a write. None without the file.
    generation: Mutex<Option<Generation>>,
    is_tentative: AtomicBool,
    is_closed: AtomicBool,
    /// Held while the disk and the note are written.
    written: Mutex<Written>,
}

struct Written {
    note: Note,
    /// Of the index. None if the note has to be written in any case.
    version: Option<u64>,
    time: Instant,
    /// Whether a pod has written since.
    is_outdated: bool,
}

impl Record {
    pub(super) fn new(note: Note, evidence: &Evidence, is_tentative: bool) -> Self {
        let is_tentative = evidence.generation.as_ref().map_or(is_tentative, |it| it.is_tentative);
        let written = Written { note, version: None, time: Instant::now(), is_outdated: false };
        Self {
            disk_id: OnceLock::new(),
            known_id: evidence.disk.clone(),
            generation: Mutex::new(evidence.generation.clone()),
            is_tentative: AtomicBool::new(is_tentative && !evidence.is_confirmed),
            is_closed: AtomicBool::new(false),
            written: Mutex::new(written),
        }
    }

    pub(crate) fn disk_id(&self) -> Option<&str> {
        self.disk_id.get().map(String::as_str)
    }

    pub(crate) fn generation(&self) -> u64 {
        self.generation.lock().as_ref().map_or(0, |it| it.number)
    }

    /// Whether the pool has never had an image, and may hide a disk that has the node's volumes.
    pub(crate) fn is_tentative(&self) -> bool {
        self.is_tentative.load(Ordering::SeqCst)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::SeqCst)
    }
}

impl Store {
    /// Whether this is the disk of a note.
    pub(crate) fn is_noted(&self, (disk, note): &Noted) -> bool {
        match is_disk(disk) {
            true => self.record.disk_id() == Some(disk),
            false => note.dir == self.dir.shown(),
        }
    }

    /// False if the disk was unmounted, another disk is in its place, a backup was unpacked over it,
    /// or a sync has failed. The pool's thread then has to decide again.
    pub(crate) fn is_there(&self) -> Result<bool, Status> {
        if self.record.is_closed() {
            return Ok(false);
        }
        // A read can overlap with our own write.
        Ok(self.is_unchanged()? || {
            let _writing = self.record.written.lock();
            self.is_unchanged()?
        })
    }

    pub(crate) fn check_there(&self) -> Result<(), Status> {
        if self.is_there()? { Ok(()) } else { Err(self.gone()) }
    }

    /// Records the images as the index has them. A change counts as done only after this.
    pub(super) fn commit(&self) -> Result<(), Status> {
        self.write(&mut self.record.written.lock(), false)
    }

    pub(super) fn checkpoint(&self, has_writes: bool) -> Result<(), Status> {
        let mut written = self.record.written.lock();
        // The release of the last volume may have recorded these writes meanwhile.
        written.is_outdated = (written.is_outdated || has_writes) && self.index.has_attached();
        let is_due = written.is_outdated && written.time.elapsed() > CHECKPOINT_INTERVAL;
        self.write(&mut written, is_due)
    }

    /// Makes this directory the disk. From now on, every other copy of the disk is stale.
    pub(super) fn take_over(&self) -> Result<(), Status> {
        match read_disk_id(&self.dir)? {
            Some(id) => _ = self.record.disk_id.set(id),
            None => self.write_disk_id(),
        }
        let mut written = self.record.written.lock();
        self.write(&mut written, true)?;
        let is_earlier = |it: &Noted| it.1.dir == written.note.dir && !self.is_noted(it);
        let is_earlier = |it: &Noted| is_earlier(it) || (!is_disk(&it.0) && self.is_noted(it));
        for old in self.setup.notes.all().iter().filter(|it| is_earlier(it)) {
            if self.record.disk_id().is_some()
                && is_superseded(old, &written.note, self.space.is_kubelets)
            {
                self.setup.notes.retire(&old.0, &old.1);
            }
        }
        Ok(())
    }

    /// Ends all changes to the note. Calls that are still running fail with UNAVAILABLE.
    pub(crate) fn close(&self) {
        let mut written = self.record.written.lock();
        if self.record.is_closed.swap(true, Ordering::SeqCst) {
            return;
        }
        self.space.leave(&self.pool, needed(&self.index.footprints()));
        if self.is_renamed().unwrap_or(false) {
            written.note.was_renamed = true;
            self.save(&written.note);
        }
        // The disk was unmounted under a pod, but can still be written.
        if self.index.has_attached()
            && (written.is_outdated || self.index.update().is_ok_and(|it| it.has_writes))
            && self.has_own_files().unwrap_or(false)
        {
            self.advance(&mut written);
            self.save(&written.note);
        }
    }

    /// A failure is retried with the next look at the pool.
    pub(super) fn write_disk_id(&self) {
        let known = self.record.disk_id.get().or(self.record.known_id.as_ref());
        let id = known.cloned().unwrap_or_else(|| new_disk(&self.pool));
        match replace_file(&self.dir.join(DISK_ID), format!("{id}\n").as_bytes()) {
            Ok(()) if self.record.disk_id.set(id).is_ok() => {
                self.record.written.lock().version = None;
            }
            Ok(()) => {}
            Err(error) => tracing::debug!(pool = self.pool, %error, "cannot give the disk an ID"),
        }
    }

    fn write(&self, written: &mut Written, must_advance: bool) -> Result<(), Status> {
        if self.record.is_closed() || !self.is_unchanged()? {
            return Err(self.gone());
        }
        let notes = &self.setup.notes;
        let is_lost =
            self.needs_note(&written.note) && !notes.is_saved(self.record.disk_id(), &self.pool);
        let (must_write, version) = (must_advance || is_lost, self.index.version());
        if !must_write && written.version == Some(version) {
            return Ok(());
        }
        let (stamps, has_plain_ids) = self.index.stamps();
        let is_first = written.version.replace(version).is_none();
        let old = written.note.images.take();
        let is_same = old.as_ref() == Some(&stamps);
        let has_changed = old.as_ref().is_none_or(|old| complete(old).ne(complete(&stamps)));
        if complete(&stamps).next().is_some() {
            self.record.is_tentative.store(false, Ordering::SeqCst);
        }
        (written.note.has_images, written.note.has_plain_ids) = (!stamps.is_empty(), has_plain_ids);
        written.note.images = Some(stamps);
        if must_advance || has_changed || is_first {
            self.advance(written);
        } else if is_same && !must_write {
            return Ok(());
        }
        self.save(&written.note);
        Ok(())
    }

    /// A full or read-only disk keeps its generation. The stamps in the note still show an old copy.
    fn advance(&self, written: &mut Written) {
        let Some(disk) = self.record.disk_id().map(str::to_owned) else { return };
        let number = self.record.generation().max(written.note.generation) + 1;
        let is_tentative = self.record.is_tentative();
        let mut next = Generation { disk, number, is_tentative, ..Generation::default() };
        match next.write(&self.dir) {
            Ok(()) => *self.record.generation.lock() = Some(next),
            Err(error) => {
                tracing::debug!(pool = self.pool, %error, "cannot advance the generation");
            }
        }
        let current = self.record.generation.lock().clone();
        written.note.generation = current.as_ref().map_or(0, |it| it.number);
        written.note.birth = current.map(|it| it.birth);
        (written.time, written.is_outdated) = (Instant::now(), false);
    }

    fn save(&self, note: &Note) {
        self.setup.notes.write(self.record.disk_id(), note.clone(), self.needs_note(note));
    }

    /// The kubelet's own disk cannot be late or missing.
    fn needs_note(&self, note: &Note) -> bool {
        note.has_images || !self.space.is_kubelets
    }

    fn is_unchanged(&self) -> Result<bool, Status> {
        if ImageKind::ALL.into_iter().any(|kind| self.images(kind).has_failed_sync()) {
            return Ok(false);
        }
        let host = &self.setup.host;
        let Some(dir) = open_dir(host, self.dir.shown())? else { return Ok(false) };
        Ok(dir.is_same_dir(&self.dir).at(dir.shown())?
            && self.images(ImageKind::Volume).is_in(&dir)?
            && self.has_own_files()?)
    }

    /// Whether the images still exist, and their directory has got another name on the same mount.
    fn is_renamed(&self) -> Result<bool, Status> {
        let (host, [volumes, snapshots]) =
            (&self.setup.host, ImageKind::ALL.map(|it| self.images(it)));
        Ok(!(volumes.is_empty()? && snapshots.is_empty()?)
            && host.place(self.dir.shown())?.mount.id == self.mount_id
            && !open_dir(host, self.dir.shown())?.map_or(Ok(false), |dir| volumes.is_in(&dir))?)
    }

    /// A lost file `disk-id` is written again.
    fn has_own_files(&self) -> Result<bool, Status> {
        let own = self.record.generation.lock().clone();
        let is_own_generation = match (own, Generation::read(&self.dir)?) {
            (Some(own), Some(found)) => {
                own.birth.is_same(found.birth) && own.number <= found.number
            }
            (own, found) => own.is_none() && found.is_none(),
        };
        let disk = read_disk_id(&self.dir)?;
        Ok(is_own_generation && (disk.is_none() || disk.as_deref() == self.record.disk_id()))
    }

    fn gone(&self) -> Status {
        Status::unavailable(format!(
            "pool {}: its disk has just failed, changed or been unmounted",
            self.pool
        ))
    }
}

fn complete(stamps: &Stamps) -> impl Iterator<Item = (&String, &Stamp)> {
    stamps.iter().filter(|(_, stamp)| **stamp != Stamp::Incomplete)
}
