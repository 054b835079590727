//! Grows an unmounted ext4 filesystem. The kernel refuses to grow a mounted ext4 filesystem without
//! CAP_SYS_RESOURCE.
//!
//! An offline `resize2fs` has no journal, and its undo file does not survive a power cut. So it
//! runs only on a filesystem without errors, and only if it moves no block that is in use. An
//! interruption then damages only what `e2fsck` can compute from the files: bitmaps, counters and
//! the resize inode.
//!
//! `e2fsck -p` does not repair that damage by itself. A short text on the disk, the *resize
//! marker*, tells the next mount, on any node, that `e2fsck -y` is safe. A backup of the superblock
//! follows the marker, because `resize2fs` changes the superblock with several writes, and a small
//! filesystem has no other backup.
//!
//! The marker and the backup are in the first KiB of the disk, which ext4 does not use. The marker
//! is written first and removed last.

use std::ops::Range;
use std::process::{Command, Output};
use std::time::Duration;

use tonic::Status;

use super::e2fsck;
use super::file_system::{FileSystem, damaged_filesystem_error};
use super::journal::{self, JournalState};
use super::superblock::{
    CHECKSUM_OFFSET, EXT4_SUPERBLOCK, Superblock, has_valid_checksum, is_zero,
};
use crate::kernel::device::{BlockDevice, IO_BLOCK_SIZE};
use crate::tool::{ToolTimeout, output, run_with_own_mount_table, tool_error};

/// The length in bytes of the text that is written to the start of a disk to show that an offline
/// resize is in progress.
const MARKER_LENGTH: usize = 64;
/// The byte range of unused padding within an ext4 superblock.
///
/// Before an offline resize, a backup of the 1 KiB superblock and a "resize in progress" text are
/// written to the first KiB of the disk. The backup omits this padding, so that both fit.
const PADDING: Range<usize> = CHECKSUM_OFFSET - MARKER_LENGTH..CHECKSUM_OFFSET;
/// The text that is written to the start of a disk to show that an offline resize is in progress.
/// On the disk, the time of the filesystem's last mount follows this text.
const MARKER_TEXT: &str = "csi-node: resize2fs runs; last mount ";

/// Returns whether an error of `resize2fs` says that the online resize was refused before it began.
///
/// An offline resize can help after such a refusal. After an I/O error, it would fail too.
pub(crate) fn is_online_resize_refused(error: &str) -> bool {
    error.contains("Permission denied to resize")
        || error.contains("does not support online resizing")
}

/// Fails if an interrupted offline resize of this disk could lose data. This check also works while
/// the filesystem is mounted.
pub(crate) fn check_possible(device: &BlockDevice) -> Result<(), Status> {
    let superblock = Superblock::read(device)?;
    let max_size = superblock.max_size_in_place;
    let reason = if superblock.fs != FileSystem::Ext4 || max_size == 0 {
        "the filesystem has a feature that makes an offline resize unsafe".to_owned()
    } else if device.size()? > max_size {
        format!("beyond {max_size} bytes, resize2fs would have to move data")
    } else if !is_zero(&device.read(0, IO_BLOCK_SIZE)?[..EXT4_SUPERBLOCK.start]) {
        "the boot sectors of the disk are in use".to_owned()
    } else {
        return Ok(());
    };
    Err(Status::failed_precondition(reason))
}

/// Grows the unmounted ext4 filesystem of a disk to the size of the disk.
///
/// Call [`check_possible`] first, and call [`recover`] before the next mount.
pub(crate) fn grow(device: &BlockDevice, timeout: Duration) -> Result<(), Status> {
    // `e2fsck -n` and `resize2fs -f` both ignore the journal.
    if JournalState::read(device)? != JournalState::Empty {
        return Err(Status::unavailable(
            "the unmount could not empty the journal; is the storage full?",
        ));
    }
    let device_path = device.path()?;
    let timeout = ToolTimeout::Idle(timeout);
    // The check is read-only. A check that writes could mark the filesystem as damaged, and then
    // the filesystem would not be mounted.
    let mut e2fsck = Command::new("e2fsck");
    e2fsck.args(["-f", "-n"]).arg(device_path);
    if let Err(error) = run_with_own_mount_table(&mut e2fsck, "", timeout) {
        let reason = format!("the filesystem fails its check: {}", error.message());
        return Err(Status::new(error.code(), reason));
    }
    let mut backup = device.read(0, IO_BLOCK_SIZE)?[EXT4_SUPERBLOCK].to_vec();
    backup.drain(PADDING);
    // The marker is written first, so that the backup is never on the disk without the marker.
    device.write(0, &marker(device)?)?;
    device.write(MARKER_LENGTH as u64, &backup)?;
    // Without -f, `resize2fs` demands a check that writes. It still refuses a disk that is in use.
    run_with_own_mount_table(Command::new("resize2fs").arg("-f").arg(device_path), "", timeout)?;
    device.sync()?;
    remove_marker(device)
}

