//! Lists the checks that an old kernel cannot do, and logs a warning when one is first skipped.

use std::sync::Once;

/// A safety or diagnostic check during mounting and unmounting that needs a recent Linux kernel,
/// such as the validation of mount option values. On an older kernel, the Node service skips the
/// check and logs one warning.
pub(crate) struct OptionalCheck {
    /// The text that says what cannot be checked on this node, in the warning that is logged if the
    /// kernel is too old.
    subject: &'static str,
    /// The name of the missing kernel feature, in the warning that is logged when a check is
    /// skipped on an old kernel.
    needs: &'static str,
    /// Ensures that the warning about a check that this kernel cannot do is logged only once.
    logged: Once,
}

/// The check of mount option values by the kernel, before anything is mounted.
pub(crate) static OPTION_VALUES: OptionalCheck = OptionalCheck::new(
    "the values of mount options before mounting",
    "fsconfig of Linux 5.17, CAP_SYS_ADMIN and the module of the filesystem",
);
/// The check that finds out which processes have files open on a busy mount, for the error message
/// of a failed unmount.
pub(crate) static OPEN_FILES: OptionalCheck =
    OptionalCheck::new("which process keeps a mount busy", "the mount IDs of Linux 5.8");

impl OptionalCheck {
    const fn new(subject: &'static str, needs: &'static str) -> Self {
        Self { subject, needs, logged: Once::new() }
    }

    /// Logs a warning that a check is skipped, because this node lacks a kernel feature or a
    /// permission that the check needs. Later calls log nothing.
    pub(crate) fn log_skipped(&self) {
        let Self { subject, needs, logged } = self;
        logged.call_once(|| tracing::warn!(needs, "cannot check {subject} on this node"));
    }
}
