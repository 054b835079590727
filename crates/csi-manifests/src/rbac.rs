//! Decides what a service account may do, as the API server's RBAC authorizer does.
//!
//! Unlike the API server, this module sees only the roles and bindings in the manifests. A
//! [`Verdict`] is therefore `Unknown` if a role outside the manifests could allow the request.

use serde_json::Value;

use crate::index::{AccountBinding, NamespaceTable, ObjectIndex};
use crate::objects::{entries, kind_and_name, name, namespace, text};

/// The name prefixes of built-in Kubernetes and OpenShift roles that grant nothing that a sidecar
/// needs. Charts often bind these roles.
const UNRELATED_BUILT_IN_ROLES: [&str; 3] =
    ["system:auth-delegator", "extension-apiserver-authentication-reader", "system:openshift:scc:"];

/// The objects that an API request accesses: the whole cluster, a namespace, or one object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The API request needs permission for the resource in the whole cluster.
    Cluster,
    /// The API request needs permission for the resource in this namespace. `None` means that the
    /// manifests do not show the namespace.
    Namespace(Option<String>),
    /// The API request needs permission for only one object, with this namespace and name. `None`
    /// means that the manifests do not show the namespace or the name.
    Object(Option<String>, Option<String>),
}

/// The decision whether RBAC allows an API request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    Allowed,
    Denied,
    /// The manifests cannot show whether RBAC allows the API request. The string is the reason.
    Unknown(String),
}

/// The RBAC permissions of a service account, according to the manifests.
#[derive(Debug)]
pub struct AccountPermissions<'a> {
    objects: &'a ObjectIndex<'a>,
    /// The RoleBindings and ClusterRoleBindings that apply to the service account.
    pub bindings: Vec<&'a Value>,
    /// The index of each entry in `bindings`, by whether it is a ClusterRoleBinding and by its
    /// namespace. An account can have a RoleBinding in each namespace of a cluster.
    binding_indexes: NamespaceTable<'a, bool, usize>,
    /// Whether the manifests have a ClusterRoleBinding that probably gives this service account the
    /// permissions of a CSI sidecar.
    ///
    /// Bindings for all users or all service accounts do not count. Bindings of roles with another
    /// purpose, such as admitting privileged pods, do not count either.
    pub is_bound_in_cluster: bool,
}

impl<'a> AccountPermissions<'a> {
    /// Finds the bindings of a service account. The namespace `None` matches any namespace.
    pub fn new(
        objects: &'a ObjectIndex<'a>,
        account_name: &str,
        account_namespace: Option<&str>,
    ) -> Self {
        let mut bindings = Vec::new();
        let mut is_bound_in_cluster = false;
        for AccountBinding { binding, is_specific } in
            objects.bindings_for(account_name, account_namespace)
        {
            bindings.push(binding);
            if binding["kind"] == "ClusterRoleBinding"
                && !is_unrelated_cluster_role(objects, text(&binding["roleRef"]["name"]))
                && is_specific
            {
                is_bound_in_cluster = true;
            }
        }
        let rows = bindings.iter().enumerate().map(|(index, binding)| {
            (binding["kind"] == "ClusterRoleBinding", namespace(binding), index)
        });
        let binding_indexes = NamespaceTable::new(rows.collect());
        Self { objects, bindings, binding_indexes, is_bound_in_cluster }
    }

    /// Decides whether the service account may use a verb on a resource.
    ///
    /// `resource` is written as for kubectl, such as `volumeattachments.storage.k8s.io/status`.
    pub fn authorize(&self, verb: &str, resource: &str, scope: &Scope) -> Verdict {
        let mut verdict = Verdict::Denied;
        for binding in self.bindings_in_scope(scope) {
            match self.verdict_of_binding(binding, verb, resource, scope) {
                Verdict::Allowed => return Verdict::Allowed,
                Verdict::Denied => {}
                Verdict::Unknown(reason) => verdict = Verdict::Unknown(reason),
            }
        }
        verdict
    }

