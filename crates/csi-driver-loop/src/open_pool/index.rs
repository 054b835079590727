//! Keeps the state of all images of a pool in memory, in the *index*, so that no call has to read
//! all images.
//!
//! A *disk record* is the description of a disk that the node saves next to the driver's socket,
//! including the list of the disk's images. To *refresh* an image is to read its files again.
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
//! - **Incomplete:** the image file exists, but has never been seen complete, or its creation may
//!   not have reached the disk.
//!
//! A volume also has an [`AttachState`], which `devices.rs` explains.
//!
//! # Safety rules
//!
//! - A missing image stays in the index until it is deleted, restored, or found in another pool, or
//!   until the operator runs `confirm-disk`. The driver therefore does not report it as deleted.
//! - The lock on the state is never held during I/O, because other pools read this index. A disk
//!   that hangs must not block those pools.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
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
    /// The in-memory list of the pool's images. This lock is never held during I/O, so that a disk
    /// that hangs blocks no other pool.
    state: Arc<Mutex<IndexState>>,
    /// The lock that a thread holds while it reads an image's files and updates the in-memory list
    /// of images. Without this lock, an older result could overwrite a newer result.
    refresh_lock: Mutex<()>,
}

/// Whether a volume is attached to a loop device, so that a pod may write to it.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum AttachState {
    #[default]
    Idle,
    /// A NodeStageVolume call is about to attach the volume to a loop device.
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

/// A guard that marks an image as "being created" in the pool's in-memory list of images. Dropping
/// the guard removes the mark.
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

/// The in-memory part of an [`ImageIndex`]: the images of one pool, and counters for their changes.
#[derive(Default)]
struct IndexState {
    copy_on_write: CopyOnWrite,
    images: BTreeMap<ImageKey, IndexedImage>,
    /// The images that are being created. The value is true if the image's CSI ID has no disk ID.
    announced: BTreeMap<ImageKey, bool>,
    /// The modification times of the volume directory and the snapshot directory when each was last
    /// listed. `None` means that the directory must be listed again.
    listed_mtimes: [Option<SystemTime>; 2],
    /// A counter that increases with every change to the in-memory list of images.
    version: u64,
    /// How many times an image has been created, deleted, expanded, attached or detached. Each of
    /// these events makes earlier copies of the disk outdated, so the driver then also increments
    /// the change counter on the disk.
    change_count: u64,
    /// Whether the file of an attached volume has changed, for example through a pod's write, since
    /// [`ImageIndex::update`] last ran.
    has_writes: bool,
}

