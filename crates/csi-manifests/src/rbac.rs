//! Decides what a service account may do, as the API server's RBAC authorizer does.
//!
//! Unlike the API server, this module sees only the roles and bindings in the manifests. A
//! [`Verdict`] is therefore `Unknown` if a role outside the manifests could allow the request.

use serde_json::Value;

use crate::index::{Index, may_be_equal};
use crate::objects::{entries, label, name, namespace, text};

/// The name prefixes of built-in Kubernetes and OpenShift roles that grant nothing that a sidecar
/// needs. Charts often bind these roles.
const UNRELATED_BUILT_IN_ROLES: [&str; 3] =
    ["system:auth-delegator", "extension-apiserver-authentication-reader", "system:openshift:scc:"];

/// The objects that an API request accesses: the whole cluster, a namespace, or one object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The request may access any object in the cluster.
    Cluster,
    /// The request may access any object in this namespace. `None` means that the manifests do not
    /// show the namespace.
    Namespace(Option<String>),
    /// The request accesses the object with this namespace and name. `None` means that the
    /// manifests do not show the namespace or the name.
    Object(Option<String>, Option<String>),
}

/// The decision whether RBAC allows an API request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    Allowed,
    Denied,
    /// The manifests cannot show whether the request is allowed. The field has the reason.
    Unknown(String),
}

/// The RBAC permissions of a service account, according to the manifests.
#[derive(Debug)]
pub struct Account<'a> {
    objects: &'a Index<'a>,
    /// The RoleBindings and ClusterRoleBindings that apply to the service account.
    pub bindings: Vec<&'a Value>,
    /// Whether a ClusterRoleBinding is meant to give this service account a sidecar's permissions.
    ///
    /// Bindings for all users or all service accounts do not count, and bindings of unrelated roles
    /// do not count either.
    pub is_bound_in_cluster: bool,
}

impl<'a> Account<'a> {
    /// Finds the bindings of a service account. The namespace `None` matches any namespace.
    pub fn new(objects: &'a Index<'a>, account: &str, home: Option<&str>) -> Self {
        let mut bindings = Vec::new();
        let mut is_bound_in_cluster = false;
        for binding in objects.bindings_for(account) {
            let subjects = entries(&binding["subjects"]).iter();
            let own: Vec<_> = subjects
                .filter(|subject| subject_includes_account(subject, binding, account, home))
                .collect();
            if own.is_empty() {
                continue;
            }
            bindings.push(binding);
            is_bound_in_cluster |= binding["kind"] == "ClusterRoleBinding"
                && !is_unrelated_cluster_role(objects, text(&binding["roleRef"]["name"]))
                && own.iter().any(|subject| {
                    subject["kind"] != "Group" || text(&subject["name"]).matches(':').count() == 2
                });
        }
        Self { objects, bindings, is_bound_in_cluster }
    }

    /// Decides whether the service account may use a verb on a resource.
    ///
    /// `resource` is written as for kubectl, such as `volumeattachments.storage.k8s.io/status`.
    pub fn may(&self, verb: &str, resource: &str, scope: &Scope) -> Verdict {
        let mut verdict = Verdict::Denied;
        for binding in self.bindings_in_scope(scope) {
            match self.verdict_of_binding(binding, verb, resource, scope) {
                Verdict::Allowed => return Verdict::Allowed,
                Verdict::Denied => {}
                unknown => verdict = unknown,
            }
        }
        verdict
    }

