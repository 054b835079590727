//! Generates roles and bindings for the RBAC permissions that the switched containers lack.
//!
//! The generated roles never grant access to Secrets. If the manifests cannot show whether a
//! controller lacks a permission, the summary asks the user to check the permissions.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::Options;
use super::summary::WorkloadNotes;
use crate::index::Index;
use crate::installation::Driver;
use crate::needs::{self, LEASES, Need, When};
use crate::objects::{entries, label, name, namespace, of_kind, text};
use crate::rbac::{Account, Scope, Verdict, split_resource};
use crate::workload::Workload;

/// The prefix of the name of each role and binding that `switch` adds.
const ROLE_NAME_PREFIX: &str = "csi-identity:";
const RBAC_API_GROUP: &str = "rbac.authorization.k8s.io";

/// The rules of one RBAC role: the allowed verbs for each resource.
type VerbsByResource = BTreeMap<&'static str, BTreeSet<&'static str>>;

/// Indexes the objects whose RBAC permissions the switched containers can rely on.
///
/// Helm hooks are omitted, because Helm may delete the role of a hook while the driver runs. The
/// roles from an earlier `switch` are omitted, so that a second run has the same result as the
/// first.
pub(super) fn index_lasting_objects(objects: &[Value]) -> Index<'_> {
    Index::new(objects, |object| {
        object["metadata"]["annotations"]["helm.sh/hook"].is_null()
            && !name(object).starts_with(ROLE_NAME_PREFIX)
    })
}

/// Returns the roles and bindings that grant a switched workload the RBAC permissions that it
/// lacks.
///
/// Fails if the namespace of a new role is unknown, or if the configuration file requires
/// permissions for a node pod that has no usable service account.
pub(super) fn missing_roles_and_bindings(
    objects: &Index<'_>,
    driver: Driver<'_>,
    workload: &Workload<'_>,
    options: &Options,
    notes: &mut WorkloadNotes,
) -> Result<Vec<Value>, String> {
    let known_home = workload.namespace.or(options.namespace.as_deref());
    let account = Account::new(objects, workload.service_account(), known_home);
    let (publishes, untaints) = options
        .config
        .as_ref()
        .map_or((false, false), |it| (it.publishes_identity, it.removes_taint));
    let (mut all_needs, mut doubts) = (Vec::new(), BTreeSet::new());
    for (container, sidecar) in workload.sidecars().filter(|(container, _)| container.is_switched) {
        let mut needs = needs::of(driver, workload, container, sidecar).unwrap_or_default();
        needs.extend(needs::beyond_manifests(sidecar, publishes, untaints));
        if container.has_kubeconfig(sidecar) {
            doubts.insert("the controllers log in with a kubeconfig".to_owned());
        } else if sidecar.is_controller() && !account.is_bound_in_cluster {
            doubts.insert("the manifests do not contain the roles".to_owned());
        } else if !sidecar.is_controller()
            && !needs.is_empty()
            && (workload.service_account() == "default" || workload.lacks_token(objects))
        {
            return Err("publish_identity and startup_taint need a pod with its own service account and a mounted token".to_owned());
        } else {
            all_needs.extend(needs.into_iter().map(|need| (need, sidecar.is_controller())));
        }
    }

    // By namespace, where `None` is the cluster
    let mut roles = BTreeMap::<Option<&str>, VerbsByResource>::new();
    let home = || known_home.map_or_else(|| release_namespace(objects.all, workload), Ok);
    for (need, is_of_controller) in
        all_needs.iter().filter(|(need, _)| should_grant(need, &account, objects))
    {
        // A role outside the manifests probably serves the upstream controllers, unless the manifests
        // have their own rule for this resource.
        let may_be_elsewhere =
            *is_of_controller && !allows_any_verb(&account, &["get", "watch", "update"], need);
        for verb in need.verbs {
            let place = match (account.may(verb, need.resource, &need.scope), &need.scope) {
                (Verdict::Allowed, _) => continue,
                (Verdict::Unknown(reason), _) if may_be_elsewhere => {
                    doubts.insert(reason);
                    continue;
                }
                (_, Scope::Cluster) => None,
                (_, Scope::Namespace(place) | Scope::Object(place, _)) => {
                    Some(place.as_deref().map_or_else(home, Ok)?)
                }
            };
            roles.entry(place).or_default().entry(need.resource).or_default().insert(verb);
        }
    }
    notes
        .actions
        .extend(doubts.iter().map(|doubt| format!("check the RBAC permissions yourself: {doubt}")));
    let mut added = Vec::new();
    for (place, rules) in roles {
        let [role, binding] = role_and_binding(workload, home()?, place, &rules);
        let rules = rules
            .into_iter()
            .map(|(resource, verbs)| format!("{} on {resource}", Vec::from_iter(verbs).join(", ")));
        notes.changes.push(format!("{} adds {}", label(&role), Vec::from_iter(rules).join("; ")));
        added.extend([role, binding]);
    }
    Ok(added)
}

