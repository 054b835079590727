//! Reads and writes the image files and metadata files in one directory of a pool.
//!
//! Each volume and each snapshot consists of two files. This module knows nothing about disk
//! records, free space or loop devices. `open_pool` adds those.
//!
//! | file | meaning |
//! |---|---|
//! | `pvc-1.img` and `pvc-1.json` | an image and its metadata file |
//! | `.pvc-1.img.new` and `.pvc-1.json.new` | temporary files that are still being written |
//! | `.pvc-1.img.deleted` | a temporary name for an image that is being deleted |
//!
//! # Crash safety
//!
//! - **Creation** writes and syncs both temporary files. It then renames the image file, and
//!   renames the metadata file last. A file named `pvc-1.img` is therefore never half created.
//! - **Deletion** renames the image file, removes the metadata file, syncs the directory, and then
//!   removes the image file.
//! - After a crash, [`ImageDir::recover`] finishes each operation whose image file was already
//!   renamed, and removes all other temporary files.
//!
//! Apart from finishing a deletion, the driver removes only temporary files without a request. Any
//! other file may be a user's data, even if one of the two files of an image is missing.

pub(crate) mod btrfs;
pub(crate) mod metadata;
pub(crate) mod writers;
pub(crate) mod xfs;

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, Metadata, Permissions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, DirEntryExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use csi_node::At;
use rustix::fs::{CWD, FallocateFlags, RenameFlags, fallocate, renameat_with};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use tonic::Status;

use self::metadata::ImageMetadata;
use crate::filesystem::FsType;
use crate::host_mounts::{HostMounts, PinnedPath};
use crate::image_id::{ImageId, is_valid_image_name};
use crate::os_util::{is_absent, is_present};

/// The number of bytes that each image size is a multiple of. A loop device would ignore an
/// incomplete last sector.
pub(crate) const SIZE_UNIT: u64 = 4096;

/// The size of the smallest volume, in bytes.
pub(crate) const MIN_SIZE: u64 = 1 << 20;

/// A longer metadata file is damaged.
const MAX_METADATA: u64 = 64 << 10;

/// How much is allocated at once on a disk that is nearly full.
const PIECE: u64 = 8 << 20;

pub(crate) const VOLUMES_DIR: &str = "volumes";
pub(crate) const SNAPSHOTS_DIR: &str = "snapshots";

/// Whether an image is a volume or a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ImageKind {
    Volume,
    Snapshot,
}

/// An open directory of images: either `volumes` or `snapshots` in a pool.
pub(crate) struct ImageDir {
    pub(crate) dir: PinnedPath,
    kind: ImageKind,
    host: Arc<HostMounts>,
    /// The name of the node, which is the first part of each image's CSI ID.
    node: String,
    has_failed_sync: AtomicBool,
}

/// A volume or snapshot whose image file and metadata file are both readable.
pub(crate) struct Image {
    /// The CSI ID of the image, which is unique in the cluster. [`ImageId`] describes the format.
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) path: PinnedPath,
    /// The size of the image in bytes, rounded up to a multiple of [`SIZE_UNIT`].
    pub(crate) size: u64,
    /// Bytes that take no space on the disk.
    pub(crate) holes: u64,
    /// The modification time of the image file, in seconds since 1970.
    pub(crate) modified: i64,
    pub(crate) metadata: ImageMetadata,
}

/// The size, inode and metadata of an image file. Unlike [`Image`], an entry can also describe a
/// damaged image.
#[derive(Default, PartialEq)]
pub(crate) struct ImageEntry {
    pub(crate) name: String,
    pub(crate) inode: u64,
    pub(crate) size: u64,
    /// The number of bytes that the image uses on the disk, including blocks that it shares with
    /// other images.
    pub(crate) allocated: u64,
    /// The number of bytes that the image's metadata file uses on the disk.
    pub(crate) metadata_bytes: u64,
    /// Seconds and nanoseconds since 1970.
    pub(crate) modified: (i64, i64),
    /// The content of the image's metadata file, or `None` if that file is missing or damaged.
    pub(crate) metadata: Option<ImageMetadata>,
}

/// The state of an image in a disk record. The driver compares a copy of the image with this state
/// to decide whether the copy is up to date.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ImageState {
    /// The image is not attached. The values are its size in bytes, and its modification time in
    /// whole seconds, which is the precision that `tar` keeps.
    Idle(u64, i64),
    /// The volume is attached, so a pod may write to it at any time.
    Attached,
    /// The image file was moved or replaced while the volume was attached, so the file may lack the
    /// pod's last writes.
    #[serde(rename = "elsewhere")]
    Unconfirmed,
    /// The image is being created, or is damaged.
    Incomplete,
}

