//! Asks a driver once what its callers ask, and keeps everything it returned.

mod client;
mod process;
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

use crate::Launch;

pub(crate) use client::call_once;
pub(crate) use socket::MARKER_SECRET;

/// Everything a driver returned. [`Report::new`](crate::Report::new) judges it, and
/// [`explain`](crate::explain()) says what its callers do with it.
#[derive(Clone, Debug)]
pub struct Observation {
    /// What the driver's socket returned.
    pub plugin: Socket,
    /// What the socket of the Controller service returned, if it has a separate one.
    pub controller: Option<Socket>,
    /// Whether these are all sockets of the driver. If so, a service that is on none is missing.
    pub complete: bool,
    /// How the driver starts and stops, or why it did not start. `None` if it ran already.
    pub process: Option<Result<Process, String>>,
    /// How long all of it took.
    pub took: Duration,
}

/// How to ask a driver.
#[derive(Clone, Debug)]
pub struct ObserveOptions {
    /// Socket with the Controller service, which may be the same one. All instances of a plugin
    /// declare the same services, so without this a missing one cannot be found.
    pub controller: Option<Endpoint>,
    /// Shell command that starts the driver, with `CSI_ENDPOINT` in its environment. The driver is
    /// stopped afterwards.
    pub command: Option<String>,
    /// How long to wait for each response.
    pub timeout: Duration,
    /// Ask each question once, and do nothing that could harm a driver at work.
    pub gentle: bool,
    /// Call the storage RPCs that the driver declares, with empty requests.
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

/// What one socket returned.
#[derive(Clone, Debug)]
pub struct Socket {
    /// Path of the socket.
    pub path: String,
    /// Why nothing could be asked.
    pub unusable: Option<String>,
    /// Permission bits of the socket.
    pub mode: Option<u32>,
    /// Permission bits of its directory, unless that is the emptyDir of a pod.
    pub directory_mode: Option<u32>,
    /// The responses of Identity.
    pub info: Answers<GetPluginInfoResponse>,
    /// The responses of Identity.
    pub capabilities: Answers<GetPluginCapabilitiesResponse>,
    /// The responses of Identity.
    pub probe: Answers<ProbeResponse>,
    /// The responses of Controller.
    pub controller: Answers<ControllerGetCapabilitiesResponse>,
    /// The responses of Node.
    pub node: Answers<NodeGetCapabilitiesResponse>,
    /// The responses of Node.
    pub node_info: Answers<NodeGetInfoResponse>,
    /// The responses of GroupController.
    pub group_controller: Answers<GroupControllerGetCapabilitiesResponse>,
    /// The responses of SnapshotMetadata, which has no call for capabilities.
    pub snapshot_metadata: Answers<GetMetadataAllocatedResponse>,
    /// How often the driver closed the connection between calls.
    pub lost_connections: usize,
    /// When clients send the socket's path as `:authority`.
    pub path_authority: Answers<GetPluginInfoResponse>,
    /// When they send it percent-encoded.
    pub encoded_authority: Answers<GetPluginInfoResponse>,
    /// Eight callers at the same time.
    pub probe_at_once: Answers<ProbeResponse>,
    /// While the request of another call has not ended.
    pub probe_during_open_call: Answers<ProbeResponse>,
    /// While a slow Probe runs.
    pub info_during_probe: Answers<GetPluginInfoResponse>,
    /// After other calls were cancelled.
    pub probe_after_cancel: Answers<ProbeResponse>,
    /// After clients were lost in the middle of a call.
    pub probe_after_lost_client: Answers<ProbeResponse>,
    /// Storage RPCs that the driver declares, and the capability that does.
    pub declared_rpcs: Vec<(&'static str, Answers<()>)>,
    /// ValidateVolumeCapabilities with a secret and nothing else.
    pub with_secret: Answers<()>,
}

/// What one RPC returned, in the order of the calls. Empty if it was not called.
#[derive(Clone, Debug)]
pub struct Answers<T> {
    /// Name of the RPC.
    pub rpc: &'static str,
    /// Each call.
    pub calls: Vec<Call<T>>,
}

/// One call.
#[derive(Clone, Debug)]
pub struct Call<T> {
    /// What came back.
    pub result: Result<T, Failure>,
    /// After what time.
    pub took: Duration,
}

/// Why a call brought no response that a client can use.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// The driver returned an error.
    #[error("{}{}{message}", code_name(*code), if message.is_empty() { "" } else { ": " })]
    Error {
        /// Code of the error.
        code: Code,
        /// Its message.
        message: String,
        /// Whether it has details, which CSI does not allow.
        has_details: bool,
    },
    /// The response is not what gRPC wants.
    #[error("{0}")]
    NotGrpc(String),
    /// The response is not what csi.proto says.
    #[error("{0}")]
    NotProtobuf(String),
    /// The driver ended the call or the connection.
    #[error("{0}")]
    Lost(String),
    /// There was no response in time.
    #[error("no answer within {0:?}")]
    TimedOut(Duration),
    /// The call was not made.
    #[error("not called")]
    NotCalled,
}

/// A failed call, with its RPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NoAnswer<'a> {
    /// Name of the RPC, with its service.
    pub rpc: &'static str,
    /// How it failed.
    pub failure: &'a Failure,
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

/// How a driver starts and stops.
#[derive(Clone, Debug)]
pub struct Process {
    /// How long the start took.
    pub started_after: Duration,
    /// Files that the driver made next to its socket.
    pub extra_files: Vec<String>,
    /// How it ended after SIGTERM, if it did.
    pub exit_status: Option<ExitStatus>,
    /// Files that it left, its socket included.
    pub left_files: Vec<String>,
    /// The second start, or why it failed.
    pub restart: Result<Restart, String>,
}

/// What a driver did when it was started again.
#[derive(Clone, Debug)]
pub struct Restart {
    /// What it returned.
    pub socket: Socket,
    /// Whether it kept its socket while another instance started.
    pub kept_socket: bool,
    /// The start after a crash, with the old socket still there, or why it failed.
    pub after_crash: Result<Duration, String>,
}

/// Makes the calls that a driver's callers make.
///
/// # Errors
///
/// Fails if there is no driver to call. Whatever a driver does wrong is part of the observation.
pub async fn observe(plugin: &Endpoint, options: &ObserveOptions) -> io::Result<Observation> {
    observe_with(plugin, options, &Launch::default()).await
}

/// Like [`observe`], with settings for the start of [`ObserveOptions::command`].
///
/// # Errors
///
/// As for [`observe`].
pub async fn observe_with(
    plugin: &Endpoint,
    options: &ObserveOptions,
    launch: &Launch,
) -> io::Result<Observation> {
    let started = Instant::now();
    let controller = options.controller.as_ref().filter(|controller| *controller != plugin);
    let (socket, controller, process) = match &options.command {
        Some(command) => {
            let starter = process::DriverStarter::new(command, plugin, controller, launch)?;
            let (socket, controller, process) = starter.observe(options).await?;
            (socket, controller, Some(process))
        }
        None => {
            let (socket, controller) =
                socket::observe_sockets(plugin, controller, options, socket::READY_TIMEOUT).await?;
            (socket, controller, None)
        }
    };
    let complete = options.controller.is_some();
    Ok(Observation { plugin: socket, controller, complete, process, took: started.elapsed() })
}

impl Observation {
    /// Each socket, with a name for it if there is more than one.
    pub fn sockets(&self) -> impl Iterator<Item = (&'static str, &Socket)> {
        let name = if self.controller.is_some() { "plugin socket: " } else { "" };
        let controller = self.controller.iter().map(|socket| ("controller socket: ", socket));
        std::iter::once((name, &self.plugin)).chain(controller)
    }
}

/// The driver's name, version and socket.
impl fmt::Display for Socket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Ok(info) = self.info.first() {
            write!(f, "{} {} at ", info.name.escape_debug(), info.vendor_version.escape_debug())?;
        }
        write!(f, "{}", self.path)
    }
}

