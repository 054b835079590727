//! Creates the HTTP clients for the API server.
//!
//! A request passes these layers, in this order:
//!
//! - [`concurrency_limit`] and [`rate_limit`] decide when the request starts.
//! - A timeout covers the request together with its retries.
//! - [`recognize_missing_api`] asks discovery whether a 404 means that the cluster lacks the API.
//! - kube's retry layer repeats the request while the server is overloaded.
//! - [`transport`] adds the credentials, selects a connection and checks the response.

mod command_login;
mod concurrency_limit;
mod credentials;
mod error;
mod error_response;
mod kubeconfig;
mod limited_body;
mod priority_mutex;
mod proxy;
mod rate_limit;
mod stream;
mod tls;
mod transport;
mod yaml;

use std::env;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::Request;
use http::header::{HeaderValue, USER_AGENT};
use kube::client::retry::RetryPolicy;
use kube::client::{Body, ConfigExt};
use kube::{Client, Config};
use tower::retry::RetryLayer;
use tower::timeout::Timeout;
use tower::{BoxError, ServiceBuilder, ServiceExt, service_fn};

pub use self::command_login::read_with_login;
use self::concurrency_limit::ConcurrencyLimiter;
use self::credentials::CredentialsProvider;
pub use self::error::ConnectError;
pub(crate) use self::error_response::NoCredentialsSent;
use self::error_response::recognize_missing_api;
pub use self::kubeconfig::find_cluster;
pub(crate) use self::limited_body::is_response_too_large;
pub(crate) use self::priority_mutex::{PriorityGuard, PriorityMutex};
use self::proxy::ApiServerProxy;
pub(crate) use self::rate_limit::{RateLimiter, with_retry_flag};
pub use self::stream::Dialer;
use self::tls::TlsSettings;
use self::transport::{ClientPurpose, HttpTransport, query_parameters};

/// The default `User-Agent` header. The API server records the part before the slash as the field
/// manager of our writes.
const DEFAULT_USER_AGENT: &str = concat!("csi-identity/", env!("CARGO_PKG_VERSION"));

/// How long a read request to the API server waits for the response headers. This is also the idle
/// timeout for the body of any response, except a watch.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a write request to the API server waits for the response headers.
///
/// The API server can queue a write for 15 s, and then work on the write for 34 s. A shorter
/// timeout would cancel each write that has to wait for a slow admission webhook.
const WRITE_TIMEOUT: Duration = Duration::from_secs(50);
/// The default limit of concurrent requests for one client. Each concurrent request has its own
/// connection, which takes memory in both the client and the server.
pub(crate) const FEW_CONCURRENT_REQUESTS: usize = 8;
/// The limit of concurrent API requests for a controller that manages the whole cluster.
pub(crate) const MANY_CONCURRENT_REQUESTS: usize = 16;
/// How many times a request is retried after HTTP 429, 503 or 504.
const MAX_RETRIES: u32 = 5;
/// The backoff before the first retry of a request. The server can request a longer delay.
const FIRST_RETRY_BACKOFF: Duration = Duration::from_millis(100);
const MAX_RETRY_BACKOFF: Duration = Duration::from_secs(5);

/// Creates a client for the API server, of the same kind that the controllers use.
///
/// The client has no rate limit of its own, but slows down if the server requests that. The client
/// uses the proxy and the impersonation of a kubeconfig, and obeys `HTTPS_PROXY` and `NO_PROXY`. A
/// login plugin runs at the first request. A response, or one event of a watch, can have up to
/// 64 MiB. Like kubectl, the client sends no credentials to an `http://` server.
///
/// # Errors
///
/// Fails if the address, the proxy, a certificate or a key is invalid. This function sends no
/// request, so an unreachable server is not an error.
pub fn connect(config: Config) -> kube::Result<Client> {
    ApiServer::new(config, None)?.new_client(FEW_CONCURRENT_REQUESTS, None)
}

/// The address, TLS settings, proxy and credentials of an API server. All clients that are created
/// from one `ApiServer` share the credentials, but no connections.
pub(crate) struct ApiServer {
    /// The API server's address and other client settings, without the tokens and the kubeconfig's
    /// login plugin (`exec`). The field `credentials_provider` handles both.
    config: Config,
    tls: TlsSettings,
    proxy: Option<ApiServerProxy>,
    /// The source of the connections in a test, which replaces TCP and the proxy.
    dialer: Option<Dialer>,
    credentials_provider: CredentialsProvider,
    /// The number of reconnects that were requested so far. When the number increases, all API
    /// server clients replace their HTTP/1 connections.
    reconnect_count: AtomicU64,
    has_responded: AtomicBool,
}

