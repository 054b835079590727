//! Keeps the state of all images of a pool in memory, so that no call has to read all images.
//!
//! Each call refreshes the images that it changes. The pool's thread regularly refreshes the
//! attached volumes, and the files that operators add or remove. The index is the source of the
//! node's disk record, of the space accounting, and of the metrics.
//!
//! An image in the index is in one of these conditions:
//!
//! - **Announced:** a call is creating the image, and its files may not exist yet.
//! - **Complete:** both files are readable, and the image file has its full size.
//! - **Missing:** the image was complete or attached, but somebody has removed or damaged its
//!   files.
//! - **Incomplete:** the image file exists, but has never been seen complete.
//!
//! A volume also has an [`AttachState`], which `devices.rs` explains.
//!
//! # Safety rules
//!
//! - A missing image stays in the index until it is deleted, restored, or found in another pool, or
//!   until the operator runs `confirm-disk`. The driver therefore does not report it as deleted.
//! - The lock on the state is never held during I/O, because other pools on the same filesystem
//!   read this index. A disk that hangs must not block those pools.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use tonic::Status;

use crate::disk_check::records::{DiskRecord, ImageStates};
use crate::images::metadata::ImageMetadata;
use crate::images::{ImageDir, ImageEntry, ImageKind, ImageState};
use crate::loop_device::Attachment;
use crate::space::LedgerAccount;
use crate::space::needs::{CopyOnWrite, Footprint};

/// Two changes to a directory within this time may get the same modification time.
const TIME_STEP: Duration = Duration::from_secs(2);

/// The in-memory list of all volumes and snapshots of one pool, with the state of each image.
pub(crate) struct ImageIndex {
    images: [ImageDir; 2],
    copy_on_write: CopyOnWrite,
    /// The contents of the index. This lock is never held during I/O, so that a disk that hangs
    /// blocks no other pool.
    state: Mutex<IndexState>,
    /// Keeps an older read from overwriting a newer read.
    reading: Mutex<()>,
}

/// Whether a volume is attached to a loop device, so that a pod may write to it.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum AttachState {
    #[default]
    Idle,
    /// A call is about to attach the volume to a loop device.
    Attaching,
    Attached(Attachment),
    /// The image file was moved or replaced while the volume was attached, so the file may lack the
    /// pod's last writes.
    Unconfirmed,
}

/// The kind of process that has made the last write to an image file.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum LastWriter {
    DriverOrPod,
    /// Another process, such as a backup tool, has written to the existing image file.
    Other,
    /// Another process, such as a backup tool, has created a new file in place of the image file.
    OtherInNewFile,
}

/// A guard that lists an image in the index as "being created" until the guard is dropped.
pub(super) struct Announcement<'a> {
    index: &'a ImageIndex,
    key: ImageKey,
}

type ImageKey = (ImageKind, String);

/// The mutable contents of an [`ImageIndex`].
#[derive(Default)]
struct IndexState {
    images: BTreeMap<ImageKey, IndexedImage>,
    /// The images that are being created. The value is true if the image's CSI ID has no disk ID.
    announced: BTreeMap<ImageKey, bool>,
    /// The modification time of each directory when it was last listed.
    listed: [Option<SystemTime>; 2],
    /// A counter that increases with every change to the index.
    version: u64,
    /// Counts the changes that make earlier copies of the pool outdated.
    changes: u64,
    /// Whether an attached image has changed since the last [`ImageIndex::update`].
    has_writes: bool,
}

/// The current files and the history of one image in the index.
#[derive(Default)]
struct IndexedImage {
    /// The result of the last read of the image's files, or `None` if the image file does not
    /// exist.
    entry: Option<ImageEntry>,
    /// The size and modification time when the image was last complete.
    last_complete: Option<(u64, i64)>,
    /// The modification time after the last write of the driver or a pod.
    own_write: Option<(i64, i64)>,
    /// Whether another process has replaced the image file since the last write by the driver or a
    /// pod.
    is_new_file: bool,
    used: AttachState,
    /// The loop device of an image file that was moved or replaced.
    previous: Option<Attachment>,
    /// False while somebody may still be writing the files.
    is_settled: bool,
}

impl ImageIndex {
    pub(super) fn new(images: [ImageDir; 2], copy_on_write: CopyOnWrite) -> Self {
        Self { images, copy_on_write, state: Mutex::default(), reading: Mutex::default() }
    }

    pub(super) fn images(&self, kind: ImageKind) -> &ImageDir {
        &self.images[kind as usize]
    }

    /// Returns a counter that increases whenever the index changes.
    pub(crate) fn version(&self) -> u64 {
        self.state.lock().version
    }

    /// Also true for a missing image.
    pub(crate) fn has(&self, kind: ImageKind, name: &str) -> bool {
        self.read(kind, name, |_| ()).is_some()
    }

