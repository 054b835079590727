//! NodePublishVolume and NodeUnpublishVolume: create and remove the bind mount of a pod.
//!
//! Publishing first makes sure that the volume is staged and works, and stages it again if not.
//! It then bind-mounts the staging path, or the device file of a raw block volume, at the target.
//!
//! Publishing succeeds only if the target then has this volume. Otherwise a pod could write into an
//! empty directory of the node. The mount must also have the requested flags, except for an
//! existing raw block target. After a failure, the target is removed, unless it was mounted before
//! the call: a running pod may be using it.

use std::path::Path;
use std::sync::Arc;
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
    storage: &Arc<dyn Storage>,
    volume: &NodeVolume,
    target: &PublishTarget<'_>,
    timeout: Duration,
) -> Result<(), Status> {
    // Another driver may have published the volume as a symlink.
    let was_published = MountPoint::at(target.path)?.is_some() || target.path.is_symlink();
    let staged = ensure_staged(storage, volume, target.is_read_only, timeout).await;
    let Err(error) = staged.and_then(|staged| mount_for_pod(staged, volume, target, timeout))
    else {
        return Ok(());
    };
    if was_published {
        // A running pod may be using the target, so the target must stay.
        return Err(with_cleanup_code(error));
    }
    Err(error_after_undo(error, unpublish(target.path, timeout)))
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
    storage: &Arc<dyn Storage>,
    volume: &NodeVolume,
    is_pod_read_only: bool,
    timeout: Duration,
) -> Result<StagedVolume, Status> {
    let id = &volume.id;
    let staging_path = &volume.staging_path;
    let mut has_working_mount = false;
    if let Some(found) = storage.find(id).await?
        && let options = combined_mount_options(volume, &found)?
        && let Ok(source) = found.kind.open(Duration::ZERO)
    {
        match StagingState::read(&source, staging_path, options.is_read_only(), timeout)? {
            StagingState::Working(stat) if !volume.is_block => {
                if !stat.is_read_only() || options.is_read_only() || is_pod_read_only {
                    return Ok(StagedVolume { source, options, staging_stat: Some(stat) });
                }
                // The mount is read-only although the pod wants to write. That is correct if
                // `Storage::attach` adds the option `ro`, which only staging can find out.
                has_working_mount = true;
            }
            StagingState::NotMounted
                if volume.is_block && matches!(source, SourceKind::Disk(_)) =>
            {
                return Ok(StagedVolume { source, options, staging_stat: None });
            }
            _ => {}
        }
    }
    // A caller that has not even created the staging directory would never unstage the volume.
    if MountPoint::at(staging_path)?.is_none() && !staging_path.exists() {
        return Err(Status::failed_precondition(format!("{id} is not staged")));
    }
    if !has_working_mount {
        tracing::warn!(volume = id, "volume is no longer staged; staging it again");
    }
    stage_again(storage, volume, timeout).await.map_err(|error| match error.code() {
        // In NodePublishVolume, ALREADY_EXISTS would describe the target and not the staging path.
        Code::AlreadyExists => Status::failed_precondition(error.message()),
        _ => error,
    })
}

