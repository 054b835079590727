//! NodeGetVolumeStats: how full a volume is.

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

pub(crate) async fn stats(
    storage: &dyn Storage,
    id: &str,
    path: &Path,
    timeout: Duration,
) -> Result<Vec<VolumeUsage>, Status> {
    let usage = usage_at(id, path, timeout)?;
    // Last, because the driver may look at storage that hangs, and has no time limit.
    storage.find(id).await?.map(|_| usage).ok_or_else(|| not_mounted_error(id, path))
}

pub(crate) fn usage_at(
    id: &str,
    path: &Path,
    timeout: Duration,
) -> Result<Vec<VolumeUsage>, Status> {
    let point = MountPoint::at(path)?.ok_or_else(|| not_mounted_error(id, path))?;
    call_on_mount(&point, timeout, read_usage)?.at(path)
}

fn not_mounted_error(id: &str, path: &Path) -> Status {
    Status::not_found(format!("{id} is not mounted at {}", path.display()))
}

fn read_usage(path: &Path) -> io::Result<Vec<VolumeUsage>> {
    if fs::metadata(path)?.file_type().is_block_device() {
        // Only the pod knows what it uses of a raw device.
        let total = File::open(path)?.seek(SeekFrom::End(0))?.cast_signed();
        return Ok(vec![VolumeUsage { unit: Unit::Bytes.into(), total, ..VolumeUsage::default() }]);
    }
    let fs = statvfs(path)?;
    Ok(vec![
        usage_from_counts(Unit::Bytes, fs.f_frsize, [fs.f_blocks, fs.f_bfree, fs.f_bavail]),
        usage_from_counts(Unit::Inodes, 1, [fs.f_files, fs.f_ffree, fs.f_favail]),
    ])
}

/// Servers without a limit report the largest number that they have.
fn usage_from_counts(unit: Unit, size: u64, counts: [u64; 3]) -> VolumeUsage {
    let [total, free, available] =
        counts.map(|count| i64::try_from(count.saturating_mul(size)).unwrap_or(i64::MAX));
    VolumeUsage { unit: unit.into(), total, used: (total - free).max(0), available }
}
