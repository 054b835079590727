//! The rules that need volumes. Each is a few steps, done for one or more cases.

mod copies;
mod interruptions;
mod plain;
mod questions;
mod repeats;

use csi_identity::ControllerCapability::{CloneVolume, CreateDeleteSnapshot};
use tonic::Code;

use super::claims::{Claim, Cluster, Spec};
use super::data::has_room;
use super::driver::Capability;
use super::machine::can_grow_ext4;
use super::outcome::{Step, not_tested};
use crate::verify::Profile::{Kubernetes, Nomad};
use crate::verify::{Rule, Severity};

/// The rule about plain use. It comes first, and its first case is [`Case::Files`].
pub(super) const BASE: &str = "CSI-ID-200";

const BREAKS: Severity = Severity::Breaks(&[Kubernetes, Nomad]);
const NO_LIMIT: &str = "the volume has no size limit";
const EXT4_MAGIC: u32 = 0xef53;

pub(super) struct Check {
    pub(super) rule: Rule,
    pub(super) cases: &'static [Case],
    pub(super) test: fn(&Cluster, Case) -> Step,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Case {
    Files,
    Block,
    Inline,
    Snapshot,
    Restore,
    RestoreBlock,
    Clone,
    CloneBlock,
    Stage,
    Publish,
}

pub(super) fn all() -> impl Iterator<Item = &'static Check> {
    [plain::RULES, questions::RULES, copies::RULES, repeats::RULES, interruptions::RULES]
        .into_iter()
        .flatten()
}

impl Case {
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Files => "file system",
            Self::Block => "raw block",
            Self::Inline => "inline",
            Self::Snapshot => "snapshot",
            Self::Restore => "restore",
            Self::RestoreBlock => "raw block restore",
            Self::Clone => "clone",
            Self::CloneBlock => "raw block clone",
            Self::Stage => "NodeStageVolume",
            Self::Publish => "NodePublishVolume",
        }
    }

    fn is_block(self) -> bool {
        matches!(self, Self::Block | Self::RestoreBlock | Self::CloneBlock)
    }

    fn is_clone(self) -> bool {
        matches!(self, Self::Clone | Self::CloneBlock)
    }
}

/// Ends a rule about a kind of copy that the plugin cannot make.
fn needs_copies(cluster: &Cluster, case: Case) -> Step {
    cluster.needs(if case.is_clone() { CloneVolume } else { CreateDeleteSnapshot })
}

/// Creates a copy or takes a snapshot of a volume that pod 0 has. A plugin may refuse that while the
/// volume is in use.
fn make_from(source: &Claim, new: &Claim) -> Step {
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
fn origin<'a>(volume: &Claim<'a>, case: Case) -> Step<Claim<'a>> {
    if case.is_clone() {
        return Ok(volume.clone());
    }
    let snapshot = volume.snapshot();
    make_from(volume, &snapshot).map(|()| snapshot)
}

/// A restore or clone of a volume that pod 0 has. It is not mounted.
fn copy_of<'a>(volume: &Claim<'a>, case: Case) -> Step<Claim<'a>> {
    let copy = origin(volume, case)?.copy(1);
    make_from(volume, &copy).map(|()| copy)
}

fn inline_volume(cluster: &Cluster) -> Step<Claim<'_>> {
    if cluster.driver.options.inline.is_none() {
        return not_tested("needs --inline, for a plugin with inline volumes");
    }
    cluster.subjects.lock().insert(Capability::Inline);
    Ok(cluster.claim(Spec { is_inline: true, ..Spec::default() }))
}

/// Whether pod 0 can store more than a volume of this size could. After a doubling, a file system has
/// that much, even with its journal.
fn holds_more_than(cluster: &Cluster, claim: &Claim, size: u64) -> Step<bool> {
    cluster.as_pod(&claim.target(0), move |path| has_room(path, size / 10 * 13))
}

/// Whether more room would prove anything. Ends the rule if the machine cannot give it.
fn has_limit(cluster: &Cluster, claim: &Claim, case: Case) -> Step<bool> {
    // It may be the size of the pool, and a test for more would fill that.
    if claim.size() > (8 * cluster.driver.options.size).max(2 << 30) {
        return not_tested("the volume is much larger than --volume-size");
    }
    if holds_more_than(cluster, claim, claim.size())? {
        return Ok(false);
    }
    let magic =
        cluster.as_pod(&claim.target(0), |path| Ok(rustix::fs::statfs(path)?.f_type as u32))?;
    if magic == EXT4_MAGIC && !case.is_block() && !can_grow_ext4() {
        return not_tested("a mounted ext4 cannot grow without CAP_SYS_RESOURCE");
    }
    Ok(true)
}
