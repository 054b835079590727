//! Stores a *record* of each disk on the node: the disk's ID, its mount point, its change counter
//! (the *generation*), and the list of its images. With these records, the driver does not mistake
//! a missing disk for an empty disk, or an old copy for the current disk.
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
//! The CSI specification forbids files next to the socket, but nodes have their records there, and
//! no pool can hold the record of its own missing disk. So the driver knowingly breaks the rule
//! CSI-ID-174 of `verify`.
//!
//! A record that cannot be saved stays in memory, because volumes must work while the kubelet's
//! disk is full.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::generation::FileIdentity;
use crate::host_mounts::DirLocation;
use crate::image_id::{DEFAULT_POOL, is_disk_id};
use crate::images::ImageState;
use crate::os_util::{FileVersion, is_absent, is_present, replace_file, to_absolute};
use crate::pool_setting::PoolSetting;

/// The name of a file next to the socket, which says that the disk of the default pool has images.
/// The driver converts the file into a [`DiskRecord`].
///
/// The first line is the value of `--data-dir`, such as `/mnt/disk/data`. The second line is the
/// same directory relative to the root of its filesystem, such as `/data`.
const PLACE_FILE: &str = "place-of-volumes";
const FAULTY_POOLS_FILE: &str = ".troubled";

/// Stores what the node remembers about each disk, such as its ID and its list of images. Each disk
/// has a file in a directory next to the driver's socket, and the files are cached in memory.
pub(crate) struct RecordStore {
    dir: PathBuf,
    /// The saved description of each disk that the node knows. The key is the name of the file that
    /// stores the description.
    cache: Mutex<BTreeMap<String, CachedRecord>>,
}

/// A disk that the driver has used on this node, with the description that the node has saved of
/// that disk.
#[derive(Clone)]
pub(crate) struct KnownDisk {
    /// The ID of the disk. For a disk that has no ID yet, the value is an underscore followed by
    /// the pool's name, such as `_default`.
    pub(crate) id: String,
    pub(crate) record: Arc<DiskRecord>,
}

/// The states of the images of a disk. Each key is `volumes/NAME` or `snapshots/NAME`.
pub(crate) type ImageStates = BTreeMap<String, ImageState>;

/// The description of one disk that the node saves outside that disk: where the disk was mounted,
/// its change counter, and its list of images. With this description, the driver detects a missing
/// disk or an outdated copy.
///
/// A stored description may lack `mount_point` and all later fields.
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
    /// The ID of the disk's filesystem, as `statvfs` reports it. For XFS, the ID is a device
    /// number, which another disk can get later.
    #[serde(rename = "file_system")]
    pub(crate) filesystem_id: Option<u64>,
    /// Whether the disk has any volume or snapshot, including missing and unfinished images.
    pub(crate) has_images: bool,
    /// Whether the disk has images whose CSI IDs contain no disk ID, such as `node-1/pvc-1`.
    pub(crate) has_plain_ids: bool,
    /// The mount point of the filesystem that contained the pool's directory.
    #[serde(default)]
    pub(crate) mount_point: Option<PathBuf>,
    /// The last value that the driver has written to the disk's change counter. A copy of the disk
    /// with a lower counter is outdated.
    #[serde(default)]
    pub(crate) generation: u64,
    /// The creation time and inode number of the file `generation` on the disk. Both values differ
    /// in a file-by-file copy of the disk, so the driver can recognize a copy.
    #[serde(default, rename = "birth")]
    pub(crate) generation_file: Option<FileIdentity>,
    /// The state of each image on the disk, or `None` if the file has no list of images.
    #[serde(default)]
    pub(crate) images: Option<ImageStates>,
    /// The last known state of each image that somebody other than the driver has removed or
    /// damaged.
    #[serde(default)]
    pub(crate) missing: ImageStates,
    /// The images that another process, such as a backup tool, has replaced or truncated while no
    /// pod used them. That process may still be writing them. Each entry has the form
    /// `volumes/pvc-1`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) rewritten: BTreeSet<String>,
}

/// The operator's approval for a pool to use the current contents of its directory, for example a
/// restored backup. The command `confirm-disk` saves this value for the driver.
///
/// The fields identify the contents that the operator has seen, so the approval does not apply to
/// another disk that is mounted later.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Confirmation {
    #[serde(rename = "place")]
    pub(crate) path_on_disk: PathBuf,
    /// The ID of the disk that the operator has approved with `confirm-disk`, or `None` if that
    /// disk has no ID.
    pub(crate) disk: Option<String>,
    /// The change counter of the disk that the operator has approved, and the creation time and
    /// inode number of the counter's file. The value is `None` if the disk has no counter.
    pub(crate) generation: Option<(u64, FileIdentity)>,
}

