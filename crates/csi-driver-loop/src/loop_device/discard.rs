//! Whether a loop device takes discards. Each one makes a hole in its image.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use csi_node::At;
use rustix::io::Errno;
use tonic::Status;

use super::{LoopDevice, ioctls};

const LIMIT: &str = "queue/discard_max_bytes";

pub(crate) fn turn_off(device: LoopDevice) -> Result<(), Status> {
    // The kernel stops the device for a moment to change it.
    if device.read(LIMIT).is_some_and(|limit| limit == "0") {
        return Ok(());
    }
    fs::write(device.sysfs(LIMIT), "0").at(device.sysfs(LIMIT))
}

/// False if the disk of the image cannot make holes anyway.
pub(crate) fn is_turned_off(device: LoopDevice) -> bool {
    let is_zero = |file| device.read(file).is_some_and(|limit| limit == "0");
    is_zero(LIMIT) && !is_zero("queue/discard_max_hw_bytes")
}

/// Gives a free device its discards back. Newer kernels keep the limit for the next image, of any
/// program, and accept no other. So the device is replaced by a new one of the same name.
///
/// If other software takes the device before it is replaced, that software gets no discards. The same
/// applies to an earlier version of the driver after a rollback.
pub(crate) fn restore(device: LoopDevice) {
    for attempt in 1..=10 {
        if !device.is_free() || !is_turned_off(device) {
            return;
        }
        // The kernel refuses while the device is attached or open.
        match ioctls::remove(device) {
            Ok(()) => {
                // Fails if another program has needed a new device meanwhile.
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
