//! Rules about whether the objects that pods and bindings refer to by name exist.

use std::collections::HashSet;
use std::ptr;

use serde_json::Value;

use super::{BREAKS, ManifestCheck};
use crate::verify::Severity::Advice;
use crate::verify::manifests::findings::{FindingCase, RuleFindings};
use crate::verify::rules::checks;
use csi_manifests::command_line::Setting;
use csi_manifests::index::NamespaceTable;
use csi_manifests::installation::Installation;
use csi_manifests::objects::{entries, is_exported, kind_and_name, name, namespace, text};
use csi_manifests::rbac::{AccountPermissions, is_built_in_role};
use csi_manifests::workload::Workload;

pub(super) static RULES: &[ManifestCheck] = checks![
    "--manifests",
    Rule {
        id: "CSI-ID-303",
        title: "Pods and bindings use the names of the objects that are meant for them",
        severity: BREAKS,
        source: "Kubernetes API, PodSpec and RoleBinding",
        reason: "A pod does not start without its service account or ConfigMap, and a binding with a \
            wrong name grants nothing.",
        fix: "Use the same name and namespace in the object and in each reference to it.",
        test: |installation, findings| report_broken_references(installation, findings, true),
    },
    Rule {
        id: "CSI-ID-304",
        title: "The manifests define what they refer to, and bind their roles",
        severity: Advice,
        source: "Kubernetes API, PodSpec and RoleBinding",
        reason: "Unless something else provides the missing part, the pod does not start, or lacks \
            permissions or settings.",
        fix: "Add what is missing, or correct the name. If you create it elsewhere, accept the finding.",
        test: |installation, findings| report_broken_references(installation, findings, false),
    },
];

/// A name in one object that refers to another object, such as a pod's `serviceAccountName`.
struct ObjectReference<'a> {
    /// The object that contains the reference.
    from: &'a Value,
    /// The kind of the object that is referred to.
    kind: &'a str,
    name: &'a Value,
    namespace: Option<&'a str>,
    /// The key that is referred to in a ConfigMap or Secret, or null if the reference has no key.
    key: &'a Value,
    /// Whether the object may be missing, because the reference is optional or Kubernetes provides
    /// the object.
    is_optional: bool,
}

/// What the manifests show about an object that is referred to but missing.
enum MissingTarget<'a> {
    /// The manifests were exported from a cluster, so the missing object surely does not exist
    /// there.
    NotInCluster,
    /// The manifests have this object that nothing refers to. The broken reference was probably
    /// meant to point to it.
    Replaced(&'a Value),
    /// The missing object may be created outside the manifests, so the reference may be correct.
    Unproven,
}

/// The objects that nothing refers to, by kind and name. Each object is also listed with the name
/// `None`, which finds all objects of a kind.
type UnusedObjects<'a> = NamespaceTable<'a, (&'a str, Option<&'a str>), &'a Value>;

/// Reports references to objects that are not in the manifests. If `wants_certain` is true, this
/// reports only the references that surely break something. If it is false, this reports the other
/// references, whose object may be created elsewhere.
fn report_broken_references(
    installation: &Installation<'_>,
    findings: &mut RuleFindings,
    wants_certain: bool,
) {
    findings.pass();
    let mut references = Vec::new();
    for object in installation.objects.all {
        collect_references(object, "spec", &object["spec"], &mut references);
        collect_references(object, "roleRef", &object["roleRef"], &mut references);
    }
    let used = installation.objects.find_all(
        references
            .iter()
            .map(|reference| (reference.kind, text(reference.name), reference.namespace)),
    );
    // Exported objects do not count as unused, because a cluster has many objects that nothing
    // uses.
    let unused = ["ServiceAccount", "ClusterRole", "Role", "ConfigMap", "Secret"]
        .into_iter()
        .flat_map(|kind| installation.objects.of_kind(kind));
    let mut unused: Vec<_> = unused
        .filter(|object| !used.contains(&ptr::from_ref(*object)) && !is_exported(object))
        .collect();
    let unused_table = UnusedObjects::new(Vec::from_iter(unused.iter().flat_map(|object| {
        let kind = text(&object["kind"]);
        [Some(name(object)), None].map(|name| ((kind, name), namespace(object), *object))
    })));
    let referrers = driver_object_addresses(installation);
    let mut explained = HashSet::new();
    for reference in &references {
        let ObjectReference { from, kind, .. } = *reference;
        if reference.is_optional || !referrers.contains(&ptr::from_ref(from)) {
            continue;
        }
        let wanted = text(reference.name);
        let case = FindingCase::for_object(from).with_suffix(wanted).located_at(reference.name);
        if let Some(target) = installation.objects.find(kind, wanted, reference.namespace).next() {
            if !wants_certain {
                check_key_exists(case, target, reference.key, findings);
            }
            continue;
        }
        let mut message = format!(
            "{} refers to the {kind} {wanted}, which is not in the manifests",
            kind_and_name(from)
        );
        let is_certain = match explain_missing_target(installation, reference, &unused_table) {
            // CSI-ID-301 reports the effect of a missing role.
            MissingTarget::NotInCluster => !kind.ends_with("Role"),
            MissingTarget::Replaced(object) => {
                explained.insert(ptr::from_ref(object));
                let in_namespace = namespace(object).map(|namespace| format!(" in {namespace}"));
                message += &format!(", while nothing uses {}", kind_and_name(object));
                message += &in_namespace.unwrap_or_default();
                // Classes and drivers use Secrets too, so a Secret may only seem unused.
                kind != "Secret"
            }
            MissingTarget::Unproven if is_expected_in_input(installation, kind, &unused_table) => {
                false
            }
            MissingTarget::Unproven => continue,
        };
        if is_certain == wants_certain {
            findings.fail(case, message);
        }
    }
    if !wants_certain {
        unused.retain(|object| !explained.contains(&ptr::from_ref(*object)));
        report_unbound_roles(installation, &unused, findings);
        check_binding_subjects(installation, findings);
        installation
            .workloads
            .iter()
            .for_each(|workload| check_variables_are_defined(workload, findings));
    }
}

