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
    /// The directory that is watched, and its number in events.
    directory: Option<(PathBuf, i32)>,
}

impl InotifyWatch {
    /// Creates an inotify instance, and starts to watch for changes at `path`.
    pub(super) fn watch(path: &Path) -> io::Result<Self> {
        let mut watch = Self { inotify: new_inotify()?, directory: None };
        watch.watch_nearest_directory(path);
        Ok(watch)
    }

    /// Waits until `path` may have changed, and then moves the watch to the nearest existing
    /// directory.
    pub(super) async fn changed(&mut self, path: &Path) {
        match &self.directory {
            Some((directory, watch)) => {
                let name = path.strip_prefix(directory).ok().and_then(|rest| rest.iter().next());
                let _ = timeout(MAX_EVENT_WAIT, wait_for_event(&self.inotify, *watch, name)).await;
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
            let watch = inotify::add_watch(inotify, directory, flags).ok();
            if let Some((_, old)) = self.directory.take()
                && watch != Some(old)
            {
                // Fails if the directory is gone, and the watch with it.
                let _ = inotify::remove_watch(inotify, old);
            }
            self.directory = watch.map(|watch| (directory.to_owned(), watch));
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

/// Waits until something happens to a watched directory itself or to `name` in it.
async fn wait_for_event(inotify: &AsyncFd<OwnedFd>, watch: i32, name: Option<&OsStr>) {
    while let Ok(mut ready) = inotify.readable().await {
        let mut buffer = [MaybeUninit::uninit(); 1024];
        let mut events = Reader::new(inotify, &mut buffer);
        let mut is_relevant = false;
        while let Ok(event) = events.next() {
            let event_name = event.file_name().map(|name| OsStr::from_bytes(name.to_bytes()));
            is_relevant |= event.wd() == watch && (event_name.is_none() || event_name == name);
        }
        ready.clear_ready();
        if is_relevant {
            return;
        }
    }
}
