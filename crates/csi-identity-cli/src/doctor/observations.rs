//! What can be seen of the drivers on a node, as plain data.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use csi_identity::proto::csi::v1::NodeGetInfoResponse;
use csi_identity::proto::pluginregistration::v1::PluginInfo;
use csi_identity::{CallError, PluginName};
use csi_testkit::kubelet::Version;

/// Everything that [`diagnose`](super::diagnosis::diagnose) knows. Paths are those of the kubelet.
#[derive(Clone, Debug, Default)]
pub(super) struct NodeObservations {
    pub(super) kubelet: KubeletState,
    pub(super) registrations: Vec<RegistrationSocket>,
    pub(super) lost: Vec<LostRegistrar>,
    pub(super) plugins: Vec<DriverSocket>,
    /// Folders of drivers, and how long ago something was created or deleted in them.
    pub(super) folders: Vec<(String, Duration)>,
    /// Drivers whose volumes pods on this node have.
    pub(super) used: BTreeSet<String>,
    /// What could not be looked at, and why.
    pub(super) unchecked: Vec<String>,
    /// What the API server says, if it was asked.
    pub(super) cluster: Option<ClusterState>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct KubeletState {
    pub(super) pid: u32,
    /// Its root directory, such as `/var/lib/kubelet`.
    pub(super) root: PathBuf,
    /// How the root directory was found.
    pub(super) evidence: String,
    /// Whether it watches `plugins_registry`, if that could be seen.
    pub(super) is_watching: Option<bool>,
    /// What the kernel refuses to a process of the same user, such as another inotify instance.
    pub(super) used_up: Option<InotifyLimit>,
    pub(super) is_disk_full: bool,
    /// Whether mounts of containers reach the node.
    pub(super) is_shared: bool,
}

/// A limit of inotify.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InotifyLimit {
    Instances,
    Watches,
}

/// A socket that tells a kubelet about a driver.
#[derive(Clone, Debug)]
pub(super) struct RegistrationSocket {
    pub(super) path: PathBuf,
    /// Whether it is in the directory where the kubelet looks.
    pub(super) is_in_place: bool,
    /// Whether it was there before the machine started.
    pub(super) is_from_last_boot: bool,
    pub(super) answer: Result<PluginInfo, SocketError>,
    /// Why it does not answer to the `:authority` that kubelets send.
    pub(super) refuses_kubelets: Option<String>,
}

/// A registrar that runs, but whose socket the kubelet cannot find any more.
#[derive(Clone, Debug)]
pub(super) struct LostRegistrar {
    pub(super) driver: String,
    pub(super) pid: u32,
    pub(super) reason: LostReason,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LostReason {
    /// The socket was deleted, or another process has replaced it.
    SocketDeleted,
    /// `plugins_registry` was deleted, and perhaps created again.
    RegistryDeleted,
}

/// The socket of a driver.
#[derive(Clone, Debug)]
pub(super) struct DriverSocket {
    pub(super) path: PathBuf,
    pub(super) answer: Result<DriverResponses, SocketError>,
}

/// What a driver answered.
#[derive(Clone, Debug)]
pub(super) struct DriverResponses {
    /// From GetPluginInfo.
    pub(super) name: Result<String, SocketError>,
    pub(super) name_took: Duration,
    /// Whether Probe says that it is ready.
    pub(super) is_ready: Result<bool, SocketError>,
    pub(super) node: Result<NodeGetInfoResponse, SocketError>,
    /// Whether it answers to kubelets before 1.26, which send its path as `:authority`.
    pub(super) accepts_old_kubelets: bool,
}

/// What the API server knows about the drivers of a node.
#[derive(Clone, Debug, Default)]
pub(super) struct ClusterState {
    pub(super) node: String,
    /// Version of the kubelet, if it is one of those that are known.
    pub(super) version: Option<Version>,
    /// Drivers that the kubelet has accepted, from the CSINode.
    pub(super) accepted: Option<BTreeSet<String>>,
    /// The labels of the Node as `key=value`, unless it cannot be read.
    pub(super) labels: Option<BTreeSet<String>>,
    /// Whether the CSINode belongs to a Node that was deleted.
    pub(super) is_csinode_old: bool,
    /// Drivers of other nodes.
    pub(super) elsewhere: BTreeSet<String>,
    pub(super) users: Vec<DriverReference>,
    pub(super) missing_pods: Vec<MissingPod>,
    /// Warnings about pods of this node and claims that wait.
    pub(super) events: Vec<String>,
    pub(super) unchecked: Vec<String>,
}

/// An object that needs a driver.
#[derive(Clone, Debug)]
pub(super) struct DriverReference {
    /// Such as `StorageClass fast`.
    pub(super) object: String,
    pub(super) driver: String,
}

/// A driver's DaemonSet whose pod does not run on this node.
#[derive(Clone, Debug)]
pub(super) struct MissingPod {
    /// Namespace and name.
    pub(super) daemon_set: String,
    /// Its pods, as JSON. The name of the driver is somewhere in it.
    pub(super) template: String,
    /// Why the pod is waiting, such as `ImagePullBackOff`. None if the pod does not exist.
    pub(super) waits_for: Option<String>,
}

/// Why a socket does not do its work.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SocketError {
    Missing,
    NotASocket,
    /// No process listens.
    NoListener,
    /// No answer within this time.
    Timeout(Duration),
    /// The server does not know the call.
    Unimplemented,
    Failed(String),
}

