//! Serves gRPC on a [`Listener`], with limits for clients and a graceful shutdown.
//!
//! A new connection must pass the limits on users and connections, and must then send its first
//! bytes in time. Only then does the HTTP/2 server get the connection.
//!
//! At shutdown, the listener is dropped first, which removes the socket. Running calls then get a
//! grace period, and the remaining connections are aborted.

use std::fmt::Display;
use std::future::pending;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{interval, sleep, timeout};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::Server;

use crate::connection::peek;
use crate::{Connection, Endpoint, Listener};

/// How often the server checks that its socket file has not been deleted or replaced.
const SOCKET_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The delay after a failed `accept`. The failure normally means that the process has too many open
/// files.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The maximum number of concurrent calls on one connection.
const MAX_CONCURRENT_STREAMS: u32 = 128;

/// The maximum size of the headers of one call, in bytes.
const MAX_HEADER_LIST_SIZE: u32 = 16 * 1024;

/// The settings of [`serve`]: the limits for clients, the shutdown, and the reaction to a deleted
/// socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServeOptions {
    /// The limits on the connections and users of clients.
    pub limits: Limits,
    /// How long running calls may take to finish at shutdown, 10 s by default. After that, they are
    /// aborted.
    pub grace: Duration,
    /// Whether the server recreates its socket if the file is deleted, true by default. Otherwise
    /// [`serve`] returns [`ServeError::SocketDeleted`].
    pub restore_socket: bool,
}

impl Default for ServeOptions {
    fn default() -> Self {
        Self { limits: Limits::default(), grace: Duration::from_secs(10), restore_socket: true }
    }
}

/// Limits for clients. The server closes the connection of a client that exceeds a limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum number of open connections, 1024 by default. Further connections are closed at
    /// once.
    pub max_connections: usize,
    /// How long a new client may take to send its first bytes, 10 s by default.
    pub preface_timeout: Duration,
    /// The IDs of the users that may connect. By default, only the mode of the socket file
    /// restricts the users.
    pub allow_uids: Option<Vec<u32>>,
}

impl Default for Limits {
    fn default() -> Self {
        Self { max_connections: 1024, preface_timeout: Duration::from_secs(10), allow_uids: None }
    }
}

/// Error returned by [`serve`].
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The socket file was deleted or replaced while [`ServeOptions::restore_socket`] was off.
    #[error("socket {} was deleted", .0.path().display())]
    SocketDeleted(Endpoint),
    /// The HTTP/2 server failed.
    #[error("gRPC server failed: {0}")]
    Server(tonic::transport::Error),
}

/// Serves gRPC services until `shutdown` completes.
///
/// At shutdown, the socket is removed, and running calls get [`ServeOptions::grace`] to finish. If
/// the future is dropped, the calls are aborted at once.
///
/// Services find the process and the user of a client in tonic's
/// [`UdsConnectInfo`](tonic::transport::server::UdsConnectInfo), an extension of each request.
///
/// # Errors
///
/// Returns [`ServeError::Server`] if the HTTP/2 server fails. Returns [`ServeError::SocketDeleted`]
/// if the socket is deleted while [`ServeOptions::restore_socket`] is off.
pub async fn serve(
    listener: Listener,
    routes: Routes,
    options: ServeOptions,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), ServeError> {
    serve_non_generic(listener, routes, options, pin!(shutdown)).await
}

/// Implements [`serve`]. This function is not generic, so that the HTTP/2 server is compiled once
/// instead of in every crate that calls `serve`.
async fn serve_non_generic(
    listener: Listener,
    routes: Routes,
    options: ServeOptions,
    shutdown: Pin<&mut (dyn Future<Output = ()> + Send)>,
) -> Result<(), ServeError> {
    let endpoint = listener.endpoint().clone();
    // Each connection runs in its own task. The guard aborts these connections when this function
    // returns or its future is dropped.
    let abort_connections = CancellationToken::new();
    let _guard = abort_connections.clone().drop_guard();

    let (connection_sender, incoming) = mpsc::channel(1);
    let incoming = ReceiverStream::new(incoming).map(Ok::<_, !>);
    // The server starts its graceful shutdown when `incoming` ends, so it needs no shutdown signal.
    let server = Server::builder()
        .max_concurrent_streams(MAX_CONCURRENT_STREAMS)
        .http2_max_header_list_size(MAX_HEADER_LIST_SIZE)
        .add_routes(routes)
        .serve_with_incoming_shutdown(incoming, pending());
    let mut server = pin!(server);

    tokio::select! {
        () = shutdown => {}
        () = accept_connections(listener, &options, &abort_connections, connection_sender) => {
            return Err(ServeError::SocketDeleted(endpoint));
        }
        result = &mut server => return result.map_err(ServeError::Server),
    }
    match timeout(options.grace, server).await {
        Ok(result) => result.map_err(ServeError::Server),
        Err(_) => {
            tracing::warn!(%endpoint, "aborted calls still running after the grace period");
            Ok(())
        }
    }
}

