//! Rules about whether the service account of each sidecar has the RBAC permissions that the
//! sidecar needs. A gap is one permission that a sidecar lacks or may lack.

use std::collections::{BTreeMap, HashSet};

use serde_json::json;

use super::{BREAKS, ManifestCheck};
use crate::verify::Severity::Advice;
use crate::verify::manifests::findings::{FindingCase, RuleFindings};
use crate::verify::rules::checks;
use csi_manifests::command_line::Setting;
use csi_manifests::installation::Installation;
use csi_manifests::objects::{kind_and_name, name, text};
use csi_manifests::rbac::{
    AccountPermissions, Scope, Verdict, is_built_in_role, role_allows, split_resource,
};
use csi_manifests::recognition::{Job, Sidecar};
use csi_manifests::required_permissions::{
    Impact, LEASES, Likelihood, RequiredPermission, required_permissions,
};
use csi_manifests::workload::Workload;

pub(super) static RULES: &[ManifestCheck] = checks![
    "--manifests",
    Rule {
        id: "CSI-ID-300",
        title: "Pods that use the API server have a token, and a service account with a ClusterRole",
        severity: BREAKS,
        source: "Kubernetes, RBAC authorization and service account tokens",
        reason: "The controllers cannot use the API server, so PVCs stay Pending. \
            --publish-identity and --startup-taint have no effect.",
        fix: "Use the same name and namespace in the pod, the ServiceAccount and the subject of \
            the ClusterRoleBinding. Set automountServiceAccountToken: true.",
        test: |installation, findings| {
            for workload in &installation.workloads {
                if workload.sidecars().any(|(_, sidecar)| uses_api_server(sidecar)) {
                    match resolve_service_account(installation, workload) {
                        Ok(_) => findings.pass(),
                        Err(AccountError::Misconfigured(message)) => {
                            findings.fail(FindingCase::for_service_account(workload), message);
                        }
                        Err(AccountError::Unknown(reason)) => findings.not_tested(reason),
                    }
                }
            }
        },
    },
    Rule {
        id: "CSI-ID-301",
        title: "Each sidecar has the RBAC permissions that it cannot work without",
        severity: BREAKS,
        source: "the source code of each sidecar, at the version of its image",
        reason: "The sidecar logs \"forbidden\", and its volumes or snapshots are stuck.",
        fix: "Add the verbs to a role that is bound to the service account. Only a \
            ClusterRoleBinding grants a permission in all namespaces.",
        test: |installation, findings| report_missing_permissions(
            installation,
            findings,
            GapSeverity::Breaks
        ),
    },
    Rule {
        id: "CSI-ID-302",
        title: "Each sidecar has the RBAC permissions for all features that are turned on",
        severity: Advice,
        source: "the source code of each sidecar, at the version of its image",
        reason: "The sidecar logs errors, reacts late, or loses events or a safeguard. If the \
            finding depends on a capability that the driver does declare, that feature fails.",
        fix: "Add the verbs to a role that is bound to the service account, or turn the feature \
            off. Add --endpoint or --command to compare with the driver's capabilities.",
        test: |installation, findings| report_missing_permissions(
            installation,
            findings,
            GapSeverity::Advice
        ),
    },
];

/// The reason why the RBAC permissions of a pod cannot be checked one by one.
enum AccountError {
    /// The pod cannot use its service account, or no RBAC role is bound to the account. The text
    /// describes the problem for the report.
    Misconfigured(String),
    /// The manifests do not show the pod's permissions, for the given reason.
    Unknown(String),
}

/// How bad a missing RBAC permission is: either the sidecar cannot work without it (`Breaks`), or
/// the report only recommends it (`Advice`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum GapSeverity {
    Advice,
    Breaks,
}

/// An RBAC verb on one resource that a container needs, but lacks or may lack.
struct PermissionGap<'a> {
    container: &'a str,
    verb: &'static str,
    scope: Scope,
    /// The condition under which the container needs the permission.
    likelihood: Likelihood,
    level: GapSeverity,
    /// The reason why the manifests cannot show whether the verb is granted. This is `None` if the
    /// verb is surely missing.
    doubt: Option<String>,
}

