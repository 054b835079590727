//! NodeUnstageVolume: unmounts the staging path and releases the volume, which means that the
//! driver's `Storage::release` detaches it from the node.
//!
//! After this call succeeds, Kubernetes may attach the disk to another node. The call therefore
//! releases the volume only when no mount or filesystem on this node, in any container, still
//! holds the disk.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use rustix::mount::{UnmountFlags, unmount};
use tonic::{Code, Status};

use crate::disk::{failed_writes, lost_disk};
use crate::kernel::device::BlockDevice;
use crate::kernel::holders::wait_until_free;
use crate::kernel::mount_point::{MountPoint, read_mount_table};
use crate::mount::bind::{remove_mount_copies, remove_temporary_mount};
use crate::mount::operations::{
    check_no_nested_mount, check_not_mounted_elsewhere, is_on_disk, unmount_all,
};
use crate::source::{Source, SourceKind};
use crate::storage::Storage;
use crate::tool::{ToolTimeout, run_tool};

/// Handles NodeUnstageVolume: unmounts a volume, waits until its disk is unused, and calls the
/// driver's `Storage::release_device` to detach the volume from the node.
pub(crate) async fn unstage(
    storage: &dyn Storage,
    id: &str,
    staging_path: &Path,
    timeout: Duration,
) -> Result<(), Status> {
    remove_temporary_mount(staging_path, timeout)?;
    // In a retry, the mount may already be gone, so only the driver still knows the disk.
    let found_disk = match storage.find(id).await {
        Ok(Some(Source { kind: SourceKind::Disk(disk), .. })) => disk.open_if_present(),
        Ok(Some(_)) => unmount_all(staging_path, timeout).map(|()| None),
        Err(error) if error.code() != Code::NotFound => Err(error),
        Ok(None) | Err(_) => Ok(None),
    };
    // The unmount also runs after an error above, because the mount may prevent a repair.
    let known_disk = found_disk.as_ref().ok().and_then(Option::as_ref);
    let remembered_disk = unmount_and_wait_for_disk(staging_path, known_disk, timeout)?;
    // This statement closes both devices, because the driver cannot remove an open device.
    let device_path =
        found_disk?.or(remembered_disk).and_then(|device| device.path().ok().map(Path::to_owned));
    storage.release_device(id, device_path.as_deref()).await?;
    lost_disk::forget(staging_path)
}

/// Unmounts a staging path, and waits until the kernel no longer uses the volume's disk.
///
/// `disk` is the disk that `Storage::find` has returned for the volume. If a different disk was
/// mounted at the staging path, the function waits for that mounted disk too, and returns it.
pub(crate) fn unmount_and_wait_for_disk(
    staging_path: &Path,
    disk: Option<&BlockDevice>,
    timeout: Duration,
) -> Result<Option<BlockDevice>, Status> {
    let mount_point = MountPoint::at(staging_path)?;
    let mounts = read_mount_table()?;
    // A bind mount of a subdirectory does not count, because its disk is not the volume.
    let staged_disk_mount = mount_point
        .and_then(|mount_point| mounts.iter().find(|mount| mount.id == mount_point.id))
        .filter(|mount| is_on_disk(mount) && mount.root.parent().is_none());
    check_not_mounted_elsewhere(&mounts, &[staging_path], |mount| {
        staged_disk_mount.is_some_and(|staged| mount.device == staged.device)
            || disk.is_some_and(|disk| mount.device == disk.number || disk.is_bound_by(mount))
    })?;
    if let Some(mount) = staged_disk_mount {
        if disk.is_none_or(|disk| disk.number != mount.device) {
            lost_disk::remember(staging_path, mount, timeout)?;
        }
        // This check comes before the thaw, because a nested mount may belong to a backup that has
        // frozen the filesystem.
        check_no_nested_mount(mount, &mounts)?;
        thaw_if_frozen(staging_path, timeout);
        failed_writes::protect_journal_before_unmount(mount, timeout);
        // This unmount has no timeout, because it writes all cached data. If it fails,
        // `unmount_all` reports the reason.
        let _ = unmount(staging_path, UnmountFlags::NOFOLLOW);
    }
    unmount_all(staging_path, timeout)?;
    // If copies of the mount remain, the waits below fail and name the processes that have them.
    let _ = remove_mount_copies(staging_path);
    let remembered_disk = lost_disk::wait_and_keep_link(staging_path, timeout)?;
    if let Some(disk) = disk {
        wait_until_free(disk, timeout)?;
    }
    Ok(remembered_disk)
}

/// Thaws the filesystem at `path` if it is frozen.
///
/// A frozen filesystem outlives its last mount, and then nothing can thaw it.
fn thaw_if_frozen(path: &Path, timeout: Duration) {
    let mut fsfreeze = Command::new("fsfreeze");
    if run_tool(fsfreeze.arg("--unfreeze").arg(path), ToolTimeout::Idle(timeout)).is_ok() {
        tracing::warn!(path = %path.display(), "frozen filesystem thawed to unmount it");
    }
}