/// The information that the driver keeps in memory about one image: the current state of its files,
/// its last known size, and whether it is attached.
#[derive(Default)]
struct IndexedImage {
    /// The result of the last read of the image's files, or `None` if the image file does not
    /// exist.
    entry: Option<ImageEntry>,
    /// The size and modification time of the image when the driver last saw it intact, or `None` if
    /// the driver has never seen it intact. An intact image has readable metadata and its full
    /// size.
    last_complete: Option<SizeAndTime>,
    /// The modification time of the image file after the last write by the driver or a pod.
    own_write_time: Option<FileTime>,
    /// How many bytes of the image contained written data when the volume was last unstaged, or 0
    /// if that number is unknown. Less data later shows that another process has truncated the
    /// file.
    released_data_bytes: u64,
    /// Whether another process has replaced or truncated the image file since the last write by the
    /// driver or a pod.
    is_rewritten: bool,
    attach_state: AttachState,
    /// The loop device that was attached to the volume's image file when somebody moved or replaced
    /// that file. The value is `None` if that has not happened.
    replaced_file_attachment: Option<Attachment>,
    /// Whether the last two reads of the image's files had the same result. If they did not,
    /// another process may still be writing the files.
    is_stable: bool,
    /// Whether the image is new, and may exist only in the kernel's cache.
    is_unsynced: bool,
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
        let state = IndexState { copy_on_write, ..IndexState::default() };
        Self { image_dirs, state: Arc::new(Mutex::new(state)), refresh_lock: Mutex::default() }
    }

    pub(super) fn images(&self, kind: ImageKind) -> &ImageDir {
        &self.image_dirs[kind as usize]
    }

    /// Returns a counter that increases whenever the in-memory list of images changes.
    pub(crate) fn version(&self) -> u64 {
        self.state.lock().version
    }

    /// Returns whether the pool's in-memory list has an image with this kind and name, even if
    /// somebody has removed the image's files.
    pub(crate) fn contains(&self, kind: ImageKind, name: &str) -> bool {
        self.state.lock().images.contains_key(&ImageKey::new(kind, name))
    }

    /// Returns the names of the volumes or snapshots in the pool's in-memory list.
    pub(crate) fn names(&self, kind: ImageKind) -> Vec<String> {
        let state = self.state.lock();
        state.images.keys().filter(|key| key.kind == kind).map(|key| key.name.clone()).collect()
    }

    /// Returns the last known state of an image whose files somebody has removed or damaged.
    /// Returns `None` for any other image.
    pub(crate) fn missing_image_state(&self, kind: ImageKind, name: &str) -> Option<ImageState> {
        self.with_image(kind, name, |image| image.is_missing().then(|| image.state())).flatten()
    }

    /// Returns the size in bytes that an image had when the driver last saw it intact, or `None` if
    /// the driver has never seen it intact.
    pub(super) fn last_complete_size(&self, kind: ImageKind, name: &str) -> Option<u64> {
        let last_complete = self.with_image(kind, name, |image| image.last_complete).flatten()?;
        Some(last_complete.size)
    }

    /// Returns whether an image is new, and may exist only in the kernel's cache.
    pub(super) fn is_unsynced(&self, kind: ImageKind, name: &str) -> bool {
        self.with_image(kind, name, |image| image.is_unsynced).unwrap_or(false)
    }

    /// Records that the creation of an image has reached the disk.
    pub(super) fn mark_synced(&self, kind: ImageKind, name: &str) {
        if let Some(image) = self.state.lock().images.get_mut(&ImageKey::new(kind, name)) {
            image.is_unsynced = false;
        }
        self.count_change();
    }

    /// Syncs the directories of a newly opened pool, because a call may have ended before its sync.
    ///
    /// An error is ignored, because a disk that has turned read-only must still serve its data.
    /// The images that `record` lists as incomplete then count as unsynced.
    pub(super) fn sync_interrupted_calls(&self, record: Option<&DiskRecord>) {
        let has_failed = self.image_dirs.each_ref().map(|images| images.try_sync().is_err());
        for (key, image) in &mut self.state.lock().images {
            let recorded = || record?.image_state(&key.to_record_key());
            image.is_unsynced =
                has_failed[key.kind as usize] && recorded() == Some(ImageState::Incomplete);
        }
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

    /// Stores how many bytes of a volume's image contain written data at the time when the volume
    /// is unstaged. Less data later shows that another process has truncated the file.
    pub(super) fn set_released_data_bytes(&self, volume: &str, bytes: u64) {
        if let Some(image) = self.state.lock().images.get_mut(&ImageKey::volume(volume)) {
            image.released_data_bytes = bytes;
        }
    }

    /// Marks an image as truncated by another process if `data_bytes`, its current amount of
    /// written data, is less than when the volume was last unstaged.
    pub(super) fn detect_truncation(&self, kind: ImageKind, name: &str, data_bytes: u64) {
        let mut state = self.state.lock();
        if let Some(image) = state.images.get_mut(&ImageKey::new(kind, name))
            && data_bytes < image.released_data_bytes
        {
            image.is_rewritten = true;
            state.version += 1;
        }
    }

    /// Marks each image of a newly opened pool as last written by the driver or a pod, and not by a
    /// backup tool.
    ///
    /// `record` is the node's saved list of the disk's images. An image is not marked if that list
    /// shows it as removed or replaced by another process, or if the image has changed while it was
    /// not attached.
    pub(super) fn assume_own_writes(&self, record: Option<&DiskRecord>) {
        for (key, image) in &mut self.state.lock().images {
            let record_key = key.to_record_key();
            let recorded = record.and_then(|record| record.images.as_ref()?.get(&record_key));
            let modified = image.entry.as_ref().map(|entry| entry.modified.seconds);
            let has_changed =
                matches!(recorded, Some(ImageState::Idle(_, time)) if Some(*time) != modified);
            let was_replaced = match record.and_then(|record| record.missing.get(&record_key)) {
                // An image also counts as missing if only its metadata file is gone.
                Some(ImageState::Idle(_, time)) => Some(*time) != modified,
                Some(_) => true,
                None => false,
            };
            image.is_rewritten =
                was_replaced || record.is_some_and(|record| record.rewritten.contains(&record_key));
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
        let state = self.state.lock();
        let entry = state.images.get(&ImageKey::new(kind, name))?.entry.as_ref()?;
        Some(state.footprint_of_entry(kind, entry))
    }

    /// Calls `function` for each image whose file exists, and returns the results.
    ///
    /// `function` must not block, because it runs while the in-memory list of images is locked.
    pub(super) fn map_images<T>(
        &self,
        function: impl Fn(ImageKind, &ImageEntry, Footprint) -> T,
    ) -> Vec<T> {
        self.state.lock().map_images(function)
    }

    /// Returns the pool's images for the accounting of free space.
    pub(super) fn account(&self) -> Arc<dyn LedgerAccount> {
        self.state.clone()
    }

    /// Fills the in-memory list of images from `record`, the node's saved list of the disk's
    /// images. If the files of one of these images are gone, the driver then reports the image as
    /// missing instead of deleted.
    ///
    /// The function adds only images that were intact and not attached; `recover_devices` handles
    /// the attached volumes. `is_expected` receives a name such as `volumes/pvc-1`, and returns
    /// whether to add that image. Call this function before the first [`update`](Self::update).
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

    /// Copies the state of all images into `record`, the description of the disk that the node
    /// saves. Returns how many times an image has been created, deleted, expanded, attached or
    /// detached so far.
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

    /// Reads the files of one image again, and updates the image in the pool's in-memory list.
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
        let new_image = IndexedImage { is_unsynced: is_being_created, ..IndexedImage::default() };
        let image = state.images.entry(key.clone()).or_insert(new_image);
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

    /// Removes an image from the pool's in-memory list, so that the driver treats the image as
    /// deleted and does not report its files as missing.
    pub(super) fn remove(&self, kind: ImageKind, name: &str) {
        let _refreshing = self.refresh_lock.lock();
        self.state.lock().images.remove(&ImageKey::new(kind, name));
        self.count_change();
    }

    /// Counts one change to the pool's images, such as a creation or deletion. When the driver next
    /// saves the pool's state, it then increments the change counter on the disk.
    pub(super) fn count_change(&self) {
        let mut state = self.state.lock();
        state.change_count += 1;
        state.version += 1;
    }

    /// Rereads all images that may have changed without a CSI call. Returns whether a pod has
    /// written to a volume since this function last ran.
    ///
    /// If no volume is attached and no file has changed, the function reads only the modification
    /// times of two directories.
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

    /// Returns whether a volume is attached to a loop device. The result for an unknown volume is
    /// `Idle`, which means "not attached".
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

    /// Marks an image as "being created" until the returned guard is dropped. The node can then add
    /// the image to its saved list of the disk's images before the image's files exist.
    ///
    /// `has_plain_id` says whether the image's CSI ID lacks a disk ID, as in `node-1/pvc-1`.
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

    /// Calls `function` with one image while the in-memory list of images is locked. Returns `None`
    /// if the list has no image with this kind and name.
    fn with_image<T>(
        &self,
        kind: ImageKind,
        name: &str,
        function: impl FnOnce(&IndexedImage) -> T,
    ) -> Option<T> {
        self.state.lock().images.get(&ImageKey::new(kind, name)).map(function)
    }

    /// Rereads the files of an attached volume, and marks the volume as not attached if the kernel
    /// has detached its loop device.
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

    /// Returns the images whose `.img` file was added, removed or replaced since the driver last
    /// read that file.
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
}

impl LedgerAccount for Mutex<IndexState> {
    fn footprints(&self) -> Vec<Footprint> {
        self.lock().map_images(|_, _, footprint| footprint)
    }
}

impl IndexState {
    /// Returns the properties of an image that determine how much more disk space it may need.
    fn footprint_of_entry(&self, kind: ImageKind, entry: &ImageEntry) -> Footprint {
        let metadata = entry.metadata.as_ref();
        let family_name = metadata.map_or(&*entry.name, |metadata| metadata.family(&entry.name));
        // Two families with the same hash count as one family, which only increases their needs.
        let hasher = BuildHasherDefault::<DefaultHasher>::new();
        let copy_on_write = match self.copy_on_write {
            CopyOnWrite::WhileShared if metadata.is_some_and(ImageMetadata::has_unknown_family) => {
                CopyOnWrite::Always
            }
            pool_default => pool_default,
        };
        Footprint {
            image: hasher.hash_one((kind.dir_name(), &entry.name, entry.inode)),
            family: hasher.hash_one(family_name),
            copy_on_write,
            is_thick: kind == ImageKind::Volume && metadata.is_some_and(|metadata| !metadata.thin),
            size: entry.size,
            allocated: entry.allocated,
        }
    }

    /// Calls `function` for each image whose file exists, and returns the results.
    fn map_images<T>(&self, function: impl Fn(ImageKind, &ImageEntry, Footprint) -> T) -> Vec<T> {
        let mut results = Vec::new();
        for (key, image) in &self.images {
            if let Some(entry) = &image.entry {
                results.push(function(key.kind, entry, self.footprint_of_entry(key.kind, entry)));
            }
        }
        results
    }

    /// Stores whether a volume is attached to a loop device. A transition from or to `Idle` (not
    /// attached) counts as a change that makes earlier copies of the disk outdated.
    fn set_attach_state(&mut self, key: ImageKey, attach_state: AttachState) {
        let image = self.images.entry(key).or_default();
        if image.attach_state == AttachState::Idle || attach_state == AttachState::Idle {
            self.change_count += 1;
        }
        self.version += 1;
        image.attach_state = attach_state;
    }

    /// Returns whether any image may have a CSI ID without a disk ID, such as `node-1/pvc-1`. The
    /// result is also true if the metadata of an image cannot be read.
    fn has_plain_ids(&self) -> bool {
        let may_have_plain_id =
            |image: &IndexedImage| image.metadata().is_none_or(|metadata| metadata.disk.is_none());
        self.announced.values().any(|has_plain_id| *has_plain_id)
            || self.images.values().any(may_have_plain_id)
    }
}

impl IndexedImage {
    /// Stores the result of reading the image's files, which is `None` if the image file does not
    /// exist. Returns whether the files have changed since the previous read.
    ///
    /// If the file of an attached volume was moved or replaced, the volume gets the state
    /// `Unconfirmed`, which blocks its use.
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

    /// Returns whether the image's files are removed or damaged now, although the driver has
    /// earlier seen the image intact or attached.
    fn is_missing(&self) -> bool {
        !self.is_complete() && self.state() != ImageState::Incomplete
    }

    /// Returns the state that the node saves for this image in its list of the disk's images. If
    /// the image's files are removed or damaged, this is the last known state.
    fn state(&self) -> ImageState {
        match (self.attach_state, self.last_complete) {
            (AttachState::Attaching | AttachState::Attached(_), _) => ImageState::Attached,
            (AttachState::Unconfirmed, _) => ImageState::Unconfirmed,
            (AttachState::Idle, Some(last)) if !self.is_unsynced => {
                ImageState::Idle(last.size, last.modified)
            }
            (AttachState::Idle, _) => ImageState::Incomplete,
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
