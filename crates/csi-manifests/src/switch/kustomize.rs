//! Writes the changes of the workloads as a kustomize Component.
//!
//! Each changed workload gets two patches:
//!
//! 1. A JSON patch only tests the fields on which the changes rely. After a change of the chart, the
//!    build then fails instead of giving the containers wrong defaults or outdated flags.
//! 2. A strategic merge patch sets the changed fields. That patch has no `target`, because kustomize
//!    skips a patch whose target is missing, but fails if the object that a patch names is missing.
//!
//! Each RBAC role of the workload gets a testing patch too, because the added roles have only the
//! permissions that the existing roles lack.

mod assumptions;

use std::collections::BTreeSet;
use std::io;

use serde_json::{Map, Value, json};

use self::assumptions::{role_tests, workload_tests};
use super::Options;
use super::documents::{Changes, to_yaml};
use super::permissions::index_lasting_objects;
use crate::index::ObjectIndex;
use crate::objects::{entries, name, namespace, text};
use crate::rbac::AccountPermissions;
use crate::workload::Workload;

/// The first lines of the generated kustomize Component.
const COMPONENT_HEADER: &str = "\
# Generate this file again after each change of the chart's version.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
";
/// The lines of the generated kustomize Component that include the file with the new objects, such
/// as RBAC roles.
const RESOURCES_SECTION: &str = "\
# Save the documents after this one in the following file.
resources: [added.yaml]
";

/// Returns the YAML of a kustomize Component whose patches turn the changed workloads among the
/// `objects` into their new versions.
pub(super) fn build_component(
    objects: &[Value],
    changes: &Changes,
    options: &Options,
) -> io::Result<String> {
    // The comment is inside each patch, because users of Flux copy only the list of patches.
    let comment = format!(
        "# If this patch fails, pipe the unpatched manifests into this command again:\n# {}",
        command_line(options)
    );
    let all_objects = ObjectIndex::new(objects, |_| true);
    let test_entry = |object: &Value, tests: String| {
        let target = patch_target(object, &all_objects);
        format!("  - target: {target}\n    {}", patch_field(&format!("{comment}\n{tests}")))
    };
    let rbac_objects = index_lasting_objects(objects);
    let resources = if changes.added_objects.is_empty() { "" } else { RESOURCES_SECTION };
    let empty_list = if changes.new_versions.is_empty() { " []" } else { "" };
    let mut component = format!("{COMPONENT_HEADER}{resources}patches:{empty_list}\n");
    let mut role_entries = BTreeSet::new();
    for (index, new) in &changes.new_versions {
        let old = &objects[*index];
        let patch = patch_field(&to_yaml(&strategic_merge_patch(old, new))?);
        component.extend([&test_entry(old, workload_tests(old, new)), "  - ", &patch]);

        let workload = Workload::new(old);
        let account_namespace = workload.namespace.or(options.namespace.as_deref());
        let account =
            AccountPermissions::new(&rbac_objects, workload.service_account(), account_namespace);
        for role in account.bindings.iter().flat_map(|binding| rbac_objects.roles_of(binding)) {
            if !entries(&role["rules"]).is_empty() {
                role_entries.insert(test_entry(role, role_tests(role)));
            }
        }
    }
    component.extend(role_entries);
    Ok(component)
}

/// Formats a text as the field `patch` of an entry in the list `patches`.
fn patch_field(patch: &str) -> String {
    let lines: Vec<_> = patch.lines().collect();
    format!("patch: |\n      {}\n", lines.join("\n      "))
}

/// Returns the shell command that generates patches with these options.
fn command_line(options: &Options) -> String {
    // All fields are named, so that a new option cannot be forgotten here.
    let Options {
        image,
        nodes,
        config,
        namespace,
        versions,
        keep,
        kube_version,
        metrics_port,
        format: _,
    } = options;
    let mut flags = vec![format!("--image={}", shell_word(image))];
    flags.extend(namespace.iter().map(|name| format!("--namespace={}", shell_word(name))));
    if *nodes {
        flags.push("--nodes".to_owned());
    }
    if let Some(config) = config {
        flags.push(format!(
            "--config={}",
            shell_word(config.path.as_deref().unwrap_or("config.yaml"))
        ));
    }
    for (job, (major, minor, patch)) in versions {
        flags.push(format!("--sidecar-version={}=v{major}.{minor}.{patch}", job.binary()));
    }
    flags.extend(keep.iter().map(|name| format!("--keep={}", shell_word(name))));
    flags.extend(kube_version.map(|(major, minor, _)| format!("--kube-version={major}.{minor}")));
    flags.extend(metrics_port.map(|port| format!("--metrics-port={port}")));
    format!("csi-identity switch --format=kustomize {}", flags.join(" "))
}

/// Quotes a word if a shell needs that. Control characters are replaced, because a line break would
/// end the comment that contains the word.
fn shell_word(word: &str) -> String {
    // Quoting fails only for a zero character, which is a control character.
    shlex::try_quote(&word.replace(char::is_control, "?")).unwrap_or_default().into_owned()
}

/// Returns the `target` with which a kustomize patch selects an object, as YAML on one line.
///
/// The target has a namespace only if another object has the same kind and name.
fn patch_target(object: &Value, all_objects: &ObjectIndex<'_>) -> String {
    // kustomize reads the name as a regular expression, so each dot is escaped.
    let name_pattern = json!(name(object).replace('.', "[.]"));
    let mut fields = format!("kind: {}, name: {name_pattern}", object["kind"]);
    let is_ambiguous = all_objects.find(text(&object["kind"]), name(object), None).nth(1).is_some();
    if is_ambiguous && let Some(namespace) = namespace(object) {
        fields += &format!(", namespace: {}", json!(namespace));
    }
    format!("{{{fields}}}")
}

/// Returns the strategic merge patch that turns the workload `old` into the workload `new`.
fn strategic_merge_patch(old: &Value, new: &Value) -> Value {
    let mut patch = json!({"apiVersion": old["apiVersion"], "kind": old["kind"]});
    patch["metadata"] = changed_fields(&old["metadata"], &new["metadata"]).into();
    patch["metadata"]["name"] = name(old).into();
    if let Some(namespace) = namespace(old) {
        patch["metadata"]["namespace"] = namespace.into();
    }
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
