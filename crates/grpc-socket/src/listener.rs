//! Binds Unix sockets and accepts connections.
//!
//! A socket is bound under the temporary name `.bind~` (the *hidden name*), gets its mode and
//! group, starts to listen, and only then gets its final name. A client that finds the socket can
//! therefore always connect. This matters to the kubelet, which connects to a new socket
//! immediately and backs off if the connection is refused.
//!
//! A listener replaces only a *stale* socket, on which no process listens, and removes only its own
//! socket file. It locks the directory with `flock` for these steps, so that two listeners cannot
//! race.

#[cfg_attr(not(target_os = "linux"), path = "listener/portable.rs")]
mod socket;

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::thread;
use std::time::{Duration, Instant};

use rustix::fs::{CWD, RenameFlags};
use rustix::io::Errno;
use rustix::net::SocketAddrUnix;
use tokio::net::{UnixListener, UnixStream};
use tokio_stream::Stream;

use crate::path_error::explain_path_error;
use crate::{Connection, Endpoint};

/// The temporary file name under which a socket is bound before it gets its final name. A file with
/// this name is created or removed only while the directory is locked.
const HIDDEN_NAME: &str = ".bind~";

/// How long to wait for the lock on the socket's directory. The lock is normally held for less than
/// a millisecond.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum number of connections that can wait to be accepted.
const BACKLOG: i32 = 1024;

/// The mode and group of a socket file, which decide who may connect to the socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BindOptions {
    /// The permission bits of the socket file, 0600 by default. The umask does not apply. A client
    /// needs write permission to connect.
    pub mode: u32,
    /// The group ID of the socket file. By default, the kernel chooses the group.
    pub group: Option<u32>,
}

impl Default for BindOptions {
    fn default() -> Self {
        Self { mode: 0o600, group: None }
    }
}

/// Error returned by [`Listener::bind`].
#[derive(Clone, Debug, thiserror::Error)]
pub enum BindError {
    /// Another process listens on the socket.
    #[error("socket {} is in use by {user}", path.display())]
    InUse {
        /// The path of the socket.
        path: PathBuf,
        /// A description of the process that uses the socket, such as `process 123`.
        user: String,
    },
    /// The path exists and is not a socket. The file is not changed.
    #[error("{} exists and is not a socket", path.display())]
    NotASocket {
        /// The path at which the socket should have been created.
        path: PathBuf,
    },
    /// A system call failed, for example because of a missing directory or missing permissions.
    #[error("cannot create socket {}: {reason}", path.display())]
    Failed {
        /// The path of the socket.
        path: PathBuf,
        /// A human-readable explanation of the failure.
        reason: String,
    },
}

impl BindError {
    fn from_io_error(endpoint: &Endpoint, error: io::Error) -> Self {
        let reason = explain_path_error(endpoint.directory(), &error);
        Self::Failed { path: endpoint.path().to_owned(), reason }
    }
}

/// A Unix socket that accepts gRPC connections. The listener is also a `Stream` of connections, as
/// tonic's server expects.
///
/// Dropping the listener removes the socket file, unless another process has replaced that file.
#[derive(Debug)]
pub struct Listener {
    endpoint: Endpoint,
    options: BindOptions,
    socket: UnixListener,
    /// The device and inode numbers of the socket file. No other file can get the same ID while the
    /// socket is open.
    file_id: FileId,
    /// The device and inode numbers of the temporary file `.bind~`, which [`Self::bind_watched`]
    /// keeps next to the socket until the first client connects. `None` if no temporary file was
    /// kept.
    hidden_file_id: Option<FileId>,
    /// Whether the listener has already tried to remove the temporary file `.bind~` that binding
    /// has left next to the socket.
    is_hidden_removed: AtomicBool,
}

/// The device and inode numbers of a file, which identify the file independently of its path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FileId {
    device: u64,
    inode: u64,
}

impl FileId {
    fn from_metadata(metadata: &fs::Metadata) -> Self {
        Self { device: metadata.dev(), inode: metadata.ino() }
    }

    /// Returns the ID of the file at `path` without following a symlink, or `None` if the file is
    /// missing or inaccessible.
    fn from_path(path: &Path) -> Option<Self> {
        let metadata = fs::symlink_metadata(path).ok()?;
        Some(Self::from_metadata(&metadata))
    }
}

impl Listener {
    /// Binds a socket and starts to listen.
    ///
    /// A stale socket, on which no process listens, is replaced. No other file is ever replaced.
    /// The call blocks for up to a second if another process has locked the directory.
    ///
    /// # Panics
    ///
    /// Panics outside of a tokio runtime.
    ///
    /// # Errors
    ///
    /// Returns [`BindError::InUse`] if another process listens on the socket,
    /// [`BindError::NotASocket`] if another kind of file is at the path, and [`BindError::Failed`]
    /// if a system call fails.
    pub fn bind(endpoint: &Endpoint, options: &BindOptions) -> Result<Self, BindError> {
        Self::bind_with(endpoint, options, false)
    }

