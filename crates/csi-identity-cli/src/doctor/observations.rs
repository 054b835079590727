//! Defines the data that `doctor` collects about a node, which is the input of the diagnosis.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use csi_identity::proto::csi::v1::NodeGetInfoResponse;
use csi_identity::proto::pluginregistration::v1::PluginInfo;
use csi_identity::{CallError, PluginName};
use csi_testkit::kubelet::Version;

/// All data that `csi-identity doctor` has collected about the kubelet, the drivers and the
/// cluster.
///
/// This is the only input of [`diagnose`](super::diagnosis::diagnose). All paths are valid in the
/// kubelet's mount namespace.
#[derive(Clone, Debug, Default)]
pub(super) struct NodeObservations {
    pub(super) kubelet: KubeletState,
    pub(super) registrations: Vec<RegistrationSocket>,
    pub(super) lost_registrars: Vec<LostRegistrar>,
    pub(super) driver_sockets: Vec<DriverSocket>,
    pub(super) plugin_directories: Vec<PluginDirectory>,
    /// The names of the drivers whose volumes are used by pods on this node.
    pub(super) drivers_in_use: BTreeSet<String>,
    /// A message for each check that `csi-identity doctor` had to skip, with the reason.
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
    /// The end of a sentence in the report that says how the kubelet's root directory was
    /// determined. For example, the kubelet "has this --root-dir".
    pub(super) root_evidence: String,
    /// Whether the kubelet has an inotify watch on `plugins_registry`, or `None` if this process
    /// lacks the permission to read the kubelet's watches.
    pub(super) watches_registry: Option<bool>,
    /// The inotify limit that the kubelet's user has reached, if any.
    pub(super) exhausted_limit: Option<InotifyLimit>,
    /// Whether the filesystem of the kubelet's root directory has no free blocks or no free inodes.
    pub(super) is_disk_full: bool,
    /// Whether the kubelet's root directory is on a shared mount, so that mounts propagate from
    /// containers to the node.
    pub(super) is_root_shared: bool,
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
    /// Whether the socket is in the `plugins_registry` directory of the running kubelet.
    pub(super) is_in_kubelet_registry: bool,
    /// Whether the socket file was created before the node last booted.
    pub(super) is_older_than_boot: bool,
    /// The result of calling GetInfo on the socket.
    pub(super) response: Result<PluginInfo, SocketError>,
    /// The error with which the registrar rejects GetInfo because of the HTTP/2 `:authority` header
    /// that kubelets send. `None` if that call succeeds, or if it also fails with `localhost`.
    pub(super) authority_error: Option<String>,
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

/// An entry of the kubelet's `plugins` directory, which shows that a driver has run on the node.
#[derive(Clone, Debug)]
pub(super) struct PluginDirectory {
    /// The name of the directory, which is usually the name of the driver.
    pub(super) name: String,
    /// The time since a file was last created or deleted in the driver's directory below the
    /// kubelet's `plugins`.
    pub(super) age: Duration,
}

/// A path where a driver's CSI socket is expected, with the results of calling that socket.
#[derive(Clone, Debug)]
pub(super) struct DriverSocket {
    pub(super) path: PathBuf,
    /// The driver's gRPC responses, or the reason why the connection to the driver's socket failed.
    pub(super) responses: Result<DriverResponses, SocketError>,
}

/// A driver's responses to GetPluginInfo, Probe and NodeGetInfo.
#[derive(Clone, Debug)]
pub(super) struct DriverResponses {
    /// The driver name that GetPluginInfo returned.
    pub(super) name: Result<String, SocketError>,
    pub(super) plugin_info_latency: Duration,
    /// Whether Probe reported that the driver is ready.
    pub(super) is_ready: Result<bool, SocketError>,
    pub(super) node_info: Result<NodeGetInfoResponse, SocketError>,
    /// Whether the driver accepts calls from kubelets before 1.26, which send the socket path as
    /// the `:authority` header.
    pub(super) accepts_old_kubelets: bool,
}

/// The data from the API server about this node and the CSI drivers of the cluster.
#[derive(Clone, Debug, Default)]
pub(super) struct ClusterState {
    pub(super) node_name: String,
    /// The version of the kubelet, or `None` if the Node cannot be read or has a version that this
    /// binary does not know.
    pub(super) kubelet_version: Option<Version>,
    /// The drivers that this node's CSINode lists, or `None` if CSINodes cannot be read.
    pub(super) registered_drivers: Option<BTreeSet<String>>,
    /// The labels of the Node as `key=value`, or `None` if the Node cannot be read.
    pub(super) node_labels: Option<BTreeSet<String>>,
    /// Whether the CSINode belongs to an earlier Node of the same name, which was deleted.
    pub(super) is_csinode_stale: bool,
    /// The drivers that the CSINodes of all other nodes list.
    pub(super) drivers_on_other_nodes: BTreeSet<String>,
    pub(super) driver_references: Vec<DriverReference>,
    pub(super) missing_pods: Vec<MissingPod>,
    /// A sentence for each warning event of a pending PVC, or of a pending pod on this node.
    pub(super) warnings: Vec<String>,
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
    /// The reason why a container of the pod is waiting, such as `ImagePullBackOff`, or `None` if
    /// the pod does not exist.
    pub(super) waiting_reason: Option<String>,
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
            Self::Timeout(timeout) => {
                write!(f, "no answer within {}", humantime::format_duration(*timeout))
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
            CallError::Timeout(timeout) => Self::Timeout(timeout),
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
        self.response.as_ref().ok().filter(|info| info.r#type == "CSIPlugin")
    }

    /// Returns the path of the driver's CSI socket, as the registrar reports it in GetInfo. If the
    /// reported path is empty, returns the path of the registration socket, which then serves CSI
    /// too.
    pub(super) fn endpoint(&self) -> Option<&Path> {
        let endpoint = &self.csi_plugin_info()?.endpoint;
        Some(if endpoint.is_empty() { &self.path } else { Path::new(endpoint) })
    }

    /// Returns the name of the driver that this socket registers. If GetInfo failed or returned no
    /// name, the name is taken from the socket's file name.
    pub(super) fn driver_name(&self) -> Option<&str> {
        let has_name = self.response.as_ref().is_ok_and(|info| !info.name.is_empty());
        if has_name {
            self.csi_plugin_info().map(|info| info.name.as_str())
        } else {
            driver_name_from_socket(&self.path)
        }
    }
}

impl DriverSocket {
    /// Returns the driver name from GetPluginInfo, if the call succeeded.
    pub(super) fn driver_name(&self) -> Option<&str> {
        self.responses.as_ref().ok()?.name.as_deref().ok()
    }

    /// Returns whether the socket's parent directory has this name.
    pub(super) fn is_in_directory(&self, name: &str) -> bool {
        self.path.parent().is_some_and(|directory| directory.ends_with(name))
    }
}

/// Extracts the driver name from the path of a registration socket, which ends in `NAME-reg.sock`.
pub(super) fn driver_name_from_socket(socket: &Path) -> Option<&str> {
    let name = socket.file_name()?.to_str()?.strip_suffix("-reg.sock")?;
    name.parse::<PluginName>().is_ok().then_some(name)
}
