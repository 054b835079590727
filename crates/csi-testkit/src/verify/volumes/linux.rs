//! Wraps the system calls that only Linux has. `no_linux.rs` replaces this file on other systems.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{major, minor};
use rustix::mount::{MountPropagationFlags, UnmountFlags, mount_bind, mount_change, unmount};
use rustix::net::sockopt::socket_peercred;
use rustix::thread::UnshareFlags;

/// Succeeds on Linux. The version in `no_linux.rs` returns an error.
pub(super) fn require_linux() -> io::Result<()> {
    Ok(())
}

/// Moves the calling thread into a new mount namespace. A container that the thread starts can
/// propagate only the mounts below `shared`, as in a pod with `mountPropagation: Bidirectional`.
pub(super) fn separate_mounts(shared: &Path) -> io::Result<()> {
    #[expect(deprecated, reason = "only unsound with `FILES`; its successor is unsafe")]
    rustix::thread::unshare(UnshareFlags::NEWNS)?;
    stop_propagation(Path::new("/"))?;
    mount_bind(shared, shared)?;
    Ok(mount_change(shared, MountPropagationFlags::SHARED)?)
}

/// Stops mounts and unmounts at and below a mount point from propagating to the mount's peers.
pub(super) fn stop_propagation(point: &Path) -> io::Result<()> {
    Ok(mount_change(point, MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?)
}

pub(super) fn unmount_lazily(point: &Path) -> io::Result<()> {
    Ok(unmount(point, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?)
}

/// Returns the sysfs directory of the block device with this device number.
pub(super) fn sysfs_directory(device: u64) -> Option<PathBuf> {
    Some(format!("/sys/dev/block/{}:{}", major(device), minor(device)).into())
}

pub(super) fn sync_filesystem(path: &Path) -> io::Result<()> {
    Ok(rustix::fs::syncfs(File::open(path)?)?)
}

pub(super) fn is_noexec(path: &Path) -> io::Result<bool> {
    Ok(rustix::fs::statvfs(path)?.f_flag.contains(rustix::fs::StatVfsMountFlags::NOEXEC))
}

/// Returns the path under `/proc` of the root directory of the process that listens on a socket.
pub(super) fn root_of_server(socket: &csi_identity::Endpoint) -> Option<String> {
    let peer = socket_peercred(socket.connect_blocking().ok()?).ok()?;
    Some(format!("/proc/{}/root", peer.pid))
}

/// Returns the magic number that identifies the type of the filesystem at a path.
pub(super) fn filesystem_magic(path: &Path) -> io::Result<u32> {
    Ok(rustix::fs::statfs(path)?.f_type as u32)
}
