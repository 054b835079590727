//! Keeps pods away from an image that a backup tool is restoring in place.
//!
//! restic allocates the whole file first, and opens the file only while it writes a piece. So
//! neither the file's size nor the list of open files shows that a restore is running.
//!
//! The timestamps do show it. A write gives a file the same modification time and change time. The
//! last step of a restore, such as a rename or setting the file's times, changes only one of them.
//!
//! If the last change was a write by another process than the driver or a pod, the image has to
//! stay unchanged for [`QUIET_TIME`]. If the file was replaced or truncated, and still has allocated
//! blocks without data, the restore counts as unfinished, however long ago the last write was.

use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::thread::sleep;
use std::time::{Duration, Instant};

use csi_node::At;
use tonic::Status;

use super::FoundImage;
use super::copy::data_bytes;
use super::index::LastWriter;
use crate::images::hole_bytes;
use crate::os_util::FileVersion;

/// How long an image must stay unchanged after another process, such as a backup tool, has written
/// to it, before the driver uses the image again.
const QUIET_TIME: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Waits until no other process, such as a backup tool, has written to an image for [`QUIET_TIME`].
///
/// Fails with UNAVAILABLE as soon as the image changes again, or if a process has replaced the
/// image file and has written only a part of its data.
pub(super) fn wait_until_restored(found: &FoundImage) -> Result<(), Status> {
    let FoundImage { pool, kind, image } = found;
    let path = &image.path;
    let before = fs::metadata(path).at(path.display_path())?;
    if !last_change_was_write(&before) {
        return Ok(());
    }
    pool.index.refresh(*kind, &image.name);
    if pool.index.last_writer(*kind, &image.name) == LastWriter::DriverOrPod {
        return Ok(());
    }
    if hole_bytes(&before) == 0 && is_partly_refilled(found, before.len())? {
        return Err(Status::unavailable(format!(
            "another process has not finished restoring {path}; wait for it, or restore the image again; \
             if the image is complete, run `chmod 600 {}`",
            path.quoted()
        )));
    }
    let age = before.modified().at(path.display_path())?.elapsed().unwrap_or_default();
    let deadline = Instant::now() + QUIET_TIME.saturating_sub(age);
    while Instant::now() < deadline {
        sleep(POLL_INTERVAL);
        let current = fs::metadata(path).at(path.display_path())?;
        if FileVersion::from_metadata(&current) != FileVersion::from_metadata(&before) {
            let reason = format!("another process is writing {path}; wait for it, or stop it");
            return Err(Status::unavailable(reason));
        }
    }
    Ok(())
}

/// Returns whether another process has replaced or truncated an image, and has not yet written all
/// `length` bytes.
fn is_partly_refilled(found: &FoundImage, length: u64) -> Result<bool, Status> {
    let FoundImage { pool, kind, image } = found;
    let written_bytes = data_bytes(image)?;
    pool.index.detect_truncation(*kind, &image.name, written_bytes);
    let writer = pool.index.last_writer(*kind, &image.name);
    Ok(writer == LastWriter::OtherFromScratch && written_bytes < length)
}

/// Returns whether the last change to a file was a write, and not a rename or a change of the
/// file's times or mode.
fn last_change_was_write(stat: &Metadata) -> bool {
    stat.mtime() == stat.ctime() && stat.mtime_nsec() == stat.ctime_nsec()
}
