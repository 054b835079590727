//! Creates a Unix socket and its file on Linux. `portable.rs` does the same on other systems.

use std::fs::{File, Metadata};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};

/// An `O_PATH` handle to a socket file. The handle keeps referring to that file, even if another
/// process replaces the path with a symlink.
pub(super) struct SocketFile(File);

impl SocketFile {
    pub(super) fn metadata(&self) -> io::Result<Metadata> {
        self.0.metadata()
    }

    /// Returns a path in `/proc` that always leads to this socket file, for `chown` and `chmod`.
    pub(super) fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }
}

/// Creates an unbound Unix stream socket. The socket is non-blocking, because connecting to a busy
/// server would block.
pub(super) fn new() -> Result<OwnedFd, Errno> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)
}

/// Binds a socket to `path`, and returns a handle to the new socket file, which only its owner can
/// use.
pub(super) fn bind(socket: &OwnedFd, path: &Path) -> io::Result<SocketFile> {
    // The file inherits the socket's mode, so no other user can connect before the final mode is
    // set.
    rustix::fs::fchmod(socket, Mode::from_raw_mode(0o600))?;
    rustix::net::bind(socket, &SocketAddrUnix::new(path)?)?;
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(SocketFile(rustix::fs::open(path, flags, Mode::empty())?.into()))
}
