//! Makes the calls that the kubelet and the sidecars make to a driver, and records every response.
//!
//! The recorded responses of one driver are called an [`Observation`].

mod client;
mod process;
mod role;
mod socket;

use std::fmt;
use std::io;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use csi_identity::{Endpoint, code_name};
use csi_proto::csi::v1::controller_service_capability as controller;
use csi_proto::csi::v1::node_service_capability as node;
use csi_proto::csi::v1::plugin_capability as plugin;
use csi_proto::csi::v1::{
    ControllerGetCapabilitiesResponse, GetMetadataAllocatedResponse, GetPluginCapabilitiesResponse,
    GetPluginInfoResponse, GroupControllerGetCapabilitiesResponse, NodeGetCapabilitiesResponse,
    NodeGetInfoResponse, ProbeResponse,
};
use tonic::Code;

use self::role::CallScope;
use crate::Launch;
use crate::launcher::has_no_server;

pub(crate) use client::{FailedCall, call_once, describe_end};
pub use role::Role;
pub(crate) use socket::MARKER_SECRET;

/// The recorded responses of a driver. [`Report::new`](crate::Report::new) checks them against the
/// rules, and [`explain`](crate::explain()) predicts how the kubelet and the sidecars react to
/// them.
#[derive(Clone, Debug)]
pub struct Observation {
    /// The responses from the driver's main socket.
    pub plugin: Socket,
    /// The responses from the socket of the Controller service, if that service has its own socket.
    pub controller: Option<Socket>,
    /// Whether the driver is known to have no other sockets than those that were called. If true, a
    /// service that is on none of these sockets counts as missing.
    pub complete: bool,
    /// How the driver started and stopped, or why it did not start. This is `None` if the driver
    /// was already running.
    pub process: Option<Result<Process, String>>,
    /// How long it took to call the driver and to record all its responses.
    pub took: Duration,
}

/// The options for [`observe`].
#[derive(Clone, Debug)]
pub struct ObserveOptions {
    /// The socket with the Controller service, which may be the driver's main socket. If this is
    /// `None`, a declared service that is missing is not reported, because the driver may serve it
    /// on an unknown socket.
    pub controller: Option<Endpoint>,
    /// The shell command that starts the driver. The command gets `CSI_ENDPOINT` in its
    /// environment. The driver is stopped after the observation.
    pub command: Option<String>,
    /// How long to wait for each response.
    pub timeout: Duration,
    /// Whether to call each RPC only once, and to skip the tests that could disturb a driver in
    /// production. Only a call that succeeds slowly may be made a second time.
    pub gentle: bool,
    /// Whether to call the storage RPCs that the driver declares, with empty requests.
    pub empty_requests: bool,
}

impl Default for ObserveOptions {
    fn default() -> Self {
        Self {
            controller: None,
            command: None,
            timeout: Duration::from_secs(5),
            gentle: false,
            empty_requests: false,
        }
    }
}

