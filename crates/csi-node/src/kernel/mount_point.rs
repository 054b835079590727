//! Finds the mount at a path.
//!
//! The lookup avoids the mount table where it can, because the table grows with each volume on the
//! node.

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

/// The path of the current thread's mount table. A thread can be in another mount namespace than
/// its process.
const MOUNT_TABLE: &str = "/proc/thread-self/mountinfo";

/// The `open` flags that only resolve a path (`O_PATH`). The filesystem is not accessed, so the
/// call also works on a mount that hangs.
pub(crate) const PATH_ONLY: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);

/// The mount that is visible at a path.
///
/// Other mounts at the same path may be hidden under this mount, or under a parent directory's
/// mount.
#[derive(PartialEq)]
pub(crate) struct MountPoint {
    pub(crate) path: PathBuf,
    /// The kernel's ID of the mount, as in `/proc/self/mountinfo`.
    pub(crate) id: u64,
}

impl MountPoint {
    /// Returns the mount at exactly this path, or `None` if the path is not a mount point. This
    /// also works for a mount that does not respond.
    pub(crate) fn at(path: &Path) -> Result<Option<Self>, Status> {
        let with_id = |id| Self { path: path.to_owned(), id };
        match mount_id(path, OFlags::NOFOLLOW) {
            Ok(id) => {
                if let Some(parent) = path.parent()
                    && id == Self::id_of_mount_containing(parent)?
                {
                    return Ok(None);
                }
                Ok(Some(with_id(id)))
            }
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => {
                let Some((parent, name)) = path.parent().zip(path.file_name()) else {
                    return Err(error).at(path);
                };
                // NFS refuses even `O_PATH` for a directory that was removed on the server, so only
                // the mount table can show that mount.
                let mounts = read_mount_table()?;
                let resolved_path = parent.canonicalize().at(path)?.join(name);
                Ok(mounts.at(&resolved_path).map(|mount| with_id(mount.id)))
            }
        }
    }

    /// Returns the ID of the mount that contains the directory `dir`.
    pub(crate) fn id_of_mount_containing(dir: &Path) -> Result<u64, Status> {
        mount_id(&Path::new(".").join(dir), OFlags::empty()).at(dir)
    }

    /// Returns the entry of this mount in the mount table. Fails if the mount no longer exists.
    pub(crate) fn table_entry(&self) -> Result<Mount, Status> {
        find_mount(self.id)?.ok_or_else(|| {
            Status::unavailable(format!("{} was just unmounted", self.path.display()))
        })
    }
}

/// The device and inode numbers of the file at a path, and the flags and filesystem type of its
/// mount.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct PathStat {
    /// The device number of the filesystem that contains the file.
    pub(crate) device: u64,
    pub(crate) inode: u64,
    /// Whether the file is a block device.
    pub(crate) is_device: bool,
    /// The flags of the mount. `RDONLY` is set if the mount or its filesystem is read-only.
    pub(crate) flags: MountFlags,
    /// The magic number of the filesystem type, as `statfs` returns it.
    pub(crate) magic: u32,
}

impl PathStat {
    /// Reads the device number, inode number and mount flags of the file at `path`, without
    /// following a final symlink. This accesses the filesystem, so it can hang.
    pub(crate) fn at(path: &Path) -> Result<Self, Errno> {
        Self::from_file(open(path, PATH_ONLY | OFlags::NOFOLLOW, Mode::empty())?)
    }

    pub(crate) fn from_file(file: impl AsFd) -> Result<Self, Errno> {
        let fs = fstatfs(&file)?;
        let stat_fields = |fields| statx(&file, "", AtFlags::EMPTY_PATH, fields);
        let stat = match stat_fields(StatxFlags::INO | StatxFlags::TYPE) {
            // A FUSE mount of another user reveals only its device number.
            Err(Errno::ACCESS) => stat_fields(StatxFlags::empty())?,
            result => result?,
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

/// Returns all mounts that the driver has, including mounts that are covered by another mount.
pub(crate) fn read_mount_table() -> Result<Mounts, Status> {
    Mounts::read().at(MOUNT_TABLE)
}

/// Returns the mount with this ID. Stops reading the mount table as soon as the mount is found.
pub(crate) fn find_mount(id: u64) -> Result<Option<Mount>, Status> {
    let line_prefix = format!("{id} ");
    let table = BufReader::new(File::open(MOUNT_TABLE).at(MOUNT_TABLE)?);
    for line in table.split(b'\n') {
        let line = line.at(MOUNT_TABLE)?;
        if line.starts_with(line_prefix.as_bytes()) {
            return Ok(Mounts::parse(&line).iter().next().cloned());
        }
    }
    Ok(None)
}

/// Returns the ID of the mount that `path` is on, from `/proc/self/fdinfo`.
///
/// `statx` returns this ID too, but it accesses the filesystem, which can hang.
fn mount_id(path: &Path, flags: OFlags) -> io::Result<u64> {
    let file = open(path, PATH_ONLY | flags, Mode::empty())?;
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd()));
    let info = info.map_err(io::Error::other)?;
    let id = info.lines().find_map(|line| line.strip_prefix("mnt_id:")?.trim().parse().ok());
    id.ok_or_else(|| io::Error::other("the kernel does not report the mount ID"))
}
