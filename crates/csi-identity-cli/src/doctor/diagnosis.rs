//! Derives the problems of a node and their fixes from the collected observations, without any I/O.

mod cluster;
mod driver;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use grpc_socket::Authority;
use serde::Serialize;

use self::driver::DriverDiagnosis;
use super::observations::{InotifyLimit, KubeletState, NodeObservations};

/// The fix that `csi-identity doctor` suggests if a driver's pod does not run on the node.
const MISSING_POD_FIX: &str = "Check the driver's DaemonSet. A pod is usually missing because of a taint, a node selector, \
     or an image that cannot be pulled.";

/// A problem that `csi-identity doctor` has found on a node, with the fix and the evidence.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Finding {
    pub(super) cause: Cause,
    /// The name of the affected driver, or `None` if the problem is not tied to one driver.
    pub(super) driver: Option<String>,
    /// A sentence that tells the user what is wrong.
    pub(super) problem: String,
    /// A sentence that tells the user how to fix the problem.
    pub(super) fix: String,
    /// The facts that show that the problem exists, as sentences. The strongest evidence comes
    /// first.
    pub(super) evidence: Vec<String>,
}

/// The category of a problem that `csi-identity doctor` has found on a node.
///
/// The report lists problems in the order of these variants, because an earlier cause often
/// explains the later causes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Cause {
    /// The kubelet has no inotify watch on its `plugins_registry` directory.
    KubeletDoesNotWatch,
    /// The driver's registration socket is outside the kubelet's root directory, so the kubelet
    /// does not find the socket.
    OtherRootDirectory,
    /// The driver's pod does not run on this node.
    NotOnThisNode,
    /// The driver does not respond on its CSI socket, or responds more slowly than the timeout of
    /// node-driver-registrar.
    DriverUnreachable,
    /// The driver's Probe fails, or reports that the driver is not ready.
    DriverNotReady,
    /// The driver runs, but has no registration socket.
    NoRegistrar,
    /// The process that registers the driver still runs, but the file of its registration socket
    /// was deleted.
    RegistrationSocketLost,
    /// The registration socket exists, but does not respond to GetInfo.
    RegistrationSocketDead,
    /// The driver's name differs between GetPluginInfo, the kubelet registration, and the
    /// StorageClasses or PVs that need the driver.
    OtherName,
    /// The registrar gives the kubelet a path that does not lead to the driver's socket.
    WrongEndpoint,
    /// The driver or its registrar rejects the `:authority` header that the kubelet sends.
    AuthorityRefused,
    /// The kubelet can find the driver, but does not accept its registration.
    KubeletRefuses,
    /// The node has reached an inotify limit, or the kubelet's disk is full.
    LimitReached,
    /// The kubelet's root directory is not on a mount with shared propagation, which most driver
    /// pods need to start.
    NoMountPropagation,
}

impl Finding {
    /// Adds the strongest evidence for this finding at the start of the evidence list.
    fn with_first_evidence(mut self, evidence: String) -> Self {
        self.evidence.insert(0, evidence);
        self
    }
}

/// Returns all problems of the node, sorted by cause. Checks only the named driver, or else every
/// driver that was observed.
pub(super) fn diagnose(observations: &NodeObservations, driver: Option<&str>) -> Vec<Finding> {
    let names = match driver {
        Some(name) => BTreeSet::from([name]),
        None => observations.driver_names(),
    };
    let mut findings = Vec::new();
    for name in &names {
        findings.extend(DriverDiagnosis { name, observations }.first_problem());
    }
    if names.is_empty() {
        findings.push(Finding {
            cause: Cause::NotOnThisNode,
            driver: None,
            problem: "No CSI driver runs on this node.".to_owned(),
            fix: MISSING_POD_FIX.to_owned(),
            evidence: vec![observations.kubelet_evidence()],
        });
    }
    findings.extend(check_kubelet(observations, &findings));
    if let Some(cluster) = &observations.cluster {
        findings.extend(cluster::check_cluster(observations, cluster, &names, &findings));
        if driver.is_none() {
            findings.extend(cluster::check_driver_references(cluster, &names));
        }
    }
    findings.sort_by_key(|finding| finding.cause);
    findings
}

impl NodeObservations {
    /// Returns the names of the drivers that run on this node, should run on this node, or have
    /// left a registration socket behind.
    pub(super) fn driver_names(&self) -> BTreeSet<&str> {
        let mut names = BTreeSet::new();
        for socket in &self.registrations {
            if socket.is_in_kubelet_registry || socket.response.is_ok() {
                names.extend(socket.driver_name());
            }
        }
        names.extend(self.lost_registrars.iter().map(|registrar| registrar.driver.as_str()));
        for socket in &self.driver_sockets {
            // A driver that has only a Controller service does not register with the kubelet.
            if socket.responses.as_ref().is_ok_and(|responses| responses.node_info.is_ok()) {
                names.extend(socket.driver_name());
            }
        }
        names.extend(self.drivers_in_use.iter().map(String::as_str));
        names.retain(|name| !name.is_empty());
        names
    }

