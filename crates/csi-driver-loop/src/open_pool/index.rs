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
use crate::images::{FileTime, ImageDir, ImageEntry, ImageKind, ImageState, SizeAndTime};
use crate::loop_device::Attachment;
use crate::space::LedgerAccount;
use crate::space::needs::{CopyOnWrite, Footprint};

/// The coarsest resolution of modification times that the driver expects from a filesystem. Two
/// changes to a directory within this time may get the same modification time.
const MTIME_RESOLUTION: Duration = Duration::from_secs(2);

/// The in-memory list of all volumes and snapshots of one pool, with the state of each image.
pub(crate) struct ImageIndex {
    /// The directory of volumes and the directory of snapshots, in the order of [`ImageKind::ALL`].
    image_dirs: [ImageDir; 2],
    copy_on_write: CopyOnWrite,
    /// The contents of the index. This lock is never held during I/O, so that a disk that hangs
    /// blocks no other pool.
    state: Mutex<IndexState>,
    /// The lock that a thread holds while it reads an image's files into the index. Without this
    /// lock, an older result could overwrite a newer result.
    refresh_lock: Mutex<()>,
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
    /// Another process, such as `e2fsck` or a backup tool, has changed parts of the image file.
    Other,
    /// Another process, such as a backup tool, has replaced or truncated the image file, and so has
    /// to write all of its data again.
    OtherFromScratch,
}

/// A guard that lists an image in the index as "being created" until the guard is dropped.
pub(super) struct Announcement<'a> {
    index: &'a ImageIndex,
    key: ImageKey,
}

/// The kind and name that identify an image within a pool.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ImageKey {
    kind: ImageKind,
    name: String,
}

/// The mutable contents of an [`ImageIndex`].
#[derive(Default)]
struct IndexState {
    images: BTreeMap<ImageKey, IndexedImage>,
    /// The images that are being created. The value is true if the image's CSI ID has no disk ID.
    announced: BTreeMap<ImageKey, bool>,
    /// The modification times of the volume directory and the snapshot directory when each was last
    /// listed. `None` means that the directory must be listed again.
    listed_mtimes: [Option<SystemTime>; 2],
    /// A counter that increases with every change to the index.
    version: u64,
    /// The number of changes that make earlier copies of the disk outdated. A commit advances the
    /// disk's generation if this number has increased.
    change_count: u64,
    /// Whether an attached image has changed since the last [`ImageIndex::update`].
    has_writes: bool,
}

/// The current files and the history of one image in the index.
#[derive(Default)]
struct IndexedImage {
    /// The result of the last read of the image's files, or `None` if the image file does not
    /// exist.
    entry: Option<ImageEntry>,
    /// The size and modification time that the image had when it was last complete.
    last_complete: Option<SizeAndTime>,
    /// The modification time of the image file after the last write by the driver or a pod.
    own_write_time: Option<FileTime>,
    /// The number of bytes with written data that the image had when it was last released, or 0 if
    /// that number is unknown.
    released_data_bytes: u64,
    /// Whether another process has replaced or truncated the image file since the last write by the
    /// driver or a pod.
    is_rewritten: bool,
    attach_state: AttachState,
    /// The loop device of the volume's old image file, if that file was moved or replaced in use.
    replaced_file_attachment: Option<Attachment>,
    /// Whether the last two reads of the image's files had the same result. If they did not,
    /// another process may still be writing the files.
    is_stable: bool,
}

impl ImageKey {
    fn new(kind: ImageKind, name: &str) -> Self {
        Self { kind, name: name.to_owned() }
    }

    fn volume(name: &str) -> Self {
        Self::new(ImageKind::Volume, name)
    }

    fn to_record_key(&self) -> String {
        self.kind.record_key(&self.name)
    }
}

impl ImageIndex {
    pub(super) fn new(image_dirs: [ImageDir; 2], copy_on_write: CopyOnWrite) -> Self {
        Self { image_dirs, copy_on_write, state: Mutex::default(), refresh_lock: Mutex::default() }
    }

    pub(super) fn images(&self, kind: ImageKind) -> &ImageDir {
        &self.image_dirs[kind as usize]
    }

    /// Returns a counter that increases whenever the index changes.
    pub(crate) fn version(&self) -> u64 {
        self.state.lock().version
    }

