//! Describes the six upstream sidecars and their command-line flags.
//!
//! - [`Job`] identifies a sidecar.
//! - [`Flag`] describes one flag or feature gate, with its versions and defaults.
//! - [`Translation`] converts the arguments of a sidecar to arguments of `csi-identity agent`.

pub(crate) mod flag_table;
#[doc(hidden)]
pub mod go;
pub(crate) mod translation;

pub use flag_table::Flag;
pub use go::boolean;
pub use translation::{Translation, Validate};

/// The major, minor and patch number of a release, such as `(5, 2, 0)` for v5.2.0.
pub type Version = (u32, u32, u32);

/// The role of one of the six upstream sidecars, such as the provisioner or the attacher.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Job {
    /// The role of external-provisioner, which creates and deletes volumes.
    Provisioner,
    /// The role of external-attacher, which attaches volumes to nodes.
    Attacher,
    /// The role of external-resizer, which expands and modifies volumes.
    Resizer,
    /// The role of csi-snapshotter, which creates and deletes snapshots.
    Snapshotter,
    /// The role of node-driver-registrar, which registers the driver with the kubelet.
    Registrar,
    /// The role of the livenessprobe sidecar, which serves the result of the CSI Probe call over
    /// HTTP.
    LivenessProbe,
}

/// The four sidecars that are Kubernetes controllers, and watch the API server.
pub const CONTROLLERS: [Job; 4] = [Job::Provisioner, Job::Attacher, Job::Resizer, Job::Snapshotter];

impl Job {
    /// Returns the six sidecar roles: provisioner, attacher, resizer, snapshotter, node registrar
    /// and liveness probe.
    pub fn all() -> impl Iterator<Item = Self> {
        CONTROLLERS.into_iter().chain([Self::Registrar, Self::LivenessProbe])
    }

    /// Returns the name of the upstream image and of its binary, such as `csi-provisioner`.
    pub fn binary(self) -> &'static str {
        match self {
            Self::Provisioner => "csi-provisioner",
            Self::Attacher => "csi-attacher",
            Self::Resizer => "csi-resizer",
            Self::Snapshotter => "csi-snapshotter",
            Self::Registrar => "csi-node-driver-registrar",
            Self::LivenessProbe => "livenessprobe",
        }
    }

    /// Returns the name of the sidecar without the prefix `csi-`, such as `provisioner`.
    pub fn name(self) -> &'static str {
        self.binary().trim_start_matches("csi-")
    }

    /// Whether the sidecar is a Kubernetes controller: the provisioner, attacher, resizer or
    /// snapshotter.
    pub fn is_controller(self) -> bool {
        CONTROLLERS.contains(&self)
    }

    /// Returns the oldest and the newest version of this upstream sidecar whose flags and RBAC
    /// permissions this crate knows.
    ///
    /// To add a version, follow the recipe in CONTRIBUTING.md.
    pub fn known_versions(self) -> (Version, Version) {
        match self {
            Self::Provisioner => ((2, 0, 0), (6, 4, 1)),
            Self::Attacher => ((3, 0, 0), (4, 13, 1)),
            Self::Resizer => ((1, 0, 0), (2, 3, 1)),
            Self::Snapshotter => ((4, 0, 0), (8, 7, 1)),
            Self::Registrar => ((1, 1, 0), (2, 18, 1)),
            Self::LivenessProbe => ((1, 1, 0), (2, 20, 1)),
        }
    }
}
