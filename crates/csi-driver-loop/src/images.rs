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

use std::collections::{BTreeMap, BTreeSet};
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
use tonic::{Code, Status};

use self::metadata::ImageMetadata;
use crate::filesystem::FsType;
use crate::host_mounts::{HostMounts, PinnedPath};
use crate::image_id::{ImageId, is_valid_image_name};
use crate::os_util::{is_absent, is_present, sync_changes};

/// The unit of image sizes, in bytes: the size of each image is a multiple of this value. A loop
/// device would ignore an incomplete last sector.
pub(crate) const SIZE_UNIT: u64 = 4096;

/// The size of the smallest volume, in bytes.
pub(crate) const MIN_SIZE: u64 = 1 << 20;

/// The maximum size in bytes of the JSON file that stores the metadata of an image. A longer file
/// counts as damaged.
const MAX_METADATA_SIZE: u64 = 64 << 10;

/// The number of bytes that one `fallocate` call allocates on a disk that is nearly full.
const ALLOCATION_STEP: u64 = 8 << 20;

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
    /// The number of bytes of the image that are not allocated on the disk.
    pub(crate) hole_bytes: u64,
    /// The modification time of the image file, in seconds since 1970.
    pub(crate) modified: i64,
    pub(crate) metadata: ImageMetadata,
}

/// The size, inode and metadata of an image file. Unlike [`Image`], this type can also describe an
/// image whose metadata file is missing or damaged.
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
    pub(crate) modified: FileTime,
    /// The content of the image's metadata file, or `None` if that file is missing or damaged.
    pub(crate) metadata: Option<ImageMetadata>,
}

/// The modification time of a file, as the time since 1970.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) struct FileTime {
    pub(crate) seconds: i64,
    nanoseconds: i64,
}

/// The size and modification time of an image file, which show whether a copy is up to date.
#[derive(Clone, Copy)]
pub(crate) struct SizeAndTime {
    pub(crate) size: u64,
    /// The modification time, in whole seconds since 1970.
    pub(crate) modified: i64,
}

/// A metadata file that has been read from the disk.
struct MetadataFile {
    /// The parsed content of the file, or the parse error if the file is damaged.
    content: serde_json::Result<ImageMetadata>,
    /// The number of bytes that the file uses on the disk.
    allocated: u64,
}

/// The state of an image, as the node saves it outside the image's disk. The driver compares a copy
/// of the image with the saved state to decide whether the copy is up to date.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ImageState {
    /// The image is not attached to a loop device, so no pod can write to it. The values are its
    /// size in bytes, and its modification time in whole seconds, which is the precision that `tar`
    /// keeps.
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

    /// Returns whether a file-by-file copy surely has the content of an image in this state. A later
    /// time proves nothing, because a copy that was interrupted or made from old files has one too.
    pub(crate) fn is_matched_by(self, copy: SizeAndTime) -> bool {
        self == Self::Idle(copy.size, copy.modified)
    }

    /// Returns whether an image in this state may have newer data than a copy of it. `copy` is
    /// `None` if the copy is damaged.
    pub(crate) fn may_be_newer_than(self, copy: Option<SizeAndTime>) -> bool {
        let Self::Idle(size, modified) = self else { return self.may_lack_writes() };
        // A file that is still being copied has a new modification time, but is too short.
        copy.is_some_and(|copy| copy.size < size || copy.modified < modified)
    }
}

impl ImageKind {
    pub(crate) const ALL: [Self; 2] = [Self::Volume, Self::Snapshot];

    /// Returns the name of the pool's subdirectory for this kind of image.
    pub(crate) fn dir_name(self) -> &'static str {
        match self {
            Self::Volume => VOLUMES_DIR,
            Self::Snapshot => SNAPSHOTS_DIR,
        }
    }

    /// Returns the text that identifies an image in messages and in the node's saved list of a
    /// disk's images, such as `volumes/pvc-1`.
    pub(crate) fn record_key(self, name: &str) -> String {
        format!("{}/{name}", self.dir_name())
    }

    /// Splits a key such as `volumes/pvc-1` into the kind and the name of the image.
    pub(crate) fn parse_record_key(key: &str) -> Option<(Self, &str)> {
        let (dir_name, name) = key.split_once('/')?;
        let kind = Self::ALL.into_iter().find(|kind| kind.dir_name() == dir_name)?;
        Some((kind, name))
    }
}

