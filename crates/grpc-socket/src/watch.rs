//! Waits for a file to be created, replaced or deleted, with inotify or by polling.

#[cfg(target_os = "linux")]
mod inotify;

use std::path::PathBuf;
use std::time::Duration;

use tokio::time::sleep;

/// How often a path is polled if inotify is unavailable, for example because the user has reached
/// the limit of inotify instances.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A watch that wakes up when the file or socket at a path may have been created, replaced or
/// deleted.
///
/// The parent directories may be missing, and may be created or deleted at any time. Check the path
/// after each wake-up, because wake-ups can be spurious. No change between two calls is lost.
///
/// ```no_run
/// # async fn example() {
/// let mut watch = grpc_socket::PathWatch::new("/run/csi/csi.sock");
/// while !std::path::Path::new("/run/csi/csi.sock").exists() {
///     watch.changed().await;
/// }
/// # }
/// ```
#[derive(Debug)]
pub struct PathWatch {
    #[cfg_attr(not(target_os = "linux"), expect(dead_code, reason = "polling needs no path"))]
    path: PathBuf,
    /// The inotify watch, or `None` if inotify is unavailable and the path is polled instead.
    #[cfg(target_os = "linux")]
    inotify: Option<inotify::InotifyWatch>,
}

impl PathWatch {
    /// Starts to watch an absolute path.
    ///
    /// # Panics
    ///
    /// Panics outside of a tokio runtime.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        let path = path.into();
        Self {
            #[cfg(target_os = "linux")]
            inotify: inotify::InotifyWatch::watch(&path)
                .inspect_err(|error| tracing::info!(path = %path.display(), %error, "polling"))
                .ok(),
            path,
        }
    }

    /// Waits until the file at the path may have changed. The wake-up can be spurious, so check the
    /// path afterwards.
    pub async fn changed(&mut self) {
        #[cfg(target_os = "linux")]
        if let Some(inotify) = &mut self.inotify {
            return inotify.changed(&self.path).await;
        }
        sleep(POLL_INTERVAL).await;
    }
}
