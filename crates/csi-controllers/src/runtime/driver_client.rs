//! Calls the CSI driver over its Unix socket.
//!
//! Every call has a timeout, and its result is recorded in [`call_tracking`]. While a call has no
//! response, [`DriverClient::keep_connected`] checks whether the connection is dead, and replaces a
//! dead connection.
//!
//! A Probe result belongs to the process that gave it, and a connection leads to one process. So
//! with `--gate-on-readiness`, gated calls use only a connection over which Probe has returned
//! ready, and never reconnect. However a restart is timed, they reach the old process or fail.

mod sent_errors;

use std::any::type_name;
use std::collections::HashMap;
use std::error::Error as _;
use std::os::unix::fs::MetadataExt;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use csi_identity::{Backoff, ControllerCapability, Counted, Metrics, Monitor, ProbeOutcome};
use csi_identity::{NO_CAPACITY, NodeCapability};
use csi_proto::csi::v1::controller_client::ControllerClient;
use csi_proto::csi::v1::controller_service_capability::Type as ControllerType;
use csi_proto::csi::v1::group_controller_client::GroupControllerClient;
use csi_proto::csi::v1::identity_client::IdentityClient;
use csi_proto::csi::v1::node_client::NodeClient;
use csi_proto::csi::v1::plugin_capability::Type as PluginType;
use csi_proto::csi::v1::plugin_capability::service::Type as Service;
use csi_proto::csi::v1::{
    ControllerGetCapabilitiesRequest, GetCapacityRequest, GetCapacityResponse,
    GetPluginCapabilitiesRequest, GetPluginInfoRequest, GroupControllerGetCapabilitiesRequest,
    NodeGetCapabilitiesRequest, NodeGetInfoRequest, ProbeRequest, Topology,
};
use futures_util::FutureExt;
use grpc_socket::{Channel, ConnectError, ConnectOptions, Endpoint};
use k8s_openapi::api::storage::v1::StorageClass;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use tonic::service::interceptor::{InterceptedService, Interceptor};
use tonic::{Code, Request, Response, Status};
use tower::util::MapResult;

use self::sent_errors::{HttpResult, is_sent_error, mark_sent_error};
use crate::Controller;
use crate::api::error::ReconcileError;
use crate::config::resolved::{DeploymentMode, ResolvedConfig};
use crate::runtime::call_tracking;
use crate::volumes::driver_info::{DriverInfo, LocalNode, ManagedScope};
use crate::volumes::parameters::parameters_for_driver;

/// The gRPC codes after which the outcome of a driver call is unknown. The driver is possibly still
/// working on the call, or has even completed it.
///
/// CreateVolume is an exception: there, RESOURCE_EXHAUSTED means that no volume was created.
pub(crate) const UNKNOWN_OUTCOME_CODES: [Code; 5] = [
    Code::Cancelled,
    Code::DeadlineExceeded,
    Code::Unavailable,
    Code::ResourceExhausted,
    Code::Aborted,
];

/// The methods after whose final error the controllers assume that nothing was created or attached,
/// or that the driver has no Controller service.
const METHODS_WITH_FINAL_ERRORS: [&str; 5] = [
    "CreateVolume",
    "CreateSnapshot",
    "CreateVolumeGroupSnapshot",
    "ControllerPublishVolume",
    "ControllerGetCapabilities",
];