/// Bind-mounts a staged volume at the target path, unless the target already has the right mount.
fn mount_for_pod(
    staged: StagedVolume,
    volume: &NodeVolume,
    target: &PublishTarget,
    timeout: Duration,
) -> Result<(), Status> {
    let id = &volume.id;
    let options = if target.is_read_only { staged.options.with("ro") } else { staged.options };
    let (source_path, source_stat) = match (&staged.source, staged.staging_stat) {
        (_, Some(stat)) => (&*volume.staging_path, stat),
        (SourceKind::Disk(device), None)
            if options.is_read_only() || !device.is_write_protected() =>
        {
            let device_path = device.path()?;
            (device_path, PathStat::at(device_path).at(device_path)?)
        }
        _ => {
            let reason = format!("{id} is write-protected; set readOnly for the pod's volume");
            return Err(Status::failed_precondition(reason));
        }
    };
    let wanted = PathStat { flags: options.flags().apply(source_stat.flags), ..source_stat };

    remove_temporary_mount(target.path, timeout)?;
    if let Some(mount_point) = MountPoint::at(target.path)?
        && let Ok(Ok(existing)) = inspect::stat_mount(&mount_point, timeout)
        && existing.is_same_file(&source_stat)
    {
        if existing.is_read_only() && !wanted.is_read_only() {
            return Err(Status::already_exists(format!("{id} is published read-only")));
        }
        // A raw block target is kept even if its flags differ. The kernel ignores `ro` for device
        // files, so the container runtime has to refuse writes.
        if existing == wanted || volume.is_block {
            return target.caller.check_sees_mount(&mount_point, existing, timeout);
        }
        // The flags differ, for example if they were set only in the driver's container.
        // The pod has to keep running, so it gets a new mount and not an error.
    } else if volume.mode == Mode::SingleNodeSingleWriter && !target.path.is_symlink() {
        // A symlink belongs to a pod that already runs. The check would find the kubelet's own
        // mount of that pod's device.
        check_no_other_pod(&staged.source, volume, target.path)?;
    }
    let is_directory = matches!(staged.source, SourceKind::Directory(_));
    if is_directory && wanted.is_read_only() && !target.is_read_only {
        let advice =
            "newer container runtimes let the pod write; set readOnly for the pod's volume";
        tracing::warn!(volume = id, "a pod mounts a read-only directory for writing, and {advice}");
    }
    // The target may still have a mount of an earlier volume with the same name.
    unmount_all(target.path, timeout)?;
    bind(source_path, &source_stat, target.path, wanted.flags, timeout)?;
    verify_published_mount(id, target, wanted, timeout)
}

/// Checks that the pod's target path now shows the device, inode and mount flags in `wanted`, and
/// that the kubelet sees the mount.
fn verify_published_mount(
    id: &str,
    target: &PublishTarget,
    wanted: PathStat,
    timeout: Duration,
) -> Result<(), Status> {
    let publish_error = |reason: &str| {
        Status::unavailable(format!("cannot publish {id} at {}: {reason}", target.path.display()))
    };
    let mount_point =
        MountPoint::at(target.path)?.ok_or_else(|| publish_error("nothing is mounted there"))?;
    let found =
        inspect::stat_mount(&mount_point, timeout)?.map_err(|reason| publish_error(&reason))?;
    if !found.is_same_file(&wanted) {
        return Err(publish_error("the volume was just unmounted from its staging path"));
    }
    if found != wanted {
        let wanted_flags = mount_flags::option_names(wanted.flags);
        let found_flags = mount_flags::option_names(found.flags);
        return Err(publish_error(&format!(
            "expected the flags {wanted_flags}, got {found_flags}"
        )));
    }
    target.caller.check_sees_mount(&mount_point, wanted, timeout)
}

/// Fails if the volume is mounted for another pod. This enforces ReadWriteOncePod.
fn check_no_other_pod(
    source: &SourceKind,
    volume: &NodeVolume,
    target: &Path,
) -> Result<(), Status> {
    let mounts = read_mount_table()?;
    let staging_path = &*volume.staging_path;
    let staged_mount = MountPoint::at(staging_path)?
        .and_then(|mount_point| mounts.iter().find(|mount| mount.id == mount_point.id));
    // The source directory or device file can be a mount point itself.
    let source_path = match source {
        SourceKind::Disk(device) => device.path()?,
        SourceKind::Directory(dir) => dir,
        SourceKind::Share { .. } => staging_path,
    };
    let is_mount_of_volume = |mount: &Mount| match source {
        SourceKind::Disk(device) if volume.is_block => device.is_bound_by(mount),
        _ => staged_mount
            .is_some_and(|staged| staged.device == mount.device && staged.root == mount.root),
    };
    check_not_mounted_elsewhere(&mounts, &[staging_path, source_path, target], is_mount_of_volume)
}
