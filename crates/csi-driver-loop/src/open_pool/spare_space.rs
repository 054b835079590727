//! Maintains the file `spare-space`, which sets disk space aside in a pool with thin volumes.
//!
//! A thin volume that has filled its disk cannot be mounted, because replaying its journal needs
//! new blocks. Without a mount, nobody can delete files in the volume. So the operator deletes
//! `spare-space` to free some space. The driver never does that on a full disk, because a
//! restarting pod would use up the space before anybody could delete files.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

use csi_node::At;
use tonic::Status;

use super::OpenPool;
use crate::images::extend_file;

const SPARE_FILE: &str = "spare-space";
const MIN_SPARE_SIZE: u64 = 16 << 20;
/// The maximum size in bytes of the file `spare-space`, which an operator can delete to free space
/// on a full disk. The value equals the largest journal of an ext4 volume.
const MAX_SPARE_SIZE: u64 = 128 << 20;
/// How long the driver waits before it tries again to preallocate the file `spare-space`, which
/// holds back disk space for emergencies. The wait is long, because some filesystems can never
/// allocate space in advance.
const RETRY_INTERVAL: Duration = Duration::from_secs(600);

/// The state of the driver's attempts to create the file `spare-space`, which an operator can
/// delete to free space on a full disk.
#[derive(Default)]
pub(super) struct SpareFileState {
    /// The time at which creating the file `spare-space` last failed, or `None` if it has never
    /// failed.
    failed_at: Option<Instant>,
    /// Whether the file `spare-space` is about to be created for the pool's first thin volume. If
    /// this is false and the file does not exist, an operator may have deleted it to free disk
    /// space.
    is_first_creation: bool,
}

impl OpenPool {
    /// Creates or removes the file `spare-space`, which an operator can delete to free space on a
    /// full disk. The file is created if the pool has a thin volume with a filesystem and has
    /// enough free space. It is removed when the last of these volumes is gone.
    pub(super) fn update_spare_file(&self) {
        let Some(mut state) = self.spare_file.try_lock() else { return };
        if !self.index.has_thin_filesystem() {
            state.is_first_creation = true;
            if self.spare_bytes().is_some() {
                _ = fs::remove_file(self.dir.join(SPARE_FILE));
                self.space.sync_free_space();
            }
            return;
        }
        let has_just_failed = state.failed_at.is_some_and(|time| time.elapsed() < RETRY_INTERVAL);
        if has_just_failed || self.spare_bytes().is_some_and(|bytes| bytes >= MIN_SPARE_SIZE) {
            return;
        }
        if let Err(error) = self.create_spare_file(&mut state) {
            tracing::debug!(error = error.message(), "cannot set space aside for thin volumes");
            state.failed_at = Some(Instant::now());
        }
    }

    /// Returns advice for the operator if the pool's disk is almost full: delete the placeholder
    /// file `spare-space` to free some space. The driver shows the advice if mounting a thin volume
    /// fails. Returns `None` if enough space is free, or if that file does not exist.
    pub(crate) fn advice_for_full_disk(&self) -> Option<String> {
        let bytes = self.spare_bytes().filter(|bytes| *bytes > 0)?;
        let free_space = self.space.free_space().ok()?;
        if free_space.free >= bytes {
            return None;
        }
        Some(format!(
            "pool {} is full: run `rm {}` on the node to free {} MiB, and then delete files in the volume",
            self.name,
            self.dir.join(SPARE_FILE).quoted(),
            bytes >> 20
        ))
    }

    /// Returns the number of bytes that the file `spare-space` uses on the disk, or `None` if that
    /// file does not exist.
    fn spare_bytes(&self) -> Option<u64> {
        fs::metadata(self.dir.join(SPARE_FILE)).ok().map(|stat| stat.blocks() * 512)
    }

    /// Creates and preallocates the file `spare-space`, which an operator can delete to free space
    /// on a full disk. Does nothing if the file would take too much of the remaining free space.
    fn create_spare_file(&self, state: &mut SpareFileState) -> Result<(), Status> {
        let free_space = self.space.free_space()?;
        let size = (free_space.size >> 10).clamp(MIN_SPARE_SIZE, MAX_SPARE_SIZE);
        // The space that an operator has just freed by deleting the file must stay free.
        let required_capacity = if state.is_first_creation { size } else { 4 * size };
        if free_space.capacity() < required_capacity {
            return Ok(());
        }
        let _reservation = self.space.reserve(size)?;
        let path = self.dir.join(SPARE_FILE);
        File::create(&path)
            .and_then(|file| extend_file(&file, size, false))
            .at(path.display_path())?;
        if self.spare_bytes().is_none_or(|bytes| bytes < size) {
            return Err(Status::internal(format!("{path} takes no space on the disk")));
        }
        state.is_first_creation = false;
        Ok(())
    }
}