fn should_grant(need: &Need, account: &Account<'_>, objects: &Index<'_>) -> bool {
    match (need.resource, need.when) {
        // The upstream sidecars read the same Secrets, and only an administrator should grant that.
        ("secrets", _) => false,
        (LEASES, _) if objects.has("Lease") => false,
        // The upstream sidecar would need the resource too, so the chart shows whether it is used.
        (_, When::Unknown(_)) => allows_any_verb(account, &["watch", "update"], need),
        _ => true,
    }
}

fn allows_any_verb(account: &Account<'_>, verbs: &[&str], need: &Need) -> bool {
    verbs.iter().any(|verb| account.may(verb, need.resource, &need.scope) == Verdict::Allowed)
}

/// Infers the namespace into which the objects without a namespace are installed.
///
/// The subjects of role bindings show this namespace, because a ClusterRoleBinding must state the
/// namespace of each service account. The workload's own service account is tried first.
fn release_namespace<'a>(objects: &'a [Value], workload: &Workload<'_>) -> Result<&'a str, String> {
    let bound_in = |accounts: &[&str]| {
        let subjects = objects.iter().flat_map(|binding| entries(&binding["subjects"]));
        let own = subjects
            .filter(|it| it["kind"] == "ServiceAccount" && accounts.contains(&text(&it["name"])));
        let places: BTreeSet<_> =
            own.map(|it| text(&it["namespace"])).filter(|it| !it.is_empty()).collect();
        places.first().copied().filter(|_| places.len() == 1)
    };
    let account = workload.service_account();
    let neighbours = of_kind(objects, "ServiceAccount").filter(|it| namespace(it).is_none());
    bound_in(&[account]).or_else(|| bound_in(&neighbours.map(name).collect::<Vec<_>>())).ok_or_else(|| {
        format!("the manifests do not show the namespace of the service account {account}; add --namespace")
    })
}

/// Builds a role with these rules, and the binding of that role to the workload's service account.
///
/// The result is a Role in `role_namespace`, or a ClusterRole if `role_namespace` is `None`.
fn role_and_binding(
    workload: &Workload<'_>,
    home: &str,
    place: Option<&str>,
    rules: &VerbsByResource,
) -> [Value; 2] {
    // Two releases in one cluster must not share a ClusterRole.
    let name =
        format!("{ROLE_NAME_PREFIX}{home}:{}", workload.label.replace('/', ":").to_lowercase());
    let (kind, metadata) = match place {
        None => ("ClusterRole", json!({"name": name})),
        Some(namespace) => ("Role", json!({"name": name, "namespace": namespace})),
    };
    let rules = rules.iter().map(|(resource, verbs)| {
        let (group, resource) = split_resource(resource);
        json!({"apiGroups": [group], "resources": [resource], "verbs": verbs})
    });
    let version = format!("{RBAC_API_GROUP}/v1");
    [
        json!({"apiVersion": version, "kind": kind, "metadata": metadata, "rules": Value::from_iter(rules)}),
        json!({
            "apiVersion": version,
            "kind": format!("{kind}Binding"),
            "metadata": metadata,
            "roleRef": {"apiGroup": RBAC_API_GROUP, "kind": kind, "name": name},
            "subjects": [{"kind": "ServiceAccount", "name": workload.service_account(), "namespace": home}],
        }),
    ]
}
