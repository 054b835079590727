//! Writes the changes of the workloads as a kustomize Component.
//!
//! Each changed workload gets two patches:
//!
//! 1. A JSON patch only tests that the sidecars still have their names, and the images and commands
//!    that we replace. After a change of the chart, the build then fails instead of giving the
//!    containers wrong defaults or outdated flags.
//! 2. A strategic merge patch sets the changed fields.

use std::io;

use serde_json::{Map, Value, json};

use super::documents::to_yaml;
use super::pod::CONTAINER_LISTS;
use crate::objects::{entries, kind_and_name, name, namespace};

/// The first lines of the generated kustomize Component.
const COMPONENT_HEADER: &str = "\
# Generate this file again when a sidecar's image or command, or the list of containers changes.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
";
/// The lines of the generated kustomize Component that include the file with the new objects, such
/// as RBAC roles.
const RESOURCES_SECTION: &str = "\
# Save the documents after this one in the following file.
resources: [added.yaml]
";

/// Returns the YAML of a kustomize Component whose patches turn `old_objects` into `new_objects`.
pub(super) fn build_component(
    old_objects: &[Value],
    new_objects: &[Value],
    has_added_objects: bool,
) -> io::Result<String> {
    let mut patches = String::new();
    for (old, new) in old_objects.iter().zip(new_objects) {
        if old == new {
            continue;
        }
        let target = patch_target(old, old_objects);
        for patch in [container_test_patch(old, new), strategic_merge_patch(old, new)] {
            patches += &format!("  - target: {target}\n    patch: |\n");
            for line in to_yaml(&patch)?.lines() {
                patches += &format!("      {line}\n");
            }
        }
    }
    let resources = if has_added_objects { RESOURCES_SECTION } else { "" };
    let empty_list = if patches.is_empty() { " []" } else { "" };
    Ok(format!("{COMPONENT_HEADER}{resources}patches:{empty_list}\n{patches}"))
}

/// Returns the `target` with which a kustomize patch selects a workload, as YAML on one line.
///
/// The target has a namespace only if another object has the same kind and name, because kustomize
/// may set the namespace after it has applied the patches.
fn patch_target(workload: &Value, all_objects: &[Value]) -> String {
    // kustomize reads the name as a regular expression, so each dot is escaped.
    let name_pattern = json!(name(workload).replace('.', "[.]"));
    let mut fields = format!("kind: {}, name: {name_pattern}", workload["kind"]);
    let objects_with_name =
        all_objects.iter().filter(|object| kind_and_name(object) == kind_and_name(workload));
    let is_ambiguous = objects_with_name.count() > 1;
    if is_ambiguous && let Some(namespace) = namespace(workload) {
        fields += &format!(", namespace: {}", json!(namespace));
    }
    format!("{{{fields}}}")
}

/// Returns a JSON patch that only tests that each changed container of a workload still has its old
/// position, name, image and command.
fn container_test_patch(old_workload: &Value, new_workload: &Value) -> Value {
    let pod_path = if old_workload["kind"] == "Pod" { "/spec" } else { "/spec/template/spec" };
    let mut tests = Vec::new();
    for list in CONTAINER_LISTS {
        let list_path = format!("{pod_path}/{list}");
        let old_containers = old_workload.pointer(&list_path).map(entries).unwrap_or_default();
        let new_containers = new_workload.pointer(&list_path).map(entries).unwrap_or_default();
        for (index, (old, new)) in old_containers.iter().zip(new_containers).enumerate() {
            if old == new {
                continue;
            }
            for field in ["image", "name", "command"] {
                if let Some(value) = old.get(field) {
                    let path = format!("{list_path}/{index}/{field}");
                    tests.push(json!({"op": "test", "path": path, "value": value}));
                }
            }
        }
    }
    tests.into()
}

/// Returns the strategic merge patch that turns the workload `old` into the workload `new`.
fn strategic_merge_patch(old: &Value, new: &Value) -> Value {
    let mut patch = json!({"apiVersion": old["apiVersion"], "kind": old["kind"]});
    patch["metadata"] = changed_fields(&old["metadata"], &new["metadata"]).into();
    patch["metadata"]["name"] = name(old).into();
    patch["spec"] = changed_fields(&old["spec"], &new["spec"]).into();
    patch
}

/// Returns the value that a strategic merge patch needs for one changed field.
fn field_patch(field: &str, old: &Value, new: &Value) -> Value {
    match (old, new, merge_key(field)) {
        (Value::Object(_), Value::Object(_), _) => changed_fields(old, new).into(),
        (Value::Array(old), Value::Array(new), Some(key)) => changed_entries(old, new, key),
        _ => new.clone(),
    }
}

/// Returns the strategic merge patch for a map, which has only the fields that differ.
///
/// A removed field has the value null in the patch.
fn changed_fields(old: &Value, new: &Value) -> Map<String, Value> {
    let all_fields = [new, old].into_iter().filter_map(Value::as_object).flat_map(Map::keys);
    let mut patch = Map::new();
    for field in all_fields {
        if old[field] != new[field] {
            patch.insert(field.clone(), field_patch(field, &old[field], &new[field]));
        }
    }
    patch
}

/// Returns the strategic merge patch for a list whose entries are identified by the field `key`.
///
/// The patch lists all entries up to the last changed entry, even the unchanged ones. Otherwise the
/// order of the list would change, because kustomize moves the entries of a patch to the front.
fn changed_entries(old: &[Value], new: &[Value], key: &str) -> Value {
    let last_changed = new.iter().rposition(|entry| !old.contains(entry));
    let patch_length = last_changed.map_or(0, |index| index + 1);
    let entry_patch = |entry: &Value| {
        let Some(old_entry) = old.iter().find(|old_entry| old_entry[key] == entry[key]) else {
            return entry.clone();
        };
        let mut patch = Map::from_iter([(key.to_owned(), entry[key].clone())]);
        patch.extend(changed_fields(old_entry, entry));
        patch.into()
    };
    new[..patch_length].iter().map(entry_patch).collect()
}

/// Returns the field by which a strategic merge patch identifies the entries of a list, such as
/// `name` for `containers`. Returns `None` for a list that the patch replaces as a whole.
fn merge_key(list_name: &str) -> Option<&'static str> {
    match list_name {
        "containers" | "initContainers" | "env" | "volumes" => Some("name"),
        "ports" => Some("containerPort"),
        "volumeMounts" => Some("mountPath"),
        _ => None,
    }
}
