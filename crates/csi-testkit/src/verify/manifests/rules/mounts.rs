//! Whether the mounts that a driver makes reach the kubelet and the pods.

use std::path::Path;

use csi_proto::csi::v1::node_service_capability::rpc::Type as NodeRpc;

use super::{BREAKS, Check};
use crate::verify::Rule;
use crate::verify::Severity::{Advice, Must};
use crate::verify::manifests::findings::Findings;
use crate::verify::manifests::installation::Installation;
use crate::verify::manifests::paths::{Place, kubelet_directory, mounts};
use crate::verify::manifests::sidecar::Job;
use crate::verify::manifests::workload::{Container, Workload};
use crate::verify::rules::Test::Manifests;

pub(super) static CHECKS: &[Check] = &[
    Check {
        rule: Rule {
            id: "CSI-ID-315",
            title: "The driver mounts the kubelet's directory of pods with Bidirectional propagation",
            severity: BREAKS,
            source: "Kubernetes, mount propagation",
            reason: "The driver's mounts stay in its container. Pods get an empty directory on the \
                node's disk in place of their volume, and lose what they write there.",
            fix: "Set mountPropagation: Bidirectional on the driver's volumeMount.",
            test: Manifests,
        },
        run: |all, findings| {
            for_each_node_pod(all, findings, |workload, kubelet, findings| {
                match propagation(workload, &kubelet.join("pods")) {
                    Propagation::Private(driver) => findings.fail(
                        workload.case(driver),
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
    Check {
        rule: Rule {
            id: "CSI-ID-316",
            title: "Mounts propagate from the driver to the host, also for staged volumes",
            severity: Advice,
            source: "Kubernetes, mount propagation",
            reason: "A mount that the driver makes there stays in its container, and is lost when the \
                container restarts. That is harmless only if another process makes the mounts.",
            fix: "Mount the kubelet's directories pods and plugins, or the directory above them, with \
                mountPropagation: Bidirectional.",
            test: Manifests,
        },
        run: |all, findings| {
            for_each_node_pod(all, findings, |workload, kubelet, findings| {
                let stages = all.driver_of(workload).declared.node(NodeRpc::StageUnstageVolume);
                let pods = kubelet.join("pods");
                let staging = kubelet.join("plugins/kubernetes.io/csi");
                match (propagation(workload, &pods), propagation(workload, &staging)) {
                    (Propagation::Doubtful(driver), _) => findings.fail(
                        workload.case(driver),
                        format!("{} is not mounted with Bidirectional", pods.display()),
                    ),
                    (Propagation::Both, Propagation::Both) => findings.pass(),
                    (Propagation::Both, _) => match stages {
                        Some(stages) => findings.fail_if(stages, &workload.label, &format!(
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
    Check {
        rule: Rule {
            id: "CSI-ID-317",
            title: "Only privileged containers use Bidirectional propagation",
            severity: Must,
            source: "Kubernetes API, VolumeMount",
            reason: "The API server rejects the object.",
            fix: "Set securityContext.privileged: true in the driver. Sidecars need no propagation.",
            test: Manifests,
        },
        run: |all, findings| {
            for workload in &all.workloads {
                for container in &workload.containers {
                    if mounts(workload, container).iter().any(|mount| mount.is_bidirectional()) {
                        let seen = "the container has a Bidirectional mount, but is not privileged";
                        findings.fail_if(!is_privileged(container), workload.case(container), seen);
                    }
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
