//! Remembers a disk that was mounted at a staging path, but that the driver no longer finds.
//!
//! After the unmount, nothing else connects that disk to its volume, but a process may still write
//! to the disk. Until the disk is unused, the volume must not be released, or staged from another
//! device.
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

/// Records the disk of `mount` in a symlink next to the staging path. Call this before the unmount.
pub(crate) fn remember(path: &Path, mount: &Mount, timeout: Duration) -> Result<(), Status> {
    let device = BlockDevice::open(&mount.source).ok().flatten();
    let Some(device) = device.filter(|it| it.number == mount.device) else { return Ok(()) };
    wait_and_forget(path, Some(&device), timeout)?;
    let link = link_path(path);
    match symlink(link_target(&device), &link) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        made => made.at(link),
    }
}

/// Waits until the disk that is remembered for a staging path is unused, and then forgets the disk.
///
/// Fails if the disk stays in use. Does nothing if the remembered disk is `current_disk`.
pub(crate) fn wait_and_forget(
    path: &Path,
    known: Option<&BlockDevice>,
    timeout: Duration,
) -> Result<(), Status> {
    match open_remembered_disk(path)? {
        Some(device) if known.is_some_and(|known| known.number == device.number) => return Ok(()),
        Some(device) => wait_until_free(&device, timeout)?,
        None => {}
    }
    forget(path)
}

/// Waits until the disk that is remembered for a staging path is unused, and returns the disk.
///
/// Fails if the disk stays in use. The symlink stays, so that a retried call finds the disk again.
pub(crate) fn wait_and_keep_link(
    path: &Path,
    timeout: Duration,
) -> Result<Option<BlockDevice>, Status> {
    let Some(device) = open_remembered_disk(path)? else { return forget(path).map(|()| None) };
    wait_until_free(&device, timeout)?;
    // Before Linux 5.15, the note would fit the next disk with this name too.
    if !device.sysfs_dir().join("diskseq").exists() {
        forget(path)?;
    }
    Ok(Some(device))
}

/// Removes the symlink that remembers a disk for this staging path, if the symlink exists.
pub(crate) fn forget(path: &Path) -> Result<(), Status> {
    if !link_path(path).is_symlink() {
        return Ok(());
    }
    fs::remove_file(link_path(path)).at(link_path(path))
}

/// Opens the disk that is remembered for a staging path.
///
/// Returns `None` if no disk is remembered, if the disk is gone, or if another disk has its name.
fn open_remembered_disk(path: &Path) -> Result<Option<BlockDevice>, Status> {
    let note = match fs::read_link(link_path(path)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        note => note.at(link_path(path))?,
    };
    let device = note.parent().map(BlockDevice::open).transpose()?.flatten();
    Ok(device.filter(|device| link_target(device) == note))
}

/// Returns the path of the symlink that remembers a disk for this staging path.
fn link_path(staging_path: &Path) -> PathBuf {
    staging_path.with_added_extension("csi-node-disk")
}

/// Returns the symlink target that identifies a disk: `DEVICE_PATH/BOOT_ID-DISKSEQ`.
///
/// The device path is not enough, because another disk can get that path after a reboot or a
/// detach.
fn link_target(device: &BlockDevice) -> PathBuf {
    let files = ["/proc/sys/kernel/random/boot_id".into(), device.sysfs_dir().join("diskseq")];
    let [boot, sequence] = files.map(|file| fs::read_to_string(file).unwrap_or_default());
    format!("{device}/{}-{}", boot.trim(), sequence.trim()).into()
}
