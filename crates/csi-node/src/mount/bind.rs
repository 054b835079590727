//! Creates and removes bind mounts and their mount points, for all containers of the node.
//!
//! A new mount propagates to other mount namespaces, but a later change of its flags does not. So a
//! mount with other flags than its source is first prepared at a temporary path next to the target.
//! A killed driver can leave that temporary mount behind, so the next call removes it.
//!
//! A *copy* of a mount is the same mount in another mount namespace or below another path, for
//! example in a container with a hostPath volume. A copy can remain after the original is
//! unmounted.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{AtFlags, Mode, open, renameat, unlinkat};
use rustix::io::Errno;
use rustix::mount::{MountFlags, mount_bind, mount_remount};
use tonic::Status;

use super::operations::unmount_all;
use crate::error::At;
use crate::kernel::mount_point::{PATH_ONLY, PathStat};
use crate::kernel::namespace;

/// Bind-mounts a directory or a device file at `target`, with the given mount flags.
///
/// If the flags differ from those in `source_stat`, they are set on a temporary mount, which is
/// then bound to the target. `mount_setattr` would avoid that step, but needs Linux 5.12.
pub(crate) fn bind(
    source: &Path,
    source_stat: &PathStat,
    target: &Path,
    flags: MountFlags,
    timeout: Duration,
) -> Result<(), Status> {
    let create_and_bind = |from: &Path, to: &Path| {
        remove_symlink(to)?;
        if source_stat.is_device {
            File::options().create(true).append(true).open(to).at(to)?;
        } else {
            fs::create_dir_all(to).at(to)?;
        }
        mount_bind(from, to).at(to)
    };
    if flags == source_stat.flags {
        return create_and_bind(source, target);
    }
    let temporary = temporary_path(target);
    remove_temporary_mount(target, timeout)?;
    let bind_result = create_and_bind(source, &temporary)
        .and_then(|()| mount_remount(&temporary, MountFlags::BIND | flags, "").at(&temporary))
        .and_then(|()| create_and_bind(&temporary, target));
    let cleanup_result = remove_temporary_mount(target, timeout);
    bind_result.and(cleanup_result)
}

/// Removes a symlink at `target`, because a mount would follow the symlink.
pub(crate) fn remove_symlink(target: &Path) -> Result<(), Status> {
    if target.is_symlink() { fs::remove_file(target).at(target) } else { Ok(()) }
}

/// Unmounts and removes the temporary mount point next to `target`. A driver that was killed during
/// [`bind`] can leave that mount behind.
pub(crate) fn remove_temporary_mount(target: &Path, timeout: Duration) -> Result<(), Status> {
    unmount_and_remove(&temporary_path(target), timeout)
}

/// Unmounts a path, and removes the mount point.
///
/// Fails if the directory or file under the mount is not empty, because it may hold a pod's data.
pub(crate) fn unmount_and_remove(path: &Path, timeout: Duration) -> Result<(), Status> {
    unmount_all(path, timeout)?;
    let unlink = |flags| change_despite_mount_copies(path, |dir, name| unlinkat(dir, name, flags));
    let result = fs::symlink_metadata(path).and_then(|metadata| {
        if metadata.is_dir() {
            unlink(AtFlags::REMOVEDIR)
        } else if metadata.len() == 0 || metadata.is_symlink() {
            // A device is mounted on an empty file. Another driver may have used a symlink instead.
            unlink(AtFlags::empty())
        } else {
            Err(ErrorKind::DirectoryNotEmpty.into())
        }
    });
    match result {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error).at(path),
        _ => Ok(()),
    }
}

/// Makes a volume that was just unmounted from `path` disappear from other containers too. A
/// container that mounts a host directory can keep its own copy of the volume's mount, which keeps
/// the disk in use.
///
/// The function replaces the directory at `path` with a new, empty directory, which makes the
/// kernel remove those copies. The kubelet removes the directory too, but only after unstaging,
/// which cannot finish while the disk is in use.
pub(crate) fn remove_mount_copies(path: &Path) -> io::Result<()> {
    let old_metadata = fs::symlink_metadata(path)?;
    // A rename replaces the directory atomically. The directory must never be missing, even after
    // a kill, because the kubelet would conclude that unstaging has finished.
    let new_dir = temporary_path(path);
    fs::create_dir_all(&new_dir)?;
    let new_name = new_dir.file_name().unwrap_or_default();
    let result = fs::set_permissions(&new_dir, old_metadata.permissions()).and_then(|()| {
        change_despite_mount_copies(path, |dir, name| renameat(dir, new_name, dir, name))
    });
    if result.is_err() {
        fs::remove_dir(&new_dir)?;
    }
    result
}

/// Returns the temporary path at which a mount is prepared before it appears at `path`.
pub(crate) fn temporary_path(path: &Path) -> PathBuf {
    path.with_added_extension("csi-node")
}

/// Runs `change`, which removes or replaces the unmounted mount point `path`, and retries in
/// another mount namespace after EBUSY. `change` gets the parent directory and the file name of
/// `path`.
///
/// EBUSY occurs if the driver's container sees the kubelet's directory twice, through a second
/// hostPath volume. The volume can then still be mounted at the second location, where it may be
/// impossible to unmount. The namespace of the retry has only the root mount, and so lacks that
/// second mount.
fn change_despite_mount_copies(
    path: &Path,
    change: impl Fn(&OwnedFd, &OsStr) -> Result<(), Errno> + Sync,
) -> io::Result<()> {
    let (parent, name) = path.parent().zip(path.file_name()).ok_or(ErrorKind::InvalidInput)?;
    let parent = open(Path::new(".").join(parent), PATH_ONLY, Mode::empty())?;
    let result = match change(&parent, name) {
        Err(Errno::BUSY) => namespace::run_with_only_root_mount(|| change(&parent, name))?,
        result => result,
    };
    result.map_err(io::Error::from)
}
