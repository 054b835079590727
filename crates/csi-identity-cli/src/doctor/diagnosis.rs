//! Derives the problems of a node and their fixes from the collected observations, without any I/O.

mod cluster;
mod driver;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use grpc_socket::Authority;
use serde::Serialize;

use self::driver::DriverDiagnosis;
use super::observations::{DriverSocket, InotifyLimit, NodeObservations, RegistrationSocket};

/// A problem that `doctor` has found, with its fix and the evidence.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Finding {
    pub(super) cause: Cause,
    /// The name of the affected driver, or `None` if the problem is not tied to one driver.
    pub(super) driver: Option<String>,
    /// A sentence that tells the user what is wrong.
    pub(super) problem: String,
    /// A sentence that tells the user how to fix the problem.
    pub(super) fix: String,
    /// The observations that support the finding, the strongest first.
    pub(super) evidence: Vec<String>,
}

/// The category of a problem that `doctor` has found.
///
/// Findings are sorted in the order of these variants, because an earlier cause often explains the
/// later causes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Cause {
    /// The kubelet has no inotify watch on its `plugins_registry` directory.
    KubeletDoesNotWatch,
    /// The driver registers in a directory outside the kubelet's root directory.
    OtherRootDirectory,
    /// The driver's pod does not run on this node.
    NotOnThisNode,
    /// The driver does not respond on its socket, or responds too slowly for registrars.
    DriverUnreachable,
    /// The driver's Probe fails, or reports that the driver is not ready.
    DriverNotReady,
    /// The driver runs, but has no registration socket.
    NoRegistrar,
    /// The registrar still runs, but its socket file was deleted.
    RegistrationSocketLost,
    /// The registration socket exists, but does not respond to GetInfo.
    RegistrationSocketDead,
    /// The driver, its registrar and the objects that need the driver disagree about the driver's
    /// name.
    OtherName,
    /// The registrar gives the kubelet a path that does not lead to the driver's socket.
    WrongEndpoint,
    /// The driver or its registrar rejects the `:authority` header that the kubelet sends.
    AuthorityRefused,
    /// The kubelet can find the driver, but does not accept its registration.
    KubeletRefuses,
    /// The node has reached an inotify limit, or the kubelet's disk is full.
    LimitReached,
    /// The kubelet's root directory is not on a shared mount.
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
pub(super) fn diagnose(facts: &NodeObservations, driver: Option<&str>) -> Vec<Finding> {
    let names = driver.map_or_else(|| facts.driver_names(), |name| BTreeSet::from([name]));
    let mut findings: Vec<_> =
        names.iter().filter_map(|name| DriverDiagnosis { name, facts }.check()).collect();
    if names.is_empty() {
        findings.push(Finding {
            cause: Cause::NotOnThisNode,
            driver: None,
            problem: "No CSI driver runs on this node.".to_owned(),
            fix: MISSING_POD_FIX.to_owned(),
            evidence: vec![facts.kubelet_evidence()],
        });
    }
    findings.extend(check_kubelet(facts, &findings));
    if let Some(cluster) = &facts.cluster {
        findings.extend(cluster::check_cluster(facts, cluster, &names, &findings));
        if driver.is_none() {
            findings.extend(cluster::check_driver_references(cluster, &names));
        }
    }
    findings.sort_by_key(|finding| finding.cause);
    findings
}

/// The advice for a finding in which a driver's pod does not run on the node.
const MISSING_POD_FIX: &str = "Check the driver's DaemonSet. A pod is usually missing because of a taint, a node selector, \
     or an image that cannot be pulled.";

impl NodeObservations {
    /// Returns the names of the drivers that run on this node, should run on this node, or have
    /// left a registration socket behind.
    pub(super) fn driver_names(&self) -> BTreeSet<&str> {
        let is_live = |it: &&RegistrationSocket| it.is_in_place || it.answer.is_ok();
        let registered =
            self.registrations.iter().filter(is_live).filter_map(RegistrationSocket::driver_name);
        let lost = self.lost.iter().map(|registrar| &*registrar.driver);
        // Those with only a Controller service do not register.
        let is_for_nodes = |it: &&DriverSocket| it.answer.as_ref().is_ok_and(|it| it.node.is_ok());
        let plugins = self.plugins.iter().filter(is_for_nodes).filter_map(DriverSocket::name);
        let used = self.used.iter().map(|name| &**name);
        registered.chain(lost).chain(plugins).chain(used).filter(|name| !name.is_empty()).collect()
    }

