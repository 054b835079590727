//! Finds the first problem that keeps one driver from working on the node.
//!
//! The checks follow the steps of the kubelet: find the registration socket, call GetInfo, connect
//! to the driver's socket, and call NodeGetInfo. Readiness comes last. The first step that fails
//! gives the only finding, because the later steps depend on the earlier steps.

use std::path::Path;
use std::time::Duration;

use csi_identity::proto::pluginregistration::v1::PluginInfo;
use csi_identity::{PluginName, check_node, reserved_labels};
use csi_testkit::kubelet::highest_version;
use humantime::format_duration;

use super::{Cause, Finding, MISSING_POD_FIX, cluster, shorten_message};
use crate::doctor::observations::{
    DriverResponses, DriverSocket, LostReason, LostRegistrar, NodeObservations, RegistrationSocket,
    SocketError,
};

/// The maximum length in bytes of a Unix socket path that a process can connect to.
const MAX_SOCKET_PATH_LEN: usize = 107;

/// The time that the upstream node-driver-registrar waits for GetPluginInfo.
const REGISTRAR_TIMEOUT: Duration = Duration::from_secs(1);

/// The similarity, from 0 to 1, at which one driver name is suspected to be a typo of another name.
const MIN_NAME_SIMILARITY: f64 = 0.6;

/// The input for diagnosing one driver: the driver's name, and all data that was collected on the
/// node.
pub(super) struct DriverDiagnosis<'a> {
    pub(super) name: &'a str,
    pub(super) observations: &'a NodeObservations,
}

impl<'a> DriverDiagnosis<'a> {
    /// Creates the description of one problem of this driver, and adds evidence about the cluster
    /// and the kubelet.
    fn new_finding(&self, cause: Cause, problem: String, fix: String) -> Finding {
        let mut evidence = match &self.observations.cluster {
            Some(cluster) => cluster::cluster_evidence(cluster, self.name),
            None => Vec::new(),
        };
        evidence.push(self.observations.kubelet_evidence());
        Finding { cause, driver: Some(self.name.to_owned()), problem, fix, evidence }
    }

