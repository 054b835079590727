//! Whether the objects and their fields reach the cluster. This does not validate their schemas.

use std::collections::HashSet;

use serde_json::Value;

use super::{BREAKS, Check, is_misspelling};
use crate::verify::Severity::{Advice, Must};
use crate::verify::manifests::findings::{Case, Findings};
use crate::verify::rules::checks;
use csi_manifests::installation::Installation;
use csi_manifests::objects::{entries, label, name, text};
use csi_manifests::workload::Workload;

/// The kinds that the rules read, by their current `apiVersion`.
const KINDS: [(&str, &[&str]); 5] = [
    ("v1", &["ServiceAccount", "ConfigMap", "Secret"]),
    ("apps/v1", &["DaemonSet", "Deployment", "StatefulSet"]),
    ("rbac.authorization.k8s.io/v1", &["ClusterRole", "ClusterRoleBinding", "Role", "RoleBinding"]),
    ("storage.k8s.io/v1", &["CSIDriver", "StorageClass"]),
    ("snapshot.storage.k8s.io/v1", &["VolumeSnapshotClass"]),
];

/// Fields that templates insert, by the parent that they belong to.
const PARENTS: [(&str, &[&str]); 7] = [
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

pub(super) static RULES: &[Check] = checks![
    "--manifests",
    Rule {
        id: "CSI-ID-360",
        title: "The YAML loses no object, entry or field",
        severity: BREAKS,
        source: "YAML, mappings; Kubernetes, field validation",
        reason: "The tool that applies the manifests rejects them, or silently leaves that part out.",
        fix: "Put --- between objects and a dash before each entry of a list, and check the indentation.",
        test: |all, findings| {
            report_losses(all, findings, false);
            all.own_workloads().for_each(|workload| report_misplaced(workload, findings));
            for object in all.objects.of_kind("Secret").chain(all.objects.of_kind("ConfigMap")) {
                report_stray_keys(object, findings);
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
        test: |all, findings| report_losses(all, findings, true),
    },
    Rule {
        id: "CSI-ID-362",
        title: "Each object has a valid kind and apiVersion, and its parts fit together",
        severity: Must,
        source: "Kubernetes API",
        reason: "The API server rejects the object.",
        fix: "Correct the field.",
        test: |all, findings| {
            all.objects.all.iter().for_each(|object| report_type(object, findings, false));
            all.own_workloads().for_each(|workload| report_pod(workload, findings));
            for binding in all.objects.of_kind("ClusterRoleBinding") {
                for subject in entries(&binding["subjects"]) {
                    findings.fail_if(
                        subject["kind"] == "ServiceAccount"
                            && text(&subject["namespace"]).is_empty(),
                        Case::of(binding).part("subjects").at(subject),
                        "the subject of a ClusterRoleBinding has no namespace",
                    );
                }
            }
        },
    },
    Rule {
        id: "CSI-ID-363",
        title: "The objects use APIs that current clusters have",
        severity: Advice,
        source: "Kubernetes, deprecated API migration guide",
        reason: "Only old clusters accept the object.",
        fix: "Use the stable API. If a chart chooses the API, render it with --kube-version and --api-versions.",
        test: |all, findings| all
            .objects
            .all
            .iter()
            .for_each(|object| report_type(object, findings, true)),
    },
];

fn report_losses(all: &Installation<'_>, findings: &mut Findings, wants_overrides: bool) {
    findings.pass();
    for loss in all.losses.iter().filter(|loss| loss.is_override == wants_overrides) {
        findings.fail(Case::named(loss.case.clone(), Some(loss.location.clone())), &loss.message);
    }
}

fn report_misplaced(workload: &Workload<'_>, findings: &mut Findings) {
    let pod = workload.pod;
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
    for (place, map) in maps {
        for (parent, fields) in PARENTS.iter().filter(|(parent, _)| *parent != place) {
            for field in fields.iter().filter(|field| !map[field].is_null()) {
                let owner = map["name"].as_str().unwrap_or(&workload.label);
                let case = Case::of(workload.object).part(field).at_key(&map[field]);
                findings.fail(case, format!("the field {field} of {owner} belongs in {parent}"));
            }
        }
    }
}

fn report_stray_keys(object: &Value, findings: &mut Findings) {
    let known =
        ["apiVersion", "kind", "metadata", "type", "immutable", "data", "stringData", "binaryData"];
    let has_others =
        object.as_object().into_iter().flatten().any(|(key, _)| !known.contains(&key.as_str()));
    for field in ["data", "stringData"] {
        if let Some(value @ Value::Null) = object.get(field).filter(|_| has_others) {
            let message = format!("the keys of {} are not indented below {field}", label(object));
            findings.fail(Case::of(object).part(field).at(value), message);
        }
    }
}

fn report_type(object: &Value, findings: &mut Findings, wants_removed: bool) {
    let kind = text(&object["kind"]);
    let given = text(&object["apiVersion"]);
    let (group, version) = given.rsplit_once('/').unwrap_or(("", given));
    for (current, kinds) in KINDS {
        let own = current.strip_suffix("/v1").unwrap_or_default();
        // A custom resource can have any kind.
        let is_custom = group.contains('.')
            && !group.ends_with("storage.k8s.io")
            && group != own
            && !is_misspelling(group, own);
        let is_removed = [own, "extensions"].contains(&group)
            && ["v1alpha1", "v1beta1", "v1beta2"].contains(&version);
        let case = |field| Case::of(object).part(field).at(&object[field]);
        if given == current {
            findings.pass();
            let has_name =
                !name(object).is_empty() || object["metadata"]["generateName"].is_string();
            if !wants_removed && !has_name && kinds.contains(&kind) {
                findings.fail(case("metadata"), format!("the {kind} has no name"));
            }
            let is_unknown = !wants_removed && !kinds.contains(&kind);
            if let Some(meant) =
                kinds.iter().find(|known| is_unknown && is_misspelling(kind, known))
            {
                findings.fail(
                    case("kind").fix("Use this kind:", format!("kind: {meant}")),
                    format!("{given} has no kind {kind}"),
                );
            }
        } else if kinds.contains(&kind) && !is_custom && is_removed == wants_removed {
            let case = if is_removed {
                case("apiVersion")
            } else {
                case("apiVersion").fix("Use this version:", format!("apiVersion: {current}"))
            };
            findings.fail(
                case,
                format!("expected the apiVersion {current} for {}, got {given:?}", label(object)),
            );
        }
    }
}

fn report_pod(workload: &Workload<'_>, findings: &mut Findings) {
    let case = |part: &str| Case::of(workload.object).part(part);
    let spec = &workload.object["spec"];
    for (key, value) in spec["selector"]["matchLabels"].as_object().into_iter().flatten() {
        if spec["template"]["metadata"]["labels"][key] != *value {
            findings.fail(
                case("selector").at(value),
                format!("the selector needs the label {key}: {value}, which the pods lack"),
            );
        }
    }
    let volumes = entries(&workload.pod["volumes"]);
    let mut known: HashSet<_> = volumes.iter().map(|volume| text(&volume["name"])).collect();
    known.extend(entries(&spec["volumeClaimTemplates"]).iter().map(name));
    let mut lists = vec![
        ("volumes", "name", Vec::from_iter(volumes)),
        ("containers", "name", workload.container_specs().collect()),
    ];
    for container in workload.container_specs() {
        let mounts = entries(&container["volumeMounts"]);
        lists.push(("volumeMounts", "mountPath", mounts.iter().collect()));
        for volume in
            mounts.iter().map(|mount| &mount["name"]).filter(|name| !known.contains(text(name)))
        {
            findings.fail(
                case(text(volume)).at(volume),
                format!("the pod has no volume named {volume}"),
            );
        }
        let variables =
            entries(&container["env"]).iter().map(|entry| (text(&entry["name"]), &entry["value"]));
        let values = variables.chain(entries(&container["args"]).iter().map(|word| ("args", word)));
        for (field, value) in values.filter(|(_, value)| !value.is_string() && !value.is_null()) {
            let case = case(text(&container["name"])).part(field).at_key(value);
            findings.fail(case, format!("expected a quoted string in {field}, got another type"));
        }
    }
    for (list, field, entries) in lists {
        let mut seen = HashSet::new();
        for value in
            entries.iter().map(|entry| &entry[field]).filter(|value| !seen.insert(text(value)))
        {
            findings.fail(case(list).at(value), format!("two {list} have the {field} {value}"));
        }
    }
}