/// The recorded responses from one socket of a driver.
#[derive(Clone, Debug)]
pub struct Socket {
    /// The path of the socket.
    pub path: String,
    /// The reason why no call could be made on this socket, or no further call after the driver's
    /// [end](Self::end).
    pub unusable: Option<String>,
    /// The permission bits of the socket file.
    pub mode: Option<u32>,
    /// The permission bits of the socket's directory. This is `None` if the directory is a pod's
    /// emptyDir.
    pub directory_mode: Option<u32>,
    /// The calls of GetPluginInfo.
    pub info: Answers<GetPluginInfoResponse>,
    /// The calls of GetPluginCapabilities.
    pub capabilities: Answers<GetPluginCapabilitiesResponse>,
    /// The calls of Probe.
    pub probe: Answers<ProbeResponse>,
    /// The calls of ControllerGetCapabilities.
    pub controller: Answers<ControllerGetCapabilitiesResponse>,
    /// The calls of NodeGetCapabilities.
    pub node: Answers<NodeGetCapabilitiesResponse>,
    /// The calls of NodeGetInfo.
    pub node_info: Answers<NodeGetInfoResponse>,
    /// The calls of GroupControllerGetCapabilities.
    pub group_controller: Answers<GroupControllerGetCapabilitiesResponse>,
    /// The calls of GetMetadataAllocated. They show whether the SnapshotMetadata service exists,
    /// because that service has no RPC for capabilities.
    pub snapshot_metadata: Answers<GetMetadataAllocatedResponse>,
    /// How often the driver closed the connection between calls.
    pub lost_connections: usize,
    /// The call of GetPluginInfo that had the socket's path as `:authority`.
    pub path_authority: Answers<GetPluginInfoResponse>,
    /// The call of GetPluginInfo that had the percent-encoded path of the socket as `:authority`.
    pub encoded_authority: Answers<GetPluginInfoResponse>,
    /// The calls of Probe that eight clients made at the same time.
    pub probe_at_once: Answers<ProbeResponse>,
    /// The call of Probe that was made while the request of another call was unfinished.
    pub probe_during_open_call: Answers<ProbeResponse>,
    /// The call of GetPluginInfo that was made while a slow Probe was running.
    pub info_during_probe: Answers<GetPluginInfoResponse>,
    /// The call of Probe that was made after other calls were cancelled.
    pub probe_after_cancel: Answers<ProbeResponse>,
    /// The calls of Probe that were made after clients disconnected in the middle of a call.
    pub probe_after_lost_client: Answers<ProbeResponse>,
    /// The calls of the declared storage RPCs, each with the name of the capability that declares
    /// the RPC.
    pub declared_rpcs: Vec<(&'static str, Answers<()>)>,
    /// The result of a ValidateVolumeCapabilities call whose request had only a secret. It shows
    /// whether the driver exposes secrets in its errors.
    pub with_secret: Answers<()>,
}

/// The results of all calls of one RPC.
#[derive(Clone, Debug)]
pub struct Answers<T> {
    /// The name of the RPC with its service, such as `Identity/Probe`.
    pub rpc: &'static str,
    /// The calls in the order in which they were made. The list is empty if the RPC was not called.
    pub calls: Vec<Call<T>>,
}

/// The result and the duration of one gRPC call.
#[derive(Clone, Debug)]
pub struct Call<T> {
    /// The response, or the reason why the call failed.
    pub result: Result<T, Failure>,
    /// How long the call took.
    pub took: Duration,
}

/// The reason why a gRPC call returned no usable response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// The driver returned an error.
    #[error("{}{}{message}", code_name(*code), if message.is_empty() { "" } else { ": " })]
    Error {
        /// The gRPC code of the error.
        code: Code,
        /// The message of the error.
        message: String,
        /// Whether the error has gRPC error details, which CSI does not allow.
        has_details: bool,
    },
    /// The response violates the gRPC protocol.
    #[error("{0}")]
    NotGrpc(String),
    /// The response cannot be decoded as the message that csi.proto defines.
    #[error("{0}")]
    NotProtobuf(String),
    /// The driver reset the call, or the connection failed.
    #[error("{0}")]
    Lost(String),
    /// The driver did not respond within this timeout.
    #[error("no answer within {0:?}")]
    TimedOut(Duration),
    /// The call was not made.
    #[error("not called")]
    NotCalled,
}

/// The failure of a call, together with the name of its RPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NoAnswer<'a> {
    /// The name of the RPC with its service, such as `Identity/Probe`.
    pub rpc: &'static str,
    /// The reason why the call failed.
    pub failure: &'a Failure,
}

impl NoAnswer<'_> {
    /// Returns why something that depends on this call is not tested. If the socket's role has
    /// excluded the call, the text names the flags that include it.
    pub(crate) fn why_not_tested(&self) -> String {
        match (self.failure, self.rpc.split('/').next()) {
            (Failure::NotCalled, Some("Node")) => {
                "needs --role node on the node plugin's socket".to_owned()
            }
            (Failure::NotCalled, Some("Controller" | "GroupController" | "SnapshotMetadata")) => {
                "needs --role controller on the controller's socket".to_owned()
            }
            _ => self.to_string(),
        }
    }
}

