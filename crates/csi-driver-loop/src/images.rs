//! Image files, and what is known about them.

use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::ops::Not;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use csi_node::At;
use rustix::fs::{CWD, FallocateFlags, RenameFlags, fallocate, renameat_with};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use tonic::Status;

use crate::file_system::FileSystem;
use crate::id::{Id, is_file_name};

/// Sizes are multiples of this, because a loop device leaves out the rest of a sector.
pub(crate) const SIZE_UNIT: u64 = 4096;

/// How much is allocated at once on a disk that is nearly full.
const PIECE: u64 = 8 << 20;

/// A directory of images: the volumes or the snapshots of a pool.
///
/// | file | what it is |
/// |---|---|
/// | `pvc-1.img` and `pvc-1.json` | an image and its description |
/// | `.pvc-1.img.new` and `.pvc-1.json.new` | the same, not finished yet |
/// | `.pvc-1.img.deleted` | an image that was deleted |
///
/// Only the hidden ones are ever removed without a request. All else may be somebody's data, even if
/// one of the two files is missing.
#[derive(Clone)]
pub(crate) struct Images {
    pub(crate) dir: PathBuf,
    node: String,
}

/// A volume or a snapshot.
pub(crate) struct Image {
    /// Unique in the cluster: see [`Id`].
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) path: PathBuf,
    pub(crate) size: u64,
    /// Bytes that take no space on the disk.
    pub(crate) holes: u64,
    pub(crate) facts: Facts,
}

/// What the image file itself does not say. `{"fs": "ext4"}` is enough when somebody has to write it
/// again.
#[derive(Serialize, Deserialize)]
pub(crate) struct Facts {
    /// None for raw block volumes.
    pub(crate) fs: Option<FileSystem>,
    /// Takes space only when it is written.
    #[serde(default)]
    pub(crate) thin: bool,
    #[serde(default)]
    pub(crate) source: Option<Source>,
    #[serde(default = "SystemTime::now")]
    pub(crate) created: SystemTime,
    /// Bytes of the disk that are needed when blocks shared with another image are written.
    #[serde(default)]
    pub(crate) reserved: u64,
    /// Whether it was created as a raw block volume, and has got its file system from its user.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(crate) was_raw: bool,
    /// Whether it was created with the blocks of its source, and not with a copy of them.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(crate) shares_blocks: bool,
    /// The disk that its ID names. None if it was created in the default pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) disk: Option<String>,
    /// The claim that it was created for, as `namespace/name`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) claim: Option<String>,
}

/// An image as far as it can be read.
pub(crate) struct Entry {
    pub(crate) name: String,
    pub(crate) size: u64,
    /// Bytes that it takes on the disk, with those that it shares.
    pub(crate) allocated: u64,
    /// None if it is damaged.
    pub(crate) facts: Option<Facts>,
}

/// The ID of what an image was copied from.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Source {
    Volume(String),
    Snapshot(String),
}

impl Facts {
    pub(crate) fn new(fs: Option<FileSystem>, thin: bool, source: Option<Source>) -> Self {
        let (created, disk, claim) = (SystemTime::now(), None, None);
        Self {
            fs,
            thin,
            source,
            created,
            reserved: 0,
            was_raw: false,
            shares_blocks: false,
            disk,
            claim,
        }
    }
}

impl Source {
    /// The rest of the ID changes when the disk moves to another node.
    pub(crate) fn name(&self) -> &str {
        self.id().rsplit('/').next().unwrap_or_default()
    }

    pub(crate) fn id(&self) -> &str {
        match self {
            Self::Volume(id) | Self::Snapshot(id) => id,
        }
    }
}

impl Images {
    /// The directory with this name in that of a pool.
    pub(crate) fn at(pool: &Path, name: &str, node: &str) -> Self {
        Self { dir: pool.join(name), node: node.to_owned() }
    }

    /// Whether the crash of an earlier version may have interrupted a copy. These made the description
    /// last. [`recover`](Self::recover) removes the traces.
    pub(crate) fn was_copying(&self, is_first_start: bool) -> Result<bool, Status> {
        Ok(self.files()?.iter().any(|file| match (file.strip_suffix(".img"), hidden(file)) {
            // Version 0.1.0 leaves this. It is never removed, and can have other causes.
            (Some(name), _) => is_first_start && !self.file(name, "json").exists(),
            (_, Some((name, "img.new"))) => !self.hidden(name, "json.new").exists(),
            _ => false,
        }))
    }

