//! Makes all test calls on one socket of a driver, and records the responses.
//!
//! The calls become more disruptive step by step: each RPC once, then repeated calls, then
//! cancelled calls and lost connections. If a step breaks the driver, the remaining steps are
//! skipped, so that one bug causes only one finding. If the driver ends, the step is recorded.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use csi_identity::Endpoint;
use csi_proto::csi::v1::controller_service_capability::rpc::Type as ControllerRpc;
use csi_proto::csi::v1::identity_client::IdentityClient;
use csi_proto::csi::v1::node_service_capability::rpc::Type as NodeRpc;
use csi_proto::csi::v1::plugin_capability::service::Type as Service;
use csi_proto::csi::v1::{GetPluginInfoRequest, ProbeResponse, ValidateVolumeCapabilitiesRequest};
use futures_util::future::join_all;
use grpc_socket::{Authority, Channel, ConnectError, ConnectOptions};
use prost::Message;
use tokio::time::{Instant, sleep};

use super::client::{CallTarget, GrpcConnection, RecordingClient};
use super::role::{CallScope, Role};
use super::{Answers, Call, Failure, ObserveOptions, Socket};

/// The maximum number of times that a call is repeated, to find responses that change.
const REPEATS: u32 = 100;
/// The approximate time that the repetitions of one RPC may take together.
const REPEAT_TIME_BUDGET: Duration = Duration::from_millis(400);

/// The duration above which even a gentle observation measures a call again. external-attacher
/// allows one second for two calls.
const SLOW_CALL: Duration = Duration::from_millis(500);

/// How long to wait for Probe to return `ready=true`, if the driver was already running.
pub(super) const READY_TIMEOUT: Duration = Duration::from_secs(2);

/// The minimum duration of a Probe call that counts as slow. A slow Probe leaves enough time to
/// test whether the driver responds to another call meanwhile.
const SLOW_PROBE: Duration = Duration::from_millis(200);

/// The number of clients that call Probe at the same time, and the number of clients that
/// disconnect during a call.
const CONCURRENT_CALLERS: usize = 8;

/// How long to keep calling Probe after clients have disconnected. A driver may still respond once
/// before it crashes.
const CRASH_WATCH_TIME: Duration = Duration::from_millis(100);

/// The secret that is sent to the driver, to check that the driver's errors do not contain it.
pub(crate) const MARKER_SECRET: &str = "csi-identity-verify-secret";

const PROBE: &str = "Identity/Probe";

/// The RPCs that a driver has to implement for each capability of the Controller service.
const CONTROLLER_RPCS: &[(ControllerRpc, &[&str])] = &[
    (ControllerRpc::CreateDeleteVolume, &["Controller/CreateVolume", "Controller/DeleteVolume"]),
    (
        ControllerRpc::PublishUnpublishVolume,
        &["Controller/ControllerPublishVolume", "Controller/ControllerUnpublishVolume"],
    ),
    (ControllerRpc::ListVolumes, &["Controller/ListVolumes"]),
    (ControllerRpc::GetCapacity, &["Controller/GetCapacity"]),
    (
        ControllerRpc::CreateDeleteSnapshot,
        &["Controller/CreateSnapshot", "Controller/DeleteSnapshot"],
    ),
    (ControllerRpc::ListSnapshots, &["Controller/ListSnapshots"]),
    (ControllerRpc::ExpandVolume, &["Controller/ControllerExpandVolume"]),
    (ControllerRpc::GetVolume, &["Controller/ControllerGetVolume"]),
    (ControllerRpc::ModifyVolume, &["Controller/ControllerModifyVolume"]),
    (ControllerRpc::GetSnapshot, &["Controller/GetSnapshot"]),
    (ControllerRpc::GetVolumeHealth, &["Controller/ControllerGetVolumeHealth"]),
    (ControllerRpc::ListVolumeHealth, &["Controller/ControllerListVolumeHealth"]),
    (ControllerRpc::GetNodeInfo, &["Controller/ControllerGetNodeInfo"]),
];