    /// Returns whether the index lists an image, even if the image's files are missing.
    pub(crate) fn contains(&self, kind: ImageKind, name: &str) -> bool {
        self.state.lock().images.contains_key(&ImageKey::new(kind, name))
    }

    /// Returns the last known state of an image whose files somebody has removed or damaged.
    /// Returns `None` for any other image.
    pub(crate) fn missing_image_state(&self, kind: ImageKind, name: &str) -> Option<ImageState> {
        self.with_image(kind, name, |image| image.is_missing().then(|| image.state())).flatten()
    }

    /// Returns the size that an image had when it was last complete.
    pub(super) fn last_complete_size(&self, kind: ImageKind, name: &str) -> Option<u64> {
        let last_complete = self.with_image(kind, name, |image| image.last_complete).flatten()?;
        Some(last_complete.size)
    }

    /// Returns which kind of process has made the last write to an image.
    pub(super) fn last_writer(&self, kind: ImageKind, name: &str) -> LastWriter {
        self.with_image(kind, name, IndexedImage::last_writer).unwrap_or(LastWriter::Other)
    }

    /// Records that the last known write to a volume came from the driver, and not from a backup
    /// tool.
    pub(super) fn mark_own_write(&self, volume: &str) {
        if let Some(image) = self.state.lock().images.get_mut(&ImageKey::volume(volume)) {
            image.mark_own_write();
        }
    }

    /// Records how many bytes with written data the image of a volume has at its release.
    pub(super) fn set_released_data_bytes(&self, volume: &str, bytes: u64) {
        if let Some(image) = self.state.lock().images.get_mut(&ImageKey::volume(volume)) {
            image.released_data_bytes = bytes;
        }
    }

    /// Marks an image as rewritten if it has fewer bytes with written data than at its last
    /// release, which shows that another process has truncated the file.
    pub(super) fn detect_truncation(&self, kind: ImageKind, name: &str, data_bytes: u64) {
        let mut state = self.state.lock();
        if let Some(image) = state.images.get_mut(&ImageKey::new(kind, name))
            && data_bytes < image.released_data_bytes
        {
            image.is_rewritten = true;
            state.version += 1;
        }
    }

    /// Attributes the last write of each image to the driver or a pod, when the pool is opened.
    ///
    /// The exceptions are images that the disk record lists as missing or rewritten, and images
    /// that have changed although the record lists them as idle.
    pub(super) fn assume_own_writes(&self, record: Option<&DiskRecord>) {
        for (key, image) in &mut self.state.lock().images {
            let record_key = key.to_record_key();
            let recorded = record.and_then(|record| record.images.as_ref()?.get(&record_key));
            let modified = image.entry.as_ref().map(|entry| entry.modified.seconds);
            let has_changed =
                matches!(recorded, Some(ImageState::Idle(_, time)) if Some(*time) != modified);
            image.is_rewritten = record.is_some_and(|record| {
                record.missing.contains_key(&record_key) || record.rewritten.contains(&record_key)
            });
            if !image.is_rewritten && !has_changed {
                image.mark_own_write();
            }
        }
    }

    /// Returns whether the pool has at least one thin volume with a filesystem.
    pub(super) fn has_thin_filesystem(&self) -> bool {
        self.state.lock().images.iter().any(|(key, image)| {
            key.kind == ImageKind::Volume
                && image.metadata().is_some_and(|metadata| metadata.thin && metadata.fs.is_some())
        })
    }

    /// Returns whether the pool may have an image whose CSI ID contains no disk ID.
    pub(crate) fn has_plain_ids(&self) -> bool {
        self.state.lock().has_plain_ids()
    }

    /// Returns the size and allocation of an image, or `None` if the image file does not exist.
    pub(super) fn footprint(&self, kind: ImageKind, name: &str) -> Option<Footprint> {
        let footprint = |image: &IndexedImage| {
            image.entry.as_ref().map(|entry| self.footprint_of_entry(kind, entry))
        };
        self.with_image(kind, name, footprint).flatten()
    }

    /// Calls a function for each image whose file exists, and returns the results.
    ///
    /// The function must not block, because it runs while the index is locked.
    pub(super) fn map_images<T>(
        &self,
        function: impl Fn(ImageKind, &ImageEntry, Footprint) -> T,
    ) -> Vec<T> {
        let mut results = Vec::new();
        for (key, image) in &self.state.lock().images {
            if let Some(entry) = &image.entry {
                results.push(function(key.kind, entry, self.footprint_of_entry(key.kind, entry)));
            }
        }
        results
    }

