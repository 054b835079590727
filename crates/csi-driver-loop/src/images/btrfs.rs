//! Disables copy-on-write on Btrfs, so that images keep the blocks that were allocated for them.
//!
//! Btrfs frees an extent only when no part of the extent is used. So a volume that was overwritten
//! while it had a snapshot or clone can use much more space than its size, even after the snapshot
//! or clone is deleted. The pool's capacity shows this loss.

use csi_node::At;
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
use tonic::Status;

use super::ImageDir;

/// Turns copy-on-write off. Otherwise each write takes new blocks, and a full disk stops volumes that
/// have their space.
///
/// Images with and without this attribute cannot share blocks, so it needs two empty directories.
/// Returns whether both directories have the attribute.
pub(crate) fn disable_copy_on_write(all: &[ImageDir; 2]) -> Result<bool, Status> {
    let are_new = all[0].is_empty()? && all[1].is_empty()?;
    let mut is_set = true;
    for ImageDir { dir, .. } in all {
        let flags = ioctl_getflags(dir.dir()).at(dir.display_path())?;
        if !flags.contains(IFlags::NOCOW)
            && (!are_new || ioctl_setflags(dir.dir(), flags | IFlags::NOCOW).is_err())
        {
            is_set = false;
            tracing::warn!(%dir, "the Btrfs attribute C is not set; writes can fail on a full disk");
        }
    }
    Ok(is_set)
}