/// How long the client still waits for a response after the gRPC deadline of a driver call, so that
/// the driver's own error message can arrive.
const DEADLINE_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// How long a driver call can have no response before the client tests whether the connection is
/// dead. This is also the timeout of each GetPluginInfo call in that test.
const CONNECTION_CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// A gRPC client for the CSI driver. Clones share the connection.
#[derive(Clone, Debug)]
pub(crate) struct DriverClient {
    /// The current connection to the driver, which [`Self::keep_connected`] replaces when it is
    /// dead.
    channel: watch::Sender<Channel>,
    /// The latest connection over which Probe has returned ready, or `None` before the first one.
    ready_channel: Arc<Mutex<Option<Channel>>>,
    /// Whether `--gate-on-readiness` is on, or `None` if this client's calls are exempt.
    gate_on_readiness: Option<watch::Receiver<bool>>,
    /// Notified periodically while a driver call has no response. [`Self::keep_connected`] then
    /// tests whether the connection is dead.
    slow_call: Arc<Notify>,
    /// The device and inode numbers of the driver's socket file when the driver's name was last
    /// queried. If the file at that path now has other numbers, a new driver process has replaced
    /// the socket.
    socket_id: Arc<Mutex<Option<FileId>>>,
    /// The driver's name from the latest GetPluginInfo response.
    name: Arc<Mutex<Option<String>>>,
    /// Notified to make all running driver calls fail, after a new driver process has replaced the
    /// socket file.
    abort_calls: Arc<Notify>,
    metrics: Metrics,
    call_timeout: Duration,
}

/// The device and inode numbers that identify a file.
pub(crate) type FileId = (u64, u64);

/// A gRPC channel that counts its calls in the metrics, sends a timeout with each call, and marks
/// the errors that the driver has sent.
type DriverChannel = InterceptedService<
    MapResult<Counted<Channel>, fn(HttpResult) -> HttpResult>,
    TimeoutInterceptor,
>;

/// Adds the timeout to each call as the `grpc-timeout` header. Some drivers plan their work
/// according to this header.
pub(crate) struct TimeoutInterceptor(Duration);

impl Interceptor for TimeoutInterceptor {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        request.set_timeout(self.0);
        Ok(request)
    }
}

/// The driver's response to GetCapacity.
pub(crate) struct CapacityReport {
    pub(crate) response: GetCapacityResponse,
    /// The driver's explanation of why it cannot create any volume for the StorageClass and
    /// topology of a GetCapacity request, if the driver gives an explanation.
    pub(crate) no_capacity_reason: Option<String>,
}

impl CapacityReport {
    /// Returns the size of the largest volume that can be created. This is the whole free space if
    /// the driver reports no maximum.
    pub(crate) fn max_volume_size(&self) -> i64 {
        self.response.maximum_volume_size.unwrap_or(self.response.available_capacity)
    }
}

impl DriverClient {
    /// Creates a gRPC client for the driver, which connects at the first call. `call_timeout` is
    /// the timeout of each call.
    pub(crate) fn new(endpoint: Endpoint, call_timeout: Duration, metrics: Metrics) -> Self {
        let channel = watch::Sender::new(Channel::new(endpoint, &ConnectOptions::default()));
        Self {
            channel,
            ready_channel: Arc::default(),
            gate_on_readiness: None,
            slow_call: Arc::default(),
            socket_id: Arc::default(),
            name: Arc::default(),
            abort_calls: Arc::default(),
            metrics,
            call_timeout,
        }
    }

    /// Returns a client that shares this connection, but has another call timeout.
    pub(crate) fn with_timeout(&self, call_timeout: Duration) -> Self {
        Self { call_timeout, ..self.clone() }
    }

    /// Returns a client whose calls are subject to `--gate-on-readiness`.
    pub(crate) fn with_gate(&self, config: &ResolvedConfig) -> Self {
        Self { gate_on_readiness: Some(config.gate_on_readiness.subscribe()), ..self.clone() }
    }

    /// Returns a client whose calls also reach a driver process that has not reported ready.
    pub(crate) fn without_gate(&self) -> Self {
        Self { gate_on_readiness: None, ..self.clone() }
    }

    /// Returns the name that the driver last reported, or `None` before its first response.
    pub(crate) fn driver_name(&self) -> Option<String> {
        self.name.lock().clone()
    }

    /// Returns a new backoff for retries while the driver is unreachable or not ready.
    pub(crate) fn backoff(&self) -> Backoff {
        Backoff::new(self.channel().endpoint().clone())
    }

