//! The cause of a warning event in machine-readable form. The controllers write it, and `status` reads it.

/// The annotation on an Event that holds its [`FailureCause`].
pub(crate) const CAUSE_ANNOTATION: &str = "csi-identity/cause";

/// Why an operation failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailureCause {
    /// The StorageClass or the data source is missing or not bound. It may have been created together
    /// with the PVC, so a short wait is normal.
    DependencyMissing,
    /// The VolumeSnapshot to restore is not ready. Its upload can take hours.
    SnapshotNotReady,
    /// Any other error, and any cause that only a later release knows.
    Other,
}

impl FailureCause {
    /// The value of the annotation. Other releases read it, so it must not change.
    pub(crate) fn annotation_value(self) -> &'static str {
        match self {
            Self::DependencyMissing => "DependencyMissing",
            Self::SnapshotNotReady => "SnapshotNotReady",
            Self::Other => "Other",
        }
    }

    pub(crate) fn from_annotation_value(name: &str) -> Self {
        let known = [Self::DependencyMissing, Self::SnapshotNotReady];
        known.into_iter().find(|cause| cause.annotation_value() == name).unwrap_or(Self::Other)
    }
}
