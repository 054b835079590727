//! Rules about whether the CSIDriver object matches the rest of the manifests.

use csi_proto::csi::v1::controller_service_capability::rpc::Type as Rpc;
use csi_proto::csi::v1::node_service_capability::rpc::Type as NodeRpc;

use super::{BREAKS, ManifestCheck};
use crate::verify::Severity::Advice;
use crate::verify::manifests::findings::FindingCase;
use crate::verify::rules::checks;
use csi_manifests::command_line::Setting;
use csi_manifests::installation::{Driver, Installation};
use csi_manifests::objects::{entries, kind_and_name, name, text};
use csi_manifests::paths::{PathLocation, mounts};
use csi_manifests::recognition::{Implementation, Job};

/// The `fsGroupPolicy` of a CSIDriver that does not set the field.
const DEFAULT_FS_GROUP_POLICY: &str = "ReadWriteOnceWithFSType";
const SHARED_FILESYSTEMS: [&str; 6] = ["nfs", "nfs4", "cifs", "smb", "lustre", "glusterfs"];

pub(super) static RULES: &[ManifestCheck] = checks![
    "--manifests",
    Rule {
        id: "CSI-ID-331",
        title: "A driver whose CSIDriver requires attaching has an attacher",
        severity: BREAKS,
        source: "Kubernetes API, CSIDriver.spec.attachRequired",
        reason: "Kubernetes waits for a VolumeAttachment that nothing completes, so pods stay in \
            ContainerCreating. attachRequired is true by default.",
        fix: "Add the attacher, or set attachRequired: false if the driver attaches nothing.",
        test: |installation, findings| {
            for driver in installation.drivers().filter(|driver| driver.object.is_some()) {
                let attach_required = driver.spec_field("attachRequired");
                let is_required = attach_required.is_null() || *attach_required == true;
                if !is_required || driver.has_only_inline_volumes() {
                    findings.pass();
                    continue;
                }
                match driver.has_job(Job::Attacher) {
                    Ok(has_sidecar) => findings.fail_if(
                        !has_sidecar,
                        FindingCase::for_driver(driver)
                            .located_at(driver.spec_field("attachRequired")),
                        "attachRequired is true, but no container runs an attacher",
                    ),
                    Err(reason) => findings.not_tested(reason),
                }
            }
        },
    },
    Rule {
        id: "CSI-ID-332",
        title: "A driver without an attacher has a CSIDriver",
        severity: Advice,
        source: "Kubernetes API, CSIDriver.spec.attachRequired",
        reason: "Unless something else creates the CSIDriver, Kubernetes waits for an attacher, \
            and pods stay in ContainerCreating.",
        fix: "Add a CSIDriver with attachRequired: false, or add the attacher.",
        test: |installation, findings| {
            let has_attacher = installation
                .workloads
                .iter()
                .any(|workload| workload.containers_with_job(Job::Attacher).count() > 0);
            if has_attacher || installation.objects.has_kind("CSIDriver") {
                return findings.pass();
            }
            for workload in installation
                .workloads
                .iter()
                .filter(|workload| workload.containers_with_job(Job::Provisioner).count() > 0)
            {
                findings.fail(
                    FindingCase::for_object(workload.object),
                    "the manifests have neither a CSIDriver nor an attacher",
                );
            }
        },
    },
    Rule {
        id: "CSI-ID-333",
        title: "A driver whose CSIDriver sets storageCapacity publishes its capacity",
        severity: BREAKS,
        source: "Kubernetes API, CSIDriver.spec.storageCapacity",
        reason: "The scheduler finds no node with free space, so pods with a new \
            WaitForFirstConsumer volume stay Pending.",
        fix: "Add --enable-capacity to the provisioner and implement GetCapacity, or set \
            storageCapacity: false.",
        test: |installation, findings| {
            for driver in installation
                .drivers()
                .filter(|driver| *driver.spec_field("storageCapacity") == true)
            {
                let has_objects = installation.objects.has_kind("CSIStorageCapacity");
                let message = match (
                    any_provisioner_publishes_capacity(driver),
                    driver.capabilities.has_controller_capability(Rpc::GetCapacity),
                ) {
                    (Some(false), _) => {
                        "storageCapacity is true, but the provisioner lacks --enable-capacity"
                    }
                    (Some(true), Some(false)) => {
                        "storageCapacity is true, but the driver does not declare GET_CAPACITY"
                    }
                    (Some(true), _) => {
                        findings.pass();
                        continue;
                    }
                    (None, _) => {
                        findings.not_tested(format!(
                            "the manifests do not show the provisioner's flags for {}",
                            driver.name
                        ));
                        continue;
                    }
                };
                if driver.waits_for_consumer() && !has_objects {
                    findings.fail(
                        FindingCase::for_driver(driver)
                            .located_at(driver.spec_field("storageCapacity")),
                        message,
                    );
                } else {
                    findings.not_tested(format!(
                        "{message}, which matters only for a StorageClass with WaitForFirstConsumer"
                    ));
                }
            }
        },
    },
    Rule {
        id: "CSI-ID-334",
        title: "The scheduler uses the capacity that the provisioner publishes",
        severity: Advice,
        source: "Kubernetes API, CSIDriver.spec.storageCapacity",
        reason: "The scheduler ignores the CSIStorageCapacities, and chooses nodes without free space.",
        fix: "Set storageCapacity: true in the CSIDriver, or remove --enable-capacity.",
        test: |installation, findings| {
            for driver in installation.drivers().filter(|driver| driver.object.is_some()) {
                let mut provisioners = driver.containers_with_job(Job::Provisioner);
                if provisioners.any(|(_, _, sidecar)| {
                    sidecar.flags.bool_value("enable-capacity", false) == Some(true)
                }) {
                    let message =
                        "the provisioner has --enable-capacity, but storageCapacity is not true";
                    let is_off = driver.spec_field("storageCapacity").is_null()
                        || *driver.spec_field("storageCapacity") == false;
                    findings.fail_if(
                        is_off,
                        FindingCase::for_driver(driver)
                            .located_at(driver.spec_field("storageCapacity")),
                        message,
                    );
                }
            }
        },
    },
    Rule {
        id: "CSI-ID-335",
        title: "The CSIDriver's fsGroupPolicy covers the driver's volumes",
        severity: Advice,
        source: "Kubernetes API, CSIDriver.spec.fsGroupPolicy",
        reason: "With the default policy, the kubelet ignores a pod's fsGroup unless the volume is \
            ReadWriteOnce and has a filesystem type. Pods that do not run as root cannot write.",
        fix: "Set fsGroupPolicy: File, or None if the storage system does not allow chown. To keep \
            the default, give the provisioner --default-fstype=ext4.",
        test: |installation, findings| {
            for driver in installation.drivers().filter(|driver| driver.object.is_some()) {
                match why_fs_group_is_ignored(installation, driver) {
                    Some(message) => {
                        findings.fail(
                            FindingCase::for_driver(driver)
                                .located_at(driver.spec_field("fsGroupPolicy")),
                            message,
                        );
                    }
                    None => findings.pass(),
                }
            }
        },
    },
];

