//! The test cases of the rules with volumes, and the names by which users select them.
//!
//! A test case is one variant of the test of a rule, such as with a raw block volume.

/// One variant in which a rule is tested, such as with a filesystem or with a raw block volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TestCase {
    Filesystem,
    /// The test case uses a raw block volume.
    Block,
    /// The test case uses a CSI ephemeral inline volume.
    Inline,
    Snapshot,
    /// The test case restores a snapshot into a new volume.
    Restore,
    RestoreBlock,
    Clone,
    CloneBlock,
    /// The test case kills the driver during NodeStageVolume.
    Stage,
    /// The test case kills the driver during NodePublishVolume.
    Publish,
    /// The test case restarts the driver while a pod uses the volume.
    RunningPod,
    RunningPodBlock,
}

/// The test cases whose names `--only` and `--skip` accept without a rule ID. Such a name selects a
/// whole group in every rule. For example, `raw-block` selects all test cases with raw block
/// volumes.
pub(super) const CASE_GROUPS: [TestCase; 4] =
    [TestCase::Block, TestCase::Inline, TestCase::Snapshot, TestCase::Clone];

impl TestCase {
    /// Returns the name of the test case in reports and in `--skip`. These names never change.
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

    /// Whether the test case `other` uses every feature that this test case uses, so that a bug
    /// found here would also make `other` fail. For example, `raw-block` covers `raw-block-clone`.
    pub(super) fn covers(self, other: Self) -> bool {
        match self {
            Self::Filesystem => other != Self::Inline,
            Self::Block => other.is_block(),
            Self::Snapshot | Self::Restore => other.uses_snapshot(),
            Self::Clone => other.is_clone(),
            _ => other == self,
        }
    }

    /// Whether a value of `--only` or `--skip` selects this test case of a rule.
    pub(super) fn is_selected_by(self, rule: &str, selector: &str) -> bool {
        match selector.split_once(':') {
            Some((id, name)) => id == rule && name == self.name(),
            None if selector == rule => true,
            None => CASE_GROUPS.iter().any(|group| group.name() == selector && group.covers(self)),
        }
    }
}