impl ApiServer {
    /// Validates `config` and reads the credential files. Fails if the address, the proxy, a
    /// certificate or a credential file is invalid.
    pub(crate) fn new(
        mut config: Config,
        dialer: Option<Dialer>,
    ) -> Result<Arc<Self>, ConnectError> {
        config.cluster_url = kubeconfig::remove_url_credentials(&config.cluster_url)?;
        if !matches!(config.cluster_url.scheme_str(), Some("http" | "https")) {
            return Err(ConnectError::invalid_address(&config.cluster_url.to_string()));
        }
        if config.cluster_url.scheme_str() == Some("http") {
            credentials::remove_credentials(&mut config.auth_info);
        }
        if config.headers.iter().all(|(name, _)| name != USER_AGENT) {
            config.headers.push((USER_AGENT, HeaderValue::from_static(DEFAULT_USER_AGENT)));
        }
        config.headers.extend(credentials::take_impersonation_headers(&mut config.auth_info)?);
        credentials::replace_provider_with_non_ascii_token(&mut config.auth_info);
        let proxy = ApiServerProxy::choose(&config, |name| env::var(name).ok())?;
        let tls = TlsSettings::new(&config, proxy.is_some())?;
        let credentials_provider =
            CredentialsProvider::new(config.auth_info.clone(), tls.crypto_provider())?;
        // kube still handles passwords and `auth-provider`.
        let user = &mut config.auth_info;
        user.token = None;
        user.token_file = None;
        user.exec = None;
        Ok(Arc::new(Self {
            config,
            tls,
            proxy,
            dialer,
            credentials_provider,
            reconnect_count: AtomicU64::default(),
            has_responded: AtomicBool::default(),
        }))
    }

    /// Runs the login plugin, if the kubeconfig has one, and creates a client.
    pub(crate) async fn log_in(
        self: &Arc<Self>,
        timeout: Duration,
    ) -> Result<Client, ConnectError> {
        self.credentials_provider.log_in(timeout).await?;
        self.new_client(FEW_CONCURRENT_REQUESTS, None)
            .map_err(|error| ConnectError::from_error(&error))
    }

    /// Checks that the credentials can be loaded and that a client can be created. This sends no
    /// request to the API server.
    pub(crate) async fn check_credentials(self: &Arc<Self>) -> kube::Result<()> {
        self.credentials_provider.credentials().await?;
        self.new_client(1, None).map(drop)
    }

    /// Creates a client with its own connections and its own limit of concurrent requests.
    pub(crate) fn new_client(
        self: &Arc<Self>,
        max_concurrent_requests: usize,
        rate_limiter: Option<RateLimiter>,
    ) -> kube::Result<Client> {
        self.build_client(ClientPurpose::Any, max_concurrent_requests, rate_limiter)
    }

    /// Creates a client that sends its watches and all other requests over one shared connection.
    pub(crate) fn new_watch_client(self: &Arc<Self>) -> Client {
        let client = self.build_client(ClientPurpose::Watches, MANY_CONCURRENT_REQUESTS, None);
        client
            .expect("only the settings can cause an error, and `check_credentials` has tried them")
    }

    /// Makes all clients of this API server use new HTTP/1 connections for their later requests.
    pub(crate) fn reconnect(&self) {
        self.reconnect_count.fetch_add(1, Ordering::Relaxed);
    }

    /// Whether any request of this process has ever received a response from the API server, other
    /// than a server error (5xx).
    pub(crate) fn has_responded(&self) -> bool {
        self.has_responded.load(Ordering::Relaxed)
    }

    /// Builds an API server client with a concurrency limit, an optional rate limit, timeouts,
    /// retries and authentication.
    fn build_client(
        self: &Arc<Self>,
        purpose: ClientPurpose,
        max_concurrent_requests: usize,
        rate_limiter: Option<RateLimiter>,
    ) -> kube::Result<Client> {
        let config = &self.config;
        let transport = Arc::new(HttpTransport::new(Arc::clone(self), purpose));
        // A watch has its own backoff, and a connection check must not mistake a busy server for a
        // broken server.
        let max_retries = if purpose == ClientPurpose::Watches { 0 } else { MAX_RETRIES };
        let retry_policy =
            RetryPolicy::new(FIRST_RETRY_BACKOFF, MAX_RETRY_BACKOFF, max_retries, true)
                .map_err(|error| kube::Error::Service(error.into()))?;
        let service = ServiceBuilder::new()
            .layer(config.base_uri_layer())
            .layer(config.extra_headers_layer()?)
            .layer(RetryLayer::new(retry_policy))
            .option_layer(config.auth_layer()?)
            .map_err(BoxError::from)
            .service_fn(move |request| Arc::clone(&transport).send(request));
        let service = service.clone().and_then(|response| {
            recognize_missing_api(response, || Client::new(service, "")).map(Ok::<_, BoxError>)
        });
        let limiter = Arc::new(ConcurrencyLimiter::new(max_concurrent_requests, rate_limiter));
        let service = service_fn(move |request: Request<Body>| {
            let timeout = if request.method().is_safe() { READ_TIMEOUT } else { WRITE_TIMEOUT };
            let is_next_page =
                query_parameters(request.uri()).any(|parameter| parameter.starts_with("continue="));
            let limiter = Arc::clone(&limiter);
            let service = Timeout::new(service.clone(), timeout);
            let response: BoxFuture<'static, _> = Box::pin(service.oneshot(request));
            // A list counts as one request for both limits, as the unpaginated lists of the upstream
            // sidecars do. Otherwise, 10,000 objects would take 20 s at 5 requests per second.
            async move { if is_next_page { response.await } else { limiter.run(response).await } }
        });
        Ok(Client::new(service, &config.default_namespace))
    }
}
