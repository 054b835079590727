//! The system calls that only Linux has. `no_linux.rs` takes this file's place on other systems.

use std::fs::File;
use std::io;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use rustix::fs::{major, minor};
use rustix::mount::{MountPropagationFlags, UnmountFlags, mount_bind, mount_change, unmount};
use rustix::net::sockopt::socket_peercred;
use rustix::thread::UnshareFlags;

/// Fails on other systems.
pub(super) fn require_linux() -> io::Result<()> {
    Ok(())
}

/// Gives this thread a copy of the mounts. As in a pod with `mountPropagation: Bidirectional`, only
/// mounts below `shared` leave a container that the thread starts.
pub(super) fn separate_mounts(shared: &Path) -> io::Result<()> {
    #[expect(deprecated, reason = "only unsound with `FILES`; its successor is unsafe")]
    rustix::thread::unshare(UnshareFlags::NEWNS)?;
    stop_propagation(Path::new("/"))?;
    mount_bind(shared, shared)?;
    Ok(mount_change(shared, MountPropagationFlags::SHARED)?)
}

/// Keeps later changes at and below a mount from reaching its peers.
pub(super) fn stop_propagation(point: &Path) -> io::Result<()> {
    Ok(mount_change(point, MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?)
}

pub(super) fn unmount_lazily(point: &Path) -> io::Result<()> {
    Ok(unmount(point, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?)
}

/// The directory of a block device in sysfs.
pub(super) fn sysfs_directory(device: u64) -> Option<PathBuf> {
    Some(format!("/sys/dev/block/{}:{}", major(device), minor(device)).into())
}

pub(super) fn sync_filesystem(path: &Path) -> io::Result<()> {
    Ok(rustix::fs::syncfs(File::open(path)?)?)
}

pub(super) fn is_noexec(path: &Path) -> io::Result<bool> {
    Ok(rustix::fs::statvfs(path)?.f_flag.contains(rustix::fs::StatVfsMountFlags::NOEXEC))
}

/// The root directory of the process that listens on a socket.
pub(super) fn root_of_server(socket: &Path) -> Option<String> {
    let peer = socket_peercred(UnixStream::connect(socket).ok()?).ok()?;
    Some(format!("/proc/{}/root", peer.pid))
}

pub(super) fn filesystem_magic(path: &Path) -> io::Result<u32> {
    Ok(rustix::fs::statfs(path)?.f_type as u32)
}