impl fmt::Display for NoAnswer<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.rpc.rsplit('/').next().unwrap_or_default();
        match self.failure {
            Failure::Error { code: Code::Unimplemented, .. } => {
                write!(f, "{name} is not implemented")
            }
            Failure::NotCalled => write!(f, "{name} was not called"),
            failure => write!(f, "{name}: {failure}"),
        }
    }
}

/// The record of how a driver's process started, stopped and restarted.
#[derive(Clone, Debug)]
pub struct Process {
    /// How long the driver took from its start until it accepted connections.
    pub started_after: Duration,
    /// The names of the files that the driver created next to its socket.
    pub extra_files: Vec<String>,
    /// The driver's exit status after SIGTERM, or `None` if the driver kept running.
    pub exit_status: Option<ExitStatus>,
    /// The names of the files, including the socket, that the driver left in the socket's directory
    /// after SIGTERM.
    pub left_files: Vec<String>,
    /// The record of the driver's second start, or the reason why that start failed.
    pub restart: Result<Restart, String>,
}

/// The record of how a driver behaved when it was started again.
#[derive(Clone, Debug)]
pub struct Restart {
    /// The driver's responses after the restart.
    pub socket: Socket,
    /// Whether the running driver kept its socket while a second instance started.
    pub kept_socket: bool,
    /// How long a start took after a crash that left the old socket file, or why that start failed.
    pub after_crash: Result<Duration, String>,
}

/// Makes the calls that the kubelet and the sidecars make to a driver, and records the responses.
///
/// To test a driver with the default options, use [`verify`](crate::verify()), which calls this
/// function. It calls every CSI service, which can crash a driver that serves only some of them.
/// For a driver that is in use, call [`observe_role`].
///
/// # Errors
///
/// Fails if the driver cannot be reached, or if its command cannot be run. A driver's wrong
/// behaviour is not an error, but is recorded in the observation.
pub async fn observe(plugin: &Endpoint, options: &ObserveOptions) -> io::Result<Observation> {
    observe_with(plugin, options, &Launch::default()).await
}

/// Observes a driver like [`observe`], and uses `launch` to start [`ObserveOptions::command`].
///
/// # Errors
///
/// Fails in the same cases as [`observe`].
pub async fn observe_with(
    plugin: &Endpoint,
    options: &ObserveOptions,
    launch: &Launch,
) -> io::Result<Observation> {
    let scope = CallScope { role: Role::Both, has_undeclared: true };
    observe_scope(plugin, scope, options, launch).await
}

/// Observes a driver like [`observe_with`], but calls only the services that Kubernetes calls on a
/// socket with this role. The rules that need another service are not tested.
///
/// GroupController and SnapshotMetadata are called only if the driver declares them, or if
/// [`ObserveOptions::command`] starts the driver.
///
/// # Errors
///
/// Fails in the same cases as [`observe`].
pub async fn observe_role(
    plugin: &Endpoint,
    role: Role,
    options: &ObserveOptions,
    launch: &Launch,
) -> io::Result<Observation> {
    // The command does not start a controller that already listens.
    let has_undeclared = options.command.is_some() && options.controller.iter().all(has_no_server);
    observe_scope(plugin, CallScope { role, has_undeclared }, options, launch).await
}

async fn observe_scope(
    plugin: &Endpoint,
    scope: CallScope,
    options: &ObserveOptions,
    launch: &Launch,
) -> io::Result<Observation> {
    let started = Instant::now();
    let controller = options.controller.as_ref().filter(|controller| *controller != plugin);
    let (sockets, process) = match &options.command {
        Some(command) => {
            let starter = process::DriverStarter::new(command, plugin, controller, launch)?;
            let (sockets, process) = starter.observe(scope, options).await?;
            (sockets, Some(process))
        }
        None => {
            let timeout = socket::READY_TIMEOUT;
            (socket::observe_sockets(plugin, controller, scope, options, timeout).await?, None)
        }
    };
    Ok(Observation {
        plugin: sockets.plugin,
        controller: sockets.controller,
        complete: options.controller.is_some(),
        process,
        took: started.elapsed(),
    })
}

