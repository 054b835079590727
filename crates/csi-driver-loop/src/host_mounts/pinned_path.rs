//! Paths that stay on one disk, whatever is mounted or unmounted later.
//!
//! The driver keeps each pool's directory open, so operators need `umount --lazy` to unmount the
//! pool's disk.

use std::fmt::{self, Display, Formatter};
use std::fs::{self, File};
use std::io;
use std::ops::Deref;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use rustix::fs::{AtFlags, StatxAttributes, StatxFlags, statx};
use tonic::Status;

/// With our process ID instead of `self`, the paths also work for tools such as `mkfs`.
static OPEN_FILES: LazyLock<PathBuf> = LazyLock::new(|| {
    Path::new("/proc").join(fs::read_link("/proc/self").unwrap_or("self".into())).join("fd")
});

/// A path relative to an open directory, which stays on that directory's disk after an unmount.
///
/// A call that has begun on a disk therefore ends on the same disk, and never writes into the empty
/// mount point.
///
/// The path leads through `/proc`. Do not canonicalize the path, and use
/// [`display_path`](Self::display_path) in messages.
#[derive(Clone)]
pub(crate) struct PinnedPath {
    dir: Arc<File>,
    path: PathBuf,
    shown: PathBuf,
}

impl PinnedPath {
    pub(crate) fn new(dir: File, shown: &Path) -> Self {
        let path = OPEN_FILES.join(dir.as_raw_fd().to_string());
        Self { dir: Arc::new(dir), path, shown: shown.to_owned() }
    }

    pub(crate) fn join(&self, name: impl AsRef<Path>) -> Self {
        let (path, shown) = (self.path.join(&name), self.shown.join(&name));
        Self { dir: Arc::clone(&self.dir), path, shown }
    }

    /// Returns the path that operators see on the node, for use in messages.
    pub(crate) fn display_path(&self) -> &Path {
        &self.shown
    }

    pub(crate) fn with_display_path(self, shown: &Path) -> Self {
        Self { shown: shown.to_owned(), ..self }
    }

    /// Replaces the `/proc` path in an error message with the path that operators see on the node.
    pub(crate) fn rewrite_error(&self, error: &Status) -> Status {
        let message = error.message().replace(&*self.path.to_string_lossy(), &self.to_string());
        Status::new(error.code(), message)
    }

    /// The directory that was opened.
    pub(crate) fn dir(&self) -> &File {
        &self.dir
    }

    /// Returns whether the open directory at which this path starts is the root of a mount.
    pub(crate) fn is_mount_point(&self) -> io::Result<bool> {
        let found = statx(self.dir(), "", AtFlags::EMPTY_PATH, StatxFlags::empty())?;
        Ok(found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
    }

    /// Returns whether two open directories are the same directory on the same mount.
    pub(crate) fn is_same_dir(&self, other: &Self) -> io::Result<bool> {
        let identity = |path: &Self| {
            let wanted = StatxFlags::INO | StatxFlags::MNT_ID;
            let found = statx(path.dir(), "", AtFlags::EMPTY_PATH, wanted)?;
            io::Result::Ok((found.stx_mnt_id, found.stx_dev_minor, found.stx_ino))
        };
        Ok(identity(self)? == identity(other)?)
    }
}

impl Deref for PinnedPath {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.path
    }
}

impl AsRef<Path> for PinnedPath {
    fn as_ref(&self) -> &Path {
        &self.path
    }
}

impl Display for PinnedPath {
    fn fmt(&self, formatter: &mut Formatter) -> fmt::Result {
        self.shown.display().fmt(formatter)
    }
}
