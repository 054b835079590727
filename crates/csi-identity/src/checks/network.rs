//! The TCP, HTTP and HTTPS actions of checks.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;

use futures_util::future::select_ok;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1;
use hyper::http::uri::Authority;
use hyper::{Request, Response, StatusCode, Uri, header};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use super::CheckResult;
use super::blocking_call::{BlockingCallLock, run_blocking_call};
#[cfg(feature = "https")]
use super::tls::TlsSettings;

/// The maximum number of bytes that an HTTP check reads from a response body.
const MAX_BODY_LEN: usize = 64 << 10;

/// The GET request of an HTTP or HTTPS check, and the response that the check expects.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct HttpCheck {
    pub(super) url: Uri,
    /// The host and the optional port of `url`.
    pub(super) address: Authority,
    /// The expected HTTP status code, or `None` to accept any code from 200 to 399.
    pub(super) expected_status: Option<u16>,
    /// The text that the response body must contain, or `None` to ignore the body.
    pub(super) expected_text: Option<String>,
    /// The TLS settings for an `https://` URL, or `None` for an `http://` URL.
    #[cfg(feature = "https")]
    pub(super) tls: Option<TlsSettings>,
}

impl HttpCheck {
    /// Connects to the server, sends the GET request, and checks the response.
    pub(super) async fn get(&self, lock: &BlockingCallLock) -> CheckResult {
        let address = &self.address;
        #[cfg(feature = "https")]
        if let Some(tls) = &self.tls {
            let settings = tls.clone();
            let guard = Arc::clone(lock).lock_owned().await;
            let connector = run_blocking_call(guard, move || settings.build_connector()).await;
            let connector = connector.map_err(|error| error.to_string())?;
            let stream = connect(address, 443, lock).await?;
            let stream = tls.handshake(connector, address.host(), stream).await;
            let stream = stream.map_err(|error| format!("TLS with {address} failed: {error}"))?;
            return Box::pin(self.get_over_stream(stream)).await;
        }
        let stream = connect(address, 80, lock).await?;
        self.get_over_stream(stream).await
    }

    /// Sends the GET request over an open TCP or TLS connection, and checks the response.
    async fn get_over_stream(&self, stream: impl AsyncRead + AsyncWrite + Unpin) -> CheckResult {
        let Self { url, address, .. } = self;
        let query = url.query().map(|query| format!("?{query}")).unwrap_or_default();
        let request = Request::get(format!("{}{query}", url.path()))
            .header(header::HOST, address.as_str())
            .header(header::CONNECTION, "close")
            .body(Empty::<Bytes>::new())
            .map_err(|error| error.to_string())?;
        let to_reason = |error: hyper::Error| format!("no answer from {address}: {error}");

        let (mut sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(to_reason)?;
        let mut exchange = std::pin::pin!(async {
            let response = sender.send_request(request).await.map_err(to_reason)?;
            self.check_response(response).await
        });
        tokio::select! {
            result = &mut exchange => result,
            // The connection may close before the response has been read from its buffer.
            _ = connection => exchange.await,
        }
    }

    /// Checks that a response has the expected status code and contains the expected text.
    async fn check_response(&self, response: Response<Incoming>) -> CheckResult {
        let address = &self.address;
        let status = response.status();
        if !self.accepts_status(status) {
            return Err(format!("{address} returned {status}"));
        }
        let Some(expected) = &self.expected_text else { return Ok(()) };
        let mut body = Limited::new(response.into_body(), MAX_BODY_LEN);
        let mut received = Vec::new();
        // Reading stops at the expected text, because some servers end a response without closing
        // TLS properly.
        while !String::from_utf8_lossy(&received).contains(expected) {
            let Some(frame) = body.frame().await else {
                return Err(format!("the response from {address} does not contain {expected:?}"));
            };
            let frame = frame.map_err(|error| format!("{address}: {error}"))?;
            received.extend(frame.into_data().unwrap_or_default());
        }
        Ok(())
    }

    fn accepts_status(&self, status: StatusCode) -> bool {
        match self.expected_status {
            Some(expected) => status.as_u16() == expected,
            // The kubelet accepts the same codes. Unlike the kubelet, the check follows no
            // redirect, because the login page of an array says no more than the redirect to that
            // page.
            None => status.is_success() || status.is_redirection(),
        }
    }
}

/// Resolves the host name in `address`, and opens a TCP connection to the host.
pub(super) async fn connect(
    address: &Authority,
    default_port: u16,
    lock: &BlockingCallLock,
) -> Result<TcpStream, String> {
    let host = address.host().trim_matches(['[', ']']).to_owned();
    let port = address.port_u16().unwrap_or(default_port);
    let resolve = move || (host.as_str(), port).to_socket_addrs().map(Vec::from_iter);
    let guard = Arc::clone(lock).lock_owned().await;
    let result = match run_blocking_call(guard, resolve).await {
        Ok(socket_addresses) => connect_to_any(socket_addresses).await,
        Err(error) => Err(error),
    };
    result.map_err(|error| format!("cannot connect to {address}: {error}"))
}

/// Connects to all addresses concurrently, and returns the first connection that succeeds. Trying
/// the addresses in order would not work, because an address that drops packets would use up the
/// whole timeout.
async fn connect_to_any(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    if addresses.is_empty() {
        return Err(io::Error::other("the name has no address"));
    }
    let attempts = addresses.into_iter().map(|address| Box::pin(TcpStream::connect(address)));
    let (stream, _other_attempts) = select_ok(attempts).await?;
    Ok(stream)
}
