//! Lets the kernel replay the journal of an ext4 filesystem before `e2fsck` runs.
//!
//! `e2fsck` empties the journal even if it could not write the replayed blocks, for example on thin
//! storage that is full. That loses synced data. The kernel keeps the journal in that case.

use std::path::Path;
use std::time::Duration;

use rustix::io::Errno;
use rustix::mount::{FsOpenFlags, fsconfig_create, fsconfig_set_string, fsopen};
use tonic::Status;

use super::superblock::Superblock;
use crate::kernel::device::BlockDevice;
use crate::kernel::holders::wait_until_free;
use crate::kernel::inspect::call_with_timeout;
use crate::kernel::optional_checks;

/// Returns whether the ext4 journal on a disk may have changes to replay. This is also true while
/// the filesystem is mounted for writing.
pub(crate) fn is_pending(device: &BlockDevice) -> Result<bool, Status> {
    Ok(Superblock::read(device)?.needs_recovery == Some(true))
}

/// Makes the kernel replay the ext4 journal of a disk, if the journal has pending changes.
///
/// Call this function before each command, such as `e2fsck`, that writes to the unmounted
/// filesystem.
pub(crate) fn replay(device: &BlockDevice, timeout: Duration) -> Result<(), Status> {
    if !is_pending(device)? {
        return Ok(());
    }
    match call_with_timeout(device.path()?, timeout, open_and_close_ext4)? {
        None => {
            Err(Status::unavailable(format!("the journal of {device} is still being replayed")))
        }
        Some(Ok(())) => wait_until_free(device, timeout),
        Some(Err(Errno::NOSYS | Errno::PERM)) => {
            optional_checks::JOURNAL.log_skipped();
            Ok(())
        }
        // These two codes prove damage, which only `e2fsck` can repair. Other codes may mean that
        // the storage is full.
        Some(Err(Errno::UCLEAN | Errno::BADMSG)) => Ok(()),
        Some(Err(error)) => {
            if !is_pending(device)? {
                return Ok(());
            }
            Err(Status::unavailable(format!(
                "cannot replay the journal of {device}: {error}; free space if its storage is \
                 full, and otherwise back the volume up and run e2fsck"
            )))
        }
    }
}

/// Makes the kernel open and close an ext4 filesystem, which replays its journal. No mount point is
/// used, so a killed driver leaves no mount behind.
///
/// The filesystem is opened for writing. With `ro`, the kernel would ignore multi-mount protection,
/// and fail to replay fast commits.
fn open_and_close_ext4(device: &Path) -> Result<(), Errno> {
    let context = fsopen("ext4", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_set_string(&context, "source", device)?;
    fsconfig_set_string(&context, "errors", "remount-ro")?;
    fsconfig_create(&context)
}