    /// Binds a socket like [`bind`](Self::bind), in a directory that the kubelet watches, such as
    /// `plugins_registry`. Use `bind` for all other directories.
    ///
    /// Both methods create the socket under the temporary name `.bind~` first. A kubelet logs an
    /// error if a new file disappears before the kubelet has inspected it. So this method keeps the
    /// file `.bind~` until the first client connects. That client is normally the kubelet, which
    /// handles new files in order, and so has inspected `.bind~` by then.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`bind`](Self::bind).
    pub fn bind_watched(endpoint: &Endpoint, options: &BindOptions) -> Result<Self, BindError> {
        Self::bind_with(endpoint, options, true)
    }

    /// Binds a socket under the temporary name `.bind~`, and then gives the socket its final name.
    /// If `keep_hidden_name` is set, the file `.bind~` stays until the first client connects,
    /// because a kubelet logs an error if a new file disappears too early.
    fn bind_with(
        endpoint: &Endpoint,
        options: &BindOptions,
        keep_hidden_name: bool,
    ) -> Result<Self, BindError> {
        let to_bind_error = |error| BindError::from_io_error(endpoint, error);
        let _lock = lock_directory(endpoint.directory()).map_err(to_bind_error)?;
        // If the path is occupied, fail before anything in the directory is changed.
        has_stale_socket(endpoint)?;
        let hidden_path = endpoint.directory().join(HIDDEN_NAME);
        let bind = || {
            let (socket, file_id) =
                create_listening_socket(&hidden_path, options).map_err(to_bind_error)?;
            let is_linked = keep_hidden_name && link_to_final_path(&hidden_path, endpoint)?;
            if !is_linked {
                move_to_final_path(&hidden_path, endpoint)?;
            }
            Ok(Self {
                endpoint: endpoint.clone(),
                options: options.clone(),
                socket,
                file_id,
                hidden_file_id: FileId::from_path(&hidden_path),
                is_hidden_removed: AtomicBool::new(false),
            })
        };
        let result = bind();
        if result.is_err() {
            let _ = fs::remove_file(&hidden_path);
        }
        result
    }

    /// Returns the socket's endpoint.
    pub fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// Waits for a client to connect.
    ///
    /// # Errors
    ///
    /// Fails if the system call fails, for example because the process has too many open files.
    pub async fn accept(&self) -> io::Result<Connection> {
        let (stream, _) = self.socket.accept().await?;
        self.remove_hidden_name();
        Ok(Connection::new(stream))
    }

    /// Returns whether the file at the endpoint's path is still this listener's socket.
    pub(crate) fn is_at_its_path(&self) -> bool {
        FileId::from_path(self.endpoint.path()) == Some(self.file_id)
    }

    /// Binds the socket again after its file was deleted.
    pub(crate) fn restore(&mut self) -> Result<(), BindError> {
        *self = Self::bind_with(&self.endpoint, &self.options, self.hidden_file_id.is_some())?;
        Ok(())
    }

    /// Removes the temporary file `.bind~` that [`Self::bind_watched`] has left next to the socket.
    /// Only the first call of this method has an effect.
    fn remove_hidden_name(&self) {
        if self.hidden_file_id.is_none() || self.is_hidden_removed.swap(true, Ordering::Relaxed) {
            return;
        }
        let hidden_path = self.endpoint.directory().join(HIDDEN_NAME);
        // If the removal fails, the next listener in this directory removes the file.
        if let Ok(_lock) = lock_directory(self.endpoint.directory())
            && FileId::from_path(&hidden_path) == self.hidden_file_id
        {
            let _ = fs::remove_file(hidden_path);
        }
    }
}

impl Stream for Listener {
    type Item = io::Result<Connection>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let (stream, _) = ready!(self.socket.poll_accept(cx))?;
        self.remove_hidden_name();
        Poll::Ready(Some(Ok(Connection::new(stream))))
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.remove_hidden_name();
        // The socket file is removed even if the directory cannot be locked.
        let _lock = lock_directory(self.endpoint.directory());
        if self.is_at_its_path()
            && let Err(error) = fs::remove_file(self.endpoint.path())
        {
            tracing::warn!(endpoint = %self.endpoint, %error, "cannot remove socket");
        }
    }
}

/// An exclusive `flock` on a directory, which ends when this value is dropped.
struct DirectoryLock(File);

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        // Closing the file is not enough. A child process that another thread has just started
        // shares the file, and so the lock, until the child calls `exec`.
        let _ = self.0.unlock();
    }
}

/// Takes an exclusive `flock` on a directory, waiting up to [`LOCK_TIMEOUT`].
fn lock_directory(directory: &Path) -> io::Result<DirectoryLock> {
    let file = File::open(directory)?;
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(DirectoryLock(file)),
            Err(TryLockError::WouldBlock) if Instant::now() < deadline => {
                thread::sleep(Duration::from_millis(1));
            }
            Err(TryLockError::WouldBlock) => {
                return Err(io::Error::other("another process keeps the directory locked"));
            }
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
}

