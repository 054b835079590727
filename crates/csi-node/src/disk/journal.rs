//! Lets the kernel replay the journal of an ext4 filesystem before anything can discard it.
//!
//! A journal can hold the only record of synced data, and two things discard it:
//!
//! - `e2fsck` empties the journal even if it could not write the replayed blocks, for example on
//!   thin storage that is full. The kernel keeps the journal in that case, so only the kernel
//!   replays it.
//! - Any mount, even with `ro`, erases the journal if the superblock lacks the flag
//!   `needs_recovery`. If writes fail during an unmount, Linux 6.1 and 6.12 record an error, and
//!   clear that flag although the journal has data. So the journal itself is read, and the flag is
//!   set again.
//!
//! The flag is set with one write, after which the disk looks as it does after a crash.

mod log;

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use rustix::io::Errno;
use rustix::mount::{
    FsOpenFlags, MountFlags, UnmountFlags, fsconfig_create, fsconfig_set_flag, fsconfig_set_string,
    fsopen, mount, unmount,
};
use tonic::Status;

use self::log::JournalLog;
use super::file_system::{REPAIR_PREPARATION, damaged_filesystem_error};
use super::superblock::{self, EXT4_SUPERBLOCK, Superblock};
use crate::kernel::device::{BlockDevice, IO_BLOCK_SIZE, wait_briefly_until};
use crate::kernel::holders::wait_until_free;
use crate::kernel::inspect::call_with_timeout;
use crate::kernel::namespace::run_in_private_namespace;

/// Whether the ext4 journal on a disk has changes to replay.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum JournalState {
    /// The journal has no changes, or the disk has no ext4 journal.
    Empty,
    /// The superblock has `needs_recovery`, as it also has while the filesystem is mounted for
    /// writing.
    Flagged,
    /// The journal has data, but the superblock lacks `needs_recovery`.
    Unflagged,
    /// The filesystem has errors and lacks `needs_recovery`, and its journal is damaged or on
    /// another disk. `e2fsck -p` stops if that journal has data.
    Unknown,
}

impl JournalState {
    pub(crate) fn read(device: &BlockDevice) -> Result<Self, Status> {
        let head = device.read(0, IO_BLOCK_SIZE)?;
        let Ok(superblock) = Superblock::parse(&head) else { return Ok(Self::Empty) };
        let Some(needs_recovery) = superblock.needs_recovery else { return Ok(Self::Empty) };
        if needs_recovery {
            return Ok(Self::Flagged);
        }
        Ok(match JournalLog::find(&head[EXT4_SUPERBLOCK], &|range| read_range(device, range))? {
            Some(log) if log.has_data() => Self::Unflagged,
            None if superblock.has_errors => Self::Unknown,
            _ => Self::Empty,
        })
    }

    fn needs_replay(self) -> bool {
        matches!(self, Self::Flagged | Self::Unflagged)
    }
}

/// Makes the kernel replay the ext4 journal of a disk, and fails if changes remain in the journal.
///
/// Call this function before each mount or command, such as `e2fsck`, that may write to the
/// unmounted filesystem.
pub(crate) fn replay(device: &BlockDevice, timeout: Duration) -> Result<(), Status> {
    match JournalState::read(device)? {
        JournalState::Empty | JournalState::Unknown => return Ok(()),
        JournalState::Flagged => {}
        JournalState::Unflagged => restore_recovery_flag(device, timeout)?,
    }
    let mut result = ask_kernel(device, MountFlags::empty(), timeout)?;
    // With `ro`, the kernel tolerates a wrong checksum of a block group. But it then ignores
    // multi-mount protection, and fails to replay fast commits.
    let superblock = Superblock::read(device)?;
    let needs_writable_mount = superblock.has_multi_mount_protection || superblock.has_fast_commits;
    if result == Err(Errno::UCLEAN) && !needs_writable_mount {
        result = ask_kernel(device, MountFlags::RDONLY, timeout)?;
    }
    if result.is_ok() {
        wait_until_free(device, timeout)?;
    }
    if !JournalState::read(device)?.needs_replay() {
        return Ok(());
    }
    match result {
        Ok(()) => Err(replay_error(device, "the unmount could not empty it")),
        Err(error @ (Errno::UCLEAN | Errno::BADMSG)) => {
            Err(damaged_filesystem_error(&format!("the journal of {device} has data: {error}")))
        }
        Err(error) => Err(replay_error(device, &error.to_string())),
    }
}

