//! What the node remembers of each disk, so that it does not take a missing disk for an empty disk,
//! or an old copy for the disk.
//!
//! The files are in `disks`, next to the driver's socket and so on the kubelet's disk:
//!
//! | file | what it is |
//! |---|---|
//! | the ID of a disk, or `_` and the pool while the disk has no ID | a [`Note`] |
//! | `.forgotten-` and the ID of a disk | the volumes of this disk count as deleted |
//! | `.confirmed-` and a pool | a [`Confirmation`] |
//! | `.troubled` | the [`Troubled`] pools |
//!
//! The CSI specification allows no files next to the socket, so `csi-identity verify` reports them.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::generation::Birth;
use crate::id::{DEFAULT, is_disk};
use crate::images::Stamp;
use crate::setting::PoolSetting;
use crate::system::{absolute, replace_file};

/// What versions without pools read, also after a rollback: the directory of the default pool and its
/// place, while it has images.
const EARLIER_FILE: &str = "place-of-volumes";
const TROUBLED: &str = ".troubled";

pub(crate) struct Notes {
    dir: PathBuf,
    /// Also keeps one pool from removing the directory while another pool is about to write to it.
    cache: Mutex<BTreeMap<String, Cached>>,
}

/// The ID of a disk, and its note.
pub(crate) type Noted = (String, Arc<Note>);

/// By `volumes/NAME` or `snapshots/NAME`.
pub(crate) type Stamps = BTreeMap<String, Stamp>;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Note {
    pub(crate) node: String,
    pub(crate) pool: String,
    pub(crate) dir: PathBuf,
    /// Where the directory is on its disk: `/` if it is the whole disk.
    pub(crate) place: PathBuf,
    /// As `statvfs` identifies it. For XFS that is a device number, which another disk can get.
    pub(crate) file_system: Option<u64>,
    pub(crate) has_images: bool,
    /// Whether it has images whose IDs name no disk.
    pub(crate) has_plain_ids: bool,
    /// Versions before 0.2.0 ignore the following fields, and remove them when they write the note.
    #[serde(default)]
    pub(crate) mount_point: Option<PathBuf>,
    #[serde(default)]
    pub(crate) generation: u64,
    /// The birth of the file `generation`, if the disk has that file.
    #[serde(default)]
    pub(crate) birth: Option<Birth>,
    #[serde(default)]
    pub(crate) images: Option<Stamps>,
    /// Whether the directory was renamed while the driver had it open.
    #[serde(default)]
    pub(crate) was_renamed: bool,
}

/// The contents of a directory that the operator wants a pool to use.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Confirmation {
    pub(crate) place: PathBuf,
    pub(crate) disk: Option<String>,
    /// Its number and birth.
    pub(crate) generation: Option<(u64, Birth)>,
}

/// The pools that have a fault or may need a confirmation, for commands. Such a pool may have no note.
#[derive(PartialEq, Serialize, Deserialize)]
pub(crate) struct Troubled {
    pub(crate) node: String,
    pub(crate) pools: Vec<PoolSetting>,
}

struct Cached {
    note: Arc<Note>,
    /// None if the note could not be written.
    file: Option<FileVersion>,
}

/// Inode number and time of the last change.
type FileVersion = (u64, i64, i64);

impl Notes {
    pub(crate) fn at(socket_dir: &Path) -> Self {
        let notes = Self { dir: socket_dir.join("disks"), cache: Mutex::default() };
        notes.reload();
        notes
    }

    /// Takes over what an earlier version has noted, and forgets empty disks that no pool has now.
    pub(crate) fn tidy(&self, node: &str, dirs: &[&Path]) {
        let earlier = fs::read_to_string(self.earlier_file()).unwrap_or_default();
        if let Some((dir, place)) = earlier.split_once('\n') {
            let dir = absolute(dir.into());
            let is_same = |note: &Note| note.dir == dir && note.place == Path::new(place);
            if !self.all().iter().any(|(_, note)| note.has_images && is_same(note)) {
                let (node, pool) = (node.to_owned(), DEFAULT.to_owned());
                let note = Note { node, pool, dir, place: place.into(), ..Note::default() };
                self.write(None, Note { has_images: true, has_plain_ids: true, ..note }, true);
            }
        }
        for (disk, note) in self.all() {
            if !note.has_images && !dirs.contains(&&*note.dir) {
                self.retire(&disk, &note);
            }
        }
    }

    /// Reads what others have changed. Deleting a note by hand does the same as `forget-disk`.
    pub(crate) fn reload(&self) {
        let mut cache = self.cache.lock();
        let files = match self.dir.read_dir() {
            Ok(files) => Vec::from_iter(files.flatten()),
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            Err(_) => return,
        };
        for file in files {
            let disk = file.file_name().to_string_lossy().into_owned();
            if disk.starts_with('.') {
                continue;
            }
            let found = version(&file.path());
            if cache.get(&disk).is_none_or(|old| old.file.is_some() && old.file != found)
                && let Ok(text) = fs::read(file.path())
                && let Ok(mut note) = serde_json::from_slice::<Note>(&text)
            {
                note.dir = absolute(note.dir);
                cache.insert(disk, Cached { note: Arc::new(note), file: found });
            }
        }
        cache.retain(|disk, cached| {
            let is_deleted = || self.dir.join(disk).try_exists().is_ok_and(|exists| !exists);
            let is_forgotten = cached.file.is_some() && is_deleted();
            if is_forgotten && self.dir.exists() {
                _ = self.mark_forgotten(disk);
            }
            !is_forgotten
        });
    }

    /// From memory.
    pub(crate) fn all(&self) -> Vec<Noted> {
        let cache = self.cache.lock();
        cache.iter().map(|(disk, cached)| (disk.clone(), Arc::clone(&cached.note))).collect()
    }

