//! NodeExpandVolume: waits until a disk is larger, and grows its file system.

use std::fs;
use std::time::Duration;

use csi_identity::proto::csi::v1::CapacityRange;
use tonic::Status;

use crate::device::{Device, wait_until};
use crate::file_system::FileSystem;
use crate::mounts::mounts;
use crate::source::{Kind, Source};
use crate::storage::Storage;

pub(crate) async fn expand(
    storage: &dyn Storage,
    id: &str,
    range: CapacityRange,
    limit: Duration,
) -> Result<u64, Status> {
    let size = storage.expand(id, range).await?;
    let Some(Source { kind: Kind::Disk(disk), .. }) = storage.find(id).await? else {
        return Ok(size);
    };
    let device = disk.open(limit)?;
    if device.size()? < size {
        // Only SCSI disks have this file, and need it.
        let _ = fs::write(device.sysfs().join("device/rescan"), "1");
    }
    // The tools would succeed, and nothing would grow.
    if !wait_until(limit, || Ok(device.size()? >= size))? {
        let reason =
            format!("{device} has not grown: expected {size} bytes, got {}", device.size()?);
        return Err(Status::unavailable(reason));
    }
    // After any other code, the kubelet would not mount the volume again until it has grown.
    grow(&device, limit).map_err(|error| Status::failed_precondition(error.message()))?;
    device.size()
}

/// Grows the file system of a disk. One that is not mounted grows when it is staged.
pub(crate) fn grow(device: &Device, limit: Duration) -> Result<(), Status> {
    let mounts = mounts()?;
    let own = mounts.iter().filter(|it| it.device == device.number && it.root.parent().is_none());
    // The mount of the pod in the request may be read-only.
    match own.min_by_key(|mount| mount.has_option("ro")) {
        Some(mount) => FileSystem::parse(&mount.fs_type)?.grow(device, &mount.point, limit),
        None => Ok(()),
    }
}
