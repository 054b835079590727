//! Bind mounts and their mount points, as all containers of the node see them.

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

/// Mounts a directory or device file, which `view` describes, at a second path with these flags.
///
/// Other mount namespaces get a new mount, but not a later change of its flags. So the flags are set
/// on a spare mount, which is then copied. `mount_setattr` would need Linux 5.12.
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

/// A mount would land on what the link leads to.
pub(crate) fn remove_symlink(target: &Path) -> Result<(), Status> {
    if target.is_symlink() { fs::remove_file(target).at(target) } else { Ok(()) }
}

/// Removes what a kill during [`bind`] has left.
pub(crate) fn remove_temporary_mount(target: &Path, timeout: Duration) -> Result<(), Status> {
    unmount_and_remove(&temporary_path(target), timeout)
}

/// Unmounts a path and removes it. What lies under a mount point may be data, so it has to be empty.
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

/// Takes a mount away from containers that copied the host's mounts when they started.
///
/// The kernel does that when the mount point is removed or replaced. The kubelet would remove it too,
/// but only after the unstage that these copies prevent.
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

/// Where a mount is prepared before it appears at `path`.
pub(crate) fn temporary_path(path: &Path) -> PathBuf {
    path.with_added_extension("csi-node")
}

/// Removes or replaces a former mount point. The kernel refuses that while our own container has a
/// copy of the mount, which a hostPath above the kubelet's directory brings. That may be hidden, so
/// that it cannot be unmounted.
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