impl Observation {
    /// Returns each observed socket with a prefix for messages, such as `controller socket: `. The
    /// prefix is empty if the driver has only one socket.
    pub fn sockets(&self) -> impl Iterator<Item = (&'static str, &Socket)> {
        let name = if self.controller.is_some() { "plugin socket: " } else { "" };
        let controller = self.controller.iter().map(|socket| ("controller socket: ", socket));
        std::iter::once((name, &self.plugin)).chain(controller)
    }

    /// Returns the socket on which the Controller service is expected.
    pub fn controller_socket(&self) -> &Socket {
        self.controller.as_ref().unwrap_or(&self.plugin)
    }

    /// Whether the controller's socket is known, so that a service of the controller that is not on
    /// [that socket](Self::controller_socket) counts as missing.
    pub fn is_controller_socket_known(&self) -> bool {
        self.complete || (self.plugin.controller.was_called() && !self.plugin.node.was_called())
    }

    /// Returns the socket on which the driver has [ended](Socket::end), with a prefix for messages.
    pub(crate) fn ended_socket(&self) -> Option<(&'static str, &Socket)> {
        let restart = self.process.iter().flatten().flat_map(|process| &process.restart);
        let restarted = restart.map(|restart| ("after a restart: ", &restart.socket));
        self.sockets().chain(restarted).find(|(_, socket)| socket.end().is_some())
    }
}

/// Shows the driver's name and version, and the path of the socket.
impl fmt::Display for Socket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Ok(info) = self.info.first() {
            write!(f, "{} {} at ", info.name.escape_debug(), info.vendor_version.escape_debug())?;
        }
        write!(f, "{}", self.path)
    }
}

impl Socket {
    /// Returns a text that names the call at which the driver has ended, or `None` if the driver
    /// has survived all calls.
    pub fn end(&self) -> Option<&str> {
        if self.info.was_called() { self.unusable.as_deref() } else { None }
    }

    /// Whether all three Identity RPCs have timed out, after which no other service is called.
    pub(crate) fn hangs(&self) -> bool {
        let first_calls = [self.info.first().err(), self.capabilities.first().err()];
        let mut failures = first_calls.into_iter().chain([self.probe.first().err()]);
        failures.all(|error| matches!(error, Some(NoAnswer { failure: Failure::TimedOut(_), .. })))
    }

    /// Returns the failed calls of the Identity service.
    pub fn identity_failures(&self) -> impl Iterator<Item = NoAnswer<'_>> {
        self.info.failures().chain(self.capabilities.failures()).chain(self.probe.failures())
    }

    /// Returns the failed calls of all services.
    pub fn failures(&self) -> impl Iterator<Item = NoAnswer<'_>> {
        self.identity_failures()
            .chain(self.controller.failures())
            .chain(self.node.failures())
            .chain(self.node_info.failures())
            .chain(self.group_controller.failures())
            .chain(self.snapshot_metadata.failures())
            .chain(self.declared_rpcs.iter().flat_map(|(_, record)| record.failures()))
    }
}

impl<T> Answers<T> {
    /// Returns an empty record for an RPC that has not been called yet.
    pub(crate) fn not_called(rpc: &'static str) -> Self {
        Self { rpc, calls: Vec::new() }
    }

