//! Connects gRPC clients to Unix sockets.
//!
//! A [`Channel`] has at most one open HTTP/2 connection, which all its clones share. A call opens a
//! new connection if there is no open connection. A request is sent a second time only if the first
//! connection closed before the request was sent.
//!
//! A call waits for its connection without a limit of its own. A busy server is as slow to accept a
//! connection as to respond, so the caller's timeout has to cover both.

use std::error::Error;
use std::fs;
use std::io;
use std::mem;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use http::uri::{self, Scheme, Uri};
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper::rt::Executor;
use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tokio::sync::{Mutex, watch};
use tokio::time::{sleep, timeout};
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tower::Service;

use crate::authority::{placeholder, replace_placeholder};
use crate::connection::peek;
use crate::path_error::explain_path_error;
use crate::response::{repair_error_message, require_grpc};
use crate::{Authority, Endpoint};

/// The maximum size of the headers of a response, in bytes, which is the default of grpc-go. The
/// message of a gRPC error is a header, and can be a whole error page of a storage array.
const MAX_HEADER_LIST_SIZE: u32 = 16 << 20;

/// The time between two attempts to connect to a server whose queue of new connections is full.
const FULL_QUEUE_RETRY_DELAY: Duration = Duration::from_millis(20);

/// The settings with which a [`Channel`] connects to a socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectOptions {
    /// How long [`Channel::connect`] waits for the server to respond, 1 s by default. A call that
    /// needs a new connection waits until the caller drops the call.
    pub timeout: Duration,
    /// The form of the HTTP/2 `:authority` header that the client sends.
    pub authority: Authority,
}

impl Default for ConnectOptions {
    fn default() -> Self {
        Self { timeout: Duration::from_secs(1), authority: Authority::default() }
    }
}

/// Error returned when a client cannot connect to a gRPC server.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ConnectError {
    /// The socket does not exist.
    #[error("no socket at {}: {reason}", path.display())]
    NotFound {
        /// The path of the socket.
        path: PathBuf,
        /// An explanation that names the missing path element, or says that the file is no socket.
        reason: String,
    },
    /// The socket exists, but no process listens on the socket.
    #[error("no process listens on {}", path.display())]
    Refused {
        /// The path of the socket.
        path: PathBuf,
    },
    /// This process has no permission to connect to the socket.
    #[error("no permission to connect to {}: {reason}", path.display())]
    Denied {
        /// The path of the socket.
        path: PathBuf,
        /// An explanation that names the directory or socket that denies access.
        reason: String,
    },
    /// A process accepted the connection, but did not respond as a gRPC server.
    #[error("no gRPC server on {}: {reason}", path.display())]
    NotGrpc {
        /// The path of the socket.
        path: PathBuf,
        /// A description of the process's response, such as `it closed the connection`.
        reason: String,
    },
    /// The connection failed for a reason that no other variant describes.
    #[error("cannot connect to {}: {reason}", path.display())]
    Failed {
        /// The path of the socket.
        path: PathBuf,
        /// The error from the operating system.
        reason: String,
    },
}

impl ConnectError {
    /// Returns the connection error that caused a gRPC status, or `None` if the status has another
    /// cause.
    pub fn of(status: &Status) -> Option<Self> {
        status.source()?.downcast_ref::<Self>().cloned()
    }

    /// Converts an error of the `connect` system call into the matching variant, with an
    /// explanation.
    fn from_io_error(endpoint: &Endpoint, error: &io::Error) -> Self {
        let path = endpoint.path().to_owned();
        let reason = explain_path_error(&path, error);
        match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => {
                Self::NotFound { path, reason }
            }
            io::ErrorKind::ConnectionRefused if is_socket(&path) => Self::Refused { path },
            io::ErrorKind::ConnectionRefused => {
                Self::NotFound { path, reason: "the file is not a socket".to_owned() }
            }
            io::ErrorKind::PermissionDenied => Self::Denied { path, reason },
            _ => Self::Failed { path, reason },
        }
    }
}

/// A client connection for the clients that tonic generates.
///
/// The channel connects at the first call, and again after the server has restarted. While no
/// server listens, calls fail immediately with UNAVAILABLE, and [`ConnectError::of`] returns the
/// reason. Calls have no timeout. Clones share the connection.
///
/// If a proxy responds without a gRPC status, the call fails with the code that gRPC assigns to the
/// HTTP status, such as UNAVAILABLE for 502. An error keeps its code even if its message is not
/// UTF-8.
#[derive(Clone, Debug)]
pub struct Channel(Arc<ChannelState>);