    /// The last state of an image that somebody has removed or damaged.
    pub(crate) fn missing(&self, kind: ImageKind, name: &str) -> Option<ImageState> {
        self.read(kind, name, |image| image.is_missing().then(|| image.state()))?
    }

    pub(super) fn last_size(&self, kind: ImageKind, name: &str) -> Option<u64> {
        Some(self.read(kind, name, |image| image.last_complete)??.0)
    }

    /// Returns which kind of process has made the last write to an image.
    pub(super) fn last_writer(&self, kind: ImageKind, name: &str) -> LastWriter {
        self.read(kind, name, IndexedImage::last_writer).unwrap_or(LastWriter::Other)
    }

    /// Records that the last known write to a volume came from the driver, and not from a backup
    /// tool.
    pub(super) fn mark_own_write(&self, volume: &str) {
        let key = (ImageKind::Volume, volume.to_owned());
        self.state.lock().images.entry(key).and_modify(IndexedImage::mark_own_write);
    }

    /// Attributes the last write of each image to the driver or a pod, when the pool is opened.
    ///
    /// The exceptions are images that the disk record lists as missing, and images that have
    /// changed although the record lists them as idle.
    pub(super) fn assume_own_writes(&self, record: Option<&DiskRecord>) {
        for ((kind, name), image) in &mut self.state.lock().images {
            let key = kind.key(name);
            let recorded = record.and_then(|record| record.images.as_ref()?.get(&key));
            let modified = image.entry.as_ref().map(|entry| entry.modified.0);
            let has_changed =
                matches!(recorded, Some(ImageState::Idle(_, time)) if Some(*time) != modified);
            image.is_new_file = record.is_some_and(|record| record.missing.contains_key(&key));
            if !image.is_new_file && !has_changed {
                image.mark_own_write();
            }
        }
    }

    /// Returns whether the pool has at least one thin volume with a filesystem.
    pub(super) fn has_thin_filesystem(&self) -> bool {
        let state = self.state.lock();
        let volumes = state.images.iter().filter(|((kind, _), _)| *kind == ImageKind::Volume);
        volumes
            .filter_map(|(_, image)| image.metadata())
            .any(|metadata| metadata.thin && metadata.fs.is_some())
    }

    /// Returns whether the pool may have an image whose CSI ID contains no disk ID.
    pub(crate) fn has_plain_ids(&self) -> bool {
        self.state.lock().has_plain_ids()
    }

    /// Returns the size and allocation of an image, or `None` if the image file does not exist.
    pub(super) fn footprint(&self, kind: ImageKind, name: &str) -> Option<Footprint> {
        self.read(kind, name, |image| Some(self.footprint_of(kind, image.entry.as_ref()?)))?
    }

    /// Calls a function, which must not block, for each image file.
    pub(super) fn map<T>(
        &self,
        function: impl Fn(ImageKind, &ImageEntry, Footprint) -> T,
    ) -> Vec<T> {
        let state = self.state.lock();
        let files =
            state.images.iter().filter_map(|(key, image)| Some((key.0, image.entry.as_ref()?)));
        files.map(|(kind, entry)| function(kind, entry, self.footprint_of(kind, entry))).collect()
    }

    /// Adds the idle images of a record, before the directories are first read.
    pub(super) fn expect(&self, record: &DiskRecord, is_expected: impl Fn(&str) -> bool) {
        for (key, recorded) in record.all_images().filter(|(key, _)| is_expected(key)) {
            if let (Some((kind, name)), ImageState::Idle(size, time)) =
                (ImageKind::parse_record_key(key), *recorded)
            {
                let image =
                    IndexedImage { last_complete: Some((size, time)), ..IndexedImage::default() };
                self.state.lock().images.insert((kind, name.to_owned()), image);
            }
        }
    }

    /// Writes the images into a record. Returns the number of changes so far.
    pub(super) fn describe(&self, record: &mut DiskRecord) -> u64 {
        let state = self.state.lock();
        let mut present = ImageStates::new();
        record.missing.clear();
        for ((kind, name), image) in &state.images {
            let states = if image.is_missing() { &mut record.missing } else { &mut present };
            states.insert(kind.key(name), image.state());
        }
        // A power cut can still undo these images.
        present.extend(
            state.announced.keys().map(|(kind, name)| (kind.key(name), ImageState::Incomplete)),
        );
        record.has_images = !present.is_empty() || !record.missing.is_empty();
        record.has_plain_ids = state.has_plain_ids();
        record.images = Some(present);
        state.changes
    }

