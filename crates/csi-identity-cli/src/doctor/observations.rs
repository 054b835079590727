//! Defines the data that `doctor` collects about a node, which is the input of the diagnosis.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use csi_identity::proto::csi::v1::NodeGetInfoResponse;
use csi_identity::proto::pluginregistration::v1::PluginInfo;
use csi_identity::{CallError, PluginName};
use csi_testkit::kubelet::Version;

/// All data that `doctor` has collected about the kubelet, the drivers and the cluster.
///
/// This is the only input of [`diagnose`](super::diagnosis::diagnose). All paths are valid in the
/// kubelet's mount namespace.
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
    /// A message for each check that `doctor` had to skip, with the reason.
    pub(super) unchecked: Vec<String>,
    /// The data from the API server, or `None` if the API server could not be queried.
    pub(super) cluster: Option<ClusterState>,
}

/// The kubelet's process, and the state of its root directory.
#[derive(Clone, Debug, Default)]
pub(super) struct KubeletState {
    pub(super) pid: u32,
    /// The kubelet's root directory, such as `/var/lib/kubelet`.
    pub(super) root: PathBuf,
    /// How the root directory was found.
    pub(super) evidence: String,
    /// Whether it watches `plugins_registry`, if that could be seen.
    pub(super) is_watching: Option<bool>,
    /// What the kernel refuses to a process of the same user, such as another inotify instance.
    pub(super) used_up: Option<InotifyLimit>,
    /// Whether the filesystem of the root directory has no free blocks or no free inodes.
    pub(super) is_disk_full: bool,
    /// Whether mounts of containers reach the node.
    pub(super) is_shared: bool,
}

/// A per-user limit that the kernel sets for inotify.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InotifyLimit {
    Instances,
    Watches,
}

/// A registrar's socket, through which the kubelet discovers a driver, with its GetInfo response.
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

/// A registrar that still runs, but listens on a socket that the kubelet can no longer find.
#[derive(Clone, Debug)]
pub(super) struct LostRegistrar {
    pub(super) driver: String,
    pub(super) pid: u32,
    pub(super) reason: LostReason,
}

/// The reason why the kubelet can no longer find the socket of a running registrar.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LostReason {
    /// The socket file was deleted, or another process has replaced the file.
    SocketDeleted,
    /// The directory `plugins_registry` was deleted, and perhaps created again.
    RegistryDeleted,
}

/// A path where a driver's CSI socket is expected, with the results of calling that socket.
#[derive(Clone, Debug)]
pub(super) struct DriverSocket {
    pub(super) path: PathBuf,
    pub(super) answer: Result<DriverResponses, SocketError>,
}

/// A driver's responses to GetPluginInfo, Probe and NodeGetInfo.
#[derive(Clone, Debug)]
pub(super) struct DriverResponses {
    /// From GetPluginInfo.
    pub(super) name: Result<String, SocketError>,
    pub(super) name_took: Duration,
    /// Whether Probe reported that the driver is ready.
    pub(super) is_ready: Result<bool, SocketError>,
    pub(super) node: Result<NodeGetInfoResponse, SocketError>,
    /// Whether the driver accepts calls from kubelets before 1.26, which send the socket path as
    /// the `:authority` header.
    pub(super) accepts_old_kubelets: bool,
}

/// The data from the API server about this node and the CSI drivers of the cluster.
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
    /// A message for each kind of object that could not be listed completely, with the reason.
    pub(super) unchecked: Vec<String>,
}

/// A StorageClass or PV, together with the name of the CSI driver that the object needs.
#[derive(Clone, Debug)]
pub(super) struct DriverReference {
    /// The kind and name of the object, such as `StorageClass fast`.
    pub(super) object: String,
    pub(super) driver: String,
}

/// A driver's DaemonSet whose pod does not run on this node.
#[derive(Clone, Debug)]
pub(super) struct MissingPod {
    /// The DaemonSet as `namespace/name`.
    pub(super) daemon_set: String,
    /// The DaemonSet's pod template as JSON text, which is searched for the name of a driver.
    pub(super) template: String,
    /// Why the pod is waiting, such as `ImagePullBackOff`. None if the pod does not exist.
    pub(super) waits_for: Option<String>,
}

/// The reason why a gRPC call on a Unix socket failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SocketError {
    Missing,
    NotASocket,
    /// The socket file exists, but no process listens on the socket.
    NoListener,
    /// The server did not respond within this timeout.
    Timeout(Duration),
    /// The server returned the gRPC code `UNIMPLEMENTED`.
    Unimplemented,
    /// The call failed for another reason, which this message describes.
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
    /// Returns the GetInfo response, if the call succeeded and the plugin is a CSI driver.
    pub(super) fn csi_plugin_info(&self) -> Option<&PluginInfo> {
        self.answer.as_ref().ok().filter(|info| info.r#type == "CSIPlugin")
    }

    /// Returns the path of the driver's socket, as the registrar reports it. An empty endpoint
    /// means that the registration socket also serves the driver.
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

    /// Returns whether the socket's parent directory has this name.
    pub(super) fn is_in_directory(&self, name: &str) -> bool {
        self.path.parent().is_some_and(|folder| folder.ends_with(name))
    }
}

/// Extracts the driver name from the path of a registration socket, which ends in `NAME-reg.sock`.
pub(super) fn driver_name_from_socket(socket: &Path) -> Option<&str> {
    let name = socket.file_name()?.to_str()?.strip_suffix("-reg.sock")?;
    name.parse::<PluginName>().is_ok().then_some(name)
}
