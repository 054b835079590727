//! Notices, without a call to the driver, that the latest result of its Probe is outdated.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use grpc_socket::{Endpoint, PathWatch};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::ReadinessHandle;

/// The time from an event to its Probe call. It combines a burst of changes, and lets a driver
/// listen on the socket that it has just created.
const SETTLE_TIME: Duration = Duration::from_millis(100);

/// The inode and the modification time of a socket. Unlike its ctime, both survive a `chmod`.
type SocketId = (u64, SystemTime);

/// A watch for the events after which Probe is called without waiting for the interval.
pub(super) enum DriverChanges {
    /// The readiness of a driver in this process changes.
    Readiness(watch::Receiver<()>),
    /// A driver in another process starts or restarts, and so creates its socket.
    Starts { watch: PathWatch, path: PathBuf, known_id: Option<SocketId> },
}

impl DriverChanges {
    pub(super) fn new(endpoint: &Endpoint, in_process_readiness: Option<&ReadinessHandle>) -> Self {
        if let Some(readiness) = in_process_readiness {
            return Self::Readiness(readiness.transitions());
        }
        let path = endpoint.path().to_owned();
        Self::Starts { watch: PathWatch::new(&path), known_id: socket_id(&path), path }
    }

    /// Waits for an event that has happened since this method last returned.
    pub(super) async fn next(&mut self) {
        match self {
            Self::Readiness(transitions) => {
                // `changed` cannot fail, because the prober holds the sender.
                _ = transitions.changed().await;
                sleep(SETTLE_TIME).await;
                transitions.mark_unchanged();
            }
            Self::Starts { watch, path, known_id } => {
                while socket_id(path).is_none_or(|id| Some(id) == *known_id) {
                    watch.changed().await;
                }
                sleep(SETTLE_TIME).await;
                *known_id = socket_id(path);
            }
        }
    }
}

fn socket_id(path: &Path) -> Option<SocketId> {
    let metadata = fs::metadata(path).ok()?;
    Some((metadata.ino(), metadata.modified().ok()?))
}
