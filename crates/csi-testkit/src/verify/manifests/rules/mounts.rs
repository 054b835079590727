//! Whether the mounts that a driver makes reach the kubelet and the pods.

use std::path::Path;

use csi_proto::csi::v1::node_service_capability::rpc::Type as NodeRpc;

use super::{BREAKS, Check};
use crate::verify::Severity::Advice;
use crate::verify::manifests::findings::{Case, Findings};
use crate::verify::rules::checks;
use csi_manifests::installation::Installation;
use csi_manifests::paths::{Place, kubelet_directory, mounts};
use csi_manifests::sidecar::Job;
use csi_manifests::workload::{Container, Workload};

pub(super) static RULES: &[Check] = checks![
    "--manifests",
    Rule {
        id: "CSI-ID-315",
        title: "The driver mounts the kubelet's directory of pods with Bidirectional propagation",
        severity: BREAKS,
        source: "Kubernetes, mount propagation",
        reason: "The driver's mounts stay in its container. Pods get an empty directory on the \
            node's disk in place of their volume, and lose what they write there.",
        fix: "Set mountPropagation: Bidirectional on the driver's volumeMount.",
        test: |all, findings| {
            for_each_node_pod(all, findings, |workload, kubelet, findings| {
                match propagation(workload, &kubelet.join("pods")) {
                    Propagation::Private(driver) => findings.fail(
                        with_fix(workload, driver, &kubelet.join("pods")),
                        format!(
                            "{} is mounted without propagation",
                            kubelet.join("pods").display()
                        ),
                    ),
                    Propagation::Both => findings.pass(),
                    _ => findings.not_tested(format!(
                        "the driver of {} may leave mounting to another process",
                        workload.label
                    )),
                }
            });
        },
    },
    Rule {
        id: "CSI-ID-316",
        title: "Mounts propagate from the driver to the host, also for staged volumes",
        severity: Advice,
        source: "Kubernetes, mount propagation",
        reason: "A mount that the driver makes there stays in its container, and is lost when the \
            container restarts. That is harmless only if another process makes the mounts.",
        fix: "Mount the kubelet's directories pods and plugins, or the directory above them, with \
            mountPropagation: Bidirectional.",
        test: |all, findings| {
            for_each_node_pod(all, findings, |workload, kubelet, findings| {
                let stages = all.driver_of(workload).declared.node(NodeRpc::StageUnstageVolume);
                let pods = kubelet.join("pods");
                let staging = kubelet.join("plugins/kubernetes.io/csi");
                match (propagation(workload, &pods), propagation(workload, &staging)) {
                    (Propagation::Doubtful(driver), _) => findings.fail(
                        with_fix(workload, driver, &pods),
                        format!("{} is not mounted with Bidirectional", pods.display()),
                    ),
                    (Propagation::Both, Propagation::Both) => findings.pass(),
                    (Propagation::Both, _) => match stages {
                        Some(stages) => findings.fail_if(stages, Case::of(workload.object), &format!(
                            "the driver declares STAGE_UNSTAGE_VOLUME, but {} is not mounted with Bidirectional",
                            staging.display()
                        )),
                        None => findings.not_tested("needs --endpoint or --command, to know whether the driver stages volumes"),
                    },
                    _ => {}
                }
            });
        },
    },
    Rule {
        id: "CSI-ID-318",
        title: "No Bidirectional mount is inside another",
        severity: Advice,
        source: "Linux, shared subtrees",
        reason: "The inner mount propagates back to the host. Each restart of the container can \
            double the node's mounts, until no pod starts.",
        fix: "Remove the inner volumeMount, because the outer one has the same files.",
        test: |all, findings| {
            for workload in &all.workloads {
                for container in &workload.containers {
                    report_nested(workload, container, findings);
                }
            }
        },
    },
];

/// How a directory of the host is mounted in the driver.
enum Propagation<'a> {
    Both,
    /// Not Bidirectional, but perhaps on purpose: the driver may mount in the namespace of the host.
    Doubtful(&'a Container<'a>),
    Private(&'a Container<'a>),
    /// The driver does not mount the directory, or cannot make mounts there.
    Unknown,
}

fn with_fix<'a>(workload: &Workload<'a>, driver: &Container<'a>, directory: &Path) -> Case {
    let directory = Place::Host(directory.to_owned());
    let mut mounts = mounts(workload, driver);
    mounts.retain(|mount| {
        mount.source.contains(&directory) && mount.source != Place::Host("/".into())
    });
    let case = mounts.iter().fold(Case::of_container(workload, driver), |case, mount| {
        case.at(&mount.spec["mountPath"])
    });
    case.fix("Set this field in the volumeMount:", "mountPropagation: Bidirectional")
}

fn report_nested<'a>(workload: &Workload<'a>, container: &Container<'a>, findings: &mut Findings) {
    let mut mounts = mounts(workload, container);
    mounts.retain(|mount| mount.is_bidirectional());
    for inner in &mounts {
        let mut others = mounts.iter().filter(|outer| outer.path != inner.path);
        match others.find(|outer| {
            inner.path.starts_with(&outer.path) && outer.source.contains(&inner.source)
        }) {
            Some(outer) => findings.fail(
                Case::of_container(workload, container).at(&inner.spec["mountPath"]),
                format!(
                    "the Bidirectional mount {} is inside {}",
                    inner.path.display(),
                    outer.path.display()
                ),
            ),
            None => findings.pass(),
        }
    }
}

fn for_each_node_pod(
    all: &Installation<'_>,
    findings: &mut Findings,
    check: impl Fn(&Workload<'_>, &Path, &mut Findings),
) {
    for workload in
        all.workloads.iter().filter(|workload| workload.doing(Job::Registrar).count() > 0)
    {
        match kubelet_directory(workload) {
            Some(kubelet) => check(workload, &kubelet, findings),
            None if workload.is_for_windows() => {}
            None => findings
                .not_tested(format!("the manifests do not show all paths of {}", workload.label)),
        }
    }
}

fn propagation<'a>(workload: &'a Workload<'a>, directory: &Path) -> Propagation<'a> {
    let directory = Place::Host(directory.to_owned());
    let mut found = Propagation::Unknown;
    let mut reaches_host = workload.pod["hostPID"] == true;
    for driver in workload.drivers() {
        for mount in mounts(workload, driver) {
            let is_host_path = |path: &str| mount.source == Place::Host(path.into());
            reaches_host |= is_host_path("/") || is_host_path("/proc");
            if !mount.source.contains(&directory) {
                continue;
            }
            if mount.is_bidirectional() {
                return Propagation::Both;
            }
            if is_privileged(driver) && mount.spec["readOnly"] != true && !is_host_path("/") {
                found = match mount.spec["mountPropagation"] == "HostToContainer" {
                    true => Propagation::Doubtful(driver),
                    false => Propagation::Private(driver),
                };
            }
        }
    }
    match found {
        Propagation::Private(driver) if reaches_host => Propagation::Doubtful(driver),
        found => found,
    }
}

fn is_privileged(container: &Container<'_>) -> bool {
    container.spec["securityContext"]["privileged"] == true
}