/// The RPCs that a driver has to implement for each capability of the Node service.
const NODE_RPCS: &[(NodeRpc, &[&str])] = &[
    (NodeRpc::StageUnstageVolume, &["Node/NodeStageVolume", "Node/NodeUnstageVolume"]),
    (NodeRpc::GetVolumeStats, &["Node/NodeGetVolumeStats"]),
    (NodeRpc::ExpandVolume, &["Node/NodeExpandVolume"]),
    (NodeRpc::GetVolumeHealth, &["Node/NodeGetVolumeHealth"]),
    (NodeRpc::GetStorageHealth, &["Node/NodeGetStorageHealth"]),
];

/// The recorded responses from the one or two sockets of a driver.
pub(super) struct ObservedSockets {
    pub(super) plugin: Socket,
    /// The responses from the socket of the Controller service, if that service has its own socket.
    pub(super) controller: Option<Socket>,
}

/// Calls the driver and records its responses: first on the main socket, and then on the separate
/// socket of the Controller service, if there is one. `ready_timeout` limits the total wait for the
/// driver to become ready, but the second socket gets at least [`READY_TIMEOUT`].
///
/// With two sockets, neither gets the calls of the other's services.
pub(super) async fn observe_sockets(
    plugin: &Endpoint,
    controller: Option<&Endpoint>,
    scope: CallScope,
    options: &ObserveOptions,
    ready_timeout: Duration,
) -> io::Result<ObservedSockets> {
    let deadline = Instant::now() + ready_timeout.min(Duration::from_secs(u32::MAX.into()));
    let Some(controller) = controller else {
        let plugin = observe(plugin, scope, options, ready_timeout).await?;
        return Ok(ObservedSockets { plugin, controller: None });
    };
    let plugin = observe(plugin, scope.without_controller(), options, ready_timeout).await?;
    let controller = if plugin.end().is_some() {
        // The same process may have served both sockets.
        Socket { unusable: plugin.unusable.clone(), ..Socket::new(controller.path()) }
    } else {
        let ready_timeout = deadline.saturating_duration_since(Instant::now()).max(READY_TIMEOUT);
        let scope = CallScope { role: Role::Controller, ..scope };
        observe(controller, scope, options, ready_timeout).await?
    };
    Ok(ObservedSockets { plugin, controller: Some(controller) })
}

/// Makes all test calls on one socket of the driver, and returns their results. Waits up to
/// `ready_timeout` for Probe to return `ready=true`.
pub(super) async fn observe(
    endpoint: &Endpoint,
    scope: CallScope,
    options: &ObserveOptions,
    ready_timeout: Duration,
) -> io::Result<Socket> {
    let mut socket = Socket::new(endpoint.path());
    let connect_options = ConnectOptions { timeout: options.timeout, ..Default::default() };
    // This channel stays open until the end, because a faulty driver may exit when a client
    // disconnects.
    let channel = Channel::new(endpoint.clone(), &connect_options);
    match channel.connect().await {
        Ok(()) => {}
        Err(error @ ConnectError::NotGrpc { .. }) => {
            socket.unusable = Some(error.to_string());
            return Ok(socket);
        }
        Err(error) => return Err(io::Error::other(error)),
    }
    let target = CallTarget { endpoint, timeout: options.timeout };
    let mut client = RecordingClient::connect(target).await.map_err(io::Error::other)?;
    socket.call_each_rpc_once(&mut client, scope).await;
    if options.gentle {
        repeat_if_slow(&mut client, &mut socket.info).await;
        repeat_if_slow(&mut client, &mut socket.capabilities).await;
        repeat_if_slow(&mut client, &mut socket.probe).await;
        repeat_if_slow(&mut client, &mut socket.controller).await;
    } else {
        socket.wait_until_ready(&mut client, ready_timeout).await;
        socket.make_disruptive_calls(&mut client, options).await;
    }
    socket.unusable = client.find_end().await.map(str::to_owned);
    Ok(socket)
}

