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
use crate::kernel::inspect::ask;
use crate::kernel::mount_point::Point;
use crate::storage::Storage;

pub(crate) async fn stats(
    storage: &dyn Storage,
    id: &str,
    path: &Path,
    limit: Duration,
) -> Result<Vec<VolumeUsage>, Status> {
    let usage = usage_at(id, path, limit)?;
    // Last, because the driver may look at storage that hangs, and has no time limit.
    storage.find(id).await?.map(|_| usage).ok_or_else(|| missing(id, path))
}

pub(crate) fn usage_at(id: &str, path: &Path, limit: Duration) -> Result<Vec<VolumeUsage>, Status> {
    let point = Point::at(path)?.ok_or_else(|| missing(id, path))?;
    ask(&point, limit, measure)?.at(path)
}

fn missing(id: &str, path: &Path) -> Status {
    Status::not_found(format!("{id} is not mounted at {}", path.display()))
}

fn measure(path: &Path) -> io::Result<Vec<VolumeUsage>> {
    if fs::metadata(path)?.file_type().is_block_device() {
        // Only the pod knows what it uses of a raw device.
        let total = File::open(path)?.seek(SeekFrom::End(0))?.cast_signed();
        return Ok(vec![VolumeUsage { unit: Unit::Bytes.into(), total, ..VolumeUsage::default() }]);
    }
    let fs = statvfs(path)?;
    Ok(vec![
        usage(Unit::Bytes, fs.f_frsize, [fs.f_blocks, fs.f_bfree, fs.f_bavail]),
        usage(Unit::Inodes, 1, [fs.f_files, fs.f_ffree, fs.f_favail]),
    ])
}

/// Servers without a limit report the largest number that they have.
fn usage(unit: Unit, size: u64, counts: [u64; 3]) -> VolumeUsage {
    let [total, free, available] =
        counts.map(|count| i64::try_from(count.saturating_mul(size)).unwrap_or(i64::MAX));
    VolumeUsage { unit: unit.into(), total, used: (total - free).max(0), available }
}
