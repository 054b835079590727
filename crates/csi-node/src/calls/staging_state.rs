//! What is at a staging path, and whether a pod may get it.

use std::fs;
use std::path::Path;
use std::time::Duration;

use tonic::Status;

use crate::disk::superblock::Superblock;
use crate::error::At;
use crate::kernel::device::Device;
use crate::kernel::inspect::{self, TURNED_READ_ONLY};
use crate::kernel::mount_point::{Point, View};
use crate::source::Kind;

/// The kernel's numbers for the usual shares, which spare a look at the mount table.
const SHARES: [(&str, u32); 6] = [
    ("nfs", 0x6969),
    ("nfs4", 0x6969),
    ("fuse", 0x6573_5546),
    ("cifs", 0xfe53_4d42),
    ("smb3", 0xfe53_4d42),
    ("ceph", 0x00c3_6400),
];

pub(crate) enum Staged {
    Nothing,
    Working(View),
    /// No pod may get it, for this reason.
    Unusable(String),
}

impl Staged {
    /// `is_read_only` says whether the volume is meant to be.
    pub(crate) fn read(
        source: &Kind,
        path: &Path,
        is_read_only: bool,
        limit: Duration,
    ) -> Result<Self, Status> {
        let Some(point) = Point::at(path)? else { return Ok(Self::Nothing) };
        let other = || {
            let reason =
                format!("another {} is mounted at the staging path", point.describe()?.fs_type);
            Ok(Self::Unusable(reason))
        };
        let view = match (inspect::look(&point, limit), source) {
            (Ok(Ok(view)), _) => view,
            (Ok(Err(reason)), _) => return Ok(Self::Unusable(reason)),
            (Err(_), Kind::Disk(disk)) if point.describe()?.device != disk.number => {
                return other();
            }
            (Err(error), _) => return Err(error),
        };
        let (is_ours, is_frozen) = match source {
            Kind::Disk(device) if view.device == device.number => {
                let found = inspect::ask_disk(device, limit, read_disk)??;
                (view.inode == found.root_inode, found.needs_recovery == Some(false))
            }
            Kind::Disk(_) => (false, false),
            Kind::Directory(dir) => (View::at(dir).at(dir)?.is_same_file(&view), false),
            Kind::Share { fs_type, .. } => (has_type(&point, &view, fs_type)?, false),
        };
        if !is_ours {
            return other();
        }
        let has_stopped = if view.is_read_only() {
            // Older kernels make the filesystem read-only, and leave the mount as it is.
            !is_read_only && point.describe()?.has_option("rw")
        } else {
            !is_frozen && inspect::refuses_writes(&point, &view, limit)?
        };
        Ok(if has_stopped { Self::Unusable(TURNED_READ_ONLY.into()) } else { Self::Working(view) })
    }
}

/// Also shows that the disk still answers. Its mount would not notice before a pod needs it.
fn read_disk(device: &Device) -> Result<Superblock, Status> {
    // The first read reports an earlier write that has failed.
    Superblock::read(device).or_else(|_| Superblock::read(device))
}

/// Mount helpers rewrite the address, turn `nfs` into `nfs4`, and have types that the kernel does not
/// know.
fn has_type(point: &Point, view: &View, fs_type: &str) -> Result<bool, Status> {
    let name = fs_type.split('.').next().unwrap_or_default();
    let known = || fs::read_to_string("/proc/filesystems").unwrap_or_default();
    Ok(SHARES.contains(&(name, view.magic))
        || !known().split_whitespace().any(|it| it == name)
        || point.describe()?.fs_type.starts_with(name))
}
