//! Turns discards off and on for a loop device. Each discard punches a hole in the device's image.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use csi_node::At;
use rustix::io::Errno;
use tonic::Status;

use super::{LoopDevice, ioctls};

const LIMIT: &str = "queue/discard_max_bytes";

/// Makes a loop device reject discards, so that its image keeps all allocated blocks.
pub(crate) fn turn_off(device: LoopDevice) -> Result<(), Status> {
    // The kernel stops the device for a moment to change it.
    if device.read(LIMIT).is_some_and(|limit| limit == "0") {
        return Ok(());
    }
    fs::write(device.sysfs(LIMIT), "0").at(device.sysfs(LIMIT))
}

/// Returns whether discards have been turned off on a loop device. Returns false if the disk of the
/// device's image cannot punch holes anyway.
pub(crate) fn is_turned_off(device: LoopDevice) -> bool {
    let is_zero = |file| device.read(file).is_some_and(|limit| limit == "0");
    is_zero(LIMIT) && !is_zero("queue/discard_max_hw_bytes")
}

/// Turns discards on again for a free loop device, by removing the device and creating it again.
///
/// Newer kernels keep the limit of 0 for the next image, whichever program attaches that image, and
/// accept no other limit.
///
/// If other software takes the device before it is replaced, that software gets no discards. This
/// also applies to an earlier version of the driver after a rollback.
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
                return tracing::debug!(device = device.0, %error, "cannot replace loop device");
            }
        }
    }
}