impl ImageState {
    /// Returns whether a copy of an image in this state may lack the last writes of a pod.
    pub(crate) fn may_lack_writes(self) -> bool {
        matches!(self, Self::Attached | Self::Unconfirmed)
    }
}

impl ImageKind {
    pub(crate) const ALL: [Self; 2] = [Self::Volume, Self::Snapshot];

    pub(crate) fn dir(self) -> &'static str {
        match self {
            Self::Volume => VOLUMES_DIR,
            Self::Snapshot => SNAPSHOTS_DIR,
        }
    }

    /// The name of an image in records and messages, such as `volumes/pvc-1`.
    pub(crate) fn key(self, name: &str) -> String {
        format!("{}/{name}", self.dir())
    }

    /// Splits a key such as `volumes/pvc-1` into the kind and the name of the image.
    pub(crate) fn parse_record_key(key: &str) -> Option<(Self, &str)> {
        let (dir, name) = key.split_once('/')?;
        Some((Self::ALL.into_iter().find(|kind| kind.dir() == dir)?, name))
    }
}

impl ImageDir {
    /// Opens the `volumes` or `snapshots` directory of a pool. Returns `None` if that directory
    /// does not exist.
    pub(crate) fn open(
        host: &Arc<HostMounts>,
        pool: &PinnedPath,
        kind: ImageKind,
        node: &str,
    ) -> Result<Option<Self>, Status> {
        let path = host.follow(pool.join(kind.dir()));
        let dir = match File::open(path.join(".")) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            dir => PinnedPath::new(dir.at(path.display_path())?, path.display_path()),
        };
        let (host, node) = (Arc::clone(host), node.to_owned());
        Ok(Some(Self { dir, kind, host, node, has_failed_sync: AtomicBool::new(false) }))
    }

    /// Creates the directory in a pool if necessary, and opens it.
    pub(crate) fn prepare(
        host: &Arc<HostMounts>,
        pool: &PinnedPath,
        kind: ImageKind,
        node: &str,
    ) -> Result<Self, Status> {
        if let Some(images) = Self::open(host, pool, kind, node)? {
            return Ok(images);
        }
        let dir = pool.join(kind.dir());
        DirBuilder::new().mode(0o700).create(&dir).at(dir.display_path())?;
        let deleted = || Status::unavailable(format!("{dir} has just been deleted"));
        Self::open(host, pool, kind, node)?.ok_or_else(deleted)
    }

    /// Whether this is still the directory that a pool has.
    pub(crate) fn is_in(&self, pool: &PinnedPath) -> Result<bool, Status> {
        let now = Self::open(&self.host, pool, self.kind, "")?;
        now.map_or(Ok(false), |now| now.dir.is_same_dir(&self.dir).at(self.dir.display_path()))
    }

    /// Returns whether an `fsync` of this directory has failed. After a failed sync, the kernel's
    /// cache may show a creation or deletion that has not reached the disk.
    pub(crate) fn has_failed_sync(&self) -> bool {
        self.has_failed_sync.load(Ordering::SeqCst)
    }

    /// Returns whether the directory contains no file, not even an unfinished image.
    pub(crate) fn is_empty(&self) -> Result<bool, Status> {
        Ok(self.dir.read_dir().at(self.dir.display_path())?.next().is_none())
    }

    /// Returns the time at which a file was last added to the directory or removed from it.
    pub(crate) fn modified(&self) -> Result<SystemTime, Status> {
        self.dir.dir().metadata().and_then(|dir| dir.modified()).at(self.dir.display_path())
    }

    /// Whether the crash of an earlier version may have interrupted a copy. These made the metadata file
    /// last. [`recover`](Self::recover) removes the traces.
    pub(crate) fn was_copying(&self, is_first_start: bool) -> Result<bool, Status> {
        Ok(self.files()?.iter().any(|file| match (file.strip_suffix(".img"), hidden(file)) {
            // Version 0.1.0 leaves this. It is never removed, and can have other causes.
            (Some(name), _) => is_first_start && is_absent(&self.file(name, "json")),
            (_, Some((name, "img.new"))) => is_absent(&self.hidden(name, "json.new")),
            _ => false,
        }))
    }

    /// Finishes or undoes the operations that a crash has interrupted, and logs each unexpected
    /// file.
    ///
    /// This function also makes the images private, because earlier versions left them readable for
    /// all users of the node.
    pub(crate) fn recover(&self) -> Result<(), Status> {
        make_private(&self.dir);
        let mut files = self.files()?;
        // In this order, an unfinished image is removed before its metadata file. After another
        // crash, `has_unfinished_legacy_copy` would otherwise take the image for a legacy copy.
        files.sort();
        for file in files {
            let Some((name, extension)) = hidden(&file) else { continue };
            tracing::info!(path = %self.dir.join(&file), "cleaning up after an interrupted call");
            if let Err(error) = self.end_interrupted(name, extension) {
                tracing::warn!(
                    error = error.message(),
                    "cannot clean up after an interrupted call"
                );
            }
        }
        // The retry of a call that was killed before its sync finds nothing left to do. A disk that has
        // turned read-only refuses this, and still has to give its data.
        _ = self.dir.dir().sync_all();
        for file in self.files()? {
            let odd = match file.rsplit_once('.') {
                Some((name, "img")) if is_present(&self.file(name, "json")) => {
                    make_private(&self.path(name));
                    None
                }
                Some((name, "img" | "json")) => self.get(name).err(),
                _ => Some(Status::internal(format!("{}: unknown file", self.dir.join(&file)))),
            };
            if let Some(odd) = odd {
                tracing::warn!(reason = odd.message(), "ignoring a file in the pool");
            }
        }
        Ok(())
    }

    fn end_interrupted(&self, name: &str, extension: &str) -> Result<(), Status> {
        let (image, json) = (self.file(name, "img"), self.file(name, "json"));
        let path = self.hidden(name, extension);
        match extension {
            // The metadata file was already complete when the image file got its final name.
            "json.new" if exists(&image)? && !exists(&json)? => {
                fs::rename(&path, json).at(path.display_path())
            }
            "img.deleted" if !exists(&image)? => remove(&json).and_then(|()| remove(&path)),
            _ => remove(&path),
        }
    }

    /// Reads the image with the given name, or returns `None` if neither of its files exists.
    ///
    /// Fails with FAILED_PRECONDITION if one of the two files is missing, or if the metadata file
    /// is damaged.
    pub(crate) fn get(&self, name: &str) -> Result<Option<Image>, Status> {
        if !is_valid_image_name(name) {
            return Ok(None);
        }
        let (json, path) = (self.file(name, "json"), self.path(name));
        let metadata = match self.read_metadata(name)? {
            Some((metadata, _)) => metadata.map_err(|error| {
                Status::failed_precondition(format!(
                    "{json} is damaged: {error}; restore or rewrite it"
                ))
            })?,
            None if exists(&path)? => {
                let reason = format!("{json} is missing, but {path} exists; restore or rewrite it");
                return Err(Status::failed_precondition(reason));
            }
            None => return Ok(None),
        };
        let file = match fs::metadata(&path) {
            // It may have been deleted since.
            Err(error) if error.kind() == ErrorKind::NotFound && !exists(&json)? => {
                return Ok(None);
            }
            Err(error) if error.kind() == ErrorKind::NotFound => return Err(self.missing(name)),
            file => file.at(path.display_path())?,
        };
        Ok(Some(Image {
            id: ImageId { disk: metadata.disk.as_deref(), name }.on(&self.node),
            name: name.to_owned(),
            path,
            // Images of version 0.1 may end in the middle of a sector.
            size: file.len().next_multiple_of(SIZE_UNIT),
            holes: holes(&file),
            modified: file.mtime(),
            metadata,
        }))
    }

    /// The error for an image whose file somebody has removed.
    pub(crate) fn missing(&self, name: &str) -> Status {
        let owner = if self.kind == ImageKind::Volume { "PVC" } else { "VolumeSnapshot" };
        Status::failed_precondition(format!(
            "{} is missing; restore the image, or delete the {owner}",
            self.path(name)
        ))
    }

    /// Reads the size, inode and metadata of an image, even if its metadata file is damaged or
    /// missing. Returns `None` if the image file does not exist.
    pub(crate) fn entry(&self, name: &str) -> Result<Option<ImageEntry>, Status> {
        let path = self.path(name);
        let file = match fs::metadata(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            file => file.at(path.display_path())?,
        };
        // One metadata file that cannot be read must not stop the pool.
        let (metadata, metadata_bytes) = self.read_metadata(name).ok().flatten().unzip();
        Ok(Some(ImageEntry {
            name: name.to_owned(),
            size: file.len().next_multiple_of(SIZE_UNIT),
            inode: file.ino(),
            allocated: file.blocks() * 512,
            metadata_bytes: metadata_bytes.unwrap_or(0),
            modified: (file.mtime(), file.mtime_nsec()),
            metadata: metadata.and_then(Result::ok),
        }))
    }

    /// The same, also if the inode of the image is damaged. That must not stop the other volumes.
    pub(crate) fn entry_or_damaged(&self, name: &str) -> Option<ImageEntry> {
        self.entry(name)
            .unwrap_or_else(|_| Some(ImageEntry { name: name.to_owned(), ..ImageEntry::default() }))
    }

    /// Returns all undamaged images in the directory, sorted by name.
    pub(crate) fn list(&self) -> Result<Vec<Image>, Status> {
        let mut images = Vec::new();
        for file in self.files()? {
            let name = file.strip_suffix(".json").filter(|name| is_valid_image_name(name));
            match name.map_or(Ok(None), |name| self.get(name)) {
                Ok(image) => images.extend(image),
                Err(error) => {
                    tracing::warn!(reason = error.message(), "omitting an image from the list");
                }
            }
        }
        images.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(images)
    }

    /// Creates an image and its metadata file, so that a crash leaves no half-written image.
    ///
    /// `fill` receives the empty temporary file, and must give that file its content and size.
    pub(crate) fn create(
        &self,
        name: &str,
        mut metadata: ImageMetadata,
        fill: impl FnOnce(&File, &PinnedPath, &mut ImageMetadata) -> Result<(), Status>,
    ) -> Result<Image, Status> {
        let (new_image, new_json) = (self.hidden(name, "img.new"), self.hidden(name, "json.new"));
        let write = || {
            let file = self.begin(name)?;
            fill(&file, &new_image, &mut metadata)?;
            file.sync_all().at(new_image.display_path())?;
            self.write_metadata(name, &metadata)?;
            // A crash between the two is made good at the next start.
            let image = self.file(name, "img");
            rename_new(&new_image, &image)?;
            fs::rename(&new_json, self.file(name, "json")).at(new_json.display_path())?;
            self.sync()
        };
        if let Err(error) = write() {
            self.abandon(name);
            return Err(error);
        }
        self.get(name)?
            .ok_or_else(|| Status::internal(format!("another process has deleted {name}")))
    }

    /// Gives a function a small, empty file system, in the place where this image is about to be made.
    pub(crate) fn with_sample<T>(
        &self,
        name: &str,
        fs: FsType,
        function: impl FnOnce(&PinnedPath) -> Result<T, Status>,
    ) -> Result<T, Status> {
        let (path, size) = (self.hidden(name, "img.new"), fs.min_size());
        let made = self.begin(name).and_then(|file| file.set_len(size).at(path.display_path()));
        let result = made.and_then(|()| fs.make(&path, size, true)).and_then(|()| function(&path));
        self.abandon(name);
        result
    }

    /// Stores the changed metadata of an image.
    pub(crate) fn update(&self, image: &Image) -> Result<(), Status> {
        let new_json = self.hidden(&image.name, "json.new");
        self.write_metadata(&image.name, &image.metadata).inspect_err(|_| _ = remove(&new_json))?;
        fs::rename(&new_json, self.file(&image.name, "json")).at(new_json.display_path())?;
        self.sync()
    }

    /// Stores the size of a complete image in its metadata file, if the image has grown or an
    /// earlier version has stored no size.
    ///
    /// A failure is only logged, because pods must also start on a full or read-only disk. The
    /// driver retries when it next attaches the volume.
    pub(crate) fn record_size(&self, name: &str) {
        if let Ok(Some(mut image)) = self.get(name)
            && image.metadata.min_size < Some(image.size)
        {
            image.metadata.min_size = Some(image.size);
            if let Err(error) = self.update(&image) {
                tracing::debug!(name, error = error.message(), "cannot record the image's size");
            }
        }
    }

    /// Deletes both files of an image, even if the image is damaged.
    pub(crate) fn delete(&self, name: &str) -> Result<(), Status> {
        let (path, deleted) = (self.file(name, "img"), self.hidden(name, "img.deleted"));
        match fs::rename(&path, &deleted) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(error).at(path.display_path());
            }
            _ => remove(&self.file(name, "json"))?,
        }
        self.sync()?;
        remove(&deleted)
    }

    /// The name and inode number of each image, also of damaged images.
    pub(crate) fn names(&self) -> Result<BTreeMap<String, u64>, Status> {
        let mut names = BTreeMap::new();
        for file in fs::read_dir(&self.dir).at(self.dir.display_path())? {
            let file = file.at(self.dir.display_path())?;
            if let Some(name) = file.file_name().to_string_lossy().strip_suffix(".img")
                && is_valid_image_name(name)
            {
                names.insert(name.to_owned(), file.ino());
            }
        }
        Ok(names)
    }

    /// The file of an image. It may be missing.
    pub(crate) fn path(&self, name: &str) -> PinnedPath {
        self.follow(format!("{name}.img"))
    }

    /// A file in the directory, which may be a symbolic link.
    pub(crate) fn follow(&self, file: impl AsRef<Path>) -> PinnedPath {
        self.host.follow(self.dir.join(file))
    }

    /// The metadata file of an image and its bytes on the disk, if it has that file.
    fn read_metadata(
        &self,
        name: &str,
    ) -> Result<Option<(serde_json::Result<ImageMetadata>, u64)>, Status> {
        let (path, mut text) = (self.follow(format!("{name}.json")), Vec::with_capacity(1024));
        let file = match File::open(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            file => file.at(path.display_path())?,
        };
        (&file).take(MAX_METADATA).read_to_end(&mut text).at(path.display_path())?;
        Ok(Some((
            serde_json::from_slice(&text),
            file.metadata().at(path.display_path())?.blocks() * 512,
        )))
    }

    /// Makes the two files of an unfinished image.
    fn begin(&self, name: &str) -> Result<File, Status> {
        let (new_image, new_json) = (self.hidden(name, "img.new"), self.hidden(name, "json.new"));
        create_private(&new_json)?;
        create_private(&new_image)
    }

    /// What cannot be removed now is removed at the next start.
    fn abandon(&self, name: &str) {
        // An image that has its name already gets its metadata file then.
        if remove(&self.hidden(name, "img.new")).is_ok() && is_absent(&self.path(name)) {
            let _ = remove(&self.hidden(name, "json.new"));
        }
    }

    fn write_metadata(&self, name: &str, metadata: &ImageMetadata) -> Result<(), Status> {
        let path = self.hidden(name, "json.new");
        let file = create_private(&path)?;
        (&file)
            .write_all(&serde_json::to_vec(metadata).at(path.display_path())?)
            .at(path.display_path())?;
        file.sync_all().at(path.display_path())
    }

    fn file(&self, name: &str, extension: &str) -> PinnedPath {
        self.dir.join(format!("{name}.{extension}"))
    }

    /// No image has a name that starts with a dot.
    fn hidden(&self, name: &str, extension: &str) -> PinnedPath {
        self.dir.join(format!(".{name}.{extension}"))
    }

    fn files(&self) -> Result<Vec<String>, Status> {
        let files = fs::read_dir(&self.dir).at(self.dir.display_path())?;
        let names = files.map(|file| Ok(file?.file_name().to_string_lossy().into_owned()));
        names.collect::<io::Result<_>>().at(self.dir.display_path())
    }

    /// Syncs the directory, so that a crash of the machine cannot undo renames and removals.
    fn sync(&self) -> Result<(), Status> {
        let synced = self.dir.dir().sync_all().at(self.dir.display_path());
        self.has_failed_sync.fetch_or(synced.is_err(), Ordering::SeqCst);
        synced
    }
}