impl Socket {
    /// Returns a value that has only the path and the file permissions of a driver's socket. The
    /// results of calls are added later.
    pub(crate) fn new(path: &Path) -> Self {
        let mode = |path: &Path| path.metadata().ok().map(|metadata| metadata.mode() & 0o7777);
        Self {
            path: path.display().to_string(),
            mode: mode(path),
            directory_mode: path.parent().filter(|parent| !is_empty_dir(parent)).and_then(mode),
            unusable: None,
            info: Answers::not_called("Identity/GetPluginInfo"),
            capabilities: Answers::not_called("Identity/GetPluginCapabilities"),
            probe: Answers::not_called(PROBE),
            controller: Answers::not_called("Controller/ControllerGetCapabilities"),
            node: Answers::not_called("Node/NodeGetCapabilities"),
            node_info: Answers::not_called("Node/NodeGetInfo"),
            group_controller: Answers::not_called("GroupController/GroupControllerGetCapabilities"),
            snapshot_metadata: Answers::not_called("SnapshotMetadata/GetMetadataAllocated"),
            lost_connections: 0,
            path_authority: Answers::not_called("Identity/GetPluginInfo"),
            encoded_authority: Answers::not_called("Identity/GetPluginInfo"),
            probe_at_once: Answers::not_called(PROBE),
            probe_during_open_call: Answers::not_called(PROBE),
            info_during_probe: Answers::not_called("Identity/GetPluginInfo"),
            probe_after_cancel: Answers::not_called(PROBE),
            probe_after_lost_client: Answers::not_called(PROBE),
            declared_rpcs: Vec::new(),
            with_secret: Answers::not_called("Controller/ValidateVolumeCapabilities"),
        }
    }

    /// Calls each RPC in the scope once that describes the driver or shows whether a service
    /// exists.
    async fn call_each_rpc_once(&mut self, client: &mut RecordingClient<'_>, scope: CallScope) {
        client.record_empty_call(&mut self.info).await;
        client.record_empty_call(&mut self.capabilities).await;
        client.record_empty_call(&mut self.probe).await;
        if self.hangs() {
            // Each further call would also wait for the whole timeout.
            return;
        }
        if scope.has_controller() {
            client.record_empty_call(&mut self.controller).await;
        }
        if scope.has_node() {
            client.record_empty_call(&mut self.node).await;
            client.record_empty_call(&mut self.node_info).await;
        }
        let may_call = |service| {
            scope.has_controller()
                && (scope.has_undeclared || self.capabilities.declares(service) == Ok(true))
        };
        if may_call(Service::GroupControllerService) {
            client.record_empty_call(&mut self.group_controller).await;
        }
        if may_call(Service::SnapshotMetadataService) {
            client.record_empty_call(&mut self.snapshot_metadata).await;
        }
    }

    /// Makes the calls that a gentle observation leaves out. Returns as soon as later calls would
    /// fail for the same reason as an earlier call.
    async fn make_disruptive_calls(
        &mut self,
        client: &mut RecordingClient<'_>,
        options: &ObserveOptions,
    ) {
        self.repeat_calls(client).await;
        self.lost_connections = client.lost_connections;
        if self.lost_connections > 0 {
            return;
        }
        if self.controller.first().is_ok() {
            let secrets = [("password".to_owned(), MARKER_SECRET.to_owned())].into();
            let request = ValidateVolumeCapabilitiesRequest { secrets, ..Default::default() };
            client.record_call(&mut self.with_secret, &request).await;
        }
        if options.empty_requests {
            self.call_declared_rpcs(client).await;
        }
        if self.probe.first().is_ok() {
            self.abandon_calls(client).await;
            let after_cancel = self.probe_after_cancel.failures();
            if after_cancel.chain(self.probe_after_lost_client.failures()).next().is_some()
                || client.find_end().await.is_some()
            {
                return;
            }
            client.step = "during concurrent calls of Probe".to_owned();
            self.probe_concurrently(client.target).await;
            self.call_during_other_calls(client).await;
        }
        if self.info.first().is_ok() && client.find_end().await.is_none() {
            client.step = "during GetPluginInfo with the socket's path as authority".to_owned();
            self.try_authorities(client.target).await;
        }
    }