/// Accepts connections and passes them to the HTTP/2 server, and recreates the socket if it is
/// deleted. Returns only if the socket is deleted while [`ServeOptions::restore_socket`] is off.
async fn accept_connections(
    mut listener: Listener,
    options: &ServeOptions,
    abort_connections: &CancellationToken,
    connection_sender: mpsc::Sender<Connection>,
) {
    let limits = &options.limits;
    let permits = Arc::new(Semaphore::new(limits.max_connections.min(Semaphore::MAX_PERMITS)));
    // These tasks hold the connections whose clients have not sent anything yet.
    let mut awaiting_first_byte = JoinSet::new();
    let mut socket_check = interval(SOCKET_CHECK_INTERVAL);
    let mut warnings = RateLimitedWarnings::default();
    loop {
        tokio::select! {
            connection = listener.accept() => match connection {
                Ok(mut connection) => match admit_connection(&connection, limits, &permits) {
                    Ok(permit) => {
                        connection.attach_to_server(abort_connections, permit);
                        awaiting_first_byte.spawn(wait_for_first_byte(connection, limits.preface_timeout));
                    }
                    Err(reason) => warnings.log(&listener, "connection refused", &reason),
                },
                Err(error) => {
                    warnings.log(&listener, "accept failed, retrying", &error);
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
            Some(connection) = awaiting_first_byte.join_next() => {
                if let Ok(Some(connection)) = connection {
                    // Sending fails only if the server has ended, which the caller handles.
                    let _ = connection_sender.send(connection).await;
                }
            }
            _ = socket_check.tick() => {
                if listener.is_at_its_path() {
                    continue;
                }
                if !options.restore_socket {
                    return;
                }
                match listener.restore() {
                    Ok(()) => {
                        tracing::warn!(endpoint = %listener.endpoint(), "restored deleted socket");
                    }
                    Err(error) => warnings.log(&listener, "cannot restore socket", &error),
                }
            }
        }
    }
}

/// Checks that the client of a new connection is a user in `Limits::allow_uids`, and that the
/// connection limit is not reached. Returns the permit that counts the connection towards that
/// limit.
fn admit_connection(
    connection: &Connection,
    limits: &Limits,
    permits: &Arc<Semaphore>,
) -> io::Result<OwnedSemaphorePermit> {
    if let Some(uids) = &limits.allow_uids {
        let uid = connection.stream().peer_cred()?.uid();
        if !uids.contains(&uid) {
            return Err(io::Error::other(format!("user {uid} is not allowed")));
        }
    }
    let permit = Arc::clone(permits).try_acquire_owned();
    permit.map_err(|_| {
        io::Error::other(format!("limit of {} connections reached", limits.max_connections))
    })
}

/// Waits until the client has sent data, and returns the connection. Returns `None` if the client
/// disconnects or sends nothing within `max_wait`.
async fn wait_for_first_byte(connection: Connection, max_wait: Duration) -> Option<Connection> {
    let mut first_byte = [0];
    let result = timeout(max_wait, peek(connection.stream(), &mut first_byte)).await;
    match result {
        Ok(Ok(len)) if len > 0 => Some(connection),
        _ => None,
    }
}

/// A logger that writes at most one warning per minute, so that clients cannot fill the log.
#[derive(Default)]
struct RateLimitedWarnings {
    last_logged_at: Option<Instant>,
}

impl RateLimitedWarnings {
    fn log(&mut self, listener: &Listener, message: &str, reason: &dyn Display) {
        if self.last_logged_at.is_none_or(|last| last.elapsed() >= Duration::from_secs(60)) {
            tracing::warn!(endpoint = %listener.endpoint(), %reason, "{message}");
            self.last_logged_at = Some(Instant::now());
        }
    }
}
