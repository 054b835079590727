//! Decides what a service account may do, as the API server's RBAC authorizer does.

use serde_json::Value;

use crate::index::{Index, may_be_equal};
use crate::objects::{entries, label, name, namespace, text};

/// Roles of Kubernetes and OpenShift that charts bind, and that grant nothing that a sidecar needs.
const UNRELATED_BUILT_IN_ROLES: [&str; 3] =
    ["system:auth-delegator", "extension-apiserver-authentication-reader", "system:openshift:scc:"];

/// The objects that a request is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Any object in the cluster.
    Cluster,
    /// Any object in a namespace. `None` is a namespace that the manifests do not show.
    Namespace(Option<String>),
    /// One object in a namespace. `None` is a name that the manifests do not show.
    Object(Option<String>, Option<String>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    Allowed,
    Denied,
    /// The manifests cannot show it, for this reason.
    Unknown(String),
}

/// The permissions of a service account.
#[derive(Debug)]
pub struct Account<'a> {
    objects: &'a Index<'a>,
    pub bindings: Vec<&'a Value>,
    /// Whether a ClusterRoleBinding is meant for it, and not for every user.
    pub is_bound_in_cluster: bool,
}

impl<'a> Account<'a> {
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

    /// `resource` is written as for kubectl: `volumeattachments.storage.k8s.io/status`.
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

    /// Returns the role to which a permission for a container is best added.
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

    fn bindings_in_scope(&self, scope: &Scope) -> impl Iterator<Item = &'a Value> {
        self.bindings.iter().copied().filter(move |binding| match scope {
            _ if binding["kind"] == "ClusterRoleBinding" => true,
            Scope::Cluster => false,
            Scope::Namespace(place) | Scope::Object(place, _) => {
                may_be_equal(namespace(binding), place.as_deref())
            }
        })
    }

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

    /// Judges a bound role that is not in the input. The role grants nothing if the cluster lacks it, or
    /// if the input has the permission in a role that nothing binds. Otherwise it may exist elsewhere.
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

/// Whether a ClusterRole has another purpose than the sidecars, such as admitting privileged pods.
fn is_unrelated_cluster_role(objects: &Index<'_>, wanted: &str) -> bool {
    let only_admits = |role: &Value| {
        let rules = entries(&role["rules"]);
        !rules.is_empty() && rules.iter().all(|rule| entries(&rule["verbs"]) == ["use"])
    };
    UNRELATED_BUILT_IN_ROLES.iter().any(|known| wanted.starts_with(known))
        || objects.named("ClusterRole", wanted, None).any(only_admits)
}

/// Whether a role allows a request for every object.
pub fn role_allows(role: &Value, verb: &str, resource: &str) -> bool {
    has_matching_rule(role, verb, resource, |_| false)
}

/// Whether clusters come with a role of this name.
pub fn is_built_in(role: &str) -> bool {
    let names = ["cluster-admin", "admin", "edit", "view"];
    role.starts_with("system:") || names.contains(&role) || UNRELATED_BUILT_IN_ROLES.contains(&role)
}

/// Returns the API group, and the resource as a role names it.
pub fn split_resource(resource: &str) -> (&str, String) {
    let (resource, subresource) = resource.split_at(resource.find('/').unwrap_or(resource.len()));
    let (plural, group) = resource.split_once('.').unwrap_or((resource, ""));
    (group, format!("{plural}{subresource}"))
}

fn binds_only_service_accounts(binding: &Value) -> bool {
    entries(&binding["subjects"]).iter().all(|subject| subject["kind"] == "ServiceAccount")
}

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

fn resource_names_cover_request(names: &[Value], verb: &str, scope: &Scope) -> bool {
    // A request to create an object has no name yet.
    matches!(scope, Scope::Object(_, Some(name)) if verb != "create" && names.iter().any(|entry| entry == name))
}

/// Selectors with `matchExpressions` select nothing here, which leaves the verdict unknown.
fn aggregates_role(role: &Value, part: &Value) -> bool {
    entries(&role["aggregationRule"]["clusterRoleSelectors"]).iter().any(|selector| {
        let has_label = |(key, value): (&String, &Value)| part["metadata"]["labels"][key] == *value;
        entries(&selector["matchExpressions"]).is_empty()
            && selector["matchLabels"]
                .as_object()
                .is_some_and(|labels| labels.iter().all(has_label))
    })
}