    /// Repeats Probe while it returns `ready=false`, until the timeout expires.
    async fn wait_until_ready(&mut self, client: &mut RecordingClient<'_>, timeout: Duration) {
        let started = Instant::now();
        let is_starting = |call: &Call<ProbeResponse>| {
            matches!(call.result, Ok(ProbeResponse { ready: Some(false) }))
        };
        while self.probe.calls.last().is_some_and(is_starting)
            && started.elapsed() < timeout
            && client.connection().await.is_ok()
        {
            sleep(Duration::from_millis(100)).await;
            client.record_empty_call(&mut self.probe).await;
        }
    }

    /// Repeats the Identity calls and NodeGetInfo, to find responses that change or begin to fail.
    /// ControllerGetCapabilities is repeated to measure its duration, because a busy machine can
    /// delay a single call.
    async fn repeat_calls(&mut self, client: &mut RecordingClient<'_>) {
        repeat_call(client, &mut self.info, REPEATS).await;
        repeat_call(client, &mut self.capabilities, REPEATS).await;
        repeat_call(client, &mut self.probe, REPEATS).await;
        repeat_call(client, &mut self.node_info, REPEATS / 10).await;
        if self.controller.first().is_ok() {
            repeat_call(client, &mut self.controller, REPEATS / 10).await;
        }
    }

    /// Calls GetPluginInfo with the socket's path as `:authority`, once plain and once
    /// percent-encoded.
    async fn try_authorities(&mut self, CallTarget { endpoint, timeout }: CallTarget<'_>) {
        for (record, authority) in [
            (&mut self.path_authority, Authority::Path),
            (&mut self.encoded_authority, Authority::EncodedPath),
        ] {
            let options = ConnectOptions { authority, ..ConnectOptions::default() };
            let mut client = IdentityClient::new(Channel::new(endpoint.clone(), &options));
            let started = Instant::now();
            let call = client.get_plugin_info(GetPluginInfoRequest {});
            let result = match tokio::time::timeout(timeout, call).await {
                Ok(Ok(response)) => Ok(response.into_inner()),
                Ok(Err(status)) => Err(Failure::Lost(status.message().to_owned())),
                Err(_elapsed) => Err(Failure::TimedOut(timeout)),
            };
            record.calls.push(Call { result, took: started.elapsed() });
        }
    }

    /// Calls Probe from several clients at the same time.
    async fn probe_concurrently(&mut self, target: CallTarget<'_>) {
        // Each caller has its own connection, as separate processes do.
        self.probe_at_once.calls =
            join_all((0..CONCURRENT_CALLERS).map(|_| probe_on_new_connection(target))).await;
    }

    /// Tests whether one call blocks another: calls Probe while a second call is still open. If
    /// Probe is slow, this also calls GetPluginInfo during a Probe.
    async fn call_during_other_calls(&mut self, client: &mut RecordingClient<'_>) {
        if let Ok(connection) = client.connection().await
            && let Ok(_open_call) = connection.start_calls(PROBE, 1, 0).await
        {
            client.record_empty_call(&mut self.probe_during_open_call).await;
        }
        if self.probe.fastest() >= Some(SLOW_PROBE) && client.connection().await.is_ok() {
            let target = client.target;
            let info = async {
                // This delay lets the Probe reach the driver first.
                sleep(SLOW_PROBE / 4).await;
                client.record_empty_call(&mut self.info_during_probe).await;
            };
            tokio::join!(probe_on_new_connection(target), info);
        }
    }

