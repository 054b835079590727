//! The server's side of a connection from a gRPC client.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use rustix::net::RecvFlags;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::UnixStream;
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::transport::server::{Connected, UdsConnectInfo};

use crate::authority::AuthorityEditor;

/// An accepted connection from a gRPC client, which any HTTP/2 server can serve.
///
/// The connection changes one thing in the client's data: if `:authority` is a socket path, it is
/// rewritten to a value that an HTTP/2 server accepts.
#[derive(Debug)]
pub struct Connection {
    stream: UnixStream,
    /// The editor that repairs the `:authority` in the bytes that the client sends.
    authority_editor: AuthorityEditor,
    /// The server's abort signal and this connection's permit under the connection limit, or `None`
    /// if the connection was not accepted by [`serve`](crate::serve()).
    server_link: Option<ServerLink>,
}

/// The abort signal and the connection-limit permit that a gRPC server attaches to each of its
/// connections.
#[derive(Debug)]
struct ServerLink {
    /// The future that completes when the server aborts all its connections.
    aborted: Pin<Box<WaitForCancellationFutureOwned>>,
    /// The permit that counts this connection towards the server's connection limit.
    _permit: OwnedSemaphorePermit,
}

impl Connection {
    pub(crate) fn new(stream: UnixStream) -> Self {
        Self { stream, authority_editor: AuthorityEditor::repair(), server_link: None }
    }

    /// Makes the connection fail once `abort` is cancelled, and holds `permit` until the connection
    /// closes.
    pub(crate) fn attach_to_server(
        &mut self,
        abort: &CancellationToken,
        permit: OwnedSemaphorePermit,
    ) {
        let aborted = Box::pin(abort.clone().cancelled_owned());
        self.server_link = Some(ServerLink { aborted, _permit: permit });
    }

    pub(crate) fn stream(&self) -> &UnixStream {
        &self.stream
    }

    /// Turns a pending read or write into an error if the server has aborted its connections.
    /// Returns any other `result` unchanged.
    fn fail_if_aborted<T>(
        &mut self,
        cx: &mut Context<'_>,
        result: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if result.is_pending()
            && let Some(server_link) = &mut self.server_link
        {
            ready!(server_link.aborted.as_mut().poll(cx));
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        result
    }
}

/// Waits for data on a stream, and copies the data into `buffer` without consuming it. Returns the
/// number of copied bytes.
pub(crate) async fn peek(stream: &UnixStream, buffer: &mut [u8]) -> io::Result<usize> {
    let try_peek = || {
        let (_, len) = rustix::net::recv(stream, &mut *buffer, RecvFlags::PEEK)?;
        Ok(len)
    };
    stream.async_io(Interest::READABLE, try_peek).await
}

impl Connected for Connection {
    type ConnectInfo = UdsConnectInfo;

    fn connect_info(&self) -> UdsConnectInfo {
        self.stream.connect_info()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buf.filled().len();
        let result = Pin::new(&mut self.stream).poll_read(cx, buf);
        self.authority_editor.edit(&mut buf.filled_mut()[start..]);
        self.fail_if_aborted(cx, result)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.fail_if_aborted(cx, result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.fail_if_aborted(cx, result)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
