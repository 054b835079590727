//! Health and metrics over HTTP.
//!
//! | path | 200 | otherwise |
//! |---|---|---|
//! | `/healthz` | the plugin is ready | 500, as livenessprobe |
//! | `/livez` | the plugin answers, whatever it says; unless it says that a restart helps | 503 |
//! | `/readyz` | the plugin is ready | 503 |
//! | `/healthz/leader-election` | always: a replica without a Lease waits, and needs no restart | |
//! | `/registrationz` | the kubelet has registered the plugin | 404 without a socket, else 503 |
//! | `/metrics` | always | |

use std::convert::Infallible;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{ACCEPT, CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::Code;

use crate::prober::Prober;
use crate::service::RESTART_HELPS;
use crate::{AgentOptions, CallError, Metrics, State, Status};

const MAX_CONNECTIONS: usize = 256;

/// How long a client may take to send a request, also after its last one.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// Also ends connections whose client does not read.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(600);

/// Answers requests about one plugin.
#[derive(Debug)]
pub(crate) struct Health {
    prober: Arc<Prober>,
    registration: Option<watch::Receiver<Status>>,
    metrics_path: String,
    healthz_of_registration: bool,
    /// Why only a restart of the plugin's container helps.
    restart_needed: OnceLock<String>,
}

impl Health {
    pub(crate) fn new(
        prober: Arc<Prober>,
        options: &AgentOptions,
        registration: Option<watch::Receiver<Status>>,
    ) -> Self {
        Self {
            prober,
            registration,
            metrics_path: options.metrics_path.clone(),
            healthz_of_registration: options.healthz_of_registration,
            restart_needed: OnceLock::new(),
        }
    }

    /// Lets `/livez` fail from now on.
    pub(crate) fn request_restart(&self, reason: String) {
        let _ = self.restart_needed.set(reason);
    }

    pub(crate) async fn serve(self: Arc<Self>, listener: TcpListener) -> Infallible {
        // Connections end when this is dropped.
        let mut connections = JoinSet::new();
        loop {
            if connections.len() >= MAX_CONNECTIONS {
                connections.join_next().await;
            }
            while connections.try_join_next().is_some() {}
            match listener.accept().await {
                Ok((stream, _)) => {
                    connections.spawn(timeout(
                        CONNECTION_TIMEOUT,
                        Arc::clone(&self).serve_connection(stream),
                    ));
                }
                Err(error) => {
                    tracing::warn!(%error, "accept failed, retrying");
                    sleep(Duration::from_secs(1)).await;
                }
            }
        }
    }

    /// What goes wrong on a connection is its client's business.
    async fn serve_connection(self: Arc<Self>, stream: TcpStream) {
        let _ = stream.set_nodelay(true);
        let service = service_fn(|request| {
            let health = Arc::clone(&self);
            async move { Ok::<_, Infallible>(health.respond(&request).await) }
        });
        let _ = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEADER_TIMEOUT)
            .max_buf_size(16 * 1024)
            .serve_connection(TokioIo::new(stream), service)
            .await;
    }

    async fn respond(&self, request: &Request<Incoming>) -> Response<Full<Bytes>> {
        let path = request.uri().path();
        let status = || self.registration.as_ref().map(|status| status.borrow().clone());
        let (code, text) = match path {
            "/healthz" if self.healthz_of_registration => registration_socket(status()),
            "/healthz" | "/livez" | "/readyz" => self.probe(path).await,
            "/healthz/leader-election" => ok(),
            "/registrationz" => registration(status()),
            path if path == self.metrics_path => {
                self.prober.refresh();
                let metrics = &self.prober.metrics;
                if let Some(status) = status() {
                    for state in State::ALL {
                        metrics.set_registration_state(state.as_str(), state == status.state);
                    }
                }
                return response(StatusCode::OK, Metrics::CONTENT_TYPE, metrics.encode());
            }
            _ => {
                let text = "not found; try /healthz, /livez, /readyz or /registrationz".to_owned();
                (StatusCode::NOT_FOUND, text)
            }
        };
        let status = status();
        let driver = status.as_ref().and_then(|status| status.driver.clone());
        let driver = driver.or_else(|| self.prober.metrics.driver());
        let accept = request.headers().get(ACCEPT).and_then(|accept| accept.to_str().ok());
        let wants_json = accept.is_some_and(|accept| accept.contains("application/json"));
        let mut response = if wants_json || request.uri().query() == Some("verbose") {
            let ok = code == StatusCode::OK;
            let report = json!({
                "ok": ok, "message": text, "driver": driver, "registration": status
            });
            response(code, "application/json", format!("{report:#}\n"))
        } else {
            response(code, "text/plain; charset=utf-8", text)
        };
        // Tells plugins apart that share a port by mistake.
        if let Some(driver) = driver.and_then(|driver| HeaderValue::try_from(driver).ok()) {
            response.headers_mut().insert("csi-driver", driver);
        }
        response
    }

    async fn probe(&self, path: &str) -> (StatusCode, String) {
        if let Some(reason) = self.restart_needed.get().filter(|_| path == "/livez") {
            return (StatusCode::SERVICE_UNAVAILABLE, reason.clone());
        }
        let failed = match path {
            "/healthz" => StatusCode::INTERNAL_SERVER_ERROR,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        match self.prober.probe().await {
            Ok(true) => ok(),
            // A restart would not make it start faster.
            Ok(false) if path == "/livez" => ok(),
            // The words of livenessprobe.
            Ok(false) => (failed, "driver responded but is not ready".into()),
            Err(error) => match &*error {
                // It answers, so a restart would only take it away from the node's pods.
                CallError::Status(status)
                    if path == "/livez" && !status.metadata().contains_key(RESTART_HELPS) =>
                {
                    ok()
                }
                // Waiting would not help.
                CallError::Status(status)
                    if path == "/readyz" && status.code() == Code::Unimplemented =>
                {
                    ok()
                }
                error => (failed, error.to_string()),
            },
        }
    }
}

/// Binds a host and port. Without a host it is reached by IPv4 and IPv6, as programs in Go are.
pub(crate) async fn bind(address: &str) -> io::Result<TcpListener> {
    let Some(port) = address.strip_prefix(':').or(address.strip_prefix("0.0.0.0:")) else {
        return TcpListener::bind(address).await;
    };
    match TcpListener::bind(format!("[::]:{port}")).await {
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            // There may be no IPv6 here.
            TcpListener::bind(format!("0.0.0.0:{port}")).await
        }
        result => result,
    }
}

fn registration(status: Option<Status>) -> (StatusCode, String) {
    let Some(status) = status else {
        return (StatusCode::NOT_FOUND, "registration is off".into());
    };
    let code = match status.state {
        State::Registered => StatusCode::OK,
        State::WaitingForPlugin | State::Blocked => StatusCode::NOT_FOUND,
        State::WaitingForKubelet | State::Refused => StatusCode::SERVICE_UNAVAILABLE,
    };
    (code, status.to_string())
}

/// Whether the registration socket exists, in the words of node-driver-registrar.
fn registration_socket(status: Option<Status>) -> (StatusCode, String) {
    match registration(status) {
        (StatusCode::NOT_FOUND, _) => {
            (StatusCode::NOT_FOUND, "registration socket does not exist".into())
        }
        _ => ok(),
    }
}

fn ok() -> (StatusCode, String) {
    (StatusCode::OK, "ok".into())
}

fn response(code: StatusCode, kind: &'static str, text: String) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::from(text));
    *response.status_mut() = code;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}
