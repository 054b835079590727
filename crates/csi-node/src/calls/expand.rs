//! NodeExpandVolume: waits until a disk has its new size, and then grows its filesystem.

use std::fs;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::time::Duration;

use csi_identity::proto::csi::v1::NodeExpandVolumeRequest;
use csi_identity::proto::csi::v1::volume_capability::AccessType;
use tonic::Status;

use crate::disk::superblock::Superblock;
use crate::kernel::device::{BlockDevice, wait_briefly_until};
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
    let id = &request.volume_id;
    let volume_path = Path::new(&request.volume_path);
    let is_block = match request.volume_capability.and_then(|capability| capability.access_type) {
        // The kubelet resolves symlinks in the path of a raw block volume, so the path may not
        // exist in the driver's container.
        Some(AccessType::Block(_)) => true,
        // The capability is optional, so the file at the path decides.
        _ => is_block_device_at(id, volume_path, timeout)?,
    };
    let new_size = storage.expand(id, request.capacity_range.unwrap_or_default()).await?;
    let Some(Source { kind: SourceKind::Disk(disk), .. }) = storage.find(id).await? else {
        return Ok(new_size);
    };
    let device = disk.open(timeout)?;
    // On a disk that still has its old size, the resize tools would succeed and grow nothing.
    wait_for_disk_size(&device, new_size, timeout)?;
    // The content of a raw block volume belongs to its user, even if the user has mounted it.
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
    mount_path: &Path,
    timeout: Duration,
) -> Result<(), Status> {
    let superblock = Superblock::read(device)?;
    if !superblock.is_too_small_for(device.size()?) {
        return Ok(());
    }
    superblock.fs.grow(device, mount_path, timeout)
}

/// Waits until the kernel reports at least `size` bytes for a disk, and fails if that takes too
/// long.
fn wait_for_disk_size(device: &BlockDevice, size: u64, timeout: Duration) -> Result<(), Status> {
    if device.size()? < size {
        // Only SCSI disks have this file, and only they need a rescan.
        let _ = fs::write(device.sysfs_dir().join("device/rescan"), "1");
    }
    if wait_briefly_until(timeout, || Ok(device.size()? >= size))? {
        return Ok(());
    }
    let reason = format!("{device} has not grown: expected {size} bytes, got {}", device.size()?);
    if device.sysfs_dir().join("partition").exists() {
        let advice = "the device is a partition, which the driver has to grow itself";
        return Err(error_that_lets_pods_start(&format!("{reason}; {advice}")));
    }
    Err(Status::unavailable(reason))
}

/// Returns whether the volume is published at `path` as a block device. Fails with NOT_FOUND if
/// the path does not exist.
fn is_block_device_at(id: &str, path: &Path, timeout: Duration) -> Result<bool, Status> {
    let is_device = |path: &Path| Some(fs::metadata(path).ok()?.file_type().is_block_device());
    match MountPoint::at(path)? {
        Some(mount_point) => Ok(call_on_mount(&mount_point, timeout, is_device)? == Some(true)),
        None => is_device(path).ok_or_else(|| {
            Status::not_found(format!("{id} is not published at {}", path.display()))
        }),
    }
}

/// Grows the filesystem of a disk if it is mounted. An unmounted filesystem grows when it is
/// staged.
fn grow_if_mounted(device: &BlockDevice, timeout: Duration) -> Result<(), Status> {
    let mounts = read_mount_table()?;
    let visible_mounts = mounts
        .iter()
        .filter(|mount| mount.device == device.number && mount.root.parent().is_none())
        .filter(|mount| mounts.at(&mount.point) == Some(mount));
    // A writable mount is preferred, because the mount in the request may be read-only.
    match visible_mounts.min_by_key(|mount| mount.has_option("ro")) {
        Some(mount) => grow_mounted_filesystem(device, &mount.point, timeout),
        None => Ok(()),
    }
}

/// Returns the error for a failed expansion with the code FAILED_PRECONDITION, which lets the
/// kubelet start pods although the volume still has its old size.
///
/// After any other gRPC code, the kubelet would start no pod with the volume until the volume has
/// grown.
fn error_that_lets_pods_start(reason: &str) -> Status {
    Status::failed_precondition(format!("{reason}; the kubelet tries again for the next pod"))
}
