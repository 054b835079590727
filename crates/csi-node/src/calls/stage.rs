//! NodeStageVolume: the one mount of a volume on the node, from which pods get theirs.

use std::fs;
use std::path::Path;
use std::time::Duration;

use csi_identity::proto::csi::v1::volume_capability::access_mode::Mode;
use tonic::Status;

use super::expand::grow;
use super::staging_state::Staged;
use super::unstage::{take_down, unstage};
use crate::disk::mounting::mount_disk;
use crate::disk::{format, lost_disk, offline_resize, option_checks};
use crate::error::{At, undone, unfinished};
use crate::kernel::device::Device;
use crate::kernel::holders::wait_until_free;
use crate::kernel::mount_point::{Point, View, mounts};
use crate::mount::bind::bind;
use crate::mount::operations::{check_unused, mount, unmount_all};
use crate::mount::options::{Options, secrets_in};
use crate::source::{Kind, Source};
use crate::storage::Storage;
use crate::tool::Limit;
use crate::volume::NodeVolume;

/// A volume that pods can get.
pub(crate) struct Ready {
    pub(crate) source: Kind,
    /// Those of the driver, and then those of the volume.
    pub(crate) options: Options,
    /// Its staging path. None for a raw block volume.
    pub(crate) view: Option<View>,
}

pub(crate) async fn stage(
    storage: &dyn Storage,
    volume: &NodeVolume,
    limit: Duration,
) -> Result<(), Status> {
    let path = &volume.staging_path;
    if Point::at(path)?.is_some() {
        return stage_again(storage, volume, limit).await.map(drop);
    }
    let mut source = storage.attach(volume).await?;
    let advice = source.advice.take();
    let add_advice = |error: Status| match advice {
        Some(advice) => Status::new(error.code(), format!("{}; {advice}", error.message())),
        None => error,
    };
    let is_raw_disk = volume.is_block && matches!(source.kind, Kind::Disk(_));
    match set_up(storage, volume, source, false, limit).await.map_err(add_advice) {
        Ok(_) => Ok(()),
        // Its staging path does not show whether pods have it.
        Err(error) if is_raw_disk => Err(unfinished(error)),
        Err(error) => Err(undone(error, unstage(storage, &volume.id, path, limit).await)),
    }
}

/// Stages a volume that pods may be using, so a failure does not release it.
pub(crate) async fn stage_again(
    storage: &dyn Storage,
    volume: &NodeVolume,
    limit: Duration,
) -> Result<Ready, Status> {
    let source = storage.attach(volume).await.map_err(unfinished)?;
    set_up(storage, volume, source, true, limit).await.map_err(unfinished)
}

/// All mount options of a volume. Refuses what its kind of source cannot take.
pub(crate) fn all_options(volume: &NodeVolume, source: &Source) -> Result<Options, Status> {
    if volume.is_block {
        return Ok(volume.options.clone());
    }
    let options = Options::parse(&source.options)?.followed_by(&volume.options);
    if let Kind::Directory(_) = source.kind {
        option_checks::check_bind(&options)?;
    }
    Ok(options)
}

async fn set_up(
    storage: &dyn Storage,
    volume: &NodeVolume,
    source: Source,
    was_staged: bool,
    limit: Duration,
) -> Result<Ready, Status> {
    let (id, path) = (&volume.id, &*volume.staging_path);
    check_access(volume, &source)?;
    let options = all_options(volume, &source)?;
    let (has_serial, is_local) = match &source.kind {
        Kind::Disk(disk) => (disk.serial.is_some(), disk.is_local),
        _ => (false, false),
    };
    let source = source.kind.open(limit)?;
    let disk = if let Kind::Disk(device) = &source { Some(device) } else { None };

    let staged = Staged::read(&source, path, options.is_read_only(), limit)?;
    if let Staged::Unusable(reason) = &staged {
        take_down(path, disk, limit).map_err(|error| {
            Status::unavailable(format!("cannot stage {id} again: {reason}; {}", error.message()))
        })?;
        tracing::warn!(volume = id, reason, "unusable mount removed from the staging path");
    }
    let mount_and_check = || {
        mount_source(&source, volume, &options, is_local, limit)?;
        // A mount that is not as it should be must not count as staged in the next call.
        check_mount(&source, volume, &options, limit)
            .map_err(|error| undone(error, unmount_all(path, limit)))
    };
    let mut view = match staged {
        Staged::Working(_) if volume.is_block => {
            return Err(Status::already_exists(format!("{id} is staged as a filesystem")));
        }
        Staged::Working(view) if view.is_read_only() && !options.is_read_only() => {
            return Err(Status::already_exists(format!("{id} is staged read-only")));
        }
        Staged::Working(view) => view,
        Staged::Nothing | Staged::Unusable(_) => {
            // It may be the same disk under an earlier name.
            lost_disk::wait(path, disk, limit)?;
            if let Some(device) = disk {
                format::prepare(storage, volume, device, has_serial, was_staged, limit).await?;
            }
            if volume.is_block {
                return Ok(Ready { source, options, view: None });
            }
            mount_and_check()?
        }
    };
    // The copy of a smaller volume, or one whose expansion was interrupted. A filesystem that cannot
    // grow has data all the same, so it is mounted, and NodeGetVolumeHealth reports it.
    if let Some(device) = disk.filter(|_| !options.is_read_only())
        && let Err(error) = grow(device, path, limit)
    {
        let error = error.message();
        if offline_resize::is_needed_after(error) {
            match grow_offline(device, path, limit) {
                Ok(()) => tracing::info!(volume = id, "filesystem grown while unmounted"),
                Err(offline) => {
                    tracing::warn!(
                        volume = id,
                        error,
                        offline = offline.message(),
                        "cannot grow the filesystem"
                    );
                }
            }
            if Point::at(path)?.is_none() {
                view = mount_and_check()?;
            }
        } else {
            tracing::warn!(volume = id, error, "cannot grow the filesystem");
        }
    }
    Ok(Ready { source, options, view: Some(view) })
}