    /// Finishes or removes what a crash has interrupted, and reports everything that is odd.
    pub(crate) fn recover(&self) -> Result<(), Status> {
        let mut files = self.files()?;
        // An unfinished image goes before its description, as `was_copying` expects.
        files.sort();
        for file in files {
            let Some((name, extension)) = hidden(&file) else { continue };
            tracing::info!(path = %self.dir.join(&file).display(), "ending an interrupted call");
            if let Err(error) = self.end_interrupted(name, extension) {
                tracing::warn!(error = error.message(), "cannot end an interrupted call");
            }
        }
        for file in self.files()? {
            let odd = match file.rsplit_once('.') {
                Some((name, "img")) if self.file(name, "json").exists() => None,
                Some((name, "img" | "json")) => self.get(name).err(),
                _ => Some(Status::internal(format!(
                    "{}: unknown file",
                    self.dir.join(&file).display()
                ))),
            };
            if let Some(odd) = odd {
                tracing::warn!(reason = odd.message(), "left alone");
            }
        }
        Ok(())
    }

    fn end_interrupted(&self, name: &str, extension: &str) -> Result<(), Status> {
        let (image, json) = (self.file(name, "img"), self.file(name, "json"));
        let path = self.hidden(name, extension);
        match extension {
            // It was complete when the image got its name.
            "json.new" if image.exists() && !json.exists() => fs::rename(&path, json).at(&path),
            "img.deleted" if !image.exists() => remove(&json).and_then(|()| remove(&path)),
            _ => remove(&path),
        }
    }