impl fmt::Display for SocketError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Missing => f.write_str("it does not exist"),
            Self::NotASocket => f.write_str("it is not a socket"),
            Self::NoListener => f.write_str("no process listens"),
            Self::Timeout(limit) => {
                write!(f, "no answer within {}", humantime::format_duration(*limit))
            }
            Self::Unimplemented => f.write_str("not implemented"),
            Self::Failed(reason) => f.write_str(reason),
        }
    }
}

impl From<CallError> for SocketError {
    fn from(error: CallError) -> Self {
        use grpc_socket::ConnectError::{NotFound, NotGrpc, Refused};
        match error {
            CallError::Connect(NotFound { .. }) => Self::Missing,
            CallError::Connect(Refused { .. }) => Self::NoListener,
            CallError::Connect(NotGrpc { reason, .. }) => {
                Self::Failed(format!("it is not a gRPC server: {reason}"))
            }
            CallError::Timeout(limit) => Self::Timeout(limit),
            CallError::Status(status) if status.code() == tonic::Code::Unimplemented => {
                Self::Unimplemented
            }
            error => Self::Failed(error.to_string()),
        }
    }
}

impl RegistrationSocket {
    /// What it answers, if it is for CSI.
    pub(super) fn csi_plugin_info(&self) -> Option<&PluginInfo> {
        self.answer.as_ref().ok().filter(|info| info.r#type == "CSIPlugin")
    }

    /// Where it says that the driver is. Without an endpoint, it is the driver's socket itself.
    pub(super) fn endpoint(&self) -> Option<&Path> {
        let endpoint = &self.csi_plugin_info()?.endpoint;
        Some(if endpoint.is_empty() { &self.path } else { Path::new(endpoint) })
    }

    /// Name of the driver, from the file if the socket does not answer or has none.
    pub(super) fn driver_name(&self) -> Option<&str> {
        match &self.answer {
            Ok(info) if !info.name.is_empty() => self.csi_plugin_info().map(|info| &*info.name),
            _ => driver_name_from_socket(&self.path),
        }
    }
}

impl DriverSocket {
    /// What the driver calls itself.
    pub(super) fn name(&self) -> Option<&str> {
        self.answer.as_ref().ok()?.name.as_deref().ok()
    }

    /// Whether its directory has this name.
    pub(super) fn is_in_directory(&self, name: &str) -> bool {
        self.path.parent().is_some_and(|folder| folder.ends_with(name))
    }
}

/// The driver that a registration socket is named after.
pub(super) fn driver_name_from_socket(socket: &Path) -> Option<&str> {
    let name = socket.file_name()?.to_str()?.strip_suffix("-reg.sock")?;
    name.parse::<PluginName>().is_ok().then_some(name)
}
