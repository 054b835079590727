//! The upstream sidecars and their flags, for the `csi-identity` CLI and the rules for manifests.

pub(crate) mod flag_table;
#[doc(hidden)]
pub mod go;
pub(crate) mod translation;

pub use flag_table::Flag;
pub use go::boolean;
pub use translation::{Translation, Validate};

/// The major, minor and patch number of a release.
pub type Version = (u32, u32, u32);

/// The work of one upstream sidecar.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Job {
    /// external-provisioner creates and deletes volumes.
    Provisioner,
    /// external-attacher attaches volumes to nodes.
    Attacher,
    /// external-resizer expands and modifies volumes.
    Resizer,
    /// csi-snapshotter creates and deletes snapshots.
    Snapshotter,
    /// node-driver-registrar registers the driver with the kubelet.
    Registrar,
    /// livenessprobe serves the result of Probe over HTTP.
    LivenessProbe,
}

/// The sidecars that watch the API server.
pub const CONTROLLERS: [Job; 4] = [Job::Provisioner, Job::Attacher, Job::Resizer, Job::Snapshotter];

impl Job {
    /// Returns the jobs of all six sidecars.
    pub fn all() -> impl Iterator<Item = Self> {
        CONTROLLERS.into_iter().chain([Self::Registrar, Self::LivenessProbe])
    }

    /// Returns the name of the upstream image and of its binary.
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

    /// Returns the short name, such as `provisioner`.
    pub fn name(self) -> &'static str {
        self.binary().trim_start_matches("csi-")
    }

    /// Whether the job is one of the [`CONTROLLERS`].
    pub fn is_controller(self) -> bool {
        CONTROLLERS.contains(&self)
    }

    /// Returns the oldest and the newest version whose source we follow. To add a version, compare it
    /// with `flags.txt` and with the permissions in `needs`.
    pub fn known_versions(self) -> (Version, Version) {
        match self {
            Self::Provisioner => ((2, 0, 0), (6, 4, 1)),
            Self::Attacher => ((3, 0, 0), (4, 13, 1)),
            Self::Resizer => ((1, 0, 0), (2, 3, 1)),
            Self::Snapshotter => ((4, 0, 0), (8, 7, 1)),
            Self::Registrar => ((1, 1, 0), (2, 17, 0)),
            Self::LivenessProbe => ((1, 1, 0), (2, 19, 0)),
        }
    }
}
