//! Decides whether a disk may be formatted. No other module calls [`FileSystem::format`].
//!
//! The driver stores a [`Record`] outside each disk, which says whether the disk ever had data. A
//! disk is formatted only if that record says that the disk may be blank, and the content of the
//! disk agrees. The record moves in one direction:
//!
//! - `Blank` becomes `Formatting` before `mkfs` starts, so an interrupted `mkfs` can be repeated.
//! - The record becomes `Used` before the first mount or raw use, and is never changed again.
//! - `Unknown` is never changed. Only the content of the disk decides.
//!
//! If the record cannot be read, nothing is formatted or recorded, and only a filesystem whose
//! superblock shows an earlier mount is mounted. No record allows formatting such a filesystem.
//! Any other disk may still be recorded as `Formatting`, so a later call would erase a pod's data.

use std::process::Command;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::task::spawn_blocking;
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

/// The longest wait for the record of a disk that can be mounted without its record.
const OPTIONAL_RECORD_WAIT: Duration = Duration::from_secs(5);

/// Formats a disk if it is blank and the volume needs a filesystem. Then lets the driver store that
/// the disk may have data ([`Record::Used`]), so that it is never formatted again.
///
/// A pod may get the disk only after this function has succeeded. `is_identified` says whether the
/// device is known to be the disk of this volume. `is_restaging` is true only if the staging path
/// already had a mount, or if NodePublishVolume stages the volume again.
pub(crate) async fn format_if_blank(
    storage: &Arc<dyn Storage>,
    volume: &NodeVolume,
    device: &BlockDevice,
    is_identified: bool,
    is_restaging: bool,
    timeout: Duration,
) -> Result<(), Status> {
    let id = &volume.id;
    let record_error = |verb: &str, error: Status| {
        let message = error.message();
        Status::unavailable(format!("cannot {verb} whether {id} ever had data: {message}"))
    };
    // A superblock does not protect a raw block volume, because a pod can overwrite it.
    let record = if !volume.is_block && was_mounted(device)? {
        let lookup = read_record_within(storage, volume, timeout.min(OPTIONAL_RECORD_WAIT));
        lookup.await.unwrap_or_else(|error| {
            let error = error.message();
            tracing::warn!(volume = id, error, "mounting a used disk without its record");
            Record::Used
        })
    } else {
        storage.record(volume).await.map_err(|error| record_error("read", error))?
    };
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
    if !is_identified {
        return Err(Status::failed_precondition(format!(
            "cannot format {id}: the driver provides no serial number; it has to call Disk::serial \
             or Disk::identified"
        )));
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

/// Returns whether a disk has a filesystem whose superblock shows an earlier mount.
fn was_mounted(device: &BlockDevice) -> Result<bool, Status> {
    let first_block = device.read(0, IO_BLOCK_SIZE)?;
    Ok(Superblock::parse(&first_block).is_ok_and(|superblock| superblock.was_mounted))
}

/// Reads the record of a volume, and fails after `timeout`.
///
/// The driver's method runs to its end on another thread, because the method may block and does not
/// expect to be cancelled. Outside a Tokio runtime, there is no timeout.
async fn read_record_within(
    storage: &Arc<dyn Storage>,
    volume: &NodeVolume,
    timeout: Duration,
) -> Result<Record, Status> {
    let Ok(runtime) = Handle::try_current() else { return storage.record(volume).await };
    let storage = Arc::clone(storage);
    let volume = volume.clone();
    let (sender, receiver) = mpsc::channel();
    thread::Builder::new().spawn(move || {
        let _ = sender.send(runtime.block_on(storage.record(&volume)));
    })?;
    // Tokio's own timeout would panic in a runtime without timers.
    match spawn_blocking(move || receiver.recv_timeout(timeout)).await {
        Ok(Ok(result)) => result,
        Ok(Err(RecvTimeoutError::Disconnected)) => {
            Err(Status::internal("Storage::record panicked"))
        }
        Ok(Err(RecvTimeoutError::Timeout)) => {
            Err(Status::deadline_exceeded(format!("no response after {timeout:?}")))
        }
        Err(error) => Err(Status::unavailable(error.to_string())),
    }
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
    if was_mounted(device)? {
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
