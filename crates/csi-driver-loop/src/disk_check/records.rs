//! Stores the node's record of each disk. With these records, the driver does not mistake a missing
//! disk for an empty disk, or an old copy for the current disk.
//!
//! The files are in the directory `disks` next to the driver's socket, on the kubelet's disk:
//!
//! | file name | meaning |
//! |---|---|
//! | `DISK_ID`, or `_POOL` while the disk has no ID | a [`DiskRecord`] |
//! | `.forgotten-DISK_ID` | the volumes of this disk count as deleted |
//! | `.confirmed-POOL` | a [`Confirmation`] |
//! | `.troubled` | the [`FaultyPools`] |
//!
//! Other versions of the driver read these files, so the file names and JSON fields must not
//! change.
//!
//! The CSI specification forbids files next to the socket, but earlier versions read the records
//! there after a rollback. So the records stay in memory until [`RecordStore::enable_files`] is
//! called. A record that cannot be saved also stays in memory, because volumes must work while the
//! kubelet's disk is full.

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

/// The name of the file in which driver versions without pools record their disk.
///
/// The file has two lines: the directory of the default pool, and the path of that directory on its
/// disk. The driver keeps the file while the default pool has images, so that a rollback is safe.
const LEGACY_FILE: &str = "place-of-volumes";
const FAULTY_POOLS_FILE: &str = ".troubled";

/// The node's disk records: a directory of files next to the socket, with a cache in memory.
pub(crate) struct RecordStore {
    dir: PathBuf,
    has_files: AtomicBool,
    /// All disk records, by the name of their file.
    cache: Mutex<BTreeMap<String, CachedRecord>>,
}

/// The ID of a disk, and its record.
pub(crate) type KnownDisk = (String, Arc<DiskRecord>);

/// The states of the images of a disk. Each key is `volumes/NAME` or `snapshots/NAME`.
pub(crate) type ImageStates = BTreeMap<String, ImageState>;

/// The node's record of one disk: where the disk was mounted, its generation, and its images.
///
/// Versions before 0.2.0 ignore `mount_point` and all later fields, and remove these fields when
/// they write the record.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct DiskRecord {
    pub(crate) node: String,
    /// The name of the pool that last used the disk.
    pub(crate) pool: String,
    /// The directory of the pool that last used the disk.
    pub(crate) dir: PathBuf,
    /// The path of the pool's directory relative to the root of its filesystem: `/` if the pool is
    /// the whole disk.
    #[serde(rename = "place")]
    pub(crate) path_on_disk: PathBuf,
    /// As `statvfs` identifies it. For XFS that is a device number, which another disk can get.
    pub(crate) file_system: Option<u64>,
    /// Whether the disk has any volume or snapshot, including missing and unfinished images.
    pub(crate) has_images: bool,
    /// Whether the disk has images whose CSI IDs contain no disk ID, such as `node-1/pvc-1`.
    pub(crate) has_plain_ids: bool,
    /// The mount point of the filesystem that contained the pool's directory.
    #[serde(default)]
    pub(crate) mount_point: Option<PathBuf>,
    /// The last generation number that the driver has written to the disk.
    #[serde(default)]
    pub(crate) generation: u64,
    /// The creation time and inode number of the disk's generation file. A file-by-file copy of the
    /// disk has other values.
    #[serde(default, rename = "birth")]
    pub(crate) generation_file: Option<FileIdentity>,
    /// The state of each image on the disk, or `None` if an earlier version has written the record.
    #[serde(default)]
    pub(crate) images: Option<ImageStates>,
    /// The last known state of each image that somebody other than the driver has removed or
    /// damaged.
    #[serde(default)]
    pub(crate) missing: ImageStates,
}

/// The operator's permission, given with `confirm-disk`, for a pool to use its current directory.
///
/// The fields identify the contents that the operator has seen, so the confirmation does not apply
/// to another disk that is mounted later.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Confirmation {
    #[serde(rename = "place")]
    pub(crate) path_on_disk: PathBuf,
    /// The ID of the confirmed disk, or `None` if the disk has no ID.
    pub(crate) disk: Option<String>,
    /// The generation number of the confirmed disk, and the identity of its generation file.
    pub(crate) generation: Option<(u64, FileIdentity)>,
}

/// The list of pools that have a fault or may need `confirm-disk`.
///
/// The driver saves this list for commands, because a faulty pool may have no disk record.
#[derive(PartialEq, Serialize, Deserialize)]
pub(crate) struct FaultyPools {
    pub(crate) node: String,
    pub(crate) pools: Vec<PoolSetting>,
}

/// A disk record in memory, with the version of the file that stores the record.
struct CachedRecord {
    record: Arc<DiskRecord>,
    /// None if the record could not be written.
    file: Option<FileVersion>,
}

/// Inode number and time of the last change.
type FileVersion = (u64, i64, i64);

impl DiskRecord {
    /// Returns the key and state of each image in this record, including the missing images.
    pub(crate) fn all_images(&self) -> impl Iterator<Item = (&String, &ImageState)> {
        self.images.iter().flatten().chain(&self.missing)
    }

    pub(crate) fn state(&self, key: &str) -> Option<ImageState> {
        self.images.as_ref()?.get(key).or(self.missing.get(key)).copied()
    }

    /// Returns whether a location has the same filesystem ID and path as the recorded disk.
    pub(crate) fn is_at(&self, location: &DirLocation) -> bool {
        self.path_on_disk == location.path_on_disk
            && self.file_system.is_none_or(|id| id == location.file_system)
    }

    /// Returns whether the recorded disk is unmounted, so that the pool's directory is now on the
    /// filesystem below the disk's mount point. `location` is the directory's current location.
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

    /// Saves all disk records to files, now and after each later change.
    ///
    /// Under a kubelet, which gives each driver its own directory, the driver calls this at
    /// startup. Elsewhere, the driver calls this when the first image or fault appears.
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

    /// Updates the cache with the record files that other processes have changed or deleted.
    ///
    /// Deleting a record file by hand has the same effect as `forget-disk`.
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

    /// Returns all disks that the node has a record of. The result comes from memory, without I/O.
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
        // Kubernetes may still retry a deletion with a volume ID that contains this disk ID. Only
        // the volume IDs of named pools contain a disk ID.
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

    /// Reads the confirmation that `confirm-disk` has saved for a pool, if there is one.
    pub(crate) fn confirmation(&self, pool: &str) -> Option<Confirmation> {
        serde_json::from_slice(&fs::read(self.confirmation_file(pool)).ok()?).ok()
    }

    /// Removes the saved confirmation of a pool, because each confirmation applies only once.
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

    /// Writes a cached record to the file `name`, unless records are kept only in memory.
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
