//! Which cases of which rules a run tries, and how many volumes that takes.

use csi_identity::ControllerCapability::{CloneVolume, CreateDeleteSnapshot, CreateDeleteVolume};

use super::Options;
use super::case::Case;
use super::driver::Driver;
use super::rules::{self, BASE, Check, LEAKS};

pub(super) struct Planned {
    pub(super) check: &'static Check,
    pub(super) case: Case,
    pub(super) is_selected: bool,
}

impl Planned {
    pub(super) fn has_rule_of(&self, other: &Self) -> bool {
        self.check.rule.id == other.check.rule.id
    }
}

/// The cases in the order in which they run.
pub(super) fn plan(options: &Options) -> Vec<Planned> {
    let mut plan = Vec::new();
    for check in rules::all() {
        let id = check.rule.id;
        for &case in check.test.cases {
            let is_in = |list: &[String]| list.iter().any(|item| case.is_selected_by(id, item));
            let is_allowed = check.rule.applies(options.profile) && !is_in(&options.skip);
            let is_selected = is_allowed && (options.only.is_empty() || is_in(&options.only));
            // If plain use fails, all other findings would be false. And any rule can leak volumes.
            if is_selected || (id, case) == (BASE, Case::Files) || (id == LEAKS && is_allowed) {
                plan.push(Planned { check, case, is_selected });
            }
        }
    }
    plan
}

/// About how many volumes and snapshots the cases create together.
pub(super) fn estimate(plan: &[Planned], driver: &Driver) -> u32 {
    let can_run = |Planned { check, case, .. }: &&Planned| {
        driver.has(CreateDeleteVolume)
            && *case != Case::Inline
            && (!case.is_clone() || driver.has(CloneVolume))
            && (!case.uses_snapshot() || driver.has(CreateDeleteSnapshot))
            && (!check.test.kills || driver.can_be_killed())
    };
    plan.iter().filter(can_run).map(|planned| planned.check.test.creates).sum()
}
