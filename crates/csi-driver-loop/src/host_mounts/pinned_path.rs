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

/// The directory `/proc/PID/fd` of this process.
///
/// The path has the process ID instead of `self`, so that it also works for child processes such as
/// `mkfs`.
static PROC_FD_DIR: LazyLock<PathBuf> = LazyLock::new(|| {
    Path::new("/proc").join(fs::read_link("/proc/self").unwrap_or("self".into())).join("fd")
});

/// A path that starts at an open file descriptor of a directory, such as `/proc/7/fd/12/volumes`.
/// The path keeps pointing to the same disk, even if that disk is unmounted lazily.
///
/// A CSI call that has begun on a disk therefore ends on the same disk, and never writes into the
/// empty mount point.
///
/// Do not canonicalize the path, and use [`display_path`](Self::display_path) in messages.
#[derive(Clone)]
pub(crate) struct PinnedPath {
    /// The open directory or file at which the path starts.
    handle: Arc<File>,
    /// The path for system calls, such as `/proc/7/fd/12/volumes`.
    proc_path: PathBuf,
    /// The path for messages, such as `/mnt/fast/volumes`.
    display_path: PathBuf,
}

impl PinnedPath {
    /// Creates the path `/proc/PID/fd/N` for an open directory or file. Messages show
    /// `display_path` instead.
    pub(crate) fn new(handle: File, display_path: &Path) -> Self {
        let proc_path = PROC_FD_DIR.join(handle.as_raw_fd().to_string());
        Self { handle: Arc::new(handle), proc_path, display_path: display_path.to_owned() }
    }

    pub(crate) fn join(&self, name: impl AsRef<Path>) -> Self {
        Self {
            handle: Arc::clone(&self.handle),
            proc_path: self.proc_path.join(&name),
            display_path: self.display_path.join(&name),
        }
    }

    /// Returns the path that operators see on the node, for use in messages.
    pub(crate) fn display_path(&self) -> &Path {
        &self.display_path
    }

    /// Returns the path that operators see on the node as one word for a shell, for use in the
    /// commands that messages suggest.
    pub(crate) fn quoted(&self) -> String {
        // Only a NUL byte cannot be quoted, and no file has one in its path.
        shlex::try_quote(&self.to_string()).unwrap_or_default().into_owned()
    }

    pub(crate) fn with_display_path(self, display_path: &Path) -> Self {
        Self { display_path: display_path.to_owned(), ..self }
    }

    /// Replaces the `/proc` path in an error message with the path that operators see on the node.
    pub(crate) fn rewrite_error(&self, error: &Status) -> Status {
        let proc_path = self.proc_path.to_string_lossy();
        let message = error.message().replace(&*proc_path, &self.to_string());
        Status::new(error.code(), message)
    }

    /// Returns the open directory at which this path starts.
    pub(crate) fn handle(&self) -> &File {
        &self.handle
    }

    /// Returns whether the open directory at which this path starts is the root of a mount.
    pub(crate) fn is_mount_point(&self) -> io::Result<bool> {
        let stat = statx(self.handle(), "", AtFlags::EMPTY_PATH, StatxFlags::empty())?;
        Ok(stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
    }

    /// Returns whether two open directories are the same directory on the same mount.
    pub(crate) fn is_same_dir(&self, other: &Self) -> io::Result<bool> {
        let identity = |path: &Self| {
            let fields = StatxFlags::INO | StatxFlags::MNT_ID;
            let stat = statx(path.handle(), "", AtFlags::EMPTY_PATH, fields)?;
            io::Result::Ok((stat.stx_mnt_id, stat.stx_dev_minor, stat.stx_ino))
        };
        Ok(identity(self)? == identity(other)?)
    }
}

impl Deref for PinnedPath {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.proc_path
    }
}

impl AsRef<Path> for PinnedPath {
    fn as_ref(&self) -> &Path {
        &self.proc_path
    }
}

impl Display for PinnedPath {
    fn fmt(&self, formatter: &mut Formatter) -> fmt::Result {
        self.display_path.display().fmt(formatter)
    }
}
