//! Decides what a service account may do, as the API server's RBAC authorizer does.

use serde_json::Value;

use crate::verify::objects::{entries, label, name, namespace, of_kind, text};

/// Roles of Kubernetes and OpenShift that charts bind, and that grant nothing that a sidecar needs.
const IRRELEVANT: [&str; 3] =
    ["system:auth-delegator", "extension-apiserver-authentication-reader", "system:openshift:scc:"];

/// The objects that a request is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    /// Any object in the cluster.
    Cluster,
    /// Any object in a namespace. `None` is a namespace that the manifests do not show.
    Namespace(Option<String>),
    /// One object in a namespace. `None` is a name that the manifests do not show.
    Object(Option<String>, Option<String>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Allowed,
    Denied,
    /// The manifests cannot show it, for this reason.
    Unknown(String),
}

/// The permissions of a service account.
#[derive(Debug)]
pub(super) struct Account<'a> {
    objects: &'a [Value],
    bindings: Vec<&'a Value>,
    /// The objects with a name that a binding refers to.
    roles: Vec<&'a Value>,
    /// Whether a ClusterRoleBinding is meant for it, and not for every user.
    pub(super) is_bound_in_cluster: bool,
}

impl<'a> Account<'a> {
    pub(super) fn new(objects: &'a [Value], account: &str, home: Option<&str>) -> Self {
        let mut bindings = Vec::new();
        let mut is_bound_in_cluster = false;
        for binding in of_kind(objects, "ClusterRoleBinding").chain(of_kind(objects, "RoleBinding"))
        {
            let subjects = entries(&binding["subjects"]).iter();
            let own: Vec<_> =
                subjects.filter(|subject| includes(subject, binding, account, home)).collect();
            if own.is_empty() {
                continue;
            }
            bindings.push(binding);
            is_bound_in_cluster |= binding["kind"] == "ClusterRoleBinding"
                && !is_irrelevant(objects, text(&binding["roleRef"]["name"]))
                && own.iter().any(|subject| {
                    subject["kind"] != "Group" || text(&subject["name"]).matches(':').count() == 2
                });
        }
        let names: Vec<_> = bindings.iter().map(|it| text(&it["roleRef"]["name"])).collect();
        let roles = objects.iter().filter(|object| names.contains(&name(object))).collect();
        Self { objects, bindings, roles, is_bound_in_cluster }
    }

    /// `resource` is written as for kubectl: `volumeattachments.storage.k8s.io/status`.
    pub(super) fn may(&self, verb: &str, resource: &str, scope: &Scope) -> Verdict {
        let mut verdict = Verdict::Denied;
        for binding in &self.bindings {
            let applies = match scope {
                _ if binding["kind"] == "ClusterRoleBinding" => true,
                Scope::Cluster => false,
                Scope::Namespace(place) | Scope::Object(place, _) => {
                    may_be_equal(namespace(binding), place.as_deref())
                }
            };
            if applies {
                match self.through(binding, verb, resource, scope) {
                    Verdict::Allowed => return Verdict::Allowed,
                    Verdict::Denied => {}
                    unknown => verdict = unknown,
                }
            }
        }
        verdict
    }

    fn through(&self, binding: &Value, verb: &str, resource: &str, scope: &Scope) -> Verdict {
        let kind = text(&binding["roleRef"]["kind"]);
        let wanted = text(&binding["roleRef"]["name"]);
        let mut roles: Vec<_> = self
            .roles
            .iter()
            .copied()
            .filter(|role| role["kind"] == kind && name(role) == wanted)
            .filter(|role| kind != "Role" || may_be_equal(namespace(role), namespace(binding)))
            .collect();
        let mut verdict = match roles.first() {
            None if wanted == "cluster-admin" => return Verdict::Allowed,
            None if IRRELEVANT.iter().any(|known| wanted.starts_with(known)) => Verdict::Denied,
            None => {
                Verdict::Unknown(format!("{kind}/{wanted} is bound, but is not in the manifests"))
            }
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
            if allows(role, verb, resource, |names| has_name(names, verb, scope)) {
                return Verdict::Allowed;
            }
            if matches!(scope, Scope::Object(_, None)) && allows(role, verb, resource, |_| true) {
                verdict = Verdict::Unknown(format!("{} limits {resource} by name", label(role)));
            }
            if role["aggregationRule"].is_null() {
                continue;
            }
            for part in of_kind(self.objects, "ClusterRole").filter(|part| aggregates(role, part)) {
                if !roles.iter().any(|known| std::ptr::eq(*known, part)) {
                    roles.push(part);
                }
            }
        }
        verdict
    }
}

/// Whether a ClusterRole has another purpose than the sidecars, such as admitting privileged pods.
fn is_irrelevant(objects: &[Value], wanted: &str) -> bool {
    let only_admits = |role: &Value| {
        let rules = entries(&role["rules"]);
        !rules.is_empty() && rules.iter().all(|rule| entries(&rule["verbs"]) == ["use"])
    };
    IRRELEVANT.iter().any(|known| wanted.starts_with(known))
        || of_kind(objects, "ClusterRole").any(|role| name(role) == wanted && only_admits(role))
}

/// Whether a role allows a request for every object.
pub(super) fn role_allows(role: &Value, verb: &str, resource: &str) -> bool {
    allows(role, verb, resource, |_| false)
}

/// A namespace that is chosen at installation may be any namespace.
pub(super) fn may_be_equal(one: Option<&str>, other: Option<&str>) -> bool {
    one.is_none() || other.is_none() || one == other
}

fn includes(subject: &Value, binding: &Value, account: &str, home: Option<&str>) -> bool {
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

fn allows(role: &Value, verb: &str, resource: &str, fits: impl Fn(&[Value]) -> bool) -> bool {
    let (resource, subresource) = resource.split_at(resource.find('/').unwrap_or(resource.len()));
    let (plural, group) = resource.split_once('.').unwrap_or((resource, ""));
    let has = |list: &Value, wanted: &str| {
        // The API server reads null as the empty string, which is the core group.
        entries(list).iter().any(|entry| entry == "*" || text(entry) == wanted)
    };
    entries(&role["rules"]).iter().any(|rule| {
        let names = entries(&rule["resourceNames"]);
        has(&rule["verbs"], verb)
            && has(&rule["apiGroups"], group)
            && (has(&rule["resources"], &format!("{plural}{subresource}"))
                || has(&rule["resources"], &format!("*{subresource}")))
            && (names.is_empty() || fits(names))
    })
}

fn has_name(names: &[Value], verb: &str, scope: &Scope) -> bool {
    // A request to create an object has no name yet.
    matches!(scope, Scope::Object(_, Some(name)) if verb != "create" && names.iter().any(|entry| entry == name))
}

/// Selectors with `matchExpressions` select nothing here, which leaves the verdict unknown.
fn aggregates(role: &Value, part: &Value) -> bool {
    entries(&role["aggregationRule"]["clusterRoleSelectors"]).iter().any(|selector| {
        let has_label = |(key, value): (&String, &Value)| part["metadata"]["labels"][key] == *value;
        entries(&selector["matchExpressions"]).is_empty()
            && selector["matchLabels"]
                .as_object()
                .is_some_and(|labels| labels.iter().all(has_label))
    })
}