impl Socket {
    /// Failed calls of the Identity service.
    pub fn identity_failures(&self) -> impl Iterator<Item = NoAnswer<'_>> {
        let (info, capabilities) = (self.info.failures(), self.capabilities.failures());
        info.chain(capabilities).chain(self.probe.failures())
    }

    /// Failed calls of all services.
    pub fn failures(&self) -> impl Iterator<Item = NoAnswer<'_>> {
        self.identity_failures()
            .chain(self.controller.failures())
            .chain(self.node.failures())
            .chain(self.node_info.failures())
            .chain(self.group_controller.failures())
            .chain(self.snapshot_metadata.failures())
            .chain(self.declared_rpcs.iter().flat_map(|(_, answers)| answers.failures()))
    }
}

impl<T> Answers<T> {
    pub(crate) fn not_called(rpc: &'static str) -> Self {
        Self { rpc, calls: Vec::new() }
    }

    /// Name of the RPC without its service.
    pub fn name(&self) -> &'static str {
        self.rpc.rsplit('/').next().unwrap_or_default()
    }

    /// The first response.
    pub fn first(&self) -> Result<&T, NoAnswer<'_>> {
        let first = self.calls.first().map_or(Err(&Failure::NotCalled), |it| it.result.as_ref());
        first.map_err(|failure| NoAnswer { rpc: self.rpc, failure })
    }

    /// All good responses.
    pub fn good(&self) -> impl Iterator<Item = &T> {
        self.calls.iter().filter_map(|call| call.result.as_ref().ok())
    }

    /// All failures.
    pub fn failures(&self) -> impl Iterator<Item = NoAnswer<'_>> {
        let failures = self.calls.iter().filter_map(|call| call.result.as_ref().err());
        failures.map(|failure| NoAnswer { rpc: self.rpc, failure })
    }

    /// How long the fastest call took. A busy machine makes calls slower, but not all of them.
    pub fn fastest(&self) -> Option<Duration> {
        self.calls.iter().map(|call| call.took).min()
    }

    /// Whether the driver has this RPC. `None` if it did not say.
    pub fn is_served(&self) -> Option<bool> {
        match self.first().map_err(|it| it.failure) {
            Err(Failure::Error { code, .. }) => Some(*code != Code::Unimplemented),
            Ok(_) | Err(Failure::NotGrpc(_) | Failure::NotProtobuf(_)) => Some(true),
            Err(Failure::Lost(_) | Failure::TimedOut(_) | Failure::NotCalled) => None,
        }
    }
}

