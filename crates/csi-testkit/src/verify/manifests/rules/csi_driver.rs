//! Whether the CSIDriver object fits the rest of the manifests.

use csi_proto::csi::v1::controller_service_capability::rpc::Type as Rpc;
use csi_proto::csi::v1::node_service_capability::rpc::Type as NodeRpc;
use serde_json::Value;

use super::{BREAKS, Check};
use crate::verify::Rule;
use crate::verify::Severity::{Advice, Must};
use crate::verify::manifests::findings::Findings;
use crate::verify::manifests::flags::Setting;
use crate::verify::manifests::installation::{Driver, Installation};
use crate::verify::manifests::sidecar::Job;
use crate::verify::objects::{entries, label, name, of_kind, text};
use crate::verify::rules::Test::Manifests;

const SWITCHES: [&str; 5] =
    ["attachRequired", "podInfoOnMount", "storageCapacity", "requiresRepublish", "seLinuxMount"];
const DEFAULT_POLICY: &str = "ReadWriteOnceWithFSType";
const SHARED_FILESYSTEMS: [&str; 6] = ["nfs", "nfs4", "cifs", "smb", "lustre", "glusterfs"];

pub(super) static CHECKS: &[Check] = &[
    Check {
        rule: Rule {
            id: "CSI-ID-330",
            title: "The CSIDriver and the StorageClasses have valid values",
            severity: Must,
            source: "Kubernetes API, CSIDriver and StorageClass",
            reason: "The API server rejects the object.",
            fix: "Correct the value. Quote the parameters of a StorageClass, but not true and false in \
                a CSIDriver.",
            test: Manifests,
        },
        run: |all, findings| all.drivers().for_each(|driver| report_values(driver, findings)),
    },
    Check {
        rule: Rule {
            id: "CSI-ID-331",
            title: "A driver whose CSIDriver requires attaching has an attacher",
            severity: BREAKS,
            source: "Kubernetes API, CSIDriver.spec.attachRequired",
            reason: "Kubernetes waits for a VolumeAttachment that nothing completes, so pods stay in \
                ContainerCreating. attachRequired is true by default.",
            fix: "Add the attacher, or set attachRequired: false if the driver attaches nothing.",
            test: Manifests,
        },
        run: |all, findings| {
            for driver in all.drivers().filter(|driver| driver.object.is_some()) {
                let is_required = driver
                    .spec("attachRequired")
                    .as_bool()
                    .or(driver.spec("attachRequired").is_null().then_some(true));
                match driver.has(Job::Attacher) {
                    _ if is_required != Some(true) || driver.has_only_inline_volumes() => {
                        findings.pass();
                    }
                    Ok(has) => findings.fail_if(
                        !has,
                        driver.case(),
                        "attachRequired is true, but no container runs an attacher",
                    ),
                    Err(reason) => findings.not_tested(reason),
                }
            }
        },
    },
    Check {
        rule: Rule {
            id: "CSI-ID-332",
            title: "A driver without an attacher has a CSIDriver",
            severity: Advice,
            source: "Kubernetes API, CSIDriver.spec.attachRequired",
            reason: "Unless something else creates the CSIDriver, Kubernetes waits for an attacher, \
                and pods stay in ContainerCreating.",
            fix: "Add a CSIDriver with attachRequired: false, or add the attacher.",
            test: Manifests,
        },
        run: |all, findings| {
            let has_attacher =
                all.workloads.iter().any(|workload| workload.doing(Job::Attacher).count() > 0);
            if has_attacher || of_kind(all.objects, "CSIDriver").next().is_some() {
                return findings.pass();
            }
            for workload in
                all.workloads.iter().filter(|workload| workload.doing(Job::Provisioner).count() > 0)
            {
                findings.fail(
                    &workload.label,
                    "the manifests have neither a CSIDriver nor an attacher",
                );
            }
        },
    },
    Check {
        rule: Rule {
            id: "CSI-ID-333",
            title: "A driver whose CSIDriver sets storageCapacity publishes its capacity",
            severity: BREAKS,
            source: "Kubernetes API, CSIDriver.spec.storageCapacity",
            reason: "The scheduler finds no node with free space, so pods with a new \
                WaitForFirstConsumer volume stay Pending.",
            fix: "Add --enable-capacity to the provisioner and implement GetCapacity, or set \
                storageCapacity: false.",
            test: Manifests,
        },
        run: |all, findings| {
            for driver in all.drivers().filter(|driver| *driver.spec("storageCapacity") == true) {
                let has_objects = of_kind(all.objects, "CSIStorageCapacity").next().is_some();
                let seen = match (
                    publishes_capacity(driver),
                    driver.declared.controller(Rpc::GetCapacity),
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
                    findings.fail(driver.case(), seen);
                } else {
                    findings.not_tested(format!(
                        "{seen}, which matters only for a StorageClass with WaitForFirstConsumer"
                    ));
                }
            }
        },
    },
    Check {
        rule: Rule {
            id: "CSI-ID-334",
            title: "The scheduler uses the capacity that the provisioner publishes",
            severity: Advice,
            source: "Kubernetes API, CSIDriver.spec.storageCapacity",
            reason: "The scheduler ignores the CSIStorageCapacities, and chooses nodes without free space.",
            fix: "Set storageCapacity: true in the CSIDriver, or remove --enable-capacity.",
            test: Manifests,
        },
        run: |all, findings| {
            for driver in all.drivers().filter(|driver| driver.object.is_some()) {
                let mut provisioners = driver.doing(Job::Provisioner);
                if provisioners.any(|(_, _, sidecar)| {
                    sidecar.flags.switch("enable-capacity", false) == Some(true)
                }) {
                    let seen =
                        "the provisioner has --enable-capacity, but storageCapacity is not true";
                    let is_off = driver.spec("storageCapacity").is_null()
                        || *driver.spec("storageCapacity") == false;
                    findings.fail_if(is_off, driver.case(), seen);
                }
            }
        },
    },
    Check {
        rule: Rule {
            id: "CSI-ID-335",
            title: "The CSIDriver's fsGroupPolicy covers the driver's volumes",
            severity: Advice,
            source: "Kubernetes API, CSIDriver.spec.fsGroupPolicy",
            reason: "With the default policy, the kubelet ignores a pod's fsGroup unless the volume is \
                ReadWriteOnce and has a filesystem type. Pods that do not run as root cannot write.",
            fix: "Set fsGroupPolicy: File, or None if the storage system does not allow chown. To keep \
                the default, state it, and set csi.storage.k8s.io/fstype in each StorageClass.",
            test: Manifests,
        },
        run: |all, findings| {
            for driver in all.drivers().filter(|driver| driver.object.is_some()) {
                match ignored_fs_group(all, driver) {
                    Some(seen) => findings.fail(driver.case(), seen),
                    None => findings.pass(),
                }
            }
        },
    },
];