    /// Adds the idle images of a disk record to the index, so that an image counts as missing if
    /// its files are gone. Call this before the first [`update`](Self::update).
    ///
    /// `is_expected` receives the record key of each image, and selects the images to add.
    pub(super) fn add_recorded_images(
        &self,
        record: &DiskRecord,
        is_expected: impl Fn(&str) -> bool,
    ) {
        for (record_key, recorded) in record.all_images() {
            if is_expected(record_key)
                && let Some((kind, name)) = ImageKind::parse_record_key(record_key)
                && let ImageState::Idle(size, modified) = *recorded
            {
                let last_complete = Some(SizeAndTime { size, modified });
                let image = IndexedImage { last_complete, ..IndexedImage::default() };
                self.state.lock().images.insert(ImageKey::new(kind, name), image);
            }
        }
    }

    /// Copies the state of all images into a disk record. Returns the total number of changes so
    /// far that require a new generation.
    pub(super) fn copy_into_record(&self, record: &mut DiskRecord) -> u64 {
        let state = self.state.lock();
        let mut present = ImageStates::new();
        record.missing.clear();
        record.rewritten.clear();
        for (key, image) in &state.images {
            let states = if image.is_missing() { &mut record.missing } else { &mut present };
            states.insert(key.to_record_key(), image.state());
            if image.is_rewritten && image.attach_state == AttachState::Idle {
                record.rewritten.insert(key.to_record_key());
            }
        }
        // An image that is being created counts as incomplete, because a power cut can still undo
        // it.
        for key in state.announced.keys() {
            present.insert(key.to_record_key(), ImageState::Incomplete);
        }
        record.has_images = !present.is_empty() || !record.missing.is_empty();
        record.has_plain_ids = state.has_plain_ids();
        record.images = Some(present);
        state.change_count
    }

    /// Reads the files of one image, and updates the image in the index.
    pub(crate) fn refresh(&self, kind: ImageKind, name: &str) {
        let _refreshing = self.refresh_lock.lock();
        let entry = match self.images(kind).entry(name) {
            // After a read error, the index keeps the last known size and time.
            Err(_) if self.contains(kind, name) => return,
            Err(_) => self.images(kind).entry_or_placeholder(name),
            Ok(entry) => entry,
        };
        let mut state = self.state.lock();
        let key = ImageKey::new(kind, name);
        let is_being_created = state.announced.contains_key(&key);
        let image = state.images.entry(key.clone()).or_default();
        let has_changed = image.set_entry(name, entry);
        let is_attached = matches!(image.attach_state, AttachState::Attached(_));
        if is_being_created || is_attached || image.attach_state == AttachState::Attaching {
            image.mark_own_write();
        }
        if image.entry.is_none() && !image.is_missing() {
            state.images.remove(&key);
        }
        if has_changed {
            state.version += 1;
            state.has_writes |= is_attached;
        }
    }

    /// Removes an image from the index, so that it does not count as missing.
    pub(super) fn remove(&self, kind: ImageKind, name: &str) {
        let _refreshing = self.refresh_lock.lock();
        self.state.lock().images.remove(&ImageKey::new(kind, name));
        self.count_change();
    }

    /// Records that the pool's images have changed, so that the next commit advances the disk's
    /// generation.
    pub(super) fn count_change(&self) {
        let mut state = self.state.lock();
        state.change_count += 1;
        state.version += 1;
    }

    /// Refreshes all images that may have changed without a CSI call. Returns whether a pod has
    /// written to a volume since the last update.
    ///
    /// For an idle pool, the function reads only the modification times of two directories.
    pub(super) fn update(&self) -> Result<bool, Status> {
        let mut to_refresh = BTreeSet::new();
        for kind in ImageKind::ALL {
            to_refresh.extend(self.changed_files(kind)?);
        }
        let mut attached_volumes = Vec::new();
        for (key, image) in &self.state.lock().images {
            if let AttachState::Attached(attachment) = image.attach_state {
                attached_volumes.push((key.name.clone(), attachment));
            } else if image.entry.is_some() && !(image.is_stable && image.is_complete()) {
                to_refresh.insert(key.clone());
            }
        }
        for key in to_refresh {
            self.refresh(key.kind, &key.name);
        }
        for (name, attachment) in attached_volumes {
            self.refresh_attached_volume(&name, attachment);
        }
        Ok(std::mem::take(&mut self.state.lock().has_writes))
    }