    /// The image with this name, if there is one.
    pub(crate) fn get(&self, name: &str) -> Result<Option<Image>, Status> {
        if !is_file_name(name) {
            return Ok(None);
        }
        let (json, path) = (self.file(name, "json"), self.file(name, "img"));
        let missing = |missing: &Path, other: &Path| {
            let (missing, other) = (missing.display(), other.display());
            Status::failed_precondition(format!("{missing} is missing, but {other} exists"))
        };
        let facts: Facts = match fs::read(&json) {
            Ok(text) => serde_json::from_slice(&text).map_err(|error| {
                Status::failed_precondition(format!("{} is damaged: {error}", json.display()))
            })?,
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error).at(&json),
            Err(_) if path.exists() => return Err(missing(&json, &path)),
            Err(_) => return Ok(None),
        };
        let file = match fs::metadata(&path) {
            // It may have been deleted since.
            Err(error) if error.kind() == ErrorKind::NotFound && !json.exists() => return Ok(None),
            Err(error) if error.kind() == ErrorKind::NotFound => return Err(missing(&path, &json)),
            file => file.at(&path)?,
        };
        Ok(Some(Image {
            id: Id { disk: facts.disk.as_deref(), name }.on(&self.node),
            name: name.to_owned(),
            path,
            // Images of version 0.1 may end in the middle of a sector.
            size: file.len().next_multiple_of(SIZE_UNIT),
            holes: holes(&file),
            facts,
        }))
    }

    /// All images, also damaged ones, and the bytes that all files take on the disk. Logs nothing.
    pub(crate) fn scan(&self) -> Result<(Vec<Entry>, u64), Status> {
        let (mut entries, mut total) = (Vec::new(), 0);
        for file in fs::read_dir(&self.dir).at(&self.dir)? {
            let file = file.at(&self.dir)?;
            // It may have been deleted since.
            let Ok(metadata) = file.metadata() else { continue };
            let file = file.file_name().to_string_lossy().into_owned();
            total += metadata.blocks() * 512;
            let Some(name) = file.strip_suffix(".img").filter(|it| is_file_name(it)) else {
                continue;
            };
            let text = fs::read(self.file(name, "json")).ok();
            entries.push(Entry {
                name: name.to_owned(),
                size: metadata.len().next_multiple_of(SIZE_UNIT),
                allocated: metadata.blocks() * 512,
                facts: text.and_then(|text| serde_json::from_slice(&text).ok()),
            });
        }
        entries.sort_by(|a, b| a.name.cmp(&b.name));
        Ok((entries, total))
    }

    /// All images that are whole, sorted by name.
    pub(crate) fn list(&self) -> Result<Vec<Image>, Status> {
        let mut images = Vec::new();
        for file in self.files()? {
            let name = file.strip_suffix(".json").filter(|name| is_file_name(name));
            match name.map_or(Ok(None), |name| self.get(name)) {
                Ok(image) => images.extend(image),
                Err(error) => tracing::warn!(reason = error.message(), "left out"),
            }
        }
        images.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(images)
    }

    /// Creates an image: a copy of another one, or an empty one with a file system. `copy` returns
    /// whether the two share their blocks.
    pub(crate) fn create(
        &self,
        name: &str,
        size: u64,
        mut facts: Facts,
        from: Option<&Image>,
        copy: impl Fn(&Image, &File) -> Result<bool, Status>,
    ) -> Result<Image, Status> {
        check_name(name)?;
        let (new_image, new_json) = (self.hidden(name, "img.new"), self.hidden(name, "json.new"));
        let mut write = || {
            let file = self.begin(name)?;
            if let Some(from) = from
                && copy(from, &file)?
            {
                facts.shares_blocks = true;
                facts.reserved = if from.facts.thin && facts.thin { 0 } else { from.size };
            }
            resize(&file, size, facts.thin).at(&new_image)?;
            if let (None, Some(fs)) = (from, facts.fs) {
                fs.make(&new_image, size, facts.thin)?;
            }
            file.sync_all().at(&new_image)?;
            self.write_facts(name, &facts)?;
            // A crash between the two is made good at the next start.
            let image = self.file(name, "img");
            rename_new(&new_image, &image)?;
            fs::rename(&new_json, self.file(name, "json")).at(&new_json)?;
            self.sync()
        };
        if let Err(error) = write() {
            self.abandon(name);
            return Err(error);
        }
        self.get(name)?.ok_or_else(|| Status::internal(format!("{name}: deleted by somebody")))
    }

    /// Gives a function a small, empty file system, in the place where this image is about to be made.
    pub(crate) fn with_sample<T>(
        &self,
        name: &str,
        fs: FileSystem,
        function: impl FnOnce(&Path) -> T,
    ) -> Result<T, Status> {
        check_name(name)?;
        let (path, size) = (self.hidden(name, "img.new"), fs.min_size());
        let made = self.begin(name).and_then(|file| file.set_len(size).at(&path));
        let result = made.and_then(|()| fs.make(&path, size, true)).map(|()| function(&path));
        self.abandon(name);
        result
    }

    /// Stores the changed facts of an image.
    pub(crate) fn update(&self, image: &Image) -> Result<(), Status> {
        let new_json = self.hidden(&image.name, "json.new");
        self.write_facts(&image.name, &image.facts)?;
        fs::rename(&new_json, self.file(&image.name, "json")).at(&new_json)?;
        self.sync()
    }

    /// Deletes an image with this name, also one that is damaged.
    pub(crate) fn delete(&self, name: &str) -> Result<(), Status> {
        let (path, deleted) = (self.file(name, "img"), self.hidden(name, "img.deleted"));
        match fs::rename(&path, &deleted) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error).at(&path),
            _ => remove(&self.file(name, "json"))?,
        }
        self.sync()?;
        remove(&deleted)
    }

    /// The names of all images, also of those that are damaged.
    pub(crate) fn names(&self) -> Result<Vec<String>, Status> {
        let files = self.files()?.into_iter();
        let names = files.filter_map(|file| Some(file.strip_suffix(".img")?.to_owned()));
        Ok(names.filter(|name| is_file_name(name)).collect())
    }

    /// The file of an image. It may be missing.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.file(name, "img")
    }

    /// Makes the two files of an unfinished image.
    fn begin(&self, name: &str) -> Result<File, Status> {
        let (new_image, new_json) = (self.hidden(name, "img.new"), self.hidden(name, "json.new"));
        File::create(&new_json).at(&new_json)?;
        File::create(&new_image).at(&new_image)
    }

    /// What cannot be removed now is removed at the next start.
    fn abandon(&self, name: &str) {
        // An image that has its name already gets its description then.
        if remove(&self.hidden(name, "img.new")).is_ok() && !self.path(name).exists() {
            let _ = remove(&self.hidden(name, "json.new"));
        }
    }

    fn write_facts(&self, name: &str, facts: &Facts) -> Result<(), Status> {
        let path = self.hidden(name, "json.new");
        let file = File::create(&path).at(&path)?;
        serde_json::to_writer(&file, facts).at(&path)?;
        file.sync_all().at(&path)
    }

    fn file(&self, name: &str, extension: &str) -> PathBuf {
        self.dir.join(format!("{name}.{extension}"))
    }

    /// No image has a name that starts with a dot.
    fn hidden(&self, name: &str, extension: &str) -> PathBuf {
        self.dir.join(format!(".{name}.{extension}"))
    }

    fn files(&self) -> Result<Vec<String>, Status> {
        let files = fs::read_dir(&self.dir).at(&self.dir)?;
        let names = files.map(|file| Ok(file?.file_name().to_string_lossy().into_owned()));
        names.collect::<io::Result<_>>().at(&self.dir)
    }

    /// Makes sure that a crash of the machine does not undo renamed and removed files.
    fn sync(&self) -> Result<(), Status> {
        File::open(&self.dir).and_then(|dir| dir.sync_all()).at(&self.dir)
    }
}

