//! NodeGetVolumeStats: reports how many bytes and inodes a volume uses.

use std::fs::{self, File};
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::time::Duration;

use csi_identity::proto::csi::v1::VolumeUsage;
use csi_identity::proto::csi::v1::volume_usage::Unit;
use rustix::fs::statvfs;
use tonic::Status;

use crate::error::At;
use crate::kernel::inspect::call_on_mount;
use crate::kernel::mount_point::MountPoint;
use crate::storage::Storage;

/// Handles NodeGetVolumeStats: returns the usage of the volume that is mounted at `path`.
pub(crate) async fn stats(
    storage: &dyn Storage,
    id: &str,
    path: &Path,
    timeout: Duration,
) -> Result<Vec<VolumeUsage>, Status> {
    let usage = usage_at(id, path, timeout)?;
    // `find` comes last, because it has no timeout and may access storage that hangs.
    if storage.find(id).await?.is_none() {
        return Err(not_mounted_error(id, path));
    }
    Ok(usage)
}

/// Returns the usage of the mount at `path`, or NOT_FOUND if nothing is mounted there.
pub(crate) fn usage_at(
    id: &str,
    path: &Path,
    timeout: Duration,
) -> Result<Vec<VolumeUsage>, Status> {
    let mount_point = MountPoint::at(path)?.ok_or_else(|| not_mounted_error(id, path))?;
    call_on_mount(&mount_point, timeout, read_usage)?.at(path)
}

fn not_mounted_error(id: &str, path: &Path) -> Status {
    Status::not_found(format!("{id} is not mounted at {}", path.display()))
}

/// Reads the byte and inode usage of a filesystem, or only the total size of a raw block device.
fn read_usage(path: &Path) -> io::Result<Vec<VolumeUsage>> {
    if fs::metadata(path)?.file_type().is_block_device() {
        // Only the pod knows how much of a raw device it uses.
        let total = File::open(path)?.seek(SeekFrom::End(0))?.cast_signed();
        return Ok(vec![VolumeUsage { unit: Unit::Bytes.into(), total, ..VolumeUsage::default() }]);
    }
    let fs = statvfs(path)?;
    Ok(vec![
        usage_from_counts(Unit::Bytes, fs.f_frsize, [fs.f_blocks, fs.f_bfree, fs.f_bavail]),
        usage_from_counts(Unit::Inodes, 1, [fs.f_files, fs.f_ffree, fs.f_favail]),
    ])
}

/// Converts the total, free and available counts of `statvfs` to a CSI usage. Each count is
/// multiplied by `unit_size`.
///
/// The values saturate, because servers without a quota report the largest possible number.
fn usage_from_counts(unit: Unit, unit_size: u64, counts: [u64; 3]) -> VolumeUsage {
    let [total, free, available] =
        counts.map(|count| i64::try_from(count.saturating_mul(unit_size)).unwrap_or(i64::MAX));
    VolumeUsage { unit: unit.into(), total, used: (total - free).max(0), available }
}
