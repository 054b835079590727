//! Turns discards off and on for a loop device. Each discard punches a hole in the device's image.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use csi_node::At;
use rustix::io::Errno;
use tonic::Status;

use super::{LoopDevice, ioctls};

/// The sysfs file with the maximum size of a discard. The value 0 turns discards off.
const DISCARD_LIMIT_FILE: &str = "queue/discard_max_bytes";

/// Makes a loop device reject discards, so that its image keeps all allocated blocks.
pub(crate) fn turn_off(device: LoopDevice) -> Result<(), Status> {
    // The limit is written only if necessary, because the kernel briefly stops the device for that.
    if is_zero(device, DISCARD_LIMIT_FILE) {
        return Ok(());
    }
    let path = device.sysfs_path(DISCARD_LIMIT_FILE);
    fs::write(&path, "0").at(path)
}

/// Returns whether discards have been turned off on a loop device. Returns false if the disk of the
/// device's image cannot punch holes anyway.
pub(crate) fn is_turned_off(device: LoopDevice) -> bool {
    is_zero(device, DISCARD_LIMIT_FILE) && !is_zero(device, "queue/discard_max_hw_bytes")
}

/// Turns discards on again for a loop device that has no file attached, by removing the device and
/// creating it again.
///
/// Newer kernels offer no other way: once `discard_max_bytes` is 0, they accept no other value, and
/// keep the 0 for the next file that any program attaches.
///
/// If another program takes the device before this function has replaced it, that program gets no
/// discards.
pub(crate) fn restore(device: LoopDevice) {
    for attempt in 1..=10 {
        if !device.is_free() || !is_turned_off(device) {
            return;
        }
        // The kernel refuses the removal while the device is attached or open.
        match ioctls::remove(device) {
            Ok(()) => {
                // This call fails if another program has already created the device again.
                let _ = ioctls::add(device);
                return;
            }
            Err(error) if Errno::from_io_error(&error) == Some(Errno::BUSY) => {
                sleep(attempt * Duration::from_millis(5));
            }
            Err(error) => {
                tracing::debug!(device = device.number, %error, "cannot replace loop device");
                return;
            }
        }
    }
}

/// Returns whether a sysfs file of a loop device contains the value 0.
fn is_zero(device: LoopDevice, sysfs_file: &str) -> bool {
    device.read_sysfs(sysfs_file).is_some_and(|value| value == "0")
}
