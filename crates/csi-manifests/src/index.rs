//! Finds objects by kind and name, so that large inputs stay fast.

use std::collections::{HashMap, HashSet};
use std::ptr;

use serde_json::Value;

use crate::objects::{entries, is_exported, name, namespace, text};

/// Lookup tables for the Kubernetes objects in the manifests.
#[derive(Debug, Default)]
pub struct ObjectIndex<'a> {
    /// All Kubernetes objects in the manifests, including the objects that are left out of the
    /// index.
    pub all: &'a [Value],
    by_kind: HashMap<&'a str, Vec<&'a Value>>,
    by_name: HashMap<&'a str, Vec<&'a Value>>,
    /// The RoleBindings and ClusterRoleBindings, by the name of each service account that they
    /// bind. Bindings for users and groups are stored under the empty name.
    bindings_by_account: HashMap<&'a str, Vec<&'a Value>>,
    /// The Roles and ClusterRoles to which no binding refers.
    pub unbound_roles: Vec<&'a Value>,
}

impl<'a> ObjectIndex<'a> {
    /// Indexes the objects for which `should_index` returns true.
    pub fn new(all: &'a [Value], should_index: impl Fn(&Value) -> bool) -> Self {
        let mut index = Self { all, ..Self::default() };
        for object in all.iter().filter(|object| should_index(object)) {
            index.by_kind.entry(text(&object["kind"])).or_default().push(object);
            index.by_name.entry(name(object)).or_default().push(object);
        }
        let bindings: Vec<_> = index.bindings().collect();
        for binding in bindings {
            for subject in entries(&binding["subjects"]) {
                let account =
                    if subject["kind"] == "ServiceAccount" { text(&subject["name"]) } else { "" };
                index.bindings_by_account.entry(account).or_default().push(binding);
            }
        }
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
    pub fn find(
        &self,
        kind: &str,
        name: &str,
        wanted_namespace: Option<&str>,
    ) -> impl Iterator<Item = &'a Value> {
        let with_name = self.by_name.get(name).into_iter().flatten().copied();
        with_name.filter(move |object| {
            object["kind"] == kind && namespaces_may_match(namespace(object), wanted_namespace)
        })
    }

    /// Returns all ClusterRoleBindings and RoleBindings.
    pub fn bindings(&self) -> impl Iterator<Item = &'a Value> {
        self.of_kind("ClusterRoleBinding").chain(self.of_kind("RoleBinding"))
    }

    /// Returns the role bindings that may apply to a service account with this name.
    ///
    /// The result includes all bindings for users and groups, because a user or group can include
    /// the service account.
    pub fn bindings_for(&self, account: &str) -> impl Iterator<Item = &'a Value> {
        [account, ""]
            .into_iter()
            .filter_map(|name| self.bindings_by_account.get(name))
            .flatten()
            .copied()
    }

    /// Returns the roles that match the `roleRef` of a binding. Several roles can match if the
    /// manifests omit namespaces.
    pub fn roles_of(&self, binding: &Value) -> impl Iterator<Item = &'a Value> {
        let role_kind = text(&binding["roleRef"]["kind"]);
        let role_name = text(&binding["roleRef"]["name"]);
        let role_namespace = if role_kind == "Role" { namespace(binding) } else { None };
        self.find(role_kind, role_name, role_namespace)
    }

    fn find_unbound_roles(&self) -> Vec<&'a Value> {
        let bound_roles: HashSet<_> =
            self.bindings().flat_map(|binding| self.roles_of(binding)).map(ptr::from_ref).collect();
        self.of_kind("ClusterRole")
            .chain(self.of_kind("Role"))
            .filter(|role| !bound_roles.contains(&ptr::from_ref(*role)))
            .collect()
    }
}

/// Whether two namespaces may be the same. `None` stands for a namespace that is chosen at
/// installation, so it may equal any namespace.
pub fn namespaces_may_match(left: Option<&str>, right: Option<&str>) -> bool {
    left.is_none() || right.is_none() || left == right
}