    /// Returns whether the kubelet is so old that it sends the driver's socket path as the
    /// `:authority` header, or `None` if the kubelet's version is unknown.
    fn has_old_kubelet(&self) -> Option<bool> {
        let version = self.cluster.as_ref()?.version?;
        Some(version.plugin_authority() != Authority::Localhost)
    }

    /// Returns a note for each driver that cannot work with kubelets before 1.26. There are no
    /// notes if the kubelet's version is known, because a real conflict is then a finding.
    pub(super) fn compatibility_notes(&self) -> Vec<String> {
        if self.has_old_kubelet().is_some() {
            return Vec::new();
        }
        let refuses =
            |it: &&DriverSocket| it.answer.as_ref().is_ok_and(|it| !it.accepts_old_kubelets);
        let plugins = self.plugins.iter().filter(refuses).filter_map(DriverSocket::name);
        let notes = plugins.map(|name| {
            format!("kubelets before 1.26 cannot talk to {name}, which rejects their :authority")
        });
        notes.collect()
    }

    /// Returns a line of evidence that names the kubelet's PID and root directory.
    pub(super) fn kubelet_evidence(&self) -> String {
        let kubelet = &self.kubelet;
        let (pid, root) = (kubelet.pid, kubelet.root.display());
        format!("the kubelet (process {pid}) has root directory {root}: it {}", kubelet.evidence)
    }
}

/// Returns the problems of the kubelet that affect all drivers: a missing inotify watch, a reached
/// inotify limit, a full disk, and missing mount propagation.
fn check_kubelet(facts: &NodeObservations, findings: &[Finding]) -> Vec<Finding> {
    let kubelet = &facts.kubelet;
    let registry = kubelet.root.join("plugins_registry");
    let (registry, root) = (registry.display(), kubelet.root.display());
    let finding = |cause, problem: String, fix: String| Finding {
        cause,
        driver: None,
        problem,
        fix,
        evidence: vec![facts.kubelet_evidence()],
    };
    let limit = kubelet.used_up.map(|limit| match limit {
        InotifyLimit::Instances => ("inotify instances", "fs.inotify.max_user_instances"),
        InotifyLimit::Watches => ("inotify watches", "fs.inotify.max_user_watches"),
    });
    let mut found = Vec::new();
    match (kubelet.is_watching, limit) {
        (Some(false), Some((what, setting))) => found.push(finding(
            Cause::KubeletDoesNotWatch,
            format!("The kubelet does not watch {registry}, because all {what} are in use."),
            format!("Raise {setting} with sysctl, and restart the kubelet."),
        )),
        (Some(false), None) => found.push(finding(
            Cause::KubeletDoesNotWatch,
            format!("The kubelet does not watch {registry}, so it finds no new drivers."),
            "Restart the kubelet. If that does not help, look for the reason in the kubelet's log."
                .into(),
        )),
        (_, Some((what, setting))) => found.push(finding(
            Cause::LimitReached,
            format!("All {what} are in use, so a kubelet that restarts would find no drivers."),
            format!("Raise {setting} with sysctl."),
        )),
        (_, None) => {}
    }
    if kubelet.is_disk_full {
        found.push(finding(
            Cause::LimitReached,
            format!("The disk with {root} is full, so drivers cannot create their sockets."),
            "Free some space on that disk.".into(),
        ));
    }
    let is_absent = |it: &Finding| {
        matches!(it.cause, Cause::NotOnThisNode | Cause::DriverUnreachable | Cause::NoRegistrar)
    };
    if !kubelet.is_shared && findings.iter().any(is_absent) {
        found.push(finding(
            Cause::NoMountPropagation,
            format!(
                "{root} is not on a shared mount, but most drivers need mount propagation to \
                 start."
            ),
            "Run `mount --make-rshared /` when the machine starts, before the container runtime."
                .into(),
        ));
    }
    found
}

/// Turns a message into one line without a final full stop. A long message loses its middle part,
/// because the beginning and the end are the most informative.
fn shorten_message(text: &str) -> String {
    const HALF: usize = 100;
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let text = text.trim_end_matches('.');
    let (start, end) = (text.char_indices().nth(HALF), text.char_indices().nth_back(HALF));
    match (start, end) {
        (Some((start, _)), Some((end, _))) if start < end => {
            format!("{}...{}", &text[..start], &text[end..])
        }
        _ => text.to_owned(),
    }
}
