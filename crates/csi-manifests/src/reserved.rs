//! The parameters of a class that are meant for the sidecars and not for the driver.

use crate::sidecars::Version;

pub const RESERVED: &str = "csi.storage.k8s.io/";

const ALL_VERSIONS: Version = (0, 0, 0);

/// The reserved parameters of one kind of class.
pub struct Reserved {
    plain: &'static [&'static str],
    /// What precedes `secret-name` and `secret-namespace`, and the first upstream version that knows it.
    pub secrets: &'static [(&'static str, Version)],
}

/// From external-provisioner, pkg/controller/controller.go, removePrefixedParameters.
pub const FOR_VOLUMES: Reserved = Reserved {
    plain: &["fstype"],
    secrets: &[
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

/// From external-snapshotter, pkg/utils/util.go, RemovePrefixedParameters.
pub const FOR_SNAPSHOTS: Reserved = Reserved {
    plain: &[],
    secrets: &[
        ("snapshotter-", ALL_VERSIONS),
        ("snapshotter-list-", ALL_VERSIONS),
        ("group-snapshotter-", (8, 0, 0)),
        ("group-snapshotter-get-", (8, 2, 0)),
    ],
};

impl Reserved {
    /// Returns the first version that knows a parameter, which is given without [`RESERVED`].
    pub fn known_since(&self, parameter: &str) -> Option<Version> {
        if self.plain.contains(&parameter) {
            return Some(ALL_VERSIONS);
        }
        let purpose =
            parameter.strip_suffix("secret-name").or(parameter.strip_suffix("secret-namespace"))?;
        self.secrets.iter().find(|(known, _)| *known == purpose).map(|(_, since)| *since)
    }

    /// Whether the newest sidecar accepts a class with this key.
    pub fn accepts(&self, key: &str) -> bool {
        key.strip_prefix(RESERVED).is_none_or(|parameter| self.known_since(parameter).is_some())
    }
}
