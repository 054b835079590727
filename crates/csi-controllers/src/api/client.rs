//! The connection to the API server.

use std::time::Duration;

use hyper_util::client::legacy;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use kube::client::ConfigExt;
use kube::client::retry::RetryPolicy;
use kube::{Client, Config};
use tower::limit::ConcurrencyLimitLayer;
use tower::retry::RetryLayer;
use tower::timeout::TimeoutLayer;
use tower::{BoxError, ServiceBuilder};

/// Until the answer begins. A watch may then stay open.
const TIME_LIMIT: Duration = Duration::from_secs(30);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A watch is silent for minutes, also if the server has lost its power.
const KEEPALIVE: Duration = Duration::from_secs(10);
/// Each request at the same time has its own connection, which takes memory on both sides.
const MAX_REQUESTS: usize = 8;
/// After 429, 503 and 504. If the server says how long to wait, this is only the least.
const RETRIES: u32 = 5;
const RETRY_AFTER: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(5)];

/// Prepares the connection to an API server that the controllers use.
///
/// It asks as often as there is work, and less often if the server wants it.
pub fn connect(config: Config) -> kube::Result<Client> {
    let mut connector = HttpConnector::new();
    connector.enforce_http(false);
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
    connector.set_keepalive(Some(KEEPALIVE));
    connector.set_keepalive_interval(Some(KEEPALIVE));
    connector.set_keepalive_retries(Some(2));
    let connector = config.rustls_https_connector_with_connector(connector)?;
    let http = legacy::Client::builder(TokioExecutor::new())
        .pool_timer(TokioTimer::new())
        .pool_idle_timeout(TIME_LIMIT)
        .build(connector);
    let [first, longest] = RETRY_AFTER;
    let retries = RetryPolicy::new(first, longest, RETRIES, true)
        .map_err(|it| kube::Error::Service(it.into()))?;
    let service = ServiceBuilder::new()
        .layer(ConcurrencyLimitLayer::new(MAX_REQUESTS))
        .layer(TimeoutLayer::new(TIME_LIMIT))
        .layer(config.base_uri_layer())
        .layer(RetryLayer::new(retries))
        .option_layer(config.auth_layer()?)
        .map_err(BoxError::from)
        .service(http);
    Ok(Client::new(service, config.default_namespace))
}
