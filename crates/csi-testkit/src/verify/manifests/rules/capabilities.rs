//! Rules that compare the manifests with the name and capabilities of a running driver.

use csi_proto::csi::v1::controller_service_capability::rpc::Type as Rpc;

use super::{BREAKS, ManifestCheck};
use crate::verify::Severity::Advice;
use crate::verify::manifests::findings::{FindingCase, RuleFindings};
use crate::verify::rules::checks;
use csi_manifests::installation::{Driver, Installation};
use csi_manifests::objects::name;
use csi_manifests::recognition::{Implementation, Job};

const NEEDS_DRIVER: &str =
    "needs --endpoint or --command, to compare the manifests with the driver";
const NEEDS_CONTROLLER: &str =
    "needs --role controller or --controller-endpoint, to know the Controller's capabilities";

pub(super) static RULES: &[ManifestCheck] = checks![
    "--manifests",
    Rule {
        id: "CSI-ID-350",
        title: "The CSIDriver has the name that the driver returns",
        severity: BREAKS,
        source: "Kubernetes API, CSIDriver",
        reason: "Kubernetes ignores the CSIDriver, and the sidecars ignore classes with its name.",
        fix: "Use the name that GetPluginInfo returns. If a flag sets that name, start the driver \
            with the same flag as in the manifests.",
        test: |installation, findings| {
            let Some(running) = installation.running.name() else {
                return findings.not_tested(NEEDS_DRIVER);
            };
            let names: Vec<_> = installation.objects.of_kind("CSIDriver").map(name).collect();
            if let Some(first) = installation.objects.of_kind("CSIDriver").next() {
                let message =
                    format!("GetPluginInfo returns the name {running}, not {}", name(first));
                findings.fail_if(
                    !names.contains(&running),
                    FindingCase::for_object(first),
                    &message,
                );
            }
        },
    },
    Rule {
        id: "CSI-ID-351",
        title: "Kubernetes attaches the volumes of a driver that declares PUBLISH_UNPUBLISH_VOLUME",
        severity: BREAKS,
        source: "CSI specification, ControllerPublishVolume; CSIDriver.spec.attachRequired",
        reason: "ControllerPublishVolume is never called, so the node does not find the volume.",
        fix: "Set attachRequired: true and add the attacher, or do not declare the capability.",
        test: |installation, findings| {
            let Some(driver) = running_driver(installation, findings) else { return };
            match driver.capabilities.has_controller_capability(Rpc::PublishUnpublishVolume) {
                Some(attaches) => findings.fail_if(
                    attaches && *driver.spec_field("attachRequired") == false,
                    FindingCase::for_driver(driver).located_at(driver.spec_field("attachRequired")),
                    "the driver declares PUBLISH_UNPUBLISH_VOLUME, but attachRequired is false",
                ),
                None => findings.not_tested(NEEDS_CONTROLLER),
            }
        },
    },
    Rule {
        id: "CSI-ID-352",
        title: "The driver declares the capability that each upstream sidecar requires",
        severity: BREAKS,
        source: "the main function of external-resizer and csi-snapshotter",
        reason: "The sidecar exits when it starts, so the pod never becomes ready.",
        fix: "Remove the sidecar, or implement and declare the capability.",
        test: |installation, findings| {
            let Some(driver) = running_driver(installation, findings) else { return };
            let modifies =
                driver.capabilities.has_controller_capability(Rpc::ModifyVolume) == Some(true);
            for (job, capability, is_declared) in [
                (
                    Job::Resizer,
                    "EXPAND_VOLUME",
                    driver.capabilities.expands_volumes().map(|expands| expands || modifies),
                ),
                (
                    Job::Snapshotter,
                    "CREATE_DELETE_SNAPSHOT",
                    driver.capabilities.has_controller_capability(Rpc::CreateDeleteSnapshot),
                ),
            ] {
                for (workload, container, sidecar) in driver.containers_with_job(job) {
                    match (is_declared, sidecar.origin) {
                        (Some(false), Implementation::Upstream(_)) => findings.fail(
                            FindingCase::for_container(workload, container),
                            format!("the driver does not declare {capability}"),
                        ),
                        (
                            Some(false),
                            Implementation::Unversioned | Implementation::Unsupported,
                        ) => {
                            findings.not_tested(format!(
                                "the version of {} is not known",
                                FindingCase::for_container(workload, container)
                            ));
                        }
                        (Some(_), _) => findings.pass(),
                        (None, _) => findings.not_tested(NEEDS_CONTROLLER),
                    }
                }
            }
        },
    },
    Rule {
        id: "CSI-ID-353",
        title: "The manifests deploy each capability that the driver declares",
        severity: Advice,
        source: "CSI specification, ControllerGetCapabilities",
        reason: "Users cannot use the capability in Kubernetes.",
        fix: "Add the sidecar or the flag. If the capability is left out on purpose, accept the finding.",
        test: |installation, findings| {
            if let Some(driver) = running_driver(installation, findings) {
                check_declared_capabilities_are_deployed(driver, findings);
            }
        },
    },
    Rule {
        id: "CSI-ID-354",
        title: "The provisioner uses topology if the driver's nodes report one, and only then",
        severity: Advice,
        source: "external-provisioner, feature gate Topology",
        reason: "Without the feature gate, PVs get no node affinity, so pods start on nodes that \
            cannot reach their volume. With the gate but no node with a topology, PVCs stay Pending.",
        fix: "Set --feature-gates=Topology=true or false in the provisioner. The default is true \
            since v5.0.",
        test: |installation, findings| {
            let Some(driver) = running_driver(installation, findings) else { return };
            for (workload, container, sidecar) in driver.containers_with_job(Job::Provisioner) {
                let reads_node_topology = sidecar.flags.bool_value("immediate-topology", true)
                    == Some(true)
                    || driver.waits_for_consumer();
                let case = FindingCase::for_container(workload, container);
                let declares_topology = driver.capabilities.has_topology();
                let node_has_topology = driver.capabilities.node_has_topology();
                match (declares_topology, node_has_topology, sidecar.uses_topology()) {
                    (Some(true), Some(true), Some(false)) => findings.fail(
                        case,
                        "the driver reports a topology, but the feature gate Topology is off",
                    ),
                    (Some(true), Some(false), Some(true)) if reads_node_topology => findings.fail(
                        case,
                        "the feature gate Topology is on, but NodeGetInfo returns no topology",
                    ),
                    (Some(false), ..) | (Some(true), Some(_), Some(_)) => findings.pass(),
                    _ => findings.not_tested(
                        "needs the result of NodeGetInfo (--role node), and the version and flags \
                         of the provisioner",
                    ),
                }
            }
        },
    },
];