    /// Cancels calls, and then closes connections in the middle of calls. After each step, Probe
    /// shows whether the driver still works.
    async fn abandon_calls(&mut self, client: &mut RecordingClient<'_>) {
        let Ok(connection) = client.connection().await else { return };
        drop(connection.start_calls(PROBE, CONCURRENT_CALLERS, CONCURRENT_CALLERS).await);
        client.step = "after calls of Probe were cancelled".to_owned();
        self.probe_after_cancel.calls.push(client.call(PROBE, &()).await);
        if self.probe_after_cancel.first().is_err() {
            return;
        }
        client.step = "after clients disconnected during Probe".to_owned();
        for _ in 0..CONCURRENT_CALLERS {
            if let Ok(mut connection) = GrpcConnection::open(client.target).await {
                let calls = connection.start_calls(PROBE, 1, 1).await;
                // The connection is closed first, so that the driver receives no cancellation of
                // the calls.
                connection.close().await;
                drop(calls);
            }
        }
        let started = Instant::now();
        while self.probe_after_lost_client.failures().next().is_none() {
            self.probe_after_lost_client.calls.push(probe_on_new_connection(client.target).await);
            sleep(CRASH_WATCH_TIME / 10).await;
            if started.elapsed() >= CRASH_WATCH_TIME {
                break;
            }
        }
    }

    /// Calls each storage RPC that the driver declares, with an empty request. This changes
    /// nothing, because a correct driver rejects the request or only returns information.
    async fn call_declared_rpcs(&mut self, client: &mut RecordingClient<'_>) {
        let controller = CONTROLLER_RPCS
            .iter()
            .filter(|(capability, _)| self.controller.declares(*capability) == Ok(true))
            .map(|(capability, rpcs)| (capability.as_str_name(), *rpcs));
        let node = NODE_RPCS
            .iter()
            .filter(|(capability, _)| self.node.declares(*capability) == Ok(true))
            .map(|(capability, rpcs)| (capability.as_str_name(), *rpcs));
        for (capability, rpcs) in controller.chain(node) {
            for rpc in rpcs {
                let mut record = Answers::not_called(rpc);
                client.record_empty_call(&mut record).await;
                self.declared_rpcs.push((capability, record));
            }
        }
    }
}

/// Repeats an implemented RPC up to `times` times. Stops early after a timeout, or when
/// [`REPEAT_TIME_BUDGET`] is used up.
async fn repeat_call<T: Message + Default>(
    client: &mut RecordingClient<'_>,
    record: &mut Answers<T>,
    times: u32,
) {
    if record.is_served() != Some(true) {
        return;
    }
    for done in 1..=times {
        client.record_empty_call(record).await;
        let hangs = record.failures().any(|error| matches!(error.failure, Failure::TimedOut(_)));
        // The budget is measured with the fastest call. Otherwise a busy machine would cause fewer
        // calls, and could hide a bug of the driver.
        if hangs || record.fastest().unwrap_or_default() * done > REPEAT_TIME_BUDGET {
            return;
        }
    }
}

/// Repeats a successful but slow call once, because the delay can come from a busy machine.
async fn repeat_if_slow<T: Message + Default>(
    client: &mut RecordingClient<'_>,
    record: &mut Answers<T>,
) {
    if record.first().is_ok() && record.fastest() > Some(SLOW_CALL) {
        client.record_empty_call(record).await;
    }
}

/// Calls Probe on a new connection, and returns the result with its duration.
async fn probe_on_new_connection(target: CallTarget<'_>) -> Call<ProbeResponse> {
    let started = Instant::now();
    let result = async { GrpcConnection::open(target).await?.call(PROBE, &()).await }.await;
    Call { result, took: started.elapsed() }
}

/// Whether a directory is an emptyDir volume. An emptyDir always has mode 0777, which is harmless
/// because only its pod can reach the directory.
fn is_empty_dir(directory: &Path) -> bool {
    const EMPTY_DIR_COMPONENT: &str = "/kubernetes.io~empty-dir/";
    let Ok(directory) = directory.canonicalize() else { return false };
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let is_mounted_here = |line: &str| line.split(' ').nth(4) == directory.to_str();
    directory.to_string_lossy().contains(EMPTY_DIR_COMPONENT)
        || mounts.lines().any(|line| line.contains(EMPTY_DIR_COMPONENT) && is_mounted_here(line))
}