/// The state that all clones of a [`Channel`] share.
#[derive(Debug)]
struct ChannelState {
    endpoint: Endpoint,
    options: ConnectOptions,
    /// The `:authority` that hyper writes into requests: `localhost`, or a placeholder that is
    /// replaced by the socket's path on the way to the server.
    authority: uri::Authority,
    /// The latest connection to the server, which may have closed. It is `None` before the first
    /// connection.
    connection: Mutex<Option<Http2Connection>>,
    /// Whether a call may open a new connection, which is false for a [pinned](Channel::pinned)
    /// channel.
    may_connect: bool,
}

/// An HTTP/2 connection to a gRPC server.
#[derive(Clone, Debug)]
struct Http2Connection {
    /// The handle that sends requests on this connection.
    request_sender: SendRequest<Body>,
    /// The token that is cancelled when the connection closes.
    closed: CancellationToken,
}

impl Channel {
    /// Creates a channel without connecting.
    pub fn new(endpoint: Endpoint, options: &ConnectOptions) -> Self {
        let localhost = uri::Authority::from_static("localhost");
        let authority = match options.authority {
            Authority::Localhost => localhost,
            // Parsing cannot fail, because the placeholder consists only of letters.
            other => placeholder(&other.text(&endpoint)).parse().unwrap_or(localhost),
        };
        Self(Arc::new(ChannelState {
            endpoint,
            options: options.clone(),
            authority,
            connection: Mutex::default(),
            may_connect: true,
        }))
    }

    /// Returns a channel that shares this channel's current connection, and never opens another.
    /// All its calls therefore reach the same server process. Once that connection has closed, or
    /// if this channel has not connected yet, they fail with UNAVAILABLE.
    pub async fn pinned(&self) -> Self {
        Self(Arc::new(ChannelState {
            endpoint: self.0.endpoint.clone(),
            options: self.0.options.clone(),
            authority: self.0.authority.clone(),
            connection: Mutex::new(self.0.connection.lock().await.clone()),
            may_connect: false,
        }))
    }

    /// Returns the server's endpoint.
    pub fn endpoint(&self) -> &Endpoint {
        &self.0.endpoint
    }

    /// Connects to the server now, unless the channel already has an open connection.
    ///
    /// # Errors
    ///
    /// Returns a [`ConnectError`] that says why the server cannot be reached, or that the server
    /// has not responded within [`ConnectOptions::timeout`].
    pub async fn connect(&self) -> Result<(), ConnectError> {
        let max_wait = self.0.options.timeout;
        match timeout(max_wait, self.0.get_or_connect()).await {
            Ok(result) => result.map(drop),
            Err(_elapsed) => Err(self.0.not_grpc(format!("no answer within {max_wait:?}"))),
        }
    }

    /// Waits until the current connection closes. Returns immediately if the channel has never
    /// connected.
    pub async fn closed(&self) {
        let connection = self.0.connection.lock().await.clone();
        if let Some(connection) = connection {
            connection.closed.cancelled().await;
        }
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = Status;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Status>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let state = Arc::clone(&self.0);
        Box::pin(
            async move { require_grpc(repair_error_message(state.send(request).await?)).await },
        )
    }
}

impl ChannelState {
    /// Sends a request to the server, and connects first if necessary.
    async fn send(&self, mut request: Request<Body>) -> Result<Response<Incoming>, Status> {
        let mut uri = mem::take(request.uri_mut()).into_parts();
        uri.scheme = Some(Scheme::HTTP);
        uri.authority = Some(self.authority.clone());
        // The URI is valid, because a gRPC request always has a path.
        *request.uri_mut() = Uri::from_parts(uri).unwrap_or_default();

        let mut connection = self.get_or_connect().await.map_err(unreachable_status)?;
        let mut error = match connection.request_sender.try_send_request(request).await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        // If the server was stopping, hyper may return the request unsent. That request is safe to
        // send again on a new connection.
        let Some(request) = error.take_message() else {
            return Err(connection_lost_status(error.into_error()));
        };
        let mut connection = self.get_or_connect().await.map_err(unreachable_status)?;
        connection.request_sender.send_request(request).await.map_err(connection_lost_status)
    }

    /// Returns the open connection to the server, or opens a new connection.
    async fn get_or_connect(&self) -> Result<Http2Connection, ConnectError> {
        let mut current = self.connection.lock().await;
        if let Some(connection) = &*current
            && !connection.request_sender.is_closed()
        {
            return Ok(connection.clone());
        }
        if !self.may_connect {
            let path = self.endpoint.path().to_owned();
            return Err(ConnectError::Failed { path, reason: "the connection was lost".into() });
        }
        let connection = self.open_connection().await?;
        *current = Some(connection.clone());
        Ok(connection)
    }

