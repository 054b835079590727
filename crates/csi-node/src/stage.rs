//! NodeStageVolume: the one mount of a volume on the node, from which pods get theirs.

use std::fs;
use std::path::Path;
use std::time::Duration;

use csi_identity::proto::csi::v1::volume_capability::access_mode::Mode;
use rustix::mount::mount_bind;
use tonic::Status;

use crate::device::Device;
use crate::error::{At, undone, unfinished};
use crate::expand::grow;
use crate::mount_options::{self, bind_flags, has};
use crate::mounts::{mount, mount_at, mounts, restrict, unmount_all};
use crate::source::{Kind, Source};
use crate::storage::Storage;
use crate::superblock::Superblock;
use crate::tool::Limit;
use crate::unstage::{take_down, unstage};
use crate::volume::Volume;
use crate::{format, health, lost_disk};

/// What is at a staging path.
#[derive(PartialEq)]
pub(crate) enum Staged {
    Nothing,
    Working,
    /// No pod may get it, for this reason.
    Unusable(String),
}

impl Staged {
    pub(crate) fn read(source: &Kind, path: &Path, limit: Duration) -> Result<Self, Status> {
        let mounts = mounts()?;
        Ok(match mount_at(&mounts, path)? {
            None => Self::Nothing,
            Some(mount) if source.is_shown_by(&mount, &mounts) => {
                health::fault(&mount, limit)?.map_or(Self::Working, Self::Unusable)
            }
            Some(mount) => Self::Unusable(format!("another {} is mounted there", mount.fs_type)),
        })
    }
}

pub(crate) async fn stage(
    storage: &dyn Storage,
    volume: &Volume,
    limit: Duration,
) -> Result<(), Status> {
    let path = &volume.staging_path;
    if mount_at(&mounts()?, path)?.is_some() {
        return stage_again(storage, volume, limit).await.map(drop);
    }
    let source = storage.attach(volume).await?;
    let is_raw_disk = volume.is_block && matches!(source.kind, Kind::Disk(_));
    match set_up(storage, volume, source, limit).await {
        Ok(_) => Ok(()),
        // Its staging path does not show whether pods have it.
        Err(error) if is_raw_disk => Err(unfinished(error)),
        Err(error) => Err(undone(error, unstage(storage, &volume.id, path, limit).await)),
    }
}

/// Stages a volume that pods may be using, so a failure does not release it.
pub(crate) async fn stage_again(
    storage: &dyn Storage,
    volume: &Volume,
    limit: Duration,
) -> Result<Kind, Status> {
    let source = storage.attach(volume).await.map_err(unfinished)?;
    set_up(storage, volume, source, limit).await.map_err(unfinished)
}

async fn set_up(
    storage: &dyn Storage,
    volume: &Volume,
    source: Source,
    limit: Duration,
) -> Result<Kind, Status> {
    let (id, path) = (&volume.id, &*volume.staging_path);
    let options = choose_options(volume, &source)?;
    let has_serial = matches!(&source.kind, Kind::Disk(disk) if disk.serial.is_some());
    let source = source.kind.open(limit)?;
    let disk = if let Kind::Disk(device) = &source { Some(device) } else { None };

    let staged = Staged::read(&source, path, limit)?;
    if let Staged::Unusable(reason) = &staged {
        take_down(path, disk, limit).map_err(|error| {
            Status::unavailable(format!("cannot stage {id} again: {reason}; {}", error.message()))
        })?;
        tracing::warn!(volume = id, reason, "unusable mount removed from the staging path");
    }
    if staged != Staged::Working {
        // It may be the same disk under an earlier name.
        lost_disk::wait(path, disk, limit)?;
        if let Some(device) = disk {
            format::prepare(storage, volume, device, has_serial, limit).await?;
        }
        if volume.is_block {
            return Ok(source);
        }
        mount_source(&source, volume, &options, limit)?;
        warn_of_other_type(volume)?;
    } else if volume.is_block {
        return Err(Status::already_exists(format!("{id} is staged as a file system")));
    } else if lacks_write_access(path, &options)? {
        return Err(Status::already_exists(format!("{id} is staged read-only")));
    }

    match &source {
        Kind::Directory(_) => restrict(path, &bind_flags(&options), limit)?,
        // The copy of a smaller volume, or one whose expansion was interrupted. A file system that
        // cannot grow has data all the same.
        Kind::Disk(device) if !has(&options, "ro") => {
            if let Err(error) = grow(device, limit) {
                tracing::warn!(volume = id, error = error.message(), "cannot grow");
            }
        }
        _ => {}
    }
    Ok(source)
}