/// Returns the memory addresses of the workloads and bindings that belong to CSI drivers. This
/// leaves out the other software in an export of a cluster.
fn driver_object_addresses(installation: &Installation<'_>) -> HashSet<*const Value> {
    let workloads = installation.deployed_workloads().map(|workload| workload.object);
    let rendered = installation.objects.bindings().filter(|binding| !is_exported(binding));
    let exported = installation.workloads.iter().flat_map(|workload| {
        AccountPermissions::new(
            &installation.objects,
            workload.service_account(),
            workload.namespace,
        )
        .bindings
    });
    workloads.chain(rendered).chain(exported).map(ptr::from_ref).collect()
}

/// Reports a reference to a key that the ConfigMap or Secret in `target` lacks.
fn check_key_exists(case: FindingCase, target: &Value, key: &Value, findings: &mut RuleFindings) {
    let maps = ["data", "stringData", "binaryData"].map(|field| &target[field]);
    let lacks_key = key.is_string() && maps.iter().all(|map| map.get(text(key)).is_none());
    if lacks_key && maps.iter().any(|map| map.is_object()) {
        let message = format!("{} has no key {}", kind_and_name(target), text(key));
        findings.fail(case.with_suffix(text(key)).located_at(key), message);
    }
}

/// Decides whether the missing object of a reference surely does not exist, was confused with
/// another object, or may be created outside the manifests. `unused` has the objects that nothing
/// refers to.
fn explain_missing_target<'a>(
    installation: &Installation<'_>,
    missing: &ObjectReference<'_>,
    unused: &UnusedObjects<'a>,
) -> MissingTarget<'a> {
    if is_exported(missing.from) && installation.objects.has_exported(missing.kind) {
        return MissingTarget::NotInCluster;
    }
    let replacement = find_intended_target(installation, missing, unused);
    replacement.map_or(MissingTarget::Unproven, MissingTarget::Replaced)
}

/// Whether the manifests should contain every object of this kind that they refer to. That is
/// assumed if they contain at least one object of the kind. For ConfigMaps and Secrets, which users
/// often create themselves, that object must be one that nothing refers to (in `unused`).
fn is_expected_in_input(
    installation: &Installation<'_>,
    kind: &str,
    unused: &UnusedObjects<'_>,
) -> bool {
    match kind {
        "ConfigMap" | "Secret" => unused.get((kind, None), None).next().is_some(),
        _ => installation.objects.has_kind(kind),
    }
}

/// Appends all references in `value`, which is the content of `field` in the object `from`, to
/// `found`. The search covers every depth, so that it also finds the references in Jobs and custom
/// resources.
fn collect_references<'a>(
    from: &'a Value,
    field: &str,
    value: &'a Value,
    found: &mut Vec<ObjectReference<'a>>,
) {
    let (kind, name, is_built_in_role) = match field {
        "serviceAccountName" | "serviceAccount" => ("ServiceAccount", value, value == "default"),
        "roleRef" => (text(&value["kind"]), &value["name"], is_built_in_role(text(&value["name"]))),
        "configMap" | "configMapRef" | "configMapKeyRef" => ("ConfigMap", &value["name"], false),
        "secret" => ("Secret", &value["secretName"], false),
        "secretKeyRef" | "secretRef" => ("Secret", &value["name"], false),
        _ => {
            let is_replaced = |key: &str| {
                key == "serviceAccount" && !text(&value["serviceAccountName"]).is_empty()
            };
            for (key, child) in value.as_object().into_iter().flatten() {
                if !is_replaced(key) {
                    collect_references(from, key, child, found);
                }
            }
            for child in entries(value) {
                collect_references(from, "", child, found);
            }
            return;
        }
    };
    if !text(name).is_empty() {
        let namespace = if kind == "ClusterRole" { None } else { namespace(from) };
        let is_optional = is_built_in_role || value["optional"] == true;
        found.push(ObjectReference {
            from,
            kind,
            name,
            namespace,
            key: &value["key"],
            is_optional,
        });
    }
}