/// The pools that the driver cannot use, or whose real disk may not be mounted yet.
///
/// The driver saves this list in a file, so that CLI commands such as `confirm-disk` also find a
/// pool that has never been usable.
#[derive(PartialEq, Serialize, Deserialize)]
pub(crate) struct FaultyPools {
    pub(crate) node: String,
    pub(crate) pools: Vec<PoolSetting>,
}

/// The in-memory copy of the node's description of one disk, with the inode number and change time
/// of the file that stores the description.
struct CachedRecord {
    record: Arc<DiskRecord>,
    /// The inode number and change time of the file when it was last read or written, or `None` if
    /// the cached content has not been saved to the file yet.
    file_version: Option<FileVersion>,
}

impl DiskRecord {
    /// Returns the name (such as `volumes/pvc-1`) and the saved state of each image of this disk,
    /// including the images whose files somebody has removed or damaged.
    pub(crate) fn all_images(&self) -> impl Iterator<Item = (&String, &ImageState)> {
        self.images.iter().flatten().chain(&self.missing)
    }

    /// Returns the state that the node has saved for an image of this disk, even if the image's
    /// files have since been removed. `key` has the form `volumes/pvc-1`. Returns `None` for an
    /// unknown image.
    pub(crate) fn image_state(&self, key: &str) -> Option<ImageState> {
        self.images.as_ref()?.get(key).or(self.missing.get(key)).copied()
    }

    /// Returns whether `location` has the same filesystem ID and the same path that the node has
    /// saved for this disk.
    pub(crate) fn is_at(&self, location: &DirLocation) -> bool {
        self.path_on_disk == location.path_on_disk
            && self.filesystem_id.is_none_or(|id| id == location.filesystem_id)
    }

    /// Returns whether this disk is no longer mounted at its saved mount point. `location` says on
    /// which filesystem the pool's directory is now.
    pub(crate) fn is_unmounted(&self, location: &DirLocation) -> bool {
        if let Some(mount_point) = &self.mount_point
            && let Some(dirs_without_mount) = &location.dirs_below_mount_point
        {
            return dirs_without_mount.contains(mount_point);
        }
        // Without the mount, the path starts with the mount point and ends with the recorded path.
        let suffix = self.path_on_disk.strip_prefix("/").unwrap_or(&self.path_on_disk);
        location.path_on_disk != self.path_on_disk && location.path_on_disk.ends_with(suffix)
    }
}

impl Confirmation {
    /// Returns whether the disk that the operator has approved with `confirm-disk` (`self`) is
    /// still the disk in the pool's directory (`current`).
    ///
    /// The disk's change counter may be higher now, because the driver can keep using the pool
    /// while the command waits for the operator to type "yes".
    pub(crate) fn applies_to(&self, current: &Self) -> bool {
        let is_same_file = match (self.generation, current.generation) {
            (Some((number, file)), Some((current_number, current_file))) => {
                number <= current_number && file == current_file
            }
            (None, None) => true,
            _ => false,
        };
        is_same_file && self.path_on_disk == current.path_on_disk && self.disk == current.disk
    }
}

impl RecordStore {
    /// Loads the descriptions that a driver has saved of its disks. `socket_dir` is the directory
    /// of that driver's socket.
    pub(crate) fn load(socket_dir: &Path) -> Self {
        let dir = socket_dir.join("disks");
        let records = Self { dir, cache: Mutex::default() };
        records.reload();
        records
    }

    /// Updates the node's saved list of disks at startup. Adds the disk that [`PLACE_FILE`] names,
    /// and removes each disk that has no images and whose directory is not in `pool_dirs`.
    pub(crate) fn migrate_and_prune(&self, node: &str, pool_dirs: &[&Path]) {
        self.import_place_file(node);
        for KnownDisk { id, record } in self.all() {
            if !record.has_images && !pool_dirs.contains(&&*record.dir) {
                self.retire(&id, &record);
            }
        }
    }

    /// Reads the files that describe the node's disks again, if another process has changed or
    /// deleted them.
    ///
    /// Deleting the file of a disk by hand has the same effect as the command `forget-disk`: the
    /// disk's volumes count as deleted.
    pub(crate) fn reload(&self) {
        let mut cache = self.cache.lock();
        let files = match self.dir.read_dir() {
            Ok(files) => Vec::from_iter(files.flatten()),
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            Err(_) => return,
        };
        for file in files {
            let name = file.file_name().to_string_lossy().into_owned();
            if name.starts_with('.') {
                continue;
            }
            let file_version = read_file_version(&file.path());
            // A cached record that is not saved yet is newer than its file.
            let needs_reading = cache.get(&name).is_none_or(|cached| {
                cached.file_version.is_some() && cached.file_version != file_version
            });
            if needs_reading
                && let Ok(text) = fs::read(file.path())
                && let Ok(mut record) = serde_json::from_slice::<DiskRecord>(&text)
            {
                record.dir = to_absolute(record.dir);
                cache.insert(name, CachedRecord { record: Arc::new(record), file_version });
            }
        }
        cache.retain(|name, cached| {
            let is_deleted = cached.file_version.is_some() && is_absent(&self.dir.join(name));
            if is_deleted && is_present(&self.dir) {
                _ = self.mark_forgotten(name);
            }
            !is_deleted
        });
    }

