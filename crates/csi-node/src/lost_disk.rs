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

use crate::device::Device;
use crate::error::At;
use crate::holders::wait_until_free;

/// Call this before the unmount.
pub(crate) fn remember(path: &Path, mount: &Mount, limit: Duration) -> Result<(), Status> {
    let device = Device::open(&mount.source).ok().flatten();
    let Some(device) = device.filter(|it| it.number == mount.device) else { return Ok(()) };
    wait(path, Some(&device), limit)?;
    let link = link(path);
    match symlink(describe(&device), &link) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        made => made.at(link),
    }
}

/// Fails while the remembered disk is in use, unless it is the one that the caller knows.
pub(crate) fn wait(path: &Path, known: Option<&Device>, limit: Duration) -> Result<(), Status> {
    let link = link(path);
    let note = match fs::read_link(&link) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        note => note.at(&link)?,
    };
    if let Some(device) = note.parent().map(Device::open).transpose()?.flatten()
        && describe(&device) == note
    {
        if known.is_some_and(|known| known.number == device.number) {
            return Ok(());
        }
        wait_until_free(&device, limit)?;
    }
    fs::remove_file(&link).at(link)
}

fn link(staging_path: &Path) -> PathBuf {
    staging_path.with_added_extension("csi-node-disk")
}

/// After a reboot or a detach, another disk can have the same name.
fn describe(device: &Device) -> PathBuf {
    let files = ["/proc/sys/kernel/random/boot_id".into(), device.sysfs().join("diskseq")];
    let [boot, sequence] = files.map(|file| fs::read_to_string(file).unwrap_or_default());
    format!("{device}/{}-{}", boot.trim(), sequence.trim()).into()
}