    /// Returns the name of the RPC without its service, such as `Probe`.
    pub fn name(&self) -> &'static str {
        self.rpc.rsplit('/').next().unwrap_or_default()
    }

    pub(crate) fn was_called(&self) -> bool {
        !self.calls.is_empty()
    }

    /// Returns the response of the first call.
    ///
    /// # Errors
    ///
    /// Fails if the first call failed, or if the RPC was not called.
    pub fn first(&self) -> Result<&T, NoAnswer<'_>> {
        let result = match self.calls.first() {
            Some(call) => call.result.as_ref(),
            None => Err(&Failure::NotCalled),
        };
        result.map_err(|failure| NoAnswer { rpc: self.rpc, failure })
    }

    /// Returns the responses of all successful calls.
    pub fn good(&self) -> impl Iterator<Item = &T> {
        self.calls.iter().filter_map(|call| call.result.as_ref().ok())
    }

    /// Returns the failures of all failed calls.
    pub fn failures(&self) -> impl Iterator<Item = NoAnswer<'_>> {
        let failures = self.calls.iter().filter_map(|call| call.result.as_ref().err());
        failures.map(|failure| NoAnswer { rpc: self.rpc, failure })
    }

    /// Returns the duration of the fastest call. This measures the driver best, because a busy
    /// machine slows down some calls but rarely all calls.
    pub fn fastest(&self) -> Option<Duration> {
        self.calls.iter().map(|call| call.took).min()
    }

    /// Whether the driver implements this RPC. Returns `None` if the first call got no response, or
    /// if the RPC was not called.
    pub fn is_served(&self) -> Option<bool> {
        match self.first().map_err(|error| error.failure) {
            Err(Failure::Error { code, .. }) => Some(*code != Code::Unimplemented),
            Ok(_) | Err(Failure::NotGrpc(_) | Failure::NotProtobuf(_)) => Some(true),
            Err(Failure::Lost(_) | Failure::TimedOut(_) | Failure::NotCalled) => None,
        }
    }
}

impl Answers<GetPluginCapabilitiesResponse> {
    /// Whether GetPluginCapabilities declares this service.
    ///
    /// # Errors
    ///
    /// Fails if the first call of GetPluginCapabilities failed or was not made.
    pub fn declares(&self, service: plugin::service::Type) -> Result<bool, NoAnswer<'_>> {
        let wanted = plugin::Type::Service(plugin::Service { r#type: service.into() });
        Ok(self
            .first()?
            .capabilities
            .iter()
            .any(|capability| capability.r#type.as_ref() == Some(&wanted)))
    }

    /// Whether GetPluginCapabilities declares this type of volume expansion, online or offline.
    ///
    /// # Errors
    ///
    /// Fails if the first call of GetPluginCapabilities failed or was not made.
    pub fn declares_expansion(
        &self,
        expansion: plugin::volume_expansion::Type,
    ) -> Result<bool, NoAnswer<'_>> {
        let wanted = plugin::VolumeExpansion { r#type: expansion.into() };
        let wanted = plugin::Type::VolumeExpansion(wanted);
        Ok(self
            .first()?
            .capabilities
            .iter()
            .any(|capability| capability.r#type.as_ref() == Some(&wanted)))
    }
}

impl Answers<ControllerGetCapabilitiesResponse> {
    /// Whether the Controller service declares this capability.
    ///
    /// # Errors
    ///
    /// Fails if the first call of ControllerGetCapabilities failed or was not made.
    pub fn declares(&self, rpc: controller::rpc::Type) -> Result<bool, NoAnswer<'_>> {
        let wanted = controller::Type::Rpc(controller::Rpc { r#type: rpc.into() });
        Ok(self
            .first()?
            .capabilities
            .iter()
            .any(|capability| capability.r#type.as_ref() == Some(&wanted)))
    }
}

impl Answers<NodeGetCapabilitiesResponse> {
    /// Whether the Node service declares this capability.
    ///
    /// # Errors
    ///
    /// Fails if the first call of NodeGetCapabilities failed or was not made.
    pub fn declares(&self, rpc: node::rpc::Type) -> Result<bool, NoAnswer<'_>> {
        let wanted = node::Type::Rpc(node::Rpc { r#type: rpc.into() });
        Ok(self
            .first()?
            .capabilities
            .iter()
            .any(|capability| capability.r#type.as_ref() == Some(&wanted)))
    }
}