    /// Returns the bound role to which the user should add a permission that a container lacks.
    ///
    /// The preferences are, in this order: a Role before a ClusterRole, a role that is named after
    /// the container, and the role with the most rules.
    pub fn role_for(&self, container: &str, scope: &Scope) -> Option<&'a Value> {
        // Other users must not get the permission too.
        let own =
            self.bindings_in_scope(scope).filter(|binding| binds_only_service_accounts(binding));
        let roles = own.flat_map(|binding| self.objects.roles_of(binding));
        let job = container.rsplit('-').next().unwrap_or_default();
        roles
            .filter(|role| role["aggregationRule"].is_null() && !is_built_in(name(role)))
            .max_by_key(|role| {
                (role["kind"] == "Role", name(role).contains(job), entries(&role["rules"]).len())
            })
    }

    /// Returns the account's bindings that can grant access to the objects in `scope`.
    fn bindings_in_scope(&self, scope: &Scope) -> impl Iterator<Item = &'a Value> {
        self.bindings.iter().copied().filter(move |binding| match scope {
            _ if binding["kind"] == "ClusterRoleBinding" => true,
            Scope::Cluster => false,
            Scope::Namespace(place) | Scope::Object(place, _) => {
                may_be_equal(namespace(binding), place.as_deref())
            }
        })
    }

    /// Decides whether the role of one binding, with its aggregated roles, allows a request.
    fn verdict_of_binding(
        &self,
        binding: &Value,
        verb: &str,
        resource: &str,
        scope: &Scope,
    ) -> Verdict {
        let kind = text(&binding["roleRef"]["kind"]);
        let wanted = text(&binding["roleRef"]["name"]);
        let mut roles: Vec<_> = self.objects.roles_of(binding).collect();
        let mut verdict = match roles.first() {
            None if wanted == "cluster-admin" => return Verdict::Allowed,
            None if UNRELATED_BUILT_IN_ROLES.iter().any(|known| wanted.starts_with(known)) => {
                Verdict::Denied
            }
            None => self.verdict_of_missing_role(kind, wanted, verb, resource),
            // In a cluster, a controller has filled in the rules.
            Some(role)
                if role["aggregationRule"].is_object() && entries(&role["rules"]).is_empty() =>
            {
                Verdict::Unknown(format!("{} may aggregate roles of the cluster", label(role)))
            }
            Some(_) => Verdict::Denied,
        };
        let mut next = 0;
        while let Some(role) = roles.get(next).copied() {
            next += 1;
            if has_matching_rule(role, verb, resource, |names| {
                resource_names_cover_request(names, verb, scope)
            }) {
                return Verdict::Allowed;
            }
            if matches!(scope, Scope::Object(_, None))
                && has_matching_rule(role, verb, resource, |_| true)
            {
                verdict = Verdict::Unknown(format!("{} limits {resource} by name", label(role)));
            }
            if role["aggregationRule"].is_null() {
                continue;
            }
            for part in
                self.objects.of_kind("ClusterRole").filter(|part| aggregates_role(role, part))
            {
                if !roles.iter().any(|known| std::ptr::eq(*known, part)) {
                    roles.push(part);
                }
            }
        }
        verdict
    }

    /// Decides on a request for a binding whose role is not in the manifests.
    ///
    /// The role may exist in the cluster, so the verdict is usually `Unknown`. A role that is not
    /// built in is taken not to exist, and gives `Denied`, in two cases: the input is an export of
    /// the cluster's roles, or the input has the permission in a role to which no binding refers.
    fn verdict_of_missing_role(
        &self,
        kind: &str,
        role: &str,
        verb: &str,
        resource: &str,
    ) -> Verdict {
        let has_permission =
            |unbound: &&Value| !is_built_in(name(unbound)) && role_allows(unbound, verb, resource);
        let is_absent = self.objects.has_exported(kind)
            || self.objects.unbound_roles.iter().any(has_permission);
        if is_absent && !is_built_in(role) {
            return Verdict::Denied;
        }
        Verdict::Unknown(format!("{kind}/{role} is bound, but is not in the manifests"))
    }
}

/// Whether a ClusterRole has a purpose that is unrelated to the sidecars' API requests, such as
/// admitting privileged pods.
fn is_unrelated_cluster_role(objects: &Index<'_>, wanted: &str) -> bool {
    let only_admits = |role: &Value| {
        let rules = entries(&role["rules"]);
        !rules.is_empty() && rules.iter().all(|rule| entries(&rule["verbs"]) == ["use"])
    };
    UNRELATED_BUILT_IN_ROLES.iter().any(|known| wanted.starts_with(known))
        || objects.named("ClusterRole", wanted, None).any(only_admits)
}

