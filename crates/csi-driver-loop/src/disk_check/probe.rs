//! Detects a failed disk, which the page cache can hide, but lets an idle disk spin down.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use csi_identity::Mount;
use csi_node::At;
use rustix::fs::{major, minor};
use rustix::io::Errno;
use tonic::Status;

use super::generation::{DISK_ID_FILE, GENERATION_FILE};
use crate::host_mounts::PinnedPath;
use crate::os_util::read_direct;

/// How often the driver reads from a disk while a volume on that disk is attached.
const READ_INTERVAL: Duration = Duration::from_secs(8);

/// The contents of the sysfs files that show the size and the state of a block device.
type DeviceState = [Option<String>; 3];

/// A periodic check that the disk of a pool still responds to reads.
pub(crate) struct DiskProbe {
    /// The sysfs directory of the disk's block device, or `None` if the filesystem has no block
    /// device.
    sysfs_dir: Option<PathBuf>,
    /// The size and state that sysfs showed for the disk when the driver last tested the disk with
    /// a read.
    device_state: DeviceState,
    last_read: Instant,
}

impl DiskProbe {
    pub(crate) fn new(mount: &Mount) -> Self {
        // A Btrfs mount has a virtual device number, so the source of the mount names the disk.
        let device_number = match major(mount.device) {
            0 if mount.source.starts_with("/dev") => {
                fs::metadata(&mount.source).ok().map(|metadata| metadata.rdev())
            }
            0 => None,
            _ => Some(mount.device),
        };
        let sysfs_dir = device_number
            .map(|number| format!("/sys/dev/block/{}:{}", major(number), minor(number)).into());
        let device_state = read_device_state(sysfs_dir.as_deref());
        Self { sysfs_dir, device_state, last_read: Instant::now() }
    }

    /// Fails if the disk of a pool returns a read error.
    ///
    /// The check reads from the disk only while a volume is attached, or if the disk's state in
    /// sysfs has changed. An idle disk can therefore spin down.
    pub(crate) fn check(&mut self, pool_dir: &PinnedPath, is_in_use: bool) -> Result<(), Status> {
        let device_state = read_device_state(self.sysfs_dir.as_deref());
        let is_due = is_in_use && self.last_read.elapsed() > READ_INTERVAL;
        if device_state != self.device_state || is_due {
            check_disk_is_readable(pool_dir)?;
            self.device_state = device_state;
            self.last_read = Instant::now();
        }
        Ok(())
    }
}

/// Reads a file of a pool with direct I/O, and fails if the disk returns an error.
///
/// The check passes on a filesystem that does not support direct I/O.
pub(crate) fn check_disk_is_readable(pool_dir: &PinnedPath) -> Result<(), Status> {
    for file in [GENERATION_FILE, DISK_ID_FILE] {
        match read_direct(&pool_dir.join(file)) {
            Ok(_) | Err(Errno::INVAL | Errno::OPNOTSUPP) => break,
            Err(Errno::NOENT) => {}
            Err(error) => return Err(error).at(pool_dir.display_path()),
        }
    }
    Ok(())
}

/// Reads the size and state of a block device from sysfs. These values change when a disk drops off
/// its bus or goes offline.
fn read_device_state(sysfs_dir: Option<&Path>) -> DeviceState {
    // For a partition, the state is in the parent directory.
    ["size", "device/state", "../device/state"]
        .map(|file| fs::read_to_string(sysfs_dir?.join(file)).ok())
}
