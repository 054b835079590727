//! Lists the StorageClass and VolumeSnapshotClass parameters that are reserved for the sidecars.
//!
//! The sidecars read these parameters themselves, and do not pass them to the driver.

use crate::sidecars::Version;

/// The prefix of each StorageClass or VolumeSnapshotClass parameter that is meant for the sidecars,
/// and not for the driver.
pub const RESERVED_PREFIX: &str = "csi.storage.k8s.io/";

/// A minimum sidecar version that every version satisfies. It marks the StorageClass and
/// VolumeSnapshotClass parameters that the sidecars have always accepted.
const ALL_VERSIONS: Version = (0, 0, 0);

/// The `csi.storage.k8s.io/` parameters that the sidecars accept in a StorageClass, or in a
/// VolumeSnapshotClass.
pub struct ReservedParameters {
    /// The `csi.storage.k8s.io/` parameters that do not refer to a Secret, such as `fstype`.
    non_secrets: &'static [&'static str],
    /// The valid values of PREFIX in the parameters `csi.storage.k8s.io/PREFIXsecret-name` and
    /// `csi.storage.k8s.io/PREFIXsecret-namespace`, such as `provisioner-`. Each value comes with
    /// the first upstream sidecar version that accepts it.
    pub secret_prefixes: &'static [(&'static str, Version)],
}

/// The reserved parameters of a StorageClass.
///
/// The source is removePrefixedParameters in pkg/controller/controller.go of external-provisioner.
pub const STORAGE_CLASS_PARAMETERS: ReservedParameters = ReservedParameters {
    non_secrets: &["fstype"],
    secret_prefixes: &[
        ("", ALL_VERSIONS),
        ("provisioner-", ALL_VERSIONS),
        ("controller-publish-", ALL_VERSIONS),
        ("controller-expand-", ALL_VERSIONS),
        ("controller-modify-", (6, 2, 0)),
        ("node-stage-", ALL_VERSIONS),
        ("node-publish-", ALL_VERSIONS),
        ("node-expand-", (3, 3, 0)),
    ],
};

/// The reserved parameters of a VolumeSnapshotClass or VolumeGroupSnapshotClass.
///
/// The source is RemovePrefixedParameters in pkg/utils/util.go of external-snapshotter.
pub const SNAPSHOT_CLASS_PARAMETERS: ReservedParameters = ReservedParameters {
    non_secrets: &[],
    secret_prefixes: &[
        ("snapshotter-", ALL_VERSIONS),
        ("snapshotter-list-", ALL_VERSIONS),
        ("group-snapshotter-", (8, 0, 0)),
        ("group-snapshotter-get-", (8, 2, 0)),
    ],
};

impl ReservedParameters {
    /// Returns the first sidecar version that accepts the class parameter
    /// `csi.storage.k8s.io/{parameter}`, or `None` if no version does.
    pub fn known_since(&self, parameter: &str) -> Option<Version> {
        if self.non_secrets.contains(&parameter) {
            return Some(ALL_VERSIONS);
        }
        let prefix =
            parameter.strip_suffix("secret-name").or(parameter.strip_suffix("secret-namespace"))?;
        let (_, first_version) =
            self.secret_prefixes.iter().find(|(known_prefix, _)| *known_prefix == prefix)?;
        Some(*first_version)
    }

    /// Whether the newest sidecar accepts a StorageClass or VolumeSnapshotClass parameter with this
    /// key. Every key without the prefix `csi.storage.k8s.io/` is accepted.
    pub fn accepts(&self, key: &str) -> bool {
        key.strip_prefix(RESERVED_PREFIX)
            .is_none_or(|parameter| self.known_since(parameter).is_some())
    }
}
