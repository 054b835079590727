//! Lists the rules for manifests. Each submodule has the rules for one subject.

mod arguments;
mod capabilities;
mod classes;
mod containers;
mod csi_driver;
mod mounts;
mod objects;
mod permissions;
mod references;
mod sockets;

use csi_manifests::installation::Installation;

use super::findings::RuleFindings;
use crate::verify::{Profile, Severity};

/// The severity of a mistake that breaks the driver in Kubernetes.
const BREAKS: Severity = Severity::Breaks(&[Profile::Kubernetes]);

/// A rule for manifests, with the function that applies the rule to every object.
pub(super) type ManifestCheck =
    crate::verify::rules::RuleCheck<fn(&Installation<'_>, &mut RuleFindings)>;

/// Returns all rules for manifests with their tests, sorted by ID.
pub(super) fn all() -> impl Iterator<Item = &'static ManifestCheck> {
    let subjects = [
        permissions::RULES,
        references::RULES,
        sockets::RULES,
        mounts::RULES,
        arguments::RULES,
        containers::RULES,
        csi_driver::RULES,
        classes::RULES,
        capabilities::RULES,
        objects::RULES,
    ];
    let mut all: Vec<_> = subjects.into_iter().flatten().collect();
    all.sort_by_key(|check| check.rule.id);
    all.into_iter()
}
