//! Decides whether a disk may be formatted. No other module calls [`FileSystem::format`].
//!
//! The driver stores a [`Record`] outside each disk, which says whether the disk ever had data. A
//! disk is formatted only if that record says that the disk may be blank, and the content of the
//! disk agrees. The record moves in one direction:
//!
//! - `Blank` becomes `Formatting` before `mkfs` starts, so an interrupted `mkfs` can be repeated.
//! - The record becomes `Used` before the first mount or raw use, and is never changed again.
//! - `Unknown` is never changed. Only the content of the disk decides.

use std::process::Command;
use std::time::Duration;

use tonic::Status;

use super::file_system::FileSystem;
use super::superblock::{Superblock, is_zero};
use crate::kernel::device::{BlockDevice, IO_BLOCK_SIZE};
use crate::kernel::holders::wait_until_free;
use crate::storage::{Record, Storage};
use crate::tool::{ToolTimeout, run_tool};
use crate::volume::NodeVolume;

/// The number of bytes at the start and at the end of a disk that must be zeros on a blank disk.
const EDGE_BYTES: u64 = 1 << 20;

/// The number of bytes that are read at each of several offsets, to check that a disk contains only
/// zeros. These extra reads are made if the driver cannot tell whether the disk ever had data.
const SAMPLE_BYTES: u64 = 64 << 10;

/// Formats a disk if it is blank and the volume needs a filesystem. Then lets the driver store that
/// the disk may have data ([`Record::Used`]), so that it is never formatted again.
///
/// A pod may get the disk only after this function has succeeded. `has_serial` says whether the
/// driver has given a serial number for the disk. `is_restaging` is true only if the staging path
/// already had a mount, or if NodePublishVolume stages the volume again.
pub(crate) async fn format_if_blank(
    storage: &dyn Storage,
    volume: &NodeVolume,
    device: &BlockDevice,
    has_serial: bool,
    is_restaging: bool,
    timeout: Duration,
) -> Result<(), Status> {
    let id = &volume.id;
    let record_error = |verb: &str, error: Status| {
        let message = error.message();
        Status::unavailable(format!("cannot {verb} whether {id} ever had data: {message}"))
    };
    let record = storage.record(volume).await.map_err(|error| record_error("read", error))?;
    let has_record = record != Record::Unknown;
    let is_used = if has_record {
        record == Record::Used
    } else {
        // If the first block has data but no filesystem, the mount reports that later.
        is_restaging || volume.is_block || !is_zero(&device.read(0, IO_BLOCK_SIZE)?)
    };
    if is_used {
        return Ok(());
    }
    let set_record = async |record| {
        if !has_record {
            return Ok(());
        }
        storage.set_record(volume, record).await.map_err(|error| record_error("record", error))
    };
    if volume.is_block {
        return set_record(Record::Used).await;
    }

    let fs = FileSystem::parse(volume.fs_type().unwrap_or(&volume.default_fs_type))?;
    if volume.is_read_only {
        let reason = format!("{id} is blank and read-only, so it has no filesystem");
        return Err(Status::failed_precondition(reason));
    }
    if !has_serial {
        let reason = format!("cannot format {id}: the driver provides no serial number");
        return Err(Status::failed_precondition(reason));
    }
    wait_until_free(device, timeout)?;
    if let Some(content) = find_unexpected_content(device, record, fs, timeout)? {
        let expectation = if has_record { "is recorded as blank" } else { "has no filesystem" };
        let advice = if has_record { "" } else { "; erase the disk if it was never used" };
        return Err(Status::failed_precondition(format!(
            "{id} {expectation}, but {device} has {content}; not formatting it{advice}"
        )));
    }
    let mkfs_options = storage.mkfs_options(volume).await?;
    set_record(Record::Formatting).await?;
    fs.format(device, &mkfs_options, timeout)?;
    tracing::info!(volume = volume.id, %device, fs = fs.name(), has_record, "blank disk formatted");
    set_record(Record::Used).await
}

/// Searches a supposedly blank disk for content that forbids formatting, and describes that
/// content.
///
/// Returns `None` if the disk may be formatted. If `record` is [`Record::Formatting`], an earlier
/// `mkfs` for `fs` may have been interrupted, so what that `mkfs` has written is allowed.
fn find_unexpected_content(
    device: &BlockDevice,
    record: Record,
    fs: FileSystem,
    timeout: Duration,
) -> Result<Option<String>, Status> {
    let size = device.size()?;
    let edge_length = EDGE_BYTES.min(size);
    let mut has_data = false;
    for offset in [0, size - edge_length] {
        has_data |= !is_zero(&device.read(offset, edge_length as usize)?);
    }
    if record == Record::Unknown {
        for offset in sample_offsets(size) {
            has_data |= !is_zero(&device.read(offset, SAMPLE_BYTES as usize)?);
        }
    }
    let first_block = device.read(0, IO_BLOCK_SIZE)?;
    if Superblock::parse(&first_block).is_ok_and(|superblock| superblock.was_mounted) {
        return Ok(Some("a filesystem that was in use".into()));
    }
    // `wipefs` knows all signatures, but prints nothing after a read error. So its output can
    // forbid formatting, but cannot prove that the disk is blank.
    let mut wipefs = Command::new("wipefs");
    wipefs.args(["--no-act", "--noheadings", "--output=TYPE"]).arg(device.path()?);
    let signatures = run_tool(&mut wipefs, ToolTimeout::Idle(timeout))?;
    let must_be_empty = record != Record::Formatting;
    let is_unexpected = |name: &&str| must_be_empty || *name != fs.name();
    if let Some(name) = signatures.split_whitespace().find(is_unexpected) {
        return Ok(Some(format!("the signature of {name}")));
    }
    if must_be_empty && has_data {
        return Ok(Some("data".into()));
    }
    Ok(None)
}

/// Returns the offsets at which a disk is read to check that it is blank, when the driver cannot
/// tell whether the disk ever had data.
///
/// They include the offsets at which ext4 and XFS keep copies of their superblock by default.
fn sample_offsets(disk_size: u64) -> impl Iterator<Item = u64> {
    let powers_of_two = (20..64).map(|power| 1 << power);
    let evenly_spaced =
        (1..32).map(move |part| disk_size / 32 * part / SAMPLE_BYTES * SAMPLE_BYTES);
    powers_of_two.chain(evenly_spaced).filter(move |offset| offset + SAMPLE_BYTES <= disk_size)
}
