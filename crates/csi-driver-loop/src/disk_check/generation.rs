//! Reads and writes the two files that identify a disk: `disk-id` and `generation`.
//!
//! A copy of a disk has the same ID as the disk. As in mdadm, a counter distinguishes an old copy
//! from the current disk. The driver increments the counter whenever the images change, first on
//! the disk and then in the node's record.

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

/// The file fills a block. Btrfs would keep a smaller file in its metadata, where a direct read does
/// not reach the disk.
const LENGTH: usize = 4096;

/// The content of a pool's `generation` file: a counter that increases whenever the images change.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Generation {
    /// The ID of the disk that the counter belongs to.
    pub(crate) disk: String,
    pub(crate) number: u64,
    /// Whether the pool has never had an image, and its directory may be the mount point of a disk
    /// that is not mounted yet.
    #[serde(default)]
    pub(crate) is_tentative: bool,
    /// The creation time and inode number of the generation file itself.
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
        self.time.zip(other.time).map_or(self.inode == other.inode, |(own, other)| own == other)
    }
}

impl Generation {
    /// None if the file is missing or damaged.
    pub(crate) fn read(pool: &PinnedPath) -> Result<Option<Self>, Status> {
        let parse = |(text, file): (Vec<u8>, Metadata)| {
            Some(Self { file: identity(&file), ..serde_json::from_slice(&text).ok()? })
        };
        Ok(read(&pool.join(GENERATION_FILE))?.and_then(parse))
    }

    /// Overwrites the file in place, which also works on a full disk. The text is within one sector,
    /// so a power cut cannot tear it.
    pub(crate) fn write(&mut self, pool: &PinnedPath) -> io::Result<()> {
        let mut options = File::options();
        let file = options.write(true).create(true).mode(0o600).open(pool.join(GENERATION_FILE))?;
        let before = file.metadata()?;
        if before.len() == 0 {
            // Only Btrfs has this flag, which also turns compression off.
            _ = ioctl_getflags(&file)
                .and_then(|flags| ioctl_setflags(&file, flags | IFlags::NOCOW));
        }
        let mut text = serde_json::to_vec(self)?;
        text.resize(LENGTH - 1, b' ');
        text.push(b'\n');
        file.write_all_at(&text, 0)?;
        file.sync_data()?;
        if before.len() == 0 {
            file.sync_all()?;
            pool.dir().sync_all()?;
        }
        self.file = identity(&before);
        Ok(())
    }
}

/// None if the file is missing or damaged.
pub(crate) fn read_disk_id(pool: &PinnedPath) -> Result<Option<String>, Status> {
    let text = read(&pool.join(DISK_ID_FILE))?.map(|(text, _)| text).unwrap_or_default();
    Ok(Some(String::from_utf8_lossy(&text).trim().to_owned()).filter(|id| is_disk_id(id)))
}

pub(crate) fn write_disk_id(pool: &PinnedPath, id: &str) -> io::Result<()> {
    replace_file(&pool.join(DISK_ID_FILE), format!("{id}\n").as_bytes())
}

/// A new access time would wake an idle disk.
fn read(path: &PinnedPath) -> Result<Option<(Vec<u8>, Metadata)>, Status> {
    let open = |flags| open(&**path, flags | OFlags::CLOEXEC, Mode::empty());
    let read = || {
        let file = File::from(match open(OFlags::NOATIME) {
            Err(Errno::PERM) => open(OFlags::empty())?,
            file => file?,
        });
        let mut text = Vec::with_capacity(LENGTH);
        (&file).take(LENGTH as u64).read_to_end(&mut text)?;
        io::Result::Ok((text, file.metadata()?))
    };
    match read() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        found => found.map(Some).at(path.display_path()),
    }
}

fn identity(file: &Metadata) -> FileIdentity {
    let created = file.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    let time = created.map(|time| time.as_nanos() as u64).filter(|time| *time > 0);
    FileIdentity { time, inode: file.ino() }
}
