//! Detects changes at a path with Linux's inotify.
//!
//! inotify can watch only a directory that exists. So the watch is on the nearest existing ancestor
//! of the path, and moves after each event as directories are created or deleted.

use std::ffi::OsStr;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::inotify::{self, CreateFlags, Reader, WatchFlags};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::{sleep, timeout};

use super::POLL_INTERVAL;

/// The longest wait for an inotify event before the watch wakes up anyway. Some changes, such as a
/// new mount, cause no event.
const MAX_EVENT_WAIT: Duration = Duration::from_secs(1);

/// An inotify instance that watches the nearest existing ancestor directory of a path.
#[derive(Debug)]
pub(super) struct InotifyWatch {
    inotify: AsyncFd<OwnedFd>,
    /// The currently watched directory, or `None` if adding the watch has failed.
    directory: Option<WatchedDirectory>,
}

/// A directory for which an inotify watch exists.
#[derive(Debug)]
struct WatchedDirectory {
    path: PathBuf,
    /// The watch descriptor, which identifies the directory in inotify events.
    descriptor: i32,
}

impl InotifyWatch {
    /// Creates an inotify instance, and starts to watch for changes at `path`.
    pub(super) fn watch(path: &Path) -> io::Result<Self> {
        let mut watch = Self { inotify: new_inotify()?, directory: None };
        watch.watch_nearest_directory(path);
        Ok(watch)
    }

    /// Waits until `path` may have changed, and then moves the inotify watch to the nearest
    /// ancestor directory of `path` that exists.
    pub(super) async fn changed(&mut self, path: &Path) {
        match &self.directory {
            Some(directory) => {
                let relative_path = path.strip_prefix(&directory.path).ok();
                let child_name = relative_path.and_then(|relative| relative.iter().next());
                let event = wait_for_event(&self.inotify, directory.descriptor, child_name);
                let _ = timeout(MAX_EVENT_WAIT, event).await;
            }
            None => sleep(POLL_INTERVAL).await,
        }
        self.watch_nearest_directory(path);
    }

    /// Watches the parent directory of `path`, or the nearest existing ancestor while the parent is
    /// missing.
    fn watch_nearest_directory(&mut self, path: &Path) {
        let inotify = &self.inotify;
        let flags = WatchFlags::CREATE
            | WatchFlags::DELETE
            | WatchFlags::MOVE
            | WatchFlags::ATTRIB
            | WatchFlags::DELETE_SELF
            | WatchFlags::MOVE_SELF
            | WatchFlags::ONLYDIR;
        loop {
            let directory = nearest_directory(path);
            let descriptor = inotify::add_watch(inotify, directory, flags).ok();
            if let Some(old_directory) = self.directory.take()
                && descriptor != Some(old_directory.descriptor)
            {
                // The removal fails if the directory was deleted, which also removes its watch.
                let _ = inotify::remove_watch(inotify, old_directory.descriptor);
            }
            self.directory = descriptor
                .map(|descriptor| WatchedDirectory { path: directory.to_owned(), descriptor });
            // A nearer directory may have been created before the watch was added, without an
            // event.
            if directory == nearest_directory(path) {
                return;
            }
        }
    }
}

/// Returns the nearest ancestor of `path` that is an existing directory.
fn nearest_directory(path: &Path) -> &Path {
    path.ancestors().skip(1).find(|directory| directory.is_dir()).unwrap_or(Path::new("/"))
}

#[expect(
    deprecated,
    reason = "sound, since an `OwnedFd` stays open; the replacement needs unsafe code"
)]
fn new_inotify() -> io::Result<AsyncFd<OwnedFd>> {
    let inotify = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC)?;
    AsyncFd::with_interest(inotify, Interest::READABLE)
}

/// Waits for an inotify event about the watched directory itself, or about its entry `name`.
async fn wait_for_event(inotify: &AsyncFd<OwnedFd>, descriptor: i32, name: Option<&OsStr>) {
    while let Ok(mut ready) = inotify.readable().await {
        let mut buffer = [MaybeUninit::uninit(); 1024];
        let mut events = Reader::new(inotify, &mut buffer);
        let mut is_relevant = false;
        while let Ok(event) = events.next() {
            let event_name = event.file_name().map(|name| OsStr::from_bytes(name.to_bytes()));
            let is_about_directory = event_name.is_none();
            if event.wd() == descriptor && (is_about_directory || event_name == name) {
                is_relevant = true;
            }
        }
        ready.clear_ready();
        if is_relevant {
            return;
        }
    }
}
