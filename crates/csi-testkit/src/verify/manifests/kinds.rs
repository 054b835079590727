//! Knows the kinds of Kubernetes' built-in API groups, and recognizes a misspelled kind.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use csi_manifests::objects::text;
use serde_json::Value;

/// The current `apiVersion` of each kind that the rules read.
pub(super) const KINDS_BY_API_VERSION: [(&str, &[&str]); 5] = [
    ("v1", &["ServiceAccount", "ConfigMap", "Secret"]),
    ("apps/v1", &["DaemonSet", "Deployment", "StatefulSet"]),
    ("rbac.authorization.k8s.io/v1", &["ClusterRole", "ClusterRoleBinding", "Role", "RoleBinding"]),
    ("storage.k8s.io/v1", &["CSIDriver", "StorageClass"]),
    ("snapshot.storage.k8s.io/v1", &["VolumeSnapshotClass"]),
];

/// The API groups and kinds in `kinds.txt`.
static BUILT_IN: LazyLock<BuiltInNames> = LazyLock::new(|| {
    let lines = include_str!("kinds.txt").lines().filter(|line| !line.starts_with('#'));
    let rows = lines.filter_map(|line| line.split_once(':'));
    BuiltInNames {
        groups: rows.clone().map(|(group, _)| group).collect(),
        kinds: rows.flat_map(|(_, kinds)| kinds.split_whitespace()).collect(),
    }
});

struct BuiltInNames {
    groups: BTreeSet<&'static str>,
    kinds: BTreeSet<&'static str>,
}

/// What is known about a kind of a built-in API group that is not in `kinds.txt`.
pub(super) enum UnknownKind {
    /// The kind is a misspelling of this kind.
    Misspelled(&'static str),
    /// The kind resembles no known kind, so a newer Kubernetes may have it.
    Unlisted,
}

/// Classifies the kind of an object. Returns `None` for a real kind and for a custom resource.
pub(super) fn unknown_kind(object: &Value) -> Option<UnknownKind> {
    let kind = text(&object["kind"]);
    let (group, _) = text(&object["apiVersion"]).rsplit_once('/').unwrap_or_default();
    // The group of a custom resource must contain a dot.
    let is_custom = group.contains('.') && !BUILT_IN.groups.contains(group);
    // Each kind has a list, such as RoleList.
    let item_kind = kind.strip_suffix("List").unwrap_or(kind);
    if is_custom || BUILT_IN.kinds.contains(kind) || BUILT_IN.kinds.contains(item_kind) {
        return None;
    }
    let typos_by_kind = BUILT_IN
        .kinds
        .iter()
        .filter_map(|real_kind| Some((count_typos(kind, real_kind)?, *real_kind)));
    Some(
        typos_by_kind
            .min()
            .map_or(UnknownKind::Unlisted, |(_, kind)| UnknownKind::Misspelled(kind)),
    )
}

/// Returns the number of wrong, missing or swapped letters, or `None` if there are too many for a
/// misspelling of `real_kind`. Upper and lower case count as the same letter.
///
/// Real kinds can differ in two letters, as ResourceClaim and ResourceClass do. Two typos therefore
/// count only for a long kind that the rules read, where a missed typo hides other findings.
fn count_typos(kind: &str, real_kind: &str) -> Option<usize> {
    let is_read = KINDS_BY_API_VERSION.iter().any(|(_, kinds)| kinds.contains(&real_kind));
    let max_typos = if is_read && real_kind.len() >= 8 { 2 } else { 1 };
    if kind.chars().count().abs_diff(real_kind.len()) > max_typos {
        return None;
    }
    let typos = strsim::osa_distance(&kind.to_lowercase(), &real_kind.to_lowercase());
    (typos <= max_typos).then_some(typos)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Shows that a new kind of Kubernetes is unlikely to be reported as a misspelling.
    #[test]
    fn no_real_kind_looks_like_a_misspelling_of_another() {
        assert!(BUILT_IN.kinds.contains("ResourceClaim"));
        for kind in &BUILT_IN.kinds {
            for other in BUILT_IN.kinds.iter().filter(|other| *other != kind) {
                assert_eq!(count_typos(kind, other), None, "{kind} and {other}");
            }
        }
    }
}