    /// Returns whether a volume is attached. A volume that is not in the index counts as idle.
    pub(super) fn attach_state(&self, volume: &str) -> AttachState {
        self.with_image(ImageKind::Volume, volume, |image| image.attach_state).unwrap_or_default()
    }

    pub(super) fn set_attach_state(&self, volume: &str, attach_state: AttachState) {
        if self.attach_state(volume) != attach_state {
            self.state.lock().set_attach_state(ImageKey::volume(volume), attach_state);
        }
    }

    /// Returns the loop device that a volume had when its image file was moved or replaced. The
    /// device may have been detached since.
    pub(super) fn replaced_file_attachment(&self, volume: &str) -> Option<Attachment> {
        self.with_image(ImageKind::Volume, volume, |image| image.replaced_file_attachment).flatten()
    }

    pub(super) fn set_replaced_file_attachment(
        &self,
        volume: &str,
        attachment: Option<Attachment>,
    ) {
        if let Some(image) = self.state.lock().images.get_mut(&ImageKey::volume(volume)) {
            image.replaced_file_attachment = attachment;
        }
    }

    /// Returns whether at least one volume of the pool is attached to a loop device.
    pub(super) fn has_attached(&self) -> bool {
        let state = self.state.lock();
        state.images.values().any(|image| matches!(image.attach_state, AttachState::Attached(_)))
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
        let key = ImageKey::new(kind, name);
        state.announced.insert(key.clone(), has_plain_id);
        state.version += 1;
        Announcement { index: self, key }
    }

    /// Calls a function with an image while the index is locked. Returns `None` if the image is not
    /// in the index.
    fn with_image<T>(
        &self,
        kind: ImageKind,
        name: &str,
        function: impl FnOnce(&IndexedImage) -> T,
    ) -> Option<T> {
        self.state.lock().images.get(&ImageKey::new(kind, name)).map(function)
    }

    /// Refreshes an attached volume, and marks it as idle if the kernel has detached its device.
    fn refresh_attached_volume(&self, name: &str, attachment: Attachment) {
        // The device is checked before the file, so that the refresh includes the last write of a
        // volume that becomes idle.
        let is_detached = !attachment.is_current();
        self.refresh(ImageKind::Volume, name);
        let mut state = self.state.lock();
        let key = ImageKey::volume(name);
        if is_detached
            && let Some(image) = state.images.get(&key)
            && image.attach_state == AttachState::Attached(attachment)
        {
            state.set_attach_state(key, AttachState::Idle);
        }
    }

    /// Returns the images whose file was added, removed or replaced since the index last read it.
    fn changed_files(&self, kind: ImageKind) -> Result<Vec<ImageKey>, Status> {
        let modified = self.images(kind).modified()?;
        if self.state.lock().listed_mtimes[kind as usize] == Some(modified) {
            return Ok(Vec::new());
        }
        // After a recent change, another change could leave the modification time as it is.
        let is_recent = modified.elapsed().is_ok_and(|age| age < MTIME_RESOLUTION);
        let mut inodes = self.images(kind).inodes_by_name()?;
        let mut state = self.state.lock();
        state.listed_mtimes[kind as usize] = if is_recent { None } else { Some(modified) };
        let mut changed = Vec::new();
        for (key, image) in state.images.iter().filter(|(key, _)| key.kind == kind) {
            if inodes.remove(&key.name) != image.inode() {
                changed.push(key.clone());
            }
        }
        // The remaining files are not in the index yet.
        changed.extend(inodes.into_keys().map(|name| ImageKey { kind, name }));
        Ok(changed)
    }

    /// Returns the properties of an image that determine how much more disk space it may need.
    fn footprint_of_entry(&self, kind: ImageKind, entry: &ImageEntry) -> Footprint {
        let metadata = entry.metadata.as_ref();
        let family_name = metadata.map_or(&*entry.name, |metadata| metadata.family(&entry.name));
        // Two families with the same hash count as one family, which only increases their needs.
        let mut family_hasher = DefaultHasher::new();
        family_name.hash(&mut family_hasher);
        let copy_on_write = match self.copy_on_write {
            CopyOnWrite::WhileShared if metadata.is_some_and(ImageMetadata::has_unknown_family) => {
                CopyOnWrite::Always
            }
            pool_default => pool_default,
        };
        Footprint {
            family: family_hasher.finish(),
            copy_on_write,
            is_thick: kind == ImageKind::Volume && metadata.is_some_and(|metadata| !metadata.thin),
            size: entry.size,
            allocated: entry.allocated,
        }
    }
}

