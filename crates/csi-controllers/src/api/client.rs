//! The connection to the API server.

mod throttle;

use std::sync::Arc;
use std::time::Duration;

use http::header::{HeaderValue, USER_AGENT};
use hyper_util::client::legacy;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::{SocksV5, Tunnel};
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use kube::api::{PostParams, Request};
use kube::client::ConfigExt;
use kube::client::retry::RetryPolicy;
use kube::{Api, Client, Config, Resource};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::{Instant, sleep};
use tower::limit::ConcurrencyLimitLayer;
use tower::retry::RetryLayer;
use tower::timeout::TimeoutLayer;
use tower::util::BoxCloneSyncService;
use tower::{BoxError, ServiceBuilder, ServiceExt};

pub(crate) use self::throttle::Throttle;

/// Its first part is the field manager of what we write.
const AGENT: &str = concat!("csi-identity/", env!("CARGO_PKG_VERSION"));

/// Until the answer begins. A watch may then stay open.
const TIME_LIMIT: Duration = Duration::from_secs(30);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A watch is silent for minutes, also if the server has lost its power.
const KEEPALIVE: Duration = Duration::from_secs(10);
/// Each request at the same time has its own connection, which takes memory on both sides.
pub(crate) const FEW_REQUESTS: usize = 8;
/// For a process that works for the whole cluster.
pub(crate) const MANY_REQUESTS: usize = 16;
/// After 429, 503 and 504. If the server says how long to wait, this is only the least.
const RETRIES: u32 = 5;
const RETRY_AFTER: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(5)];

/// Prepares the connection to an API server that the controllers use.
///
/// It asks as often as there is work, and less often if the server wants it. It obeys the proxy and
/// the impersonation of a kubeconfig.
pub fn connect(config: Config) -> kube::Result<Client> {
    connect_limited(config, FEW_REQUESTS, None)
}

pub(crate) fn connect_limited(
    mut config: Config,
    at_once: usize,
    throttle: Option<Throttle>,
) -> kube::Result<Client> {
    if config.headers.iter().all(|(name, _)| name != USER_AGENT) {
        config.headers.push((USER_AGENT, HeaderValue::from_static(AGENT)));
    }
    let mut connector = HttpConnector::new();
    connector.enforce_http(false);
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
    connector.set_keepalive(Some(KEEPALIVE));
    connector.set_keepalive_interval(Some(KEEPALIVE));
    connector.set_keepalive_retries(Some(2));
    // kube's own builder knows proxies too, but has no TCP keepalive.
    let connector = match &config.proxy_url {
        None => {
            BoxCloneSyncService::new(connector.map_response(Into::into).map_err(BoxError::from))
        }
        Some(url) => {
            let unknown =
                || kube::Error::ProxyProtocolUnsupported { proxy_url: url.clone().into() };
            let proxy = Matcher::builder().all(url.to_string()).build();
            let proxy = proxy.intercept(&config.cluster_url).ok_or_else(unknown)?;
            match proxy.uri().scheme_str() {
                Some("http" | "https") => {
                    let connector = config.rustls_https_connector_with_connector(connector)?;
                    let mut tunnel = Tunnel::new(proxy.uri().clone(), connector);
                    if let Some(login) = proxy.basic_auth() {
                        tunnel = tunnel.with_auth(login.clone());
                    }
                    BoxCloneSyncService::new(tunnel.map_err(BoxError::from))
                }
                Some("socks5" | "socks5h") => {
                    let mut socks = SocksV5::new(proxy.uri().clone(), connector);
                    if let Some((user, password)) = proxy.raw_auth() {
                        socks = socks.with_auth(user.to_owned(), password.to_owned());
                    }
                    BoxCloneSyncService::new(socks.map_response(Into::into).map_err(BoxError::from))
                }
                _ => return Err(unknown()),
            }
        }
    };
    let connector = config.rustls_https_connector_with_connector(connector)?;
    let http = legacy::Client::builder(TokioExecutor::new())
        .pool_timer(TokioTimer::new())
        .pool_idle_timeout(TIME_LIMIT)
        .build(connector);
    let [first, longest] = RETRY_AFTER;
    let retries = RetryPolicy::new(first, longest, RETRIES, true)
        .map_err(|it| kube::Error::Service(it.into()))?;
    let throttle = Arc::new(throttle.map(Mutex::new));
    let wait = move |request| {
        let time = Option::as_ref(&throttle).map(|it| it.lock().take(Instant::now()));
        async move {
            if let Some(time) = time.filter(|it| !it.is_zero()) {
                sleep(time).await;
            }
            Ok::<_, BoxError>(request)
        }
    };
    let service = ServiceBuilder::new()
        .layer(ConcurrencyLimitLayer::new(at_once))
        .filter_async(wait)
        .layer(TimeoutLayer::new(TIME_LIMIT))
        .layer(config.base_uri_layer())
        .layer(config.extra_headers_layer()?)
        .layer(RetryLayer::new(retries))
        .option_layer(config.auth_layer()?)
        .map_err(BoxError::from)
        .service(http);
    Ok(Client::new(service, config.default_namespace))
}

/// Creates an object, without the work of parsing the answer.
pub(crate) async fn create<K: Resource + Clone + Serialize>(
    objects: &Api<K>,
    object: &K,
) -> kube::Result<()> {
    let body = serde_json::to_vec(object).map_err(kube::Error::SerdeError)?;
    let request = Request::new(objects.resource_url()).create(&PostParams::default(), body);
    let client = objects.clone().into_client();
    client.request_text(request.map_err(kube::Error::BuildRequest)?).await.map(drop)
}
