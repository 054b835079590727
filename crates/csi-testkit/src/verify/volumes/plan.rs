//! Selects the test cases of a run, and estimates how many volumes they create.

use csi_identity::ControllerCapability::{CloneVolume, CreateDeleteSnapshot, CreateDeleteVolume};

use super::Options;
use super::case::TestCase;
use super::driver::TestedDriver;
use super::rules::{self, BASIC_RULE, LEAK_RULE, VolumeCheck};

/// One test case that a run will try.
pub(super) struct PlannedCase {
    pub(super) check: &'static VolumeCheck,
    pub(super) case: TestCase,
    /// Whether the user's `--only` and `--skip` select this test case. The basic volume test and
    /// the search for leaks can run without being selected.
    pub(super) is_selected: bool,
}

impl PlannedCase {
    pub(super) fn has_same_rule(&self, other: &Self) -> bool {
        self.check.rule.id == other.check.rule.id
    }
}

/// Returns the test cases that the options select, in the order in which they run.
pub(super) fn plan(options: &Options) -> Vec<PlannedCase> {
    let mut plan = Vec::new();
    for check in rules::all() {
        let id = check.rule.id;
        for &case in check.test.cases {
            let is_in = |list: &[String]| list.iter().any(|item| case.is_selected_by(id, item));
            let is_allowed = check.rule.applies(options.profile) && !is_in(&options.skip);
            let is_selected = is_allowed && (options.only.is_empty() || is_in(&options.only));
            // Two cases also run if they are not selected. If the basic use of a volume fails, all
            // other findings would be false. And any rule can leak volumes.
            if is_selected
                || (id, case) == (BASIC_RULE, TestCase::Filesystem)
                || (id == LEAK_RULE && is_allowed)
            {
                plan.push(PlannedCase { check, case, is_selected });
            }
        }
    }
    plan
}

/// Estimates how many volumes and snapshots the planned test cases create in total.
pub(super) fn estimate_resource_count(plan: &[PlannedCase], driver: &TestedDriver) -> u32 {
    let can_run = |PlannedCase { check, case, .. }: &&PlannedCase| {
        driver.declares(CreateDeleteVolume)
            && *case != TestCase::Inline
            && (!case.is_clone() || driver.declares(CloneVolume))
            && (!case.uses_snapshot() || driver.declares(CreateDeleteSnapshot))
            && (!check.test.kills_driver || driver.can_be_killed())
    };
    plan.iter().filter(can_run).map(|planned| planned.check.test.creates).sum()
}
