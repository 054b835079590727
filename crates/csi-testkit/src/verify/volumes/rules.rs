//! The rules that need volumes. Each is a few steps, done for one or more cases.

mod attachments;
mod clones_and_restores;
mod deletion;
mod idempotency;
mod interruptions;
mod lifecycle;
mod reporting;

use std::sync::LazyLock;

use csi_identity::ControllerCapability::{CloneVolume, CreateDeleteSnapshot};
use tonic::Code;

use super::capability::Capability;
use super::case::Case;
use super::case_error::{Step, not_tested};
use super::host::can_grow_ext4;
use super::pod_data::has_space;
use super::resources::{Resource, Spec, Testbed};
use crate::verify::Profile::{Kubernetes, Nomad};
use crate::verify::{Rule, Severity};

/// The rule about plain use. It runs first, and its first case is [`Case::Files`].
pub(super) const BASE: &str = "CSI-ID-200";
/// The rule about leaks. It runs last.
pub(super) const LEAKS: &str = "CSI-ID-250";

/// If a case of these rules fails, no other rule tries a case that it covers. Such a case would
/// fail for the same reason, or would leave one more volume that cannot be deleted.
pub(super) const FOUNDATIONS: [&str; 5] =
    [BASE, "CSI-ID-209", "CSI-ID-201", "CSI-ID-220", "CSI-ID-225"];

const BREAKS: Severity = Severity::Breaks(&[Kubernetes, Nomad]);
const NO_LIMIT: &str = "the volume has no size limit";
const EXT4_MAGIC: u32 = 0xef53;

pub(super) type Check = crate::verify::rules::Check<Steps>;

/// How a rule is tested.
pub(super) struct Steps {
    pub(super) run: fn(&Testbed, Case) -> Step,
    pub(super) cases: &'static [Case],
    /// More rules that are foundations for this one.
    pub(super) relies_on: &'static [&'static str],
    /// About how many volumes and snapshots one case creates.
    pub(super) creates: u32,
    pub(super) kills: bool,
}

/// All rules in the order in which they run: by their IDs, but after those that they rely on.
pub(super) fn all() -> Vec<&'static Check> {
    let tables = [
        lifecycle::RULES,
        reporting::RULES,
        attachments::RULES,
        clones_and_restores::RULES,
        idempotency::RULES,
        interruptions::RULES,
        deletion::RULES,
    ];
    let mut all: Vec<_> = tables.into_iter().flatten().collect();
    all.sort_by_key(|check| {
        let id = check.rule.id;
        let foundation = FOUNDATIONS.iter().position(|first| *first == id);
        let last_needed = check.test.relies_on.iter().copied().max().unwrap_or_default();
        (foundation.unwrap_or(usize::MAX), id.max(last_needed), last_needed > id, id)
    });
    all
}

/// The rule as it is reported after a loss of data, which is never only ADVICE.
pub(super) fn with_lost_data(rule: &'static Rule) -> &'static Rule {
    static RAISED: LazyLock<Vec<Rule>> = LazyLock::new(|| {
        let advice = all().into_iter().filter(|check| check.rule.severity == Severity::Advice);
        let reason =
            "A pod loses data. That fails the run, although the rule itself is only ADVICE.";
        advice.map(|check| Rule { severity: BREAKS, reason, ..check.rule }).collect()
    });
    RAISED.iter().find(|raised| raised.id == rule.id).unwrap_or(rule)
}

impl Steps {
    /// One case, which creates one volume.
    const fn new(run: fn(&Testbed, Case) -> Step) -> Self {
        Self { run, cases: &[Case::Files], relies_on: &[], creates: 1, kills: false }
    }

    const fn cases(self, cases: &'static [Case]) -> Self {
        Self { cases, ..self }
    }

    const fn relies_on(self, relies_on: &'static [&'static str]) -> Self {
        Self { relies_on, ..self }
    }

    const fn creates(self, creates: u32) -> Self {
        Self { creates, ..self }
    }

    const fn kills(self) -> Self {
        Self { kills: true, ..self }
    }
}

/// Ends a case about a restore or clone that the driver does not declare.
fn needs_copies(testbed: &Testbed, case: Case) -> Step {
    testbed.needs(if case.is_clone() { CloneVolume } else { CreateDeleteSnapshot })
}

/// Creates a snapshot, restore or clone of a volume that pod 0 has. A driver may refuse that while the
/// volume is in use.
fn make_from(source: &Resource, new: &Resource) -> Step {
    match new.create() {
        Err(refusal) if refusal.code() == Some(Code::FailedPrecondition) => {
            source.unmount()?;
            new.provide()?;
            source.mount(0)
        }
        Err(_) => new.provide(),
        created => created,
    }
}

/// What a restore or clone is made from: a new snapshot, or the volume itself.
fn origin<'a>(volume: &Resource<'a>, case: Case) -> Step<Resource<'a>> {
    if case.is_clone() {
        return Ok(volume.clone());
    }
    let snapshot = volume.snapshot();
    make_from(volume, &snapshot).map(|()| snapshot)
}

/// A restore or clone of a volume that pod 0 has. It is not mounted.
fn copy_of<'a>(volume: &Resource<'a>, case: Case) -> Step<Resource<'a>> {
    let copy = origin(volume, case)?.copy(1);
    make_from(volume, &copy).map(|()| copy)
}

fn inline_volume(testbed: &Testbed) -> Step<Resource<'_>> {
    if testbed.driver.options.inline.is_none() {
        return not_tested("needs --inline, for a driver with inline volumes");
    }
    testbed.is_about(Capability::Inline);
    Ok(testbed.volume(Spec { is_inline: true, ..Spec::default() }))
}

/// Whether pod 0 can store more than a volume of this size could. After a doubling, a filesystem has
/// that much, even with its journal.
fn holds_more_than(testbed: &Testbed, volume: &Resource, size: u64) -> Step<bool> {
    testbed.as_pod(&volume.target(0), move |path| has_space(path, size / 10 * 13))
}

/// Whether more space would prove anything. Ends the rule if the machine cannot give it.
fn has_limit(testbed: &Testbed, volume: &Resource, case: Case) -> Step<bool> {
    // It may be the size of the pool, and a test for more would fill that.
    if volume.size() > (8 * testbed.driver.options.size).max(2 << 30) {
        return not_tested("the volume is much larger than --volume-size");
    }
    if holds_more_than(testbed, volume, volume.size())? {
        return Ok(false);
    }
    let magic = testbed.as_pod(&volume.target(0), super::linux::file_system_magic)?;
    if magic == EXT4_MAGIC && !case.is_block() && !can_grow_ext4() {
        return not_tested("a mounted ext4 cannot grow without CAP_SYS_RESOURCE");
    }
    Ok(true)
}
