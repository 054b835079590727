//! Remembers a disk that was at a staging path, and that the driver does not find.
//!
//! After the unmount, nothing else connects it to the volume, but a process may still write to it.
//! The note is the target of a symbolic link, because that is written in one step.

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

/// Call this before the unmount.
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

/// Fails while the remembered disk is in use, unless it is the one that the caller knows.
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

/// Fails while the remembered disk is in use, and then returns it. The note stays for a repeated call.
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

pub(crate) fn forget(path: &Path) -> Result<(), Status> {
    if !link_path(path).is_symlink() {
        return Ok(());
    }
    fs::remove_file(link_path(path)).at(link_path(path))
}

fn open_remembered_disk(path: &Path) -> Result<Option<BlockDevice>, Status> {
    let note = match fs::read_link(link_path(path)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        note => note.at(link_path(path))?,
    };
    let device = note.parent().map(BlockDevice::open).transpose()?.flatten();
    Ok(device.filter(|device| link_target(device) == note))
}

fn link_path(staging_path: &Path) -> PathBuf {
    staging_path.with_added_extension("csi-node-disk")
}

/// After a reboot or a detach, another disk can have the same name.
fn link_target(device: &BlockDevice) -> PathBuf {
    let files = ["/proc/sys/kernel/random/boot_id".into(), device.sysfs_dir().join("diskseq")];
    let [boot, sequence] = files.map(|file| fs::read_to_string(file).unwrap_or_default());
    format!("{device}/{}-{}", boot.trim(), sequence.trim()).into()
}
