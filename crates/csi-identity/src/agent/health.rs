//! The HTTP endpoints for health checks and metrics.
//!
//! | path | returns 200 if | otherwise |
//! |---|---|---|
//! | `/healthz` | Probe returns ready | 500, as livenessprobe does |
//! | `/livez` | Probe responds in time, even with an error, unless it says that a restart helps | 503 |
//! | `/readyz` | Probe returns ready or is not implemented, and the agent's checks pass | 503 |
//! | `/healthz/leader-election` | the controllers work or wait for a Lease, or there are none | 500 |
//! | `/registrationz` | the kubelet has registered the driver | 404 without a socket, else 503 |
//! | `/metrics` | always | |
//!
//! The *agent's checks* are the background checks of a standalone [`Agent`](crate::Agent). Inside a
//! [`Plugin`](crate::Plugin) there are none, because the results of the plugin's checks arrive
//! through Probe.
//!
//! The table has two exceptions:
//!
//! - With `healthz_of_registration`, `/healthz` does not call Probe. It returns 200 if the
//!   registration socket exists, and otherwise 404, as node-driver-registrar does.
//! - Inside a `Plugin`, `/livez` fails permanently after the kubelet's mounted registration
//!   directory was deleted, so that Kubernetes restarts the container.

mod connections;

use std::os::unix::fs::FileTypeExt;
use std::path::PathBuf;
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
use crate::agent::health_log::NOT_READY_MESSAGE;
use crate::agent::prober::{Prober, is_alive, is_ready};
use crate::agent::registration::registration_socket_name;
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
    /// The directory of the registration socket.
    registry_directory: PathBuf,
    metrics_path: String,
    /// Whether `/healthz` only checks that the registration socket exists, instead of calling
    /// Probe.
    healthz_of_registration: bool,
    /// The reason why the driver's container needs a restart. `/livez` fails once this is set.
    restart_reason: OnceLock<String>,
    /// The lock that lets HTTP requests for metrics and for unknown paths run only one at a time,
    /// so that a flood of these requests cannot delay the kubelet's health checks.
    low_priority_queue: Mutex<()>,
}

/// The HTTP status code and the message that a health endpoint returns.
struct HealthResult {
    code: StatusCode,
    message: String,
}

impl HealthResult {
    fn new(code: StatusCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }

    fn ok() -> Self {
        Self::new(StatusCode::OK, "ok")
    }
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
            registry_directory: options.plugin_registration_path.clone(),
            metrics_path: options.metrics_path.clone(),
            healthz_of_registration: options.healthz_of_registration,
            restart_reason: OnceLock::new(),
            low_priority_queue: Mutex::new(()),
        }
    }

    /// Makes `/livez` fail permanently, so that Kubernetes restarts the container.
    pub(crate) fn request_restart(&self, reason: String) {
        let _ = self.restart_reason.set(reason);
    }

    /// Serves HTTP on `listener` until the future is dropped.
    pub(crate) async fn serve(self: Arc<Self>, listener: TcpListener) -> ! {
        let handle_connection = |stream: TcpStream, busy_flag| {
            let server = Arc::clone(&self);
            async move {
                // The buffers of a connection are allocated only when its client sends data.
                if timeout(HEADER_TIMEOUT, stream.readable()).await.is_ok() {
                    let serving = Box::pin(server.serve_connection(stream, busy_flag));
                    let _ = timeout(CONNECTION_TIMEOUT, serving).await;
                }
            }
        };
        connections::accept_connections(listener, handle_connection).await
    }

    /// Serves the HTTP requests on one connection. Errors are ignored, because they affect only the
    /// client of this connection.
    async fn serve_connection(&self, stream: TcpStream, busy_flag: BusyFlag) {
        let _ = stream.set_nodelay(true);
        let busy_flag = &busy_flag;
        let service = service_fn(|request| async move {
            busy_flag.set_busy(true);
            let response = self.respond(&request).await;
            busy_flag.set_busy(false);
            Ok::<_, !>(response)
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
        self.yield_to_other_clients(path).await;
        let result = match path {
            "/healthz" if self.healthz_of_registration => self.check_registration_socket(),
            "/healthz" | "/livez" => self.check_driver(path).await,
            "/readyz" => self.include_agent_checks(self.check_driver(path).await),
            "/healthz/leader-election" => self.check_controllers(),
            "/registrationz" => check_registration(self.registration_status()),
            path if path == self.metrics_path => return self.metrics_response(),
            _ => HealthResult::new(
                StatusCode::NOT_FOUND,
                "not found; try /healthz, /livez, /readyz or /registrationz",
            ),
        };
        self.health_response(request, result)
    }

    /// Yields to other tokio tasks before the HTTP request for `path` is handled. Most responses
    /// wait for nothing, so a client with many requests could otherwise occupy the thread.
    async fn yield_to_other_clients(&self, path: &str) {
        match path {
            // These requests yield anyway while they wait for Probe.
            "/healthz" if !self.healthz_of_registration => {}
            "/livez" | "/readyz" => {}
            "/healthz" | "/healthz/leader-election" | "/registrationz" => yield_now().await,
            _ => {
                let _guard = self.low_priority_queue.lock().await;
                yield_now().await;
            }
        }
    }

    /// Returns the current registration status, or `None` if registration is off.
    fn registration_status(&self) -> Option<AgentStatus> {
        self.registration.as_ref().map(|status| status.borrow().clone())
    }

    /// Returns the result of node-driver-registrar's `/healthz`, which passes if the registration
    /// socket exists.
    ///
    /// The socket of another registrar counts, because a rolling update with `maxSurge` stops that
    /// registrar only when this one is ready.
    fn check_registration_socket(&self) -> HealthResult {
        let exists = match self.registration_status() {
            Some(AgentStatus {
                state: RegistrationState::Blocked, driver: Some(driver), ..
            }) => {
                let path = self.registry_directory.join(registration_socket_name(&driver));
                path.metadata().is_ok_and(|file| file.file_type().is_socket())
            }
            status => check_registration(status).code != StatusCode::NOT_FOUND,
        };
        if exists {
            return HealthResult::ok();
        }
        // node-driver-registrar returns the same message.
        HealthResult::new(StatusCode::NOT_FOUND, "registration socket does not exist")
    }

    /// Calls the driver's Probe, and converts the response into the result of the HTTP endpoint
    /// `path`, which is `/healthz`, `/livez` or `/readyz`.
    async fn check_driver(&self, path: &str) -> HealthResult {
        if path == "/livez"
            && let Some(reason) = self.restart_reason.get()
        {
            return HealthResult::new(StatusCode::SERVICE_UNAVAILABLE, reason);
        }
        let shared_result = self.prober.probe().await;
        let probe_result = shared_result.as_ref().copied().map_err(Arc::as_ref);
        let passes = match path {
            "/livez" => is_alive(probe_result),
            "/readyz" => is_ready(probe_result),
            // `/healthz` imitates livenessprobe, which fails even if Probe is not implemented.
            _ => matches!(probe_result, Ok(true)),
        };
        if passes {
            return HealthResult::ok();
        }
        let failure_code = match path {
            "/healthz" => StatusCode::INTERNAL_SERVER_ERROR,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        match probe_result {
            Ok(_) => HealthResult::new(failure_code, NOT_READY_MESSAGE),
            Err(error) => HealthResult::new(failure_code, error.to_string()),
        }
    }

    /// Returns the result of `/readyz`, which fails if `driver_result` (from Probe) has failed, or
    /// if one of the agent's background health checks is not passing.
    fn include_agent_checks(&self, driver_result: HealthResult) -> HealthResult {
        let checks_readiness = self.prober.agent_checks.get();
        let Some(reason) = checks_readiness.reason() else { return driver_result };
        let message = if driver_result.code.is_success() {
            reason.to_owned()
        } else {
            format!("{}; {reason}", driver_result.message)
        };
        HealthResult::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }

    /// Returns the result of `/healthz/leader-election`, which fails if the Kubernetes controllers
    /// in this process, such as the provisioner, have reported a problem.
    fn check_controllers(&self) -> HealthResult {
        match self.prober.controller_problem.borrow().clone() {
            Some(reason) => HealthResult::new(StatusCode::INTERNAL_SERVER_ERROR, reason),
            None => HealthResult::ok(),
        }
    }

    /// Returns the response of `/metrics`, with an up-to-date registration state.
    fn metrics_response(&self) -> Response<Full<Bytes>> {
        self.prober.refresh();
        let metrics = &self.prober.metrics;
        if let Some(status) = self.registration_status() {
            for state in RegistrationState::ALL {
                metrics.set_registration_state(state.as_str(), state == status.state);
            }
        }
        http_response(StatusCode::OK, Metrics::CONTENT_TYPE, metrics.encode())
    }

    /// Converts the result of a health endpoint into an HTTP response. The body is JSON if the
    /// request accepts JSON or has the query `?verbose`, and plain text otherwise.
    fn health_response(
        &self,
        request: &Request<Incoming>,
        HealthResult { code, message }: HealthResult,
    ) -> Response<Full<Bytes>> {
        let status = self.registration_status();
        let registered_name = status.as_ref().and_then(|status| status.driver.clone());
        let driver_name = registered_name.or_else(|| self.prober.metrics.driver_name());
        let accept = request.headers().get(ACCEPT).and_then(|accept| accept.to_str().ok());
        let accepts_json = accept.is_some_and(|accept| accept.contains("application/json"));
        let mut response = if accepts_json || request.uri().query() == Some("verbose") {
            let is_ok = code == StatusCode::OK;
            let mut report = json!({
                "ok": is_ok, "message": message, "driver": driver_name, "registration": status
            });
            if let Some(faults) = self.prober.faults.borrow().as_deref() {
                report["faults"] = faults.into();
            }
            http_response(code, "application/json", format!("{report:#}\n"))
        } else {
            http_response(code, "text/plain; charset=utf-8", message)
        };
        // The header reveals which driver has responded if two drivers use one port by mistake.
        if let Some(driver_name) = driver_name
            && let Ok(header_value) = HeaderValue::try_from(driver_name)
        {
            response.headers_mut().insert("csi-driver", header_value);
        }
        response
    }
}

/// Returns the result of `/registrationz`, which passes if the kubelet has registered the driver.
fn check_registration(status: Option<AgentStatus>) -> HealthResult {
    let Some(status) = status else {
        return HealthResult::new(StatusCode::NOT_FOUND, "registration is off");
    };
    let code = match status.state {
        RegistrationState::Registered => StatusCode::OK,
        RegistrationState::WaitingForPlugin | RegistrationState::Blocked => StatusCode::NOT_FOUND,
        RegistrationState::WaitingForKubelet | RegistrationState::Refused => {
            StatusCode::SERVICE_UNAVAILABLE
        }
    };
    HealthResult::new(code, status.to_string())
}

fn http_response(
    code: StatusCode,
    content_type: &'static str,
    body: String,
) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::from(body));
    *response.status_mut() = code;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