    pub(crate) fn controller(&self) -> ControllerClient<DriverChannel> {
        ControllerClient::new(self.intercepted_channel())
    }

    pub(crate) fn group_controller(&self) -> GroupControllerClient<DriverChannel> {
        GroupControllerClient::new(self.intercepted_channel())
    }

    fn node(&self) -> NodeClient<DriverChannel> {
        NodeClient::new(self.intercepted_channel())
    }

    fn is_gated(&self) -> bool {
        self.gate_on_readiness.as_ref().is_some_and(|is_on| *is_on.borrow())
    }

    fn intercepted_channel(&self) -> DriverChannel {
        let ready_channel = if self.is_gated() { self.ready_channel.lock().clone() } else { None };
        // Without a ready connection, only work that began before the gate was turned on gets here.
        let channel = ready_channel.unwrap_or_else(|| self.channel());
        let channel = self.metrics.count(channel).count_as_timeout_after(self.call_timeout);
        InterceptedService::new(
            MapResult::new(channel, mark_sent_error as _),
            TimeoutInterceptor(self.call_timeout),
        )
    }

    fn channel(&self) -> Channel {
        self.channel.borrow().clone()
    }

    /// Returns the device and inode of the file that is now at the path of the driver's socket, or
    /// `None` if the file does not exist.
    pub(crate) fn current_socket_id(&self) -> Option<FileId> {
        let file = std::fs::metadata(self.channel().endpoint().path()).ok()?;
        Some((file.dev(), file.ino()))
    }

    /// Waits until the current connection to the driver is closed or replaced.
    pub(crate) async fn wait_until_disconnected(&self) {
        wait_until_lost(self.channel(), self.channel.subscribe()).await;
    }

    /// Makes further calls use a new connection. Running calls continue.
    pub(crate) fn reconnect(&self) {
        let endpoint = self.channel().endpoint().clone();
        self.channel.send_replace(Channel::new(endpoint, &ConnectOptions::default()));
    }

    /// Calls Probe over the current connection. If the driver is ready, gated calls use that
    /// connection from now on, and the returned future waits until it is closed or replaced.
    pub(crate) async fn confirm_readiness(
        &self,
        monitor: &Monitor,
    ) -> Result<impl Future<Output = ()> + use<>, ProbeOutcome> {
        let replacements = self.channel.subscribe();
        let channel = self.channel().pinned().await;
        let outcome = monitor.probe_over(channel.clone()).await;
        if outcome != ProbeOutcome::Ready {
            return Err(outcome);
        }
        *self.ready_channel.lock() = Some(channel.clone());
        Ok(wait_until_lost(channel, replacements))
    }

    /// Runs forever, and replaces the connection to the driver whenever it is dead. A connection is
    /// dead if the driver does not respond over it, but does respond over a new connection. This
    /// happens if the old driver process hangs, and a new process listens at the same path.
    ///
    /// The running calls are aborted only if the socket file was replaced, because otherwise the
    /// old connection is possibly just at its limit of HTTP/2 streams. HTTP/2 pings would be
    /// simpler, but drivers in Go close a connection that sends pings.
    pub(crate) async fn keep_connected(&self) -> ! {
        let get_plugin_info = async |channel: &Channel| {
            let mut identity = IdentityClient::new(channel.clone());
            timeout(CONNECTION_CHECK_TIMEOUT, identity.get_plugin_info(GetPluginInfoRequest {}))
                .await
        };
        loop {
            self.slow_call.notified().await;
            let old_channel = self.channel();
            let new_channel =
                Channel::new(old_channel.endpoint().clone(), &ConnectOptions::default());
            // The old connection is tried again, because the driver may only have been busy during
            // the first request.
            if get_plugin_info(&old_channel).await.is_err()
                && matches!(get_plugin_info(&new_channel).await, Ok(Ok(_)))
                && get_plugin_info(&old_channel).await.is_err()
            {
                tracing::warn!("the connection to the driver does not respond; reconnecting");
                let is_new_socket = self
                    .socket_id
                    .lock()
                    .take()
                    .is_some_and(|old_id| self.current_socket_id() != Some(old_id));
                if is_new_socket {
                    self.abort_calls.notify_waiters();
                }
                self.channel.send_replace(new_channel);
            }
        }
    }