    /// Returns the registration sockets of this driver, in any directory.
    fn registrations(&self) -> impl Iterator<Item = &'a RegistrationSocket> {
        let sockets = self.observations.registrations.iter();
        sockets.filter(|socket| socket.driver_name() == Some(self.name))
    }

    /// Returns the first problem of this driver, or `None` if the driver works.
    pub(super) fn first_problem(&self) -> Option<Finding> {
        let mut working_sockets = self
            .registrations()
            .filter(|socket| socket.is_in_kubelet_registry)
            .filter_map(|socket| Some((socket, socket.csi_plugin_info()?)));
        let Some((registration, info)) = working_sockets.next() else {
            return Some(self.explain_missing_registration());
        };
        if let Some((duplicate, _)) = working_sockets.next() {
            let first = registration.path.display();
            let second = duplicate.path.display();
            return Some(self.new_finding(
                Cause::KubeletRefuses,
                format!("{} registers twice, and the kubelet accepts only one of them.", self.name),
                format!("Remove the driver that should not be here: {first} or {second}."),
            ));
        }
        self.check_registration(registration, info)
            .or_else(|| self.check_endpoint(registration, info))
    }

    /// Returns a problem if the kubelet cannot call the registration socket, or would reject the
    /// driver name or the CSI versions in the GetInfo response.
    fn check_registration(
        &self,
        socket: &RegistrationSocket,
        info: &PluginInfo,
    ) -> Option<Finding> {
        let name = self.name;
        let path = socket.path.display();
        let len = socket.path.as_os_str().len();
        if len > MAX_SOCKET_PATH_LEN {
            return Some(self.new_finding(
                Cause::KubeletRefuses,
                format!(
                    "The kubelet cannot open the registration socket of {name}: its path has \
                     {len} bytes, but the limit is {MAX_SOCKET_PATH_LEN}."
                ),
                "Use a shorter driver name, or give the kubelet a shorter root directory.".into(),
            ));
        }
        if let Some(error) = &socket.authority_error {
            let problem = format!(
                "The registration socket of {name} rejects the :authority that kubelets send."
            );
            let fix = "Register the driver with `csi-identity agent`, or serve that socket with the \
                       crate grpc-socket.";
            let finding = self.new_finding(Cause::AuthorityRefused, problem, fix.into());
            return Some(finding.with_first_evidence(format!(
                "{path} accepts only localhost as :authority: {error}"
            )));
        }
        if let Err(error) = info.name.parse::<PluginName>() {
            return Some(self.new_finding(
                Cause::KubeletRefuses,
                format!("The API server refuses {name}: {error}."),
                "Rename the driver before it has volumes.".into(),
            ));
        }
        if highest_version(&info.supported_versions).is_none() {
            let versions = &info.supported_versions;
            return Some(self.new_finding(
                Cause::KubeletRefuses,
                format!("The kubelet refuses {name}, which offers the CSI versions {versions:?}."),
                "Make the registrar offer version 1.0.0.".into(),
            ));
        }
        None
    }

    /// Returns a problem unless the endpoint in the registrar's GetInfo response leads to a working
    /// driver.
    fn check_endpoint(&self, socket: &RegistrationSocket, info: &PluginInfo) -> Option<Finding> {
        let endpoint = socket.endpoint()?;
        if info.endpoint.len() > MAX_SOCKET_PATH_LEN {
            let defect = format!("is longer than {MAX_SOCKET_PATH_LEN} bytes");
            return Some(self.explain_wrong_endpoint(info, endpoint, &defect));
        }
        let driver_sockets = &self.observations.driver_sockets;
        let driver_socket = driver_sockets.iter().find(|socket| socket.path == endpoint);
        let defect = match driver_socket.map(|socket| &socket.responses) {
            // Every absolute endpoint has an entry in `driver_sockets`.
            None => "is not an absolute path",
            Some(Err(SocketError::Missing)) => "does not exist on the node",
            Some(Err(SocketError::NotASocket)) => "is not a socket",
            Some(Err(error)) => return Some(self.explain_unreachable(endpoint, error)),
            Some(Ok(responses)) => return self.check_responses(endpoint, responses),
        };
        Some(self.explain_wrong_endpoint(info, endpoint, defect))
    }

    /// Describes the problem that the registrar gives the kubelet an unusable path as the driver's
    /// socket. `defect` says what is wrong with the path, such as "is not a socket".
    fn explain_wrong_endpoint(&self, info: &PluginInfo, endpoint: &Path, defect: &str) -> Finding {
        let name = self.name;
        let root = &self.observations.kubelet.root;
        let driver_sockets = &self.observations.driver_sockets;
        let real_socket = driver_sockets.iter().find(|socket| socket.driver_name() == Some(name));
        let fix = if let Some(socket) = real_socket {
            format!("Set --kubelet-registration-path to {}.", socket.path.display())
        } else if endpoint.starts_with(root.join("plugins").join(name)) {
            "Restart the driver's pod on this node, because its socket may have been deleted. If \
             that does not help, compare --kubelet-registration-path with the driver's socket."
                .to_owned()
        } else {
            format!(
                "Set --kubelet-registration-path to the driver's socket as the node sees it, such \
                 as {}/plugins/{name}/csi.sock.",
                root.display()
            )
        };
        let problem = format!(
            "The registrar of {name} gives the kubelet the path {:?}, which {defect}.",
            info.endpoint
        );
        self.new_finding(Cause::WrongEndpoint, problem, fix)
    }

    /// Returns a problem if GetPluginInfo reports another name than the name under diagnosis, if
    /// the kubelet would reject the NodeGetInfo response, or if the driver is not ready.
    fn check_responses(&self, path: &Path, responses: &DriverResponses) -> Option<Finding> {
        let name = self.name;
        match &responses.name {
            Ok(other) if other != name => {
                return Some(self.new_finding(
                    Cause::OtherName,
                    format!("The driver that is registered as {name} calls itself {other}."),
                    format!(
                        "Use the same name everywhere. The kubelet finds no driver for volumes \
                         that reference {other}."
                    ),
                ));
            }
            // The kubelet does not call GetPluginInfo, so a driver can register without that RPC.
            Ok(_) | Err(SocketError::Unimplemented) => {}
            Err(error) => return Some(self.explain_unreachable(path, error)),
        }
        if !responses.accepts_old_kubelets && self.observations.has_old_kubelet() == Some(true) {
            return Some(self.new_finding(
                Cause::AuthorityRefused,
                format!("{name} rejects the :authority that this old kubelet sends."),
                "Update the kubelet to 1.26 or later, or serve the driver with grpc-socket.".into(),
            ));
        }
        self.check_node_info(responses)
            .or_else(|| self.check_reserved_labels(responses))
            .or_else(|| self.check_readiness(responses))
    }

    /// Returns whether the CSINode lists this driver, or `None` if the CSINode could not be read.
    fn is_listed_in_csinode(&self) -> Option<bool> {
        let registered = self.observations.cluster.as_ref()?.registered_drivers.as_ref()?;
        Some(registered.contains(self.name))
    }

    /// Returns a problem if NodeGetInfo timed out or failed, or if the kubelet would reject the
    /// response.
    fn check_node_info(&self, responses: &DriverResponses) -> Option<Finding> {
        let name = self.name;
        let reason = match &responses.node_info {
            Err(error @ SocketError::Timeout(_)) => {
                // The kubelet waits longer than `doctor`, so it may have registered a slow driver.
                if self.is_listed_in_csinode() == Some(true) {
                    return None;
                }
                return Some(self.new_finding(
                    Cause::KubeletRefuses,
                    format!("{name} responds slowly to NodeGetInfo: {error}."),
                    "Find out what the driver waits for; the kubelet gives up after two minutes."
                        .into(),
                ));
            }
            Err(error) => format!("NodeGetInfo: {error}"),
            Ok(node_info) => match check_node(node_info) {
                Ok(()) => return None,
                Err(error) => error.to_string(),
            },
        };
        Some(self.new_finding(
            Cause::KubeletRefuses,
            format!("The kubelet cannot register {name}: {}.", shorten_message(&reason)),
            "Fix the driver's NodeGetInfo response. The driver's log may have details.".into(),
        ))
    }

    /// Returns a problem if the driver is not registered because its topology has a label that
    /// Kubernetes reserves, and that the kubelet may therefore not add to the Node.
    fn check_reserved_labels(&self, responses: &DriverResponses) -> Option<Finding> {
        if self.is_listed_in_csinode() != Some(false) {
            return None;
        }
        let cluster = self.observations.cluster.as_ref()?;
        let node_labels = cluster.node_labels.as_ref()?;
        let mut missing_labels = reserved_labels(responses.node_info.as_ref().ok()?);
        missing_labels.retain(|label| !node_labels.contains(label));
        let labels = missing_labels.join(" ");
        if labels.is_empty() {
            return None;
        }
        let name = self.name;
        let node = &cluster.node_name;
        Some(self.new_finding(
            Cause::KubeletRefuses,
            format!(
                "The kubelet has not accepted {name}. It is not allowed to add the labels {labels}."
            ),
            format!("Run `kubectl label node {node} {labels}`, and restart the driver's pod."),
        ))
    }

    /// Returns a problem unless the driver's Probe reports ready. A driver that does not implement
    /// Probe is considered ready.
    fn check_readiness(&self, responses: &DriverResponses) -> Option<Finding> {
        let reason = match &responses.is_ready {
            Ok(true) | Err(SocketError::Unimplemented) => return None,
            Ok(false) => "it is still starting".to_owned(),
            Err(error) => shorten_message(&error.to_string()),
        };
        Some(self.new_finding(
            Cause::DriverNotReady,
            format!("{} is not ready: {reason}.", self.name),
            "Look at the driver's log; registrars may wait until it is ready.".into(),
        ))
    }

    /// Finds out why the kubelet's `plugins_registry` has no working socket for this driver.
    fn explain_missing_registration(&self) -> Finding {
        let name = self.name;
        let misplaced_socket = self
            .registrations()
            .find(|socket| !socket.is_in_kubelet_registry && socket.response.is_ok());
        if let Some(socket) = misplaced_socket {
            return self.explain_other_root(&socket.path);
        }
        let lost_registrars = &self.observations.lost_registrars;
        if let Some(registrar) = lost_registrars.iter().find(|registrar| registrar.driver == name) {
            return self.explain_lost_registrar(registrar);
        }
        if let Some(socket) = self.registrations().find(|socket| socket.is_in_kubelet_registry) {
            return self.explain_dead_registration(socket);
        }
        if let Some(socket) = self.find_driver_socket() {
            return self.explain_unregistered_driver(socket);
        }
        if let Some(other) = self.similar_driver_name() {
            return self.new_finding(
                Cause::OtherName,
                format!("This node has no driver {name}, but it has {other}."),
                format!(
                    "Use {other} in StorageClasses and PersistentVolumes, or rename the driver."
                ),
            );
        }
        self.explain_absent_driver()
    }

    /// Returns this driver's CSI socket: the socket on which GetPluginInfo returns the driver's
    /// name, or else an unresponsive socket in the kubelet's directory `plugins/DRIVER_NAME`.
    fn find_driver_socket(&self) -> Option<&'a DriverSocket> {
        let sockets = &self.observations.driver_sockets;
        if let Some(socket) = sockets.iter().find(|socket| socket.driver_name() == Some(self.name))
        {
            return Some(socket);
        }
        // Other servers may have a socket in the driver's directory too. They return another name
        // or UNIMPLEMENTED.
        let is_unresponsive = |socket: &DriverSocket| match &socket.responses {
            Ok(responses) => !matches!(responses.name, Ok(_) | Err(SocketError::Unimplemented)),
            Err(_) => true,
        };
        sockets.iter().find(|socket| socket.is_in_directory(self.name) && is_unresponsive(socket))
    }

    /// Describes the problem that the driver's registration socket is outside the kubelet's root
    /// directory.
    fn explain_other_root(&self, socket: &Path) -> Finding {
        let name = self.name;
        let root = self.observations.kubelet.root.display();
        let registry = socket.ancestors().find(|path| path.ends_with("plugins_registry"));
        let other = registry.and_then(Path::parent).unwrap_or(socket).display();
        let finding = self.new_finding(
            Cause::OtherRootDirectory,
            format!("{name} registers in {other}, but the kubelet's root directory is {root}."),
            format!(
                "Replace {other} with {root} in the driver's DaemonSet, both in its volumes and \
                 in --kubelet-registration-path."
            ),
        );
        finding.with_first_evidence(format!("{} responds", socket.display()))
    }

    /// Describes the problem that the registrar still runs, but its registration socket or the
    /// directory of that socket was deleted.
    fn explain_lost_registrar(&self, registrar: &LostRegistrar) -> Finding {
        let name = self.name;
        let deletion = match registrar.reason {
            LostReason::SocketDeleted => format!("The registration socket of {name} was deleted"),
            LostReason::RegistryDeleted => {
                format!("The plugins_registry that {name} uses was deleted")
            }
        };
        let finding = self.new_finding(
            Cause::RegistrationSocketLost,
            format!("{deletion}, and its registrar does not notice."),
            "Restart the driver's pod on this node.".into(),
        );
        finding.with_first_evidence(format!("process {} listens on the old socket", registrar.pid))
    }

    /// Describes the problem that the driver's registration socket exists, but does not respond to
    /// GetInfo.
    fn explain_dead_registration(&self, socket: &RegistrationSocket) -> Finding {
        let name = self.name;
        let error = socket.response.as_ref().err().map(ToString::to_string).unwrap_or_default();
        let finding = if matches!(socket.response, Err(SocketError::NoListener)) {
            let problem = format!(
                "The registration socket of {name} was left behind: no process listens on it."
            );
            let fix = "Restart the driver's pod on this node; if its registrar has just started, \
                       wait two minutes.";
            self.new_finding(Cause::RegistrationSocketDead, problem, fix.to_owned())
        } else {
            let reason = shorten_message(&error);
            let problem = format!("The registration socket of {name} does not work: {reason}.");
            let fix =
                "Restart the driver's pod on this node, and look at the log of its registrar.";
            self.new_finding(Cause::RegistrationSocketDead, problem, fix.to_owned())
        };
        let age = if socket.is_older_than_boot { ", since before the machine started" } else { "" };
        finding.with_first_evidence(format!("{}: {error}{age}", socket.path.display()))
    }

    /// Finds out why a driver that has a CSI socket has no registration socket.
    fn explain_unregistered_driver(&self, driver_socket: &DriverSocket) -> Finding {
        let name = self.name;
        let path = driver_socket.path.as_path();
        let responses = match &driver_socket.responses {
            Err(error) | Ok(DriverResponses { name: Err(error), .. }) => {
                return self.explain_unreachable(path, error);
            }
            Ok(responses) => responses,
        };
        let registrations = &self.observations.registrations;
        let registration = registrations.iter().find(|socket| socket.endpoint() == Some(path));
        if let Some(other) = registration.and_then(RegistrationSocket::driver_name) {
            return self.new_finding(
                Cause::OtherName,
                format!("{name} is registered under another name, {other}."),
                "Make the registrar get the name from the driver, and use that name everywhere."
                    .into(),
            );
        }
        if responses.plugin_info_latency > REGISTRAR_TIMEOUT {
            let seconds = responses.plugin_info_latency.as_secs_f32();
            return self.new_finding(
                Cause::DriverUnreachable,
                format!("{name} takes {seconds:.1} s for GetPluginInfo, and registrars wait 1 s."),
                "Return the GetPluginInfo response from memory, or give the registrar a longer \
                 --timeout."
                    .into(),
            );
        }
        // A registrar may create its socket only after the driver's responses are valid.
        if let Some(finding) = self.check_responses(path, responses) {
            return finding;
        }
        self.new_finding(
            Cause::NoRegistrar,
            format!("{name} runs, but no registrar offers it to the kubelet."),
            format!(
                "Check the registrar container in the driver's pod. It must mount the node's {}.",
                self.observations.kubelet.root.join("plugins_registry").display()
            ),
        )
    }

    /// Describes the problem that the driver does not respond on its CSI socket.
    fn explain_unreachable(&self, path: &Path, error: &SocketError) -> Finding {
        let reason = shorten_message(&error.to_string());
        self.new_finding(
            Cause::DriverUnreachable,
            format!("{} does not respond on {}: {reason}.", self.name, path.display()),
            "Look at the log of the driver's container on this node, and restart its pod.".into(),
        )
    }

    /// Describes the problem that the driver has no socket at all on this node.
    fn explain_absent_driver(&self) -> Finding {
        let name = self.name;
        let finding = self.new_finding(
            Cause::NotOnThisNode,
            format!("{name} does not run on this node."),
            MISSING_POD_FIX.to_owned(),
        );
        let directories = &self.observations.plugin_directories;
        let Some(directory) = directories.iter().find(|directory| directory.name == name) else {
            return finding;
        };
        finding.with_first_evidence(format!(
            "the driver ran here before: {} changed {} ago",
            self.observations.kubelet.root.join("plugins").join(name).display(),
            format_duration(directory.age)
        ))
    }

    /// Returns the name of an installed driver that the user probably meant, if the name under
    /// diagnosis looks like a typo of that name.
    fn similar_driver_name(&self) -> Option<&'a str> {
        let wanted = self.name.to_lowercase();
        let similarity =
            |name: &str| strsim::normalized_damerau_levenshtein(&name.to_lowercase(), &wanted);
        self.observations
            .registrations
            .iter()
            .filter_map(RegistrationSocket::csi_plugin_info)
            .map(|info| info.name.as_str())
            .filter(|name| similarity(name) >= MIN_NAME_SIMILARITY)
            .max_by(|left, right| similarity(left).total_cmp(&similarity(right)))
    }
}