/// Whether the sidecar runs a controller, or has a flag that needs the API server.
fn uses_api_server(sidecar: &Sidecar) -> bool {
    sidecar.is_controller() || !node_flags_with_api_access(sidecar).is_empty()
}

/// Returns which of `--publish-identity` and `--startup-taint` a container of csi-identity sets.
fn node_flags_with_api_access(sidecar: &Sidecar) -> Vec<&'static str> {
    let mut flags = Vec::new();
    if !sidecar.is_csi_identity() || sidecar.flags.is_hidden() {
        return flags;
    }
    if sidecar.flags.bool_value("publish-identity", false) == Some(true) {
        flags.push("--publish-identity");
    }
    if sidecar.flags.get("startup-taint") != Setting::Absent {
        flags.push("--startup-taint");
    }
    flags
}

/// Returns the service account of a pod with its RBAC bindings. Fails if the account is unusable,
/// or if the manifests do not show its permissions.
fn resolve_service_account<'a>(
    installation: &'a Installation<'a>,
    workload: &Workload<'_>,
) -> Result<AccountPermissions<'a>, AccountError> {
    let mut clients = workload.sidecars().filter(|(_, sidecar)| uses_api_server(sidecar));
    if clients.any(|(container, sidecar)| container.has_kubeconfig(sidecar)) {
        return Err(AccountError::Unknown(format!(
            "{} logs in with a kubeconfig",
            workload.kind_and_name
        )));
    }
    let account_name = workload.service_account();
    let account = AccountPermissions::new(&installation.objects, account_name, workload.namespace);
    let Some((_, controller)) = workload.sidecars().find(|(_, sidecar)| sidecar.is_controller())
    else {
        let flags: Vec<_> = workload
            .sidecars()
            .flat_map(|(_, sidecar)| node_flags_with_api_access(sidecar))
            .collect();
        if !flags.is_empty() && workload.lacks_token(&installation.objects) {
            return Err(AccountError::Misconfigured(format!(
                "automountServiceAccountToken is false, so {} cannot work",
                flags.join(" and ")
            )));
        }
        if account.is_bound_in_cluster {
            return Ok(account);
        }
        return Err(roles_not_in_manifests(workload));
    };
    if workload.lacks_token(&installation.objects) && !controller.flags.is_hidden() {
        let message = "automountServiceAccountToken is false, so the controllers cannot log in";
        return Err(AccountError::Misconfigured(message.to_owned()));
    }
    if account.is_bound_in_cluster {
        return Ok(account);
    }
    // One typical permission identifies the ClusterRole that is meant for this controller. If the
    // manifests lack that role, or have no bindings at all, RBAC is probably managed elsewhere.
    let (verb, resource) = match controller.jobs.first() {
        Some(Job::Attacher) => ("patch", "volumeattachments.storage.k8s.io/status"),
        Some(Job::Resizer) => ("patch", "persistentvolumeclaims/status"),
        Some(Job::Snapshotter) => ("watch", "volumesnapshotcontents.snapshot.storage.k8s.io"),
        _ => ("create", "persistentvolumes"),
    };
    let role = installation
        .objects
        .of_kind("ClusterRole")
        .find(|role| !is_built_in_role(name(role)) && role_allows(role, verb, resource));
    let has_bindings = installation.objects.has_kind("ClusterRoleBinding")
        || installation.objects.of_kind("RoleBinding").any(|binding| {
            binding["roleRef"]["kind"] == "ClusterRole"
                && role.is_some_and(|role| binding["roleRef"]["name"] == name(role))
        });
    if account.authorize(verb, resource, &Scope::Cluster) == Verdict::Allowed {
        return Ok(account);
    }
    match role {
        Some(role) if has_bindings => Err(AccountError::Misconfigured(format!(
            "no ClusterRoleBinding binds a role such as {} to the service account {account_name}{}",
            kind_and_name(role),
            workload.namespace.map(|namespace| format!(" in {namespace}")).unwrap_or_default(),
        ))),
        _ => Err(roles_not_in_manifests(workload)),
    }
}