    /// Returns the role, among those bound to the service account, to which the user should add a
    /// permission that a container lacks.
    ///
    /// The preferences are, in this order: a Role before a ClusterRole, a role that is named after
    /// the container, and the role with the most rules.
    pub fn role_to_extend(&self, container_name: &str, scope: &Scope) -> Option<&'a Value> {
        let job_name = container_name.rsplit('-').next().unwrap_or_default();
        self.bindings_in_scope(scope)
            // Users and groups must not get the permission too.
            .filter(|binding| binds_only_service_accounts(binding))
            .flat_map(|binding| self.objects.roles_of(binding))
            .filter(|role| role["aggregationRule"].is_null() && !is_built_in_role(name(role)))
            .max_by_key(|role| {
                let is_namespaced = role["kind"] == "Role";
                let is_named_after_job = name(role).contains(job_name);
                (is_namespaced, is_named_after_job, entries(&role["rules"]).len())
            })
    }

    /// Returns the service account's role bindings that can grant access to the objects in `scope`.
    fn bindings_in_scope(&self, scope: &Scope) -> impl Iterator<Item = &'a Value> {
        let mut indexes: Vec<_> = self.binding_indexes.get(true, None).collect();
        if let Scope::Namespace(namespace) | Scope::Object(namespace, _) = scope {
            indexes.extend(self.binding_indexes.get(false, namespace.as_deref()));
        }
        indexes.sort();
        indexes.into_iter().map(|index| self.bindings[*index])
    }

    /// Decides whether the role of one binding, with its aggregated roles, allows a request.
    fn verdict_of_binding(
        &self,
        binding: &Value,
        verb: &str,
        resource: &str,
        scope: &Scope,
    ) -> Verdict {
        let mut roles: Vec<_> = self.objects.roles_of(binding).collect();
        let Some(bound_role) = roles.first().copied() else {
            return self.verdict_of_missing_role(binding, verb, resource);
        };
        // In a cluster, a controller fills in the rules of an aggregated role. An aggregated role
        // without rules is not an export, and may get rules from roles outside the manifests.
        let awaits_aggregation =
            bound_role["aggregationRule"].is_object() && entries(&bound_role["rules"]).is_empty();
        let mut verdict = if awaits_aggregation {
            Verdict::Unknown(format!(
                "{} may aggregate roles of the cluster",
                kind_and_name(bound_role)
            ))
        } else {
            Verdict::Denied
        };

        // The list grows during the loop, because each role can aggregate further roles.
        let mut next_index = 0;
        while let Some(role) = roles.get(next_index).copied() {
            next_index += 1;
            let covers_request = |names: &[Value]| resource_names_cover_request(names, verb, scope);
            if has_matching_rule(role, verb, resource, covers_request) {
                return Verdict::Allowed;
            }
            let is_name_unknown = matches!(scope, Scope::Object(_, None));
            if is_name_unknown && has_matching_rule(role, verb, resource, |_| true) {
                verdict =
                    Verdict::Unknown(format!("{} limits {resource} by name", kind_and_name(role)));
            }
            if role["aggregationRule"].is_null() {
                continue;
            }
            for candidate in self.objects.of_kind("ClusterRole") {
                if aggregates_role(role, candidate)
                    && !roles.iter().any(|listed| std::ptr::eq(*listed, candidate))
                {
                    roles.push(candidate);
                }
            }
        }
        verdict
    }

    /// Decides whether a binding allows `verb` on `resource` if the binding's role is not in the
    /// manifests.
    ///
    /// The verdict is usually `Unknown`, because the role may exist in the cluster. It is `Denied`
    /// if the role is not built into Kubernetes and probably does not exist. That is assumed if the
    /// input is a `kubectl get` output of the cluster's roles, or if an unbound role in the input
    /// has the permission, which suggests a misspelled role name.
    fn verdict_of_missing_role(&self, binding: &Value, verb: &str, resource: &str) -> Verdict {
        let role_kind = text(&binding["roleRef"]["kind"]);
        let role_name = text(&binding["roleRef"]["name"]);
        if role_name == "cluster-admin" {
            return Verdict::Allowed;
        }
        if is_unrelated_built_in_role(role_name) {
            return Verdict::Denied;
        }
        let has_permission =
            |role: &&Value| !is_built_in_role(name(role)) && role_allows(role, verb, resource);
        let is_absent_from_cluster = self.objects.has_exported(role_kind)
            || self.objects.unbound_roles.iter().any(has_permission);
        if is_absent_from_cluster && !is_built_in_role(role_name) {
            return Verdict::Denied;
        }
        Verdict::Unknown(format!("{role_kind}/{role_name} is bound, but is not in the manifests"))
    }
}

