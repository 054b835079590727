//! The HTTP endpoints for health checks and metrics.
//!
//! | path | returns 200 if | otherwise |
//! |---|---|---|
//! | `/healthz` | Probe returns ready | 500, as livenessprobe does |
//! | `/livez` | the driver responds, even with an error, unless it says that a restart helps | 503 |
//! | `/readyz` | Probe returns ready or is not implemented, and the agent's checks pass | 503 |
//! | `/healthz/leader-election` | the controllers work or wait for a Lease, or there are none | 500 |
//! | `/registrationz` | the kubelet has registered the driver | 404 without a socket, else 503 |
//! | `/metrics` | always | |

mod connections;

use std::convert::Infallible;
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
use tokio::sync::{Mutex, watch};
use tokio::task::yield_now;
use tokio::time::timeout;

use self::connections::BusyFlag;
pub(crate) use self::connections::bind;
use crate::agent::prober::{Prober, is_alive, is_ready};
use crate::{AgentOptions, AgentStatus, Metrics, RegistrationState};

/// How long an HTTP client may take to send the headers of a request. The same timeout closes an
/// idle connection between two requests.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum lifetime of an HTTP connection. This timeout also closes connections whose client
/// never reads its responses.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(600);

/// The HTTP server for the health endpoints and the metrics of one driver.
#[derive(Debug)]
pub(crate) struct HealthServer {
    prober: Arc<Prober>,
    /// The driver's registration status, or `None` if registration is off.
    registration: Option<watch::Receiver<AgentStatus>>,
    metrics_path: String,
    /// Whether `/healthz` reports on the registration socket instead of the driver.
    healthz_of_registration: bool,
    /// Why only a restart of the driver's container helps.
    restart_needed: OnceLock<String>,
    /// Requests that are not probes take turns, so that probes get in between.
    other_requests: Mutex<()>,
}

impl HealthServer {
    pub(crate) fn new(
        prober: Arc<Prober>,
        options: &AgentOptions,
        registration: Option<watch::Receiver<AgentStatus>>,
    ) -> Self {
        Self {
            prober,
            registration,
            metrics_path: options.metrics_path.clone(),
            healthz_of_registration: options.healthz_of_registration,
            restart_needed: OnceLock::new(),
            other_requests: Mutex::new(()),
        }
    }

    /// Makes `/livez` fail permanently, so that Kubernetes restarts the container.
    pub(crate) fn request_restart(&self, reason: String) {
        let _ = self.restart_needed.set(reason);
    }

    /// Serves HTTP on `listener` until the future is dropped.
    pub(crate) async fn serve(self: Arc<Self>, listener: TcpListener) -> Infallible {
        let serve = |stream: TcpStream, activity| {
            let health = Arc::clone(&self);
            async move {
                // The buffers of a connection are allocated only when its client sends data.
                if timeout(HEADER_TIMEOUT, stream.readable()).await.is_ok() {
                    let serving = Box::pin(health.serve_connection(stream, activity));
                    let _ = timeout(CONNECTION_TIMEOUT, serving).await;
                }
            }
        };
        connections::accept_connections(listener, serve).await
    }

    /// What goes wrong on a connection is its client's business.
    async fn serve_connection(&self, stream: TcpStream, activity: BusyFlag) {
        let _ = stream.set_nodelay(true);
        let activity = &activity;
        let service = service_fn(|request| async move {
            activity.set_busy(true);
            let response = self.respond(&request).await;
            activity.set_busy(false);
            Ok::<_, Infallible>(response)
        });
        let _ = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEADER_TIMEOUT)
            .max_buf_size(16 * 1024)
            .serve_connection(TokioIo::new(stream), service)
            .await;
    }

    /// Routes an HTTP request by its path, and returns the response.
    async fn respond(&self, request: &Request<Incoming>) -> Response<Full<Bytes>> {
        let path = request.uri().path();
        let status = || self.registration.as_ref().map(|status| status.borrow().clone());
        match path {
            // These requests yield anyway while they wait for Probe.
            "/healthz" if !self.healthz_of_registration => {}
            "/livez" | "/readyz" => {}
            "/healthz" | "/healthz/leader-election" | "/registrationz" => yield_now().await,
            _ => {
                let _turn = self.other_requests.lock().await;
                yield_now().await;
            }
        }
        let (code, text) = match path {
            "/healthz" if self.healthz_of_registration => registration_socket(status()),
            "/healthz" | "/livez" => self.probe(path).await,
            "/readyz" => self.include_agent_checks(self.probe(path).await),
            "/healthz/leader-election" => match self.prober.controller_problem.borrow().clone() {
                Some(reason) => (StatusCode::INTERNAL_SERVER_ERROR, reason),
                None => ok(),
            },
            "/registrationz" => registration(status()),
            path if path == self.metrics_path => {
                self.prober.refresh();
                let metrics = &self.prober.metrics;
                if let Some(status) = status() {
                    for state in RegistrationState::ALL {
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
        let driver = driver.or_else(|| self.prober.metrics.driver_name());
        let accept = request.headers().get(ACCEPT).and_then(|accept| accept.to_str().ok());
        let wants_json = accept.is_some_and(|accept| accept.contains("application/json"));
        let mut response = if wants_json || request.uri().query() == Some("verbose") {
            let ok = code == StatusCode::OK;
            let mut report = json!({
                "ok": ok, "message": text, "driver": driver, "registration": status
            });
            if let Some(faults) = self.prober.faults.borrow().as_deref() {
                report["faults"] = faults.into();
            }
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

    fn include_agent_checks(&self, (code, text): (StatusCode, String)) -> (StatusCode, String) {
        match self.prober.checks.get().reason().map(str::to_owned) {
            None => (code, text),
            Some(reason) => {
                let text = if code.is_success() { reason } else { format!("{text}; {reason}") };
                (StatusCode::SERVICE_UNAVAILABLE, text)
            }
        }
    }

    async fn probe(&self, path: &str) -> (StatusCode, String) {
        if let Some(reason) = self.restart_needed.get().filter(|_| path == "/livez") {
            return (StatusCode::SERVICE_UNAVAILABLE, reason.clone());
        }
        let failed = match path {
            "/healthz" => StatusCode::INTERNAL_SERVER_ERROR,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        let answer = self.prober.probe().await;
        let answer = answer.as_ref().copied().map_err(Arc::as_ref);
        let passes = match path {
            "/livez" => is_alive(answer),
            "/readyz" => is_ready(answer),
            // livenessprobe accepts nothing else, not even a missing Probe.
            _ => matches!(answer, Ok(true)),
        };
        match answer {
            _ if passes => ok(),
            // The words of livenessprobe.
            Ok(_) => (failed, "driver responded but is not ready".into()),
            Err(error) => (failed, error.to_string()),
        }
    }
}

fn registration(status: Option<AgentStatus>) -> (StatusCode, String) {
    let Some(status) = status else {
        return (StatusCode::NOT_FOUND, "registration is off".into());
    };
    let code = match status.state {
        RegistrationState::Registered => StatusCode::OK,
        RegistrationState::WaitingForPlugin | RegistrationState::Blocked => StatusCode::NOT_FOUND,
        RegistrationState::WaitingForKubelet | RegistrationState::Refused => {
            StatusCode::SERVICE_UNAVAILABLE
        }
    };
    (code, status.to_string())
}

/// Whether the registration socket exists, in the words of node-driver-registrar.
fn registration_socket(status: Option<AgentStatus>) -> (StatusCode, String) {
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
