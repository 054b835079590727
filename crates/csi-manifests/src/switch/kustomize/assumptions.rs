//! Builds the JSON patches that fail if the manifests no longer have what the changes rely on.
//!
//! The `args` and variables of a sidecar are not tested, so that a chart's values keep working.

use std::collections::HashSet;

use serde_json::{Value, json};

use crate::objects::entries;
use crate::switch::pod::CONTAINER_LISTS;

/// The temporary field to which a patch copies the tested data. The error of kustomize contains only
/// the path of the failed test, so this name has to tell the user what to do.
const REMEDY_FIELD: &str = "/outdated-patch--run-csi-identity-switch-again";

/// The fields of a pod or container that decide whether the csi-identity image may run as root.
const USER_FIELDS: [&str; 2] = ["securityContext/runAsNonRoot", "securityContext/runAsUser"];

/// The fields of a sidecar that the changes overwrite, or that could need a binary which the
/// csi-identity image lacks.
const SIDECAR_FIELDS: [&str; 6] = [
    "image",
    "command",
    "lifecycle",
    "livenessProbe/exec",
    "readinessProbe/exec",
    "startupProbe/exec",
];

/// Returns a JSON patch that tests the fields of a workload on which its changes rely.
pub(super) fn workload_tests(old_workload: &Value, new_workload: &Value) -> String {
    let pod_path = if old_workload["kind"] == "Pod" { "/spec" } else { "/spec/template/spec" };
    let old_pod = old_workload.pointer(pod_path).unwrap_or_default();
    let new_pod = new_workload.pointer(pod_path).unwrap_or_default();
    let mut paths = Vec::new();
    for list in CONTAINER_LISTS {
        let pairs: Vec<_> = entries(&old_pod[list]).iter().zip(entries(&new_pod[list])).collect();
        let Some(last_changed) = pairs.iter().rposition(|(old, new)| old != new) else { continue };
        for (index, (old, new)) in pairs[..=last_changed].iter().enumerate() {
            // The merge patch names the unchanged containers too, and would add a missing container.
            let mut fields = vec!["name"];
            if old != new {
                fields.extend(SIDECAR_FIELDS);
                fields.extend(USER_FIELDS);
            }
            if old["ports"] != new["ports"] {
                fields.push("ports");
                paths.push("hostNetwork".to_owned());
            }
            paths.extend(fields.iter().map(|field| format!("{list}/{index}/{field}")));
        }
    }
    paths.extend(["serviceAccountName", "serviceAccount"].map(str::to_owned));
    paths.extend(USER_FIELDS.map(str::to_owned));
    test_patch(pod_path, old_pod, &paths)
}

/// Returns a JSON patch that tests that an RBAC role still has its rules. Further rules may follow.
pub(super) fn role_tests(role: &Value) -> String {
    let rules = &role["rules"];
    let paths: Vec<_> = (0..entries(rules).len()).map(|index| index.to_string()).collect();
    test_patch("/rules", rules, &paths)
}

/// Returns a JSON patch, with one operation per line, that tests `paths` and changes nothing.
///
/// `value` is the part of the object at `base`, and each path is relative to that part.
fn test_patch(base: &str, value: &Value, paths: &[String]) -> String {
    let mut operations = vec![json!({"op": "copy", "from": base, "path": REMEDY_FIELD})];
    let mut tested = HashSet::new();
    for path in paths {
        // A test for null passes if the field is missing, but fails if its parent is missing too.
        let mut pointer = String::new();
        let mut expected = value;
        for field in path.split('/') {
            pointer += &format!("/{field}");
            expected = value.pointer(&pointer).unwrap_or_default();
            if expected.is_null() {
                break;
            }
        }
        let path = format!("{REMEDY_FIELD}{pointer}");
        if tested.insert(pointer) {
            operations.push(json!({"op": "test", "path": path, "value": expected}));
        }
    }
    operations.push(json!({"op": "remove", "path": REMEDY_FIELD}));
    let lines: Vec<_> = operations.iter().map(|operation| format!("- {operation}")).collect();
    lines.join("\n")
}