impl ImageEntry {
    /// Its state while it is not attached.
    pub(crate) fn state(&self) -> ImageState {
        if self.metadata.as_ref().is_some_and(|metadata| metadata.min_size <= Some(self.size)) {
            ImageState::Idle(self.size, self.modified.0)
        } else {
            ImageState::Incomplete
        }
    }
}

impl Image {
    /// Enlarges the image file. An attached loop device keeps its old size until it is updated.
    pub(crate) fn grow(&mut self, size: u64) -> Result<(), Status> {
        let file = File::options().write(true).open(&self.path).at(self.path.display_path())?;
        if let Err(error) = extend(&file, size, self.metadata.thin) {
            // Frees the blocks that were allocated beyond the end of the file.
            file.metadata().and_then(|now| file.set_len(now.len())).at(self.path.display_path())?;
            return Err(error).at(self.path.display_path());
        }
        file.sync_all().at(self.path.display_path())?;
        self.size = size;
        Ok(())
    }

    /// Extends an image file that ends in the middle of a sector to the size that the driver
    /// reports.
    pub(crate) fn fill_last_sector(&self) -> Result<(), Status> {
        let file = File::options().write(true).open(&self.path);
        file.and_then(|file| extend(&file, self.size, true)).at(self.path.display_path())
    }

