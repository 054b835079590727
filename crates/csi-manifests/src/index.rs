//! Finds objects by kind, name and namespace, so that large inputs stay fast.

use std::collections::{HashMap, HashSet};
use std::iter::Chain;
use std::ops::Range;
use std::{ptr, slice};

use serde_json::Value;

use crate::objects::{entries, is_exported, name, namespace, text};

/// Lookup tables for the Kubernetes objects in the manifests.
#[derive(Debug)]
pub struct ObjectIndex<'a> {
    /// All Kubernetes objects in the manifests, including the objects that are left out of the
    /// index.
    pub all: &'a [Value],
    by_kind: HashMap<&'a str, Vec<&'a Value>>,
    by_kind_and_name: NamespaceTable<'a, (&'a str, &'a str), &'a Value>,
    /// The RoleBindings and ClusterRoleBindings, by the name and namespace of each service account
    /// that they bind. The name `None` stands for every name. Each binding has its position among
    /// all bindings.
    bindings_by_account: NamespaceTable<'a, Option<&'a str>, (usize, AccountBinding<'a>)>,
    /// The Roles and ClusterRoles to which no binding refers.
    pub unbound_roles: Vec<&'a Value>,
}

/// A role binding that applies to a service account.
#[derive(Clone, Copy, Debug)]
pub struct AccountBinding<'a> {
    pub binding: &'a Value,
    /// Whether the binding names the service account or its namespace, and not only a wider group
    /// such as `system:authenticated`.
    pub is_specific: bool,
}

/// A lookup table whose entries have a key and a namespace, and in which many entries can have the
/// same key. The namespace `None` is chosen at installation, so it matches any namespace.
#[derive(Debug)]
pub struct NamespaceTable<'a, K, V> {
    /// The key and namespace of each value, sorted.
    keys: Vec<(K, Option<&'a str>)>,
    values: Vec<V>,
}

impl<'a> ObjectIndex<'a> {
    /// Indexes the objects for which `should_index` returns true.
    pub fn new(all: &'a [Value], mut should_index: impl FnMut(&'a Value) -> bool) -> Self {
        let mut by_kind = HashMap::<_, Vec<_>>::new();
        let mut by_kind_and_name = Vec::new();
        for object in all.iter().filter(|object| should_index(object)) {
            let kind = text(&object["kind"]);
            by_kind.entry(kind).or_default().push(object);
            by_kind_and_name.push(((kind, name(object)), namespace(object), object));
        }
        let mut index = Self {
            all,
            by_kind,
            by_kind_and_name: NamespaceTable::new(by_kind_and_name),
            bindings_by_account: NamespaceTable::new(Vec::new()),
            unbound_roles: Vec::new(),
        };
        index.bindings_by_account = index.find_bindings_by_account();
        index.unbound_roles = index.find_unbound_roles();
        index
    }

    /// Returns the objects of one kind, such as `StorageClass`.
    pub fn of_kind(&self, kind: &str) -> impl Iterator<Item = &'a Value> {
        self.by_kind.get(kind).into_iter().flatten().copied()
    }

    /// Whether the index contains an object of this kind.
    pub fn has_kind(&self, kind: &str) -> bool {
        self.by_kind.contains_key(kind)
    }

    /// Whether the objects of this kind were exported from a cluster, as by `kubectl get`.
    ///
    /// In that case, the list is taken as complete: an object that is not in the input does not
    /// exist in the cluster.
    pub fn has_exported(&self, kind: &str) -> bool {
        self.of_kind(kind).next().is_some_and(is_exported)
    }

    /// Returns the objects with this kind and name that may be in `wanted_namespace`.
    ///
    /// If `wanted_namespace` is `None`, any namespace matches. An object without a namespace always
    /// matches.
    pub fn find<'s>(
        &'s self,
        kind: &'s str,
        name: &'s str,
        wanted_namespace: Option<&str>,
    ) -> impl Iterator<Item = &'a Value> {
        self.by_kind_and_name.get((kind, name), wanted_namespace).copied()
    }

    /// Returns the addresses of all objects that [`find`](Self::find) returns for these kinds, names
    /// and namespaces.
    pub fn find_all<'s>(
        &'s self,
        references: impl Iterator<Item = (&'s str, &'s str, Option<&'s str>)>,
    ) -> HashSet<*const Value> {
        // Many references can be equal, and match many objects if they lack a namespace.
        let distinct: HashSet<_> = references.collect();
        distinct
            .into_iter()
            .flat_map(|(kind, name, namespace)| self.find(kind, name, namespace))
            .map(ptr::from_ref)
            .collect()
    }

    /// Returns all ClusterRoleBindings and RoleBindings.
    pub fn bindings(&self) -> impl Iterator<Item = &'a Value> {
        self.of_kind("ClusterRoleBinding").chain(self.of_kind("RoleBinding"))
    }

    /// Returns each role binding that may apply to a service account: directly, by the account's
    /// user name, or through a group. The namespace `None` matches any namespace.
    pub fn bindings_for(&self, account: &str, namespace: Option<&str>) -> Vec<AccountBinding<'a>> {
        let by_name = self.bindings_by_account.get(Some(account), namespace);
        let mut found: Vec<_> =
            by_name.chain(self.bindings_by_account.get(None, namespace)).collect();
        // Several subjects of one binding can include the account. A specific subject is kept.
        found.sort_by_key(|(position, entry)| (*position, !entry.is_specific));
        found.dedup_by_key(|(position, _)| *position);
        found.into_iter().map(|(_, entry)| *entry).collect()
    }

    /// Returns the roles that match the `roleRef` of a binding. Several roles can match if the
    /// manifests omit namespaces.
    pub fn roles_of<'s>(&'s self, binding: &'s Value) -> impl Iterator<Item = &'a Value> {
        let (kind, name, namespace) = role_reference(binding);
        self.find(kind, name, namespace)
    }

    fn find_bindings_by_account(
        &self,
    ) -> NamespaceTable<'a, Option<&'a str>, (usize, AccountBinding<'a>)> {
        let mut rows = Vec::new();
        for (position, binding) in self.bindings().enumerate() {
            for subject in entries(&binding["subjects"]) {
                if let Some((account, namespace)) = accounts_of_subject(subject, binding) {
                    let is_specific = account.is_some() || namespace.is_some();
                    rows.push((
                        account,
                        namespace,
                        (position, AccountBinding { binding, is_specific }),
                    ));
                }
            }
        }
        NamespaceTable::new(rows)
    }

    fn find_unbound_roles(&self) -> Vec<&'a Value> {
        let bound_roles = self.find_all(self.bindings().map(role_reference));
        self.of_kind("ClusterRole")
            .chain(self.of_kind("Role"))
            .filter(|role| !bound_roles.contains(&ptr::from_ref(*role)))
            .collect()
    }
}

