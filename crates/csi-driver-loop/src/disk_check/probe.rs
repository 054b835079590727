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

const INTERVAL: Duration = Duration::from_secs(8);

/// A periodic check that the disk of a pool still responds to reads.
pub(crate) struct DiskProbe {
    /// The directory of the block device in sysfs, if the file system has a device.
    sysfs: Option<PathBuf>,
    device_state: [Option<String>; 3],
    last_read: Instant,
}

impl DiskProbe {
    pub(crate) fn new(mount: &Mount) -> Self {
        // Btrfs has a device number of its own.
        let number = match major(mount.device) {
            0 if mount.source.starts_with("/dev") => {
                fs::metadata(&mount.source).ok().map(|file| file.rdev())
            }
            0 => None,
            _ => Some(mount.device),
        };
        let sysfs = number
            .map(|number| format!("/sys/dev/block/{}:{}", major(number), minor(number)).into());
        Self { device_state: device_state(sysfs.as_deref()), sysfs, last_read: Instant::now() }
    }

    /// Reads from the disk only while a volume is attached, or if its device has changed in sysfs.
    pub(crate) fn check(&mut self, pool: &PinnedPath, is_in_use: bool) -> Result<(), Status> {
        let device_state = device_state(self.sysfs.as_deref());
        if device_state != self.device_state || (is_in_use && self.last_read.elapsed() > INTERVAL) {
            read_from_disk(pool)?;
            (self.device_state, self.last_read) = (device_state, Instant::now());
        }
        Ok(())
    }
}

/// Reads past the kernel's cache. Not every file system can do that.
pub(crate) fn read_from_disk(pool: &PinnedPath) -> Result<(), Status> {
    for file in [GENERATION_FILE, DISK_ID_FILE] {
        match read_direct(&pool.join(file)) {
            Ok(_) | Err(Errno::INVAL | Errno::OPNOTSUPP) => break,
            Err(Errno::NOENT) => {}
            Err(error) => return Err(error).at(pool.display_path()),
        }
    }
    Ok(())
}

/// These values change when a disk drops off its bus or goes offline. A partition has its state one level up.
fn device_state(sysfs: Option<&Path>) -> [Option<String>; 3] {
    // For a partition, the state is in the parent directory.
    ["size", "device/state", "../device/state"]
        .map(|file| fs::read_to_string(sysfs?.join(file)).ok())
}
