//! Defines the machine-readable cause of a warning event. The controllers write the cause, and
//! `csi-identity status` reads it.

/// The annotation that holds the [`FailureCause`] of an Event.
pub(crate) const CAUSE_ANNOTATION: &str = "csi-identity/cause";

/// The reason why an operation failed, as recorded on a warning event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailureCause {
    /// The PVC's StorageClass or data source does not exist, or the data source is not bound. This
    /// is normal for a short time if these objects are created together with the PVC.
    DependencyMissing,
    /// The VolumeSnapshot to restore is not ready. The upload of a snapshot can take hours.
    SnapshotNotReady,
    /// The operation has failed for a reason that has no variant of its own. An unknown value of
    /// the Event annotation `csi-identity/cause` is also parsed as this variant.
    Other,
}

impl FailureCause {
    /// Returns the value of the Event annotation `csi-identity/cause` for this cause. The values
    /// must not change, because other releases read them.
    pub(crate) fn annotation_value(self) -> &'static str {
        match self {
            Self::DependencyMissing => "DependencyMissing",
            Self::SnapshotNotReady => "SnapshotNotReady",
            Self::Other => "Other",
        }
    }

    /// Parses the value of the Event annotation `csi-identity/cause`. An unknown value becomes
    /// `Other`.
    pub(crate) fn from_annotation_value(value: &str) -> Self {
        let known = [Self::DependencyMissing, Self::SnapshotNotReady];
        known.into_iter().find(|cause| cause.annotation_value() == value).unwrap_or(Self::Other)
    }
}
