//! Names the four controllers and their Leases.

/// A controller, which does the work of one upstream sidecar. The names come from KEP-4958.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Controller {
    /// Attach volumes to nodes and detach them
    Attacher,
    /// Create and delete volumes, and publish the free capacity
    Provisioner,
    /// Expand and modify volumes
    Resizer,
    /// Create and delete snapshots
    Snapshotter,
}

impl Controller {
    /// Returns the name of this controller as it is written in `--controllers`.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Attacher => "attacher",
            Self::Provisioner => "provisioner",
            Self::Resizer => "resizer",
            Self::Snapshotter => "snapshotter",
        }
    }

    /// Returns the name of this controller's Lease, which is the same as in the matching upstream
    /// sidecar.
    pub(crate) fn lease_name(self, driver: &str) -> String {
        match self {
            Self::Attacher => format!("external-attacher-leader-{driver}"),
            Self::Provisioner => driver.to_owned(),
            Self::Resizer => format!("external-resizer-{driver}"),
            Self::Snapshotter => format!("external-snapshotter-leader-{driver}"),
        }
    }
}
