//! Disables copy-on-write on Btrfs, so that images keep the blocks that were allocated for them.
//!
//! Btrfs frees an extent only when no part of the extent is used. So a volume that was overwritten
//! while it had a snapshot or clone can use much more space than its size, even after the snapshot
//! or clone is deleted. The pool's capacity shows this loss.

use csi_node::At;
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
use tonic::Status;

use super::ImageDir;

/// Sets the attribute `C` (no copy-on-write) on the `volumes` and `snapshots` directories of a
/// pool. Returns whether both directories have the attribute.
///
/// With copy-on-write, each write needs new blocks, so a full disk would stop even thick volumes.
/// Images with and without the attribute cannot share blocks, so this function sets the attribute
/// only if both directories are empty.
pub(crate) fn disable_copy_on_write(image_dirs: &[ImageDir; 2]) -> Result<bool, Status> {
    let are_empty = image_dirs[0].is_empty()? && image_dirs[1].is_empty()?;
    let mut is_disabled = true;
    for ImageDir { dir, .. } in image_dirs {
        let flags = ioctl_getflags(dir.handle()).at(dir.display_path())?;
        if flags.contains(IFlags::NOCOW) {
            continue;
        }
        let was_set = are_empty && ioctl_setflags(dir.handle(), flags | IFlags::NOCOW).is_ok();
        if !was_set {
            is_disabled = false;
            tracing::warn!(%dir, "the Btrfs attribute C is not set; writes can fail on a full disk");
        }
    }
    Ok(is_disabled)
}
