//! Lists the rules that need volumes, and defines their shared steps. Each submodule has the rules
//! for one subject. A rule is one function, which runs once for each of the rule's cases.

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

/// The ID of the rule that tests the basic use of a volume: its data is kept from one pod to the
/// next. This rule runs first, starting with a filesystem volume.
pub(super) const BASIC_RULE: &str = "CSI-ID-200";
/// The ID of the rule that the driver must not leak volumes or snapshots. This rule runs last.
pub(super) const LEAK_RULE: &str = "CSI-ID-250";

/// The IDs of the basic rules that all other rules for volumes depend on.
///
/// If one of them fails, later tests that need the same feature are skipped. For example, a failure
/// with a raw block volume skips the later tests with raw block volumes. Those tests would fail for
/// the same reason, or would leave more volumes that cannot be deleted.
pub(super) const PREREQUISITE_RULES: [&str; 5] =
    [BASIC_RULE, "CSI-ID-209", "CSI-ID-201", "CSI-ID-220", "CSI-ID-225"];

/// The severity of a bug that breaks the driver in Kubernetes and Nomad.
const BREAKS: Severity = Severity::Breaks(&[Kubernetes, Nomad]);
/// The "not tested" message for a rule about a larger volume size, if the volume accepts more data
/// than its size anyway.
const NO_SIZE_LIMIT: &str = "the volume has no size limit";
const EXT4_MAGIC: u32 = 0xef53;

/// A rule for volumes, together with its test.
pub(super) type VolumeCheck = crate::verify::rules::RuleCheck<VolumeTest>;

/// The test function of a rule, with its test cases and its requirements.
pub(super) struct VolumeTest {
    /// The function that runs one test case of the rule.
    pub(super) run: fn(&Testbed, TestCase) -> CaseResult,
    pub(super) cases: &'static [TestCase],
    /// The IDs of the rules that have to pass before this rule, in addition to
    /// [`PREREQUISITE_RULES`].
    pub(super) relies_on: &'static [&'static str],
    /// The approximate number of volumes and snapshots that one test case creates.
    pub(super) creates: u32,
    /// Whether the test kills the driver, which needs `--command` or `--restart-command`.
    pub(super) kills_driver: bool,
}

/// Returns all rules for volumes in the order in which they run. The prerequisite rules come first.
/// The other rules are sorted by ID, but each comes after the rules that it relies on.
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
        let prerequisite_position =
            PREREQUISITE_RULES.iter().position(|prerequisite| *prerequisite == id);
        let last_needed = check.test.relies_on.iter().copied().max().unwrap_or_default();
        (prerequisite_position.unwrap_or(usize::MAX), id.max(last_needed), last_needed > id, id)
    });
    all
}

/// Returns the rule with the severity that applies if its test has found a loss of data. A mere
/// recommendation (ADVICE) becomes a failure (BREAKS). Other rules are returned unchanged.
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
    /// Returns a test with the default settings: `run` is called once, with the test case
    /// `filesystem`, and is expected to create one volume.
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

/// Skips the test case unless the driver declares the capability that the case needs: CLONE_VOLUME
/// for a clone, and CREATE_DELETE_SNAPSHOT otherwise.
fn require_clone_or_snapshot(testbed: &Testbed, case: TestCase) -> CaseResult {
    testbed.require_capability(if case.is_clone() { CloneVolume } else { CreateDeleteSnapshot })
}

/// Creates a snapshot, restore or clone while the first pod (number 0) uses the volume `source`. If
/// the driver refuses because the volume is in use, this unmounts the volume, retries, and mounts
/// the volume again.
fn create_from_source(source: &StorageResource, resource: &StorageResource) -> CaseResult {
    match resource.create() {
        Err(refusal) if refusal.code() == Some(Code::FailedPrecondition) => {
            source.unmount()?;
            resource.create_with_retries()?;
            source.mount(0)
        }
        Err(_) => resource.create_with_retries(),
        created => created,
    }
}

/// Returns the source for a restore or clone of a volume. That is the volume itself for a clone,
/// and a newly created snapshot otherwise.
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

/// Creates a restore or clone of a volume that the first pod (number 0) uses. The new volume is not
/// mounted.
fn create_copy<'a>(
    volume: &StorageResource<'a>,
    case: TestCase,
) -> CaseResult<StorageResource<'a>> {
    let copy = copy_source(volume, case)?.new_copy(1);
    create_from_source(volume, &copy).map(|()| copy)
}

/// Returns a new CSI ephemeral inline volume, without calling the driver yet. Skips the test case
/// if the user has not passed `--inline`.
fn new_inline_volume(testbed: &Testbed) -> CaseResult<StorageResource<'_>> {
    if testbed.driver.options.inline.is_none() {
        return not_tested("needs --inline, for a driver with inline volumes");
    }
    testbed.mark_tested(Capability::Inline);
    Ok(testbed.new_volume(VolumeSpec { is_inline: true, ..VolumeSpec::default() }))
}

/// Whether the mounted volume has free space for 1.3 times `size` bytes. A filesystem that has
/// grown from `size` to twice that size has this much space, even with its journal.
fn holds_more_than(testbed: &Testbed, volume: &StorageResource, size: u64) -> CaseResult<bool> {
    testbed.access_as_pod(&volume.target_path(0), move |path| has_space(path, size / 10 * 13))
}

/// Whether the volume refuses to store more data than its size. Only then can a test confirm an
/// expansion by storing more. Skips the test case if the volume is too large to fill, or if this
/// host cannot grow its filesystem.
fn has_size_limit(testbed: &Testbed, volume: &StorageResource, case: TestCase) -> CaseResult<bool> {
    // Such a large size may be the size of the whole pool, which the test would then fill.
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
