//! Checks and mounts the filesystem of a disk, and finds the reason if the mount fails.

use std::time::Duration;

use csi_identity::proto::csi::v1::volume_capability::access_mode::Mode;
use tonic::{Code, Status};

use super::file_system::{FileSystem, has_clean_xfs_log};
use super::superblock::Superblock;
use super::{journal, offline_resize, option_checks};
use crate::kernel::device::BlockDevice;
use crate::mount::options::MountOptions;
use crate::volume::NodeVolume;

/// Mounts the filesystem of a disk at the staging path. Before a writable mount, it replays the
/// journal and repairs the filesystem.
///
/// `is_local` says that no other node can reach the disk.
pub(crate) fn mount_disk(
    device: &BlockDevice,
    volume: &NodeVolume,
    options: &MountOptions,
    is_local: bool,
    timeout: Duration,
) -> Result<(), Status> {
    let found = Superblock::read(device)?;
    let (fs, path, is_protected) = (found.fs, &volume.staging_path, device.is_write_protected());
    if !options.is_read_only() {
        if is_protected {
            return Err(Status::failed_precondition(format!(
                "{} can only be mounted read-only, because {device} is write-protected; add ro to \
                 its mountOptions",
                volume.id
            )));
        }
        if fs == FileSystem::Ext4 {
            offline_resize::recover(device, timeout)?;
        }
        // Another container may still have the filesystem mounted.
        if found.needs_recovery == Some(true) && device.is_busy()? {
            tracing::warn!(%device, "filesystem not checked, because the device is in use");
        } else {
            journal::replay(device, timeout)?;
            fs.repair(device, timeout)?;
        }
    }
    // Each node would replay the journal, also for a read-only mount.
    let is_shared = !is_local && volume.mode == Mode::MultiNodeReaderOnly;
    let options = if is_shared || is_protected { &fs.without_journal(options) } else { options };
    let lacks_changes = options.iter().any(|option| fs.skips_journal(option))
        && match fs {
            FileSystem::Ext4 => found.needs_recovery == Some(true),
            FileSystem::Xfs => !has_clean_xfs_log(device, timeout)?,
        };
    if let Err(error) = fs.mount(device.path()?, path, options, timeout) {
        if error.code() == Code::Internal {
            option_checks::check_by_mounting(fs, device.path()?, path, options, timeout)?;
        }
        return Err(error);
    }
    if lacks_changes {
        tracing::warn!(
            volume = volume.id,
            "mounted without replaying its journal, so the last changes may be missing; mount it \
             once for writing to recover the changes"
        );
    }
    Ok(())
}