    /// Connects to the socket, and starts an HTTP/2 connection. With the default authority, also
    /// checks that the server responds in HTTP/2.
    async fn open_connection(&self) -> Result<Http2Connection, ConnectError> {
        let authority = self.options.authority;
        let to_connect_error =
            |error: io::Error| ConnectError::from_io_error(&self.endpoint, &error);
        let stream = connect_to_socket(&self.endpoint).await.map_err(to_connect_error)?;
        let socket = stream.as_fd().try_clone_to_owned().map_err(to_connect_error)?;
        let stream = match authority {
            Authority::Localhost => Either::Left(stream),
            _ => Either::Right(replace_placeholder(stream, authority.text(&self.endpoint))),
        };
        // The handshake sends only the client's preface, to which every gRPC server responds. The
        // executor holds back hyper's tasks, so that hyper does not consume that response yet.
        let (start_sender, may_start) = watch::channel(false);
        let (request_sender, connection_task) = Builder::new(DelayedExecutor(may_start))
            .max_header_list_size(MAX_HEADER_LIST_SIZE)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(|error| self.not_grpc(error.to_string()))?;
        // With another authority, the relay task reads from the socket and would consume the
        // response.
        if authority == Authority::Localhost {
            check_http2_response(socket).await.map_err(|reason| self.not_grpc(reason))?;
        }
        start_sender.send_replace(true);
        let closed = CancellationToken::new();
        let guard = closed.clone().drop_guard();
        tokio::spawn(async move {
            let _guard = guard;
            if let Err(error) = connection_task.await {
                tracing::debug!(%error, "connection lost");
            }
        });
        Ok(Http2Connection { request_sender, closed })
    }

    fn not_grpc(&self, reason: String) -> ConnectError {
        ConnectError::NotGrpc { path: self.endpoint.path().to_owned(), reason }
    }
}

/// Connects to a Unix socket, and waits while the server's queue of new connections is full.
async fn connect_to_socket(endpoint: &Endpoint) -> io::Result<UnixStream> {
    loop {
        match endpoint.connect().await {
            // Linux offers no event for free space in the queue.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                sleep(FULL_QUEUE_RETRY_DELAY).await;
            }
            result => return result,
        }
    }
}

/// An executor for hyper that starts the background tasks of an HTTP/2 client only when the watch
/// channel has the value `true`. If the sender is dropped before that, the tasks never run.
#[derive(Clone)]
struct DelayedExecutor(watch::Receiver<bool>);

impl<F> Executor<F> for DelayedExecutor
where
    F: Future + Send + 'static,
    F::Output: Send,
{
    fn execute(&self, task: F) {
        let mut may_start = self.0.clone();
        tokio::spawn(async move {
            if may_start.wait_for(|may_start| *may_start).await.is_ok() {
                task.await;
            }
        });
    }
}

/// Checks that the first bytes from a server look like HTTP/2, without consuming these bytes. The
/// error describes what the server did instead.
async fn check_http2_response(socket: OwnedFd) -> Result<(), String> {
    let socket = UnixStream::from_std(socket.into()).map_err(|error| error.to_string())?;
    let mut first_bytes = [0; 32];
    match peek(&socket, &mut first_bytes).await {
        Ok(0) | Err(_) => Err("it closed the connection".to_owned()),
        // The first HTTP/2 frame is short, so its length starts with a zero byte. Text never starts
        // with a zero byte.
        Ok(_) if first_bytes[0] == 0 => Ok(()),
        Ok(len) => {
            let first_bytes = String::from_utf8_lossy(&first_bytes[..len]);
            Err(format!("it answered {:?}", first_bytes.lines().next().unwrap_or_default()))
        }
    }
}

fn is_socket(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket())
}

/// Returns the UNAVAILABLE status for a call that was not sent because the client could not
/// connect.
fn unreachable_status(error: ConnectError) -> Status {
    let mut status = Status::unavailable(error.to_string());
    status.set_source(Arc::new(error));
    status
}

/// Returns the status for a call that was sent, but got no response because the server reset the
/// call or the connection broke.
fn connection_lost_status(error: hyper::Error) -> Status {
    let h2_error = error.source().and_then(|source| source.downcast_ref::<h2::Error>());
    if let Some(h2_error) = h2_error
        && h2_error.is_reset()
        && let Some(reason) = h2_error.reason()
    {
        // The server has reset only this call, and the connection still works.
        return Status::from_error(Box::new(h2::Error::from(reason)));
    }
    let mut cause: &dyn Error = &error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    let mut status = Status::unavailable(format!("connection lost: {cause}"));
    status.set_source(Arc::new(error));
    status
}
