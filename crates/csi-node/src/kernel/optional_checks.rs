//! Lists the checks that an old kernel cannot do, and logs a warning when one is first skipped.

use std::sync::Once;

/// A check that needs a newer kernel than the rest of the crate.
pub(crate) struct OptionalCheck {
    /// A description of what the check verifies, for the warning.
    subject: &'static str,
    /// The kernel feature that the check needs, for the warning.
    needs: &'static str,
    /// Ensures that the warning about the skipped check is logged only once.
    logged: Once,
}

/// The check that a new mount has propagated to the kubelet.
pub(crate) static PROPAGATION: OptionalCheck =
    OptionalCheck::new("whether the kubelet sees a mount", "openat2 of Linux 5.6");
/// The check of mount option values by the kernel, before anything is mounted.
pub(crate) static OPTION_VALUES: OptionalCheck = OptionalCheck::new(
    "the values of mount options before mounting",
    "fsconfig of Linux 5.17, CAP_SYS_ADMIN and the module of the filesystem",
);
/// The replay of the ext4 journal by the kernel, which detects full storage before `e2fsck` runs.
pub(crate) static JOURNAL: OptionalCheck =
    OptionalCheck::new("whether the storage has space to replay a journal", "fsopen of Linux 5.2");
/// The search for the processes that have files open on a busy mount.
pub(crate) static OPEN_FILES: OptionalCheck =
    OptionalCheck::new("which process keeps a mount busy", "the mount IDs of Linux 5.8");

impl OptionalCheck {
    const fn new(subject: &'static str, needs: &'static str) -> Self {
        Self { subject, needs, logged: Once::new() }
    }

    /// Logs a warning that this node cannot do the check. Later calls log nothing.
    pub(crate) fn log_skipped(&self) {
        let Self { subject, needs, logged } = self;
        logged.call_once(|| tracing::warn!(needs, "cannot check {subject} on this node"));
    }
}