fn report_values(driver: Driver<'_>, findings: &mut Findings) {
    let mut expect =
        |object: &Value, field: &str, value: &Value, is_valid: bool, expected: &str| {
            // A parameter may be a password.
            let is_parameter = object["parameters"].get(field).is_some();
            let got = if is_parameter { "another type".to_owned() } else { value.to_string() };
            let seen = format!("expected {expected}, got {got}");
            findings.fail_if(
                !is_valid && !value.is_null(),
                format!("{}/{field}", label(object)),
                &seen,
            );
        };
    let mut one_of = Vec::new();
    if let Some(object) = driver.object {
        for field in SWITCHES {
            let value = driver.spec(field);
            expect(object, field, value, value.is_boolean(), "true or false");
        }
        one_of.push((
            object,
            "fsGroupPolicy",
            driver.spec("fsGroupPolicy"),
            &["File", "None", DEFAULT_POLICY][..],
        ));
        for mode in entries(driver.spec("volumeLifecycleModes")) {
            one_of.push((object, "volumeLifecycleModes", mode, &["Persistent", "Ephemeral"]));
        }
    }
    for class in driver.classes("StorageClass") {
        one_of.push((
            class,
            "volumeBindingMode",
            &class["volumeBindingMode"],
            &["Immediate", "WaitForFirstConsumer"],
        ));
        // An empty reclaimPolicy is accepted.
        if class["reclaimPolicy"] != "" {
            one_of.push((class, "reclaimPolicy", &class["reclaimPolicy"], &["Delete", "Retain"]));
        }
        for (key, value) in class["parameters"].as_object().into_iter().flatten() {
            expect(class, key, value, value.is_string(), "a quoted string");
        }
    }
    for (object, field, value, valid) in one_of {
        expect(object, field, value, valid.contains(&text(value)), &valid.join(" or "));
    }
}

/// Returns `None` if the manifests have no provisioner, or hide its flags.
fn publishes_capacity(driver: Driver<'_>) -> Option<bool> {
    let answers =
        driver.doing(Job::Provisioner).map(|(_, _, sidecar)| sidecar.publishes_capacity());
    answers.collect::<Option<Vec<_>>>()?.into_iter().max()
}

fn ignored_fs_group(all: &Installation<'_>, driver: Driver<'_>) -> Option<String> {
    let applies_it_itself = driver.declared.node(NodeRpc::VolumeMountGroup) == Some(true);
    let policy = driver.spec("fsGroupPolicy");
    if applies_it_itself || driver.has_only_inline_volumes() {
        return None;
    } else if policy.is_null() {
        return Some("fsGroupPolicy is not set".to_owned());
    } else if policy != DEFAULT_POLICY {
        return None;
    }
    let mut provisioners = driver.doing(Job::Provisioner).peekable();
    let has_no_default = provisioners.peek().is_some()
        && provisioners
            .all(|(_, _, sidecar)| sidecar.flags.get("default-fstype") == Setting::Absent);
    driver.classes("StorageClass").find_map(|class| {
        let mut parameters = class["parameters"].as_object().into_iter().flatten();
        let fs_type = parameters.find(|(key, _)| {
            *key == "csi.storage.k8s.io/fstype" || key.eq_ignore_ascii_case("fstype")
        });
        let fs_type = fs_type.map_or("", |(_, value)| text(value));
        let shared_claim = of_kind(all.objects, "PersistentVolumeClaim").find(|claim| {
            claim["spec"]["storageClassName"] == name(class)
                && entries(&claim["spec"]["accessModes"]) == ["ReadWriteMany"]
        });
        let cause = if let Some(claim) = shared_claim {
            format!("{} is ReadWriteMany", label(claim))
        } else if SHARED_FILESYSTEMS.contains(&fs_type) {
            format!("{} has the shared filesystem {fs_type}", label(class))
        } else if fs_type.is_empty() && has_no_default {
            format!("{} has no filesystem type", label(class))
        } else {
            return None;
        };
        Some(format!("fsGroupPolicy is {DEFAULT_POLICY}, but {cause}"))
    })
}
