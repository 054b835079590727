//! The parameters of a class that are meant for the sidecars and not for the driver.

use crate::sidecars::Version;

pub const RESERVED: &str = "csi.storage.k8s.io/";

const ANY: Version = (0, 0, 0);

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
        ("", ANY),
        ("provisioner-", ANY),
        ("controller-publish-", ANY),
        ("controller-expand-", ANY),
        ("controller-modify-", (6, 2, 0)),
        ("node-stage-", ANY),
        ("node-publish-", ANY),
        ("node-expand-", (3, 3, 0)),
    ],
};

/// From external-snapshotter, pkg/utils/util.go, RemovePrefixedParameters.
pub const FOR_SNAPSHOTS: Reserved = Reserved {
    plain: &[],
    secrets: &[
        ("snapshotter-", ANY),
        ("snapshotter-list-", ANY),
        ("group-snapshotter-", (8, 0, 0)),
        ("group-snapshotter-get-", (8, 2, 0)),
    ],
};

impl Reserved {
    /// Returns the first version that knows a parameter, which is given without [`RESERVED`].
    pub fn known_since(&self, parameter: &str) -> Option<Version> {
        if self.plain.contains(&parameter) {
            return Some(ANY);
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
