//! Grows an unmounted ext4 filesystem. The kernel refuses to grow a mounted ext4 filesystem without
//! CAP_SYS_RESOURCE.
//!
//! An offline `resize2fs` has no journal, and its undo file does not survive a power cut. So it
//! runs only on a filesystem without errors, and only if it moves no block that is in use. An
//! interruption then damages only what `e2fsck` can compute from the files: bitmaps, counters and
//! the resize inode.
//!
//! `e2fsck -p` does not repair that damage by itself. A marker on the disk tells the next mount, on
//! any node, that `e2fsck -y` is safe. A backup of the superblock follows the marker, because
//! `resize2fs` changes the superblock with several writes, and a small filesystem has no other
//! backup.
//!
//! The marker and the backup are in the first KiB of the disk, which ext4 does not use. The marker
//! is written first and removed last.

use std::ops::Range;
use std::process::{Command, Output};
use std::time::Duration;

use tonic::Status;

use super::file_system::{FileSystem, damaged_filesystem_error};
use super::superblock::{Superblock, is_zero};
use super::{e2fsck, journal};
use crate::kernel::device::{BlockDevice, IO_BLOCK_SIZE};
use crate::tool::{ToolTimeout, output, run_with_own_mount_table, tool_error};

/// The bytes of the disk that hold the ext4 superblock. The marker and the backup come before them.
const SUPERBLOCK: Range<usize> = 1024..2048;
/// The length in bytes of the marker that shows that an offline resize has started.
const MARKER_LENGTH: usize = 64;
/// The unused bytes of a superblock. The backup leaves them out to make space for the marker.
const PADDING: Range<usize> = CHECKSUM - MARKER_LENGTH..CHECKSUM;
const CHECKSUM: usize = 1020;
/// The start of the resize marker on the disk. The time of the filesystem's last mount follows.
const MARKER_TEXT: &str = "csi-node: resize2fs runs; last mount ";

/// Returns whether an error of `resize2fs` says that the online resize was refused before it began.
///
/// Only then can an offline resize help. After an I/O error, an offline resize would fail too.
pub(crate) fn is_online_resize_refused(error: &str) -> bool {
    ["Permission denied to resize", "does not support online resizing"]
        .iter()
        .any(|it| error.contains(it))
}

/// Fails if an interrupted offline resize of this disk could lose data. This check also works while
/// the filesystem is mounted.
pub(crate) fn check_possible(device: &BlockDevice) -> Result<(), Status> {
    let found = Superblock::read(device)?;
    let reason = if found.fs != FileSystem::Ext4 || found.max_size_in_place == 0 {
        "the filesystem has a feature that makes an offline resize unsafe".to_owned()
    } else if device.size()? > found.max_size_in_place {
        format!("beyond {} bytes, resize2fs would have to move data", found.max_size_in_place)
    } else if !is_zero(&device.read(0, IO_BLOCK_SIZE)?[..SUPERBLOCK.start]) {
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
    if journal::is_pending(device)? {
        return Err(Status::unavailable(
            "the unmount could not empty the journal; is the storage full?",
        ));
    }
    let (path, timeout) = (device.path()?, ToolTimeout::Idle(timeout));
    // A check that writes could mark the filesystem as damaged, and then it would not be mounted.
    run_with_own_mount_table(Command::new("e2fsck").args(["-f", "-n"]).arg(path), "", timeout)
        .map_err(|error| {
            Status::new(
                error.code(),
                format!("the filesystem fails its check: {}", error.message()),
            )
        })?;
    let mut copy = device.read(0, IO_BLOCK_SIZE)?[SUPERBLOCK].to_vec();
    copy.drain(PADDING);
    // In this order, so that the copy is never there without the marker.
    device.write(0, &marker(device)?)?;
    device.write(MARKER_LENGTH as u64, &copy)?;
    // Without -f, it asks for a check that writes. It still refuses a disk that is in use.
    run_with_own_mount_table(Command::new("resize2fs").arg("-f").arg(path), "", timeout)?;
    device.sync()?;
    remove_marker(device)
}

/// Repairs the filesystem if the marker shows that [`grow`] has failed or was interrupted.
pub(crate) fn recover(device: &BlockDevice, timeout: Duration) -> Result<(), Status> {
    let head = device.read(0, IO_BLOCK_SIZE)?;
    if !head.starts_with(MARKER_TEXT.as_bytes()) {
        return Ok(());
    }
    // After a mount by other software, errors may have another cause.
    if head.starts_with(&marker(device)?) {
        let (current, mut copy) =
            (&head[SUPERBLOCK], head[MARKER_LENGTH..SUPERBLOCK.start].to_vec());
        copy.splice(PADDING.start..PADDING.start, current[PADDING].iter().copied());
        if !has_valid_checksum(current) && has_valid_checksum(&copy) {
            device.write(SUPERBLOCK.start as u64, &copy)?;
        }
        journal::replay(device, timeout)?;
        // With -y, e2fsck overwrites a block that it cannot read.
        let mut trial = Command::new("e2fsck");
        trial.args(["-f", "-n"]).env("LC_ALL", "C").arg(device.path()?);
        if has_read_error(&output(&mut trial, ToolTimeout::Idle(timeout))?) {
            let reason =
                format!("{device} returns read errors; not repairing an unfinished resize");
            return Err(Status::unavailable(reason));
        }
        let mut e2fsck = Command::new("e2fsck");
        // It may be interrupted too, so it must not rewrite the metadata of files.
        e2fsck.args(["-f", "-y", "-Eno_optimize_extents"]).env("LC_ALL", "C").arg(device.path()?);
        let output = e2fsck::run(&mut e2fsck, timeout)?;
        match output.status.code() {
            _ if has_read_error(&output) => {
                return Err(damaged_filesystem_error("e2fsck reported a read error"));
            }
            Some(..4) => tracing::warn!(%device, "filesystem checked after an unfinished resize"),
            Some(4..8) => {
                return Err(damaged_filesystem_error("e2fsck cannot repair an unfinished resize"));
            }
            _ => return Err(tool_error(&e2fsck, &output)),
        }
        device.sync()?;
    }
    remove_marker(device)
}

fn has_read_error(e2fsck: &Output) -> bool {
    String::from_utf8_lossy(&e2fsck.stdout).contains("Error reading block")
}

/// Returns the bytes of the resize marker, which include the time of the filesystem's last mount.
fn marker(device: &BlockDevice) -> Result<Vec<u8>, Status> {
    let mut marker = format!("{MARKER_TEXT}{}", Superblock::read(device)?.mount_time).into_bytes();
    marker.resize(MARKER_LENGTH, 0);
    Ok(marker)
}

/// Overwrites the superblock backup with zeros, and then the resize marker.
fn remove_marker(device: &BlockDevice) -> Result<(), Status> {
    device.write(MARKER_LENGTH as u64, &[0; SUPERBLOCK.start - MARKER_LENGTH])?;
    device.write(0, &[0; MARKER_LENGTH])
}

/// Returns whether an ext4 superblock matches its checksum, which is a CRC-32C without the final
/// inversion. Returns false if the filesystem lacks the feature `metadata_csum`.
fn has_valid_checksum(superblock: &[u8]) -> bool {
    let shift = |crc: u32, _| (crc >> 1) ^ ((crc & 1) * 0x82f6_3b78);
    let add = |crc: u32, byte: &u8| (0..8).fold(crc ^ u32::from(*byte), shift);
    superblock[..CHECKSUM].iter().fold(!0, add).to_le_bytes() == superblock[CHECKSUM..]
}
