//! NodeUnstageVolume. Its success is the permission to give the disk to another node.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use tonic::{Code, Status};

use crate::device::Device;
use crate::holders::wait_until_free;
use crate::lost_disk;
use crate::mounts::{check_unused, is_on_disk, mount_at, mounts, unmount_all};
use crate::source::Kind;
use crate::storage::Storage;
use crate::tool::{Limit, run_with};

pub(crate) async fn unstage(
    storage: &dyn Storage,
    id: &str,
    path: &Path,
    limit: Duration,
) -> Result<(), Status> {
    // When this call is repeated, only the driver still knows which disk it is about.
    let disk = match storage.find(id).await.map(|found| Some(found?.kind)) {
        Ok(Some(Kind::Disk(disk))) => disk.open_if_there(),
        Ok(Some(_)) => unmount_all(path, limit).map(|()| None),
        Err(error) if error.code() != Code::NotFound => Err(error),
        _ => Ok(None),
    };
    // Also after an error, because the mount may be in the way of a repair.
    take_down(path, disk.as_ref().ok().and_then(Option::as_ref), limit)?;
    drop(disk?);
    storage.release(id).await
}

/// Unmounts a staging path, and waits until the kernel has let go of the volume's disk.
pub(crate) fn take_down(path: &Path, disk: Option<&Device>, limit: Duration) -> Result<(), Status> {
    let mounts = mounts()?;
    let staged = mount_at(&mounts, path)?.filter(|it| is_on_disk(it) && it.root.parent().is_none());
    check_unused(&mounts, &[path], |mount| {
        staged.as_ref().is_some_and(|staged| mount.device == staged.device)
            || disk.is_some_and(|disk| mount.device == disk.number || disk.is_bound_by(mount))
    })?;
    if let Some(mount) = &staged {
        if disk.is_none_or(|disk| disk.number != mount.device) {
            lost_disk::remember(path, mount, limit)?;
        }
        // A frozen file system outlives its last mount. This fails if it is not frozen.
        let _ = run_with(Command::new("fsfreeze").arg("--unfreeze").arg(path), Limit::Idle(limit));
    }
    unmount_all(path, limit)?;
    remove_copies(path);
    lost_disk::wait(path, None, limit)?;
    disk.map_or(Ok(()), |disk| wait_until_free(disk, limit))
}

/// Takes a mount away from containers that copied the host's mounts when they started.
///
/// The kernel does that when the mount point is removed or replaced. The kubelet would remove it too,
/// but only after the unstage that these copies prevent. If this fails, they are named as holders.
fn remove_copies(path: &Path) {
    let Some(dir) = fs::symlink_metadata(path).ok().filter(|it| it.is_dir()) else { return };
    // The kubelet takes a missing directory for a finished unstage, so a kill must not leave none.
    let new = path.with_added_extension("csi-node");
    let _ = fs::create_dir(&new);
    if fs::set_permissions(&new, dir.permissions()).and_then(|()| fs::rename(&new, path)).is_err() {
        let _ = fs::remove_dir(new);
    }
}