/// Whether a role allows a verb on all objects of a resource. Rules with `resourceNames` do not
/// count.
pub fn role_allows(role: &Value, verb: &str, resource: &str) -> bool {
    has_matching_rule(role, verb, resource, |_| false)
}

/// Whether Kubernetes or OpenShift itself creates a role with this name.
pub fn is_built_in(role: &str) -> bool {
    let names = ["cluster-admin", "admin", "edit", "view"];
    role.starts_with("system:") || names.contains(&role) || UNRELATED_BUILT_IN_ROLES.contains(&role)
}

/// Splits a resource in kubectl's notation into the API group and the resource of an RBAC rule.
///
/// For example, `volumeattachments.storage.k8s.io/status` gives `storage.k8s.io` and
/// `volumeattachments/status`.
pub fn split_resource(resource: &str) -> (&str, String) {
    let (resource, subresource) = resource.split_at(resource.find('/').unwrap_or(resource.len()));
    let (plural, group) = resource.split_once('.').unwrap_or((resource, ""));
    (group, format!("{plural}{subresource}"))
}

fn binds_only_service_accounts(binding: &Value) -> bool {
    entries(&binding["subjects"]).iter().all(|subject| subject["kind"] == "ServiceAccount")
}

/// Whether a subject of a binding includes a service account: directly, by the account's user name,
/// or through a group.
fn subject_includes_account(
    subject: &Value,
    binding: &Value,
    account: &str,
    home: Option<&str>,
) -> bool {
    let subject_name = text(&subject["name"]);
    let parts: Vec<_> = subject_name.split(':').collect();
    match (text(&subject["kind"]), &parts[..]) {
        ("ServiceAccount", _) => {
            let given = subject["namespace"].as_str().filter(|given| !given.is_empty());
            let default = namespace(binding).filter(|_| binding["kind"] == "RoleBinding");
            subject_name == account && may_be_equal(given.or(default), home)
        }
        ("User", ["system", "serviceaccount", place, user]) => {
            *user == account && may_be_equal(Some(place), home)
        }
        ("Group", ["system", "serviceaccounts" | "authenticated"]) => true,
        ("Group", ["system", "serviceaccounts", place]) => may_be_equal(Some(place), home),
        _ => false,
    }
}

/// Whether a role has a rule for this verb and resource.
///
/// A rule with `resourceNames` matches only if `accepts_names` returns true for those names.
fn has_matching_rule(
    role: &Value,
    verb: &str,
    resource: &str,
    fits: impl Fn(&[Value]) -> bool,
) -> bool {
    let (group, resource) = split_resource(resource);
    let wildcard = format!("*{}", resource.find('/').map_or("", |slash| &resource[slash..]));
    let has = |list: &Value, wanted: &str| {
        // The API server reads null as the empty string, which is the core group.
        entries(list).iter().any(|entry| entry == "*" || text(entry) == wanted)
    };
    entries(&role["rules"]).iter().any(|rule| {
        let names = entries(&rule["resourceNames"]);
        has(&rule["verbs"], verb)
            && has(&rule["apiGroups"], group)
            && (has(&rule["resources"], &resource) || has(&rule["resources"], &wildcard))
            && (names.is_empty() || fits(names))
    })
}

/// Whether the `resourceNames` of a rule include the object that a request accesses.
fn resource_names_cover_request(names: &[Value], verb: &str, scope: &Scope) -> bool {
    // A request to create an object has no name yet.
    matches!(scope, Scope::Object(_, Some(name)) if verb != "create" && names.iter().any(|entry| entry == name))
}

/// Whether the `aggregationRule` of `role` selects the ClusterRole `candidate` by its labels.
///
/// Selectors with `matchExpressions` are not evaluated and select nothing. The verdict for a role
/// without rules then stays `Unknown`.
fn aggregates_role(role: &Value, part: &Value) -> bool {
    entries(&role["aggregationRule"]["clusterRoleSelectors"]).iter().any(|selector| {
        let has_label = |(key, value): (&String, &Value)| part["metadata"]["labels"][key] == *value;
        entries(&selector["matchExpressions"]).is_empty()
            && selector["matchLabels"]
                .as_object()
                .is_some_and(|labels| labels.iter().all(has_label))
    })
}
