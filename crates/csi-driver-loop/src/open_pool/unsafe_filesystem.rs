//! Keeps new volumes, snapshots and expansions off the filesystems that can lose them.
//!
//! A pool on such a filesystem opens and stays ready, so that its volumes can be used, copied to
//! another pool and deleted.

use csi_identity::Mount;
use csi_node::At;
use linux_raw_sys::general::{BTRFS_SUPER_MAGIC, OVERLAYFS_SUPER_MAGIC, RAMFS_MAGIC, TMPFS_MAGIC};
use rustix::fs::fstatfs;
use tonic::Status;

use crate::host_mounts::PinnedPath;

const OVERLAY_RISK: &str = "an overlay filesystem, which can lose all volumes at a reboot, or when \
                            the node's container is replaced";

/// Returns the message with which a pool refuses new data, or `None` if its filesystems are safe.
///
/// `dirs` are the pool's directory and its directories of images, which can be symlinks or mount
/// points. `mount` contains the pool's directory.
pub(super) fn refusal(
    pool: &str,
    dirs: [&PinnedPath; 3],
    mount: &Mount,
) -> Result<Option<String>, Status> {
    for dir in dirs {
        // The magic number also finds tmpfs under the names rootfs and devtmpfs.
        let risk = match fstatfs(dir.handle()).at(dir.display_path())?.f_type as u32 {
            BTRFS_SUPER_MAGIC => "Btrfs, where kernel bugs can overwrite volumes",
            TMPFS_MAGIC => "tmpfs, which loses all volumes at a reboot",
            RAMFS_MAGIC => "ramfs, which loses all volumes at a reboot",
            OVERLAYFS_SUPER_MAGIC => OVERLAY_RISK,
            // All FUSE filesystems have the same magic number.
            _ if mount.fs_type == "fuse.fuse-overlayfs" => OVERLAY_RISK,
            _ => continue,
        };
        return Ok(Some(format!(
            "pool {pool}: {dir} is on {risk}; move the pool to an XFS or ext4 disk, or accept the \
             risk with `helm upgrade RELEASE CHART --namespace NAMESPACE --reuse-values \
             --set allowUnsafeFilesystem=true` (without Helm, with --allow-unsafe-filesystem)"
        )));
    }
    Ok(None)
}