/// All mount options of a volume. Refuses what its kind of source cannot do.
fn choose_options(volume: &Volume, source: &Source) -> Result<Vec<String>, Status> {
    let mut options = [&*source.options, &volume.options].concat();
    let refuse = |reason| Err(Status::failed_precondition(format!("{}: {reason}", volume.id)));
    match (&source.kind, volume.is_block) {
        (Kind::Disk(disk), false) if !disk.is_local => match volume.mode {
            Mode::MultiNodeSingleWriter | Mode::MultiNodeMultiWriter => {
                return refuse("ext4 and xfs break on several nodes; change its accessModes");
            }
            // Each node would replay the journal, also for a read-only mount.
            Mode::MultiNodeReaderOnly => options.push("norecovery".into()),
            _ => {}
        },
        (Kind::Directory(_) | Kind::Share { .. }, true) => {
            return refuse("only a disk can be a raw block volume");
        }
        (Kind::Directory(_), false) => mount_options::check_bind(&options)?,
        _ => {}
    }
    Ok(options)
}

fn lacks_write_access(path: &Path, options: &[String]) -> Result<bool, Status> {
    Ok(!has(options, "ro") && mount_at(&mounts()?, path)?.is_some_and(|it| it.has_option("ro")))
}

/// Not an error: a backup tool may have filled a disk block by block, and provisioners give their
/// default type to directories too.
fn warn_of_other_type(volume: &Volume) -> Result<(), Status> {
    let wanted = volume.fs_type.to_lowercase();
    if let Some(mount) = mount_at(&mounts()?, &volume.staging_path)?
        && !mount.fs_type.starts_with(&wanted)
    {
        tracing::warn!(
            volume = volume.id,
            wanted,
            found = mount.fs_type,
            "mounted another fs_type"
        );
    }
    Ok(())
}

fn mount_source(
    source: &Kind,
    volume: &Volume,
    options: &[String],
    limit: Duration,
) -> Result<(), Status> {
    let path = &volume.staging_path;
    fs::create_dir_all(path).at(path)?;
    match source {
        Kind::Disk(device) => mount_disk(device, volume, options, limit)?,
        Kind::Directory(dir) => mount_bind(dir, path).at(dir)?,
        Kind::Share { fs_type, from } => {
            mount(fs_type, from.as_ref(), path, options, Limit::Total(limit))?;
        }
    }
    // `mount` falls back to that with only a warning.
    if lacks_write_access(path, options)? {
        unmount_all(path, limit)?;
        return Err(Status::failed_precondition(format!(
            "{} can only be mounted read-only",
            volume.id
        )));
    }
    // It also succeeds without a mount after `nofail`, and reuses a broken file system that another
    // container still has.
    let reason = match Staged::read(source, path, limit)? {
        Staged::Working => return Ok(()),
        Staged::Nothing => "mount has succeeded, but nothing is mounted".into(),
        Staged::Unusable(reason) => reason,
    };
    Err(Status::unavailable(format!("cannot stage {}: {reason}", volume.id)))
}

fn mount_disk(
    device: &Device,
    volume: &Volume,
    options: &[String],
    limit: Duration,
) -> Result<(), Status> {
    let fs = Superblock::read(device)?.fs;
    if !has(options, "ro") && !device.is_write_protected() {
        fs.repair(device, limit)?;
    }
    let mounted = fs.mount(device, &volume.staging_path, options, limit);
    mounted.map_err(|error| mount_options::check(fs, options).err().unwrap_or(error))
}
