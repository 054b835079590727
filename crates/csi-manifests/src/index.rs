//! Finds objects by kind and name, so that large inputs stay fast.

use std::collections::{HashMap, HashSet};
use std::ptr;

use serde_json::Value;

use crate::objects::{entries, is_exported, name, namespace, text};

#[derive(Debug, Default)]
pub struct Index<'a> {
    /// Includes the objects that are not indexed.
    pub all: &'a [Value],
    by_kind: HashMap<&'a str, Vec<&'a Value>>,
    by_name: HashMap<&'a str, Vec<&'a Value>>,
    /// The bindings, by the names of their service accounts. Users and groups have the empty name.
    by_subject: HashMap<&'a str, Vec<&'a Value>>,
    /// The roles to which no binding refers.
    pub unbound_roles: Vec<&'a Value>,
}

impl<'a> Index<'a> {
    pub fn new(all: &'a [Value], counts: impl Fn(&Value) -> bool) -> Self {
        let mut index = Self { all, ..Self::default() };
        for object in all.iter().filter(|object| counts(object)) {
            index.by_kind.entry(text(&object["kind"])).or_default().push(object);
            index.by_name.entry(name(object)).or_default().push(object);
        }
        for binding in Vec::from_iter(index.bindings()) {
            for subject in entries(&binding["subjects"]) {
                let account =
                    if subject["kind"] == "ServiceAccount" { text(&subject["name"]) } else { "" };
                index.by_subject.entry(account).or_default().push(binding);
            }
        }
        let bound = index.bindings().flat_map(|binding| index.roles_of(binding));
        let bound: HashSet<_> = bound.map(ptr::from_ref).collect();
        let roles = index.of_kind("ClusterRole").chain(index.of_kind("Role"));
        index.unbound_roles = roles.filter(|role| !bound.contains(&ptr::from_ref(*role))).collect();
        index
    }

    pub fn of_kind(&self, kind: &str) -> impl Iterator<Item = &'a Value> {
        self.by_kind.get(kind).into_iter().flatten().copied()
    }

    pub fn has(&self, kind: &str) -> bool {
        self.by_kind.contains_key(kind)
    }

    /// Whether the objects of a kind come from a cluster. An object that is missing then does not exist.
    pub fn has_exported(&self, kind: &str) -> bool {
        self.of_kind(kind).next().is_some_and(is_exported)
    }

    pub fn named(
        &self,
        kind: &str,
        name: &str,
        place: Option<&str>,
    ) -> impl Iterator<Item = &'a Value> {
        let named = self.by_name.get(name).into_iter().flatten().copied();
        named.filter(move |object| object["kind"] == kind && may_be_equal(namespace(object), place))
    }

    pub fn bindings(&self) -> impl Iterator<Item = &'a Value> {
        self.of_kind("ClusterRoleBinding").chain(self.of_kind("RoleBinding"))
    }

    /// Returns the bindings that may apply to a service account with this name.
    pub fn bindings_for(&self, account: &str) -> impl Iterator<Item = &'a Value> {
        [account, ""].into_iter().filter_map(|name| self.by_subject.get(name)).flatten().copied()
    }

    pub fn roles_of(&self, binding: &Value) -> impl Iterator<Item = &'a Value> {
        let kind = text(&binding["roleRef"]["kind"]);
        self.named(
            kind,
            text(&binding["roleRef"]["name"]),
            namespace(binding).filter(|_| kind == "Role"),
        )
    }
}

/// A namespace that is chosen at installation may be any namespace.
pub fn may_be_equal(one: Option<&str>, other: Option<&str>) -> bool {
    one.is_none() || other.is_none() || one == other
}