    /// Reads the files of one image, and updates the image in the index.
    pub(crate) fn refresh(&self, kind: ImageKind, name: &str) {
        let _reading = self.reading.lock();
        let entry = match self.images(kind).entry(name) {
            // The last known size and time are better than none.
            Err(_) if self.has(kind, name) => return,
            Err(_) => self.images(kind).entry_or_damaged(name),
            Ok(entry) => entry,
        };
        let mut state = self.state.lock();
        let key = (kind, name.to_owned());
        let is_being_created = state.announced.contains_key(&key);
        let image = state.images.entry(key.clone()).or_default();
        let has_changed = image.apply(name, entry);
        if is_being_created
            || matches!(image.used, AttachState::Attaching | AttachState::Attached(_))
        {
            image.mark_own_write();
        }
        let is_attached = matches!(image.used, AttachState::Attached(_));
        if image.entry.is_none() && !image.is_missing() {
            state.images.remove(&key);
        }
        state.version += u64::from(has_changed);
        state.has_writes |= has_changed && is_attached;
    }

    pub(super) fn forget(&self, kind: ImageKind, name: &str) {
        let _reading = self.reading.lock();
        self.state.lock().images.remove(&(kind, name.to_owned()));
        self.count_change();
    }

    /// Records that the pool's images have changed, so that the next commit advances the disk's
    /// generation.
    pub(super) fn count_change(&self) {
        let mut state = self.state.lock();
        state.changes += 1;
        state.version += 1;
    }

    /// Refreshes all images that may have changed without a CSI call. Returns whether a pod has
    /// written to a volume since the last update.
    ///
    /// For an idle pool, the function reads only the modification times of two directories.
    pub(super) fn update(&self) -> Result<bool, Status> {
        let mut due = BTreeSet::new();
        for kind in ImageKind::ALL {
            due.extend(self.changed_files(kind)?);
        }
        let mut attached = Vec::new();
        for (key, image) in &self.state.lock().images {
            if let AttachState::Attached(attachment) = image.used {
                attached.push((key.1.clone(), attachment));
            } else if image.entry.is_some() && !(image.is_settled && image.is_complete()) {
                due.insert(key.clone());
            }
        }
        for (kind, name) in due {
            self.refresh(kind, &name);
        }
        for (name, attachment) in attached {
            // The last write comes before the end of the attachment.
            let has_ended = !attachment.is_current();
            self.refresh(ImageKind::Volume, &name);
            let mut state = self.state.lock();
            let key = (ImageKind::Volume, name);
            if has_ended
                && state
                    .images
                    .get(&key)
                    .is_some_and(|image| image.used == AttachState::Attached(attachment))
            {
                state.set_used(key, AttachState::Idle);
            }
        }
        Ok(std::mem::take(&mut self.state.lock().has_writes))
    }

    pub(super) fn used(&self, volume: &str) -> AttachState {
        self.read(ImageKind::Volume, volume, |image| image.used).unwrap_or_default()
    }

    pub(super) fn set_used(&self, volume: &str, used: AttachState) {
        if self.used(volume) != used {
            self.state.lock().set_used((ImageKind::Volume, volume.to_owned()), used);
        }
    }

    pub(super) fn previous(&self, volume: &str) -> Option<Attachment> {
        self.read(ImageKind::Volume, volume, |image| image.previous)?
    }

    pub(super) fn set_previous(&self, volume: &str, previous: Option<Attachment>) {
        let key = (ImageKind::Volume, volume.to_owned());
        self.state.lock().images.entry(key).and_modify(|image| image.previous = previous);
    }

    /// Returns whether at least one volume of the pool is attached to a loop device.
    pub(super) fn has_attached(&self) -> bool {
        self.state
            .lock()
            .images
            .values()
            .any(|image| matches!(image.used, AttachState::Attached(_)))
    }

    /// Lists an image as "being created", so that the next commit adds the image to the disk record
    /// before its files exist. The listing ends when the returned guard is dropped.
    pub(super) fn announce(
        &self,
        kind: ImageKind,
        name: &str,
        has_plain_id: bool,
    ) -> Announcement<'_> {
        let mut state = self.state.lock();
        let key = (kind, name.to_owned());
        state.announced.insert(key.clone(), has_plain_id);
        state.version += 1;
        Announcement { index: self, key }
    }

    fn read<T>(
        &self,
        kind: ImageKind,
        name: &str,
        read: impl FnOnce(&IndexedImage) -> T,
    ) -> Option<T> {
        self.state.lock().images.get(&(kind, name.to_owned())).map(read)
    }

    /// Returns the images whose file was added, removed or replaced since the index last read it.
    fn changed_files(&self, kind: ImageKind) -> Result<Vec<ImageKey>, Status> {
        let modified = self.images(kind).modified()?;
        if self.state.lock().listed[kind as usize] == Some(modified) {
            return Ok(Vec::new());
        }
        let is_final = !modified.elapsed().is_ok_and(|age| age < TIME_STEP);
        let mut found = self.images(kind).names()?;
        let mut state = self.state.lock();
        state.listed[kind as usize] = is_final.then_some(modified);
        let mut changed = Vec::new();
        for (key, image) in state.images.iter().filter(|(key, _)| key.0 == kind) {
            if found.remove(&key.1) != image.entry.as_ref().map(|entry| entry.inode) {
                changed.push(key.clone());
            }
        }
        changed.extend(found.into_keys().map(|name| (kind, name)));
        Ok(changed)
    }

    fn footprint_of(&self, kind: ImageKind, entry: &ImageEntry) -> Footprint {
        let metadata = entry.metadata.as_ref();
        // Two families with the same hash count as one, which only raises the needs.
        let mut family = DefaultHasher::new();
        metadata.map_or(&*entry.name, |metadata| metadata.family(&entry.name)).hash(&mut family);
        let copy_on_write = match self.copy_on_write {
            CopyOnWrite::WhileShared if metadata.is_some_and(ImageMetadata::has_unknown_family) => {
                CopyOnWrite::Always
            }
            of_pool => of_pool,
        };
        Footprint {
            family: family.finish(),
            copy_on_write,
            is_thick: kind == ImageKind::Volume && metadata.is_some_and(|metadata| !metadata.thin),
            size: entry.size,
            allocated: entry.allocated,
        }
    }
}