/// Whether a role allows a verb on all objects of a resource. Rules with `resourceNames` do not
/// count.
pub fn role_allows(role: &Value, verb: &str, resource: &str) -> bool {
    has_matching_rule(role, verb, resource, |_| false)
}

/// Whether Kubernetes or OpenShift itself creates a role with this name.
pub fn is_built_in_role(role_name: &str) -> bool {
    let user_facing_roles = ["cluster-admin", "admin", "edit", "view"];
    role_name.starts_with("system:")
        || user_facing_roles.contains(&role_name)
        || UNRELATED_BUILT_IN_ROLES.contains(&role_name)
}

/// Splits a resource in kubectl's notation into the API group and the resource of an RBAC rule.
///
/// For example, `volumeattachments.storage.k8s.io/status` gives `storage.k8s.io` and
/// `volumeattachments/status`.
pub fn split_resource(resource: &str) -> (&str, String) {
    let subresource_start = resource.find('/').unwrap_or(resource.len());
    let (qualified_name, subresource) = resource.split_at(subresource_start);
    let (plural, group) = qualified_name.split_once('.').unwrap_or((qualified_name, ""));
    (group, format!("{plural}{subresource}"))
}

fn is_unrelated_built_in_role(role_name: &str) -> bool {
    UNRELATED_BUILT_IN_ROLES.iter().any(|prefix| role_name.starts_with(prefix))
}

/// Whether a ClusterRole has a purpose that is unrelated to the sidecars' API requests, such as
/// admitting privileged pods.
fn is_unrelated_cluster_role(objects: &ObjectIndex<'_>, role_name: &str) -> bool {
    let only_admits_pods = |role: &Value| {
        let rules = entries(&role["rules"]);
        !rules.is_empty() && rules.iter().all(|rule| entries(&rule["verbs"]) == ["use"])
    };
    is_unrelated_built_in_role(role_name)
        || objects.find("ClusterRole", role_name, None).any(only_admits_pods)
}

fn binds_only_service_accounts(binding: &Value) -> bool {
    entries(&binding["subjects"]).iter().all(|subject| subject["kind"] == "ServiceAccount")
}

/// Whether a role has a rule for this verb and resource.
///
/// A rule with `resourceNames` matches only if `accepts_names` returns true for those names.
fn has_matching_rule(
    role: &Value,
    verb: &str,
    resource: &str,
    accepts_names: impl Fn(&[Value]) -> bool,
) -> bool {
    let (group, resource) = split_resource(resource);
    // The entry `*/status` matches the status subresource of every resource.
    let subresource = resource.find('/').map_or("", |slash| &resource[slash..]);
    let wildcard = format!("*{subresource}");
    let list_matches = |list: &Value, wanted: &str| {
        // The API server reads null as the empty string, which is the core group.
        entries(list).iter().any(|entry| entry == "*" || text(entry) == wanted)
    };
    entries(&role["rules"]).iter().any(|rule| {
        let resources = &rule["resources"];
        let names = entries(&rule["resourceNames"]);
        list_matches(&rule["verbs"], verb)
            && list_matches(&rule["apiGroups"], group)
            && (list_matches(resources, &resource) || list_matches(resources, &wildcard))
            && (names.is_empty() || accepts_names(names))
    })
}

/// Whether the `resourceNames` of a rule include the object that a request accesses.
fn resource_names_cover_request(names: &[Value], verb: &str, scope: &Scope) -> bool {
    let Scope::Object(_, Some(object_name)) = scope else { return false };
    // RBAC cannot limit `create` by name, because the request has no object name yet.
    verb != "create" && names.iter().any(|listed_name| listed_name == object_name)
}

/// Whether the `aggregationRule` of `role` selects the ClusterRole `candidate` by its labels.
///
/// Selectors with `matchExpressions` are not evaluated, and count as selecting nothing.
fn aggregates_role(role: &Value, candidate: &Value) -> bool {
    let candidate_labels = &candidate["metadata"]["labels"];
    entries(&role["aggregationRule"]["clusterRoleSelectors"]).iter().any(|selector| {
        let Some(wanted_labels) = selector["matchLabels"].as_object() else { return false };
        entries(&selector["matchExpressions"]).is_empty()
            && wanted_labels.iter().all(|(key, value)| candidate_labels[key] == *value)
    })
}
