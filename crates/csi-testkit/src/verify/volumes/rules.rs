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
use super::case::TestCase;
use super::case_error::{CaseResult, not_tested};
use super::host::can_grow_mounted_ext4;
use super::pod_data::has_space;
use super::resources::{StorageResource, Testbed, VolumeSpec};
use crate::verify::Profile::{Kubernetes, Nomad};
use crate::verify::{Rule, Severity};

/// The rule about plain use. It runs first, and its first case is [`Case::Files`].
pub(super) const BASIC_RULE: &str = "CSI-ID-200";
/// The rule about leaks. It runs last.
pub(super) const LEAK_RULE: &str = "CSI-ID-250";

/// If a case of these rules fails, no other rule tries a case that it covers. Such a case would
/// fail for the same reason, or would leave one more volume that cannot be deleted.
pub(super) const PREREQUISITE_RULES: [&str; 5] =
    [BASIC_RULE, "CSI-ID-209", "CSI-ID-201", "CSI-ID-220", "CSI-ID-225"];

const BREAKS: Severity = Severity::Breaks(&[Kubernetes, Nomad]);
const NO_SIZE_LIMIT: &str = "the volume has no size limit";
const EXT4_MAGIC: u32 = 0xef53;

pub(super) type VolumeCheck = crate::verify::rules::RuleCheck<VolumeTest>;

/// How a rule is tested.
pub(super) struct VolumeTest {
    pub(super) run: fn(&Testbed, TestCase) -> CaseResult,
    pub(super) cases: &'static [TestCase],
    /// More rules that are foundations for this one.
    pub(super) relies_on: &'static [&'static str],
    /// About how many volumes and snapshots one case creates.
    pub(super) creates: u32,
    pub(super) kills_driver: bool,
}

/// All rules in the order in which they run: by their IDs, but after those that they rely on.
pub(super) fn all() -> Vec<&'static VolumeCheck> {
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
        let foundation = PREREQUISITE_RULES.iter().position(|first| *first == id);
        let last_needed = check.test.relies_on.iter().copied().max().unwrap_or_default();
        (foundation.unwrap_or(usize::MAX), id.max(last_needed), last_needed > id, id)
    });
    all
}

/// The rule as it is reported after a loss of data, which is never only ADVICE.
pub(super) fn raised_for_data_loss(rule: &'static Rule) -> &'static Rule {
    static RAISED: LazyLock<Vec<Rule>> = LazyLock::new(|| {
        let advice = all().into_iter().filter(|check| check.rule.severity == Severity::Advice);
        let reason =
            "A pod loses data. That fails the run, although the rule itself is only ADVICE.";
        advice.map(|check| Rule { severity: BREAKS, reason, ..check.rule }).collect()
    });
    RAISED.iter().find(|raised| raised.id == rule.id).unwrap_or(rule)
}

impl VolumeTest {
    /// One case, which creates one volume.
    const fn new(run: fn(&Testbed, TestCase) -> CaseResult) -> Self {
        Self {
            run,
            cases: &[TestCase::Filesystem],
            relies_on: &[],
            creates: 1,
            kills_driver: false,
        }
    }

    const fn cases(self, cases: &'static [TestCase]) -> Self {
        Self { cases, ..self }
    }

    const fn relies_on(self, relies_on: &'static [&'static str]) -> Self {
        Self { relies_on, ..self }
    }

    const fn creates(self, creates: u32) -> Self {
        Self { creates, ..self }
    }

    const fn killing_driver(self) -> Self {
        Self { kills_driver: true, ..self }
    }
}

/// Ends a case about a restore or clone that the driver does not declare.
fn require_clone_or_snapshot(testbed: &Testbed, case: TestCase) -> CaseResult {
    testbed.require_capability(if case.is_clone() { CloneVolume } else { CreateDeleteSnapshot })
}

/// Creates a snapshot, restore or clone of a volume that pod 0 has. A driver may refuse that while the
/// volume is in use.
fn create_from_source(source: &StorageResource, new: &StorageResource) -> CaseResult {
    match new.create() {
        Err(refusal) if refusal.code() == Some(Code::FailedPrecondition) => {
            source.unmount()?;
            new.create_with_retries()?;
            source.mount(0)
        }
        Err(_) => new.create_with_retries(),
        created => created,
    }
}

/// What a restore or clone is made from: a new snapshot, or the volume itself.
fn copy_source<'a>(
    volume: &StorageResource<'a>,
    case: TestCase,
) -> CaseResult<StorageResource<'a>> {
    if case.is_clone() {
        return Ok(volume.clone());
    }
    let snapshot = volume.new_snapshot();
    create_from_source(volume, &snapshot).map(|()| snapshot)
}

/// A restore or clone of a volume that pod 0 has. It is not mounted.
fn create_copy<'a>(
    volume: &StorageResource<'a>,
    case: TestCase,
) -> CaseResult<StorageResource<'a>> {
    let copy = copy_source(volume, case)?.new_copy(1);
    create_from_source(volume, &copy).map(|()| copy)
}

fn new_inline_volume(testbed: &Testbed) -> CaseResult<StorageResource<'_>> {
    if testbed.driver.options.inline.is_none() {
        return not_tested("needs --inline, for a driver with inline volumes");
    }
    testbed.mark_tested(Capability::Inline);
    Ok(testbed.new_volume(VolumeSpec { is_inline: true, ..VolumeSpec::default() }))
}

/// Whether pod 0 can store more than a volume of this size could. After a doubling, a filesystem has
/// that much, even with its journal.
fn holds_more_than(testbed: &Testbed, volume: &StorageResource, size: u64) -> CaseResult<bool> {
    testbed.access_as_pod(&volume.target_path(0), move |path| has_space(path, size / 10 * 13))
}

/// Whether more space would prove anything. Ends the rule if the machine cannot give it.
fn has_size_limit(testbed: &Testbed, volume: &StorageResource, case: TestCase) -> CaseResult<bool> {
    // It may be the size of the pool, and a test for more would fill that.
    if volume.size() > (8 * testbed.driver.options.size).max(2 << 30) {
        return not_tested("the volume is much larger than --volume-size");
    }
    if holds_more_than(testbed, volume, volume.size())? {
        return Ok(false);
    }
    let magic = testbed.access_as_pod(&volume.target_path(0), super::linux::filesystem_magic)?;
    if magic == EXT4_MAGIC && !case.is_block() && !can_grow_mounted_ext4() {
        return not_tested("a mounted ext4 cannot grow without CAP_SYS_RESOURCE");
    }
    Ok(true)
}
