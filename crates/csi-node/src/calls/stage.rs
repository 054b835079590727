//! NodeStageVolume: mounts a volume once on the node. Pods then get bind mounts of that mount.
//!
//! Staging attaches the volume, and continues from the [`StagingState`] of the staging path:
//!
//! - `NotMounted`: formats the disk if it is blank, mounts the volume, and verifies the mount.
//! - `Unusable`: removes the mount, and then continues as for `NotMounted`.
//! - `Working`: keeps the mount.
//!
//! Finally, a writable filesystem grows to the size of its disk. A raw block volume is not mounted.
//!
//! If `Storage::attach` fails during the first staging, its error is returned unchanged and nothing
//! is undone. After any other failure, the volume is released (detached from the node by
//! `Storage::release`) only if no pod can be using it. Otherwise the error gets a code that makes
//! the kubelet call NodeUnstageVolume later.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use csi_identity::proto::csi::v1::volume_capability::access_mode::Mode;
use tonic::Status;

use super::expand::grow_mounted_filesystem;
use super::staging_state::StagingState;
use super::unstage::{unmount_and_wait_for_disk, unstage};
use crate::disk::mounting::mount_disk;
use crate::disk::{format, lost_disk, offline_resize, option_checks};
use crate::error::{At, error_after_undo, with_cleanup_code};
use crate::kernel::device::BlockDevice;
use crate::kernel::mount_point::{MountPoint, PathStat};
use crate::mount::bind::bind;
use crate::mount::operations::{mount, unmount_all};
use crate::mount::options::{MountOptions, secrets_in};
use crate::source::{Disk, Source, SourceKind};
use crate::storage::Storage;
use crate::tool::ToolTimeout;
use crate::volume::NodeVolume;

/// A volume that is staged, and can be published for pods.
pub(crate) struct StagedVolume {
    pub(crate) source: SourceKind,
    /// The mount options of the driver, followed by the mount options of the volume.
    pub(crate) options: MountOptions,
    /// The device, inode and flags of the mount at the staging path. `None` for a raw block volume.
    pub(crate) staging_stat: Option<PathStat>,
}

/// Handles NodeStageVolume: attaches a volume and mounts it at its staging path.
///
/// If the first staging of a filesystem volume fails after `Storage::attach` has succeeded, this
/// function unstages the volume again. If that `Storage::attach` itself fails, its error is
/// returned unchanged and nothing is undone.
pub(crate) async fn stage(
    storage: &Arc<dyn Storage>,
    volume: &NodeVolume,
    timeout: Duration,
) -> Result<(), Status> {
    let staging_path = &volume.staging_path;
    if MountPoint::at(staging_path)?.is_some() {
        return stage_again(storage, volume, timeout).await.map(drop);
    }
    let mut source = storage.attach(volume).await?;
    let advice = source.advice.take();
    let add_advice = |error: Status| match advice {
        Some(advice) => Status::new(error.code(), format!("{}; {advice}", error.message())),
        None => error,
    };
    let is_raw_disk = volume.is_block && matches!(source.kind, SourceKind::Disk(_));
    let is_restaging = false;
    let result = set_up_staging_path(storage, volume, source, is_restaging, timeout).await;
    let Err(error) = result.map(drop).map_err(add_advice) else { return Ok(()) };
    if is_raw_disk {
        // The staging path of a raw block volume does not show whether pods use the volume, so
        // releasing the volume would not be safe.
        return Err(with_cleanup_code(error));
    }
    Err(error_after_undo(error, unstage(&**storage, &volume.id, staging_path, timeout).await))
}

/// Stages a volume that was staged before. Pods may be using the volume, so a failure does not
/// detach the volume from the node.
pub(crate) async fn stage_again(
    storage: &Arc<dyn Storage>,
    volume: &NodeVolume,
    timeout: Duration,
) -> Result<StagedVolume, Status> {
    let source = storage.attach(volume).await.map_err(with_cleanup_code)?;
    let is_restaging = true;
    set_up_staging_path(storage, volume, source, is_restaging, timeout)
        .await
        .map_err(with_cleanup_code)
}