/// Unmounts the staging path for that, unless the filesystem has another mount.
fn grow_offline(device: &Device, path: &Path, limit: Duration) -> Result<(), Status> {
    offline_resize::check_possible(device)?;
    check_unused(&mounts()?, &[path], |mount| mount.device == device.number)?;
    unmount_all(path, limit)?;
    wait_until_free(device, limit)?;
    offline_resize::grow(device, limit)
}

/// Refuses what the kind of source cannot do.
fn check_access(volume: &NodeVolume, source: &Source) -> Result<(), Status> {
    let has_writer =
        matches!(volume.mode, Mode::MultiNodeSingleWriter | Mode::MultiNodeMultiWriter);
    let reason = match (&source.kind, volume.is_block) {
        (Kind::Disk(disk), false) if !disk.is_local && has_writer => {
            "ext4 and xfs are corrupted if several nodes mount them while one writes; change the accessModes of the volume"
        }
        (Kind::Directory(_) | Kind::Share { .. }, true) => "only a disk can be a raw block volume",
        _ => return Ok(()),
    };
    Err(Status::failed_precondition(format!("{}: {reason}", volume.id)))
}

fn mount_source(
    source: &Kind,
    volume: &NodeVolume,
    options: &Options,
    is_local: bool,
    limit: Duration,
) -> Result<(), Status> {
    let path = &volume.staging_path;
    fs::create_dir_all(path).at(path)?;
    match source {
        Kind::Disk(device) => mount_disk(device, volume, options, is_local, limit),
        Kind::Directory(dir) => {
            let view = View::at(dir).at(dir)?;
            bind(dir, &view, path, options.flags().apply(view.flags), limit)
        }
        Kind::Share { fs_type, from } => {
            let secrets = volume.secrets.values().map(|it| &**it).chain(secrets_in(from));
            let secrets: Vec<_> = secrets.collect();
            mount(fs_type, from.as_ref(), path, options, &secrets, Limit::Total(limit))
        }
    }
}

/// `mount` also succeeds if it has ignored an option, has fallen back to read-only, has mounted nothing
/// after `nofail`, or has reused a broken filesystem that another container still has.
fn check_mount(
    source: &Kind,
    volume: &NodeVolume,
    options: &Options,
    limit: Duration,
) -> Result<View, Status> {
    let (id, path) = (&volume.id, &*volume.staging_path);
    let failed = |reason: &str| Status::unavailable(format!("cannot stage {id}: {reason}"));
    let nothing = || failed("mount has succeeded, but nothing is mounted");
    let view = match Staged::read(source, path, options.is_read_only(), limit)? {
        Staged::Working(view) => view,
        Staged::Nothing => return Err(nothing()),
        Staged::Unusable(reason) => return Err(failed(&reason)),
    };
    if view.is_read_only() && !options.is_read_only() {
        let reason = format!("{id} can only be mounted read-only; add ro to its mountOptions");
        return Err(Status::failed_precondition(reason));
    }
    // For other sources, it is enough that the mounts of the pods are read-only.
    if matches!(source, Kind::Disk(_)) && options.is_read_only() && !view.is_read_only() {
        return Err(failed("mount has ignored the option ro"));
    }

    let mount = Point::at(path)?.ok_or_else(nothing)?.describe()?;
    if let Some(option) = option_checks::ignored_context(&mount, options)? {
        tracing::warn!(volume = id, option, "mount option has no effect without SELinux");
    }
    // Not an error: a backup tool may have filled a disk block by block, and provisioners give their
    // default type to directories too.
    let wanted = volume.fs_type.to_lowercase();
    if !mount.fs_type.starts_with(&wanted) {
        tracing::warn!(
            volume = id,
            wanted,
            found = mount.fs_type,
            "mounted a filesystem other than fs_type"
        );
    }
    Ok(view)
}