impl Answers<GetPluginCapabilitiesResponse> {
    /// Whether the driver declares a service.
    pub fn declares(&self, service: plugin::service::Type) -> Result<bool, NoAnswer<'_>> {
        let wanted = plugin::Type::Service(plugin::Service { r#type: service.into() });
        Ok(self.first()?.capabilities.iter().any(|it| it.r#type.as_ref() == Some(&wanted)))
    }

    /// Whether the driver declares that it can expand volumes in this way.
    pub fn declares_expansion(
        &self,
        way: plugin::volume_expansion::Type,
    ) -> Result<bool, NoAnswer<'_>> {
        let wanted = plugin::VolumeExpansion { r#type: way.into() };
        let wanted = plugin::Type::VolumeExpansion(wanted);
        Ok(self.first()?.capabilities.iter().any(|it| it.r#type.as_ref() == Some(&wanted)))
    }
}

impl Answers<ControllerGetCapabilitiesResponse> {
    /// Whether the Controller service declares a capability.
    pub fn declares(&self, rpc: controller::rpc::Type) -> Result<bool, NoAnswer<'_>> {
        let wanted = controller::Type::Rpc(controller::Rpc { r#type: rpc.into() });
        Ok(self.first()?.capabilities.iter().any(|it| it.r#type.as_ref() == Some(&wanted)))
    }
}

impl Answers<NodeGetCapabilitiesResponse> {
    /// Whether the Node service declares a capability.
    pub fn declares(&self, rpc: node::rpc::Type) -> Result<bool, NoAnswer<'_>> {
        let wanted = node::Type::Rpc(node::Rpc { r#type: rpc.into() });
        Ok(self.first()?.capabilities.iter().any(|it| it.r#type.as_ref() == Some(&wanted)))
    }
}
