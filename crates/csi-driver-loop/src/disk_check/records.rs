//! What the node remembers of each disk, so that it does not take a missing disk for an empty disk,
//! or an old copy for the disk.
//!
//! The files are in `disks`, next to the driver's socket and so on the kubelet's disk:
//!
//! | file | what it is |
//! |---|---|
//! | the ID of a disk, or `_` and the pool while the disk has no ID | a [`DiskRecord`] |
//! | `.forgotten-` and the ID of a disk | the volumes of this disk count as deleted |
//! | `.confirmed-` and a pool | a [`Confirmation`] |
//! | `.troubled` | the [`FaultyPools`] |
//!
//! The CSI specification forbids files next to the socket, but earlier versions read them there after
//! a rollback. So nothing is written before [`RecordStore::enable_files`].

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::generation::FileIdentity;
use crate::host_mounts::DirLocation;
use crate::image_id::{DEFAULT_POOL, is_disk_id};
use crate::images::ImageState;
use crate::os_util::{absolute, is_absent, is_present, replace_file};
use crate::pool_setting::PoolSetting;

/// What versions without pools read, also after a rollback: the directory of the default pool and its
/// path on the disk, while it has images.
const LEGACY_FILE: &str = "place-of-volumes";
const FAULTY_POOLS_FILE: &str = ".troubled";

pub(crate) struct RecordStore {
    dir: PathBuf,
    has_files: AtomicBool,
    cache: Mutex<BTreeMap<String, CachedRecord>>,
}

/// The ID of a disk, and its record.
pub(crate) type KnownDisk = (String, Arc<DiskRecord>);

/// By `volumes/NAME` or `snapshots/NAME`.
pub(crate) type ImageStates = BTreeMap<String, ImageState>;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct DiskRecord {
    pub(crate) node: String,
    pub(crate) pool: String,
    pub(crate) dir: PathBuf,
    /// Where the directory is on its disk: `/` if it is the whole disk.
    #[serde(rename = "place")]
    pub(crate) path_on_disk: PathBuf,
    /// As `statvfs` identifies it. For XFS that is a device number, which another disk can get.
    pub(crate) file_system: Option<u64>,
    pub(crate) has_images: bool,
    /// Whether it has images whose IDs name no disk.
    pub(crate) has_plain_ids: bool,
    /// Versions before 0.2.0 ignore the following fields, and remove them when they write the record.
    #[serde(default)]
    pub(crate) mount_point: Option<PathBuf>,
    #[serde(default)]
    pub(crate) generation: u64,
    #[serde(default, rename = "birth")]
    pub(crate) generation_file: Option<FileIdentity>,
    #[serde(default)]
    pub(crate) images: Option<ImageStates>,
    /// The last state of each image that somebody else has removed or damaged.
    #[serde(default)]
    pub(crate) missing: ImageStates,
}

/// The contents of a directory that the operator wants a pool to use.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Confirmation {
    #[serde(rename = "place")]
    pub(crate) path_on_disk: PathBuf,
    pub(crate) disk: Option<String>,
    pub(crate) generation: Option<(u64, FileIdentity)>,
}

/// The pools that have a fault or may need a confirmation, for commands. Such a pool may have no record.
#[derive(PartialEq, Serialize, Deserialize)]
pub(crate) struct FaultyPools {
    pub(crate) node: String,
    pub(crate) pools: Vec<PoolSetting>,
}

struct CachedRecord {
    record: Arc<DiskRecord>,
    /// None if the record could not be written.
    file: Option<FileVersion>,
}

/// Inode number and time of the last change.
type FileVersion = (u64, i64, i64);

impl DiskRecord {
    pub(crate) fn all_images(&self) -> impl Iterator<Item = (&String, &ImageState)> {
        self.images.iter().flatten().chain(&self.missing)
    }

    pub(crate) fn state(&self, key: &str) -> Option<ImageState> {
        self.images.as_ref()?.get(key).or(self.missing.get(key)).copied()
    }

    pub(crate) fn is_at(&self, location: &DirLocation) -> bool {
        self.path_on_disk == location.path_on_disk
            && self.file_system.is_none_or(|id| id == location.file_system)
    }

