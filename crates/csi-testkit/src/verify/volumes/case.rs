//! The cases in which a rule is tested, and the names by which users select them.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TestCase {
    Filesystem,
    Block,
    Inline,
    Snapshot,
    Restore,
    RestoreBlock,
    Clone,
    CloneBlock,
    Stage,
    Publish,
    RunningPod,
    RunningPodBlock,
}

/// These cases can be selected without a rule, and then stand for every case that they cover.
pub(super) const CASE_GROUPS: [TestCase; 4] =
    [TestCase::Block, TestCase::Inline, TestCase::Snapshot, TestCase::Clone];

impl TestCase {
    /// The name in reports and in `--skip`. It never changes.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Filesystem => "filesystem",
            Self::Block => "raw-block",
            Self::Inline => "inline",
            Self::Snapshot => "snapshot",
            Self::Restore => "restore",
            Self::RestoreBlock => "raw-block-restore",
            Self::Clone => "clone",
            Self::CloneBlock => "raw-block-clone",
            Self::Stage => "stage",
            Self::Publish => "publish",
            Self::RunningPod => "running-pod",
            Self::RunningPodBlock => "raw-block-running-pod",
        }
    }

    pub(super) fn is_block(self) -> bool {
        matches!(self, Self::Block | Self::RestoreBlock | Self::CloneBlock | Self::RunningPodBlock)
    }

    pub(super) fn is_clone(self) -> bool {
        matches!(self, Self::Clone | Self::CloneBlock)
    }

    pub(super) fn uses_snapshot(self) -> bool {
        matches!(self, Self::Snapshot | Self::Restore | Self::RestoreBlock)
    }

    /// Whether `other` uses everything that this case uses, so that a bug here shows there too.
    pub(super) fn covers(self, other: Self) -> bool {
        match self {
            Self::Filesystem => other != Self::Inline,
            Self::Block => other.is_block(),
            Self::Snapshot | Self::Restore => other.uses_snapshot(),
            Self::Clone => other.is_clone(),
            _ => other == self,
        }
    }

    /// Whether a value of `--only` or `--skip` selects this case of a rule.
    pub(super) fn is_selected_by(self, rule: &str, selector: &str) -> bool {
        match selector.split_once(':') {
            Some((id, name)) => id == rule && name == self.name(),
            None if selector == rule => true,
            None => CASE_GROUPS.iter().any(|group| group.name() == selector && group.covers(self)),
        }
    }
}
