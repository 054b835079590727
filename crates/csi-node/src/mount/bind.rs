//! Creates and removes bind mounts and their mount points, for all containers of the node.
//!
//! A new mount propagates to other mount namespaces, but a later change of its flags does not. So a
//! mount with other flags than its source is first prepared at a temporary path next to the target.
//! A killed driver can leave that temporary mount behind, so the next call removes it.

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
    from: &Path,
    view: &PathStat,
    target: &Path,
    flags: MountFlags,
    timeout: Duration,
) -> Result<(), Status> {
    let bind = |from: &Path, to: &Path| {
        remove_symlink(to)?;
        if view.is_device {
            File::options().create(true).append(true).open(to).at(to)?;
        } else {
            fs::create_dir_all(to).at(to)?;
        }
        mount_bind(from, to).at(to)
    };
    if flags == view.flags {
        return bind(from, target);
    }
    let spare = temporary_path(target);
    remove_temporary_mount(target, timeout)?;
    let bound = bind(from, &spare)
        .and_then(|()| mount_remount(&spare, MountFlags::BIND | flags, "").at(&spare))
        .and_then(|()| bind(&spare, target));
    bound.and(remove_temporary_mount(target, timeout))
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
    let removed = match fs::symlink_metadata(path) {
        Ok(file) if file.is_dir() => unlink(AtFlags::REMOVEDIR),
        // A device was mounted on an empty file, or another driver has published it as a link.
        Ok(file) if file.len() > 0 && !file.is_symlink() => {
            Err(ErrorKind::DirectoryNotEmpty.into())
        }
        Ok(_) => unlink(AtFlags::empty()),
        Err(error) => Err(error),
    };
    match removed {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error).at(path),
        _ => Ok(()),
    }
}

/// Removes the copies of a former mount from containers that copied the host's mounts when they
/// started. It does so by replacing the directory at `path` with a new, empty directory.
///
/// The kernel removes the copies when their mount point is removed or replaced. The kubelet would
/// remove the mount point too, but only after unstaging, which the copies prevent.
pub(crate) fn remove_mount_copies(path: &Path) -> io::Result<()> {
    let (old, new) = (fs::symlink_metadata(path)?, temporary_path(path));
    // The kubelet takes a missing directory for a finished unstage, so a kill must not leave none.
    fs::create_dir_all(&new)?;
    let new_name = new.file_name().unwrap_or_default();
    let replaced = fs::set_permissions(&new, old.permissions()).and_then(|()| {
        change_despite_mount_copies(path, |dir, name| renameat(dir, new_name, dir, name))
    });
    replaced.or_else(|error| fs::remove_dir(&new).and(Err(error)))
}

/// Returns the temporary path at which a mount is prepared before it appears at `path`.
pub(crate) fn temporary_path(path: &Path) -> PathBuf {
    path.with_added_extension("csi-node")
}

/// Runs `change` to remove or replace a former mount point, even if the driver's container still
/// has a copy of the mount. `change` gets the parent directory and the file name of `path`.
///
/// A hostPath volume above the kubelet's directory creates such a copy, and the kernel then returns
/// EBUSY. The copy may be hidden and impossible to unmount, so the change is retried in a mount
/// namespace without it.
fn change_despite_mount_copies(
    path: &Path,
    change: impl Fn(&OwnedFd, &OsStr) -> Result<(), Errno> + Sync,
) -> io::Result<()> {
    let (dir, name) = path.parent().zip(path.file_name()).ok_or(ErrorKind::InvalidInput)?;
    let dir = open(Path::new(".").join(dir), PATH_ONLY, Mode::empty())?;
    Ok(match change(&dir, name) {
        Err(Errno::BUSY) => namespace::run_with_only_root_mount(|| change(&dir, name))?,
        changed => changed,
    }?)
}
