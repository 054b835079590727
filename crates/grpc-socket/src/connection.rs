//! A connection that a client has made.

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

/// A connection of a gRPC client, for any HTTP/2 server.
///
/// The connection changes one thing in the client's data: if `:authority` is a socket path, it is
/// rewritten to a value that an HTTP/2 server accepts.
#[derive(Debug)]
pub struct Connection {
    stream: UnixStream,
    requests: AuthorityEditor,
    limits: Option<(Pin<Box<WaitForCancellationFutureOwned>>, OwnedSemaphorePermit)>,
}

impl Connection {
    pub(crate) fn new(stream: UnixStream) -> Self {
        Self { stream, requests: AuthorityEditor::repair(), limits: None }
    }

    /// Makes the connection fail once `cut` is cancelled. The permit is held until it is closed.
    pub(crate) fn attach_to_server(
        &mut self,
        cut: &CancellationToken,
        permit: OwnedSemaphorePermit,
    ) {
        let cut = Box::pin(cut.clone().cancelled_owned());
        self.limits = Some((cut, permit));
    }

    pub(crate) fn stream(&self) -> &UnixStream {
        &self.stream
    }

    /// Lets the server wait for the client only until the connection is cut.
    fn fail_if_aborted<T>(
        &mut self,
        cx: &mut Context<'_>,
        result: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        match &mut self.limits {
            Some((cut, _)) if result.is_pending() => {
                ready!(cut.as_mut().poll(cx));
                Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()))
            }
            _ => result,
        }
    }
}

/// Waits for the next bytes of a stream without taking them.
pub(crate) async fn peek(stream: &UnixStream, buffer: &mut [u8]) -> io::Result<usize> {
    let peek = || Ok(rustix::net::recv(stream, &mut *buffer, RecvFlags::PEEK)?.1);
    stream.async_io(Interest::READABLE, peek).await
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
        self.requests.edit(&mut buf.filled_mut()[start..]);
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
