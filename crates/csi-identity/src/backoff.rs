//! Exponential backoff between calls to a driver that keeps failing.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use grpc_socket::Endpoint;
use tokio::time::{Instant, sleep};

/// The delay before the first retry.
const FIRST_DELAY: Duration = Duration::from_millis(100);

/// How often a backoff checks, while it sleeps, whether the driver has restarted and created a new
/// socket.
const SOCKET_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// An exponential backoff for calls to a driver. The backoff resets when the driver's socket is
/// created, replaced or deleted, which usually means that the driver has restarted.
#[doc(hidden)]
#[derive(Debug)]
pub struct Backoff {
    endpoint: Endpoint,
    /// The socket file that existed when the backoff was last reset, or `None` if there was no
    /// file.
    socket_id: Option<FileId>,
    next_delay: Duration,
}

impl Backoff {
    /// The maximum delay before a call to the driver is retried after an error. The delay is long
    /// because each call may log in to a storage array, and every node makes these calls.
    pub const AFTER_ERROR: Duration = Duration::from_secs(30);
    /// The maximum delay before Probe is called again after it has returned `ready: false`. The
    /// upstream sidecars use the same delay.
    pub const WHILE_STARTING: Duration = Duration::from_secs(1);

    /// Creates a backoff for the driver at `endpoint`. Create the backoff before the first call, so
    /// that it notices a restart of the driver during that call.
    pub fn new(endpoint: Endpoint) -> Self {
        Self { socket_id: file_id(endpoint.path()), endpoint, next_delay: FIRST_DELAY }
    }

    /// Sleeps for the current backoff delay, but at most for `max_delay`, and doubles the next
    /// delay. If the driver's socket file is created, replaced or deleted meanwhile, returns early
    /// and resets the delay.
    pub async fn wait(&mut self, max_delay: Duration) {
        let delay = self.next_delay.min(max_delay);
        let deadline = Instant::now() + delay;
        self.next_delay = delay * 2;
        while Instant::now() < deadline {
            sleep(SOCKET_POLL_INTERVAL).await;
            if file_id(self.endpoint.path()) != self.socket_id {
                *self = Self::new(self.endpoint.clone());
                return;
            }
        }
    }
}

/// Identifies a file, to detect that another file has replaced it at the same path. The ID includes
/// the ctime, because filesystems reuse inode numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileId {
    device: u64,
    inode: u64,
    ctime_seconds: i64,
    ctime_nanoseconds: i64,
}

/// Returns the ID of the file at `path`, or `None` if the file is missing or inaccessible.
pub(crate) fn file_id(path: &Path) -> Option<FileId> {
    let metadata = fs::metadata(path).ok()?;
    Some(FileId {
        device: metadata.dev(),
        inode: metadata.ino(),
        ctime_seconds: metadata.ctime(),
        ctime_nanoseconds: metadata.ctime_nsec(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn retry_delay_doubles_up_to_its_maximum_and_resets_when_the_driver_creates_its_socket_file()
     {
        let parent = grpc_socket::temp_dir("/.tmp123456/csi.sock".len());
        let directory = tempfile::tempdir_in(parent).unwrap();
        let path = directory.path().join("csi.sock");
        let mut backoff = Backoff::new(Endpoint::from_path(&path).unwrap());
        let mut delays = Vec::new();
        for attempt in 0..9 {
            if attempt == 6 {
                fs::write(&path, "").unwrap();
            }
            let start = Instant::now();
            backoff.wait(Backoff::WHILE_STARTING).await;
            delays.push(start.elapsed().as_millis());
        }
        assert_eq!(delays, [100, 200, 400, 800, 1000, 1000, 100, 100, 200]);
    }
}
