//! Finds, makes and removes mounts. It asks the mount table, because a mount itself may not answer.

use std::ffi::OsStr;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use csi_identity::{Mount, Mounts};
use rustix::fs::major;
use rustix::io::Errno;
use rustix::mount::{UnmountFlags, unmount};
use tonic::Status;

use crate::device::wait_until;
use crate::error::At;
use crate::tool::{Limit, run_with};
use crate::{health, holders};

/// All mounts that this process sees.
pub(crate) fn mounts() -> Result<Mounts, Status> {
    Mounts::read().at("/proc/self/mountinfo")
}

/// What is mounted exactly here.
pub(crate) fn mount_at(mounts: &Mounts, path: &Path) -> Result<Option<Mount>, Status> {
    Ok(resolve(path)?.and_then(|path| mounts.at(&path).cloned()))
}

/// Whether a mount has a block device, unlike those of NFS and FUSE.
pub(crate) fn is_on_disk(mount: &Mount) -> bool {
    major(mount.device) != 0
}

/// Fails if a volume is mounted anywhere but at the allowed places.
pub(crate) fn check_unused(
    mounts: &Mounts,
    allowed: &[&Path],
    is_of_volume: impl Fn(&Mount) -> bool,
) -> Result<(), Status> {
    let is_allowed = |mount: &Mount| allowed.iter().any(|path| is_same_place(&mount.point, path));
    match mounts.iter().find(|mount| is_of_volume(mount) && !is_allowed(mount)) {
        Some(other) => {
            let reason = format!("the volume is in use at {}", other.point.display());
            Err(Status::failed_precondition(reason))
        }
        None => Ok(()),
    }
}

/// Mounts with the tool, which knows mount helpers and options such as `_netdev`.
pub(crate) fn mount(
    fs_type: &str,
    from: &OsStr,
    target: &Path,
    options: &[String],
    limit: Limit,
) -> Result<(), Status> {
    let mut mount = Command::new("mount");
    if !options.is_empty() {
        mount.args(["-o", &options.join(",")]);
    }
    run_with(mount.args(["-t", fs_type, "--"]).arg(from).arg(target), limit).map(drop)
}

/// Adds flags such as `ro` to a bind mount, and keeps those that it has.
pub(crate) fn restrict(path: &Path, flags: &[&str], limit: Duration) -> Result<(), Status> {
    let has_all = |mount: Mount| flags.iter().all(|flag| mount.has_option(flag));
    if flags.is_empty() || mount_at(&mounts()?, path)?.is_some_and(has_all) {
        return Ok(());
    }
    let options = format!("remount,bind,{}", flags.join(","));
    run_with(Command::new("mount").args(["-o", &options]).arg(path), Limit::Total(limit)).map(drop)
}

/// Unmounts everything that is mounted here.
pub(crate) fn unmount_all(path: &Path, limit: Duration) -> Result<(), Status> {
    while let Some(mount) = mount_at(&mounts()?, path)? {
        let mut unmounted = Ok(());
        // A look at a mount, such as for its stats, keeps it busy for a moment.
        wait_until(limit, || {
            unmounted = unmount(path, UnmountFlags::NOFOLLOW);
            Ok(unmounted != Err(Errno::BUSY))
        })?;
        match unmounted {
            // Calls that wait for a dead server never end. For a disk, this would only hide its use.
            Err(Errno::BUSY)
                if !is_on_disk(&mount) && !matches!(health::fault(&mount, limit), Ok(None)) =>
            {
                unmount(path, UnmountFlags::NOFOLLOW | UnmountFlags::DETACH).at(path)?;
                tracing::warn!(path = %path.display(), "dead mount detached lazily");
            }
            Err(Errno::BUSY) => {
                let (path, holders) = (path.display(), holders::with_open_files(mount.id));
                return Err(Status::unavailable(format!("{path} is still in use by {holders}")));
            }
            unmounted => unmounted.at(path)?,
        }
    }
    Ok(())
}

/// Returns the path as the mount table shows it, or `None` if its parent is missing.
fn resolve(path: &Path) -> Result<Option<PathBuf>, Status> {
    // The mount itself may not answer.
    let (Some(folder), Some(name)) = (path.parent(), path.file_name()) else {
        return Ok(Some(path.to_owned()));
    };
    match folder.canonicalize() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        folder => Ok(Some(folder.at(path)?.join(name))),
    }
}

/// Whether two paths lead to one place, as when a directory is mounted at a second path too.
fn is_same_place(a: &Path, b: &Path) -> bool {
    let folder = |path: &Path| {
        let folder = fs::metadata(path.parent()?).ok()?;
        Some((folder.dev(), folder.ino()))
    };
    a == b || (a.file_name() == b.file_name() && folder(a).is_some() && folder(a) == folder(b))
}
