//! NodePublishVolume and NodeUnpublishVolume: create and remove the bind mount of a pod.
//!
//! Publishing first makes sure that the volume is staged and works, and stages it again if not.
//! It then bind-mounts the staging path, or the device file of a raw block volume, at the target.
//!
//! Publishing succeeds only if the target then has this volume with the requested flags. Otherwise
//! a pod could write into an empty directory of the node. After a failure, the target is removed,
//! unless it was mounted before the call: a running pod may be using it.

use std::path::Path;
use std::time::Duration;

use csi_identity::Mount;
use csi_identity::proto::csi::v1::volume_capability::access_mode::Mode;
use tonic::{Code, Status};

use super::stage::{StagedVolume, combined_mount_options, stage_again};
use super::staging_state::StagingState;
use crate::error::{At, error_after_undo, with_cleanup_code};
use crate::kernel::mount_point::{MountPoint, PathStat, read_mount_table};
use crate::kernel::{inspect, mount_flags};
use crate::mount::bind::{self, bind, remove_temporary_mount};
use crate::mount::caller::RpcCaller;
use crate::mount::operations::{check_not_mounted_elsewhere, unmount_all};
use crate::source::SourceKind;
use crate::storage::Storage;
use crate::volume::NodeVolume;

/// The path at which a pod gets a volume, with the other settings of the publish request.
pub(crate) struct PublishTarget<'a> {
    pub(crate) path: &'a Path,
    /// Whether the pod has set `readOnly` for the volume.
    pub(crate) is_read_only: bool,
    /// The process that sent the request, usually the kubelet. It must be able to see the mount.
    pub(crate) caller: RpcCaller,
}

/// Handles NodePublishVolume: bind-mounts a volume for a pod, and stages the volume again first if
/// necessary.
pub(crate) async fn publish(
    storage: &dyn Storage,
    volume: &NodeVolume,
    target: &PublishTarget<'_>,
    timeout: Duration,
) -> Result<(), Status> {
    // Another driver may have published it as a link.
    let was_mounted = MountPoint::at(target.path)?.is_some() || target.path.is_symlink();
    let ready = ensure_staged(storage, volume, target.is_read_only, timeout).await;
    match ready.and_then(|ready| mount_for_pod(ready, volume, target, timeout)) {
        // A pod may be using it.
        Err(error) if was_mounted => Err(with_cleanup_code(error)),
        Err(error) => Err(error_after_undo(error, unpublish(target.path, timeout))),
        Ok(()) => Ok(()),
    }
}

/// Handles NodeUnpublishVolume: unmounts the target path of a pod, and removes the mount point.
pub(crate) fn unpublish(target: &Path, timeout: Duration) -> Result<(), Status> {
    remove_temporary_mount(target, timeout)?;
    bind::unmount_and_remove(target, timeout)
}

/// Returns the staged volume, and stages it again if its mount is missing or broken.
///
/// The kubelet does not call NodeStageVolume again after a filesystem has failed, or after some
/// reboots.
async fn ensure_staged(
    storage: &dyn Storage,
    volume: &NodeVolume,
    is_reader: bool,
    timeout: Duration,
) -> Result<StagedVolume, Status> {
    let (id, path) = (&volume.id, &volume.staging_path);
    let mut is_working = false;
    if let Some(found) = storage.find(id).await?
        && let options = combined_mount_options(volume, &found)?
        && let Ok(source) = found.kind.open(Duration::ZERO)
    {
        match StagingState::read(&source, path, options.is_read_only(), timeout)? {
            StagingState::Working(view) if !volume.is_block => {
                if !view.is_read_only() || options.is_read_only() || is_reader {
                    return Ok(StagedVolume { source, options, view: Some(view) });
                }
                // That is right if `attach` asks for it.
                is_working = true;
            }
            StagingState::NotMounted
                if volume.is_block && matches!(source, SourceKind::Disk(_)) =>
            {
                return Ok(StagedVolume { source, options, view: None });
            }
            _ => {}
        }
    }
    // A caller that has not even made the directory would never unstage the volume.
    if MountPoint::at(path)?.is_none() && !path.exists() {
        return Err(Status::failed_precondition(format!("{id} is not staged")));
    }
    if !is_working {
        tracing::warn!(volume = id, "volume is no longer staged; staging it again");
    }
    stage_again(storage, volume, timeout).await.map_err(|error| match error.code() {
        // Here, that code would be about the target.
        Code::AlreadyExists => Status::failed_precondition(error.message()),
        _ => error,
    })
}

