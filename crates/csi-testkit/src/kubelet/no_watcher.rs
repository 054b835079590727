//! Takes the place of `watcher.rs` on systems without inotify, whose events the simulation needs.

use std::io;
use std::path::Path;

use super::DirectoryChange;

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