impl LedgerAccount for ImageIndex {
    fn footprints(&self) -> Vec<Footprint> {
        self.map_images(|_, _, footprint| footprint)
    }
}

impl IndexState {
    /// Sets the attach state of a volume. A change from or to `Idle` requires a new generation.
    fn set_attach_state(&mut self, key: ImageKey, attach_state: AttachState) {
        let image = self.images.entry(key).or_default();
        if image.attach_state == AttachState::Idle || attach_state == AttachState::Idle {
            self.change_count += 1;
        }
        self.version += 1;
        image.attach_state = attach_state;
    }

    /// Returns whether any image may have a CSI ID without a disk ID. An image without readable
    /// metadata may have such an ID.
    fn has_plain_ids(&self) -> bool {
        let may_have_plain_id =
            |image: &IndexedImage| image.metadata().is_none_or(|metadata| metadata.disk.is_none());
        self.announced.values().any(|has_plain_id| *has_plain_id)
            || self.images.values().any(may_have_plain_id)
    }
}

impl IndexedImage {
    /// Stores the result of reading the image's files. Returns whether the files have changed.
    ///
    /// If the file of an attached volume was moved or replaced, the volume becomes `Unconfirmed`.
    fn set_entry(&mut self, name: &str, entry: Option<ImageEntry>) -> bool {
        let is_other_file = entry.as_ref().map(|entry| entry.inode) != self.inode();
        if is_other_file && let AttachState::Attached(attachment) = self.attach_state {
            tracing::warn!(
                volume = name,
                "image moved or replaced while in use; its pod still writes to the old file"
            );
            self.attach_state = AttachState::Unconfirmed;
            self.replaced_file_attachment = Some(attachment);
        }
        if is_other_file && self.last_complete.is_some() {
            self.is_rewritten = true;
        }
        self.is_stable = self.entry == entry;
        self.entry = entry;
        if self.is_complete()
            && let Some(entry) = &self.entry
        {
            self.last_complete =
                Some(SizeAndTime { size: entry.size, modified: entry.modified.seconds });
        }
        !self.is_stable
    }

    /// Records that the last known write to the image came from the driver or a pod.
    fn mark_own_write(&mut self) {
        self.own_write_time = self.entry.as_ref().map(|entry| entry.modified);
        self.is_rewritten = false;
    }

    fn last_writer(&self) -> LastWriter {
        if self.own_write_time == self.entry.as_ref().map(|entry| entry.modified) {
            LastWriter::DriverOrPod
        } else if self.is_rewritten {
            LastWriter::OtherFromScratch
        } else {
            LastWriter::Other
        }
    }

    fn inode(&self) -> Option<u64> {
        self.entry.as_ref().map(|entry| entry.inode)
    }

    fn metadata(&self) -> Option<&ImageMetadata> {
        self.entry.as_ref()?.metadata.as_ref()
    }

    /// Returns whether both files of the image are readable, and the image file has its full size.
    fn is_complete(&self) -> bool {
        let Some(entry) = &self.entry else { return false };
        let Some(metadata) = &entry.metadata else { return false };
        let last_size = self.last_complete.map(|last_complete| last_complete.size);
        metadata.min_size.or(last_size).is_none_or(|min_size| min_size <= entry.size)
    }

    /// Returns whether the image was once complete or attached, but is now removed or damaged.
    fn is_missing(&self) -> bool {
        !self.is_complete() && self.state() != ImageState::Incomplete
    }

    /// Returns the state of the image for the disk record. For a missing image, this is its last
    /// known state.
    fn state(&self) -> ImageState {
        match (self.attach_state, self.last_complete) {
            (AttachState::Attaching | AttachState::Attached(_), _) => ImageState::Attached,
            (AttachState::Unconfirmed, _) => ImageState::Unconfirmed,
            (AttachState::Idle, Some(last)) => ImageState::Idle(last.size, last.modified),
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
