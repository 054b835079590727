//! Sends requests to the API server, and detects a dead connection within 40 seconds.
//!
//! TCP keepalive is not enough, because a load balancer acknowledges keepalives for a server that
//! is gone. Ordinary requests use HTTP/1 and have timeouts. Watches can be idle for minutes, so
//! they share one HTTP/2 connection with pings. If the server lacks HTTP/2, each watch request has
//! a short timeout instead.
//!
//! A load balancer keeps a connection on one server, even if that server is unhealthy. Ordinary
//! requests therefore get new connections after a server error or a long wait, and a watch without
//! HTTP/2 always gets a new connection.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::header::{AUTHORIZATION, CONNECTION, CONTENT_LENGTH, HeaderValue};
use http::uri::Scheme;
use http::{Request, Response, StatusCode, Uri, Version};
use hyper_rustls::MaybeHttpsStream;
use hyper_util::client::legacy;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::{SocksV5, Tunnel};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use kube::client::Body;
use parking_lot::Mutex;
use rustls::sign::CertifiedKey;
use tokio::time::Instant;
use tower::timeout::Timeout;
use tower::util::BoxCloneSyncService;
use tower::{BoxError, ServiceExt, service_fn};

use super::error::ConnectError;
use super::error_response::{ErrorResponse, NoCredentialsSent};
use super::limited_body::{IdleTimeout, LimitedBody};
use super::proxy::ApiServerProxy;
use super::stream::{Stream, boxed};
use super::{ApiServer, READ_TIMEOUT};
use crate::api::missing_api::{GroupResource, is_snapshot_api_path};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const TCP_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// How long an HTTP/2 connection can be idle before the client sends a ping.
const PING_INTERVAL: Duration = Duration::from_secs(25);
const PING_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a watch over HTTP/2 can receive no data before the client ends the watch.
///
/// A healthy API server sends a bookmark event every minute. HTTP/2 pings cannot replace this
/// timeout, because a proxy responds to pings even after it has lost the API server.
const HTTP2_WATCH_IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// The query parameter that makes the API server end a watch request after 35 s. It is used with
/// HTTP/1, which has no pings. There, only a response that ends on time shows that an idle
/// connection still works. The server sends a bookmark event shortly before the end.
const HTTP1_WATCH_TIMEOUT_PARAMETER: &str = "timeoutSeconds=35";
/// How long a watch over HTTP/1 can receive no data before the client stops waiting for the API
/// server.
const HTTP1_WATCH_IDLE_TIMEOUT: Duration = Duration::from_secs(40);
/// The shortest time for which a client keeps its HTTP/1 connections before it replaces them after
/// a server error. Without this limit, a failing admission webhook would cause constant reconnects.
const MIN_POOL_LIFETIME: Duration = Duration::from_secs(2);
/// How long an API request must have waited for its response before cancelling the request makes
/// all clients open new connections. A wait of this length suggests that the server hangs.
const RECONNECT_AFTER_WAIT: Duration = Duration::from_secs(3);
/// The HTTP/2 stream window, which is how many unread bytes of one watch can be buffered in memory.
/// hyper's default is 2 MB.
const HTTP2_WINDOW_BYTES: u32 = 64 * 1024;

type BoxedConnector<S = Box<dyn Stream>> = BoxCloneSyncService<Uri, S, BoxError>;
type ConnectionPool = legacy::Client<BoxedConnector<MaybeHttpsStream<Box<dyn Stream>>>, Body>;

/// The kind of requests that an API server client is created for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ClientPurpose {
    /// The API server client is for all kinds of requests. Its watches share one HTTP/2 connection,
    /// and its other requests use HTTP/1.
    Any,
    /// The API server client is for watches. It also sends its other requests over the HTTP/2
    /// connection of the watches, so that these requests can test that connection.
    Watches,
}

