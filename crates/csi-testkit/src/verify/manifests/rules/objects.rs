//! Rules about objects and fields that are lost or rejected before they reach the cluster. These
//! rules do not validate schemas.

use serde_json::Value;

use super::{BREAKS, ManifestCheck};
use crate::verify::Severity::{Advice, Must};
use crate::verify::manifests::findings::{FindingCase, RuleFindings};
use crate::verify::manifests::kinds::{KINDS_BY_API_VERSION, UnknownKind, unknown_kind};
use crate::verify::rules::checks;
use csi_manifests::installation::Installation;
use csi_manifests::objects::{entries, kind_and_name, text};
use csi_manifests::workload::Workload;

/// The fields that templates often insert with the wrong indentation, grouped by the parent that
/// they belong in.
const FIELDS_BY_PARENT: [(&str, &[&str]); 7] = [
    (
        "the pod's spec",
        &[
            "affinity",
            "hostNetwork",
            "imagePullSecrets",
            "nodeSelector",
            "priorityClassName",
            "serviceAccountName",
            "tolerations",
            "volumes",
        ],
    ),
    ("a container", &["args", "env", "imagePullPolicy", "livenessProbe", "volumeMounts"]),
    ("a volumeMount", &["mountPath", "mountPropagation"]),
    ("valueFrom", &["configMapKeyRef", "fieldRef", "secretKeyRef"]),
    ("resources", &["limits", "requests"]),
    (
        "the securityContext of a container",
        &["allowPrivilegeEscalation", "capabilities", "privileged", "readOnlyRootFilesystem"],
    ),
    ("hostPath", &["path", "type"]),
];

pub(super) static RULES: &[ManifestCheck] = checks![
    "--manifests",
    Rule {
        id: "CSI-ID-360",
        title: "The YAML loses no object, entry or field",
        severity: BREAKS,
        source: "YAML, mappings; Kubernetes, field validation",
        reason: "The tool that applies the manifests rejects them, or silently leaves that part out.",
        fix: "Put --- between objects and a dash before each entry of a list, and check the indentation.",
        test: |installation, findings| {
            report_ignored_yaml(installation, findings, false);
            installation
                .deployed_workloads()
                .for_each(|workload| check_fields_are_in_their_parent(workload, findings));
            for object in installation
                .objects
                .of_kind("Secret")
                .chain(installation.objects.of_kind("ConfigMap"))
            {
                check_keys_are_indented(object, findings);
            }
        },
    },
    Rule {
        id: "CSI-ID-361",
        title: "Each object and field is defined once",
        severity: Advice,
        source: "YAML, mappings",
        reason: "Only one definition has an effect and is checked. Some tools reject the manifests.",
        fix: "Merge the definitions. Check alternative files in separate runs.",
        test: |installation, findings| report_ignored_yaml(installation, findings, true),
    },
    Rule {
        id: "CSI-ID-362",
        title: "Each object has a kind and an apiVersion that exist",
        severity: Must,
        source: "Kubernetes API",
        reason: "The API server rejects the object.",
        fix: "Correct the kind or the apiVersion.",
        test: |installation, findings| {
            for object in installation.objects.all {
                check_kind(object, findings);
                check_api_version(object, findings);
            }
        },
    },
];

/// Reports the parts of the YAML that have no effect. If `wants_overrides` is true, this reports
/// only the parts that a later definition overrides, which may be intended. If it is false, this
/// reports all other parts without effect.
fn report_ignored_yaml(
    installation: &Installation<'_>,
    findings: &mut RuleFindings,
    wants_overrides: bool,
) {
    findings.pass();
    for ignored in
        installation.ignored_yaml.iter().filter(|ignored| ignored.is_override == wants_overrides)
    {
        findings.fail(
            FindingCase::named(ignored.case.clone(), Some(ignored.location.clone())),
            &ignored.message,
        );
    }
}

