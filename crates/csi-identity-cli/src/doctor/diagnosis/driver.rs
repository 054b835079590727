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
    DriverResponses, DriverSocket, LostReason, NodeObservations, RegistrationSocket, SocketError,
};

/// Longest path of a socket that can be opened.
const MAX_PATH_LEN: usize = 107;

/// The time that the upstream node-driver-registrar waits for GetPluginInfo.
const REGISTRAR_TIMEOUT: Duration = Duration::from_secs(1);

/// The similarity, from 0 to 1, at which one driver name is suspected to be a typo of another name.
const MIN_NAME_SIMILARITY: f64 = 0.6;

/// The name of the driver to diagnose, together with the observations of its node.
pub(super) struct DriverDiagnosis<'a> {
    pub(super) name: &'a str,
    pub(super) facts: &'a NodeObservations,
}

impl<'a> DriverDiagnosis<'a> {
    fn finding(&self, cause: Cause, problem: String, fix: String) -> Finding {
        let cluster = self.facts.cluster.as_ref();
        let mut evidence =
            cluster.map_or(Vec::new(), |it| cluster::cluster_evidence(it, self.name));
        evidence.push(self.facts.kubelet_evidence());
        Finding { cause, driver: Some(self.name.to_owned()), problem, fix, evidence }
    }

