//! Rules about whether the mounts that a driver makes propagate to the kubelet and the pods.

use std::path::Path;

use csi_proto::csi::v1::node_service_capability::rpc::Type as NodeRpc;

use super::{BREAKS, ManifestCheck};
use crate::verify::Severity::Advice;
use crate::verify::manifests::findings::{FindingCase, RuleFindings};
use crate::verify::rules::checks;
use csi_manifests::installation::Installation;
use csi_manifests::paths::{PathLocation, kubelet_directory, mounts};
use csi_manifests::recognition::Job;
use csi_manifests::workload::{Container, Workload};

pub(super) static RULES: &[ManifestCheck] = checks![
    "--manifests",
    Rule {
        id: "CSI-ID-315",
        title: "The driver mounts the kubelet's directory of pods with Bidirectional propagation",
        severity: BREAKS,
        source: "Kubernetes, mount propagation",
        reason: "The driver's mounts stay in its container. Pods get an empty directory on the \
            node's disk in place of their volume, and lose what they write there.",
        fix: "Set mountPropagation: Bidirectional on the driver's volumeMount.",
        test: |installation, findings| {
            for_each_node_pod(installation, findings, |workload, kubelet_dir, findings| {
                match mount_propagation(workload, &kubelet_dir.join("pods")) {
                    MountPropagation::Private(driver) => findings.fail(
                        case_with_propagation_fix(workload, driver, &kubelet_dir.join("pods")),
                        format!(
                            "{} is mounted without propagation",
                            kubelet_dir.join("pods").display()
                        ),
                    ),
                    MountPropagation::Bidirectional => findings.pass(),
                    _ => findings.not_tested(format!(
                        "the driver of {} may leave mounting to another process",
                        workload.kind_and_name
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
        test: |installation, findings| {
            for_each_node_pod(installation, findings, |workload, kubelet_dir, findings| {
                let stages = installation
                    .driver_of(workload)
                    .capabilities
                    .has_node_capability(NodeRpc::StageUnstageVolume);
                let pods = kubelet_dir.join("pods");
                let staging = kubelet_dir.join("plugins/kubernetes.io/csi");
                match (mount_propagation(workload, &pods), mount_propagation(workload, &staging)) {
                    (MountPropagation::MaybeIntended(driver), _) => findings.fail(
                        case_with_propagation_fix(workload, driver, &pods),
                        format!("{} is not mounted with Bidirectional", pods.display()),
                    ),
                    (MountPropagation::Bidirectional, MountPropagation::Bidirectional) => {
                        findings.pass();
                    }
                    (MountPropagation::Bidirectional, _) => match stages {
                        Some(stages) => {
                            let message = format!(
                                "the driver declares STAGE_UNSTAGE_VOLUME, but {} is not mounted \
                                 with Bidirectional",
                                staging.display()
                            );
                            findings.fail_if(
                                stages,
                                FindingCase::for_object(workload.object),
                                &message,
                            );
                        }
                        None => findings.not_tested(
                            "needs --command, or --endpoint with --role node, to know whether the \
                             driver stages volumes",
                        ),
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
        test: |installation, findings| {
            for workload in &installation.workloads {
                for container in &workload.containers {
                    check_no_nested_bidirectional_mounts(workload, container, findings);
                }
            }
        },
    },
];

/// Whether the mounts that a driver makes in a directory of the host propagate to the host.
enum MountPropagation<'a> {
    /// The directory is mounted with `mountPropagation: Bidirectional`.
    Bidirectional,
    /// The container's volumeMount is not Bidirectional. That may be intended, because the driver
    /// may enter the host's mount namespace to mount volumes.
    MaybeIntended(&'a Container<'a>),
    /// The container's mount has no propagation, so the driver's mounts stay in the container.
    Private(&'a Container<'a>),
    /// The driver does not mount the directory, or cannot make mounts there.
    Unknown,
}

/// Returns the `--skip` name, the YAML location and the fix for a finding about the driver's
/// volumeMount of `directory`. The fix is to set `mountPropagation: Bidirectional`.
fn case_with_propagation_fix<'a>(
    workload: &Workload<'a>,
    driver: &Container<'a>,
    directory: &Path,
) -> FindingCase {
    let directory = PathLocation::Host(directory.to_owned());
    let mut mounts = mounts(workload, driver);
    mounts.retain(|mount| {
        mount.source.contains(&directory) && mount.source != PathLocation::Host("/".into())
    });
    let case = mounts.iter().fold(FindingCase::for_container(workload, driver), |case, mount| {
        case.located_at(&mount.spec["mountPath"])
    });
    case.with_fix("Set this field in the volumeMount:", "mountPropagation: Bidirectional")
}

/// Reports each Bidirectional mount of a container that is inside another Bidirectional mount of
/// the same host directory.
fn check_no_nested_bidirectional_mounts<'a>(
    workload: &Workload<'a>,
    container: &Container<'a>,
    findings: &mut RuleFindings,
) {
    let mut mounts = mounts(workload, container);
    mounts.retain(|mount| mount.is_bidirectional());
    for inner in &mounts {
        let mut others = mounts.iter().filter(|outer| outer.path != inner.path);
        match others.find(|outer| {
            inner.path.starts_with(&outer.path) && outer.source.contains(&inner.source)
        }) {
            Some(outer) => findings.fail(
                FindingCase::for_container(workload, container)
                    .located_at(&inner.spec["mountPath"]),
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

/// Calls `check` for each workload that registers a driver with the kubelet. `check` also gets the
/// path of the kubelet's directory on the host.
fn for_each_node_pod(
    installation: &Installation<'_>,
    findings: &mut RuleFindings,
    check: impl Fn(&Workload<'_>, &Path, &mut RuleFindings),
) {
    for workload in installation
        .workloads
        .iter()
        .filter(|workload| workload.containers_with_job(Job::Registrar).count() > 0)
    {
        match kubelet_directory(workload) {
            Some(kubelet_dir) => check(workload, &kubelet_dir, findings),
            None if workload.is_for_windows() => {}
            None => findings.not_tested(format!(
                "the manifests do not show all paths of {}",
                workload.kind_and_name
            )),
        }
    }
}

/// Returns how a workload's driver containers mount a directory of the host.
fn mount_propagation<'a>(workload: &'a Workload<'a>, directory: &Path) -> MountPropagation<'a> {
    let directory = PathLocation::Host(directory.to_owned());
    let mut found = MountPropagation::Unknown;
    let mut reaches_host = workload.pod_spec["hostPID"] == true;
    for driver in workload.driver_candidates() {
        for mount in mounts(workload, driver) {
            let is_host_path = |path: &str| mount.source == PathLocation::Host(path.into());
            reaches_host |= is_host_path("/") || is_host_path("/proc");
            if !mount.source.contains(&directory) {
                continue;
            }
            if mount.is_bidirectional() {
                return MountPropagation::Bidirectional;
            }
            if is_privileged(driver) && mount.spec["readOnly"] != true && !is_host_path("/") {
                found = if mount.spec["mountPropagation"] == "HostToContainer" {
                    MountPropagation::MaybeIntended(driver)
                } else {
                    MountPropagation::Private(driver)
                };
            }
        }
    }
    match found {
        MountPropagation::Private(driver) if reaches_host => {
            MountPropagation::MaybeIntended(driver)
        }
        found => found,
    }
}

fn is_privileged(container: &Container<'_>) -> bool {
    container.spec["securityContext"]["privileged"] == true
}