impl ImageDir {
    /// Opens the `volumes` or `snapshots` directory of a pool. Returns `None` if that directory
    /// does not exist.
    pub(crate) fn open(
        host: &Arc<HostMounts>,
        pool_dir: &PinnedPath,
        kind: ImageKind,
        node: &str,
    ) -> Result<Option<Self>, Status> {
        let path = host.follow_symlink(pool_dir.join(kind.dir_name()));
        let handle = match File::open(path.join(".")) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            result => result.at(path.display_path())?,
        };
        Ok(Some(Self {
            dir: PinnedPath::new(handle, path.display_path()),
            kind,
            host: Arc::clone(host),
            node: node.to_owned(),
            has_failed_sync: AtomicBool::new(false),
        }))
    }

    /// Opens the `volumes` or `snapshots` directory of a pool, and creates it first if necessary.
    pub(crate) fn open_or_create(
        host: &Arc<HostMounts>,
        pool_dir: &PinnedPath,
        kind: ImageKind,
        node: &str,
    ) -> Result<Self, Status> {
        if let Some(images) = Self::open(host, pool_dir, kind, node)? {
            return Ok(images);
        }
        let dir = pool_dir.join(kind.dir_name());
        DirBuilder::new().mode(0o700).create(&dir).at(dir.display_path())?;
        let deleted = || Status::unavailable(format!("{dir} has just been deleted"));
        Self::open(host, pool_dir, kind, node)?.ok_or_else(deleted)
    }

    /// Returns whether this open directory is still the `volumes` or `snapshots` directory of the
    /// pool, and has not been moved or replaced.
    pub(crate) fn is_still_in(&self, pool_dir: &PinnedPath) -> Result<bool, Status> {
        match Self::open(&self.host, pool_dir, self.kind, "")? {
            Some(current) => current.dir.is_same_dir(&self.dir).at(self.dir.display_path()),
            None => Ok(false),
        }
    }

    /// Returns whether an `fsync` of this directory has failed. After a failed sync, the kernel's
    /// cache may show a creation or deletion that has not reached the disk.
    pub(crate) fn has_failed_sync(&self) -> bool {
        self.has_failed_sync.load(Ordering::SeqCst)
    }

    /// Syncs the directory, but does not count a failure for
    /// [`has_failed_sync`](Self::has_failed_sync), so the pool stays open.
    pub(crate) fn try_sync(&self) -> Result<(), Status> {
        sync_changes(self.dir.handle()).at(self.dir.display_path())
    }

    /// Returns whether the directory contains no file, not even an unfinished image.
    pub(crate) fn is_empty(&self) -> Result<bool, Status> {
        Ok(self.dir.read_dir().at(self.dir.display_path())?.next().is_none())
    }

    /// Returns the time at which a file was last added to the directory or removed from it.
    pub(crate) fn modified(&self) -> Result<SystemTime, Status> {
        let metadata = self.dir.handle().metadata().at(self.dir.display_path())?;
        metadata.modified().at(self.dir.display_path())
    }

    /// Finishes or undoes the operations that a crash has interrupted, and logs each unexpected
    /// file.
    ///
    /// This function also makes the directory private, because it may be readable for all users of
    /// the node.
    pub(crate) fn recover(&self) -> Result<(), Status> {
        make_private(&self.dir);
        self.clean_up_temporary_files()?;
        for file in self.file_names()? {
            let problem = match file.rsplit_once('.') {
                Some((name, "img")) if is_present(&self.file_path(name, "json")) => None,
                Some((name, "img" | "json")) => self.get(name).err(),
                _ => Some(Status::internal(format!("{}: unknown file", self.dir.join(&file)))),
            };
            if let Some(problem) = problem {
                tracing::warn!(reason = problem.message(), "ignoring a file in the pool");
            }
        }
        Ok(())
    }

    /// Removes the permissions of the group and of other users from an image file.
    pub(crate) fn make_image_private(&self, name: &str) {
        make_private(&self.image_path(name));
    }

    /// Removes the temporary files that interrupted calls have left in the directory, or finishes
    /// the work of those calls. A failure for one file is only logged.
    fn clean_up_temporary_files(&self) -> Result<(), Status> {
        for file in self.file_names()? {
            let Some((name, extension)) = parse_temporary_file_name(&file) else { continue };
            tracing::info!(path = %self.dir.join(&file), "cleaning up after an interrupted call");
            if let Err(error) = self.clean_up_temporary_file(name, extension) {
                tracing::warn!(
                    error = error.message(),
                    "cannot clean up after an interrupted call"
                );
            }
        }
        Ok(())
    }

    /// Handles one temporary file of an interrupted call. If the call had already renamed the image
    /// file, the function finishes the creation or deletion of the image. Otherwise, it removes the
    /// temporary file.
    fn clean_up_temporary_file(&self, name: &str, extension: &str) -> Result<(), Status> {
        let image = self.file_path(name, "img");
        let json = self.file_path(name, "json");
        let temporary = self.temporary_path(name, extension);
        match extension {
            // The metadata file was already complete when the image file got its final name.
            "json.new" if exists(&image)? && !exists(&json)? => {
                fs::rename(&temporary, json).at(temporary.display_path())
            }
            "img.deleted" if !exists(&image)? => {
                remove_if_exists(&json)?;
                remove_if_exists(&temporary)
            }
            _ => remove_if_exists(&temporary),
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
        let json = self.file_path(name, "json");
        let path = self.image_path(name);
        let metadata = match self.read_metadata(name)? {
            Some(metadata_file) => metadata_file.content.map_err(|error| {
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
        let stat = match fs::metadata(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                // Another call may have deleted the image since its metadata file was read.
                return if exists(&json)? { Err(self.missing_image_error(name)) } else { Ok(None) };
            }
            result => result.at(path.display_path())?,
        };
        Ok(Some(Image {
            id: ImageId { disk: metadata.disk.as_deref(), name }.to_csi_id(&self.node),
            name: name.to_owned(),
            path,
            // Images of version 0.1 may end in the middle of a sector.
            size: stat.len().next_multiple_of(SIZE_UNIT),
            hole_bytes: hole_bytes(&stat),
            modified: stat.mtime(),
            metadata,
        }))
    }

    /// Returns the error for an image whose file somebody has removed.
    pub(crate) fn missing_image_error(&self, name: &str) -> Status {
        let owner = if self.kind == ImageKind::Volume { "PVC" } else { "VolumeSnapshot" };
        Status::failed_precondition(format!(
            "{} is missing; restore the image, or delete the {owner} if no copy exists",
            self.image_path(name)
        ))
    }

    /// Reads the size, inode and metadata of an image, even if its metadata file is damaged or
    /// missing. Returns `None` if the image file does not exist.
    pub(crate) fn entry(&self, name: &str) -> Result<Option<ImageEntry>, Status> {
        let path = self.image_path(name);
        let stat = match fs::metadata(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            result => result.at(path.display_path())?,
        };
        // One metadata file that cannot be read must not stop the pool.
        let metadata_file = self.read_metadata(name).ok().flatten();
        Ok(Some(ImageEntry {
            name: name.to_owned(),
            size: stat.len().next_multiple_of(SIZE_UNIT),
            inode: stat.ino(),
            allocated: stat.blocks() * 512,
            metadata_bytes: metadata_file.as_ref().map_or(0, |file| file.allocated),
            modified: FileTime { seconds: stat.mtime(), nanoseconds: stat.mtime_nsec() },
            metadata: metadata_file.and_then(|file| file.content.ok()),
        }))
    }

    /// Reads an image like [`entry`](Self::entry), but returns an entry with only the name if the
    /// image file cannot be read. One damaged inode must not stop the other volumes.
    pub(crate) fn entry_or_placeholder(&self, name: &str) -> Option<ImageEntry> {
        self.entry(name)
            .unwrap_or_else(|_| Some(ImageEntry { name: name.to_owned(), ..ImageEntry::default() }))
    }

    /// Returns all undamaged images in the directory, sorted by name.
    ///
    /// The function also looks up each of `known_names`, because after a disk error, Btrfs omits
    /// recent files from a directory's listing without an error.
    ///
    /// After an I/O error, `check_disk` must fail if the whole disk has failed. If `check_disk`
    /// succeeds, the function omits only the unreadable image.
    pub(crate) fn list(
        &self,
        known_names: &[String],
        check_disk: impl Fn() -> Result<(), Status>,
    ) -> Result<Vec<Image>, Status> {
        let files = self.file_names()?;
        let mut names = BTreeSet::from_iter(known_names.iter().map(String::as_str));
        names.extend(files.iter().filter_map(|file| file.strip_suffix(".json")));
        let mut images = Vec::new();
        for name in names {
            match self.get(name) {
                Ok(Some(image)) => images.push(image),
                Ok(None) => {}
                Err(error) => {
                    if error.code() != Code::FailedPrecondition {
                        check_disk()?;
                    }
                    tracing::warn!(reason = error.message(), "omitting an image from the list");
                }
            }
        }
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
        let new_image = self.temporary_path(name, "img.new");
        let new_json = self.temporary_path(name, "json.new");
        let write_files = || {
            let file = self.create_temporary_files(name)?;
            fill(&file, &new_image, &mut metadata)?;
            file.sync_all().at(new_image.display_path())?;
            self.write_temporary_metadata(name, &metadata)?;
            // After a crash between the two renames, `recover` does the second rename.
            rename_without_replacing(&new_image, &self.file_path(name, "img"))?;
            fs::rename(&new_json, self.file_path(name, "json")).at(new_json.display_path())?;
            self.sync()
        };
        if let Err(error) = write_files() {
            self.remove_temporary_files(name);
            return Err(error);
        }
        self.get(name)?
            .ok_or_else(|| Status::internal(format!("another process has deleted {name}")))
    }

    /// Creates a temporary image with a small, empty filesystem, calls `use_sample` with the path
    /// of that image, and removes the image again. The driver uses this to test mount options.
    ///
    /// `name` is the volume that is about to be created. The temporary image borrows the temporary
    /// file names of that volume.
    pub(crate) fn with_sample_filesystem<T>(
        &self,
        name: &str,
        fs_type: FsType,
        use_sample: impl FnOnce(&PinnedPath) -> Result<T, Status>,
    ) -> Result<T, Status> {
        let path = self.temporary_path(name, "img.new");
        let size = fs_type.min_size();
        let create_and_use = || {
            self.create_temporary_files(name)?.set_len(size).at(path.display_path())?;
            fs_type.format(&path, size, true)?;
            use_sample(&path)
        };
        let result = create_and_use();
        self.remove_temporary_files(name);
        result
    }

    /// Replaces the metadata file of an image atomically with the content of `image.metadata`.
    pub(crate) fn save_metadata(&self, image: &Image) -> Result<(), Status> {
        let new_json = self.temporary_path(&image.name, "json.new");
        if let Err(error) = self.write_temporary_metadata(&image.name, &image.metadata) {
            _ = remove_if_exists(&new_json);
            return Err(error);
        }
        fs::rename(&new_json, self.file_path(&image.name, "json")).at(new_json.display_path())?;
        self.sync()
    }

    /// Stores the current size of an image in its metadata file, if the stored size is smaller or
    /// missing. With the stored size, the driver can later detect a truncated image.
    ///
    /// A failure is only logged, because pods must also start on a full or read-only disk. The
    /// driver retries when it next attaches the volume.
    pub(crate) fn record_size(&self, name: &str) {
        if let Ok(Some(mut image)) = self.get(name)
            && image.metadata.min_size.is_none_or(|min_size| min_size < image.size)
        {
            image.metadata.min_size = Some(image.size);
            if let Err(error) = self.save_metadata(&image) {
                tracing::debug!(name, error = error.message(), "cannot record the image's size");
            }
        }
    }

    /// Deletes both files of an image, even if the image is damaged.
    pub(crate) fn delete(&self, name: &str) -> Result<(), Status> {
        let path = self.file_path(name, "img");
        let deleted_path = self.temporary_path(name, "img.deleted");
        if let Err(error) = fs::rename(&path, &deleted_path)
            && error.kind() != ErrorKind::NotFound
        {
            return Err(error).at(path.display_path());
        }
        remove_if_exists(&self.file_path(name, "json"))?;
        self.sync()?;
        remove_if_exists(&deleted_path)
    }

    /// Returns the name and inode number of each image file, including damaged images.
    pub(crate) fn inodes_by_name(&self) -> Result<BTreeMap<String, u64>, Status> {
        let mut inodes = BTreeMap::new();
        for file in fs::read_dir(&self.dir).at(self.dir.display_path())? {
            let file = file.at(self.dir.display_path())?;
            if let Some(name) = file.file_name().to_string_lossy().strip_suffix(".img")
                && is_valid_image_name(name)
            {
                inodes.insert(name.to_owned(), file.ino());
            }
        }
        Ok(inodes)
    }

    /// Returns the path of an image's `.img` file. The file may not exist.
    pub(crate) fn image_path(&self, name: &str) -> PinnedPath {
        self.resolve_file(format!("{name}.img"))
    }

    /// Returns the path of a file in this directory. If the file is a symlink with an absolute
    /// target, the result is that target on the node.
    pub(crate) fn resolve_file(&self, file_name: impl AsRef<Path>) -> PinnedPath {
        self.host.follow_symlink(self.dir.join(file_name))
    }

    /// Reads the metadata file of an image, or returns `None` if that file does not exist.
    fn read_metadata(&self, name: &str) -> Result<Option<MetadataFile>, Status> {
        let path = self.resolve_file(format!("{name}.json"));
        let file = match File::open(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            result => result.at(path.display_path())?,
        };
        let mut text = Vec::with_capacity(1024);
        (&file).take(MAX_METADATA_SIZE).read_to_end(&mut text).at(path.display_path())?;
        let content = serde_json::from_slice(&text);
        let allocated = file.metadata().at(path.display_path())?.blocks() * 512;
        Ok(Some(MetadataFile { content, allocated }))
    }

    /// Creates the two empty temporary files of a new image, and returns the open image file.
    fn create_temporary_files(&self, name: &str) -> Result<File, Status> {
        create_private_file(&self.temporary_path(name, "json.new"))?;
        create_private_file(&self.temporary_path(name, "img.new"))
    }

    /// Removes the temporary files of an unfinished image. If that fails,
    /// [`recover`](Self::recover) removes them at the next start.
    fn remove_temporary_files(&self, name: &str) {
        let is_removed = remove_if_exists(&self.temporary_path(name, "img.new")).is_ok();
        // If the image file already has its final name, `recover` needs the metadata file to finish
        // the creation.
        if is_removed && is_absent(&self.image_path(name)) {
            let _ = remove_if_exists(&self.temporary_path(name, "json.new"));
        }
    }

    /// Writes the metadata of an image to the temporary file `.NAME.json.new`, and syncs that file.
    fn write_temporary_metadata(&self, name: &str, metadata: &ImageMetadata) -> Result<(), Status> {
        let path = self.temporary_path(name, "json.new");
        let mut file = create_private_file(&path)?;
        let text = serde_json::to_vec(metadata).at(path.display_path())?;
        file.write_all(&text).at(path.display_path())?;
        file.sync_all().at(path.display_path())
    }

    /// Returns the path of the file `NAME.EXTENSION` in this directory, without following symlinks.
    fn file_path(&self, name: &str, extension: &str) -> PinnedPath {
        self.dir.join(format!("{name}.{extension}"))
    }

    /// Returns the path of the temporary file `.NAME.EXTENSION`. The path cannot collide with an
    /// image, because no image name starts with a dot.
    fn temporary_path(&self, name: &str, extension: &str) -> PinnedPath {
        self.dir.join(format!(".{name}.{extension}"))
    }

    fn file_names(&self) -> Result<Vec<String>, Status> {
        let files = fs::read_dir(&self.dir).at(self.dir.display_path())?;
        let names = files.map(|file| Ok(file?.file_name().to_string_lossy().into_owned()));
        names.collect::<io::Result<_>>().at(self.dir.display_path())
    }

    /// Syncs the directory, so that a crash of the machine cannot undo renames and removals.
    fn sync(&self) -> Result<(), Status> {
        let result = self.try_sync();
        self.has_failed_sync.fetch_or(result.is_err(), Ordering::SeqCst);
        result
    }
}

impl ImageEntry {
    /// Returns the state that the node saves for this image if the image is not attached to a loop
    /// device: `Idle` with its size and modification time, or `Incomplete` if the image is damaged
    /// or truncated.
    pub(crate) fn detached_state(&self) -> ImageState {
        if self.metadata.is_none() || self.is_truncated() {
            return ImageState::Incomplete;
        }
        ImageState::Idle(self.size, self.modified.seconds)
    }

    /// Returns whether the image file is shorter than the size in its metadata file.
    pub(crate) fn is_truncated(&self) -> bool {
        let min_size = self.metadata.as_ref().and_then(|metadata| metadata.min_size);
        min_size.is_some_and(|min_size| self.size < min_size)
    }
}

impl Image {
    /// Enlarges the image file to `size` bytes. The function does not resize a loop device that is
    /// attached to the file.
    pub(crate) fn grow(&mut self, size: u64) -> Result<(), Status> {
        let file = self.open_for_writing()?;
        if let Err(error) = extend_file(&file, size, self.metadata.thin) {
            // Truncating frees the blocks that were allocated beyond the end of the file.
            let length = file.metadata().at(self.path.display_path())?.len();
            file.set_len(length).at(self.path.display_path())?;
            return Err(error).at(self.path.display_path());
        }
        sync_changes(&file).at(self.path.display_path())?;
        self.size = size;
        Ok(())
    }

    /// Extends the image file to `self.size` bytes, which is its length rounded up to whole
    /// sectors, and writes that length to the disk.
    ///
    /// A loop device would ignore an incomplete last sector, and an earlier expansion may have been
    /// killed before its sync.
    pub(crate) fn confirm_size(&self) -> Result<(), Status> {
        let file = self.open_for_writing()?;
        extend_file(&file, self.size, true).at(self.path.display_path())?;
        sync_changes(&file).at(self.path.display_path())
    }

    /// Allocates disk space for the holes of a thick (preallocated) image. Holes come from discards
    /// and from restored backups. The function also rounds the length of any image up to whole
    /// sectors.
    ///
    /// If the holes need more than `available` bytes, the function allocates nothing and fails, so
    /// that the space stays free for the node.
    pub(crate) fn reallocate_holes(&self, available: u64) -> Result<(), Status> {
        let needs_space = !self.metadata.thin && self.hole_bytes > 0;
        let fits = self.hole_bytes <= available;
        let keeps_holes = !needs_space || !fits;
        let file = self.open_for_writing()?;
        extend_file(&file, self.size, keeps_holes).at(self.path.display_path())?;
        if needs_space && !fits {
            let Self { hole_bytes, id, .. } = self;
            let reason =
                format!("{id} needs {hole_bytes} more bytes, but only {available} are free");
            return Err(Status::resource_exhausted(reason));
        }
        Ok(())
    }

    fn open_for_writing(&self) -> Result<File, Status> {
        File::options().write(true).open(&self.path).at(self.path.display_path())
    }
}

/// Returns the number of bytes of a file that are not allocated on the disk.
pub(crate) fn hole_bytes(stat: &Metadata) -> u64 {
    stat.len().saturating_sub(stat.blocks() * 512)
}

/// Allocates disk blocks for the first `size` bytes of a file. The length of the file stays the
/// same if the filesystem allows that.
pub(crate) fn allocate(file: &File, size: u64) -> io::Result<()> {
    let flags = FallocateFlags::KEEP_SIZE;
    match fallocate(file, flags, 0, size) {
        // XFS needs as much free space as the range is long, even for parts that are allocated.
        Err(Errno::NOSPC) => {
            for start in (0..size).step_by(ALLOCATION_STEP as usize) {
                fallocate(file, flags, start, ALLOCATION_STEP.min(size - start))?;
            }
            Ok(())
        }
        // NFS can allocate only without `KEEP_SIZE`.
        Err(Errno::OPNOTSUPP) => Ok(fallocate(file, FallocateFlags::empty(), 0, size)?),
        result => Ok(result?),
    }
}

/// Splits the name of a temporary file, such as `.pvc-1.img.new`, into the image name and the
/// extension. Returns `None` for any other file.
fn parse_temporary_file_name(file_name: &str) -> Option<(&str, &str)> {
    let file_name = file_name.strip_prefix('.')?;
    let extensions = ["img.new", "json.new", "img.deleted"];
    let extension = extensions.into_iter().find(|extension| file_name.ends_with(extension))?;
    let name = file_name.strip_suffix(extension)?.strip_suffix('.')?;
    Some((name, extension))
}

/// Fails with INVALID_ARGUMENT if a volume or snapshot name is not safe to use as a file name.
pub(crate) fn check_name(name: &str) -> Result<(), Status> {
    if is_valid_image_name(name) {
        return Ok(());
    }
    let expected = "at most 200 bytes without '/', and no '.' at the start";
    Err(Status::invalid_argument(format!("invalid name {name:?}: expected {expected}")))
}

/// Creates or truncates a file. A new file gets mode 0600.
fn create_private_file(path: &PinnedPath) -> Result<File, Status> {
    let mut options = File::options();
    options.write(true).create(true).truncate(true).mode(0o600);
    options.open(path).at(path.display_path())
}

/// Removes the permissions of the group and of other users from a file or directory. Does nothing
/// on a read-only disk.
fn make_private(path: &PinnedPath) {
    let mode = fs::metadata(path).map_or(0, |stat| stat.mode());
    if mode & 0o077 != 0
        && let Err(error) = fs::set_permissions(path, Permissions::from_mode(mode & 0o7700))
        && error.kind() != ErrorKind::ReadOnlyFilesystem
    {
        tracing::warn!(%path, %error, "chmod failed; other users of the node can read volumes");
    }
}

/// Removes a file, and succeeds if the file does not exist.
pub(crate) fn remove_if_exists(path: &PinnedPath) -> Result<(), Status> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error).at(path.display_path()),
        _ => Ok(()),
    }
}

fn exists(path: &PinnedPath) -> Result<bool, Status> {
    path.try_exists().at(path.display_path())
}

/// Renames a file, and fails if a file with the new name already exists.
fn rename_without_replacing(from: &PinnedPath, to: &PinnedPath) -> Result<(), Status> {
    match renameat_with(CWD, &**from, CWD, &**to, RenameFlags::NOREPLACE) {
        // Some filesystems, such as ZFS before 2.2, do not support `RENAME_NOREPLACE`.
        Err(Errno::INVAL) if !exists(to)? => fs::rename(from, to).at(to.display_path()),
        result => result.at(to.display_path()),
    }
}

/// Extends a file to at least `size` bytes, and never shrinks the file. Unless `thin` is true, the
/// function also allocates all blocks of the file.
pub(crate) fn extend_file(file: &File, size: u64, thin: bool) -> io::Result<()> {
    if !thin {
        allocate(file, size)?;
    }
    if file.metadata()?.len() < size { file.set_len(size) } else { Ok(()) }
}
