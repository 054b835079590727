//! NodePublishVolume and NodeUnpublishVolume: the bind mount of each pod.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use csi_identity::Mount;
use csi_identity::proto::csi::v1::volume_capability::access_mode::Mode;
use rustix::mount::mount_bind;
use tonic::Status;

use crate::error::{At, undone, unfinished};
use crate::mount_options::bind_flags;
use crate::mounts::{check_unused, mount_at, mounts, restrict, unmount_all};
use crate::source::Kind;
use crate::stage::{Staged, stage_again};
use crate::storage::Storage;
use crate::volume::Volume;

pub(crate) async fn publish(
    storage: &dyn Storage,
    volume: &Volume,
    target: &Path,
    is_read_only: bool,
    limit: Duration,
) -> Result<(), Status> {
    let was_mounted = mount_at(&mounts()?, target)?.is_some();
    let mut flags = bind_flags(&volume.options);
    // For raw block volumes, the container runtime has to refuse writes.
    flags.extend(is_read_only.then_some("ro"));
    let source = ensure_staged(storage, volume, limit).await;
    match source.and_then(|source| bind(&source, volume, target, &flags, limit)) {
        // A pod may be using it.
        Err(error) if was_mounted => Err(unfinished(error)),
        Err(error) => Err(undone(error, unpublish(target, limit))),
        Ok(()) => Ok(()),
    }
}

/// What lies under a mount point may be data, so only an empty one is removed.
pub(crate) fn unpublish(target: &Path, limit: Duration) -> Result<(), Status> {
    unmount_all(target, limit)?;
    let removed = match fs::symlink_metadata(target) {
        Ok(file) if file.is_dir() => fs::remove_dir(target),
        // A device was mounted on an empty file.
        Ok(file) if file.len() > 0 => Err(ErrorKind::DirectoryNotEmpty.into()),
        Ok(_) => fs::remove_file(target),
        Err(error) => Err(error),
    };
    match removed {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error).at(target),
        _ => Ok(()),
    }
}

/// The kubelet does not stage a volume again whose file system has failed, nor after some reboots.
async fn ensure_staged(
    storage: &dyn Storage,
    volume: &Volume,
    limit: Duration,
) -> Result<Kind, Status> {
    let path = &volume.staging_path;
    if let Some(found) = storage.find(&volume.id).await?
        && let Ok(source) = found.kind.open(Duration::ZERO)
    {
        match (&source, volume.is_block, Staged::read(&source, path, limit)?) {
            (Kind::Directory(_), false, Staged::Working) => {
                // The flags of a bind mount end with the container that has set them.
                restrict(path, &bind_flags(&[&*found.options, &volume.options].concat()), limit)?;
                return Ok(source);
            }
            (_, false, Staged::Working) | (Kind::Disk(_), true, Staged::Nothing) => {
                return Ok(source);
            }
            _ => {}
        }
    }
    // A caller that has not even made the directory would never unstage the volume.
    if mount_at(&mounts()?, path)?.is_none() && !path.exists() {
        return Err(Status::failed_precondition(format!("{} is not staged", volume.id)));
    }
    tracing::warn!(volume = volume.id, "no longer staged; staging it again");
    stage_again(storage, volume, limit).await
}

fn bind(
    source: &Kind,
    volume: &Volume,
    target: &Path,
    flags: &[&str],
    limit: Duration,
) -> Result<(), Status> {
    let (mounts, staging_path) = (mounts()?, &*volume.staging_path);
    let staged = mount_at(&mounts, staging_path)?;
    let from = match source {
        Kind::Disk(device) if volume.is_block => device.path()?,
        _ if staged.is_some() => staging_path,
        _ => return Err(Status::unavailable(format!("{} was just unmounted", volume.id))),
    };
    let is_of_volume = |mount: &Mount| match source {
        Kind::Disk(device) if volume.is_block => device.is_bound_by(mount),
        _ => staged.as_ref().is_some_and(|it| it.device == mount.device && it.root == mount.root),
    };
    if let Some(published) = mount_at(&mounts, target)?.filter(is_of_volume) {
        let is_writable = !flags.contains(&"ro") && staged.is_some_and(|it| it.has_option("rw"));
        if is_writable && published.has_option("ro") {
            return Err(Status::already_exists(format!("{} is published read-only", volume.id)));
        }
        return restrict(target, flags, limit);
    }

    // It may be left from a volume that had the same name.
    unmount_all(target, limit)?;
    if volume.mode == Mode::SingleNodeSingleWriter {
        // A directory or device file can be a mount point itself.
        let origin = if let Kind::Directory(dir) = source { dir } else { from };
        check_unused(&mounts, &[staging_path, origin, target], is_of_volume)?;
    }
    if volume.is_block {
        File::options().create(true).append(true).open(target).at(target)?;
    } else {
        fs::create_dir_all(target).at(target)?;
    }
    mount_bind(from, target).at(target)?;
    restrict(target, flags, limit)
}
