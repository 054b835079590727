//! Rules about whether the sidecars accept the driver's StorageClasses and VolumeSnapshotClasses,
//! and can provide the features that these classes offer.

use serde_json::Value;

use super::{BREAKS, ManifestCheck};
use crate::verify::Severity::Advice;
use crate::verify::manifests::findings::{FindingCase, RuleFindings};
use crate::verify::rules::checks;
use csi_manifests::installation::{Driver, Installation};
use csi_manifests::objects::{kind_and_name, text};
use csi_manifests::recognition::{Implementation, Job};
use csi_manifests::reserved_parameters::{
    RESERVED_PREFIX, ReservedParameters, SNAPSHOT_CLASS_PARAMETERS, STORAGE_CLASS_PARAMETERS,
};

/// A kind of class, StorageClass or VolumeSnapshotClass, with the sidecar that reads such classes.
struct ClassKind {
    name: &'static str,
    job: Job,
    /// The parameters with the prefix `csi.storage.k8s.io/` that the sidecar knows.
    reserved: ReservedParameters,
}

const CLASS_KINDS: [ClassKind; 2] = [
    ClassKind { name: "StorageClass", job: Job::Provisioner, reserved: STORAGE_CLASS_PARAMETERS },
    ClassKind {
        name: "VolumeSnapshotClass",
        job: Job::Snapshotter,
        reserved: SNAPSHOT_CLASS_PARAMETERS,
    },
];

pub(super) static RULES: &[ManifestCheck] = checks![
    "--manifests",
    Rule {
        id: "CSI-ID-340",
        title: "The sidecars know each parameter that starts with csi.storage.k8s.io/",
        severity: BREAKS,
        source: "the source code of external-provisioner and csi-snapshotter",
        reason: "The sidecar refuses every PVC or VolumeSnapshot of the class.",
        fix: "Correct the name of the parameter, remove the parameter, or upgrade the sidecar.",
        test: |installation, findings| for_each_class(
            installation,
            findings,
            check_reserved_parameters
        ),
    },
    Rule {
        id: "CSI-ID-341",
        title: "A class gives both the name and the namespace of each Secret",
        severity: BREAKS,
        source: "the source code of external-provisioner and csi-snapshotter",
        reason: "The sidecar refuses the PVCs or VolumeSnapshots of the class.",
        fix: "Set both parameters to a value that is not empty, or remove both.",
        test: |installation, findings| for_each_class(
            installation,
            findings,
            check_secret_parameters
        ),
    },
    Rule {
        id: "CSI-ID-342",
        title: "Volumes of a StorageClass with allowVolumeExpansion can be expanded",
        severity: BREAKS,
        source: "Kubernetes API, StorageClass.allowVolumeExpansion",
        reason: "Kubernetes accepts a larger size in the PVC, but the volume never grows.",
        fix: "Add the resizer, which is also needed if only the node expands volumes. If the \
            driver cannot expand volumes, remove allowVolumeExpansion.",
        test: |installation, findings| {
            for driver in installation.drivers() {
                for class in driver
                    .classes("StorageClass")
                    .filter(|class| class["allowVolumeExpansion"] == true)
                {
                    let case =
                        FindingCase::for_object(class).located_at(&class["allowVolumeExpansion"]);
                    match (driver.has_job(Job::Resizer), driver.capabilities.expands_volumes()) {
                        (_, Some(false)) => {
                            findings.fail(case, "the driver does not declare EXPAND_VOLUME");
                        }
                        (Ok(has_sidecar), _) => {
                            findings.fail_if(!has_sidecar, case, "no container runs a resizer");
                        }
                        (Err(reason), _) => findings.not_tested(reason),
                    }
                }
            }
        },
    },
    Rule {
        id: "CSI-ID-343",
        title: "A StorageClass has a provisioner, and a VolumeSnapshotClass has a snapshotter",
        severity: BREAKS,
        source: "Kubernetes API, StorageClass and VolumeSnapshotClass",
        reason: "The PVCs of the class stay Pending, or its VolumeSnapshots never become ready.",
        fix: "Add csi-provisioner or csi-snapshotter next to the driver, or remove the class. The \
            snapshot-controller does not call the driver. If you create all PVs by hand, accept the finding.",
        test: |installation, findings| for_each_class(
            installation,
            findings,
            check_class_has_sidecar
        ),
    },
    Rule {
        id: "CSI-ID-344",
        title: "The classes use the name of the CSIDriver",
        severity: Advice,
        source: "Kubernetes API, StorageClass.provisioner and VolumeSnapshotClass.driver",
        reason: "Unless the class is for another driver, nothing handles its PVCs or snapshots, or \
            the settings of the CSIDriver do not apply.",
        fix: "Use the name that GetPluginInfo returns in the CSIDriver and in each class.",
        test: |installation, findings| {
            let drivers: Vec<_> =
                installation.drivers().filter(|driver| driver.object.is_some()).collect();
            // With several CSIDrivers, the input may be a whole cluster, which has many classes
            // that belong to no CSIDriver.
            let [driver] = drivers[..] else { return };
            for (kind, field) in
                [("StorageClass", "provisioner"), ("VolumeSnapshotClass", "driver")]
            {
                for class in installation
                    .objects
                    .of_kind(kind)
                    .filter(|class| !text(&class[field]).contains('/'))
                {
                    let message = format!(
                        "expected the {field} {}, got {}",
                        driver.name,
                        text(&class[field])
                    );
                    findings.fail_if(
                        class[field] != driver.name,
                        FindingCase::for_object(class).located_at(&class[field]),
                        &message,
                    );
                }
            }
        },
    },
];