/// Returns the mount options of the driver, followed by the mount options of the volume.
///
/// Fails if the source is a directory and an option does not apply to a bind mount.
pub(crate) fn combined_mount_options(
    volume: &NodeVolume,
    source: &Source,
) -> Result<MountOptions, Status> {
    if volume.is_block {
        return Ok(volume.options.clone());
    }
    let options = MountOptions::parse(&source.options)?.followed_by(&volume.options);
    if let SourceKind::Directory(_) = source.kind {
        option_checks::check_bind_options(&options)?;
    }
    Ok(options)
}

/// Brings an attached volume into the staged state: formats, mounts and grows it as needed.
///
/// `is_restaging` is true only if the staging path already had a mount, or if NodePublishVolume
/// stages the volume again. A disk that looks blank is then formatted only if the driver has stored
/// that the disk never had data.
async fn set_up_staging_path(
    storage: &Arc<dyn Storage>,
    volume: &NodeVolume,
    source: Source,
    is_restaging: bool,
    timeout: Duration,
) -> Result<StagedVolume, Status> {
    let id = &volume.id;
    let staging_path = &*volume.staging_path;
    check_access_is_supported(volume, &source)?;
    let options = combined_mount_options(volume, &source)?;
    let is_identified = source.as_disk().is_some_and(Disk::is_identified);
    let is_local = source.as_disk().is_some_and(|disk| disk.is_local);
    let source = source.kind.open(timeout)?;
    let disk = if let SourceKind::Disk(device) = &source { Some(device) } else { None };

    let state = StagingState::read(&source, staging_path, options.is_read_only(), timeout)?;
    if let StagingState::Unusable(reason) = &state {
        let reason = reason.message();
        unmount_and_wait_for_disk(staging_path, disk, timeout).map_err(|error| {
            Status::unavailable(format!("cannot stage {id} again: {reason}; {}", error.message()))
        })?;
        tracing::warn!(volume = id, reason, "unusable mount removed from the staging path");
    }
    let mount_and_verify = || {
        mount_source(&source, volume, &options, is_local, timeout)?;
        // A wrong mount is removed, so that the next call does not take the volume for staged.
        verify_staged_mount(&source, volume, &options, timeout)
            .map_err(|error| error_after_undo(error, unmount_all(staging_path, timeout)))
    };
    let mut staging_stat = match state {
        StagingState::Working(stat) => {
            if volume.is_block {
                return Err(Status::already_exists(format!("{id} is staged as a filesystem")));
            }
            if stat.is_read_only() && !options.is_read_only() {
                return Err(Status::already_exists(format!("{id} is staged read-only")));
            }
            stat
        }
        StagingState::NotMounted | StagingState::Unusable(_) => {
            // A disk that was unmounted earlier may be this same disk under its previous name.
            lost_disk::wait_and_forget(staging_path, disk, timeout)?;
            if let Some(device) = disk {
                format::format_if_blank(
                    storage,
                    volume,
                    device,
                    is_identified,
                    is_restaging,
                    timeout,
                )
                .await?;
            }
            if volume.is_block {
                return Ok(StagedVolume { source, options, staging_stat: None });
            }
            mount_and_verify()?
        }
    };
    // The filesystem is too small after a clone of a smaller volume, or after an interrupted
    // expansion. A filesystem that cannot grow still has data, so it stays staged, and
    // NodeGetVolumeHealth reports the problem.
    if let Some(device) = disk
        && !options.is_read_only()
        && let Err(error) = grow_mounted_filesystem(device, staging_path, timeout)
    {
        let error = error.message();
        if offline_resize::is_online_resize_refused(error) {
            match grow_offline(device, staging_path, timeout) {
                Ok(()) => tracing::info!(volume = id, "filesystem grown while unmounted"),
                Err(offline_error) => {
                    let offline = offline_error.message();
                    tracing::warn!(volume = id, error, offline, "cannot grow the filesystem");
                }
            }
            if MountPoint::at(staging_path)?.is_none() {
                staging_stat = mount_and_verify()?;
            }
        } else {
            tracing::warn!(volume = id, error, "cannot grow the filesystem");
        }
    }
    Ok(StagedVolume { source, options, staging_stat: Some(staging_stat) })
}

/// Unmounts the staging path and grows the unmounted filesystem. The caller mounts it again.
///
/// Fails before the unmount if the filesystem has another mount.
fn grow_offline(
    device: &BlockDevice,
    staging_path: &Path,
    timeout: Duration,
) -> Result<(), Status> {
    offline_resize::check_possible(device)?;
    unmount_and_wait_for_disk(staging_path, Some(device), timeout)?;
    offline_resize::grow(device, timeout)
}

