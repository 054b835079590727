//! Checks and mounts the filesystem of a disk, and finds the reason if the mount fails.

use std::time::Duration;

use csi_identity::proto::csi::v1::volume_capability::access_mode::Mode;
use tonic::{Code, Status};

use super::file_system::{FileSystem, has_clean_xfs_log};
use super::journal::{self, JournalState};
use super::superblock::Superblock;
use super::{offline_resize, option_checks};
use crate::kernel::device::BlockDevice;
use crate::mount::options::MountOptions;
use crate::volume::NodeVolume;

/// Mounts the filesystem of a disk at the staging path. Before that, it replays the journal if the
/// mount may write to the disk, and repairs the filesystem if the mount is writable.
///
/// `is_local` says that no other node can reach the disk.
pub(crate) fn mount_disk(
    device: &BlockDevice,
    volume: &NodeVolume,
    options: &MountOptions,
    is_local: bool,
    timeout: Duration,
) -> Result<(), Status> {
    let fs = Superblock::read(device)?.fs;
    let staging_path = &volume.staging_path;
    let is_write_protected = device.is_write_protected();
    if !options.is_read_only() {
        if is_write_protected {
            return Err(Status::failed_precondition(format!(
                "{} can only be mounted read-only, because {device} is write-protected; add ro to \
                 its mountOptions",
                volume.id
            )));
        }
        repair_before_writable_mount(device, fs, timeout)?;
    }
    // Even a read-only mount replays the journal, so all nodes would write to a shared disk.
    let is_shared = !is_local && volume.mode == Mode::MultiNodeReaderOnly;
    let could_erase_journal =
        options.is_read_only() && JournalState::read(device)? == JournalState::Unknown;
    let must_not_write = is_shared || is_write_protected || could_erase_journal;
    let options = if must_not_write { &fs.without_journal(options) } else { options };
    let skips_journal = options.iter().any(|option| fs.skips_journal(option));
    if !skips_journal && !is_mounted_for_writing(device)? {
        journal::replay(device, timeout)?;
    }
    let skips_pending_changes = skips_journal
        && match fs {
            FileSystem::Ext4 => JournalState::read(device)? != JournalState::Empty,
            FileSystem::Xfs => !has_clean_xfs_log(device, timeout)?,
        };
    if let Err(error) = fs.mount(device.path()?, staging_path, options, timeout) {
        if error.code() == Code::Internal {
            // If a mount option is the cause, this check returns a better error that names it.
            option_checks::check_by_mounting(fs, device.path()?, staging_path, options, timeout)?;
        }
        return Err(error);
    }
    if skips_pending_changes {
        tracing::warn!(
            volume = volume.id,
            "mounted without replaying its journal, so the last changes may be missing; mount it \
             once for writing to recover the changes"
        );
    }
    Ok(())
}

/// Prepares a filesystem for a writable mount: repairs the damage of an interrupted offline
/// `resize2fs`, replays the journal, and runs `e2fsck` on ext4.
fn repair_before_writable_mount(
    device: &BlockDevice,
    fs: FileSystem,
    timeout: Duration,
) -> Result<(), Status> {
    if fs == FileSystem::Ext4 {
        offline_resize::recover(device, timeout)?;
    }
    if is_mounted_for_writing(device)? {
        tracing::warn!(%device, "filesystem not checked, because the device is in use");
        return Ok(());
    }
    journal::replay(device, timeout)?;
    fs.repair(device, timeout)
}

/// Returns whether an ext4 journal is in use, for example because another container still has the
/// filesystem mounted. A new mount then shares that filesystem.
fn is_mounted_for_writing(device: &BlockDevice) -> Result<bool, Status> {
    Ok(JournalState::read(device)? == JournalState::Flagged && device.is_busy()?)
}
