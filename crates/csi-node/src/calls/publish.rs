//! NodePublishVolume and NodeUnpublishVolume: the bind mount of each pod.

use std::path::Path;
use std::time::Duration;

use csi_identity::Mount;
use csi_identity::proto::csi::v1::volume_capability::access_mode::Mode;
use tonic::{Code, Status};

use super::stage::{Ready, all_options, stage_again};
use super::staging_state::Staged;
use crate::error::{At, undone, unfinished};
use crate::kernel::mount_point::{Point, View, mounts};
use crate::kernel::{inspect, mount_flags};
use crate::mount::bind::{self, bind, remove_spare};
use crate::mount::caller::Caller;
use crate::mount::operations::{check_unused, unmount_all};
use crate::source::Kind;
use crate::storage::Storage;
use crate::volume::NodeVolume;

/// Where and how a pod wants a volume.
pub(crate) struct Target<'a> {
    pub(crate) path: &'a Path,
    pub(crate) is_read_only: bool,
    pub(crate) caller: Caller,
}

pub(crate) async fn publish(
    storage: &dyn Storage,
    volume: &NodeVolume,
    target: &Target<'_>,
    limit: Duration,
) -> Result<(), Status> {
    // Another driver may have published it as a link.
    let was_mounted = Point::at(target.path)?.is_some() || target.path.is_symlink();
    let ready = ensure_staged(storage, volume, target.is_read_only, limit).await;
    match ready.and_then(|ready| mount(ready, volume, target, limit)) {
        // A pod may be using it.
        Err(error) if was_mounted => Err(unfinished(error)),
        Err(error) => Err(undone(error, unpublish(target.path, limit))),
        Ok(()) => Ok(()),
    }
}

pub(crate) fn unpublish(target: &Path, limit: Duration) -> Result<(), Status> {
    remove_spare(target, limit)?;
    bind::remove(target, limit)
}

/// The kubelet does not stage a volume again whose filesystem has failed, nor after some reboots.
async fn ensure_staged(
    storage: &dyn Storage,
    volume: &NodeVolume,
    is_reader: bool,
    limit: Duration,
) -> Result<Ready, Status> {
    let (id, path) = (&volume.id, &volume.staging_path);
    let mut is_working = false;
    if let Some(found) = storage.find(id).await?
        && let options = all_options(volume, &found)?
        && let Ok(source) = found.kind.open(Duration::ZERO)
    {
        match Staged::read(&source, path, options.is_read_only(), limit)? {
            Staged::Working(view) if !volume.is_block => {
                if !view.is_read_only() || options.is_read_only() || is_reader {
                    return Ok(Ready { source, options, view: Some(view) });
                }
                // That is right if `attach` asks for it.
                is_working = true;
            }
            Staged::Nothing if volume.is_block && matches!(source, Kind::Disk(_)) => {
                return Ok(Ready { source, options, view: None });
            }
            _ => {}
        }
    }
    // A caller that has not even made the directory would never unstage the volume.
    if Point::at(path)?.is_none() && !path.exists() {
        return Err(Status::failed_precondition(format!("{id} is not staged")));
    }
    if !is_working {
        tracing::warn!(volume = id, "volume is no longer staged; staging it again");
    }
    stage_again(storage, volume, limit).await.map_err(|error| match error.code() {
        // Here, that code would be about the target.
        Code::AlreadyExists => Status::failed_precondition(error.message()),
        _ => error,
    })
}

fn mount(
    ready: Ready,
    volume: &NodeVolume,
    target: &Target,
    limit: Duration,
) -> Result<(), Status> {
    let (id, path) = (&volume.id, target.path);
    let options = if target.is_read_only { ready.options.with("ro") } else { ready.options };
    let (from, view) = match (&ready.source, ready.view) {
        (_, Some(view)) => (&*volume.staging_path, view),
        (Kind::Disk(device), None) if options.is_read_only() || !device.is_write_protected() => {
            let file = device.path()?;
            (file, View::at(file).at(file)?)
        }
        _ => {
            let reason = format!("{id} is write-protected; set readOnly for the pod's volume");
            return Err(Status::failed_precondition(reason));
        }
    };
    // The kernel ignores `ro` for device files, so the container runtime has to refuse writes.
    let wanted = View { flags: options.flags().apply(view.flags), ..view };

    remove_spare(path, limit)?;
    let old =
        Point::at(path)?.and_then(|point| Some((inspect::look(&point, limit).ok()?.ok()?, point)));
    match old.filter(|(old, _)| old.is_same_file(&view)) {
        Some((old, _)) if old.is_read_only() && !wanted.is_read_only() => {
            return Err(Status::already_exists(format!("{id} is published read-only")));
        }
        Some((old, point)) if old == wanted || volume.is_block => {
            return target.caller.check(&point, old, limit);
        }
        // Earlier versions have set flags only in their own container. The pod has to keep running, so
        // it gets a new mount and not an error.
        Some(_) => {}
        // The kubelet has a mount of the device for a pod that runs already.
        None if volume.mode == Mode::SingleNodeSingleWriter && !path.is_symlink() => {
            check_only_pod(&ready.source, volume, path)?;
        }
        None => {}
    }
    if matches!(ready.source, Kind::Directory(_)) && wanted.is_read_only() && !target.is_read_only {
        let advice =
            "newer container runtimes let the pod write; set readOnly for the pod's volume";
        tracing::warn!(volume = id, "a pod mounts a read-only directory for writing, and {advice}");
    }
    // It may be left from a volume that had the same name.
    unmount_all(path, limit)?;
    bind(from, &view, path, wanted.flags, limit)?;

    let wrong = |what: &str| {
        Status::unavailable(format!("cannot publish {id} at {}: {what}", path.display()))
    };
    let point = Point::at(path)?.ok_or_else(|| wrong("nothing is mounted there"))?;
    let found = inspect::look(&point, limit)?.map_err(|reason| wrong(&reason))?;
    if !found.is_same_file(&view) {
        return Err(wrong("the volume was just unmounted from its staging path"));
    }
    if found != wanted {
        let [wanted, found] = [wanted, found].map(|view| mount_flags::names(view.flags));
        return Err(wrong(&format!("expected the flags {wanted}, got {found}")));
    }
    target.caller.check(&point, wanted, limit)
}

/// Fails if another pod has the volume.
fn check_only_pod(source: &Kind, volume: &NodeVolume, target: &Path) -> Result<(), Status> {
    let (mounts, staging_path) = (mounts()?, &*volume.staging_path);
    let staged =
        Point::at(staging_path)?.and_then(|it| mounts.iter().find(|mount| mount.id == it.id));
    // A directory or device file can be a mount point itself.
    let origin = match source {
        Kind::Disk(device) => device.path()?,
        Kind::Directory(dir) => dir,
        Kind::Share { .. } => staging_path,
    };
    check_unused(&mounts, &[staging_path, origin, target], |mount: &Mount| match source {
        Kind::Disk(device) if volume.is_block => device.is_bound_by(mount),
        _ => staged.is_some_and(|it| it.device == mount.device && it.root == mount.root),
    })
}
