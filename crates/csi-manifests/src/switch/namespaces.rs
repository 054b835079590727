//! Infers the namespace into which the objects without a namespace are installed.
//!
//! The subjects of role bindings show this namespace, because a ClusterRoleBinding must state the
//! namespace of each service account.

use std::collections::{BTreeSet, HashSet};

use serde_json::Value;

use crate::objects::{entries, name, namespace, of_kind, text};

/// The namespaces that the role bindings state for service accounts.
pub(super) struct ReleaseNamespaces<'a> {
    /// The name and namespace of each service account among the subjects, sorted and distinct.
    subjects: Vec<(&'a str, &'a str)>,
    /// The namespace of the ServiceAccount objects that lack one, if the bindings agree on it.
    common: Option<&'a str>,
}

impl<'a> ReleaseNamespaces<'a> {
    pub(super) fn new(objects: &'a [Value]) -> Self {
        let mut subjects: Vec<_> = objects
            .iter()
            .flat_map(|binding| entries(&binding["subjects"]))
            .filter(|subject| subject["kind"] == "ServiceAccount")
            .map(|subject| (text(&subject["name"]), text(&subject["namespace"])))
            .filter(|(_, namespace)| !namespace.is_empty())
            .collect();
        subjects.sort_unstable();
        subjects.dedup();
        let accounts_without_namespace: HashSet<_> = of_kind(objects, "ServiceAccount")
            .filter(|account| namespace(account).is_none())
            .map(name)
            .collect();
        let stated: BTreeSet<_> = subjects
            .iter()
            .filter(|(account, _)| accounts_without_namespace.contains(account))
            .map(|(_, namespace)| *namespace)
            .collect();
        let common = if stated.len() == 1 { stated.first().copied() } else { None };
        Self { subjects, common }
    }

    /// Returns the only namespace that the bindings state for a service account, or else the common
    /// namespace of all service accounts.
    pub(super) fn of_account(&self, account: &str) -> Result<&'a str, String> {
        let start = self.subjects.partition_point(|(name, _)| *name < account);
        let end = self.subjects.partition_point(|(name, _)| *name <= account);
        if let [(_, namespace)] = self.subjects[start..end] {
            return Ok(namespace);
        }
        self.common.ok_or_else(|| {
            format!("the manifests do not show the namespace of the service account {account}; add --namespace")
        })
    }
}