/// Reports each field of a workload that is in the wrong parent, such as `tolerations` outside the
/// pod's spec.
fn check_fields_are_in_their_parent(workload: &Workload<'_>, findings: &mut RuleFindings) {
    let pod = workload.pod_spec;
    // Each map has its description from FIELDS_BY_PARENT, or "" if none of those fields belong in
    // the map.
    let mut maps = vec![("the pod's spec", pod), ("", &pod["securityContext"])];
    if workload.object["kind"] != "Pod" {
        let spec = &workload.object["spec"];
        maps.extend([("", spec), ("", &spec["template"])]);
    }
    maps.extend(entries(&pod["volumes"]).iter().map(|volume| ("", volume)));
    for container in workload.container_specs() {
        maps.extend([("a container", container), ("resources", &container["resources"])]);
        maps.extend(entries(&container["env"]).iter().map(|entry| ("", entry)));
        maps.extend(
            entries(&container["volumeMounts"]).iter().map(|mount| ("a volumeMount", mount)),
        );
    }
    for (map_kind, map) in maps {
        for (parent, fields) in FIELDS_BY_PARENT.iter().filter(|(parent, _)| *parent != map_kind) {
            for field in fields.iter().filter(|field| !map[field].is_null()) {
                let owner = map["name"].as_str().unwrap_or(&workload.kind_and_name);
                let case = FindingCase::for_object(workload.object)
                    .with_suffix(field)
                    .located_at_key(&map[field]);
                findings.fail(case, format!("the field {field} of {owner} belongs in {parent}"));
            }
        }
    }
}

/// Reports a Secret or ConfigMap whose keys are next to an empty `data` or `stringData`, instead of
/// inside it.
fn check_keys_are_indented(object: &Value, findings: &mut RuleFindings) {
    let known =
        ["apiVersion", "kind", "metadata", "type", "immutable", "data", "stringData", "binaryData"];
    let has_others =
        object.as_object().into_iter().flatten().any(|(key, _)| !known.contains(&key.as_str()));
    if !has_others {
        return;
    }
    for field in ["data", "stringData"] {
        if let Some(value @ Value::Null) = object.get(field) {
            let message =
                format!("the keys of {} are not indented below {field}", kind_and_name(object));
            findings.fail(
                FindingCase::for_object(object).with_suffix(field).located_at(value),
                message,
            );
        }
    }
}

/// Reports an object of a built-in API group whose kind is misspelled. No other rule checks such an
/// object.
fn check_kind(object: &Value, findings: &mut RuleFindings) {
    let kind = text(&object["kind"]);
    match unknown_kind(object) {
        None => {}
        Some(UnknownKind::Misspelled(real_kind)) => {
            let case =
                FindingCase::for_object(object).with_suffix("kind").located_at(&object["kind"]);
            findings.fail(
                case.with_fix("The most similar kind is:", format!("kind: {real_kind}")),
                format!(
                    "Kubernetes has no kind {kind}, so {} is not checked",
                    kind_and_name(object)
                ),
            );
        }
        Some(UnknownKind::Unlisted) => {
            findings.not_tested(format!(
                "the kind {kind} is wrong, or newer than this version of csi-identity"
            ));
        }
    }
}

/// Reports an object whose `apiVersion` has never existed for its kind.
fn check_api_version(object: &Value, findings: &mut RuleFindings) {
    let kind = text(&object["kind"]);
    let Some((current, _)) = KINDS_BY_API_VERSION.iter().find(|(_, kinds)| kinds.contains(&kind))
    else {
        return;
    };
    let own_group = current.strip_suffix("/v1").unwrap_or_default();
    let given = text(&object["apiVersion"]);
    let (group, version) = given.rsplit_once('/').unwrap_or(("", given));
    // A custom resource can have any kind.
    let is_custom = group.contains('.') && group != own_group && !group.ends_with("storage.k8s.io");
    let is_earlier = [own_group, "extensions"].contains(&group)
        && ["v1alpha1", "v1beta1", "v1beta2"].contains(&version);
    let case =
        FindingCase::for_object(object).with_suffix("apiVersion").located_at(&object["apiVersion"]);
    findings.fail_if(
        given != *current && !is_custom && !is_earlier,
        case.with_fix("Use this version:", format!("apiVersion: {current}")),
        &format!("expected the apiVersion {current} for {}, got {given:?}", kind_and_name(object)),
    );
}
