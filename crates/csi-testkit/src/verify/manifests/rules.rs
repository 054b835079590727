//! The rules for manifests, by subject.

mod capabilities;
mod classes;
mod containers;
mod csi_driver;
mod mounts;
mod permissions;
mod sockets;

use super::findings::Findings;
use super::installation::Installation;
use crate::verify::{Profile, Rule, Severity};

const BREAKS: Severity = Severity::Breaks(&[Profile::Kubernetes]);

/// A rule, and the function that applies it to every object.
pub(super) struct Check {
    pub(super) rule: Rule,
    pub(super) run: fn(&Installation<'_>, &mut Findings),
}

pub(super) fn all() -> impl Iterator<Item = &'static Check> {
    let subjects = [
        permissions::CHECKS,
        sockets::CHECKS,
        mounts::CHECKS,
        containers::CHECKS,
        csi_driver::CHECKS,
        classes::CHECKS,
        capabilities::CHECKS,
    ];
    subjects.into_iter().flatten()
}
