//! Finds out what is mounted at a staging path, and whether pods may use that mount.

use std::fs;
use std::path::Path;
use std::time::Duration;

use tonic::Status;

use crate::disk::superblock::Superblock;
use crate::error::At;
use crate::kernel::device::BlockDevice;
use crate::kernel::inspect;
use crate::kernel::mount_point::{MountPoint, PathStat};
use crate::source::SourceKind;

/// The `statfs` magic numbers of common network filesystems, by the name of their type.
///
/// If the magic number of a mount matches, its type is known without reading the mount table.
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
    /// The mount is broken or is not the expected volume, so no pod may use it.
    Unusable(UnusableReason),
}

/// The reason why no pod may use the mount at a staging path.
pub(crate) enum UnusableReason {
    /// The filesystem has become read-only after an error.
    TurnedReadOnly,
    /// The mount does not work, or is not the expected volume. Holds the message for the user.
    Other(String),
}

impl UnusableReason {
    pub(crate) fn message(&self) -> &str {
        match self {
            Self::TurnedReadOnly => "the filesystem has turned read-only",
            Self::Other(message) => message,
        }
    }
}

impl StagingState {
    /// Inspects the mount at `staging_path`, and compares it with the volume's `source`.
    ///
    /// `expects_read_only` says whether the volume is supposed to be mounted read-only.
    pub(crate) fn read(
        source: &SourceKind,
        staging_path: &Path,
        expects_read_only: bool,
        timeout: Duration,
    ) -> Result<Self, Status> {
        let Some(mount_point) = MountPoint::at(staging_path)? else { return Ok(Self::NotMounted) };
        let stat = match inspect::stat_mount(&mount_point, timeout) {
            Ok(Ok(stat)) => stat,
            Ok(Err(reason)) => return Ok(Self::Unusable(UnusableReason::Other(reason))),
            Err(error) => {
                if let SourceKind::Disk(device) = source
                    && mount_point.table_entry()?.device != device.number
                {
                    return Self::unrelated_mount(&mount_point);
                }
                return Err(error);
            }
        };
        let mut is_frozen = false;
        let is_expected_volume = match source {
            SourceKind::Disk(device) if stat.device == device.number => {
                let superblock =
                    inspect::call_on_disk(device, timeout, read_superblock_with_retry)??;
                // While ext4 is mounted writable, the kernel clears `needs_recovery` only during a
                // freeze. A read-only mount also lacks the flag, but does not use `is_frozen`.
                is_frozen = superblock.needs_recovery == Some(false);
                stat.inode == superblock.root_inode
            }
            SourceKind::Disk(_) => false,
            SourceKind::Directory(dir) => PathStat::at(dir).at(dir)?.is_same_file(&stat),
            SourceKind::Share { fs_type, .. } => has_fs_type(&mount_point, &stat, fs_type)?,
        };
        if !is_expected_volume {
            return Self::unrelated_mount(&mount_point);
        }
        let has_turned_read_only = if stat.is_read_only() {
            // After an error, older kernels make the filesystem read-only and leave the mount `rw`.
            !expects_read_only && mount_point.table_entry()?.has_option("rw")
        } else {
            // On a frozen filesystem, this check would block.
            !is_frozen && inspect::refuses_writes(&mount_point, &stat, timeout)?
        };
        if has_turned_read_only {
            return Ok(Self::Unusable(UnusableReason::TurnedReadOnly));
        }
        Ok(Self::Working(stat))
    }

    /// Returns the `Unusable` state for a mount that is not the expected volume.
    fn unrelated_mount(mount_point: &MountPoint) -> Result<Self, Status> {
        let fs_type = mount_point.table_entry()?.fs_type;
        let message = format!("another {fs_type} is mounted at the staging path");
        Ok(Self::Unusable(UnusableReason::Other(message)))
    }
}

/// Reads the superblock of a disk, and retries once after an error.
///
/// The read also proves that the disk still responds. The mount would not notice a dead disk until
/// a pod does I/O.
fn read_superblock_with_retry(device: &BlockDevice) -> Result<Superblock, Status> {
    // The first read can return the error of an earlier write.
    Superblock::read(device).or_else(|_| Superblock::read(device))
}

/// Returns whether an existing mount may have been created by `mount -t FS_TYPE` with the given
/// `fs_type`.
///
/// The comparison is loose and ignores the server address. Mount helpers rewrite the address and
/// turn `nfs` into `nfs4`, and some use a type name that differs from the kernel's name.
fn has_fs_type(mount_point: &MountPoint, stat: &PathStat, fs_type: &str) -> Result<bool, Status> {
    let main_type = fs_type.split('.').next().unwrap_or_default();
    if SHARE_MAGIC_NUMBERS.contains(&(main_type, stat.magic)) {
        return Ok(true);
    }
    let kernel_types = fs::read_to_string("/proc/filesystems").unwrap_or_default();
    if !kernel_types.split_whitespace().any(|name| name == main_type) {
        return Ok(true);
    }
    Ok(mount_point.table_entry()?.fs_type.starts_with(main_type))
}
