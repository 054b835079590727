//! Binds Unix sockets and accepts connections.
//!
//! A socket is bound under a hidden name, gets its mode and group, listens, and is then renamed. A
//! client that finds the socket can therefore always connect. That matters to a kubelet, which
//! dials a new socket at once and backs off if it is refused.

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

/// Name of a socket that is not ready. Only created or removed while the directory is locked.
const HIDDEN_NAME: &str = ".bind~";

/// How long to wait for the lock, which is normally held for less than a millisecond.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// Connections that wait to be accepted.
const BACKLOG: i32 = 1024;

/// Who may connect to a socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BindOptions {
    /// Permission bits of the socket file, whatever the umask. Connecting needs write permission.
    /// 0600 by default.
    pub mode: u32,
    /// Group of the socket file. By default the kernel chooses.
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
        /// Path of the socket.
        path: PathBuf,
        /// The process, such as `process 123`.
        user: String,
    },
    /// The path exists and is not a socket. The file is not changed.
    #[error("{} exists and is not a socket", path.display())]
    NotASocket {
        /// Path of the endpoint.
        path: PathBuf,
    },
    /// The system refused, for example because of a missing directory or permission.
    #[error("cannot create socket {}: {reason}", path.display())]
    Failed {
        /// Path of the socket.
        path: PathBuf,
        /// What is wrong.
        reason: String,
    },
}

impl BindError {
    fn from_io_error(endpoint: &Endpoint, error: io::Error) -> Self {
        let reason = explain_path_error(endpoint.directory(), &error);
        Self::Failed { path: endpoint.path().to_owned(), reason }
    }
}

/// A Unix socket that accepts gRPC connections. It is also a stream of them, as tonic expects it.
///
/// Its file is removed when it is dropped, unless another process has replaced it.
#[derive(Debug)]
pub struct Listener {
    endpoint: Endpoint,
    options: BindOptions,
    socket: UnixListener,
    /// Device and inode of the socket file. No other file can get the same while the socket is open.
    file: (u64, u64),
    /// The file that [`Self::bind_watched`] left under the hidden name.
    hidden_file: Option<(u64, u64)>,
    is_hidden_removed: AtomicBool,
}

impl Listener {
    /// Binds a socket and starts to listen.
    ///
    /// Replaces a socket that no process listens on any more, and nothing else. Blocks for up to a
    /// second if another process works in the same directory.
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

    /// Like [`bind`](Self::bind), for a directory that a kubelet watches.
    ///
    /// A kubelet logs an error if a new file, even a hidden one, is deleted before the kubelet has
    /// inspected it. So the socket also keeps its temporary hidden name until the first client
    /// connects. The kubelet handles new files in order, and has seen the hidden name by then.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`bind`](Self::bind).
    pub fn bind_watched(endpoint: &Endpoint, options: &BindOptions) -> Result<Self, BindError> {
        Self::bind_with(endpoint, options, true)
    }

