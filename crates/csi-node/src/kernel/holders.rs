//! Finds the processes and devices that keep a disk or a mount in use, also in other containers.

use std::collections::HashSet;
use std::fs::{self, DirEntry};
use std::path::Path;
use std::time::Duration;

use csi_identity::Mounts;
use rustix::fs::{AtFlags, CWD, Statx, StatxFlags, makedev, statx};
use tonic::Status;

use super::device::{BlockDevice, wait_briefly_until};
use super::optional_checks;

/// The maximum number of processes and devices that an "in use" error lists. More would not fit
/// into a Kubernetes event.
const MAX_HOLDERS: usize = 3;

/// Waits a few seconds until a device is no longer in exclusive use. Otherwise returns an error
/// that names the processes and devices that hold it.
pub(crate) fn wait_until_free(device: &BlockDevice, timeout: Duration) -> Result<(), Status> {
    if wait_briefly_until(timeout, || Ok(!device.is_busy()?))? {
        return Ok(());
    }
    let holding_devices = readable_entries(&device.sysfs_dir().join("holders"))
        .map(|holder| format!("device {}", holder.file_name().display()));
    let is_on_device =
        |file: Statx| makedev(file.stx_dev_major, file.stx_dev_minor) == device.number;
    let mut checked_namespaces = HashSet::new();
    let holding_processes = describe_processes(|proc_dir| {
        // The processes of a mount namespace share their mounts, so only the first is checked.
        if let Ok(namespace) = fs::read_link(proc_dir.join("ns/mnt"))
            && checked_namespaces.insert(namespace)
            && let Some(mount) = describe_mount(proc_dir, device.number)
        {
            return Some(mount);
        }
        describe_open_file(proc_dir, is_on_device)
    });
    let holders = join_holders(holding_devices.chain(holding_processes));
    Err(Status::unavailable(format!("{device} is still in use by {holders}")))
}

/// Describes the processes that have files open on a mount, for an error message.
pub(crate) fn describe_mount_users(mount_id: u64) -> String {
    let has_mount_id = |file: Statx| file.stx_mask & StatxFlags::MNT_ID.bits() != 0;
    if !statx(CWD, "/", AtFlags::STATX_DONT_SYNC, StatxFlags::MNT_ID).is_ok_and(has_mount_id) {
        optional_checks::OPEN_FILES.log_skipped();
        return "a process that the driver cannot identify on Linux before 5.8".into();
    }
    let is_on_mount = |file: Statx| file.stx_mnt_id == mount_id;
    join_holders(describe_processes(|proc_dir| describe_open_file(proc_dir, is_on_mount)))
}

/// Joins the first [`MAX_HOLDERS`] descriptions of processes or devices for an error message.
fn join_holders(holders: impl Iterator<Item = String>) -> String {
    let holders: Vec<_> = holders.take(MAX_HOLDERS).collect();
    if holders.is_empty() {
        return "a process that the driver cannot see without hostPID".into();
    }
    holders.join("; ")
}

/// Returns a description of each process, apart from the driver, that uses a disk or a mount.
///
/// `describe_use` gets the `/proc/PID` directory of a process, and says what the process uses.
fn describe_processes(
    mut describe_use: impl FnMut(&Path) -> Option<String>,
) -> impl Iterator<Item = String> {
    readable_entries(Path::new("/proc")).filter_map(move |entry| {
        let pid: u32 = entry.file_name().to_str()?.parse().ok()?;
        if pid == std::process::id() {
            return None;
        }
        let usage = describe_use(&entry.path())?;
        let name = fs::read(entry.path().join("comm")).ok()?;
        Some(format!("process {pid} ({}), which has {usage}", name.trim_ascii().escape_ascii()))
    })
}

/// Returns a text for an error message that says where a process has a device mounted, or `None` if
/// the process has not mounted the device.
fn describe_mount(proc_dir: &Path, device_number: u64) -> Option<String> {
    let mounts = Mounts::parse(&fs::read(proc_dir.join("mountinfo")).ok()?);
    let mount = mounts.iter().find(|mount| mount.device == device_number)?;
    Some(format!("it mounted at {}", mount.point.display()))
}

/// Describes the first open file of a process that matches `is_wanted`. The working directory and
/// the executable count as open files.
fn describe_open_file(proc_dir: &Path, is_wanted: impl Fn(Statx) -> bool) -> Option<String> {
    let fd_links = readable_entries(&proc_dir.join("fd")).map(|entry| entry.path());
    let other_links = ["cwd", "exe"].map(|name| proc_dir.join(name));
    let link = fd_links.chain(other_links).find(|link| {
        // STATX_DONT_SYNC avoids a hang if the file is on a server that does not respond.
        statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::MNT_ID).is_ok_and(&is_wanted)
    })?;
    Some(format!("{} open", fs::read_link(link).ok()?.display()))
}

/// Lists a directory and ignores all errors, because a process can exit while `/proc` is read.
fn readable_entries(dir: &Path) -> impl Iterator<Item = DirEntry> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten()
}