    /// Returns all disks that the node remembers, whether or not they are mounted now. The result
    /// comes from memory, without I/O.
    pub(crate) fn all(&self) -> Vec<KnownDisk> {
        let cache = self.cache.lock();
        cache
            .iter()
            .map(|(id, cached)| KnownDisk { id: id.clone(), record: Arc::clone(&cached.record) })
            .collect()
    }

    /// Returns whether the node's latest description of a disk has been saved to a file, and does
    /// not exist only in memory. If `disk_id` is `None`, the pool's name identifies the disk.
    pub(crate) fn is_saved(&self, disk_id: Option<&str>, pool: &str) -> bool {
        let name = record_file_name(disk_id, pool);
        self.cache.lock().get(&name).is_some_and(|cached| cached.file_version.is_some())
    }

    /// Stores the node's description of a disk in memory and in a file. A failure to write the file
    /// is only logged.
    pub(crate) fn write(&self, disk_id: Option<&str>, record: DiskRecord) {
        let mut cache = self.cache.lock();
        let name = record_file_name(disk_id, &record.pool);
        if !cache.contains_key(&name) {
            _ = remove_if_exists(&self.forgotten_file(&name));
        }
        let mut cached = CachedRecord { record: Arc::new(record), file_version: None };
        let result = self.save_record(&name, &mut cached);
        let result = result.and_then(|()| self.remove_place_file_of(&cached.record.dir));
        let previous = cache.insert(name, cached);
        // Only the first of several failures in a row is logged.
        if previous.is_none_or(|previous| previous.file_version.is_some()) {
            log_failure(&self.dir, result);
        }
    }

    /// Removes a disk from the node's saved list of disks. Call this only if the disk has no
    /// images, or if all its images are now listed under another disk ID.
    pub(crate) fn retire(&self, disk_id: &str, record: &DiskRecord) {
        let mut cache = self.cache.lock();
        cache.remove(disk_id);
        // Kubernetes may still retry a deletion with a volume ID that contains this disk ID. Only
        // the volume IDs of named pools contain a disk ID.
        if record.pool != DEFAULT_POOL {
            log_failure(&self.dir, self.mark_forgotten(disk_id));
        }
        log_failure(&self.dir, remove_if_exists(&self.dir.join(disk_id)));
    }

    /// Removes a disk from the node's saved list of disks, and creates a file which says that the
    /// disk's volumes count as deleted. A running driver notices the change.
    pub(crate) fn forget(&self, disk_id: &str) -> io::Result<()> {
        let cached = self.cache.lock().remove(disk_id);
        if let Some(cached) = cached {
            self.remove_place_file_of(&cached.record.dir)?;
        }
        self.mark_forgotten(disk_id)?;
        remove_if_exists(&self.dir.join(disk_id))
    }

    /// Returns whether the node has given up a disk, for example after the command `forget-disk`,
    /// so that the disk's volumes count as deleted.
    pub(crate) fn is_forgotten(&self, disk_id: &str) -> bool {
        is_present(&self.forgotten_file(disk_id))
    }

    /// Saves a file which tells the driver that the operator has approved the current contents of a
    /// pool's directory with the command `confirm-disk`.
    pub(crate) fn save_confirmation(
        &self,
        pool: &str,
        confirmation: &Confirmation,
    ) -> io::Result<()> {
        save_file(&self.confirmation_file(pool), &serde_json::to_vec(confirmation)?)
    }

    /// Reads the operator's approval of a pool's disk, which the command `confirm-disk` has saved
    /// in a file. Returns `None` if that file does not exist or cannot be read.
    pub(crate) fn confirmation(&self, pool: &str) -> Option<Confirmation> {
        let text = fs::read(self.confirmation_file(pool)).ok()?;
        serde_json::from_slice(&text).ok()
    }

    /// Removes the file that the command `confirm-disk` has saved for a pool, because the
    /// operator's approval of a disk applies only once.
    pub(crate) fn remove_confirmation(&self, pool: &str) {
        log_failure(&self.dir, remove_if_exists(&self.confirmation_file(pool)));
    }