    /// Allocates disk space for the holes of a thick image, and fills the last sector of any image.
    ///
    /// Holes come from discards and from restored backups. If the holes need more than `available`
    /// bytes, the function allocates nothing and fails, so that the space stays free for the node.
    pub(crate) fn reallocate_holes(&self, available: u64) -> Result<(), Status> {
        let is_needed = !self.metadata.thin && self.holes > 0;
        let fits = self.holes <= available;
        let file = File::options().write(true).open(&self.path).at(self.path.display_path())?;
        extend(&file, self.size, !is_needed || !fits).at(self.path.display_path())?;
        if is_needed && !fits {
            let Self { holes, id, .. } = self;
            let reason = format!("{id} needs {holes} more bytes, but only {available} are free");
            return Err(Status::resource_exhausted(reason));
        }
        Ok(())
    }
}

/// Bytes of a file that take no space on the disk.
pub(crate) fn holes(file: &Metadata) -> u64 {
    file.len().saturating_sub(file.blocks() * 512)
}

/// Allocates disk blocks for the first `size` bytes of a file. The length of the file stays the
/// same if the filesystem allows that.
pub(crate) fn allocate(file: &File, size: u64) -> io::Result<()> {
    let flags = FallocateFlags::KEEP_SIZE;
    match fallocate(file, flags, 0, size) {
        // XFS wants as much free space as the range has, also where that is allocated.
        Err(Errno::NOSPC) => (0..size)
            .step_by(PIECE as usize)
            .try_for_each(|start| Ok(fallocate(file, flags, start, PIECE.min(size - start))?)),
        // NFS can allocate only without `KEEP_SIZE`.
        Err(Errno::OPNOTSUPP) => Ok(fallocate(file, FallocateFlags::empty(), 0, size)?),
        result => Ok(result?),
    }
}

