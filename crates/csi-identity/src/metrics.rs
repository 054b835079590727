//! The Prometheus metrics of a driver, and a gRPC client wrapper that records calls in these
//! metrics.

mod process;

use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use csi_proto::csi::v1::GetPluginInfoResponse;
use hyper::body::{Body as HttpBody, Bytes, Frame, SizeHint};
use hyper::{HeaderMap, Request, Response};
use prometheus_client::encoding::prometheus_text;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codegen::{Service, StdError};
use tonic::{Code, Status};

/// The histogram buckets for the duration of CSI calls, as upper bounds in seconds. They equal the
/// buckets of csi-lib-utils, so that dashboards for the upstream sidecars keep working.
const OPERATION_BUCKETS: [f64; 13] =
    [0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 15.0, 25.0, 50.0, 120.0, 300.0, 600.0];
/// The histogram buckets for the duration of Probe calls, as upper bounds in seconds.
const PROBE_BUCKETS: [f64; 8] = [0.0005, 0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1.0];

/// The names and values of a metric's `N` labels.
type Labels<const N: usize> = [(&'static str, String); N];

/// The Prometheus metrics that `/metrics` serves for one driver. Clones share the same metrics.
///
/// They include the duration of each call that registration and health checks make to the driver.
/// Your code can record its own calls and add its own metrics:
///
/// ```
/// use csi_identity::Plugin;
/// use csi_identity::proto::csi::v1::controller_client::ControllerClient;
/// use grpc_socket::{Channel, ConnectOptions};
///
/// let plugin = Plugin::new("disk.acme.io", "1.2.3")?;
/// let metrics = plugin.metrics();
/// let channel = Channel::new("/csi/csi.sock".parse()?, &ConnectOptions::default());
/// let client = ControllerClient::new(metrics.count(channel));
/// metrics.add_text(|text| text.push_str("# TYPE disk_pools gauge\ndisk_pools 2\n"));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Default)]
pub struct Metrics(Arc<MetricsState>);

/// The metrics that all clones of a [`Metrics`] handle share.
struct MetricsState {
    registry: Registry,
    /// The duration of calls to the driver, by driver name, method and gRPC code.
    operations: Family<Labels<3>, Histogram>,
    /// The duration of Probe calls.
    probes: Histogram,
    /// Whether the driver responded to the latest Probe. The gauge is wrapped in a Prometheus
    /// `Family` without labels, so that the metric is absent until the first Probe.
    answering: Family<Labels<0>, Gauge>,
    /// Whether the driver is ready. The metric is absent until the readiness is known.
    ready: Family<Labels<0>, Gauge>,
    /// Whether each background check passes, by the name of the check.
    checks: Family<Labels<1>, Gauge>,
    /// The registration state: the gauge of the current state is 1, and the other gauges are 0.
    registration: Family<Labels<1>, Gauge>,
    /// An info metric that always has the value 1, and has the driver's name and version as labels.
    plugin: Family<Labels<2>, Gauge>,
    /// The name of the driver, or `None` until the name is known.
    driver_name: Mutex<Option<String>>,
    /// The functions that were passed to [`Metrics::add_text`].
    custom_writers: Mutex<Vec<MetricsWriter>>,
}

/// A function that appends custom metrics to the `/metrics` response, in the Prometheus text
/// format.
type MetricsWriter = Box<dyn Fn(&mut String) + Send + Sync>;

impl Metrics {
    pub(crate) const CONTENT_TYPE: &'static str = prometheus_text::CONTENT_TYPE;

    /// Wraps a [`Channel`](grpc_socket::Channel), or another transport for the clients that tonic
    /// generates, so that each call to the driver is recorded in these metrics.
    ///
    /// The calls appear in `csi_sidecar_operations_seconds`, the metric that the upstream sidecars
    /// use. A call that is dropped before its response is recorded as `DeadlineExceeded`.
    pub fn count<S>(&self, service: S) -> Counted<S> {
        Counted { service, metrics: self.clone(), timeout: Duration::MAX }
    }

    /// Adds a function that writes more metrics in the Prometheus text format. The function runs
    /// for each request to `/metrics`.
    pub fn add_text(&self, write: impl Fn(&mut String) + Send + Sync + 'static) {
        lock(&self.0.custom_writers).push(Box::new(write));
    }

    /// Sets the driver's name and version, which appear in the labels of the metrics. Registration
    /// and health checks call this method automatically.
    pub fn set_plugin(&self, info: &GetPluginInfoResponse) {
        let labels =
            [("driver_name", info.name.clone()), ("vendor_version", info.vendor_version.clone())];
        // The old labels must be removed, because an upgrade of the driver changes its version.
        self.0.plugin.clear();
        self.0.plugin.get_or_create(&labels).set(1);
        *lock(&self.0.driver_name) = Some(info.name.clone());
    }

    /// Returns the name of the driver, or `None` if the name is not known yet.
    pub(crate) fn driver_name(&self) -> Option<String> {
        lock(&self.0.driver_name).clone()
    }

    /// Records the duration of a Probe call, and whether the driver responded to the call.
    pub(crate) fn observe_probe(&self, has_responded: bool, duration: Duration) {
        self.0.probes.observe(duration.as_secs_f64());
        self.0.answering.get_or_create(&[]).set(has_responded.into());
    }

    pub(crate) fn set_ready(&self, is_ready: bool) {
        self.0.ready.get_or_create(&[]).set(is_ready.into());
    }

    /// Sets whether a check passes, or removes the check's metric if `is_passing` is `None`.
    pub(crate) fn set_check_passing(&self, name: &str, is_passing: Option<bool>) {
        let labels = [("check", name.to_owned())];
        if let Some(is_passing) = is_passing {
            self.0.checks.get_or_create(&labels).set(is_passing.into());
        } else {
            self.0.checks.remove(&labels);
        }
    }

    pub(crate) fn set_registration_state(&self, state: &str, is_current: bool) {
        self.0.registration.get_or_create(&[("state", state.to_owned())]).set(is_current.into());
    }

    /// Returns all metrics in the Prometheus text format, including the custom and the process
    /// metrics.
    pub(crate) fn encode(&self) -> String {
        let mut text = String::new();
        prometheus_text::encode(&mut text, &self.0.registry).expect("a string takes any text");
        for write in &*lock(&self.0.custom_writers) {
            write(&mut text);
            if !text.ends_with('\n') {
                text.push('\n');
            }
        }
        process::append_process_metrics(&mut text);
        text
    }
}

impl Default for MetricsState {
    fn default() -> Self {
        let operations =
            Family::<_, Histogram>::new_with_constructor(|| Histogram::new(OPERATION_BUCKETS));
        let probes = Histogram::new(PROBE_BUCKETS);
        let answering = Family::default();
        let ready = Family::default();
        let checks = Family::default();
        let registration = Family::default();
        let plugin = Family::default();
        let build = Family::<Labels<1>, Gauge>::default();
        build.get_or_create(&[("version", env!("CARGO_PKG_VERSION").into())]).set(1);

        let mut registry = Registry::default();
        registry.register(
            "csi_sidecar_operations_seconds",
            "Duration of calls",
            operations.clone(),
        );
        registry.register("csi_probe_duration_seconds", "Duration of Probes", probes.clone());
        registry.register(
            "csi_plugin_answering",
            "Whether the last Probe was answered",
            answering.clone(),
        );
        registry.register(
            "csi_plugin_ready",
            "Whether the last Probe reported ready and the required checks of the agent pass",
            ready.clone(),
        );
        registry.register("csi_check_passing", "Whether a check passes", checks.clone());
        registry.register(
            "csi_registration_state",
            "1 for the current state",
            registration.clone(),
        );
        registry.register("csi_plugin_info", "Version of the driver", plugin.clone());
        registry.register("csi_identity_build_info", "Version of csi-identity", build);
        Self {
            registry,
            operations,
            probes,
            answering,
            ready,
            checks,
            registration,
            plugin,
            driver_name: Mutex::default(),
            custom_writers: Mutex::default(),
        }
    }
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Metrics").finish_non_exhaustive()
    }
}

/// A gRPC transport that records the duration and gRPC code of each call in [`Metrics`].
///
/// [`Metrics::count`] creates this wrapper. Pass the wrapper to a client that tonic generates,
/// instead of the wrapped channel.
#[derive(Clone, Debug)]
pub struct Counted<S> {
    service: S,
    metrics: Metrics,
    timeout: Duration,
}

impl<S> Counted<S> {
    /// Records each call that fails after `timeout` as `DeadlineExceeded`, as the upstream sidecars
    /// do. This method does not limit the calls.
    ///
    /// Pass the timeout that your requests carry. At that deadline, a server cancels the call or
    /// returns an error with any code.
    #[must_use]
    pub fn count_as_timeout_after(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Returns the same transport, but with its calls recorded in `metrics` instead of the previous
    /// metrics.
    pub(crate) fn count_in(self, metrics: &Metrics) -> Self {
        Self { metrics: metrics.clone(), ..self }
    }
}

impl<S, RequestBody, ResponseBody> Service<Request<RequestBody>> for Counted<S>
where
    S: Service<Request<RequestBody>, Response = Response<ResponseBody>>,
    S::Future: Send + 'static,
    S::Error: Into<StdError>,
    ResponseBody: HttpBody<Data = Bytes> + Send + 'static,
    ResponseBody::Error: Into<StdError>,
{
    type Response = Response<Body>;
    type Error = Status;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Status>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Status>> {
        self.service.poll_ready(context).map_err(|error| Status::from_error(error.into()))
    }

    fn call(&mut self, request: Request<RequestBody>) -> Self::Future {
        let mut call = InFlightCall {
            metrics: self.metrics.clone(),
            method: request.uri().path().to_owned(),
            started: Instant::now(),
            timeout: self.timeout,
            code: None,
        };
        let pending_response = self.service.call(request);
        Box::pin(async move {
            let response =
                pending_response.await.map_err(|error| call.record_error(error.into()))?;
            let (head, body) = response.into_parts();
            let body = Body::new(body);
            // An error response without a message has its gRPC code in the headers, not the
            // trailers.
            call.code = grpc_code(&head.headers);
            if body.is_end_stream() {
                call.code.get_or_insert(Code::Unknown);
            }
            Ok(Response::from_parts(head, Body::new(CountedBody { body, call })))
        })
    }
}

/// A running gRPC call. Dropping this value records the call's duration and code in the metrics.
struct InFlightCall {
    metrics: Metrics,
    /// The gRPC path of the method, such as `/csi.v1.Identity/Probe`.
    method: String,
    started: Instant,
    timeout: Duration,
    /// The gRPC code of the response, or `None` until the code has arrived.
    code: Option<Code>,
}

impl InFlightCall {
    /// Converts a transport error into a gRPC status, and stores the code of that status as the
    /// result of the call.
    fn record_error(&mut self, error: StdError) -> Status {
        let status = Status::from_error(error);
        self.code = Some(status.code());
        status
    }
}

impl Drop for InFlightCall {
    fn drop(&mut self) {
        let driver_name = self.metrics.driver_name().unwrap_or_else(|| "unknown-driver".into());
        // A call without a code was dropped before its response, usually because of a timeout.
        let mut code = self.code.unwrap_or(Code::DeadlineExceeded);
        if code != Code::Ok && self.started.elapsed() >= self.timeout {
            code = Code::DeadlineExceeded;
        }
        let labels = [
            ("driver_name", driver_name),
            ("method_name", std::mem::take(&mut self.method)),
            ("grpc_status_code", go_code_name(code)),
        ];
        let seconds = self.started.elapsed().as_secs_f64();
        self.metrics.0.operations.get_or_create_owned(&labels).observe(seconds);
    }
}

/// A response body that reads the call's gRPC code from the trailers, which arrive after the
/// message.
struct CountedBody {
    body: Body,
    call: InFlightCall,
}

impl HttpBody for CountedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        Poll::Ready(match frame {
            Some(Ok(frame)) => {
                if let Some(trailers) = frame.trailers_ref() {
                    self.call.code = grpc_code(trailers);
                }
                Some(Ok(frame))
            }
            Some(Err(error)) => Some(Err(self.call.record_error(error.into()))),
            None => {
                self.call.code.get_or_insert(Code::Unknown);
                None
            }
        })
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Returns the gRPC code in the `grpc-status` field of HTTP headers or trailers.
fn grpc_code(headers: &HeaderMap) -> Option<Code> {
    headers.get("grpc-status").map(|code| Code::from_bytes(code.as_bytes()))
}

/// Returns the name that Go's gRPC library uses for a code. csi-lib-utils writes these names in its
/// metrics.
fn go_code_name(code: Code) -> String {
    match code {
        Code::Ok => "OK".into(),
        Code::Cancelled => "Canceled".into(),
        code => format!("{code:?}"),
    }
}

/// Locks a mutex, even if another thread has panicked while holding the mutex.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