/// Returns true if the endpoint's path has a socket on which no process listens, and false if
/// nothing is at the path. Returns an error for a socket that is in use, and for any other kind of
/// file.
fn has_stale_socket(endpoint: &Endpoint) -> Result<bool, BindError> {
    let path = endpoint.path();
    match fs::symlink_metadata(path) {
        Ok(metadata) if metadata.file_type().is_socket() => {}
        Ok(_) => return Err(BindError::NotASocket { path: path.to_owned() }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(BindError::from_io_error(endpoint, error)),
    }
    let user = match listening_process_id(path) {
        Ok(Some(pid @ 1..)) => format!("process {pid}"),
        Ok(_) => "a process in another container".to_owned(),
        Err(Errno::CONNREFUSED) => return Ok(true),
        Err(Errno::NOENT) => return Ok(false),
        // The socket's backlog is full, or the socket is not a stream socket.
        Err(Errno::AGAIN | Errno::PROTOTYPE) => "another process".to_owned(),
        Err(errno) => {
            let reason = format!(
                "cannot find out if it is in use: {}",
                explain_path_error(path, &errno.into())
            );
            return Err(BindError::Failed { path: path.to_owned(), reason });
        }
    };
    Err(BindError::InUse { path: path.to_owned(), user })
}

/// Connects to a socket, and returns the ID of the process that listens on the socket. The ID is 0
/// or `None` if the process is not visible in this PID namespace.
fn listening_process_id(path: &Path) -> Result<Option<i32>, Errno> {
    let socket = socket::new()?;
    rustix::net::connect(&socket, &SocketAddrUnix::new(path)?)?;
    let peer = UnixStream::from_std(socket.into()).and_then(|stream| stream.peer_cred());
    Ok(peer.ok().and_then(|peer| peer.pid()))
}

/// Binds a socket at `path`, applies the mode and group from `options`, and starts to listen.
/// Returns the socket and the ID of its file.
fn create_listening_socket(
    path: &Path,
    options: &BindOptions,
) -> io::Result<(UnixListener, FileId)> {
    // A process that was killed during a bind may have left a socket at this path.
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let socket = socket::new()?;
    let file = socket::bind(&socket, path)?;
    let metadata = file.metadata()?;
    if !metadata.file_type().is_socket() {
        return Err(io::Error::other("the socket was replaced while it was created"));
    }
    if let Some(group) = options.group {
        let to_error = |error| io::Error::other(format!("cannot set group {group}: {error}"));
        chown(file.path(), None, Some(group)).map_err(to_error)?;
    }
    if metadata.mode() & 0o7777 != options.mode {
        fs::set_permissions(file.path(), fs::Permissions::from_mode(options.mode))?;
    }
    rustix::net::listen(&socket, BACKLOG)?;
    let listener = UnixListener::from_std(socket.into())?;
    Ok((listener, FileId::from_metadata(&metadata)))
}

/// Renames a newly bound socket from its temporary path, `hidden_path`, to the endpoint's path.
/// Replaces an old socket on which no process listens, but no other file.
fn move_to_final_path(hidden_path: &Path, endpoint: &Endpoint) -> Result<(), BindError> {
    let path = endpoint.path();
    loop {
        let rename_result = if has_stale_socket(endpoint)? {
            rustix::fs::rename(hidden_path, path)
        } else {
            match rustix::fs::renameat_with(CWD, hidden_path, CWD, path, RenameFlags::NOREPLACE) {
                // Some filesystems do not support RENAME_NOREPLACE.
                Err(Errno::INVAL | Errno::NOSYS | Errno::NOTSUP) => {
                    rustix::fs::rename(hidden_path, path)
                }
                rename_result => rename_result,
            }
        };
        match rename_result {
            // A process that ignores the directory lock has just created the path, so check again.
            Err(Errno::EXIST) => {}
            rename_result => {
                return rename_result
                    .map_err(|errno| BindError::from_io_error(endpoint, errno.into()));
            }
        }
    }
}

/// Gives the socket at the temporary path `hidden_path` its final path, without removing the name
/// `hidden_path`, which the kubelet may still inspect. Creates a hard link, or swaps the two files
/// if an unused old socket is at the final path.
///
/// Returns false if the link or the swap fails, for example on a filesystem that does not support
/// it.
fn link_to_final_path(hidden_path: &Path, endpoint: &Endpoint) -> Result<bool, BindError> {
    let path = endpoint.path();
    if has_stale_socket(endpoint)? {
        // With the arguments in this order, inotify reports the final path last.
        Ok(rustix::fs::renameat_with(CWD, path, CWD, hidden_path, RenameFlags::EXCHANGE).is_ok())
    } else {
        Ok(fs::hard_link(hidden_path, path).is_ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_unlocked_even_if_a_child_process_still_shares_its_file() {
        let directory = tempfile::tempdir().unwrap();
        let lock = lock_directory(directory.path()).unwrap();
        let _inherited_file = lock.0.try_clone().unwrap();
        drop(lock);
        lock_directory(directory.path()).unwrap();
    }
}
