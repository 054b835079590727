//! Image files, and what is known about them.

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

/// Sizes are multiples of this, because a loop device leaves out the rest of a sector.
pub(crate) const SIZE_UNIT: u64 = 4096;

pub(crate) const MIN_SIZE: u64 = 1 << 20;

/// A longer metadata file is damaged.
const MAX_METADATA: u64 = 64 << 10;

/// How much is allocated at once on a disk that is nearly full.
const PIECE: u64 = 8 << 20;

pub(crate) const VOLUMES_DIR: &str = "volumes";
pub(crate) const SNAPSHOTS_DIR: &str = "snapshots";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ImageKind {
    Volume,
    Snapshot,
}

/// A directory of images: the volumes or the snapshots of a pool.
///
/// | file | what it is |
/// |---|---|
/// | `pvc-1.img` and `pvc-1.json` | an image and its metadata file |
/// | `.pvc-1.img.new` and `.pvc-1.json.new` | the same, not finished yet |
/// | `.pvc-1.img.deleted` | an image that was deleted |
///
/// Only the hidden ones are ever removed without a request. All else may be somebody's data, even if
/// one of the two files is missing.
pub(crate) struct ImageDir {
    pub(crate) dir: PinnedPath,
    kind: ImageKind,
    host: Arc<HostMounts>,
    node: String,
    has_failed_sync: AtomicBool,
}

/// A volume or a snapshot.
pub(crate) struct Image {
    /// Unique in the cluster: see [`ImageId`].
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) path: PinnedPath,
    pub(crate) size: u64,
    /// Bytes that take no space on the disk.
    pub(crate) holes: u64,
    /// Seconds since 1970.
    pub(crate) modified: i64,
    pub(crate) metadata: ImageMetadata,
}

/// An image as far as it can be read.
#[derive(Default, PartialEq)]
pub(crate) struct ImageEntry {
    pub(crate) name: String,
    pub(crate) inode: u64,
    pub(crate) size: u64,
    /// Bytes that it takes on the disk, with those that it shares.
    pub(crate) allocated: u64,
    /// Bytes that its metadata file takes on the disk.
    pub(crate) metadata_bytes: u64,
    /// Seconds and nanoseconds since 1970.
    pub(crate) modified: (i64, i64),
    /// None if it is damaged.
    pub(crate) metadata: Option<ImageMetadata>,
}

/// What a complete copy of an image looks like.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ImageState {
    /// The size in bytes, and the modification time in whole seconds, as `tar` keeps it.
    Idle(u64, i64),
    /// A pod may write to the volume at any time.
    Attached,
    /// The image file was moved or replaced while the volume was attached, so it may lack writes.
    #[serde(rename = "elsewhere")]
    Unconfirmed,
    /// The image is being created, or is damaged.
    Incomplete,
}

impl ImageState {
    /// Whether no copy of the image is known to have its last writes.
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

    pub(crate) fn parse_record_key(key: &str) -> Option<(Self, &str)> {
        let (dir, name) = key.split_once('/')?;
        Some((Self::ALL.into_iter().find(|kind| kind.dir() == dir)?, name))
    }
}

impl ImageDir {
    /// Opens the directory in a pool, if it exists.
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

    /// Whether the kernel's cache may show a creation or deletion that has not reached the disk.
    pub(crate) fn has_failed_sync(&self) -> bool {
        self.has_failed_sync.load(Ordering::SeqCst)
    }

    /// Whether it has no file, not even an unfinished image.
    pub(crate) fn is_empty(&self) -> Result<bool, Status> {
        Ok(self.dir.read_dir().at(self.dir.display_path())?.next().is_none())
    }

    /// When a file was last added or removed.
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

    /// Finishes or removes what a crash has interrupted, and reports everything that is odd. Also makes
    /// the images private, which earlier versions have left readable for all users of the node.
    pub(crate) fn recover(&self) -> Result<(), Status> {
        make_private(&self.dir);
        let mut files = self.files()?;
        // An unfinished image goes before its metadata file, as `was_copying` expects.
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
            // It was complete when the image got its name.
            "json.new" if exists(&image)? && !exists(&json)? => {
                fs::rename(&path, json).at(path.display_path())
            }
            "img.deleted" if !exists(&image)? => remove(&json).and_then(|()| remove(&path)),
            _ => remove(&path),
        }
    }

    /// The image with this name, if there is one.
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

    /// The image with this name, also if its metadata file is damaged or missing.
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

    /// All images that are whole, sorted by name.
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

    /// Creates an image. `fill` gives an empty file its content and size.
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

    /// Stores the size of a complete image that has grown, or that an earlier version has created.
    /// Pods have to start on a full or read-only disk too, so the next attach retries a failure.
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

    /// Deletes an image with this name, also one that is damaged.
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

    /// Makes sure that a crash of the machine does not undo renamed and removed files.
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
    /// Makes the image larger. A loop device does not see it yet.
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

    /// Gives an image that ends in the middle of a sector the size that is reported for it.
    pub(crate) fn fill_last_sector(&self) -> Result<(), Status> {
        let file = File::options().write(true).open(&self.path);
        file.and_then(|file| extend(&file, self.size, true)).at(self.path.display_path())
    }

    /// Takes the space again that a hole has freed or a restored backup has left out, and fills the
    /// last sector. If that is more than `available`, the space stays free for the rest of the node.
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

/// Allocates the blocks of a file up to this offset, and keeps the file's size.
pub(crate) fn allocate(file: &File, size: u64) -> io::Result<()> {
    let flags = FallocateFlags::KEEP_SIZE;
    match fallocate(file, flags, 0, size) {
        // XFS wants as much free space as the range has, also where that is allocated.
        Err(Errno::NOSPC) => (0..size)
            .step_by(PIECE as usize)
            .try_for_each(|start| Ok(fallocate(file, flags, start, PIECE.min(size - start))?)),
        // NFS can allocate only without that flag.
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

/// A read-only disk keeps its modes.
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
        // Not every file system can do that, such as ZFS before 2.2.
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