/// Returns the driver in the manifests that has the name of the running driver. If there is none,
/// this records why the rule is not tested.
fn running_driver<'a>(
    installation: &'a Installation<'a>,
    findings: &mut RuleFindings,
) -> Option<Driver<'a>> {
    let driver = installation.drivers().find(|driver| driver.capabilities.name().is_some());
    if driver.is_none() {
        match installation.running.name() {
            Some(name) => findings.not_tested(format!("the manifests have no driver named {name}")),
            None => findings.not_tested(NEEDS_DRIVER),
        }
    }
    driver
}

/// Reports each capability that the driver declares, but for which the manifests lack the sidecar
/// or the flag.
fn check_declared_capabilities_are_deployed(driver: Driver<'_>, findings: &mut RuleFindings) {
    let declares = |rpc| driver.capabilities.has_controller_capability(rpc);
    // If a class or the CSIDriver offers the feature, CSI-ID-342, CSI-ID-343 or CSI-ID-333 reports
    // the missing part instead.
    let offers_expansion =
        driver.classes("StorageClass").any(|class| class["allowVolumeExpansion"] == true);
    for (job, capability, is_declared, is_offered) in [
        (
            Job::Provisioner,
            "CREATE_DELETE_VOLUME",
            declares(Rpc::CreateDeleteVolume),
            driver.has_class("StorageClass"),
        ),
        (Job::Resizer, "EXPAND_VOLUME", driver.capabilities.expands_volumes(), offers_expansion),
        (
            Job::Snapshotter,
            "CREATE_DELETE_SNAPSHOT",
            declares(Rpc::CreateDeleteSnapshot),
            driver.has_class("VolumeSnapshotClass"),
        ),
    ] {
        match (is_declared, driver.has_job(job)) {
            (None, _) => findings.not_tested(NEEDS_CONTROLLER),
            (Some(true), Err(reason)) => findings.not_tested(reason),
            (Some(true), Ok(false)) if !is_offered => findings.fail(
                FindingCase::for_driver(driver).with_suffix(job.name()),
                format!("the driver declares {capability}, but no container runs a {}", job.name()),
            ),
            (Some(_), _) => findings.pass(),
        }
    }
    let mut provisioners = driver.containers_with_job(Job::Provisioner).peekable();
    if declares(Rpc::GetCapacity) == Some(true)
        && *driver.spec_field("storageCapacity") != true
        && provisioners.peek().is_some()
        && provisioners.all(|(_, _, sidecar)| sidecar.publishes_capacity() == Some(false))
    {
        let message =
            "the driver declares GET_CAPACITY, but the provisioner lacks --enable-capacity";
        findings.fail(FindingCase::for_driver(driver).with_suffix("capacity"), message);
    }
}