    /// Whether the note of a disk is in its file.
    pub(crate) fn is_saved(&self, disk: Option<&str>, pool: &str) -> bool {
        self.cache.lock().get(&file_name(disk, pool)).is_some_and(|cached| cached.file.is_some())
    }

    /// Saves the note of a disk that a pool has open. CSI wants no files next to the socket, so a note
    /// that is not needed is removed.
    pub(crate) fn write(&self, disk: Option<&str>, note: Note, is_needed: bool) {
        let (mut cache, name) = (self.cache.lock(), file_name(disk, &note.pool));
        if note.pool == DEFAULT && note.has_images {
            let text = [&note.dir, &note.place].map(|it| it.as_os_str().as_bytes()).join(&b'\n');
            if !fs::read(self.earlier_file()).is_ok_and(|old| old == text) {
                report(&self.earlier_file(), save(&self.earlier_file(), &text));
            }
        } else if note.pool == DEFAULT {
            report(&self.earlier_file(), remove(&self.earlier_file()));
        }
        if !cache.contains_key(&name) {
            _ = remove(&self.forgotten_file(&name));
        }
        let file = self.dir.join(&name);
        if !is_needed {
            cache.remove(&name);
            report(&file, remove(&file));
            // Fails while there are notes.
            _ = fs::remove_dir(&self.dir);
            return;
        }
        let saved = save(&file, &serde_json::to_vec(&note).unwrap_or_default());
        let written = saved.is_ok().then(|| version(&file)).flatten();
        let old = cache.insert(name, Cached { note: Arc::new(note), file: written });
        if old.is_none_or(|old| old.file.is_some()) {
            report(&file, saved);
        }
    }

    /// Removes the note of a disk that has no images of its own any more.
    pub(crate) fn retire(&self, disk: &str, note: &Note) {
        let mut cache = self.cache.lock();
        cache.remove(disk);
        // Only the IDs of named pools contain the disk. Kubernetes may still retry a deletion.
        if note.pool != DEFAULT {
            report(&self.dir, self.mark_forgotten(disk));
        }
        report(&self.dir, remove(&self.dir.join(disk)));
        _ = fs::remove_dir(&self.dir);
    }

    /// Lets the volumes of a disk count as deleted. The running driver notices it.
    pub(crate) fn forget(&self, disk: &str) -> io::Result<()> {
        let note = self.cache.lock().remove(disk).map(|cached| cached.note);
        let earlier = fs::read_to_string(self.earlier_file()).unwrap_or_default();
        if let (Some(note), Some((dir, _))) = (note, earlier.split_once('\n'))
            && note.dir == Path::new(dir)
        {
            // The driver writes it again if the directory has other images now.
            remove(&self.earlier_file())?;
        }
        self.mark_forgotten(disk)?;
        remove(&self.dir.join(disk))
    }

    pub(crate) fn is_forgotten(&self, disk: &str) -> bool {
        self.forgotten_file(disk).exists()
    }

    pub(crate) fn confirm(&self, pool: &str, contents: &Confirmation) -> io::Result<()> {
        save(&self.confirmation_file(pool), &serde_json::to_vec(contents)?)
    }

    pub(crate) fn confirmation(&self, pool: &str) -> Option<Confirmation> {
        serde_json::from_slice(&fs::read(self.confirmation_file(pool)).ok()?).ok()
    }

    /// A confirmation counts once.
    pub(crate) fn remove_confirmation(&self, pool: &str) {
        let _writing = self.cache.lock();
        report(&self.dir, remove(&self.confirmation_file(pool)));
        _ = fs::remove_dir(&self.dir);
    }

    pub(crate) fn troubled(&self) -> Option<Troubled> {
        serde_json::from_slice(&fs::read(self.dir.join(TROUBLED)).ok()?).ok()
    }

    pub(crate) fn set_troubled(&self, troubled: &Troubled) {
        let (_writing, file) = (self.cache.lock(), self.dir.join(TROUBLED));
        if troubled.pools.is_empty() {
            report(&file, remove(&file));
            _ = fs::remove_dir(&self.dir);
        } else {
            report(&file, save(&file, &serde_json::to_vec(troubled).unwrap_or_default()));
        }
    }

    fn mark_forgotten(&self, disk: &str) -> io::Result<()> {
        if is_disk(disk) { save(&self.forgotten_file(disk), b"") } else { Ok(()) }
    }

    fn forgotten_file(&self, disk: &str) -> PathBuf {
        self.dir.join(format!(".forgotten-{disk}"))
    }

    fn confirmation_file(&self, pool: &str) -> PathBuf {
        self.dir.join(format!(".confirmed-{pool}"))
    }

    fn earlier_file(&self) -> PathBuf {
        self.dir.with_file_name(EARLIER_FILE)
    }
}

fn file_name(disk: Option<&str>, pool: &str) -> String {
    disk.map_or_else(|| format!("_{pool}"), str::to_owned)
}

fn version(file: &Path) -> Option<FileVersion> {
    fs::metadata(file).ok().map(|file| (file.ino(), file.ctime(), file.ctime_nsec()))
}

fn save(file: &Path, content: &[u8]) -> io::Result<()> {
    let dir = file.with_file_name("");
    if !dir.exists() {
        fs::create_dir_all(&dir)?;
        fs::File::open(dir.join(".."))?.sync_all()?;
    }
    replace_file(file, content)
}

fn remove(file: &Path) -> io::Result<()> {
    match fs::remove_file(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Volumes have to work also while the kubelet's disk is full.
fn report(file: &Path, result: io::Result<()>) {
    if let Err(error) = result {
        tracing::warn!(file = %file.display(), %error, "cannot update the node's record of its disks");
    }
}
