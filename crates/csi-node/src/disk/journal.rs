//! Lets the kernel replay the journal of an ext4 before `e2fsck` sees it.
//!
//! `e2fsck` empties the journal even if it could not write the replayed blocks, as on thin storage that
//! is full. That loses synced data. The kernel keeps the journal in that case.

use std::path::Path;
use std::time::Duration;

use rustix::io::Errno;
use rustix::mount::{FsOpenFlags, fsconfig_create, fsconfig_set_flag, fsconfig_set_string, fsopen};
use tonic::Status;

use super::superblock::Superblock;
use crate::kernel::device::Device;
use crate::kernel::holders::wait_until_free;
use crate::kernel::inspect::within;

pub(crate) fn replay(device: &Device, limit: Duration) -> Result<(), Status> {
    // Another container may still have the filesystem mounted.
    if device.is_busy()? {
        return Ok(());
    }
    match within(device.path()?, limit, open_read_only)? {
        None => {
            Err(Status::unavailable(format!("the journal of {device} is still being replayed")))
        }
        Some(Ok(())) => wait_until_free(device, limit),
        // Only `e2fsck` can help before Linux 5.2, or with a damaged filesystem.
        Some(Err(Errno::NOSYS | Errno::PERM | Errno::UCLEAN | Errno::BADMSG)) => Ok(()),
        Some(Err(_)) if Superblock::read(device)?.needs_recovery != Some(true) => Ok(()),
        Some(Err(error)) => Err(Status::unavailable(format!(
            "cannot replay the journal of {device}: {error}; free space if its storage is full, and \
             otherwise back the volume up and run e2fsck"
        ))),
    }
}

/// Opens and closes the filesystem without a mount point, so that a killed driver leaves nothing.
fn open_read_only(device: &Path) -> Result<(), Errno> {
    let context = fsopen("ext4", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_set_string(&context, "source", device)?;
    fsconfig_set_string(&context, "errors", "remount-ro")?;
    fsconfig_set_flag(&context, "ro")?;
    fsconfig_create(&context)
}
