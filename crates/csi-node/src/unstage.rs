//! NodeUnstageVolume. Its success is the permission to give the disk to another node.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use csi_identity::Mount;
use tonic::{Code, Status};

use crate::device::Device;
use crate::file_system::FileSystem;
use crate::holders::wait_until_free;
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
    let unknown = staged.as_ref().filter(|it| disk.is_none_or(|disk| disk.number != it.device));
    let unknown = unknown.and_then(|mount| Some((mount, device_of(mount)?)));
    check_unused(&mounts, &[path], |mount| {
        staged.as_ref().is_some_and(|staged| mount.device == staged.device)
            || disk.is_some_and(|disk| mount.device == disk.number || disk.is_bound_by(mount))
    })?;
    if staged.is_some() {
        // A frozen file system outlives its last mount. This fails if it is not frozen.
        let _ = run_with(Command::new("fsfreeze").arg("--unfreeze").arg(path), Limit::Idle(limit));
    }
    unmount_all(path, limit)?;
    remove_copies(path);
    if let Some((mount, device)) = unknown
        && let Err(error) = wait_until_free(&device, Duration::ZERO)
    {
        // The driver does not find this disk, so only the mount table can tell the next call about it.
        let options = Vec::from_iter(mount.has_fs_option("ro").then(|| "ro".into()));
        let _ = FileSystem::parse(&mount.fs_type)
            .and_then(|fs| fs.mount(&device, path, &options, limit));
        return Err(error);
    }
    disk.map_or(Ok(()), |disk| wait_until_free(disk, limit))
}

fn device_of(mount: &Mount) -> Option<Device> {
    Device::open(&mount.source).ok()?.filter(|device| device.number == mount.device)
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