impl LedgerAccount for ImageIndex {
    fn footprints(&self) -> Vec<Footprint> {
        self.map(|_, _, footprint| footprint)
    }
}

impl IndexState {
    fn set_used(&mut self, key: ImageKey, used: AttachState) {
        let image = self.images.entry(key).or_default();
        self.changes += u64::from(image.used == AttachState::Idle || used == AttachState::Idle);
        self.version += 1;
        image.used = used;
    }

    /// Returns whether any image may have a CSI ID without a disk ID. An image without readable
    /// metadata may have such an ID.
    fn has_plain_ids(&self) -> bool {
        let is_plain =
            |image: &IndexedImage| image.metadata().is_none_or(|metadata| metadata.disk.is_none());
        self.announced.values().any(|is_plain| *is_plain) || self.images.values().any(is_plain)
    }
}

impl IndexedImage {
    /// Returns whether the files have changed.
    fn apply(&mut self, name: &str, entry: Option<ImageEntry>) -> bool {
        let inode = |entry: &Option<ImageEntry>| entry.as_ref().map(|entry| entry.inode);
        if let AttachState::Attached(attachment) = self.used
            && inode(&entry) != inode(&self.entry)
        {
            tracing::warn!(
                volume = name,
                "image moved or replaced while in use; its pod still writes to the old file"
            );
            self.used = AttachState::Unconfirmed;
            self.previous = Some(attachment);
        }
        self.is_new_file |= self.last_complete.is_some() && inode(&entry) != inode(&self.entry);
        self.is_settled = self.entry == entry;
        self.entry = entry;
        if self.is_complete() {
            self.last_complete = self.entry.as_ref().map(|entry| (entry.size, entry.modified.0));
        }
        !self.is_settled
    }

    /// Records that the last known write to the image came from the driver or a pod.
    fn mark_own_write(&mut self) {
        self.own_write = self.entry.as_ref().map(|entry| entry.modified);
        self.is_new_file = false;
    }

    fn last_writer(&self) -> LastWriter {
        if self.own_write == self.entry.as_ref().map(|entry| entry.modified) {
            LastWriter::DriverOrPod
        } else if self.is_new_file {
            LastWriter::OtherInNewFile
        } else {
            LastWriter::Other
        }
    }

    fn metadata(&self) -> Option<&ImageMetadata> {
        self.entry.as_ref()?.metadata.as_ref()
    }

    /// Returns whether both files of the image are readable, and the image file has its full size.
    fn is_complete(&self) -> bool {
        let size = self.entry.as_ref().map(|entry| entry.size);
        let last_size = self.last_complete.map(|(size, _)| size);
        self.metadata().is_some_and(|metadata| metadata.min_size.or(last_size) <= size)
    }

    /// Returns whether the image was once complete or attached, but is now removed or damaged.
    fn is_missing(&self) -> bool {
        !self.is_complete() && self.state() != ImageState::Incomplete
    }

    /// Returns the state of the image for the disk record. For a missing image, this is its last
    /// known state.
    fn state(&self) -> ImageState {
        match (self.used, self.last_complete) {
            (AttachState::Attaching | AttachState::Attached(_), _) => ImageState::Attached,
            (AttachState::Unconfirmed, _) => ImageState::Unconfirmed,
            (AttachState::Idle, Some((size, time))) => ImageState::Idle(size, time),
            (AttachState::Idle, None) => ImageState::Incomplete,
        }
    }
}

impl Drop for Announcement<'_> {
    fn drop(&mut self) {
        let mut state = self.index.state.lock();
        state.announced.remove(&self.key);
        state.version += 1;
    }
}