    fn bind_with(
        endpoint: &Endpoint,
        options: &BindOptions,
        keep_hidden: bool,
    ) -> Result<Self, BindError> {
        let failed = |error| BindError::from_io_error(endpoint, error);
        let _lock = lock_directory(endpoint.directory()).map_err(failed)?;
        // Leave the directory alone if this cannot work.
        has_stale_socket(endpoint)?;
        let hidden = endpoint.directory().join(HIDDEN_NAME);
        let bind = || {
            let (socket, file) = create_listening_socket(&hidden, options).map_err(failed)?;
            if !(keep_hidden && link_to_final_path(&hidden, endpoint)?) {
                move_to_final_path(&hidden, endpoint)?;
            }
            Ok(Self {
                endpoint: endpoint.clone(),
                options: options.clone(),
                socket,
                file,
                hidden_file: file_id(&hidden),
                is_hidden_removed: AtomicBool::new(false),
            })
        };
        bind().inspect_err(|_| drop(fs::remove_file(&hidden)))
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

    /// Whether clients still find this socket at its path.
    pub(crate) fn is_at_its_path(&self) -> bool {
        file_id(self.endpoint.path()) == Some(self.file)
    }

    /// Binds the socket again after its file was deleted.
    pub(crate) fn restore(&mut self) -> Result<(), BindError> {
        *self = Self::bind_with(&self.endpoint, &self.options, self.hidden_file.is_some())?;
        Ok(())
    }

    fn remove_hidden_name(&self) {
        if self.hidden_file.is_none() || self.is_hidden_removed.swap(true, Ordering::Relaxed) {
            return;
        }
        let hidden = self.endpoint.directory().join(HIDDEN_NAME);
        // If this fails, the next socket in the directory removes it.
        if let Ok(_lock) = lock_directory(self.endpoint.directory())
            && file_id(&hidden) == self.hidden_file
        {
            let _ = fs::remove_file(hidden);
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
        // If another process keeps the lock, remove the file all the same.
        let _lock = lock_directory(self.endpoint.directory());
        if self.is_at_its_path()
            && let Err(error) = fs::remove_file(self.endpoint.path())
        {
            tracing::warn!(endpoint = %self.endpoint, %error, "cannot remove socket");
        }
    }
}

/// Locks a directory until the returned file is closed.
fn lock_directory(directory: &Path) -> io::Result<File> {
    let file = File::open(directory)?;
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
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

/// Whether a socket that no process listens on is at the path. Anything else there is an error.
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
        // Its backlog is full, or it is not a stream socket.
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

/// The process that listens on a socket. It is 0 or `None` if it cannot be seen from here.
fn listening_process_id(path: &Path) -> Result<Option<i32>, Errno> {
    let socket = socket::new()?;
    rustix::net::connect(&socket, &SocketAddrUnix::new(path)?)?;
    let peer = UnixStream::from_std(socket.into()).and_then(|stream| stream.peer_cred());
    Ok(peer.ok().and_then(|peer| peer.pid()))
}

/// Binds a socket and opens it to the clients in `options`. Returns the device and inode of its
/// file, too.
fn create_listening_socket(
    path: &Path,
    options: &BindOptions,
) -> io::Result<(UnixListener, (u64, u64))> {
    // A process that was killed may have left one.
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
        let failed = |error| io::Error::other(format!("cannot set group {group}: {error}"));
        chown(file.path(), None, Some(group)).map_err(failed)?;
    }
    if metadata.mode() & 0o7777 != options.mode {
        fs::set_permissions(file.path(), fs::Permissions::from_mode(options.mode))?;
    }
    rustix::net::listen(&socket, BACKLOG)?;
    Ok((UnixListener::from_std(socket.into())?, (metadata.dev(), metadata.ino())))
}

/// Moves a socket to its final path.
fn move_to_final_path(hidden: &Path, endpoint: &Endpoint) -> Result<(), BindError> {
    let path = endpoint.path();
    loop {
        let renamed = if has_stale_socket(endpoint)? {
            rustix::fs::rename(hidden, path)
        } else {
            match rustix::fs::renameat_with(CWD, hidden, CWD, path, RenameFlags::NOREPLACE) {
                // Some file systems cannot do that.
                Err(Errno::INVAL | Errno::NOSYS | Errno::NOTSUP) => {
                    rustix::fs::rename(hidden, path)
                }
                renamed => renamed,
            }
        };
        match renamed {
            // A process that does not use the lock was faster. Look again.
            Err(Errno::EXIST) => {}
            renamed => {
                return renamed.map_err(|errno| BindError::from_io_error(endpoint, errno.into()));
            }
        }
    }
}

/// Gives a socket its final path, and leaves a file under the hidden name at all times. Returns
/// whether that worked: some file systems cannot do it.
fn link_to_final_path(hidden: &Path, endpoint: &Endpoint) -> Result<bool, BindError> {
    let path = endpoint.path();
    Ok(if has_stale_socket(endpoint)? {
        // In this order, watchers see the final path last.
        rustix::fs::renameat_with(CWD, path, CWD, hidden, RenameFlags::EXCHANGE).is_ok()
    } else {
        fs::hard_link(hidden, path).is_ok()
    })
}

/// Device and inode.
fn file_id(path: &Path) -> Option<(u64, u64)> {
    fs::symlink_metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()))
}