/// Returns the error for a workload whose RBAC roles are managed outside the manifests.
fn roles_not_in_manifests(workload: &Workload<'_>) -> AccountError {
    AccountError::Unknown(format!(
        "the manifests do not contain the roles of {}",
        workload.kind_and_name
    ))
}

/// Reports the missing RBAC permissions of this severity. Each pod gets one finding for each
/// resource, however many verbs and containers are affected.
fn report_missing_permissions(
    installation: &Installation<'_>,
    findings: &mut RuleFindings,
    level: GapSeverity,
) {
    for workload in &installation.workloads {
        for (resource, gaps) in gaps_by_resource(installation, workload, findings) {
            let (certain, uncertain): (Vec<_>, Vec<_>) = gaps.iter().partition(|gap| {
                gap.doubt.is_none() && !matches!(gap.likelihood, Likelihood::Unknown(_))
            });
            let worst = |gaps: &[&PermissionGap<'_>]| gaps.iter().map(|gap| gap.level).max();
            if worst(&certain) == Some(level) {
                let message = format!(
                    "the service account {} lacks {}",
                    workload.service_account(),
                    describe_gaps(resource, &certain)
                );
                findings.fail(case_with_fix(installation, workload, resource, &certain), message);
            } else if worst(&uncertain) == Some(level) && worst(&certain) < Some(level) {
                let doubt = uncertain.iter().find_map(|gap| gap.doubt.clone());
                findings.not_tested(doubt.unwrap_or_else(|| {
                    format!(
                        "{} lacks {}",
                        workload.kind_and_name,
                        describe_gaps(resource, &uncertain)
                    )
                }));
            }
        }
    }
}

/// Returns the `--skip` name, the YAML location and the fix for a finding about missing RBAC
/// permissions. The location is the role that should grant the verbs, and the fix is an RBAC rule
/// to paste.
fn case_with_fix(
    installation: &Installation<'_>,
    workload: &Workload<'_>,
    resource: &str,
    gaps: &[&PermissionGap<'_>],
) -> FindingCase {
    let (group, resource) = split_resource(resource);
    let verbs = join_unique(gaps.iter().map(|gap| gap.verb.to_owned()));
    let mut rule =
        format!("- apiGroups: [{group:?}]\n  resources: [{resource}]\n  verbs: [{verbs}]");
    let names = gaps.iter().map(|gap| match &gap.scope {
        Scope::Object(_, Some(name)) => Some(json!(name).to_string()),
        _ => None,
    });
    if let Some(names) = names.collect::<Option<Vec<_>>>() {
        rule += &format!("\n  resourceNames: [{}]", join_unique(names.into_iter()));
    }
    let scopes = gaps.iter().map(|gap| match &gap.scope {
        Scope::Object(namespace, _) => Scope::Namespace(namespace.clone()),
        other => other.clone(),
    });
    let scope = scopes.reduce(|first, next| if first == next { first } else { Scope::Cluster });
    let account = workload.service_account();
    let role = AccountPermissions::new(&installation.objects, account, workload.namespace)
        .role_to_extend(gaps[0].container, &scope.unwrap_or(Scope::Cluster));
    let case = FindingCase::for_service_account(workload).with_suffix(resource);
    match role {
        Some(role) => case
            .located_in(role)
            .with_fix(format!("Add this rule to {}:", kind_and_name(role)), rule),
        None => case.with_fix(
            format!("Bind a ClusterRole with this rule to the service account {account}:"),
            rule,
        ),
    }
}

/// Returns the RBAC permissions that a pod's sidecars lack, grouped by resource. Records in
/// `findings` which sidecars could be tested.
fn gaps_by_resource<'a>(
    installation: &Installation<'a>,
    workload: &Workload<'a>,
    findings: &mut RuleFindings,
) -> BTreeMap<&'static str, Vec<PermissionGap<'a>>> {
    let mut gaps = BTreeMap::<_, Vec<_>>::new();
    let account = resolve_service_account(installation, workload);
    for (container, sidecar) in workload.sidecars() {
        let needs =
            required_permissions(installation.driver_of(workload), workload, container, sidecar);
        match (&account, needs) {
            (_, Some(needs)) if needs.is_empty() => {}
            (Err(AccountError::Unknown(reason)), _) => findings.not_tested(reason),
            (Err(AccountError::Misconfigured(_)), _) => {
                findings.not_tested(format!("{} fails CSI-ID-300", workload.kind_and_name));
            }
            (Ok(_), None) => findings.not_tested(format!(
                "the rules do not know the sidecar version in {}",
                text(&container.spec["image"])
            )),
            (Ok(account), Some(needs)) => {
                findings.pass();
                if sidecar.has_unknown_version() {
                    findings.not_tested(format!(
                        "the sidecar version in {} may need more than the known versions",
                        text(&container.spec["image"])
                    ));
                }
                for need in needs {
                    let lacking = need.verbs.iter().filter_map(|verb| {
                        find_gap(installation, account, container.name, &need, verb)
                    });
                    gaps.entry(need.resource).or_default().extend(lacking);
                }
            }
        }
    }
    gaps
}

/// Checks whether the service account has one RBAC verb that a container needs. Returns a
/// description of the missing permission, or `None` if the verb is granted.
fn find_gap<'a>(
    installation: &Installation<'_>,
    account: &AccountPermissions<'_>,
    container: &'a str,
    need: &RequiredPermission,
    verb: &'static str,
) -> Option<PermissionGap<'a>> {
    let may = |verb| account.authorize(verb, need.resource, &need.scope);
    let has_lease = || installation.objects.has_kind("Lease");
    let doubt = match may(verb) {
        Verdict::Allowed => return None,
        Verdict::Denied if (verb, need.resource) == ("create", LEASES) && has_lease() => {
            Some("the manifests do not show whether they contain every Lease".to_owned())
        }
        Verdict::Denied => None,
        Verdict::Unknown(reason) => Some(reason),
    };
    let fails = match need.impact {
        Impact::Fails => true,
        Impact::Degrades => false,
        Impact::Informer { streams } => {
            verb == "list" && !(streams && may("watch") != Verdict::Denied)
        }
    };
    let level = if fails && !matches!(need.likelihood, Likelihood::Likely(_)) {
        GapSeverity::Breaks
    } else {
        GapSeverity::Advice
    };
    Some(PermissionGap {
        container,
        verb,
        scope: need.scope.clone(),
        likelihood: need.likelihood,
        level,
        doubt,
    })
}

