//! Generates roles and bindings for the RBAC permissions that the *switched* containers lack. Those
//! are the sidecar containers that were given the csi-identity image.
//!
//! The generated roles never grant access to Secrets. If the manifests cannot show whether a
//! controller lacks a permission, the summary asks the user to check the permissions.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use serde_json::{Value, json};

use super::Options;
use super::namespaces::ReleaseNamespaces;
use super::summary::WorkloadNotes;
use crate::index::ObjectIndex;
use crate::installation::Driver;
use crate::objects::{kind_and_name, name, text};
use crate::rbac::{AccountPermissions, Scope, Verdict, split_resource};
use crate::required_permissions::{
    LEASES, Likelihood, RequiredPermission, additional_permissions, required_permissions,
};
use crate::workload::Workload;

/// The prefix of the name of each RBAC role and binding that the command `csi-identity switch`
/// adds.
const ROLE_NAME_PREFIX: &str = "csi-identity:";
const RBAC_API_GROUP: &str = "rbac.authorization.k8s.io";
const RBAC_KINDS: [&str; 4] = ["Role", "RoleBinding", "ClusterRole", "ClusterRoleBinding"];

/// The rules of one RBAC role: the allowed verbs for each resource.
type VerbsByResource = BTreeMap<&'static str, BTreeSet<&'static str>>;

/// An RBAC permission that a container needs after its sidecar is replaced with csi-identity.
struct ContainerNeed {
    need: RequiredPermission,
    /// Whether the container that needs the permission is a provisioner, attacher, resizer or
    /// snapshotter, and not a node registrar.
    is_for_controller: bool,
}

/// Compares the RBAC permissions that one workload needs with the permissions that it has.
struct PermissionCheck<'a> {
    objects: &'a ObjectIndex<'a>,
    namespaces: &'a ReleaseNamespaces<'a>,
    workload: &'a Workload<'a>,
    /// The permissions that the manifests give to the workload's service account.
    account: AccountPermissions<'a>,
    /// The workload's namespace according to its manifest or the flag `--namespace`, or `None` if
    /// neither has it.
    stated_namespace: Option<&'a str>,
    /// The reasons why the manifests cannot show whether the workload has all RBAC permissions, so
    /// that the user has to check them manually.
    doubts: BTreeSet<String>,
}

/// Indexes the Kubernetes objects that count when checking which RBAC permissions a workload
/// already has.
///
/// Helm hooks are omitted, because Helm may delete the role of a hook while the driver runs. The
/// roles that an earlier run of `csi-identity switch` has added are omitted too, so that a second
/// run has the same result as the first. Equal roles and bindings count once, because each release
/// of a chart can repeat them.
pub(super) fn index_lasting_objects(objects: &[Value]) -> ObjectIndex<'_> {
    let mut rbac_objects = HashSet::new();
    ObjectIndex::new(objects, |object| {
        let is_helm_hook = !object["metadata"]["annotations"]["helm.sh/hook"].is_null();
        let is_from_switch = name(object).starts_with(ROLE_NAME_PREFIX);
        let is_rbac = RBAC_KINDS.contains(&text(&object["kind"]));
        !is_helm_hook && !is_from_switch && (!is_rbac || rbac_objects.insert(object))
    })
}