    /// Runs a gRPC call with this client's timeout, and records the result, from which outages of
    /// the storage backend are detected. Every error has a [`ReconcileError::grpc_code`].
    pub(crate) async fn call<T>(
        &self,
        grpc_call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, ReconcileError> {
        // The response type of each CSI method is named after the method.
        let response_type = type_name::<T>().rsplit(':').next().unwrap_or_default();
        let method = response_type.trim_end_matches("Response");
        call_tracking::record_call_start(method);
        let start = Instant::now();
        let call_timeout = self.call_timeout;
        // tonic panics if the details of an error are malformed.
        let mut grpc_call = pin!(timeout(
            call_timeout + DEADLINE_GRACE_PERIOD,
            AssertUnwindSafe(grpc_call).catch_unwind()
        ));
        let mut aborted = pin!(self.abort_calls.notified());
        let result = loop {
            tokio::select! {
                biased;
                result = &mut grpc_call => break result,
                () = &mut aborted => {
                    let message = "no response, and another process now owns the socket";
                    return Err(record_unreachable_driver(message));
                }
                () = sleep(CONNECTION_CHECK_TIMEOUT.min(call_timeout)) => self.slow_call.notify_one(),
            }
        };
        // From the outside in, the three results come from the timeout, `catch_unwind` and the
        // call. Only errors of the transport have a source.
        let has_response = matches!(&result, Ok(Ok(Err(status))) if status.source().is_none());
        // CloudNativePG fails a backup at an error without the words "timed out".
        let timed_out = || format!("timed out after {call_timeout:?}");
        let (code, message) = match result {
            Ok(Ok(Ok(response))) => {
                tracing::debug!(method, took = ?start.elapsed(), "driver responded");
                call_tracking::record_call_success(method);
                return Ok(response.into_inner());
            }
            // A healthy driver can cause this with a GOAWAY, which only the next call notices.
            Ok(Ok(Err(status))) if self.is_gated() && ConnectError::of(&status).is_some() => {
                call_tracking::record_unsent_call();
                return Err(ReconcileError::CallNotSent);
            }
            // At the deadline, grpc-go resets the stream, which is an error of the transport.
            Ok(Ok(Err(status))) if start.elapsed() >= call_timeout && status.source().is_some() => {
                (Code::DeadlineExceeded, timed_out())
            }
            // Many drivers return INTERNAL when their deadline passes, although the storage backend
            // continues the operation.
            Ok(Ok(Err(status))) if start.elapsed() >= call_timeout => {
                (Code::DeadlineExceeded, format!("{}: {}", timed_out(), status.message()))
            }
            // tonic reports UNKNOWN if the connection breaks after the headers of the response.
            Ok(Ok(Err(status)))
                if matches!(status.code(), Code::Unavailable | Code::Unknown) && !has_response =>
            {
                return Err(record_unreachable_driver(status.message()));
            }
            // The driver may have carried out a call whose response is broken.
            Ok(Ok(Err(status)))
                if !is_sent_error(&status)
                    && status.code() != Code::Cancelled
                    && METHODS_WITH_FINAL_ERRORS.contains(&method) =>
            {
                (Code::Unavailable, format!("cannot read the response: {}", status.message()))
            }
            Ok(Ok(Err(status))) => (status.code(), status.message().to_owned()),
            Ok(Err(_panic)) => (Code::Unavailable, "the driver's error cannot be read".to_owned()),
            Err(_elapsed) => (Code::DeadlineExceeded, timed_out()),
        };
        Err(record_failed_call(code, message, has_response))
    }

    /// Calls GetCapacity for a StorageClass in a topology segment.
    pub(crate) async fn get_class_capacity(
        &self,
        class: &StorageClass,
        segment: Option<&Topology>,
    ) -> Result<CapacityReport, ReconcileError> {
        // Invalid reserved parameters are ignored here. They are reported on the PVC, and that
        // report happens only after the scheduler has found a node with capacity.
        self.get_capacity(parameters_for_driver(class.parameters.iter().flatten()), segment).await
    }

    /// Calls GetCapacity for a topology segment, and passes `parameters` to the driver unfiltered.
    pub(crate) async fn get_capacity(
        &self,
        parameters: HashMap<String, String>,
        segment: Option<&Topology>,
    ) -> Result<CapacityReport, ReconcileError> {
        let request = GetCapacityRequest {
            parameters,
            accessible_topology: segment.cloned(),
            ..GetCapacityRequest::default()
        };
        let mut controller = self.controller();
        let mut reason_bytes = None;
        let grpc_call = async {
            let response = controller.get_capacity(request).await?;
            reason_bytes =
                response.metadata().get_bin(NO_CAPACITY).and_then(|value| value.to_bytes().ok());
            Ok(response)
        };
        let response = self.call(grpc_call).await?;
        let no_capacity_reason =
            reason_bytes.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        Ok(CapacityReport { response, no_capacity_reason })
    }

    /// Queries the driver's name and capabilities. For a driver with local volumes, also queries
    /// the node's name and topology.
    ///
    /// If `is_starting` and without `--gate-on-readiness`, this function also calls Probe, and fails
    /// if the driver is not ready. With that flag, detaching must not wait for the driver's
    /// readiness, so [`Self::confirm_readiness`] calls Probe instead.
    pub(super) async fn describe_driver(
        &self,
        config: &ResolvedConfig,
        is_starting: bool,
    ) -> Result<DriverInfo, ReconcileError> {
        let mut identity = IdentityClient::new(self.intercepted_channel());
        let info = self.call(identity.get_plugin_info(GetPluginInfoRequest {})).await?;
        *self.socket_id.lock() = self.current_socket_id();
        self.metrics.set_plugin(&info);
        let name = self.name.lock().insert(info.name).clone();
        let gates_on_readiness = *config.gate_on_readiness.borrow();
        if is_starting && !gates_on_readiness {
            self.check_probe().await?;
        }

        let request = GetPluginCapabilitiesRequest {};
        let response = self.call(identity.get_plugin_capabilities(request)).await?;
        let declares = |expected: Service| {
            response.capabilities.iter().any(|capability| match capability.r#type {
                Some(PluginType::Service(service)) => service.r#type() == expected,
                _ => false,
            })
        };
        let has_topology = declares(Service::VolumeAccessibilityConstraints);
        let capabilities =
            self.controller_capabilities(declares(Service::ControllerService)).await?;

        let mut provisioner_identity = format!("{}-{name}", config.process_id);
        let scope = if config.deployment == DeploymentMode::PerNode {
            let node = self.describe_node(config, has_topology).await?;
            provisioner_identity = format!("{provisioner_identity}-{}", node.name);
            ManagedScope::Node(node)
        } else {
            ManagedScope::Cluster { has_topology: has_topology && config.features.topology }
        };
        let has_group_snapshots =
            config.manages_group_snapshots() && self.supports_group_snapshots().await?;
        Ok(DriverInfo { name, scope, capabilities, has_group_snapshots, provisioner_identity })
    }

