//! Creates a socket and its file with POSIX calls only, for systems other than Linux.

use std::fs::{self, Metadata};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::io::{Errno, FdFlags, fcntl_setfd, ioctl_fionbio};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketType};

/// A socket file, identified by its path. The Linux version of this type holds an `O_PATH` file
/// descriptor instead, but POSIX has no way to open a socket file.
pub(super) struct SocketFile(PathBuf);

impl SocketFile {
    pub(super) fn metadata(&self) -> io::Result<Metadata> {
        fs::symlink_metadata(&self.0)
    }

    pub(super) fn path(&self) -> PathBuf {
        self.0.clone()
    }
}

/// Creates an unbound Unix stream socket. The socket is non-blocking, because connecting to a busy
/// server would block.
pub(super) fn new() -> Result<OwnedFd, Errno> {
    let socket = rustix::net::socket(AddressFamily::UNIX, SocketType::STREAM, None)?;
    fcntl_setfd(&socket, FdFlags::CLOEXEC)?;
    ioctl_fionbio(&socket, true)?;
    Ok(socket)
}

/// Binds a socket to `path`. The umask decides the mode of the new file, which is safe because no
/// client can connect before the socket listens.
pub(super) fn bind(socket: &OwnedFd, path: &Path) -> io::Result<SocketFile> {
    rustix::net::bind(socket, &SocketAddrUnix::new(path)?)?;
    Ok(SocketFile(path.to_owned()))
}
