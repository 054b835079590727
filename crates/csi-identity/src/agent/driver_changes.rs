//! Notices, without a call to the driver, that the latest result of its Probe is outdated.

use std::path::PathBuf;

use grpc_socket::{Endpoint, PathWatch};

use crate::ReadinessHandle;
use crate::backoff::{FileId, file_id};
use crate::identity::readiness::ReadinessChanges;

/// A watch for the events after which Probe is called without waiting for the interval.
pub(super) enum DriverChanges {
    /// The readiness of a driver in this process changes.
    Readiness(ReadinessChanges),
    /// A driver in another process starts or restarts, and so creates its socket.
    Starts { watch: PathWatch, path: PathBuf, socket_id: Option<FileId> },
}

impl DriverChanges {
    pub(super) fn new(endpoint: &Endpoint, in_process_readiness: Option<&ReadinessHandle>) -> Self {
        if let Some(readiness) = in_process_readiness {
            return Self::Readiness(readiness.changes());
        }
        let path = endpoint.path().to_owned();
        Self::Starts { watch: PathWatch::new(&path), socket_id: file_id(&path), path }
    }

    /// Waits for an event that has happened since this method last returned.
    pub(super) async fn next(&mut self) {
        match self {
            Self::Readiness(changes) => changes.next().await,
            Self::Starts { watch, path, socket_id } => loop {
                let current_id = file_id(path);
                if current_id.is_some() && current_id != *socket_id {
                    *socket_id = current_id;
                    return;
                }
                watch.changed().await;
            },
        }
    }
}
