//! Reads and writes the two files that identify a disk: `disk-id` and `generation`.
//!
//! A copy of a disk has the same ID as the disk. As in mdadm, a change counter, the *generation*,
//! distinguishes an old copy from the current disk. The driver increments the counter whenever the
//! images change, first on the disk and then in the description of the disk that the node saves.

use std::fs::{File, Metadata};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::time::UNIX_EPOCH;

use csi_node::At;
use rustix::fs::{IFlags, Mode, OFlags, ioctl_getflags, ioctl_setflags, open};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use tonic::Status;

use crate::host_mounts::PinnedPath;
use crate::image_id::is_disk_id;
use crate::os_util::replace_file;

pub(crate) const DISK_ID_FILE: &str = "disk-id";
pub(crate) const GENERATION_FILE: &str = "generation";

/// The size in bytes of the file `generation`, which stores a disk's change counter. The size is
/// one full block.
///
/// Btrfs would keep a smaller file in its metadata, where a direct read does not reach the disk.
const GENERATION_FILE_SIZE: usize = 4096;

/// The content of a pool's file `generation`: a counter that increases whenever the pool's images
/// change. An outdated copy of the disk has a lower counter than the disk itself.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Generation {
    /// The ID of the disk on which this change counter was written.
    pub(crate) disk: String,
    pub(crate) number: u64,
    /// Whether the pool's real disk may not be mounted yet. This is true if the pool was started in
    /// an empty directory that could be a mount point, and has never had an image.
    #[serde(default)]
    pub(crate) is_tentative: bool,
    /// The node that has written this counter, or `None` if the file names no node.
    #[serde(default)]
    pub(crate) node: Option<String>,
    /// The counter that the disk had before `node` first wrote it, or `None` if it had no counter.
    #[serde(default)]
    pub(crate) arrived_with: Option<u64>,
    /// The creation time and inode number of the file that stores this value. A copy of that file
    /// has another creation time and inode number.
    #[serde(skip)]
    pub(crate) file: FileIdentity,
}

/// The creation time and inode number of a file, which distinguish the file from its copies.
///
/// `cp`, `tar` and `rsync` keep neither value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct FileIdentity {
    /// The creation time, in nanoseconds since 1970. Some filesystems report the creation time only
    /// on newer kernels.
    pub(crate) time: Option<u64>,
    pub(crate) inode: u64,
}

impl FileIdentity {
    /// Returns whether two identities belong to the same file.
    ///
    /// The creation times decide if both are known, because some filesystems give a file another
    /// inode number with each mount.
    pub(crate) fn is_same(self, other: Self) -> bool {
        match (self.time, other.time) {
            (Some(time), Some(other_time)) => time == other_time,
            _ => self.inode == other.inode,
        }
    }

    fn from_metadata(metadata: &Metadata) -> Self {
        let created = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        let time = created.map(|time| time.as_nanos() as u64).filter(|time| *time > 0);
        Self { time, inode: metadata.ino() }
    }
}

impl Generation {
    /// Returns the counter with which the disk has arrived on `node`, or `None` if it had none.
    ///
    /// Only that value shows whether a moved disk is outdated, because `node` keeps counting.
    pub(crate) fn number_on_arrival(&self, node: &str) -> Option<u64> {
        if self.node.as_deref() == Some(node) { self.arrived_with } else { Some(self.number) }
    }

    /// Reads the disk's change counter from the file `generation` in a pool's directory. Returns
    /// `None` if the file is missing or damaged.
    pub(crate) fn read(pool_dir: &PinnedPath) -> Result<Option<Self>, Status> {
        let Some((text, metadata)) = read_if_exists(&pool_dir.join(GENERATION_FILE))? else {
            return Ok(None);
        };
        let Ok(generation) = serde_json::from_slice::<Self>(&text) else { return Ok(None) };
        Ok(Some(Self { file: FileIdentity::from_metadata(&metadata), ..generation }))
    }

    /// Writes this change counter to the file `generation` in a pool's directory, and syncs the
    /// file. Stores the file's creation time and inode number in `self.file`.
    ///
    /// The function overwrites the file in place, which also works on a full disk. The JSON text is
    /// within one sector, so a power cut cannot leave a part of the old text.
    pub(crate) fn write(&mut self, pool_dir: &PinnedPath) -> io::Result<()> {
        let mut options = File::options();
        options.write(true).create(true).mode(0o600);
        let file = options.open(pool_dir.join(GENERATION_FILE))?;
        let metadata = file.metadata()?;
        let is_new_file = metadata.len() == 0;
        if is_new_file {
            // Only Btrfs has this flag, which also turns compression off.
            _ = ioctl_getflags(&file)
                .and_then(|flags| ioctl_setflags(&file, flags | IFlags::NOCOW));
        }
        let mut text = serde_json::to_vec(self)?;
        text.resize(GENERATION_FILE_SIZE - 1, b' ');
        text.push(b'\n');
        file.write_all_at(&text, 0)?;
        file.sync_data()?;
        if is_new_file {
            file.sync_all()?;
            pool_dir.handle().sync_all()?;
        }
        self.file = FileIdentity::from_metadata(&metadata);
        Ok(())
    }
}

/// Reads the `disk-id` file of a pool. Returns `None` if the file is missing or damaged.
pub(crate) fn read_disk_id(pool_dir: &PinnedPath) -> Result<Option<String>, Status> {
    let Some((text, _)) = read_if_exists(&pool_dir.join(DISK_ID_FILE))? else { return Ok(None) };
    let id = String::from_utf8_lossy(&text).trim().to_owned();
    Ok(is_disk_id(&id).then_some(id))
}

/// Creates or replaces the `disk-id` file of a pool atomically.
pub(crate) fn write_disk_id(pool_dir: &PinnedPath, id: &str) -> io::Result<()> {
    replace_file(&pool_dir.join(DISK_ID_FILE), format!("{id}\n").as_bytes())
}

/// Returns the first block and the metadata of a file, or `None` if the file does not exist.
fn read_if_exists(path: &PinnedPath) -> Result<Option<(Vec<u8>, Metadata)>, Status> {
    match read_without_access_time(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some).at(path.display_path()),
    }
}

/// Returns the first block and the metadata of a file, without updating the file's access time.
/// Writing a new access time would wake an idle disk.
fn read_without_access_time(path: &PinnedPath) -> io::Result<(Vec<u8>, Metadata)> {
    let open_with = |flags| open(&**path, flags | OFlags::CLOEXEC, Mode::empty());
    let descriptor = match open_with(OFlags::NOATIME) {
        // Only root and the owner of a file may use this flag.
        Err(Errno::PERM) => open_with(OFlags::empty())?,
        result => result?,
    };
    let file = File::from(descriptor);
    let mut text = Vec::with_capacity(GENERATION_FILE_SIZE);
    (&file).take(GENERATION_FILE_SIZE as u64).read_to_end(&mut text)?;
    Ok((text, file.metadata()?))
}
