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
use crate::kernel::device::wait_briefly_until;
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
    allowed_paths: &[&Path],
    is_mount_of_volume: impl Fn(&Mount) -> bool,
) -> Result<(), Status> {
    let is_allowed =
        |mount: &Mount| allowed_paths.iter().any(|path| is_same_location(&mount.point, path));
    match mounts.iter().find(|mount| is_mount_of_volume(mount) && !is_allowed(mount)) {
        Some(other) => {
            let reason = format!("the volume is in use at {}", other.point.display());
            Err(Status::failed_precondition(reason))
        }
        None => Ok(()),
    }
}

/// Fails if another filesystem is mounted inside `mount`. The service never removes such a mount.
pub(crate) fn check_no_nested_mount(mount: &Mount, mounts: &Mounts) -> Result<(), Status> {
    let Some(nested) = mounts.iter().find(|other| other.parent == mount.id) else { return Ok(()) };
    let fs_type = &nested.fs_type;
    let path = nested.point.display();
    let reason = format!("the volume has another mount inside; unmount the {fs_type} at {path}");
    Err(Status::unavailable(reason))
}

/// Mounts a filesystem with the `mount` command, and masks `secrets` and option values in its
/// error.
///
/// Unlike the system call, the command supports mount helpers and options such as `_netdev`.
pub(crate) fn mount(
    fs_type: &str,
    source: &OsStr,
    target: &Path,
    options: &MountOptions,
    secrets: &[&str],
    timeout: ToolTimeout,
) -> Result<(), Status> {
    let mut command = Command::new("mount");
    // Without -n, `mount` records some options in /run, which may be read-only in a container. The
    // flag is not always set, because mount helpers get it too, and a simple script may reject it.
    if matches!(fs_type, "ext4" | "xfs") || access("/run", Access::WRITE_OK).is_err() {
        command.arg("-n");
    }
    let joined_options = options.joined();
    if !joined_options.is_empty() {
        command.args(["-o", &joined_options]);
    }
    command.args(["-t", fs_type, "--"]).arg(source).arg(target);
    // Mount helpers print the options that they do not understand, including passwords.
    run_tool(&mut command, timeout).map(drop).map_err(|error| {
        Status::new(error.code(), options.mask_secrets(error.message(), secrets.iter().copied()))
    })
}

/// Unmounts all mounts that are stacked at `path`.
pub(crate) fn unmount_all(path: &Path, timeout: Duration) -> Result<(), Status> {
    while let Some(mount_point) = MountPoint::at(path)? {
        if !try_unmount(&mount_point, timeout)? {
            unmount_busy(&mount_point, timeout)?;
        }
    }
    Ok(())
}

/// Tries once to unmount a mount. Returns true if it is unmounted, and false if it is busy.
fn try_unmount(mount_point: &MountPoint, timeout: Duration) -> Result<bool, Status> {
    let path = &mount_point.path;
    match inspect::call_with_timeout(path, timeout, |path| unmount(path, UnmountFlags::NOFOLLOW))? {
        Some(Ok(())) => Ok(true),
        Some(Err(Errno::BUSY)) => Ok(false),
        Some(Err(error)) => Err(error).at(path),
        None => {
            if MountPoint::at(path)?.is_some_and(|remaining| remaining.id == mount_point.id) {
                let reason = format!("the unmount of {} hangs", path.display());
                return Err(Status::deadline_exceeded(reason));
            }
            // The last unmount of NFS removes the mount first, and then waits for the server.
            tracing::warn!(path = %path.display(), "volume unmounted, but its server has not responded");
            Ok(true)
        }
    }
}

/// Unmounts a mount that was busy: detaches a dead network mount lazily, and otherwise retries for
/// a few seconds. If the mount stays busy, the error names the processes that use it.
fn unmount_busy(mount_point: &MountPoint, timeout: Duration) -> Result<(), Status> {
    let path = &*mount_point.path;
    let mount = mount_point.table_entry()?;
    check_no_nested_mount(&mount, &read_mount_table()?)?;
    // System calls that wait for a dead server never return, so its mount would stay busy forever.
    // For a disk, a lazy unmount would only hide that the disk is in use.
    if !is_on_disk(&mount) && !matches!(inspect::stat_mount(mount_point, timeout), Ok(Ok(_))) {
        unmount(path, UnmountFlags::NOFOLLOW | UnmountFlags::DETACH).at(path)?;
        tracing::warn!(path = %path.display(), "dead mount detached lazily");
        return Ok(());
    }
    // An inspection of the mount, for example for its stats, keeps the mount busy for a moment.
    if wait_briefly_until(timeout, || try_unmount(mount_point, timeout))? {
        return Ok(());
    }
    let holders = holders::describe_mount_users(mount.id);
    Err(Status::unavailable(format!("{} is still in use by {holders}", path.display())))
}

/// Returns whether two paths name the same directory entry. Different paths can do that if their
/// parent directory is mounted twice.
fn is_same_location(first: &Path, second: &Path) -> bool {
    if first == second {
        return true;
    }
    let parent_id = |path: &Path| {
        let parent = fs::metadata(path.parent()?).ok()?;
        Some((parent.dev(), parent.ino()))
    };
    first.file_name() == second.file_name()
        && parent_id(first).is_some()
        && parent_id(first) == parent_id(second)
}
