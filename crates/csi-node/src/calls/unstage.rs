//! NodeUnstageVolume: unmounts the staging path and releases the volume.
//!
//! After this call succeeds, Kubernetes may attach the disk to another node. The call therefore
//! releases the volume only when no mount or filesystem on this node, in any container, still
//! holds the disk.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use rustix::mount::{UnmountFlags, unmount};
use tonic::{Code, Status};

use crate::disk::lost_disk;
use crate::kernel::device::BlockDevice;
use crate::kernel::holders::wait_until_free;
use crate::kernel::mount_point::{MountPoint, read_mount_table};
use crate::mount::bind::{remove_mount_copies, remove_temporary_mount};
use crate::mount::operations::{
    check_no_nested_mount, check_not_mounted_elsewhere, is_on_disk, unmount_all,
};
use crate::source::SourceKind;
use crate::storage::Storage;
use crate::tool::{ToolTimeout, run_tool};

/// Handles NodeUnstageVolume: unmounts a volume, waits until its disk is unused, and lets the
/// driver release it.
pub(crate) async fn unstage(
    storage: &dyn Storage,
    id: &str,
    path: &Path,
    timeout: Duration,
) -> Result<(), Status> {
    remove_temporary_mount(path, timeout)?;
    // When this call is repeated, only the driver still knows which disk it is about.
    let disk = match storage.find(id).await.map(|found| Some(found?.kind)) {
        Ok(Some(SourceKind::Disk(disk))) => disk.open_if_present(),
        Ok(Some(_)) => unmount_all(path, timeout).map(|()| None),
        Err(error) if error.code() != Code::NotFound => Err(error),
        _ => Ok(None),
    };
    // Also after an error, because the mount may be in the way of a repair.
    let lost =
        unmount_and_wait_for_disk(path, disk.as_ref().ok().and_then(Option::as_ref), timeout)?;
    // Both are closed here, because the driver cannot remove an open device.
    let device = disk?.or(lost).and_then(|device| device.path().ok().map(Path::to_owned));
    storage.release_device(id, device.as_deref()).await?;
    lost_disk::forget(path)
}

/// Unmounts a staging path, and waits until the kernel no longer uses the volume's disk.
///
/// `disk` is the disk that the driver finds. If another disk was mounted, the function waits for
/// that disk too, and returns it.
pub(crate) fn unmount_and_wait_for_disk(
    path: &Path,
    disk: Option<&BlockDevice>,
    timeout: Duration,
) -> Result<Option<BlockDevice>, Status> {
    let (point, mounts) = (MountPoint::at(path)?, read_mount_table()?);
    let staged = point.and_then(|point| mounts.iter().find(|mount| mount.id == point.id));
    let staged = staged.filter(|it| is_on_disk(it) && it.root.parent().is_none());
    check_not_mounted_elsewhere(&mounts, &[path], |mount| {
        staged.as_ref().is_some_and(|staged| mount.device == staged.device)
            || disk.is_some_and(|disk| mount.device == disk.number || disk.is_bound_by(mount))
    })?;
    if let Some(mount) = &staged {
        if disk.is_none_or(|disk| disk.number != mount.device) {
            lost_disk::remember(path, mount, timeout)?;
        }
        // Fails before the thaw: the mounts inside may belong to a backup that has frozen it.
        check_no_nested_mount(mount, &mounts)?;
        // A frozen filesystem outlives its last mount, and then nothing can thaw it.
        let mut thaw = Command::new("fsfreeze");
        if run_tool(thaw.arg("--unfreeze").arg(path), ToolTimeout::Idle(timeout)).is_ok() {
            tracing::warn!(path = %path.display(), "frozen filesystem thawed to unmount it");
        }
        // Without a time limit, because it writes all that is cached. A failure is handled below.
        let _ = unmount(path, UnmountFlags::NOFOLLOW);
    }
    unmount_all(path, timeout)?;
    // If this fails, the copies are named as holders.
    let _ = remove_mount_copies(path);
    let lost = lost_disk::wait_and_keep_link(path, timeout)?;
    disk.map_or(Ok(()), |disk| wait_until_free(disk, timeout))?;
    Ok(lost)
}