/// Sets `needs_recovery` in the superblock if a failed unmount has cleared it. Fails without a
/// write if the disk is in use, or if the journal's data may have another cause.
fn restore_recovery_flag(device: &BlockDevice, timeout: Duration) -> Result<(), Status> {
    // Nobody can mount the disk between the following reads and the write.
    let _claim = loop {
        match device.claim()? {
            Some(claim) => break claim,
            None => wait_until_free(device, timeout)?,
        }
    };
    if JournalState::read(device)? != JournalState::Unflagged {
        return Ok(());
    }
    let mut head = device.read(0, IO_BLOCK_SIZE)?;
    if let Some(doubt) = find_doubt(device, &head[EXT4_SUPERBLOCK])? {
        return Err(damaged_filesystem_error(&format!(
            "the journal of {device} has data without the flag needs_recovery, and {doubt}; a \
             replay by e2fsck can overwrite newer changes"
        )));
    }
    superblock::set_needs_recovery(&mut head[EXT4_SUPERBLOCK]);
    device.write(0, &head).map_err(|error| replay_error(device, error.message()))?;
    tracing::warn!(%device, "journal marked for replay after a failed unmount");
    Ok(())
}

/// Returns the reason why a journal without `needs_recovery` must not be replayed, if there is one.
fn find_doubt(device: &BlockDevice, raw_superblock: &[u8]) -> Result<Option<&'static str>, Status> {
    let superblock = Superblock::read(device)?;
    if superblock.has_checksums && !superblock::has_valid_checksum(raw_superblock) {
        return Ok(Some("the superblock has a wrong checksum"));
    }
    if !superblock.has_errors {
        return Ok(Some("may be outdated, because no error is recorded"));
    }
    if superblock.has_multi_mount_protection {
        return Ok(Some("another node may use the disk, which has multi-mount protection"));
    }
    // An ordinary mount or check starts by emptying the journal. So older data in the journal means
    // that somebody has skipped it, as with `noload`, and has then changed the filesystem.
    if let Some(log) = JournalLog::find(raw_superblock, &|range| read_range(device, range))?
        && log.has_nothing_older_than(superblock.last_use_time)?
    {
        return Ok(None);
    }
    Ok(Some("may be outdated by a later mount or check"))
}

fn replay_error(device: &BlockDevice, reason: &str) -> Status {
    Status::unavailable(format!(
        "cannot replay the journal of {device}: {reason}; {REPAIR_PREPARATION}, and run e2fsck \
         only if the error stays"
    ))
}

/// Reads a byte range with any alignment, or returns `None` if the disk ends earlier.
fn read_range(device: &BlockDevice, range: Range<u64>) -> Result<Option<Vec<u8>>, Status> {
    if !(..=device.size()?).contains(&range.end) {
        return Ok(None);
    }
    let padding = range.start as usize % IO_BLOCK_SIZE;
    let start = range.start - padding as u64;
    let length = (start..range.end).count();
    let bytes = device.read(start, length.next_multiple_of(IO_BLOCK_SIZE))?;
    Ok(Some(bytes[padding..length].to_vec()))
}

/// Runs [`open_and_close_ext4`] with a timeout. The inner error is the kernel's.
fn ask_kernel(
    device: &BlockDevice,
    flags: MountFlags,
    timeout: Duration,
) -> Result<Result<(), Errno>, Status> {
    let timeout_error =
        || Status::unavailable(format!("the journal of {device} is still being replayed"));
    let open_and_close = move |path: &Path| open_and_close_ext4(path, flags);
    let mut result = Ok(());
    // A process that another call starts inherits our claim on the device for a moment.
    wait_briefly_until(timeout, || {
        result = call_with_timeout(device.path()?, timeout, open_and_close)?
            .ok_or_else(timeout_error)?;
        Ok(!matches!(result, Err(Errno::BUSY)))
    })?;
    Ok(result)
}

/// Makes the kernel open and close an ext4 filesystem, which replays its journal. A killed driver
/// leaves no mount behind. `flags` is empty or `RDONLY`.
fn open_and_close_ext4(device: &Path, flags: MountFlags) -> Result<(), Errno> {
    let Ok(context) = fsopen("ext4", FsOpenFlags::FSOPEN_CLOEXEC) else {
        // Linux before 5.2 needs a mount point, and any directory will do. This is not the default,
        // because the namespace keeps the other volumes in use while this disk hangs.
        let mount_and_unmount = || {
            mount(device, "/proc", "ext4", flags, c"errors=remount-ro")?;
            unmount("/proc", UnmountFlags::empty())
        };
        return run_in_private_namespace(mount_and_unmount)
            .map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::AGAIN))?;
    };
    fsconfig_set_string(&context, "source", device)?;
    fsconfig_set_string(&context, "errors", "remount-ro")?;
    if flags.contains(MountFlags::RDONLY) {
        fsconfig_set_flag(&context, "ro")?;
    }
    fsconfig_create(&context)
}