/// Returns new roles and bindings with the RBAC permissions that a workload lacks after its
/// sidecars are replaced with csi-identity.
///
/// Fails if the namespace of a new role is unknown. Also fails if csi-identity's configuration file
/// makes a node pod use the Kubernetes API, but the pod lacks its own service account or a token.
pub(super) fn missing_roles_and_bindings(
    objects: &ObjectIndex<'_>,
    namespaces: &ReleaseNamespaces<'_>,
    driver: Driver<'_>,
    workload: &Workload<'_>,
    options: &Options,
    notes: &mut WorkloadNotes,
) -> Result<Vec<Value>, String> {
    let stated_namespace = workload.namespace.or(options.namespace.as_deref());
    let account = AccountPermissions::new(objects, workload.service_account(), stated_namespace);
    let mut check = PermissionCheck {
        objects,
        namespaces,
        workload,
        account,
        stated_namespace,
        doubts: BTreeSet::new(),
    };
    let needs = check.collect_needs(driver, options)?;
    let rules_by_namespace = check.missing_rules(&needs)?;
    for doubt in &check.doubts {
        notes.actions.push(format!("check the RBAC permissions yourself: {doubt}"));
    }

    let mut added_objects = Vec::new();
    for (role_namespace, rules) in rules_by_namespace {
        let account_namespace = check.account_namespace()?;
        let [role, binding] = role_and_binding(workload, account_namespace, role_namespace, &rules);
        notes.changes.push(format!("{} adds {}", kind_and_name(&role), describe_rules(&rules)));
        added_objects.extend([role, binding]);
    }
    Ok(added_objects)
}

impl<'a> PermissionCheck<'a> {
    /// Returns the RBAC permissions that the workload's csi-identity containers need.
    ///
    /// A container is skipped if its current permissions cannot be read from the manifests, for
    /// example because it uses a kubeconfig. The method then saves a message that asks the user to
    /// check the permissions.
    fn collect_needs(
        &mut self,
        driver: Driver<'_>,
        options: &Options,
    ) -> Result<Vec<ContainerNeed>, String> {
        let workload = self.workload;
        let config = options.config.as_ref();
        let publishes_identity = config.is_some_and(|config| config.publishes_identity);
        let removes_taint = config.is_some_and(|config| config.removes_taint);
        let mut all_needs = Vec::new();
        for (container, sidecar) in workload.sidecars() {
            if !container.is_switched {
                continue;
            }
            if container.has_kubeconfig(sidecar) {
                self.doubts.insert("the controllers log in with a kubeconfig".to_owned());
                continue;
            }
            let is_for_controller = sidecar.is_controller();
            if is_for_controller && !self.account.is_bound_in_cluster {
                self.doubts.insert("the manifests do not contain the roles".to_owned());
                continue;
            }
            let mut needs =
                required_permissions(driver, workload, container, sidecar).unwrap_or_default();
            needs.extend(additional_permissions(sidecar, publishes_identity, removes_taint));
            if !is_for_controller && !needs.is_empty() && !self.has_own_account_and_token() {
                return Err("publish_identity and startup_taint need a pod with its own service account and a mounted token".to_owned());
            }
            for need in needs {
                all_needs.push(ContainerNeed { need, is_for_controller });
            }
        }
        Ok(all_needs)
    }

    /// Whether the pods have a service account other than `default`, and a token for that account.
    fn has_own_account_and_token(&self) -> bool {
        self.workload.service_account() != "default" && !self.workload.lacks_token(self.objects)
    }

