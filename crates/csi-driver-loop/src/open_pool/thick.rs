//! Keeps all blocks of thick volumes allocated while the volumes are attached.
//!
//! A loop device punches a hole in its image for each discard. It also punches a hole to write
//! zeros, for example for the inode tables of an ext4 that has grown. With discards turned off, the
//! device does neither.
//!
//! Discards cannot be turned off if /sys is read-only, and kernels before 5.19 ignore the setting.
//! So the pool's thread also allocates the holes again, every two seconds.

use std::collections::HashMap;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;

use csi_node::At;
use parking_lot::Mutex;
use tonic::Status;

use crate::host_mounts::PinnedPath;
use crate::images::{allocate, holes};
use crate::loop_device::{LoopDevice, discard};
use crate::space::PoolSpace;

/// The images that keep their space, with what is known about their holes.
#[derive(Default)]
pub(super) struct ThickVolumes(Mutex<HashMap<String, (PinnedPath, RefillState)>>);

/// The result of the last attempt to allocate the holes of an image.
#[derive(Clone, Copy, Default)]
struct RefillState {
    /// The blocks of the image after it was last filled. On a disk that compresses, holes remain.
    filled: u64,
    is_reported: bool,
}

impl ThickVolumes {
    /// Fills the holes that have come since the last time.
    pub(super) fn refill(&self, space: &PoolSpace, is_attached: impl Fn(&str) -> bool) {
        let mut images = self.0.lock().clone();
        images.retain(|name, _| is_attached(name));
        for (name, (image, before)) in images {
            let after = before.refill(&image, space);
            self.0.lock().entry(name).and_modify(|(_, holes)| *holes = after);
        }
    }

    pub(super) fn keep(&self, name: &str, image: &PinnedPath, device: LoopDevice) {
        if let Err(error) = discard::turn_off(device) {
            let error = error.message();
            tracing::warn!(%image, error, "cannot turn discards off; fstrim can briefly free space");
        }
        self.0.lock().insert(name.to_owned(), (image.clone(), RefillState::default()));
    }

    pub(super) fn forget(&self, name: &str) {
        self.0.lock().remove(name);
    }
}

impl RefillState {
    fn refill(self, image: &PinnedPath, space: &PoolSpace) -> Self {
        if !fs::metadata(image).is_ok_and(|file| holes(&file) > 0 && file.blocks() != self.filled) {
            return self;
        }
        match fill(image, space) {
            Ok(filled) => Self { filled, is_reported: false },
            Err(error) => {
                if !self.is_reported {
                    let error = error.message();
                    tracing::warn!(%image, error, "preallocation failed");
                }
                Self { filled: 0, is_reported: true }
            }
        }
    }
}

/// Returns the blocks that the image has afterwards, or 0 if this has to wait.
fn fill(image: &PinnedPath, space: &PoolSpace) -> Result<u64, Status> {
    let file = File::options().write(true).open(image).at(image.display_path())?;
    // A running copy holds this lock, and would mistake the allocation for a write.
    if file.try_lock().is_err() {
        return Ok(0);
    }
    let (before, available) = (file.metadata().at(image.display_path())?, space.spare()?);
    if holes(&before) > available {
        let reason = format!("{} bytes are needed, but only {available} are free", holes(&before));
        return Err(Status::resource_exhausted(reason));
    }
    allocate(&file, before.len()).at(image.display_path())?;
    let after = file.metadata().at(image.display_path())?.blocks();
    // If this has helped, what is left may be a new hole.
    Ok(if after == before.blocks() { after } else { 0 })
}