/// Returns an unused object that was probably meant as the target of a broken reference. That is
/// assumed in two cases:
///
/// - The object has the right name, but another namespace or the other kind of role.
/// - The object is a service account that no pod uses, while the pod's own account has no bindings.
fn find_intended_target<'a>(
    installation: &Installation<'_>,
    missing: &ObjectReference<'_>,
    unused: &UnusedObjects<'a>,
) -> Option<&'a Value> {
    let wanted = text(missing.name);
    let kinds: &[_] =
        if missing.kind.ends_with("Role") { &["ClusterRole", "Role"] } else { &[missing.kind] };
    let with_name = kinds.iter().find_map(|kind| unused.get((kind, Some(wanted)), None).next());
    if with_name.is_some() || missing.kind != "ServiceAccount" {
        return with_name.copied();
    }
    let other_account = unused.get((missing.kind, None), missing.namespace).next()?;
    // A chart that is told to use an existing account binds that account.
    let is_bound = !installation.objects.bindings_for(wanted, missing.namespace).is_empty();
    if is_bound { None } else { Some(other_account) }
}

/// Reports the roles that no binding refers to. Charts also offer ClusterRoles to their users, so
/// an unbound ClusterRole is reported only if a pod of the driver has no ClusterRole.
fn report_unbound_roles(
    installation: &Installation<'_>,
    unused: &[&Value],
    findings: &mut RuleFindings,
) {
    let lacks_role = installation.workloads.iter().any(|workload| {
        let account = workload.service_account();
        account != "default"
            && !AccountPermissions::new(&installation.objects, account, workload.namespace)
                .is_bound_in_cluster
    });
    let is_offered = |role: &Value| {
        let mut labels = role["metadata"]["labels"].as_object().into_iter().flatten();
        labels.any(|(key, _)| key.contains("aggregate"))
            || ["view", "edit", "admin", "reader"].iter().any(|word| name(role).contains(word))
    };
    if !installation.objects.has_kind("ClusterRoleBinding") {
        return;
    }
    for role in unused.iter().filter(|role| !is_offered(role)) {
        if role["kind"] == "Role" || (role["kind"] == "ClusterRole" && lacks_role) {
            findings.fail(
                FindingCase::for_object(role),
                format!("no binding refers to {}", kind_and_name(role)),
            );
        }
    }
}

/// Reports a binding whose subject is a missing service account that differs from a pod's account
/// only in its name, or only in its namespace.
fn check_binding_subjects(installation: &Installation<'_>, findings: &mut RuleFindings) {
    let pods = installation.deployed_workloads();
    let pod_accounts = NamespaceTable::new(
        pods.map(|workload| (workload.service_account(), workload.namespace, ())).collect(),
    );
    let namespaces: HashSet<_> =
        installation.deployed_workloads().map(|workload| workload.namespace).collect();
    for binding in installation.objects.bindings().filter(|binding| !is_exported(binding)) {
        let [subject] = entries(&binding["subjects"]) else { continue };
        let account = text(&subject["name"]);
        let given_namespace = subject["namespace"].as_str().filter(|given| !given.is_empty());
        let subject_namespace = given_namespace.or(namespace(binding));
        let is_used_in = |namespace| pod_accounts.get(account, namespace).next().is_some();
        let is_near_miss = if is_used_in(None) {
            !is_used_in(subject_namespace)
        } else {
            namespaces.contains(&subject_namespace) && account != "default"
        };
        let is_missing = installation.objects.has_kind("ServiceAccount")
            && installation
                .objects
                .find("ServiceAccount", account, subject_namespace)
                .next()
                .is_none();
        if subject["kind"] == "ServiceAccount" && is_near_miss && is_missing {
            let in_namespace =
                subject_namespace.map(|namespace| format!(" in {namespace}")).unwrap_or_default();
            let message = format!(
                "{} binds the ServiceAccount {account}{in_namespace}, which is not in the \
                 manifests",
                kind_and_name(binding)
            );
            findings.fail(
                FindingCase::for_object(binding).with_suffix(account).located_at(subject),
                message,
            );
        }
    }
}

/// Reports each `$(NAME)` in a flag whose variable the container does not define. The kubelet
/// passes such a reference to the program unchanged.
fn check_variables_are_defined(workload: &Workload<'_>, findings: &mut RuleFindings) {
    for container in &workload.containers {
        // CSI-ID-310 reports the address of the socket.
        let flags = entries(&container.spec["args"])
            .iter()
            .filter(|word| !ptr::eq(*word, container.argument_with_flag("csi-address")));
        for flag in flags.filter(|word| text(word).starts_with('-') && !text(word).contains("$$")) {
            for (variable, _) in
                text(flag).split("$(").skip(1).filter_map(|rest| rest.split_once(')'))
            {
                let is_defined =
                    entries(&container.spec["env"]).iter().any(|entry| entry["name"] == variable);
                if !is_defined
                    && container.variable(variable) == Setting::Absent
                    && !variable.contains("_SERVICE_")
                {
                    let message = format!(
                        "the container {} does not define the variable {variable}",
                        container.name
                    );
                    findings.fail(
                        FindingCase::for_container(workload, container)
                            .with_suffix(variable)
                            .located_at_key(flag),
                        message,
                    );
                }
            }
        }
    }
}
