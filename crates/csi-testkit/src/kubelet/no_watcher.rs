//! Replaces `watcher.rs` on systems without inotify. The simulated kubelet cannot start there.

use std::io;
use std::path::Path;

use super::DirectoryChange;

/// A watcher that cannot be created, because this system has no inotify.
#[derive(Debug)]
pub(super) enum SocketWatcher {}

impl SocketWatcher {
    pub(super) fn start(_: &Path) -> io::Result<(Self, Vec<DirectoryChange>)> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "the simulated kubelet needs Linux"))
    }

    pub(super) async fn changes(&mut self) -> io::Result<Vec<DirectoryChange>> {
        match *self {}
    }
}