    /// Returns whether the kubelet is older than 1.26, and so sends the driver's socket path as the
    /// HTTP/2 `:authority` header. Returns `None` if the kubelet's version is unknown.
    fn has_old_kubelet(&self) -> Option<bool> {
        let version = self.cluster.as_ref()?.kubelet_version?;
        Some(version.plugin_authority() != Authority::Localhost)
    }

    /// Returns a note for each driver that cannot work with kubelets before 1.26. Returns no notes
    /// if the kubelet's version is known, because a real conflict is then reported as a problem.
    pub(super) fn compatibility_notes(&self) -> Vec<String> {
        if self.has_old_kubelet().is_some() {
            return Vec::new();
        }
        let mut notes = Vec::new();
        for socket in &self.driver_sockets {
            if let Ok(responses) = &socket.responses
                && !responses.accepts_old_kubelets
                && let Some(name) = socket.driver_name()
            {
                notes.push(format!(
                    "kubelets before 1.26 cannot talk to {name}, which rejects their :authority"
                ));
            }
        }
        notes
    }

    /// Returns a sentence for the report that names the kubelet's PID and root directory.
    pub(super) fn kubelet_evidence(&self) -> String {
        let KubeletState { pid, root, root_evidence, .. } = &self.kubelet;
        let root = root.display();
        format!("the kubelet (process {pid}) has root directory {root}: it {root_evidence}")
    }
}

impl InotifyLimit {
    /// Returns "inotify instances" or "inotify watches", for messages about this kernel limit.
    fn resource_name(self) -> &'static str {
        match self {
            Self::Instances => "inotify instances",
            Self::Watches => "inotify watches",
        }
    }

    /// Returns the name of the sysctl setting that raises this inotify limit.
    fn sysctl_name(self) -> &'static str {
        match self {
            Self::Instances => "fs.inotify.max_user_instances",
            Self::Watches => "fs.inotify.max_user_watches",
        }
    }
}

/// Returns the problems of the kubelet that affect all drivers: a missing inotify watch, a reached
/// inotify limit, a full disk, and missing mount propagation.
fn check_kubelet(observations: &NodeObservations, driver_findings: &[Finding]) -> Vec<Finding> {
    let kubelet = &observations.kubelet;
    let root = kubelet.root.display();
    let registry = kubelet.root.join("plugins_registry");
    let registry = registry.display();
    let new_finding = |cause, problem: String, fix: String| Finding {
        cause,
        driver: None,
        problem,
        fix,
        evidence: vec![observations.kubelet_evidence()],
    };
    let mut findings = Vec::new();
    let lacks_watch = kubelet.watches_registry == Some(false);
    if let Some(limit) = kubelet.exhausted_limit {
        let resource = limit.resource_name();
        let setting = limit.sysctl_name();
        if lacks_watch {
            findings.push(new_finding(
                Cause::KubeletDoesNotWatch,
                format!(
                    "The kubelet does not watch {registry}, because all {resource} are in use."
                ),
                format!("Raise {setting} with sysctl, and restart the kubelet."),
            ));
        } else {
            findings.push(new_finding(
                Cause::LimitReached,
                format!(
                    "All {resource} are in use, so a kubelet that restarts would find no drivers."
                ),
                format!("Raise {setting} with sysctl."),
            ));
        }
    } else if lacks_watch {
        findings.push(new_finding(
            Cause::KubeletDoesNotWatch,
            format!("The kubelet does not watch {registry}, so it finds no new drivers."),
            "Restart the kubelet. If that does not help, look for the reason in the kubelet's log."
                .into(),
        ));
    }
    if kubelet.is_disk_full {
        findings.push(new_finding(
            Cause::LimitReached,
            format!("The disk with {root} is full, so drivers cannot create their sockets."),
            "Free some space on that disk.".into(),
        ));
    }
    // Missing mount propagation stops a driver's pod from starting, so it cannot explain the
    // problems of a driver that runs.
    let is_driver_absent = driver_findings.iter().any(|finding| {
        matches!(
            finding.cause,
            Cause::NotOnThisNode | Cause::DriverUnreachable | Cause::NoRegistrar
        )
    });
    if !kubelet.is_root_shared && is_driver_absent {
        findings.push(new_finding(
            Cause::NoMountPropagation,
            format!(
                "{root} is not on a shared mount, but most drivers need mount propagation to \
                 start."
            ),
            "Run `mount --make-rshared /` when the machine starts, before the container runtime."
                .into(),
        ));
    }
    findings
}

/// Turns a message into one line without a final full stop. A long message loses its middle part,
/// because the beginning and the end are the most informative.
fn shorten_message(message: &str) -> String {
    const CHARS_AT_EACH_END: usize = 100;
    let line = message.split_whitespace().collect::<Vec<_>>().join(" ");
    let line = line.trim_end_matches('.');
    if let Some((cut_start, _)) = line.char_indices().nth(CHARS_AT_EACH_END)
        && let Some((cut_end, _)) = line.char_indices().nth_back(CHARS_AT_EACH_END)
        && cut_start < cut_end
    {
        return format!("{}...{}", &line[..cut_start], &line[cut_end..]);
    }
    line.to_owned()
}
