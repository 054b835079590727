//! The checks that an old kernel cannot do. Each is logged once, when it is first skipped.

use std::sync::Once;

/// A check that needs a newer kernel than the rest of the crate.
pub(crate) struct OptionalCheck {
    subject: &'static str,
    needs: &'static str,
    logged: Once,
}

pub(crate) static PROPAGATION: OptionalCheck =
    OptionalCheck::new("whether the kubelet sees a mount", "openat2 of Linux 5.6");
pub(crate) static OPTION_VALUES: OptionalCheck = OptionalCheck::new(
    "the values of mount options before mounting",
    "fsconfig of Linux 5.17, CAP_SYS_ADMIN and the module of the filesystem",
);
pub(crate) static JOURNAL: OptionalCheck =
    OptionalCheck::new("whether the storage has space to replay a journal", "fsopen of Linux 5.2");
pub(crate) static OPEN_FILES: OptionalCheck =
    OptionalCheck::new("which process keeps a mount busy", "the mount IDs of Linux 5.8");

impl OptionalCheck {
    const fn new(subject: &'static str, needs: &'static str) -> Self {
        Self { subject, needs, logged: Once::new() }
    }

    pub(crate) fn log_skipped(&self) {
        let Self { subject, needs, logged } = self;
        logged.call_once(|| tracing::warn!(needs, "cannot check {subject} on this node"));
    }
}