    /// Returns the registration sockets of this driver, in any directory.
    fn registrations(&self) -> impl Iterator<Item = &'a RegistrationSocket> {
        self.facts.registrations.iter().filter(|it| it.driver_name() == Some(self.name))
    }

    pub(super) fn check(&self) -> Option<Finding> {
        let in_place = self.registrations().filter(|it| it.is_in_place);
        let mut offers = in_place.filter_map(|it| Some((it, it.csi_plugin_info()?)));
        let Some((registration, offer)) = offers.next() else {
            return Some(self.explain_absence());
        };
        if let Some((second, _)) = offers.next() {
            let (first, second) = (registration.path.display(), second.path.display());
            return Some(self.finding(
                Cause::KubeletRefuses,
                format!("{} registers twice, and the kubelet accepts only one of them.", self.name),
                format!("Remove the driver that should not be here: {first} or {second}."),
            ));
        }
        self.check_registration(registration, offer)
            .or_else(|| self.check_endpoint(registration, offer))
    }

    /// Checks that the kubelet can call the registration socket, and accepts the driver name and
    /// the CSI versions in the GetInfo response.
    fn check_registration(
        &self,
        socket: &RegistrationSocket,
        offer: &PluginInfo,
    ) -> Option<Finding> {
        let (name, path) = (self.name, socket.path.display());
        let len = socket.path.as_os_str().len();
        if len > MAX_PATH_LEN {
            return Some(self.finding(
                Cause::KubeletRefuses,
                format!(
                    "The kubelet cannot open the registration socket of {name}: its path has \
                     {len} bytes, but the limit is {MAX_PATH_LEN}."
                ),
                "Use a shorter driver name, or give the kubelet a shorter root directory.".into(),
            ));
        }
        if let Some(error) = &socket.refuses_kubelets {
            let problem = format!(
                "The registration socket of {name} rejects the :authority that kubelets send."
            );
            let fix = "Register the driver with `csi-identity agent`, or serve that socket with the \
                       crate grpc-socket.";
            let finding = self.finding(Cause::AuthorityRefused, problem, fix.into());
            return Some(finding.with_first_evidence(format!(
                "{path} accepts only localhost as :authority: {error}"
            )));
        }
        if let Err(error) = offer.name.parse::<PluginName>() {
            return Some(self.finding(
                Cause::KubeletRefuses,
                format!("The API server refuses {name}: {error}."),
                "Rename the driver before it has volumes.".into(),
            ));
        }
        if highest_version(&offer.supported_versions).is_none() {
            let versions = &offer.supported_versions;
            return Some(self.finding(
                Cause::KubeletRefuses,
                format!("The kubelet refuses {name}, which offers the CSI versions {versions:?}."),
                "Make the registrar offer version 1.0.0.".into(),
            ));
        }
        None
    }

    /// Checks that the endpoint in the registrar's GetInfo response leads to a working driver.
    fn check_endpoint(&self, socket: &RegistrationSocket, offer: &PluginInfo) -> Option<Finding> {
        let name = self.name;
        let endpoint = socket.endpoint()?;
        let plugin = self.facts.plugins.iter().find(|plugin| plugin.path == endpoint);
        let fault = match plugin.map(|plugin| &plugin.answer) {
            _ if offer.endpoint.len() > MAX_PATH_LEN => {
                format!("is longer than {MAX_PATH_LEN} bytes")
            }
            None => "is not an absolute path".to_owned(),
            Some(Err(SocketError::Missing)) => "does not exist on the node".to_owned(),
            Some(Err(SocketError::NotASocket)) => "is not a socket".to_owned(),
            Some(Err(fault)) => return Some(self.explain_unreachable(endpoint, fault)),
            Some(Ok(answers)) => return self.check_responses(endpoint, answers),
        };
        let mut others = self.facts.plugins.iter().filter(|plugin| plugin.name() == Some(name));
        let fix = match others.next() {
            Some(other) => format!("Set --kubelet-registration-path to {}.", other.path.display()),
            None if endpoint.starts_with(self.facts.kubelet.root.join("plugins").join(name)) => {
                "Restart the driver's pod on this node, because its socket may have been deleted. If \
                 that does not help, compare --kubelet-registration-path with the driver's socket."
                    .to_owned()
            }
            None => format!(
                "Set --kubelet-registration-path to the driver's socket as the node sees it, such as \
                 {}/plugins/{name}/csi.sock.",
                self.facts.kubelet.root.display()
            ),
        };
        Some(self.finding(
            Cause::WrongEndpoint,
            format!(
                "The registrar of {name} gives the kubelet the path {:?}, which {fault}.",
                offer.endpoint
            ),
            fix,
        ))
    }

    /// Checks that the driver reports the expected name, that the kubelet would accept its
    /// NodeGetInfo response, and that the driver is ready.
    fn check_responses(&self, path: &Path, answers: &DriverResponses) -> Option<Finding> {
        let name = self.name;
        match &answers.name {
            Ok(other) if other != name => {
                return Some(self.finding(
                    Cause::OtherName,
                    format!("The driver that is registered as {name} calls itself {other}."),
                    format!(
                        "Use the same name everywhere. The kubelet finds no driver for volumes \
                         that reference {other}."
                    ),
                ));
            }
            // The kubelet does not ask for it.
            Ok(_) | Err(SocketError::Unimplemented) => {}
            Err(fault) => return Some(self.explain_unreachable(path, fault)),
        }
        if !answers.accepts_old_kubelets && self.facts.has_old_kubelet() == Some(true) {
            return Some(self.finding(
                Cause::AuthorityRefused,
                format!("{name} rejects the :authority that this old kubelet sends."),
                "Update the kubelet to 1.26 or later, or serve the driver with grpc-socket.".into(),
            ));
        }
        let cluster = self.facts.cluster.as_ref();
        let accepted = cluster.and_then(|cluster| cluster.accepted.as_ref());
        let refusal = match &answers.node {
            // It may be slow, but a kubelet waits longer.
            Err(SocketError::Timeout(_)) if accepted.is_some_and(|it| it.contains(name)) => None,
            Err(fault @ SocketError::Timeout(_)) => {
                return Some(self.finding(
                    Cause::KubeletRefuses,
                    format!("{name} responds slowly to NodeGetInfo: {fault}."),
                    "Find out what the driver waits for; the kubelet gives up after two minutes."
                        .into(),
                ));
            }
            Err(fault) => Some(format!("NodeGetInfo: {fault}")),
            Ok(node) => check_node(node).err().map(|error| error.to_string()),
        };
        if let Some(reason) = refusal {
            return Some(self.finding(
                Cause::KubeletRefuses,
                format!("The kubelet cannot register {name}: {}.", shorten_message(&reason)),
                "Fix the driver's NodeGetInfo response. The driver's log may have details.".into(),
            ));
        }
        // Only the API server can show whether a reserved label is in the way.
        let is_refused = accepted.is_some_and(|accepted| !accepted.contains(name));
        let present = cluster.and_then(|cluster| cluster.labels.as_ref());
        let mut labels = answers.node.as_ref().map(reserved_labels).unwrap_or_default();
        labels.retain(|label| present.is_some_and(|present| !present.contains(label)));
        let labels = labels.join(" ");
        if let Some(cluster) = cluster.filter(|_| is_refused && !labels.is_empty()) {
            let node = &cluster.node;
            return Some(self.finding(
                Cause::KubeletRefuses,
                format!(
                    "The kubelet has not accepted {name}. It is not allowed to add the labels \
                     {labels}."
                ),
                format!("Run `kubectl label node {node} {labels}`, and restart the driver's pod."),
            ));
        }
        self.check_readiness(answers)
    }

    /// Checks that the driver's Probe reports ready. A driver without Probe is considered ready.
    fn check_readiness(&self, answers: &DriverResponses) -> Option<Finding> {
        let reason = match &answers.is_ready {
            Ok(true) | Err(SocketError::Unimplemented) => return None,
            Ok(false) => "it is still starting".to_owned(),
            Err(fault) => shorten_message(&fault.to_string()),
        };
        Some(self.finding(
            Cause::DriverNotReady,
            format!("{} is not ready: {reason}.", self.name),
            "Look at the driver's log; registrars may wait until it is ready.".into(),
        ))
    }

    /// Says why no socket offers the driver where the kubelet looks.
    fn explain_absence(&self) -> Finding {
        let (name, root) = (self.name, &self.facts.kubelet.root);
        let elsewhere = self.registrations().find(|it| !it.is_in_place && it.answer.is_ok());
        if let Some(other) = elsewhere {
            return self.explain_other_root(&other.path);
        }
        if let Some(lost) = self.facts.lost.iter().find(|it| it.driver == name) {
            let what = match lost.reason {
                LostReason::SocketDeleted => {
                    format!("The registration socket of {name} was deleted")
                }
                LostReason::RegistryDeleted => {
                    format!("The plugins_registry that {name} uses was deleted")
                }
            };
            let finding = self.finding(
                Cause::RegistrationSocketLost,
                format!("{what}, and its registrar does not notice."),
                "Restart the driver's pod on this node.".into(),
            );
            return finding
                .with_first_evidence(format!("process {} listens on the old socket", lost.pid));
        }
        if let Some(socket) = self.registrations().find(|it| it.is_in_place) {
            return self.explain_dead_registration(socket);
        }
        if let Some(plugin) = self.find_driver_socket() {
            return self.explain_unregistered_driver(plugin);
        }
        if let Some(other) = self.similar_driver_name() {
            return self.finding(
                Cause::OtherName,
                format!("This node has no driver {name}, but it has {other}."),
                format!(
                    "Use {other} in StorageClasses and PersistentVolumes, or rename the driver."
                ),
            );
        }
        let finding = self.finding(
            Cause::NotOnThisNode,
            format!("{name} does not run on this node."),
            MISSING_POD_FIX.to_owned(),
        );
        match self.facts.folders.iter().find(|(folder, _)| folder == name) {
            Some((_, age)) => finding.with_first_evidence(format!(
                "the driver ran here before: {} changed {} ago",
                root.join("plugins").join(name).display(),
                format_duration(*age)
            )),
            None => finding,
        }
    }

    /// Returns the socket whose GetPluginInfo reports this driver's name, or else an unresponsive
    /// socket in the driver's plugin directory.
    fn find_driver_socket(&self) -> Option<&'a DriverSocket> {
        let plugins = &self.facts.plugins;
        // Others may have a socket in the driver's folder too.
        let is_unnamed = |plugin: &&DriverSocket| match &plugin.answer {
            Ok(answers) => answers.name.as_ref().is_err_and(|it| *it != SocketError::Unimplemented),
            Err(_) => true,
        };
        let is_silent = |it: &&DriverSocket| it.is_in_directory(self.name) && is_unnamed(it);
        let named = plugins.iter().find(|plugin| plugin.name() == Some(self.name));
        named.or_else(|| plugins.iter().find(is_silent))
    }

    /// Creates the finding for a registration socket that is outside the kubelet's root directory.
    fn explain_other_root(&self, socket: &Path) -> Finding {
        let (name, root) = (self.name, self.facts.kubelet.root.display());
        let registry = socket.ancestors().find(|path| path.ends_with("plugins_registry"));
        let other = registry.and_then(Path::parent).unwrap_or(socket).display();
        let finding = self.finding(
            Cause::OtherRootDirectory,
            format!("{name} registers in {other}, but the kubelet's root directory is {root}."),
            format!(
                "Replace {other} with {root} in the driver's DaemonSet, both in its volumes and \
                 in --kubelet-registration-path."
            ),
        );
        finding.with_first_evidence(format!("{} responds", socket.display()))
    }

    /// Creates the finding for a registration socket that exists but does not respond to GetInfo.
    fn explain_dead_registration(&self, socket: &RegistrationSocket) -> Finding {
        let name = self.name;
        let fault = socket.answer.as_ref().err().map(ToString::to_string).unwrap_or_default();
        let (problem, fix) = match &socket.answer {
            Err(SocketError::NoListener) => (
                format!(
                    "The registration socket of {name} was left behind: no process listens on it."
                ),
                "Restart the driver's pod on this node; if its registrar has just started, wait two \
                 minutes.",
            ),
            _ => (
                format!(
                    "The registration socket of {name} does not work: {}.",
                    shorten_message(&fault)
                ),
                "Restart the driver's pod on this node, and look at the log of its registrar.",
            ),
        };
        let age = if socket.is_from_last_boot { ", since before the machine started" } else { "" };
        self.finding(Cause::RegistrationSocketDead, problem, fix.to_owned())
            .with_first_evidence(format!("{}: {fault}{age}", socket.path.display()))
    }

    /// Finds out why a driver that has a CSI socket has no registration socket.
    fn explain_unregistered_driver(&self, plugin: &DriverSocket) -> Finding {
        let (name, path) = (self.name, &*plugin.path);
        let answers = match &plugin.answer {
            Err(fault) => return self.explain_unreachable(path, fault),
            Ok(DriverResponses { name: Err(fault), .. }) => {
                return self.explain_unreachable(path, fault);
            }
            Ok(answers) => answers,
        };
        let offered_as = self.facts.registrations.iter().find(|it| it.endpoint() == Some(path));
        if let Some(other) = offered_as.and_then(RegistrationSocket::driver_name) {
            return self.finding(
                Cause::OtherName,
                format!("{name} is registered under another name, {other}."),
                "Make the registrar get the name from the driver, and use that name everywhere."
                    .into(),
            );
        }
        if answers.name_took > REGISTRAR_TIMEOUT {
            let took = answers.name_took.as_secs_f32();
            return self.finding(
                Cause::DriverUnreachable,
                format!("{name} takes {took:.1} s for GetPluginInfo, and registrars wait 1 s."),
                "Return the GetPluginInfo response from memory, or give the registrar a longer \
                 --timeout."
                    .into(),
            );
        }
        // A registrar may wait for each of these.
        self.check_responses(path, answers).unwrap_or_else(|| {
            self.finding(
                Cause::NoRegistrar,
                format!("{name} runs, but no registrar offers it to the kubelet."),
                format!(
                    "Check the registrar container in the driver's pod. It must mount the node's \
                     {}.",
                    self.facts.kubelet.root.join("plugins_registry").display()
                ),
            )
        })
    }

    /// Creates the finding for a driver that does not respond on its socket.
    fn explain_unreachable(&self, path: &Path, fault: &SocketError) -> Finding {
        let fault = shorten_message(&fault.to_string());
        self.finding(
            Cause::DriverUnreachable,
            format!("{} does not respond on {}: {fault}.", self.name, path.display()),
            "Look at the log of the driver's container on this node, and restart its pod.".into(),
        )
    }

    /// Returns the name of the driver on this node that is most similar to this driver's name, if
    /// the difference could be a typo.
    fn similar_driver_name(&self) -> Option<&'a str> {
        let distance = |name: &str| {
            strsim::normalized_damerau_levenshtein(&name.to_lowercase(), &self.name.to_lowercase())
        };
        let others =
            self.facts.registrations.iter().filter_map(|it| Some(&*it.csi_plugin_info()?.name));
        let similar =
            others.map(|name| (distance(name), name)).filter(|(it, _)| *it >= MIN_NAME_SIMILARITY);
        similar.max_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, name)| name)
    }
}