/// The lowest layer of an API server client, which owns the connections and sends the requests.
pub(super) struct HttpTransport {
    server: Arc<ApiServer>,
    purpose: ClientPurpose,
    /// The connection pools, or `None` before the first request.
    pools: Mutex<Option<ConnectionPools>>,
    /// Whether the server is known to lack HTTP/2.
    lacks_http2: AtomicBool,
}

/// The HTTP/1 and HTTP/2 connections that use one client certificate.
struct ConnectionPools {
    certificate: Option<Arc<CertifiedKey>>,
    http1: ConnectionPool,
    http2: ConnectionPool,
    http1_created_at: Instant,
    /// The value that the reconnect counter of [`ApiServer`] had when the HTTP/1 connection pool
    /// was created. The pool has to be replaced if the counter has increased, or if this is `None`.
    http1_reconnect_count: Option<u64>,
}

/// A guard that exists while a request waits for its response. If the request is cancelled after a
/// long wait, for example by a timeout, the guard makes all API server clients open new
/// connections.
struct ReconnectGuard<'a> {
    server: &'a ApiServer,
    /// The time when the request was sent, or `None` after the request has finished.
    waiting_since: Option<Instant>,
}

impl Drop for ReconnectGuard<'_> {
    fn drop(&mut self) {
        if self.waiting_since.is_some_and(|since| since.elapsed() > RECONNECT_AFTER_WAIT) {
            self.server.reconnect();
        }
    }
}

impl HttpTransport {
    pub(super) fn new(server: Arc<ApiServer>, purpose: ClientPurpose) -> Self {
        let is_plain_http = server.config.cluster_url.scheme() == Some(&Scheme::HTTP);
        Self { server, purpose, pools: Mutex::default(), lacks_http2: is_plain_http.into() }
    }

    /// Adds the credentials to a request, sends the request, and limits the size and idle time of
    /// the response body.
    pub(super) async fn send(
        self: Arc<Self>,
        mut request: Request<Body>,
    ) -> Result<Response<LimitedBody>, ConnectError> {
        let credentials = self.server.credentials_provider.credentials().await?;
        if let Some(token) = &credentials.token {
            request.headers_mut().entry(AUTHORIZATION).or_insert_with(|| token.clone());
        }
        let is_watch = query_parameters(request.uri()).any(|parameter| parameter == "watch=true");
        let wants_http2 = is_watch || self.purpose == ClientPurpose::Watches;
        let uses_http2 = wants_http2 && !self.lacks_http2.load(Ordering::Relaxed);
        if is_watch && !uses_http2 {
            request.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            if let Some(uri) = with_short_watch_timeout(request.uri()) {
                *request.uri_mut() = uri;
            }
        }
        let uri = request.uri().clone();
        let mut reconnect_guard =
            ReconnectGuard { server: &self.server, waiting_since: Some(Instant::now()) };
        let response =
            self.select_pool(&credentials.certificate, uses_http2).request(request).await;
        reconnect_guard.waiting_since = None;
        let response = response.map_err(|error| ConnectError::from_error(&error))?;
        if response.status() == StatusCode::UNAUTHORIZED {
            credentials.mark_rejected();
        }
        let idle_timeout = if !is_watch {
            IdleTimeout::Fails(READ_TIMEOUT)
        } else if !uses_http2 {
            IdleTimeout::Fails(HTTP1_WATCH_IDLE_TIMEOUT)
        } else if response.version() == Version::HTTP_2 {
            IdleTimeout::Ends(HTTP2_WATCH_IDLE_TIMEOUT)
        } else {
            self.lacks_http2.store(true, Ordering::Relaxed);
            IdleTimeout::Ends(HTTP1_WATCH_IDLE_TIMEOUT)
        };
        let mut response = response.map(|body| LimitedBody::new(body, idle_timeout, is_watch));
        if !response.status().is_success() {
            self.replace_misleading_error(&uri, &mut response).await?;
        }
        if !response.status().is_server_error() {
            self.server.has_responded.store(true, Ordering::Relaxed);
        } else if response.extensions().get::<GroupResource>().is_none() {
            // A missing API is no reason to reconnect. At a broken gateway, discovery fails next.
            self.reconnect_after_error(&uri);
        }
        Ok(response)
    }

