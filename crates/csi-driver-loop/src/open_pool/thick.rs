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
use crate::images::{allocate, hole_bytes};
use crate::loop_device::{LoopDevice, discard};
use crate::space::PoolSpace;

/// The thick (preallocated) volumes of a pool that are attached to loop devices, by name. The
/// driver regularly allocates disk space for any holes that appear in their image files.
#[derive(Default)]
pub(super) struct ThickVolumes(Mutex<HashMap<String, ThickVolume>>);

#[derive(Clone)]
struct ThickVolume {
    image: PinnedPath,
    refill_state: RefillState,
}

/// The result of the last attempt to allocate the holes of an image.
#[derive(Clone, Copy, Default)]
struct RefillState {
    /// The number of allocated blocks of the image if the last `fallocate` added no blocks, and
    /// otherwise 0.
    ///
    /// On a filesystem with compression, an image seems to have holes even after `fallocate`. The
    /// driver does not try again while the image still has this number of blocks.
    unchanged_blocks: u64,
    /// Whether the last attempt to allocate the image's holes has failed and was logged, so that
    /// further failures are not logged.
    is_failure_logged: bool,
}

impl ThickVolumes {
    /// Allocates disk space for the holes that have appeared in attached thick volumes.
    pub(super) fn refill_holes(&self, space: &PoolSpace, is_attached: impl Fn(&str) -> bool) {
        let mut volumes = self.0.lock().clone();
        volumes.retain(|name, _| is_attached(name));
        for (name, volume) in volumes {
            let refill_state = volume.refill_holes(space);
            if let Some(volume) = self.0.lock().get_mut(&name) {
                volume.refill_state = refill_state;
            }
        }
    }

    /// Turns discards off for the loop device of a thick volume, and starts watching the volume for
    /// holes.
    pub(super) fn add(&self, name: &str, image: &PinnedPath, device: LoopDevice) {
        if let Err(error) = discard::turn_off(device) {
            let error = error.message();
            tracing::warn!(%image, error, "cannot turn discards off; fstrim can briefly free space");
        }
        let volume = ThickVolume { image: image.clone(), refill_state: RefillState::default() };
        self.0.lock().insert(name.to_owned(), volume);
    }

    pub(super) fn remove(&self, name: &str) {
        self.0.lock().remove(name);
    }
}

impl ThickVolume {
    /// Allocates disk space for the holes of the volume's image if it has new holes. Returns the
    /// state to remember for the next attempt.
    fn refill_holes(&self, space: &PoolSpace) -> RefillState {
        let Self { image, refill_state } = self;
        let has_new_holes = fs::metadata(image).is_ok_and(|stat| {
            hole_bytes(&stat) > 0 && stat.blocks() != refill_state.unchanged_blocks
        });
        if !has_new_holes {
            return *refill_state;
        }
        match allocate_holes(image, space) {
            Ok(unchanged_blocks) => RefillState { unchanged_blocks, is_failure_logged: false },
            Err(error) => {
                if !refill_state.is_failure_logged {
                    let error = error.message();
                    tracing::warn!(%image, error, "preallocation failed");
                }
                RefillState { unchanged_blocks: 0, is_failure_logged: true }
            }
        }
    }
}

/// Allocates disk space for all holes of an image. Normally returns 0.
///
/// On a filesystem with compression, an image seems to have holes that allocating never fills. So
/// if allocating has added no blocks, the function returns the image's number of allocated blocks,
/// and the driver does not try again until that number changes.
fn allocate_holes(image: &PinnedPath, space: &PoolSpace) -> Result<u64, Status> {
    let file = File::options().write(true).open(image).at(image.display_path())?;
    // A running copy holds this lock, and would mistake the allocation for a write.
    if file.try_lock().is_err() {
        return Ok(0);
    }
    let before = file.metadata().at(image.display_path())?;
    let available = space.available_for_holes()?;
    let needed = hole_bytes(&before);
    if needed > available {
        let reason = format!("{needed} bytes are needed, but only {available} are free");
        return Err(Status::resource_exhausted(reason));
    }
    allocate(&file, before.len()).at(image.display_path())?;
    let blocks_after = file.metadata().at(image.display_path())?.blocks();
    // If allocating has added blocks, any remaining hole may be new, and needs another attempt.
    Ok(if blocks_after == before.blocks() { blocks_after } else { 0 })
}
