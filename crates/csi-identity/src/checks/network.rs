//! The TCP, HTTP and HTTPS actions of checks.

use std::io;
use std::net::ToSocketAddrs;
use std::sync::Arc;

use futures_util::future::select_ok;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper::http::uri::Authority;
use hyper::{Request, Uri, header};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use super::blocking_call::{BlockingCallLock, run_blocking_call};
#[cfg(feature = "https")]
use super::tls::TlsSettings;

/// The GET request of an HTTP or HTTPS check, and the response that the check expects.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct HttpCheck {
    pub(super) url: Uri,
    /// The host and the optional port of `url`.
    pub(super) address: Authority,
    pub(super) status: Option<u16>,
    pub(super) body: Option<String>,
    /// The TLS settings for an `https://` URL, or `None` for an `http://` URL.
    #[cfg(feature = "https")]
    pub(super) tls: Option<TlsSettings>,
}

impl HttpCheck {
    pub(super) async fn get(&self, turns: &BlockingCallLock) -> Result<(), String> {
        let address = &self.address;
        #[cfg(feature = "https")]
        if let Some(tls) = &self.tls {
            let settings = tls.clone();
            let connector = run_blocking_call(Arc::clone(turns).lock_owned().await, move || {
                settings.build_connector()
            });
            let connector = connector.await.map_err(|error| error.to_string())?;
            let stream = connect(address, 443, turns).await?;
            let stream = tls.handshake(connector, address.host(), stream).await;
            let stream = stream.map_err(|error| format!("TLS with {address} failed: {error}"))?;
            return Box::pin(self.get_over_stream(stream)).await;
        }
        self.get_over_stream(connect(address, 80, turns).await?).await
    }

    async fn get_over_stream(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin,
    ) -> Result<(), String> {
        let Self { url, address, status, body, .. } = self;
        let query = url.query().map(|query| format!("?{query}")).unwrap_or_default();
        let request = Request::get(format!("{}{query}", url.path()))
            .header(header::HOST, address.as_str())
            .header(header::CONNECTION, "close")
            .body(Empty::<Bytes>::new())
            .map_err(|error| error.to_string())?;
        let failed = |error: hyper::Error| format!("no answer from {address}: {error}");

        let (mut sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(failed)?;
        let mut answer = std::pin::pin!(async {
            let answer = sender.send_request(request).await.map_err(failed)?;
            let found = answer.status();
            // The kubelet accepts the same statuses. Unlike the kubelet, we follow no redirect: the
            // login page of an array says no more than the redirect to it.
            let is_good = found.is_success() || found.is_redirection();
            if !status.map_or(is_good, |expected| expected == found.as_u16()) {
                return Err(format!("{address} returned {found}"));
            }
            let Some(expected) = body else { return Ok(()) };
            let mut response = Limited::new(answer.into_body(), 64 << 10);
            let mut found = Vec::new();
            // Stops at the text: some servers end a response without closing TLS properly.
            while !String::from_utf8_lossy(&found).contains(expected) {
                let frame = response.frame().await;
                let frame = frame.ok_or_else(|| {
                    format!("the response from {address} does not contain {expected:?}")
                })?;
                let frame = frame.map_err(|error| format!("{address}: {error}"))?;
                found.extend(frame.into_data().unwrap_or_default());
            }
            Ok(())
        });
        tokio::select! {
            result = &mut answer => result,
            // It may end before the answer has been read.
            _ = connection => answer.await,
        }
    }
}

/// Resolves the host name in `address`, and opens a TCP connection to the host.
pub(super) async fn connect(
    address: &Authority,
    default_port: u16,
    turns: &BlockingCallLock,
) -> Result<TcpStream, String> {
    let host = address.host().trim_matches(['[', ']']).to_owned();
    let port = address.port_u16().unwrap_or(default_port);
    let look_up = move || (host.as_str(), port).to_socket_addrs().map(Vec::from_iter);
    let connected = match run_blocking_call(Arc::clone(turns).lock_owned().await, look_up).await {
        Ok(addresses) if addresses.is_empty() => Err(io::Error::other("the name has no address")),
        // All at once: an address that drops packets would use up the whole timeout.
        Ok(addresses) => {
            let attempts = addresses.into_iter().map(|to| Box::pin(TcpStream::connect(to)));
            select_ok(attempts).await.map(|(stream, _)| stream)
        }
        Err(error) => Err(error),
    };
    connected.map_err(|error| format!("cannot connect to {address}: {error}"))
}