/// Describes missing permissions for a message, such as "list, watch on pods (for csi-resizer)".
fn describe_gaps(resource: &str, gaps: &[&PermissionGap<'_>]) -> String {
    let verbs = join_unique(gaps.iter().map(|gap| gap.verb.to_owned()));
    let containers = join_unique(gaps.iter().map(|gap| gap.container.to_owned()));
    let namespaces = join_unique(gaps.iter().filter_map(|gap| match &gap.scope {
        Scope::Object(Some(namespace), Some(name)) => Some(format!("{namespace}/{name}")),
        Scope::Namespace(namespace) | Scope::Object(namespace, _) => namespace.clone(),
        Scope::Cluster => None,
    }));
    let namespaces = if namespaces.is_empty() { namespaces } else { format!(" in {namespaces}") };
    let condition = match gaps.iter().map(|gap| gap.likelihood).max() {
        Some(Likelihood::Likely(condition) | Likelihood::Unknown(condition)) => {
            format!(", if {condition}")
        }
        _ => String::new(),
    };
    format!("{verbs} on {resource}{namespaces} (for {containers}{condition})")
}

/// Joins words with commas, and leaves out duplicates.
fn join_unique(words: impl Iterator<Item = String>) -> String {
    let mut seen = HashSet::new();
    let unique: Vec<_> = words.filter(|word| seen.insert(word.clone())).collect();
    unique.join(", ")
}
