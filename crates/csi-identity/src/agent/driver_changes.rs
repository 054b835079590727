//! Notices, without a call to the driver, that the latest result of its Probe is outdated.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use grpc_socket::{Endpoint, PathWatch};
use tokio::sync::watch;

use crate::ReadinessHandle;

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
            // `changed` cannot fail, because the prober holds the sender.
            Self::Readiness(transitions) => _ = transitions.changed().await,
            Self::Starts { watch, path, known_id } => loop {
                let id = socket_id(path);
                if id.is_some() && id != *known_id {
                    *known_id = id;
                    return;
                }
                watch.changed().await;
            },
        }
    }
}

fn socket_id(path: &Path) -> Option<SocketId> {
    let metadata = fs::metadata(path).ok()?;
    Some((metadata.ino(), metadata.modified().ok()?))
}
