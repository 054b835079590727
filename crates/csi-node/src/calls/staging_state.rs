//! Finds out what is mounted at a staging path, and whether pods may use that mount.

use std::fs;
use std::path::Path;
use std::time::Duration;

use tonic::Status;

use crate::disk::superblock::Superblock;
use crate::error::At;
use crate::kernel::device::BlockDevice;
use crate::kernel::inspect::{self, TURNED_READ_ONLY};
use crate::kernel::mount_point::{MountPoint, PathStat};
use crate::source::SourceKind;

/// The `statfs` magic numbers of common network filesystems, by the name of their type.
///
/// A match saves reading the mount table.
const SHARE_MAGIC_NUMBERS: [(&str, u32); 6] = [
    ("nfs", 0x6969),
    ("nfs4", 0x6969),
    ("fuse", 0x6573_5546),
    ("cifs", 0xfe53_4d42),
    ("smb3", 0xfe53_4d42),
    ("ceph", 0x00c3_6400),
];

/// The state of the mount at a volume's staging path.
pub(crate) enum StagingState {
    /// Nothing is mounted at the staging path.
    NotMounted,
    /// The expected volume is mounted, and its filesystem works.
    Working(PathStat),
    /// The mount is broken or is not the expected volume, so no pod may use it. Holds the reason.
    Unusable(String),
}

impl StagingState {
    /// Inspects the mount at `staging_path`, and compares it with the volume's `source`.
    ///
    /// `expects_read_only` says whether the volume is supposed to be mounted read-only.
    pub(crate) fn read(
        source: &SourceKind,
        path: &Path,
        is_read_only: bool,
        timeout: Duration,
    ) -> Result<Self, Status> {
        let Some(point) = MountPoint::at(path)? else { return Ok(Self::NotMounted) };
        let other = || {
            let reason =
                format!("another {} is mounted at the staging path", point.table_entry()?.fs_type);
            Ok(Self::Unusable(reason))
        };
        let view = match (inspect::stat_mount(&point, timeout), source) {
            (Ok(Ok(view)), _) => view,
            (Ok(Err(reason)), _) => return Ok(Self::Unusable(reason)),
            (Err(_), SourceKind::Disk(disk)) if point.table_entry()?.device != disk.number => {
                return other();
            }
            (Err(error), _) => return Err(error),
        };
        let (is_ours, is_frozen) = match source {
            SourceKind::Disk(device) if view.device == device.number => {
                let found = inspect::call_on_disk(device, timeout, read_superblock_with_retry)??;
                (view.inode == found.root_inode, found.needs_recovery == Some(false))
            }
            SourceKind::Disk(_) => (false, false),
            SourceKind::Directory(dir) => (PathStat::at(dir).at(dir)?.is_same_file(&view), false),
            SourceKind::Share { fs_type, .. } => (has_fs_type(&point, &view, fs_type)?, false),
        };
        if !is_ours {
            return other();
        }
        let has_stopped = if view.is_read_only() {
            // Older kernels make the filesystem read-only, and leave the mount as it is.
            !is_read_only && point.table_entry()?.has_option("rw")
        } else {
            !is_frozen && inspect::refuses_writes(&point, &view, timeout)?
        };
        Ok(if has_stopped { Self::Unusable(TURNED_READ_ONLY.into()) } else { Self::Working(view) })
    }
}

/// Reads the superblock of a disk, and retries once after an error.
///
/// The read also proves that the disk still responds. The mount would not notice a dead disk until
/// a pod does I/O.
fn read_superblock_with_retry(device: &BlockDevice) -> Result<Superblock, Status> {
    // The first read reports an earlier write that has failed.
    Superblock::read(device).or_else(|_| Superblock::read(device))
}

/// Returns whether a mount can be the result of `mount -t fs_type`.
///
/// The comparison is loose, because mount helpers rewrite the address, turn `nfs` into `nfs4`, and
/// have types that the kernel does not know.
fn has_fs_type(point: &MountPoint, view: &PathStat, fs_type: &str) -> Result<bool, Status> {
    let name = fs_type.split('.').next().unwrap_or_default();
    let known = || fs::read_to_string("/proc/filesystems").unwrap_or_default();
    Ok(SHARE_MAGIC_NUMBERS.contains(&(name, view.magic))
        || !known().split_whitespace().any(|it| it == name)
        || point.table_entry()?.fs_type.starts_with(name))
}