impl<'a, K: Ord + Copy, V> NamespaceTable<'a, K, V> {
    /// Builds the table from the key, namespace and value of each entry.
    pub fn new(mut rows: Vec<(K, Option<&'a str>, V)>) -> Self {
        rows.sort_by_key(|(key, namespace, _)| (*key, *namespace));
        let (keys, values) =
            rows.into_iter().map(|(key, namespace, value)| ((key, namespace), value)).unzip();
        Self { keys, values }
    }

    /// Returns the values with this key that may be in this namespace.
    pub fn get(
        &self,
        key: K,
        namespace: Option<&str>,
    ) -> Chain<slice::Iter<'_, V>, slice::Iter<'_, V>> {
        let [first, second] = match namespace {
            None => [self.range_of(key, |(key, _)| key), 0..0],
            Some(_) => {
                [namespace, None].map(|namespace| self.range_of((key, namespace), |row| row))
            }
        };
        self.values[first].iter().chain(&self.values[second])
    }

    /// Returns the indexes of the entries for which `part` returns `wanted`.
    fn range_of<T: Ord>(
        &self,
        wanted: T,
        part: impl Fn((K, Option<&'a str>)) -> T,
    ) -> Range<usize> {
        self.keys.partition_point(|row| part(*row) < wanted)
            ..self.keys.partition_point(|row| part(*row) <= wanted)
    }
}

/// Returns the kind, name and namespace of the role to which a binding refers.
fn role_reference(binding: &Value) -> (&str, &str, Option<&str>) {
    let kind = text(&binding["roleRef"]["kind"]);
    let role_namespace = if kind == "Role" { namespace(binding) } else { None };
    (kind, text(&binding["roleRef"]["name"]), role_namespace)
}

/// Returns the name and namespace of the service accounts that a subject of a binding includes.
/// `None` for the name or namespace stands for any. Returns `None` for other users and groups.
fn accounts_of_subject<'a>(
    subject: &'a Value,
    binding: &'a Value,
) -> Option<(Option<&'a str>, Option<&'a str>)> {
    let subject_name = text(&subject["name"]);
    let name_parts: Vec<_> = subject_name.split(':').collect();
    match (text(&subject["kind"]), &name_parts[..]) {
        ("ServiceAccount", _) => {
            let stated_namespace = subject["namespace"].as_str().filter(|name| !name.is_empty());
            let default_namespace =
                if binding["kind"] == "RoleBinding" { namespace(binding) } else { None };
            Some((Some(subject_name), stated_namespace.or(default_namespace)))
        }
        ("User", ["system", "serviceaccount", namespace, name]) => {
            Some((Some(name), Some(namespace)))
        }
        ("Group", ["system", "serviceaccounts" | "authenticated"]) => Some((None, None)),
        ("Group", ["system", "serviceaccounts", namespace]) => Some((None, Some(namespace))),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_binding_is_found_once_and_only_for_the_accounts_among_its_subjects() {
        let mut subjects: Vec<_> = (0..100)
            .map(|index| json!({"kind": "User", "name": format!("user-{index}")}))
            .collect();
        subjects.push(json!({"kind": "Group", "name": "system:serviceaccounts:a"}));
        subjects.push(json!({"kind": "ServiceAccount", "name": "csi", "namespace": "a"}));
        let objects = [json!({"kind": "ClusterRoleBinding", "subjects": subjects})];
        let index = ObjectIndex::new(&objects, |_| true);
        assert_eq!(index.bindings_by_account.values.len(), 2);
        assert_eq!(index.bindings_for("csi", Some("a")).len(), 1);
        assert_eq!(index.bindings_for("csi", Some("b")).len(), 0);
    }

    #[test]
    fn a_table_returns_exactly_the_entries_whose_namespace_may_match() {
        let namespaces = [Some("b"), None, Some("a"), Some("c")];
        let rows: Vec<_> = (0..60).map(|value| (value % 3, namespaces[value % 4], value)).collect();
        let table = NamespaceTable::new(rows.clone());
        for key in 0..4 {
            for wanted in namespaces.into_iter().chain([Some("other")]) {
                let found: HashSet<_> = table.get(key, wanted).collect();
                let may_match = |namespace| wanted.is_none() || [None, wanted].contains(&namespace);
                let matching = rows.iter().filter(|row| row.0 == key && may_match(row.1));
                assert_eq!(found, matching.map(|row| &row.2).collect());
            }
        }
    }
}