/// Repairs an ext4 filesystem if its offline resize ([`grow`]) has failed or was interrupted. A
/// text that `grow` writes to the start of the disk shows that the resize is unfinished.
pub(crate) fn recover(device: &BlockDevice, timeout: Duration) -> Result<(), Status> {
    let first_block = device.read(0, IO_BLOCK_SIZE)?;
    if !first_block.starts_with(MARKER_TEXT.as_bytes()) {
        return Ok(());
    }
    // If the mount time differs from the marker, other software has mounted the filesystem since
    // the resize. Errors may then have another cause, so `e2fsck -y` is not safe.
    if first_block.starts_with(&marker(device)?) {
        restore_superblock_if_damaged(device, &first_block)?;
        journal::replay(device, timeout)?;
        repair_unfinished_resize(device, timeout)?;
        device.sync()?;
    }
    remove_marker(device)
}

/// Restores the ext4 superblock from the backup copy that was written to the disk before an offline
/// resize. Does so only if the superblock has an invalid checksum and the copy has a valid one.
fn restore_superblock_if_damaged(device: &BlockDevice, first_block: &[u8]) -> Result<(), Status> {
    let current = &first_block[EXT4_SUPERBLOCK];
    let mut backup = first_block[MARKER_LENGTH..EXT4_SUPERBLOCK.start].to_vec();
    backup.splice(PADDING.start..PADDING.start, current[PADDING].iter().copied());
    if !has_valid_checksum(current) && has_valid_checksum(&backup) {
        device.write(EXT4_SUPERBLOCK.start as u64, &backup)?;
    }
    Ok(())
}

/// Runs `e2fsck -y` on a filesystem whose resize was interrupted, unless the disk has read errors.
fn repair_unfinished_resize(device: &BlockDevice, timeout: Duration) -> Result<(), Status> {
    // A dry run comes first, because `e2fsck -y` overwrites any block that it cannot read.
    let mut dry_run = Command::new("e2fsck");
    dry_run.args(["-f", "-n"]).env("LC_ALL", "C").arg(device.path()?);
    if has_read_error(&output(&mut dry_run, ToolTimeout::Idle(timeout))?) {
        let reason = format!("{device} returns read errors; not repairing an unfinished resize");
        return Err(Status::unavailable(reason));
    }
    let mut e2fsck = Command::new("e2fsck");
    // The repair may be interrupted too, so it must not rewrite the metadata of files.
    e2fsck.args(["-f", "-y", "-Eno_optimize_extents"]).env("LC_ALL", "C").arg(device.path()?);
    let output = e2fsck::run(&mut e2fsck, timeout)?;
    if has_read_error(&output) {
        return Err(damaged_filesystem_error("e2fsck reported a read error"));
    }
    match output.status.code() {
        Some(..4) => {
            tracing::warn!(%device, "filesystem checked after an unfinished resize");
            Ok(())
        }
        Some(4..8) => Err(damaged_filesystem_error("e2fsck cannot repair an unfinished resize")),
        _ => Err(tool_error(&e2fsck, &output)),
    }
}

fn has_read_error(e2fsck_output: &Output) -> bool {
    String::from_utf8_lossy(&e2fsck_output.stdout).contains("Error reading block")
}

/// Returns the bytes that are written to the start of a disk to show that an offline resize is in
/// progress. They include the time of the filesystem's last mount.
fn marker(device: &BlockDevice) -> Result<Vec<u8>, Status> {
    let mut marker = format!("{MARKER_TEXT}{}", Superblock::read(device)?.mount_time).into_bytes();
    marker.resize(MARKER_LENGTH, 0);
    Ok(marker)
}

/// Erases what an offline resize has written to the first KiB of the disk: first the backup copy of
/// the superblock, and then the text that marks the resize as in progress.
fn remove_marker(device: &BlockDevice) -> Result<(), Status> {
    device.write(MARKER_LENGTH as u64, &[0; EXT4_SUPERBLOCK.start - MARKER_LENGTH])?;
    device.write(0, &[0; MARKER_LENGTH])
}
