//! Remembers a disk that was mounted at a staging path, but that the driver no longer finds.
//!
//! After the unmount, nothing else connects that disk to its volume, but a process may still write
//! to the disk. Until the disk is unused, the volume must not be released (detached from the node),
//! or staged from another device.
//!
//! The disk is recorded in the target of a symlink next to the staging path, because a symlink is
//! written atomically. The symlink is created before the unmount. It is removed after the volume is
//! released, or when the volume is staged again and the remembered disk is unused.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;

use csi_identity::Mount;
use tonic::Status;

use crate::error::At;
use crate::kernel::device::BlockDevice;
use crate::kernel::holders::wait_until_free;

/// Saves the identity of the disk behind `mount` in a symlink next to the staging path, so that
/// later calls can still find the disk after the unmount. Call this function before the unmount.
pub(crate) fn remember(
    staging_path: &Path,
    mount: &Mount,
    timeout: Duration,
) -> Result<(), Status> {
    let Ok(Some(device)) = BlockDevice::open(&mount.source) else { return Ok(()) };
    if device.number != mount.device {
        return Ok(());
    }
    wait_and_forget(staging_path, Some(&device), timeout)?;
    let link = link_path(staging_path);
    match symlink(link_target(&device), &link) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        result => result.at(link),
    }
}

/// Waits until the disk that was previously mounted at a staging path is unused, and then removes
/// the symlink that names this disk.
///
/// Fails if the disk stays in use. Does nothing if there is no symlink, or if the symlink names
/// `current_disk`.
pub(crate) fn wait_and_forget(
    staging_path: &Path,
    current_disk: Option<&BlockDevice>,
    timeout: Duration,
) -> Result<(), Status> {
    if let Some(remembered) = open_remembered_disk(staging_path)? {
        if current_disk.is_some_and(|current| current.number == remembered.number) {
            return Ok(());
        }
        wait_until_free(&remembered, timeout)?;
    }
    forget(staging_path)
}

/// Waits until the disk that was previously mounted at a staging path is unused, and returns the
/// disk. A symlink next to the staging path names that disk. Returns `None` if there is no symlink,
/// or if the disk is gone.
///
/// Fails if the disk stays in use. The symlink stays, so that a retried call finds the disk again.
pub(crate) fn wait_and_keep_link(
    staging_path: &Path,
    timeout: Duration,
) -> Result<Option<BlockDevice>, Status> {
    let Some(device) = open_remembered_disk(staging_path)? else {
        forget(staging_path)?;
        return Ok(None);
    };
    wait_until_free(&device, timeout)?;
    // Linux before 5.15 has no `diskseq`, so the symlink would also match the next disk that gets
    // this name.
    if !device.sysfs_dir().join("diskseq").exists() {
        forget(staging_path)?;
    }
    Ok(Some(device))
}

/// Removes the symlink that names the disk that was previously mounted at this staging path, if the
/// symlink exists.
pub(crate) fn forget(staging_path: &Path) -> Result<(), Status> {
    let link = link_path(staging_path);
    if !link.is_symlink() {
        return Ok(());
    }
    fs::remove_file(&link).at(&link)
}

/// Opens the disk that was previously mounted at a staging path. A symlink next to the staging path
/// names that disk.
///
/// Returns `None` if there is no symlink, if the disk is gone, or if another disk now has its
/// device name.
fn open_remembered_disk(staging_path: &Path) -> Result<Option<BlockDevice>, Status> {
    let link = link_path(staging_path);
    let stored_target = match fs::read_link(&link) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        result => result.at(&link)?,
    };
    let Some(device_path) = stored_target.parent() else { return Ok(None) };
    let device = BlockDevice::open(device_path)?;
    Ok(device.filter(|device| link_target(device) == stored_target))
}

/// Returns the path of the symlink that names the disk that was previously mounted at this staging
/// path.
fn link_path(staging_path: &Path) -> PathBuf {
    staging_path.with_added_extension("csi-node-disk")
}

/// Returns the symlink target that identifies a disk: `DEVICE_PATH/BOOT_ID-DISKSEQ`.
///
/// The device path is not enough, because another disk can get that path after a reboot or a
/// detach.
fn link_target(device: &BlockDevice) -> PathBuf {
    let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let diskseq = fs::read_to_string(device.sysfs_dir().join("diskseq")).unwrap_or_default();
    format!("{device}/{}-{}", boot_id.trim(), diskseq.trim()).into()
}
