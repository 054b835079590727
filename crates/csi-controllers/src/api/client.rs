//! The connection to the API server.

mod concurrency_limit;
mod credentials;
mod error;
mod error_response;
mod kubeconfig;
mod limited_body;
mod proxy;
mod rate_limit;
mod tls;
mod transport;

use std::env;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::Request;
use http::header::{HeaderValue, USER_AGENT};
use kube::client::retry::RetryPolicy;
use kube::client::{Body, ConfigExt};
use kube::{Client, Config};
use tower::retry::RetryLayer;
use tower::timeout::Timeout;
use tower::{BoxError, ServiceBuilder, ServiceExt, service_fn};

use self::concurrency_limit::ConcurrencyLimiter;
use self::credentials::CredentialsProvider;
pub use self::error::ConnectError;
pub use self::kubeconfig::find_cluster;
pub(crate) use self::limited_body::is_response_too_large;
use self::proxy::ApiServerProxy;
pub(crate) use self::rate_limit::{RateLimiter, with_retry_flag};
use self::tls::TlsSettings;
use self::transport::{ClientPurpose, HttpTransport};

/// Its first part is the field manager of what we write.
const DEFAULT_USER_AGENT: &str = concat!("csi-identity/", env!("CARGO_PKG_VERSION"));

/// Until the response begins, and between its parts unless it is a watch.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// The API server can queue a write for 15 s, and then allows it 34 s. With a shorter limit, we would
/// cancel each write that has to wait for a slow admission webhook.
const WRITE_TIMEOUT: Duration = Duration::from_secs(50);
/// Each call at the same time has its own connection, which takes memory on both sides.
pub(crate) const FEW_CONCURRENT_REQUESTS: usize = 8;
/// For a controller that works for the whole cluster.
pub(crate) const MANY_CONCURRENT_REQUESTS: usize = 16;
/// After 429, 503 and 504. If the server says how long to wait, this is only the least.
const MAX_RETRIES: u32 = 5;
const RETRY_AFTER: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(5)];

/// Creates a client for the API server, of the same kind that the controllers use.
///
/// The client has no rate limit of its own, and slows down if the server asks for that. It obeys the
/// proxy and the impersonation of a kubeconfig, and `HTTPS_PROXY` and `NO_PROXY`. A login plugin runs
/// at the first request. A response, or one event of a watch, can have up to 64 MiB.
///
/// # Errors
///
/// Fails if the address, the proxy, a certificate or a key is invalid. It sends no request.
pub fn connect(config: Config) -> kube::Result<Client> {
    ApiServer::new(config)?.new_client(FEW_CONCURRENT_REQUESTS, None)
}

/// Like [`connect`], but runs the login plugin now, if there is one, and kills it after `limit`.
///
/// # Errors
///
/// Fails like [`connect`], and if the credentials cannot be read or the login plugin fails.
pub async fn log_in(config: Config, limit: Duration) -> Result<Client, ConnectError> {
    let server = ApiServer::new(config)?;
    server.credentials_provider.credentials(Some(limit)).await?;
    server
        .new_client(FEW_CONCURRENT_REQUESTS, None)
        .map_err(|error| ConnectError::from_error(&error))
}

/// An API server and how to reach it. Its clients share one login, but no connections.
pub(crate) struct ApiServer {
    /// Without the credentials that `login` has.
    config: Config,
    tls: TlsSettings,
    proxy: Option<ApiServerProxy>,
    credentials_provider: CredentialsProvider,
    /// Counts up when all calls should use new connections.
    reconnect_count: AtomicU64,
    has_responded: AtomicBool,
}

impl ApiServer {
    /// Refuses what can never work.
    pub(crate) fn new(mut config: Config) -> Result<Arc<Self>, ConnectError> {
        config.cluster_url = kubeconfig::remove_url_credentials(&config.cluster_url)?;
        if !matches!(config.cluster_url.scheme_str(), Some("http" | "https")) {
            return Err(ConnectError::invalid_address(&config.cluster_url.to_string()));
        }
        if config.headers.iter().all(|(name, _)| name != USER_AGENT) {
            config.headers.push((USER_AGENT, HeaderValue::from_static(DEFAULT_USER_AGENT)));
        }
        let proxy = ApiServerProxy::choose(&config, |name| env::var(name).ok())?;
        let tls = TlsSettings::new(&config)?;
        let credentials_provider =
            CredentialsProvider::new(config.auth_info.clone(), tls.crypto_provider())?;
        // Passwords and `auth-provider` are left to kube.
        let user = &mut config.auth_info;
        (user.token, user.token_file, user.exec) = (None, None, None);
        let (reconnect_count, has_responded) = Default::default();
        Ok(Arc::new(Self {
            config,
            tls,
            proxy,
            credentials_provider,
            reconnect_count,
            has_responded,
        }))
    }

    /// Finds out whether there are credentials, without a request.
    pub(crate) async fn check_credentials(self: &Arc<Self>) -> kube::Result<()> {
        self.credentials_provider.credentials(None).await?;
        self.new_client(1, None).map(drop)
    }

    pub(crate) fn new_client(
        self: &Arc<Self>,
        at_once: usize,
        throttle: Option<RateLimiter>,
    ) -> kube::Result<Client> {
        self.build_client(ClientPurpose::Any, at_once, throttle)
    }

    /// A client whose other requests also use the connection of its watches.
    pub(crate) fn new_watch_client(self: &Arc<Self>) -> Client {
        let client = self.build_client(ClientPurpose::Watches, MANY_CONCURRENT_REQUESTS, None);
        client
            .expect("only the settings can cause an error, and `check_credentials` has tried them")
    }

    /// Makes the later calls of all clients use new connections.
    pub(crate) fn reconnect(&self) {
        self.reconnect_count.fetch_add(1, Ordering::Relaxed);
    }

    /// Whether an API server has ever served or refused a request of this process.
    pub(crate) fn has_responded(&self) -> bool {
        self.has_responded.load(Ordering::Relaxed)
    }

    fn build_client(
        self: &Arc<Self>,
        purpose: ClientPurpose,
        at_once: usize,
        throttle: Option<RateLimiter>,
    ) -> kube::Result<Client> {
        let (config, transport) =
            (&self.config, Arc::new(HttpTransport::new(Arc::clone(self), purpose)));
        let [first, longest] = RETRY_AFTER;
        // A watch has its own backoff, and a check must not take a busy server for a sick one.
        let retries = if purpose == ClientPurpose::Watches { 0 } else { MAX_RETRIES };
        let retries = RetryPolicy::new(first, longest, retries, true)
            .map_err(|it| kube::Error::Service(it.into()))?;
        let service = ServiceBuilder::new()
            .layer(config.base_uri_layer())
            .layer(config.extra_headers_layer()?)
            .layer(RetryLayer::new(retries))
            .option_layer(config.auth_layer()?)
            .map_err(BoxError::from)
            .service_fn(move |request| Arc::clone(&transport).send(request));
        let slots = Arc::new(ConcurrencyLimiter::new(at_once, throttle));
        let service = service_fn(move |request: Request<Body>| {
            let limit = if request.method().is_safe() { READ_TIMEOUT } else { WRITE_TIMEOUT };
            let (slots, service) = (Arc::clone(&slots), Timeout::new(service.clone(), limit));
            let response: BoxFuture<'static, _> = Box::pin(service.oneshot(request));
            async move { slots.run(response).await }
        });
        Ok(Client::new(service, &config.default_namespace))
    }
}