/// Bind-mounts a staged volume at the target path, unless the target already has the right mount.
fn mount_for_pod(
    ready: StagedVolume,
    volume: &NodeVolume,
    target: &PublishTarget,
    timeout: Duration,
) -> Result<(), Status> {
    let (id, path) = (&volume.id, target.path);
    let options = if target.is_read_only { ready.options.with("ro") } else { ready.options };
    let (from, view) = match (&ready.source, ready.view) {
        (_, Some(view)) => (&*volume.staging_path, view),
        (SourceKind::Disk(device), None)
            if options.is_read_only() || !device.is_write_protected() =>
        {
            let file = device.path()?;
            (file, PathStat::at(file).at(file)?)
        }
        _ => {
            let reason = format!("{id} is write-protected; set readOnly for the pod's volume");
            return Err(Status::failed_precondition(reason));
        }
    };
    // The kernel ignores `ro` for device files, so the container runtime has to refuse writes.
    let wanted = PathStat { flags: options.flags().apply(view.flags), ..view };

    remove_temporary_mount(path, timeout)?;
    let old = MountPoint::at(path)?
        .and_then(|point| Some((inspect::stat_mount(&point, timeout).ok()?.ok()?, point)));
    match old.filter(|(old, _)| old.is_same_file(&view)) {
        Some((old, _)) if old.is_read_only() && !wanted.is_read_only() => {
            return Err(Status::already_exists(format!("{id} is published read-only")));
        }
        Some((old, point)) if old == wanted || volume.is_block => {
            return target.caller.check_sees_mount(&point, old, timeout);
        }
        // Earlier versions have set flags only in their own container. The pod has to keep running, so
        // it gets a new mount and not an error.
        Some(_) => {}
        // The kubelet has a mount of the device for a pod that runs already.
        None if volume.mode == Mode::SingleNodeSingleWriter && !path.is_symlink() => {
            check_no_other_pod(&ready.source, volume, path)?;
        }
        None => {}
    }
    if matches!(ready.source, SourceKind::Directory(_))
        && wanted.is_read_only()
        && !target.is_read_only
    {
        let advice =
            "newer container runtimes let the pod write; set readOnly for the pod's volume";
        tracing::warn!(volume = id, "a pod mounts a read-only directory for writing, and {advice}");
    }
    // It may be left from a volume that had the same name.
    unmount_all(path, timeout)?;
    bind(from, &view, path, wanted.flags, timeout)?;

    let wrong = |what: &str| {
        Status::unavailable(format!("cannot publish {id} at {}: {what}", path.display()))
    };
    let point = MountPoint::at(path)?.ok_or_else(|| wrong("nothing is mounted there"))?;
    let found = inspect::stat_mount(&point, timeout)?.map_err(|reason| wrong(&reason))?;
    if !found.is_same_file(&view) {
        return Err(wrong("the volume was just unmounted from its staging path"));
    }
    if found != wanted {
        let [wanted, found] = [wanted, found].map(|view| mount_flags::option_names(view.flags));
        return Err(wrong(&format!("expected the flags {wanted}, got {found}")));
    }
    target.caller.check_sees_mount(&point, wanted, timeout)
}

/// Fails if the volume is mounted for another pod. This enforces ReadWriteOncePod.
fn check_no_other_pod(
    source: &SourceKind,
    volume: &NodeVolume,
    target: &Path,
) -> Result<(), Status> {
    let (mounts, staging_path) = (read_mount_table()?, &*volume.staging_path);
    let staged =
        MountPoint::at(staging_path)?.and_then(|it| mounts.iter().find(|mount| mount.id == it.id));
    // A directory or device file can be a mount point itself.
    let origin = match source {
        SourceKind::Disk(device) => device.path()?,
        SourceKind::Directory(dir) => dir,
        SourceKind::Share { .. } => staging_path,
    };
    check_not_mounted_elsewhere(&mounts, &[staging_path, origin, target], |mount: &Mount| {
        match source {
            SourceKind::Disk(device) if volume.is_block => device.is_bound_by(mount),
            _ => staged.is_some_and(|it| it.device == mount.device && it.root == mount.root),
        }
    })
}