    /// Replaces the HTTP/1 connections of all clients after a server error. An error of a snapshot
    /// API concerns only this client, because these APIs can fail on a healthy server.
    fn reconnect_after_error(&self, uri: &Uri) {
        if !is_snapshot_api_path(uri.path()) {
            self.server.reconnect();
        } else if let Some(pools) = &mut *self.pools.lock() {
            pools.http1_reconnect_count = None;
        }
    }

    /// Replaces an HTTP error response that is not a Status from the API server. For example, a
    /// proxy's 404 becomes 502, so that it does not look like a deleted object. See
    /// [`ErrorResponse`].
    async fn replace_misleading_error(
        &self,
        uri: &Uri,
        response: &mut Response<LimitedBody>,
    ) -> Result<(), ConnectError> {
        // An informational response is not an error. For example, a user of `connect` can request an
        // upgrade to a WebSocket.
        if response.status().is_informational() {
            return Ok(());
        }
        let prefix = self.server.config.cluster_url.path().trim_end_matches('/');
        let path = uri.path().strip_prefix(prefix).unwrap_or(uri.path());
        let mut body = response.body_mut().read_to_end().await?;
        let is_plain_http = self.server.config.cluster_url.scheme() == Some(&Scheme::HTTP);
        let error = if is_plain_http && response.status() == StatusCode::UNAUTHORIZED {
            response.extensions_mut().insert(NoCredentialsSent);
            NoCredentialsSent.to_response()
        } else {
            ErrorResponse::classify(response.status(), path, &body)
        };
        let replacement = match error {
            ErrorResponse::FromApiServer => None,
            ErrorResponse::Replaced(code, text) => Some((code, text)),
            ErrorResponse::MaybeMissingApi(resource, text) => {
                response.extensions_mut().insert(resource);
                Some((StatusCode::BAD_GATEWAY, text))
            }
        };
        if let Some((code, text)) = replacement {
            *response.status_mut() = code;
            body = text.into_bytes();
            response.headers_mut().remove(CONTENT_LENGTH);
        }
        response.body_mut().set_buffered(body);
        Ok(())
    }

    /// Returns the connection pool for a request. Replaces the pools first if the client
    /// certificate has changed or a reconnect was requested.
    fn select_pool(
        &self,
        certificate: &Option<Arc<CertifiedKey>>,
        uses_http2: bool,
    ) -> ConnectionPool {
        let mut pools = self.pools.lock();
        // The server checks the certificate of a connection at each request, so a new certificate
        // needs new connections.
        let chain = certificate.as_ref().map(|certificate| &certificate.cert);
        pools.take_if(|pools| pools.certificate.as_ref().map(|old| &old.cert) != chain);
        let new_pools = || ConnectionPools::new(&self.server, certificate.clone());
        let pools = pools.get_or_insert_with(new_pools);
        if uses_http2 {
            return pools.http2.clone();
        }
        let needs_reconnect = pools.http1_reconnect_count
            != Some(self.server.reconnect_count.load(Ordering::Relaxed));
        if needs_reconnect && pools.http1_created_at.elapsed() > MIN_POOL_LIFETIME {
            let ConnectionPools { http1, http1_created_at, http1_reconnect_count, .. } =
                new_pools();
            pools.http1 = http1;
            pools.http1_created_at = http1_created_at;
            pools.http1_reconnect_count = http1_reconnect_count;
        }
        pools.http1.clone()
    }
}