    /// Calls Probe, and fails if the driver is not ready.
    pub(super) async fn check_probe(&self) -> Result<(), ReconcileError> {
        let mut identity = IdentityClient::new(self.intercepted_channel());
        if self.call(identity.probe(ProbeRequest {})).await?.ready == Some(false) {
            return Err(ReconcileError::Pending("Probe returned ready=false"));
        }
        Ok(())
    }

    /// Calls NodeGetCapabilities, and returns whether the driver supports NodeExpandVolume.
    pub(super) async fn has_node_expansion(&self) -> Result<bool, ReconcileError> {
        use csi_proto::csi::v1::node_service_capability::Type;
        let request = NodeGetCapabilitiesRequest {};
        let response = self.call(self.node().node_get_capabilities(request)).await?;
        let mut capabilities =
            response.capabilities.iter().filter_map(|capability| capability.r#type);
        Ok(capabilities.any(|Type::Rpc(rpc)| rpc.r#type() == NodeCapability::ExpandVolume))
    }

    /// Calls ControllerGetCapabilities. `is_declared` says whether the driver declares
    /// CONTROLLER_SERVICE; some drivers serve the call without that.
    async fn controller_capabilities(
        &self,
        is_declared: bool,
    ) -> Result<Vec<ControllerCapability>, ReconcileError> {
        let request = ControllerGetCapabilitiesRequest {};
        let response = match self.call(self.controller().controller_get_capabilities(request)).await
        {
            // The driver has no Controller service, because its volumes need none.
            Err(ReconcileError::Driver(Code::Unimplemented, _)) => Default::default(),
            // The stub of an undeclared service may return any error.
            Err(ReconcileError::Driver(code, _))
                if !is_declared && !UNKNOWN_OUTCOME_CODES.contains(&code) =>
            {
                Default::default()
            }
            result => result?,
        };
        let capabilities = response.capabilities.into_iter().filter_map(|capability| {
            let ControllerType::Rpc(rpc) = capability.r#type?;
            Some(rpc.r#type())
        });
        let mut capabilities: Vec<_> = capabilities.collect();
        // The capabilities are sorted, so that a different order does not count as a changed
        // driver.
        capabilities.sort();
        Ok(capabilities)
    }

    /// Returns whether the driver supports group snapshots.
    ///
    /// Like csi-snapshotter, this calls the GroupController service directly, because not every
    /// driver with that service declares it as a plugin capability.
    async fn supports_group_snapshots(&self) -> Result<bool, ReconcileError> {
        use csi_proto::csi::v1::group_controller_service_capability::{Type, rpc};
        let request = GroupControllerGetCapabilitiesRequest {};
        let result =
            self.call(self.group_controller().group_controller_get_capabilities(request)).await;
        let response = match result {
            // After any final error except UNIMPLEMENTED, support is assumed. The first call for a
            // group snapshot then shows whether the service works.
            Err(ReconcileError::Driver(code, _)) if !UNKNOWN_OUTCOME_CODES.contains(&code) => {
                return Ok(code != Code::Unimplemented);
            }
            result => result?,
        };
        let mut capabilities =
            response.capabilities.iter().filter_map(|capability| capability.r#type);
        Ok(capabilities.any(|Type::Rpc(capability)| {
            capability.r#type() == rpc::Type::CreateDeleteGetVolumeGroupSnapshot
        }))
    }

    /// Queries the name and topology of the local node, for a driver with local volumes. Fails if
    /// the driver reports no topology.
    async fn describe_node(
        &self,
        config: &ResolvedConfig,
        has_topology: bool,
    ) -> Result<LocalNode, ReconcileError> {
        let name = config.node_name.clone();
        // csi-snapshotter selects the snapshots of its node only by their label, and needs no
        // topology.
        if config.settings.node_deployment
            && config.controllers == [Controller::Snapshotter]
            && let Some(name) = name
        {
            return Ok(LocalNode { name, topology: Default::default() });
        }
        let hint = "to manage the volumes of all nodes, set --leader-election";
        let info = self.call(self.node().node_get_info(NodeGetInfoRequest::default())).await;
        let info = info.map_err(|error| format!("NodeGetInfo: {error}; {hint}"))?;
        match info
            .accessible_topology
            .filter(|topology| has_topology && !topology.segments.is_empty())
        {
            Some(topology) => Ok(LocalNode { name: name.unwrap_or(info.node_id), topology }),
            // Without a topology, pods could use a volume on other nodes too, and no node would
            // delete the volume.
            None => Err(format!("volumes on a node need a topology; {hint}").into()),
        }
    }
}

/// Waits until the connection of `channel` is closed, or until `replacements` has another channel.
async fn wait_until_lost(channel: Channel, mut replacements: watch::Receiver<Channel>) {
    tokio::select! {
        () = channel.closed() => {}
        _ = replacements.changed() => {}
    }
}

/// Records a failed driver call for the detection of storage outages, and returns the call's error.
/// The message of a timeout also quotes an earlier, more informative error for the same object, if
/// there is one.
fn record_failed_call(code: Code, message: String, has_response: bool) -> ReconcileError {
    let error = ReconcileError::Driver(code, message.clone());
    match call_tracking::record_call_failure(&error, has_response) {
        Some(earlier) => {
            ReconcileError::Driver(code, format!("{message}; the last error was {earlier}"))
        }
        None => error,
    }
}

/// Records a call that has failed for lack of a connection, and returns the call's error.
fn record_unreachable_driver(message: &str) -> ReconcileError {
    let error = ReconcileError::DriverUnreachable(message.to_owned());
    call_tracking::record_call_failure(&error, false);
    error
}

#[cfg(test)]
mod tests {
    use tokio::net::UnixListener;

    use super::*;

    #[tokio::test]
    async fn any_error_of_a_driver_call_is_reported_as_deadline_exceeded_if_the_calls_timeout_has_already_expired()
     {
        let client =
            DriverClient::new("/none.sock".parse().unwrap(), Duration::ZERO, Metrics::default());
        let reset = Status::from_error(Box::new(std::io::Error::other("stream no longer needed")));
        for (status, expected) in [
            (reset, "DEADLINE_EXCEEDED: timed out after 0ns"),
            (
                Status::internal("array is slow"),
                "DEADLINE_EXCEEDED: timed out after 0ns: array is slow",
            ),
        ] {
            let error = client.call::<()>(async { Err(status) }).await.unwrap_err();
            assert_eq!(error.to_string(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_driver_client_reconnects_if_the_old_driver_hangs_and_a_new_driver_listens_at_the_same_path()
     {
        let directory =
            tempfile::tempdir_in(grpc_socket::temp_dir("/.tmp123456/csi.sock".len())).unwrap();
        let endpoint = Endpoint::from_path(directory.path().join("csi.sock")).unwrap();
        let hanging_listener = UnixListener::bind(endpoint.path()).unwrap();
        let client =
            DriverClient::new(endpoint.clone(), Duration::from_secs(600), Metrics::default());
        *client.socket_id.lock() = client.current_socket_id();
        let probe = async || {
            client
                .call(IdentityClient::new(client.intercepted_channel()).probe(ProbeRequest {}))
                .await
        };
        let replace_driver = async {
            let (connection, _) = hanging_listener.accept().await.unwrap();
            connection.writable().await.unwrap();
            // The hanging driver sends only an empty HTTP/2 SETTINGS frame.
            connection.try_write(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).unwrap();
            std::fs::remove_file(endpoint.path()).unwrap();
            let options = csi_identity::Options { endpoint, ..Default::default() };
            let driver = csi_identity::Plugin::new("disk.acme.io", "1").unwrap();
            driver.run_until(options, std::future::pending()).await
        };
        let calls = async {
            assert_eq!(probe().await.unwrap_err().grpc_code(), Some(Code::Unavailable));
            probe().await
        };
        tokio::select! {
            result = replace_driver => panic!("{result:?}"),
            never = client.keep_connected() => never,
            result = timeout(Duration::from_secs(45), calls) => assert!(result.unwrap().is_ok()),
        }
    }
}