    /// Returns the RBAC rules that the service account lacks, by the namespace of the Role that
    /// must grant them. The key `None` has the rules for a ClusterRole.
    fn missing_rules(
        &mut self,
        needs: &'a [ContainerNeed],
    ) -> Result<BTreeMap<Option<&'a str>, VerbsByResource>, String> {
        let mut rules_by_namespace = BTreeMap::<_, VerbsByResource>::new();
        for ContainerNeed { need, is_for_controller } in needs {
            if !self.should_grant(need) {
                continue;
            }
            // The upstream controllers probably get this resource from a role outside the
            // manifests, unless the manifests have their own rule for the resource.
            let may_be_granted_elsewhere =
                *is_for_controller && !self.allows_any_verb(&["get", "watch", "update"], need);
            for verb in need.verbs {
                match self.account.authorize(verb, need.resource, &need.scope) {
                    Verdict::Allowed => {}
                    Verdict::Unknown(reason) if may_be_granted_elsewhere => {
                        self.doubts.insert(reason);
                    }
                    Verdict::Unknown(_) | Verdict::Denied => {
                        let role_namespace = match &need.scope {
                            Scope::Cluster => None,
                            Scope::Namespace(Some(namespace))
                            | Scope::Object(Some(namespace), _) => Some(namespace.as_str()),
                            Scope::Namespace(None) | Scope::Object(None, _) => {
                                Some(self.account_namespace()?)
                            }
                        };
                        let rules = rules_by_namespace.entry(role_namespace).or_default();
                        rules.entry(need.resource).or_default().insert(verb);
                    }
                }
            }
        }
        Ok(rules_by_namespace)
    }

    /// Whether the command `csi-identity switch` should add this RBAC permission to a generated
    /// role if the service account lacks the permission.
    fn should_grant(&self, need: &RequiredPermission) -> bool {
        // The upstream sidecars read the same Secrets, and only an administrator should grant
        // access to Secrets.
        if need.resource == "secrets" {
            return false;
        }
        // A chart that creates its own Leases may deliberately allow access to only those Leases.
        if need.resource == LEASES && self.objects.has_kind("Lease") {
            return false;
        }
        // The upstream sidecar would need the resource too, so the chart's existing rules show
        // whether the feature is used.
        if matches!(need.likelihood, Likelihood::Unknown(_)) {
            return self.allows_any_verb(&["watch", "update"], need);
        }
        true
    }

    /// Whether the service account may use at least one of these verbs on the resource of `need`.
    fn allows_any_verb(&self, verbs: &[&str], need: &RequiredPermission) -> bool {
        verbs.iter().any(|verb| {
            self.account.authorize(verb, need.resource, &need.scope) == Verdict::Allowed
        })
    }

    /// Returns the namespace of the workload's service account, or fails if the namespace is
    /// unknown.
    fn account_namespace(&self) -> Result<&'a str, String> {
        match self.stated_namespace {
            Some(namespace) => Ok(namespace),
            None => self.namespaces.of_account(self.workload.service_account()),
        }
    }
}

/// Builds a role with these rules, and the binding of that role to the workload's service account.
///
/// The result is a Role in `role_namespace`, or a ClusterRole if `role_namespace` is `None`.
fn role_and_binding(
    workload: &Workload<'_>,
    account_namespace: &str,
    role_namespace: Option<&str>,
    rules: &VerbsByResource,
) -> [Value; 2] {
    // The name includes the namespace, because two releases in one cluster must not share a
    // ClusterRole.
    let kind_and_name = workload.kind_and_name.replace('/', ":").to_lowercase();
    let name = format!("{ROLE_NAME_PREFIX}{account_namespace}:{kind_and_name}");
    let (kind, metadata) = match role_namespace {
        None => ("ClusterRole", json!({"name": name})),
        Some(namespace) => ("Role", json!({"name": name, "namespace": namespace})),
    };
    let mut role_rules = Vec::new();
    for (resource, verbs) in rules {
        let (group, resource) = split_resource(resource);
        role_rules.push(json!({"apiGroups": [group], "resources": [resource], "verbs": verbs}));
    }
    let api_version = format!("{RBAC_API_GROUP}/v1");
    let role = json!({
        "apiVersion": api_version,
        "kind": kind,
        "metadata": metadata,
        "rules": role_rules,
    });
    let binding = json!({
        "apiVersion": api_version,
        "kind": format!("{kind}Binding"),
        "metadata": metadata,
        "roleRef": {"apiGroup": RBAC_API_GROUP, "kind": kind, "name": name},
        "subjects": [{
            "kind": "ServiceAccount",
            "name": workload.service_account(),
            "namespace": account_namespace,
        }],
    });
    [role, binding]
}

/// Describes RBAC rules in one line for the user, such as `get, list on nodes; patch on events`.
fn describe_rules(rules: &VerbsByResource) -> String {
    let mut descriptions = Vec::new();
    for (resource, verbs) in rules {
        let verbs: Vec<_> = verbs.iter().copied().collect();
        descriptions.push(format!("{} on {resource}", verbs.join(", ")));
    }
    descriptions.join("; ")
}