/// The image and the extension of a file that only an interrupted call leaves.
fn hidden(file: &str) -> Option<(&str, &str)> {
    let file = file.strip_prefix('.')?;
    let extension =
        ["img.new", "json.new", "img.deleted"].into_iter().find(|suffix| file.ends_with(suffix))?;
    Some((file.strip_suffix(extension)?.strip_suffix('.')?, extension))
}

/// Fails with INVALID_ARGUMENT if a volume or snapshot name is not safe to use as a file name.
pub(crate) fn check_name(name: &str) -> Result<(), Status> {
    if is_valid_image_name(name) {
        return Ok(());
    }
    let expected = "at most 200 bytes without '/', and no '.' at the start";
    Err(Status::invalid_argument(format!("invalid name {name:?}: expected {expected}")))
}

fn create_private(path: &PinnedPath) -> Result<File, Status> {
    File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path)
        .at(path.display_path())
}

/// Removes the permissions of the group and of other users from a file or directory. Does nothing
/// on a read-only disk.
fn make_private(path: &PinnedPath) {
    let mode = fs::metadata(path).map_or(0, |file| file.mode());
    if mode & 0o077 != 0
        && let Err(error) = fs::set_permissions(path, Permissions::from_mode(mode & 0o7700))
        && error.kind() != ErrorKind::ReadOnlyFilesystem
    {
        tracing::warn!(%path, %error, "chmod failed; other users of the node can read volumes");
    }
}

fn remove(path: &PinnedPath) -> Result<(), Status> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error).at(path.display_path()),
        _ => Ok(()),
    }
}

fn exists(path: &PinnedPath) -> Result<bool, Status> {
    path.try_exists().at(path.display_path())
}

/// Renames a file, unless the new name is taken.
fn rename_new(from: &PinnedPath, to: &PinnedPath) -> Result<(), Status> {
    match renameat_with(CWD, &**from, CWD, &**to, RenameFlags::NOREPLACE) {
        // Some filesystems, such as ZFS before 2.2, do not support `RENAME_NOREPLACE`.
        Err(Errno::INVAL) if !exists(to)? => fs::rename(from, to).at(to.display_path()),
        result => result.at(to.display_path()),
    }
}

/// Grows a file to at least this size, and never shrinks it. Without `thin`, all space is allocated.
pub(crate) fn extend(file: &File, size: u64, thin: bool) -> io::Result<()> {
    if !thin {
        allocate(file, size)?;
    }
    if file.metadata()?.len() < size { file.set_len(size) } else { Ok(()) }
}
