//! NodeUnstageVolume. Its success is the permission to give the disk to another node.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use rustix::mount::{UnmountFlags, unmount};
use tonic::{Code, Status};

use crate::disk::lost_disk;
use crate::kernel::device::Device;
use crate::kernel::holders::wait_until_free;
use crate::kernel::mount_point::{Point, mounts};
use crate::mount::bind::{remove_copies, remove_spare};
use crate::mount::operations::{check_empty, check_unused, is_on_disk, unmount_all};
use crate::source::Kind;
use crate::storage::Storage;
use crate::tool::{Limit, run_with};

pub(crate) async fn unstage(
    storage: &dyn Storage,
    id: &str,
    path: &Path,
    limit: Duration,
) -> Result<(), Status> {
    remove_spare(path, limit)?;
    // When this call is repeated, only the driver still knows which disk it is about.
    let disk = match storage.find(id).await.map(|found| Some(found?.kind)) {
        Ok(Some(Kind::Disk(disk))) => disk.open_if_there(),
        Ok(Some(_)) => unmount_all(path, limit).map(|()| None),
        Err(error) if error.code() != Code::NotFound => Err(error),
        _ => Ok(None),
    };
    // Also after an error, because the mount may be in the way of a repair.
    let lost = take_down(path, disk.as_ref().ok().and_then(Option::as_ref), limit)?;
    // Both are closed here, because the driver cannot remove an open device.
    let device = disk?.or(lost).and_then(|device| device.path().ok().map(Path::to_owned));
    storage.release_device(id, device.as_deref()).await?;
    lost_disk::forget(path)
}

/// Unmounts a staging path, and waits until the kernel has let go of the volume's disk. Returns the
/// disk that was mounted, if that is not the one that the driver finds.
pub(crate) fn take_down(
    path: &Path,
    disk: Option<&Device>,
    limit: Duration,
) -> Result<Option<Device>, Status> {
    let (point, mounts) = (Point::at(path)?, mounts()?);
    let staged = point.and_then(|point| mounts.iter().find(|mount| mount.id == point.id));
    let staged = staged.filter(|it| is_on_disk(it) && it.root.parent().is_none());
    check_unused(&mounts, &[path], |mount| {
        staged.as_ref().is_some_and(|staged| mount.device == staged.device)
            || disk.is_some_and(|disk| mount.device == disk.number || disk.is_bound_by(mount))
    })?;
    if let Some(mount) = &staged {
        if disk.is_none_or(|disk| disk.number != mount.device) {
            lost_disk::remember(path, mount, limit)?;
        }
        // Fails before the thaw: the mounts inside may belong to a backup that has frozen it.
        check_empty(mount, &mounts)?;
        // A frozen filesystem outlives its last mount, and then nothing can thaw it.
        let mut thaw = Command::new("fsfreeze");
        if run_with(thaw.arg("--unfreeze").arg(path), Limit::Idle(limit)).is_ok() {
            tracing::warn!(path = %path.display(), "frozen filesystem thawed to unmount it");
        }
        // Without a time limit, because it writes all that is cached. A failure is handled below.
        let _ = unmount(path, UnmountFlags::NOFOLLOW);
    }
    unmount_all(path, limit)?;
    // If this fails, the copies are named as holders.
    let _ = remove_copies(path);
    let lost = lost_disk::wait_for_release(path, limit)?;
    disk.map_or(Ok(()), |disk| wait_until_free(disk, limit))?;
    Ok(lost)
}
