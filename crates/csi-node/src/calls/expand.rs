//! NodeExpandVolume: waits until a disk has its new size, and then grows its filesystem.

use std::fs;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::time::Duration;

use csi_identity::proto::csi::v1::NodeExpandVolumeRequest;
use csi_identity::proto::csi::v1::volume_capability::AccessType;
use tonic::Status;

use crate::disk::superblock::Superblock;
use crate::kernel::device::{BlockDevice, wait_until};
use crate::kernel::inspect::call_on_mount;
use crate::kernel::mount_point::{MountPoint, read_mount_table};
use crate::source::{Source, SourceKind};
use crate::storage::Storage;

/// Handles NodeExpandVolume: grows a volume and its filesystem, and returns the new size in bytes.
pub(crate) async fn expand(
    storage: &dyn Storage,
    request: NodeExpandVolumeRequest,
    timeout: Duration,
) -> Result<u64, Status> {
    let (id, path) = (&request.volume_id, Path::new(&request.volume_path));
    let is_block = match request.volume_capability.and_then(|it| it.access_type) {
        // The kubelet follows links in this path, so it may be missing in our container.
        Some(AccessType::Block(_)) => true,
        // The capability is optional.
        _ => is_block_device_at(id, path, timeout)?,
    };
    let size = storage.expand(id, request.capacity_range.unwrap_or_default()).await?;
    let Some(Source { kind: SourceKind::Disk(disk), .. }) = storage.find(id).await? else {
        return Ok(size);
    };
    let device = disk.open(timeout)?;
    if device.size()? < size {
        // Only SCSI disks have this file, and need it.
        let _ = fs::write(device.sysfs_dir().join("device/rescan"), "1");
    }
    // The tools would succeed, and nothing would grow.
    if !wait_until(timeout, || Ok(device.size()? >= size))? {
        let reason =
            format!("{device} has not grown: expected {size} bytes, got {}", device.size()?);
        if device.sysfs_dir().join("partition").exists() {
            let advice = "the device is a partition, which the driver has to grow itself";
            return Err(error_that_lets_pods_start(&format!("{reason}; {advice}")));
        }
        return Err(Status::unavailable(reason));
    }
    // What is on a raw block volume belongs to its user, also if that has mounted it.
    if !is_block {
        grow_if_mounted(&device, timeout)
            .map_err(|error| error_that_lets_pods_start(error.message()))?;
    }
    device.size()
}

/// Grows a filesystem to the size of its disk, if the filesystem is smaller. `mount_path` must be
/// a writable mount of the filesystem.
pub(crate) fn grow_mounted_filesystem(
    device: &BlockDevice,
    path: &Path,
    timeout: Duration,
) -> Result<(), Status> {
    let found = Superblock::read(device)?;
    if found.is_too_small_for(device.size()?) {
        found.fs.grow(device, path, timeout)
    } else {
        Ok(())
    }
}

/// Returns whether the volume is published at `path` as a block device. Fails with NOT_FOUND if
/// the path does not exist.
fn is_block_device_at(id: &str, path: &Path, timeout: Duration) -> Result<bool, Status> {
    let is_device = |path: &Path| Some(fs::metadata(path).ok()?.file_type().is_block_device());
    match MountPoint::at(path)? {
        Some(point) => Ok(call_on_mount(&point, timeout, is_device)? == Some(true)),
        None => is_device(path).ok_or_else(|| {
            Status::not_found(format!("{id} is not published at {}", path.display()))
        }),
    }
}

/// Grows the filesystem of a disk if it is mounted. An unmounted filesystem grows when it is
/// staged.
fn grow_if_mounted(device: &BlockDevice, timeout: Duration) -> Result<(), Status> {
    let mounts = read_mount_table()?;
    let own = mounts.iter().filter(|it| it.device == device.number && it.root.parent().is_none());
    let visible = own.filter(|mount| mounts.at(&mount.point) == Some(mount));
    // The mount of the pod in the request may be read-only.
    let mount = visible.min_by_key(|mount| mount.has_option("ro"));
    mount.map_or(Ok(()), |mount| grow_mounted_filesystem(device, &mount.point, timeout))
}

/// Returns a FAILED_PRECONDITION error for a failed expansion, so that pods can start with the old
/// size.
///
/// After any other code, the kubelet would start no pod with the volume until the volume has grown.
fn error_that_lets_pods_start(reason: &str) -> Status {
    Status::failed_precondition(format!("{reason}; the kubelet tries again for the next pod"))
}