impl ConnectionPools {
    /// Creates empty connection pools whose connections use the server's proxy and the given client
    /// certificate.
    fn new(server: &ApiServer, certificate: Option<Arc<CertifiedKey>>) -> Self {
        let tls = server.tls.with_client_certificate(certificate.clone());
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        tcp.set_keepalive(Some(TCP_KEEPALIVE_INTERVAL));
        tcp.set_keepalive_interval(Some(TCP_KEEPALIVE_INTERVAL));
        tcp.set_keepalive_retries(Some(2));
        let connector: BoxedConnector = match (server.dialer.clone(), &server.proxy) {
            (Some(dial), _) => BoxCloneSyncService::new(service_fn(move |_| {
                ready(Ok(boxed(TokioIo::new(dial()))))
            })),
            (None, None) => {
                BoxCloneSyncService::new(tcp.map_response(boxed).map_err(BoxError::from))
            }
            (None, Some(ApiServerProxy::Http(proxy))) => {
                let mut tunnel = Tunnel::new(proxy.uri().clone(), tls.wrap_connector(tcp, &[]));
                if let Some(login) = proxy.basic_auth() {
                    tunnel = tunnel.with_auth(login.clone());
                }
                let uri = proxy.uri().clone();
                BoxCloneSyncService::new(
                    tunnel
                        .map_response(boxed)
                        .map_err(move |error| proxy_error(&uri, error.into())),
                )
            }
            (None, Some(ApiServerProxy::Socks(proxy))) => {
                let mut socks = SocksV5::new(proxy.uri().clone(), tcp);
                if let Some((user, password)) = proxy.raw_auth() {
                    socks = socks.with_auth(user.to_owned(), password.to_owned());
                }
                let socks = socks.map_response(boxed);
                let uri = proxy.uri().clone();
                BoxCloneSyncService::new(
                    socks.map_err(move |error| proxy_error(&uri, error.into())),
                )
            }
        };
        // The handshake needs its own timeout, because it continues in the background if its
        // request gets another connection first.
        let connector_with_protocols = |protocols| {
            BoxCloneSyncService::new(Timeout::new(
                tls.wrap_connector(connector.clone(), protocols),
                READ_TIMEOUT,
            ))
        };
        let mut builder = legacy::Client::builder(TokioExecutor::new());
        builder.timer(TokioTimer::new()).pool_timer(TokioTimer::new());
        let http1 = builder.pool_idle_timeout(READ_TIMEOUT).build(connector_with_protocols(&[]));
        let http2 = builder
            // The pool considers a connection idle even while watches run on that connection.
            .pool_idle_timeout(None)
            .http2_keep_alive_interval(PING_INTERVAL)
            .http2_keep_alive_timeout(PING_TIMEOUT)
            .http2_keep_alive_while_idle(true)
            .http2_initial_stream_window_size(HTTP2_WINDOW_BYTES)
            .build(connector_with_protocols(&["h2", "http/1.1"]));
        Self {
            certificate,
            http1,
            http2,
            http1_created_at: Instant::now(),
            http1_reconnect_count: Some(server.reconnect_count.load(Ordering::Relaxed)),
        }
    }
}

/// Adds the address of the proxy to a connection error.
fn proxy_error(proxy: &Uri, error: BoxError) -> BoxError {
    ConnectError(format!("proxy {proxy}: {}", ConnectError::from_error(&*error))).into()
}

pub(super) fn query_parameters(uri: &Uri) -> impl Iterator<Item = &str> {
    uri.query().unwrap_or_default().split('&')
}

/// Returns the URI of a watch request with its `timeoutSeconds` reduced to at most 35, or `None` if
/// the new URI is invalid. The server then ends the watch before the client's
/// [`HTTP1_WATCH_IDLE_TIMEOUT`] expires.
fn with_short_watch_timeout(uri: &Uri) -> Option<Uri> {
    let is_long_timeout = |parameter: &str| {
        let seconds = parameter.strip_prefix("timeoutSeconds=");
        seconds.is_some_and(|seconds| !matches!(seconds.parse(), Ok(1..=35_u32)))
    };
    let mut query: Vec<_> = query_parameters(uri).collect();
    for parameter in &mut query {
        if is_long_timeout(parameter) {
            *parameter = HTTP1_WATCH_TIMEOUT_PARAMETER;
        }
    }
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(format!("{}?{}", uri.path(), query.join("&")).parse().ok()?);
    Uri::from_parts(parts).ok()
}
