//! Exponential backoff between calls to a driver that keeps failing.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use grpc_socket::Endpoint;
use tokio::time::{Instant, sleep};

/// The delay before the first retry.
const FIRST_DELAY: Duration = Duration::from_millis(100);

/// Device, inode and time of the last change, because inodes are reused.
pub(crate) type FileId = (u64, u64, i64, i64);

/// An exponential backoff for calls to a driver. The backoff resets when the driver's socket is
/// created, replaced or deleted, which usually means that the driver has restarted.
#[doc(hidden)]
#[derive(Debug)]
pub struct Backoff {
    endpoint: Endpoint,
    socket: Option<FileId>,
    pause: Duration,
}

impl Backoff {
    /// The maximum delay after a call has returned an error. The delay is long because each call
    /// may log in to a storage array, and every node makes these calls.
    pub const AFTER_ERROR: Duration = Duration::from_secs(30);
    /// The maximum delay after Probe has returned `ready: false`. The upstream sidecars use the
    /// same delay.
    pub const WHILE_STARTING: Duration = Duration::from_secs(1);

    /// Creates a backoff for the driver at `endpoint`. Create the backoff before the first call, so
    /// that it notices a restart of the driver during that call.
    pub fn new(endpoint: Endpoint) -> Self {
        Self { socket: file_id(endpoint.path()), endpoint, pause: FIRST_DELAY }
    }

    /// Waits until the next call is due, but not longer than `longest`.
    pub async fn wait(&mut self, longest: Duration) {
        let pause = self.pause.min(longest);
        let due = Instant::now() + pause;
        self.pause = pause * 2;
        while Instant::now() < due {
            sleep(FIRST_DELAY).await;
            if file_id(self.endpoint.path()) != self.socket {
                return *self = Self::new(self.endpoint.clone());
            }
        }
    }
}

/// Returns the ID of the file at `path`, or `None` if the file is missing or inaccessible.
pub(crate) fn file_id(path: &Path) -> Option<FileId> {
    let file = fs::metadata(path).ok()?;
    Some((file.dev(), file.ino(), file.ctime(), file.ctime_nsec()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn delays_double_up_to_the_maximum_and_reset_when_the_socket_changes() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("csi.sock");
        let mut backoff = Backoff::new(Endpoint::from_path(&path).unwrap());
        let mut pauses = Vec::new();
        for attempt in 0..9 {
            if attempt == 6 {
                fs::write(&path, "").unwrap();
            }
            let start = Instant::now();
            backoff.wait(Backoff::WHILE_STARTING).await;
            pauses.push(start.elapsed().as_millis());
        }
        assert_eq!(pauses, [100, 200, 400, 800, 1000, 1000, 100, 100, 200]);
    }
}
