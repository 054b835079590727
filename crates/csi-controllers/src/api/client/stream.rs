//! Defines the connections on which the API client speaks TLS and HTTP.

use std::sync::Arc;

use hyper::rt::{Read, Write};
use hyper_rustls::MaybeHttpsStream;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::TokioIo;
use tokio::io::DuplexStream;
use tokio::net::TcpStream;

/// A function that opens a connection in memory to a test's API server.
pub type Dialer = Arc<dyn Fn() -> DuplexStream + Send + Sync>;

/// A connection to the API server, either direct, through a proxy or in memory.
pub(super) trait Stream: Read + Write + Send + Unpin + 'static {
    /// Returns what hyper knows about the connection, such as its addresses.
    fn metadata(&self) -> Connected;
}

/// Erases the type of a connection, so that all kinds of connections share one HTTP client.
pub(super) fn boxed(stream: impl Stream) -> Box<dyn Stream> {
    Box::new(stream)
}

impl Stream for TokioIo<TcpStream> {
    fn metadata(&self) -> Connected {
        self.connected()
    }
}

impl Stream for MaybeHttpsStream<TokioIo<TcpStream>> {
    fn metadata(&self) -> Connected {
        self.connected()
    }
}

impl Stream for TokioIo<DuplexStream> {
    fn metadata(&self) -> Connected {
        Connected::new()
    }
}

impl Connection for Box<dyn Stream> {
    fn connected(&self) -> Connected {
        self.metadata()
    }
}