    /// Reads the list of faulty pools that the driver has saved in a file. Returns `None` if that
    /// file does not exist or cannot be read.
    pub(crate) fn faulty_pools(&self) -> Option<FaultyPools> {
        let text = fs::read(self.dir.join(FAULTY_POOLS_FILE)).ok()?;
        serde_json::from_slice(&text).ok()
    }

    /// Saves the list of faulty pools, or removes the file if the list is empty.
    pub(crate) fn set_faulty_pools(&self, faulty: &FaultyPools) {
        let file = self.dir.join(FAULTY_POOLS_FILE);
        if faulty.pools.is_empty() {
            _ = remove_if_exists(&file);
        } else if self.faulty_pools().as_ref() != Some(faulty) {
            // An error is ignored, because the caller retries every second.
            _ = save_file(&file, &serde_json::to_vec(faulty).unwrap_or_default());
        }
    }

    /// Adds the disk that [`PLACE_FILE`] names to the node's list of disks, unless the list already
    /// has that disk. The file is removed as soon as a saved record replaces it.
    fn import_place_file(&self, node: &str) {
        let Some((dir, path_on_disk)) = self.read_place_file() else { return };
        let is_recorded = self.all().iter().any(|KnownDisk { record, .. }| {
            record.has_images && record.dir == dir && record.path_on_disk == path_on_disk
        });
        if is_recorded {
            log_failure(&self.dir, self.remove_place_file_of(&dir));
            return;
        }
        let record = DiskRecord {
            node: node.to_owned(),
            pool: DEFAULT_POOL.to_owned(),
            dir,
            path_on_disk,
            has_images: true,
            has_plain_ids: true,
            ..DiskRecord::default()
        };
        self.write(None, record);
    }

    /// Returns the directory that [`PLACE_FILE`] names, and the path of that directory on its disk.
    fn read_place_file(&self) -> Option<(PathBuf, PathBuf)> {
        let text = fs::read_to_string(self.place_file()).ok()?;
        let (dir, path_on_disk) = text.split_once('\n')?;
        Some((to_absolute(dir.into()), path_on_disk.into()))
    }

    /// Removes [`PLACE_FILE`] if it names `dir`. An outdated file would bring its disk back at the
    /// next start.
    fn remove_place_file_of(&self, dir: &Path) -> io::Result<()> {
        match self.read_place_file() {
            Some((named_dir, _)) if named_dir == dir => remove_if_exists(&self.place_file()),
            _ => Ok(()),
        }
    }

    /// Writes the node's description of a disk to the file `name`.
    fn save_record(&self, name: &str, cached: &mut CachedRecord) -> io::Result<()> {
        let file = self.dir.join(name);
        save_file(&file, &serde_json::to_vec(&*cached.record)?)?;
        cached.file_version = read_file_version(&file);
        Ok(())
    }

    /// Creates the empty file `.forgotten-DISK_ID`, which says that the volumes of this disk count
    /// as deleted. Does nothing if `disk_id` is not a valid disk ID.
    fn mark_forgotten(&self, disk_id: &str) -> io::Result<()> {
        if is_disk_id(disk_id) { save_file(&self.forgotten_file(disk_id), b"") } else { Ok(()) }
    }

    fn forgotten_file(&self, disk_id: &str) -> PathBuf {
        self.dir.join(format!(".forgotten-{disk_id}"))
    }

    fn confirmation_file(&self, pool: &str) -> PathBuf {
        self.dir.join(format!(".confirmed-{pool}"))
    }

    fn place_file(&self) -> PathBuf {
        self.dir.with_file_name(PLACE_FILE)
    }
}

/// Returns the name of the file in which the node describes a disk. The name is the disk ID, or an
/// underscore and the pool's name if the disk has no ID.
fn record_file_name(disk_id: Option<&str>, pool: &str) -> String {
    match disk_id {
        Some(disk_id) => disk_id.to_owned(),
        None => format!("_{pool}"),
    }
}

fn read_file_version(file: &Path) -> Option<FileVersion> {
    fs::metadata(file).ok().as_ref().map(FileVersion::from_metadata)
}

/// Writes a file atomically and durably, and creates its directory first if necessary.
fn save_file(file: &Path, content: &[u8]) -> io::Result<()> {
    let dir = file.with_file_name("");
    if !dir.try_exists()? {
        fs::create_dir_all(&dir)?;
        fs::File::open(dir.join(".."))?.sync_all()?;
    }
    replace_file(file, content)
}

fn remove_if_exists(file: &Path) -> io::Result<()> {
    match fs::remove_file(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Logs a warning if `result` is an error from updating a file in which the node describes its
/// disks.
///
/// The error is not returned, because volumes must also work while the kubelet's disk is full.
fn log_failure(file: &Path, result: io::Result<()>) {
    if let Err(error) = result {
        tracing::warn!(file = %file.display(), %error, "cannot update the node's record of its disks");
    }
}
