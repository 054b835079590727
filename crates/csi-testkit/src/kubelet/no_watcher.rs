//! Takes the place of `watcher.rs` on systems without inotify, whose events the simulation needs.

use std::io;
use std::path::Path;

use super::Change;

#[derive(Debug)]
pub(super) enum Watcher {}

impl Watcher {
    pub(super) fn start(_: &Path) -> io::Result<(Self, Vec<Change>)> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "the simulated kubelet needs Linux"))
    }

    pub(super) async fn changes(&mut self) -> io::Result<Vec<Change>> {
        match *self {}
    }
}
