//! The mount at a path, found without the mount table: that grows with each volume of the node.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, ErrorKind};
use std::os::fd::{AsFd, AsRawFd};
use std::path::{Path, PathBuf};

use csi_identity::{Mount, Mounts};
use rustix::fs::{AtFlags, FileType, Mode, OFlags, StatxFlags, fstatfs, makedev, open, statx};
use rustix::io::Errno;
use rustix::mount::MountFlags;
use tonic::Status;

use super::mount_flags;
use crate::error::At;

/// A thread can have other mounts than its process.
const MOUNT_TABLE: &str = "/proc/thread-self/mountinfo";

/// Opens a place, and does not ask its filesystem.
pub(crate) const PATH_ONLY: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);

/// The mount that a process gets at a path. Others may be hidden under it, or under a directory above.
pub(crate) struct MountPoint {
    pub(crate) path: PathBuf,
    pub(crate) id: u64,
}

impl MountPoint {
    /// What is mounted exactly here. It works for a mount that does not answer.
    pub(crate) fn at(path: &Path) -> Result<Option<Self>, Status> {
        let id = match (mount_id(path, OFlags::NOFOLLOW), path.parent(), path.file_name()) {
            (Err(error), ..) if error.kind() == ErrorKind::NotFound => None,
            (Ok(id), Some(dir), _) => (id != Self::id_of_mount_containing(dir)?).then_some(id),
            // NFS refuses even this for a directory that is gone.
            (Err(_), Some(dir), Some(name)) => read_mount_table()?
                .at(&dir.canonicalize().at(path)?.join(name))
                .map(|mount| mount.id),
            (id, ..) => Some(id.at(path)?),
        };
        Ok(id.map(|id| Self { path: path.to_owned(), id }))
    }

    /// The ID of the mount that has this directory.
    pub(crate) fn id_of_mount_containing(dir: &Path) -> Result<u64, Status> {
        mount_id(&Path::new(".").join(dir), OFlags::empty()).at(dir)
    }

    /// Its line in the mount table.
    pub(crate) fn table_entry(&self) -> Result<Mount, Status> {
        let gone = || Status::unavailable(format!("{} was just unmounted", self.path.display()));
        find_mount(self.id)?.ok_or_else(gone)
    }
}

/// What a process sees at a path.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct PathStat {
    pub(crate) device: u64,
    pub(crate) inode: u64,
    /// Whether it is the file of a block device.
    pub(crate) is_device: bool,
    /// `RDONLY` is also set if only the filesystem is read-only.
    pub(crate) flags: MountFlags,
    /// The kernel's number for the type of the filesystem.
    pub(crate) magic: u32,
}

impl PathStat {
    /// Asks the filesystem, and so may hang.
    pub(crate) fn at(path: &Path) -> Result<Self, Errno> {
        Self::from_file(open(path, PATH_ONLY | OFlags::NOFOLLOW, Mode::empty())?)
    }

    pub(crate) fn from_file(file: impl AsFd) -> Result<Self, Errno> {
        let fs = fstatfs(&file)?;
        let stat = |fields| statx(&file, "", AtFlags::EMPTY_PATH, fields);
        let stat = match stat(StatxFlags::INO | StatxFlags::TYPE) {
            // A FUSE mount of another user tells only its device.
            Err(Errno::ACCESS) => stat(StatxFlags::empty())?,
            stat => stat?,
        };
        Ok(Self {
            device: makedev(stat.stx_dev_major, stat.stx_dev_minor),
            inode: stat.stx_ino,
            is_device: FileType::from_raw_mode(stat.stx_mode.into()) == FileType::BlockDevice,
            flags: mount_flags::from_statfs(fs.f_flags as u32),
            magic: fs.f_type as u32,
        })
    }

    pub(crate) fn is_same_file(&self, other: &Self) -> bool {
        (self.device, self.inode) == (other.device, other.inode)
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.flags.contains(MountFlags::RDONLY)
    }
}

/// All mounts of this process, also hidden ones.
pub(crate) fn read_mount_table() -> Result<Mounts, Status> {
    Mounts::read().at(MOUNT_TABLE)
}

/// Reads the mount table only as far as needed.
pub(crate) fn find_mount(id: u64) -> Result<Option<Mount>, Status> {
    let start = format!("{id} ");
    for line in BufReader::new(File::open(MOUNT_TABLE).at(MOUNT_TABLE)?).split(b'\n') {
        let line = line.at(MOUNT_TABLE)?;
        if line.starts_with(start.as_bytes()) {
            return Ok(Mounts::parse(&line).iter().next().cloned());
        }
    }
    Ok(None)
}

/// `statx` has it too, but asks the filesystem.
fn mount_id(path: &Path, flags: OFlags) -> io::Result<u64> {
    let file = open(path, PATH_ONLY | flags, Mode::empty())?;
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd()));
    let info = info.map_err(io::Error::other)?;
    let id = info.lines().find_map(|line| line.strip_prefix("mnt_id:")?.trim().parse().ok());
    id.ok_or_else(|| io::Error::other("the kernel does not report the mount ID"))
}