/// Whether a provisioner of the driver publishes CSIStorageCapacity objects. Returns `None` if the
/// manifests have no provisioner, or do not show its flags.
fn any_provisioner_publishes_capacity(driver: Driver<'_>) -> Option<bool> {
    let publishes = driver
        .containers_with_job(Job::Provisioner)
        .map(|(_, _, sidecar)| sidecar.publishes_capacity());
    publishes.collect::<Option<Vec<_>>>()?.into_iter().max()
}

/// Returns the reason why the kubelet ignores a pod's `fsGroup` for the driver's volumes, or `None`
/// if the manifests show no such problem.
fn why_fs_group_is_ignored(installation: &Installation<'_>, driver: Driver<'_>) -> Option<String> {
    let applies_it_itself =
        driver.capabilities.has_node_capability(NodeRpc::VolumeMountGroup) == Some(true);
    let policy = driver.spec_field("fsGroupPolicy");
    let is_default = policy.is_null() || policy == DEFAULT_FS_GROUP_POLICY;
    if applies_it_itself || driver.has_only_inline_volumes() || !is_default {
        return None;
    }
    let mut provisioners = driver.containers_with_job(Job::Provisioner).peekable();
    let has_no_default = provisioners.peek().is_some()
        && provisioners.all(|(_, _, sidecar)| {
            // Before version 2 of the provisioner, the default filesystem type is ext4.
            sidecar.origin != Implementation::Unsupported
                && sidecar.flags.get("default-fstype") == Setting::Absent
        });
    // Drivers for network filesystems often avoid a recursive chown on purpose.
    let has_disks = driver.containers_with_job(Job::Registrar).any(|(workload, ..)| {
        let mut mounts = workload.driver_candidates().flat_map(|driver| mounts(workload, driver));
        mounts.any(|mount| mount.source == PathLocation::Host("/dev".into()))
    });
    if has_disks && has_no_default && policy.is_null() && !driver.has_class("StorageClass") {
        return Some(
            "the provisioner has no --default-fstype, so fsGroup is ignored unless each \
             StorageClass sets a filesystem type"
                .to_owned(),
        );
    }
    driver.classes("StorageClass").find_map(|class| {
        let mut parameters = class["parameters"].as_object().into_iter().flatten();
        let fs_type = parameters.find(|(key, _)| {
            *key == "csi.storage.k8s.io/fstype" || key.eq_ignore_ascii_case("fstype")
        });
        let fs_type = fs_type.map_or("", |(_, value)| text(value));
        let shared_pvc = installation.objects.of_kind("PersistentVolumeClaim").find(|pvc| {
            pvc["spec"]["storageClassName"] == name(class)
                && entries(&pvc["spec"]["accessModes"]) == ["ReadWriteMany"]
        });
        let cause = if let Some(pvc) = shared_pvc {
            format!("{} is ReadWriteMany", kind_and_name(pvc))
        } else if SHARED_FILESYSTEMS.contains(&fs_type) {
            format!("{} has the shared filesystem {fs_type}", kind_and_name(class))
        } else if fs_type.is_empty() && has_no_default {
            format!("{} has no filesystem type", kind_and_name(class))
        } else {
            return None;
        };
        Some(format!("the default fsGroupPolicy ignores fsGroup, because {cause}"))
    })
}
