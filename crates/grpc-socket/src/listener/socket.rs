//! Creates a socket and its file on Linux. `portable.rs` does that on other systems.

use std::fs::{File, Metadata};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};

/// The file of a socket. It stays the same file if another process replaces the path by a link.
pub(super) struct SocketFile(File);

impl SocketFile {
    pub(super) fn metadata(&self) -> io::Result<Metadata> {
        self.0.metadata()
    }

    pub(super) fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }
}

/// The socket is non-blocking, because connecting to a busy server blocks.
pub(super) fn new() -> Result<OwnedFd, Errno> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)
}

pub(super) fn bind(socket: &OwnedFd, path: &Path) -> io::Result<SocketFile> {
    // The file gets the mode of the socket, so that no client can connect too early.
    rustix::fs::fchmod(socket, Mode::from_raw_mode(0o600))?;
    rustix::net::bind(socket, &SocketAddrUnix::new(path)?)?;
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(SocketFile(rustix::fs::open(path, flags, Mode::empty())?.into()))
}