/// Fails if the volume's storage (a disk, a directory or a network share) does not support the
/// requested access mode or raw block access.
fn check_access_is_supported(volume: &NodeVolume, source: &Source) -> Result<(), Status> {
    let is_multi_node_with_writer =
        matches!(volume.mode, Mode::MultiNodeSingleWriter | Mode::MultiNodeMultiWriter);
    let reason = match (&source.kind, volume.is_block) {
        (SourceKind::Disk(disk), false) if !disk.is_local && is_multi_node_with_writer => {
            "ext4 and xfs are corrupted if several nodes mount them while one writes; change the accessModes of the volume"
        }
        (SourceKind::Directory(_) | SourceKind::Share { .. }, true) => {
            "only a disk can be a raw block volume"
        }
        _ => return Ok(()),
    };
    Err(Status::failed_precondition(format!("{}: {reason}", volume.id)))
}

/// Creates the staging directory, and mounts the disk, directory or network share on it.
fn mount_source(
    source: &SourceKind,
    volume: &NodeVolume,
    options: &MountOptions,
    is_local: bool,
    timeout: Duration,
) -> Result<(), Status> {
    let staging_path = &volume.staging_path;
    fs::create_dir_all(staging_path).at(staging_path)?;
    match source {
        SourceKind::Disk(device) => mount_disk(device, volume, options, is_local, timeout),
        SourceKind::Directory(dir) => {
            let dir_stat = PathStat::at(dir).at(dir)?;
            bind(dir, &dir_stat, staging_path, options.flags().apply(dir_stat.flags), timeout)
        }
        SourceKind::Share { fs_type, from } => {
            let secrets: Vec<_> =
                volume.secrets.values().map(String::as_str).chain(secrets_in(from)).collect();
            let timeout = ToolTimeout::Total(timeout);
            mount(fs_type, from.as_ref(), staging_path, options, &secrets, timeout)
        }
    }
}

/// Checks that the new mount at the staging path works and has the requested options.
///
/// The exit code of `mount` does not prove that. `mount` also succeeds if it has ignored an option,
/// has fallen back to read-only, has mounted nothing because of `nofail`, or has reused a broken
/// filesystem that another container still has mounted.
fn verify_staged_mount(
    source: &SourceKind,
    volume: &NodeVolume,
    options: &MountOptions,
    timeout: Duration,
) -> Result<PathStat, Status> {
    let id = &volume.id;
    let staging_path = &*volume.staging_path;
    let stage_error = |reason: &str| Status::unavailable(format!("cannot stage {id}: {reason}"));
    let not_mounted_error = || stage_error("mount has succeeded, but nothing is mounted");
    let stat = match StagingState::read(source, staging_path, options.is_read_only(), timeout)? {
        StagingState::Working(stat) => stat,
        StagingState::NotMounted => return Err(not_mounted_error()),
        StagingState::Unusable(reason) => return Err(stage_error(reason.message())),
    };
    if stat.is_read_only() && !options.is_read_only() {
        let reason = format!("{id} can only be mounted read-only; add ro to its mountOptions");
        return Err(Status::failed_precondition(reason));
    }
    // For directories and shares, it is enough that the mounts of the pods are read-only.
    if matches!(source, SourceKind::Disk(_)) && options.is_read_only() && !stat.is_read_only() {
        return Err(stage_error("mount has ignored the option ro"));
    }

    let mount = MountPoint::at(staging_path)?.ok_or_else(not_mounted_error)?.table_entry()?;
    if let Some(option) = option_checks::find_ignored_selinux_option(&mount, options)? {
        tracing::warn!(volume = id, option, "mount option has no effect without SELinux");
    }
    // Another filesystem type is not an error. A backup tool may have filled the disk block by
    // block, and provisioners give their default type to directories too.
    let wanted = volume.fs_type.to_lowercase();
    if !mount.fs_type.starts_with(&wanted) {
        tracing::warn!(
            volume = id,
            wanted,
            found = mount.fs_type,
            "mounted a filesystem other than fs_type"
        );
    }
    Ok(stat)
}