/// Calls `check` for each StorageClass and VolumeSnapshotClass of each driver. If the driver's name
/// cannot be found in the manifests, the classes are recorded as not tested.
fn for_each_class(
    installation: &Installation<'_>,
    findings: &mut RuleFindings,
    check: fn(Driver<'_>, &ClassKind, &Value, &mut RuleFindings),
) {
    if installation.drivers().next().is_none() {
        for class in CLASS_KINDS.iter().flat_map(|kind| installation.objects.of_kind(kind.name)) {
            findings.not_tested(format!(
                "without a CSIDriver, the manifests do not show whether {} is for this driver",
                kind_and_name(class)
            ));
        }
    }
    for driver in installation.drivers() {
        for kind in &CLASS_KINDS {
            for class in driver.classes(kind.name) {
                check(driver, kind, class, findings);
            }
        }
    }
}

/// Reports a class whose driver has no provisioner or snapshotter to handle the class.
fn check_class_has_sidecar(
    driver: Driver<'_>,
    kind: &ClassKind,
    class: &Value,
    findings: &mut RuleFindings,
) {
    match driver.has_job(kind.job) {
        Ok(has_sidecar) => {
            let message = format!("no container runs a {}", kind.job.name());
            findings.fail_if(!has_sidecar, FindingCase::for_object(class), &message);
        }
        Err(reason) => findings.not_tested(reason),
    }
}

/// Returns the keys of a class's parameters, as the API server would store them.
fn parameter_keys(class: &Value) -> impl Iterator<Item = &str> {
    // The API server removes null from a custom resource, but reads it as "" in a StorageClass.
    let keeps_null = class["kind"] == "StorageClass";
    let parameters = class["parameters"].as_object().into_iter().flatten();
    parameters.filter(move |(_, value)| keeps_null || !value.is_null()).map(|(key, _)| key.as_str())
}

/// Reports each parameter with the prefix `csi.storage.k8s.io/` that the sidecar does not know.
/// Also reports a filesystem type that is set twice.
fn check_reserved_parameters(
    driver: Driver<'_>,
    kind: &ClassKind,
    class: &Value,
    findings: &mut RuleFindings,
) {
    let reader = driver.containers_with_job(kind.job).next().map(|(_, _, sidecar)| sidecar);
    let origin =
        reader.filter(|sidecar| !sidecar.has_unknown_version()).map(|sidecar| sidecar.origin);
    findings.pass();
    for parameter in parameter_keys(class).filter_map(|key| key.strip_prefix(RESERVED_PREFIX)) {
        let case = FindingCase::for_object(class)
            .with_suffix(parameter)
            .located_at_key(&class["parameters"][format!("{RESERVED_PREFIX}{parameter}")]);
        let sidecar = kind.job.name();
        match (kind.reserved.known_since(parameter), origin) {
            (Some(since), Some(Implementation::Upstream(version))) if version < since => findings
                .fail(
                    case,
                    format!(
                        "the {sidecar} knows {RESERVED_PREFIX}{parameter} only since v{}.{}",
                        since.0, since.1
                    ),
                ),
            (Some(_), _) => {}
            (None, None) => findings.not_tested(format!(
                "{} has {RESERVED_PREFIX}{parameter}, which no known version of the {sidecar} \
                 accepts",
                kind_and_name(class)
            )),
            (None, _) => {
                findings.fail(
                    case,
                    format!("the {sidecar} does not know {RESERVED_PREFIX}{parameter}"),
                );
            }
        }
    }
    let is_fs_type = |key: &&str| {
        key.eq_ignore_ascii_case("fstype") || key.strip_prefix(RESERVED_PREFIX) == Some("fstype")
    };
    if kind.job == Job::Provisioner && parameter_keys(class).filter(is_fs_type).count() > 1 {
        findings.fail(
            FindingCase::for_object(class).with_suffix("fstype").located_at(&class["parameters"]),
            "two parameters set the filesystem type",
        );
    }
}

/// Reports a StorageClass or VolumeSnapshotClass whose parameters give only the name or only the
/// namespace of a Secret.
fn check_secret_parameters(
    _: Driver<'_>,
    kind: &ClassKind,
    class: &Value,
    findings: &mut RuleFindings,
) {
    // CSI-ID-340 reports a misspelled parameter, which may be the missing name or namespace.
    let mut reserved = parameter_keys(class).filter_map(|key| key.strip_prefix(RESERVED_PREFIX));
    if reserved.any(|parameter| kind.reserved.known_since(parameter).is_none()) {
        return findings.not_tested(format!("{} has an unknown parameter", kind_and_name(class)));
    }
    // The sidecars read the other Secrets only in some cases.
    let is_always_read = |purpose: &str| {
        kind.job == Job::Provisioner && !purpose.is_empty() || purpose == "snapshotter-"
    };
    for (purpose, _) in
        kind.reserved.secret_prefixes.iter().filter(|(purpose, _)| is_always_read(purpose))
    {
        let pair =
            ["name", "namespace"].map(|part| format!("{RESERVED_PREFIX}{purpose}secret-{part}"));
        if parameter_keys(class).any(|key| pair.iter().any(|half| half == key)) {
            let is_empty = |key: &&String| {
                class["parameters"][key].is_null() || class["parameters"][key] == ""
            };
            match pair.iter().find(is_empty) {
                Some(key) => findings.fail(
                    FindingCase::for_object(class)
                        .with_suffix(format!("{purpose}secret"))
                        .located_at(&class["parameters"]),
                    format!("{key} is missing or empty"),
                ),
                None => findings.pass(),
            }
        }
    }
}
