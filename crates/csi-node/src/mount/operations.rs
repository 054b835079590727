//! Mounts and unmounts filesystems, and reports other mounts that prevent an unmount.
//!
//! A busy mount is detached lazily only if it has no disk and is dead or hung. Detaching the mount
//! of a disk would hide that the disk is still in use.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use csi_identity::{Mount, Mounts};
use rustix::fs::{Access, access, major};
use rustix::io::Errno;
use rustix::mount::{UnmountFlags, unmount};
use tonic::Status;

use super::options::MountOptions;
use crate::error::At;
use crate::kernel::device::wait_until;
use crate::kernel::mount_point::{MountPoint, read_mount_table};
use crate::kernel::{holders, inspect};
use crate::tool::{ToolTimeout, run_tool};

/// Returns whether a mount is backed by a block device. NFS and FUSE mounts are not.
pub(crate) fn is_on_disk(mount: &Mount) -> bool {
    major(mount.device) != 0
}

/// Fails if a volume is mounted anywhere except at `allowed_paths`.
pub(crate) fn check_not_mounted_elsewhere(
    mounts: &Mounts,
    allowed: &[&Path],
    is_of_volume: impl Fn(&Mount) -> bool,
) -> Result<(), Status> {
    let is_allowed =
        |mount: &Mount| allowed.iter().any(|path| is_same_location(&mount.point, path));
    match mounts.iter().find(|mount| is_of_volume(mount) && !is_allowed(mount)) {
        Some(other) => {
            let reason = format!("the volume is in use at {}", other.point.display());
            Err(Status::failed_precondition(reason))
        }
        None => Ok(()),
    }
}

/// Fails if another filesystem is mounted inside `mount`. The service never removes such a mount.
pub(crate) fn check_no_nested_mount(mount: &Mount, mounts: &Mounts) -> Result<(), Status> {
    let Some(inner) = mounts.iter().find(|it| it.parent == mount.id) else { return Ok(()) };
    let (fs_type, point) = (&inner.fs_type, inner.point.display());
    let reason = format!("the volume has another mount inside; unmount the {fs_type} at {point}");
    Err(Status::unavailable(reason))
}

/// Mounts a filesystem with the `mount` command, and masks `secrets` and option values in its
/// error.
///
/// Unlike the system call, the command supports mount helpers and options such as `_netdev`.
pub(crate) fn mount(
    fs_type: &str,
    from: &OsStr,
    target: &Path,
    options: &MountOptions,
    secrets: &[&str],
    timeout: ToolTimeout,
) -> Result<(), Status> {
    let mut mount = Command::new("mount");
    // It would note some options in /run, which a container may not be able to write. Helpers get the
    // flag too, and a simple script does not expect it.
    if matches!(fs_type, "ext4" | "xfs") || access("/run", Access::WRITE_OK).is_err() {
        mount.arg("-n");
    }
    let joined = options.joined();
    if !joined.is_empty() {
        mount.args(["-o", &joined]);
    }
    let mounted = run_tool(mount.args(["-t", fs_type, "--"]).arg(from).arg(target), timeout);
    // Mount helpers repeat what they do not understand.
    mounted.map(drop).map_err(|error| {
        Status::new(error.code(), options.mask_secrets(error.message(), secrets.iter().copied()))
    })
}

/// Unmounts all mounts that are stacked at `path`.
pub(crate) fn unmount_all(path: &Path, timeout: Duration) -> Result<(), Status> {
    while let Some(point) = MountPoint::at(path)? {
        if !try_unmount(&point, timeout)? {
            unmount_busy(&point, timeout)?;
        }
    }
    Ok(())
}

/// Tries once to unmount a mount. Returns true if it is unmounted, and false if it is busy.
fn try_unmount(point: &MountPoint, timeout: Duration) -> Result<bool, Status> {
    let path = &point.path;
    match inspect::call_with_timeout(path, timeout, |path| unmount(path, UnmountFlags::NOFOLLOW))? {
        Some(Err(Errno::BUSY)) => Ok(false),
        Some(unmounted) => unmounted.map(|()| true).at(path),
        // The last unmount of NFS removes the mount, and then waits for the server.
        None if MountPoint::at(path)?.is_none_or(|left| left.id != point.id) => {
            tracing::warn!(path = %path.display(), "volume unmounted, but its server has not responded");
            Ok(true)
        }
        None => Err(Status::deadline_exceeded(format!("the unmount of {} hangs", path.display()))),
    }
}

/// Unmounts a mount that was busy: detaches a dead network mount lazily, and otherwise retries for
/// a few seconds. If the mount stays busy, the error names the processes that use it.
fn unmount_busy(point: &MountPoint, timeout: Duration) -> Result<(), Status> {
    let (path, mount) = (&*point.path, point.table_entry()?);
    check_no_nested_mount(&mount, &read_mount_table()?)?;
    // Calls that wait for a dead server never end. For a disk, this would only hide its use.
    if !is_on_disk(&mount) && !matches!(inspect::stat_mount(point, timeout), Ok(Ok(_))) {
        unmount(path, UnmountFlags::NOFOLLOW | UnmountFlags::DETACH).at(path)?;
        tracing::warn!(path = %path.display(), "dead mount detached lazily");
        return Ok(());
    }
    // A look at a mount, such as for its stats, keeps it busy for a moment.
    if wait_until(timeout, || try_unmount(point, timeout))? {
        return Ok(());
    }
    let (path, holders) = (path.display(), holders::describe_mount_users(mount.id));
    Err(Status::unavailable(format!("{path} is still in use by {holders}")))
}

/// Returns whether two paths name the same directory entry. Different paths can do that if their
/// parent directory is mounted twice.
fn is_same_location(a: &Path, b: &Path) -> bool {
    let folder = |path: &Path| {
        let folder = fs::metadata(path.parent()?).ok()?;
        Some((folder.dev(), folder.ino()))
    };
    a == b || (a.file_name() == b.file_name() && folder(a).is_some() && folder(a) == folder(b))
}