    /// Whether a location is what the recorded mount has covered.
    pub(crate) fn is_unmounted(&self, location: &DirLocation) -> bool {
        if let Some((point, dirs_below_mount_point)) =
            self.mount_point.as_ref().zip(location.dirs_below_mount_point.as_ref())
        {
            return dirs_below_mount_point.contains(point);
        }
        // Without the mount, the path starts with the mount point and ends with the recorded path.
        let end = self.path_on_disk.strip_prefix("/").unwrap_or(&self.path_on_disk);
        location.path_on_disk != self.path_on_disk && location.path_on_disk.ends_with(end)
    }
}

impl Confirmation {
    /// An open pool keeps advancing its generation while the operator reads the plan.
    pub(crate) fn covers(&self, now: &Self) -> bool {
        let is_same_file = match (self.generation, now.generation) {
            (Some(old), Some(new)) => old.0 <= new.0 && old.1 == new.1,
            (old, new) => old == new,
        };
        is_same_file && self.path_on_disk == now.path_on_disk && self.disk == now.disk
    }
}

impl RecordStore {
    pub(crate) fn at(socket_dir: &Path) -> Self {
        let dir = socket_dir.join("disks");
        let records = Self { has_files: (!is_absent(&dir)).into(), dir, cache: Mutex::default() };
        records.reload();
        records
    }

    /// Starts saving the records: under a kubelet, which gives each driver its own directory, and
    /// elsewhere with the first image or fault.
    pub(crate) fn enable_files(&self) {
        if !self.has_files.swap(true, Ordering::SeqCst) {
            self.cache
                .lock()
                .iter_mut()
                .for_each(|(disk, cached)| _ = self.save_record(disk, cached));
        }
    }

    /// Takes over what an earlier version has recorded, and forgets empty disks that no pool has now.
    pub(crate) fn tidy(&self, node: &str, dirs: &[&Path]) {
        let earlier = fs::read_to_string(self.legacy_file()).unwrap_or_default();
        if let Some((dir, path)) = earlier.split_once('\n') {
            let dir = absolute(dir.into());
            let is_same =
                |record: &DiskRecord| record.dir == dir && record.path_on_disk == Path::new(path);
            if !self.all().iter().any(|(_, record)| record.has_images && is_same(record)) {
                let (node, pool) = (node.to_owned(), DEFAULT_POOL.to_owned());
                let record = DiskRecord {
                    node,
                    pool,
                    dir,
                    path_on_disk: path.into(),
                    ..DiskRecord::default()
                };
                self.write(None, DiskRecord { has_images: true, has_plain_ids: true, ..record });
            }
        }
        for (disk, record) in self.all() {
            if !record.has_images && !dirs.contains(&&*record.dir) {
                self.retire(&disk, &record);
            }
        }
    }