impl Image {
    /// Makes the image larger. A loop device does not see it yet.
    pub(crate) fn grow(&mut self, size: u64) -> Result<(), Status> {
        let file = File::options().write(true).open(&self.path).at(&self.path)?;
        if let Err(error) = resize(&file, size, self.facts.thin) {
            // The disk is full, and a part of the space may be taken.
            file.set_len(self.size).at(&self.path)?;
            return Err(error).at(&self.path);
        }
        file.sync_all().at(&self.path)?;
        self.size = size;
        Ok(())
    }

    /// Gives an image that ends in the middle of a sector the size that is reported for it.
    pub(crate) fn fill_last_sector(&self) -> Result<(), Status> {
        let file = File::options().write(true).open(&self.path);
        file.and_then(|file| file.set_len(self.size)).at(&self.path)
    }

    /// Takes the space again that a hole has freed or a restored backup has left out, and fills the
    /// last sector. If that is more than `available`, the space stays free for the rest of the node.
    pub(crate) fn take_space(&self, available: u64) -> Result<(), Status> {
        let is_needed = !self.facts.thin && self.holes > 0;
        let fits = self.holes <= available;
        let file = File::options().write(true).open(&self.path).at(&self.path)?;
        resize(&file, self.size, !is_needed || !fits).at(&self.path)?;
        if is_needed && !fits {
            let Self { holes, id, .. } = self;
            let reason = format!("{id} lacks {holes} bytes, but only {available} are free");
            return Err(Status::resource_exhausted(reason));
        }
        Ok(())
    }
}

/// Bytes of a file that take no space on the disk.
pub(crate) fn holes(file: &Metadata) -> u64 {
    file.len().saturating_sub(file.blocks() * 512)
}

/// Takes the space for the holes of a file, up to this size.
pub(crate) fn allocate(file: &File, flags: FallocateFlags, size: u64) -> io::Result<()> {
    match fallocate(file, flags, 0, size) {
        // XFS wants as much free space as the range has, also where that is allocated.
        Err(Errno::NOSPC) => (0..size)
            .step_by(PIECE as usize)
            .try_for_each(|start| Ok(fallocate(file, flags, start, PIECE.min(size - start))?)),
        result => Ok(result?),
    }
}

/// The image and the extension of a file that only an interrupted call leaves.
fn hidden(file: &str) -> Option<(&str, &str)> {
    let file = file.strip_prefix('.')?;
    let extension =
        ["img.new", "json.new", "img.deleted"].into_iter().find(|it| file.ends_with(it))?;
    Some((file.strip_suffix(extension)?.strip_suffix('.')?, extension))
}

pub(crate) fn check_name(name: &str) -> Result<(), Status> {
    if is_file_name(name) {
        return Ok(());
    }
    let expected = "at most 200 bytes without '/', and no '.' at the start";
    Err(Status::invalid_argument(format!("invalid name {name:?}: expected {expected}")))
}

fn remove(path: &Path) -> Result<(), Status> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error).at(path),
        _ => Ok(()),
    }
}

/// Renames a file, unless the new name is taken.
fn rename_new(from: &Path, to: &Path) -> Result<(), Status> {
    match renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
        // Not every file system can do that, such as ZFS before 2.2.
        Err(Errno::INVAL) if !to.exists() => fs::rename(from, to).at(to),
        result => result.at(to),
    }
}

/// Sets the size. Without `thin`, all space is taken now, so that no other volume gets it.
fn resize(file: &File, size: u64, thin: bool) -> io::Result<()> {
    if !thin {
        allocate(file, FallocateFlags::empty(), size)?;
    }
    file.set_len(size)
}