    /// Reads what others have changed. Deleting a record by hand does the same as `forget-disk`.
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
                && let Ok(mut record) = serde_json::from_slice::<DiskRecord>(&text)
            {
                record.dir = absolute(record.dir);
                cache.insert(disk, CachedRecord { record: Arc::new(record), file: found });
            }
        }
        cache.retain(|disk, cached| {
            let is_forgotten = cached.file.is_some() && is_absent(&self.dir.join(disk));
            if is_forgotten && is_present(&self.dir) {
                _ = self.mark_forgotten(disk);
            }
            !is_forgotten
        });
    }

    /// Does no I/O.
    pub(crate) fn all(&self) -> Vec<KnownDisk> {
        let cache = self.cache.lock();
        cache.iter().map(|(disk, cached)| (disk.clone(), Arc::clone(&cached.record))).collect()
    }

    /// Whether the record of a disk is in its file.
    pub(crate) fn is_saved(&self, disk: Option<&str>, pool: &str) -> bool {
        self.cache.lock().get(&file_name(disk, pool)).is_some_and(|cached| cached.file.is_some())
    }

    pub(crate) fn write(&self, disk: Option<&str>, record: DiskRecord) {
        if record.has_images {
            self.enable_files();
        }
        let (mut cache, name) = (self.cache.lock(), file_name(disk, &record.pool));
        if record.pool == DEFAULT_POOL && record.has_images {
            let text = [&record.dir, &record.path_on_disk]
                .map(|path| path.as_os_str().as_bytes())
                .join(&b'\n');
            if !fs::read(self.legacy_file()).is_ok_and(|old| old == text) {
                report(&self.legacy_file(), save(&self.legacy_file(), &text));
            }
        } else if record.pool == DEFAULT_POOL {
            report(&self.legacy_file(), remove(&self.legacy_file()));
        }
        if !cache.contains_key(&name) {
            _ = remove(&self.forgotten_file(&name));
        }
        let mut cached = CachedRecord { record: Arc::new(record), file: None };
        let saved = self.save_record(&name, &mut cached);
        if cache.insert(name, cached).is_none_or(|old| old.file.is_some()) {
            report(&self.dir, saved);
        }
    }

    /// Removes the record of a disk that has no images of its own any more.
    pub(crate) fn retire(&self, disk: &str, record: &DiskRecord) {
        let mut cache = self.cache.lock();
        cache.remove(disk);
        // Only the IDs of named pools contain the disk. Kubernetes may still retry a deletion.
        if record.pool != DEFAULT_POOL {
            report(&self.dir, self.mark_forgotten(disk));
        }
        report(&self.dir, remove(&self.dir.join(disk)));
    }

    /// Lets the volumes of a disk count as deleted. The running driver notices it.
    pub(crate) fn forget(&self, disk: &str) -> io::Result<()> {
        let record = self.cache.lock().remove(disk).map(|cached| cached.record);
        let earlier = fs::read_to_string(self.legacy_file()).unwrap_or_default();
        if let (Some(record), Some((dir, _))) = (record, earlier.split_once('\n'))
            && record.dir == Path::new(dir)
        {
            // The driver writes it again if the directory has other images now.
            remove(&self.legacy_file())?;
        }
        self.mark_forgotten(disk)?;
        remove(&self.dir.join(disk))
    }

    pub(crate) fn is_forgotten(&self, disk: &str) -> bool {
        is_present(&self.forgotten_file(disk))
    }

    pub(crate) fn confirm(&self, pool: &str, contents: &Confirmation) -> io::Result<()> {
        save(&self.confirmation_file(pool), &serde_json::to_vec(contents)?)
    }

    pub(crate) fn confirmation(&self, pool: &str) -> Option<Confirmation> {
        serde_json::from_slice(&fs::read(self.confirmation_file(pool)).ok()?).ok()
    }

    /// A confirmation counts once.
    pub(crate) fn remove_confirmation(&self, pool: &str) {
        report(&self.dir, remove(&self.confirmation_file(pool)));
    }

    pub(crate) fn faulty(&self) -> Option<FaultyPools> {
        serde_json::from_slice(&fs::read(self.dir.join(FAULTY_POOLS_FILE)).ok()?).ok()
    }

    pub(crate) fn set_faulty(&self, faulty: &FaultyPools) {
        let file = self.dir.join(FAULTY_POOLS_FILE);
        if faulty.pools.is_empty() {
            _ = remove(&file);
        } else if self.has_files.load(Ordering::SeqCst) && self.faulty().as_ref() != Some(faulty) {
            // The caller repeats this every second.
            _ = save(&file, &serde_json::to_vec(faulty).unwrap_or_default());
        }
    }

    fn save_record(&self, name: &str, cached: &mut CachedRecord) -> io::Result<()> {
        if self.has_files.load(Ordering::SeqCst) {
            save(&self.dir.join(name), &serde_json::to_vec(&*cached.record)?)?;
            cached.file = version(&self.dir.join(name));
        }
        Ok(())
    }

    fn mark_forgotten(&self, disk: &str) -> io::Result<()> {
        if is_disk_id(disk) { save(&self.forgotten_file(disk), b"") } else { Ok(()) }
    }

    fn forgotten_file(&self, disk: &str) -> PathBuf {
        self.dir.join(format!(".forgotten-{disk}"))
    }

    fn confirmation_file(&self, pool: &str) -> PathBuf {
        self.dir.join(format!(".confirmed-{pool}"))
    }

    fn legacy_file(&self) -> PathBuf {
        self.dir.with_file_name(LEGACY_FILE)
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
    if !dir.try_exists()? {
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
