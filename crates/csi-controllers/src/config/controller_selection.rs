//! Defines the options that select which controllers run, and whether they manage one node or the
//! whole cluster.

use std::path::PathBuf;
use std::time::Duration;

use kube::Config;

use crate::Settings;
use crate::config::tuning_flags::{
    DEFAULT_SNAPSHOT_NAME_PREFIX, DEFAULT_VOLUME_NAME_PREFIX, FlagGroup,
};

/// The options that select the controllers and the API server. This is the `controllers` field of
/// [`Args`](crate::Args).
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The controllers to run in this process. By default, no controller runs.
    pub controllers: Vec<Controller>,
    /// The directory where the provisioner records the volumes that it is creating, so that a
    /// restart during CreateVolume leaks no volume.
    pub state_dir: Option<PathBuf>,
    /// The name of the Node object, if it differs from the node ID.
    pub node_name: Option<String>,
    /// The name of the driver's pod, which owns the CSIStorageCapacity objects.
    pub pod_name: Option<String>,
    /// The UID of the driver's pod.
    pub pod_uid: Option<String>,
    /// The address and credentials of the API server. By default, the controllers use the pod's
    /// service account.
    pub api_server: Option<Config>,
    /// The options for managing the volumes of the whole cluster. If this is `None`, the
    /// controllers manage only the volumes of their own node.
    pub cluster: Option<ClusterOptions>,
}

/// Options for controllers that manage all volumes of a driver, and not only the volumes of one
/// node.
///
/// The deprecated fields still work. If the field of [`Settings`] that replaces a deprecated field
/// is set too, the field of [`Settings`] takes precedence.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    /// Whether the replicas elect one leader that runs the controllers.
    pub leader_election: bool,
    /// The namespace of the Leases. The default is the pod's namespace.
    pub leader_election_namespace: Option<String>,
    /// Whether a volume is created only in the topology of the node that the scheduler has
    /// selected.
    pub strict_topology: bool,
    /// Whether the provisioner ignores the driver's topology.
    #[deprecated(note = "add `Topology=false` to `Settings::feature_gates`")]
    pub ignore_topology: bool,
    /// Whether CreateVolume gets the topology of all nodes as its requirement, if a PVC has
    /// Immediate binding and therefore no selected node.
    #[deprecated(note = "use `Settings::immediate_topology`")]
    pub immediate_topology: bool,
    /// The filesystem type of a volume whose StorageClass sets no type.
    #[deprecated(note = "use `Settings::default_fstype`")]
    pub default_fstype: String,
    /// Whether the provisioner publishes the free capacity of each topology segment.
    pub enable_capacity: bool,
    /// The owner of the CSIStorageCapacity objects: 0 for the pod, 1 for the pod's owner, and so
    /// on.
    #[deprecated(note = "use `Settings::capacity_ownerref_level`")]
    pub capacity_owner: Option<u32>,
    /// Whether a PV is read-only if the only access mode of its PVC is ReadOnlyMany.
    pub controller_publish_readonly: bool,
    /// Whether the driver gets the Kubernetes names of PVCs, PVs and snapshots as extra parameters
    /// when it creates a volume or snapshot.
    #[deprecated(note = "use `Settings::extra_create_metadata`")]
    pub extra_create_metadata: bool,
    /// Whether ControllerModifyVolume gets the names of the PVC and the PV.
    pub extra_modify_metadata: bool,
    /// How often the attacher compares the VolumeAttachments with the driver's list of volumes.
    pub reconcile_sync: Duration,
    /// The prefix of the volume names that CreateVolume gets, such as `pvc`.
    #[deprecated(note = "use `Settings::volume_name_prefix`")]
    pub volume_name_prefix: String,
    /// How many characters of the PVC's UID are used in a volume name, without dashes. `None` means
    /// the whole UID, with its dashes.
    #[deprecated(note = "use `Settings::volume_name_uuid_length`")]
    pub volume_name_digits: Option<usize>,
    /// The prefix of the snapshot names that CreateSnapshot gets, such as `snapshot`.
    #[deprecated(note = "use `Settings::snapshot_name_prefix`")]
    pub snapshot_name_prefix: String,
    /// How many characters of the VolumeSnapshot's UID are used in a snapshot name, without dashes.
    /// `None` means the whole UID, with its dashes.
    #[deprecated(note = "use `Settings::snapshot_name_uuid_length`")]
    pub snapshot_name_digits: Option<usize>,
}

#[expect(deprecated, reason = "this is where the old fields reach their successors")]
impl ClusterOptions {
    /// Copies each deprecated field of these [`ClusterOptions`] to its replacement in `settings`,
    /// unless the replacement is already set.
    pub(crate) fn copy_deprecated_fields_to(&self, settings: &mut Settings) {
        let default = Self::default();
        if settings.default_fstype.is_empty() {
            settings.default_fstype.clone_from(&self.default_fstype);
        }
        settings.extra_create_metadata |= self.extra_create_metadata;
        if self.ignore_topology {
            settings.feature_gates.push("Topology=false".to_owned());
        }
        if !self.immediate_topology {
            settings.immediate_topology.get_or_insert(false);
        }
        if let Some(level) = self.capacity_owner {
            settings.capacity_ownerref_level.get_or_insert(level.try_into().unwrap_or(i32::MAX));
        }
        if self.volume_name_prefix != default.volume_name_prefix {
            settings.volume_name_prefix.get_or_insert_with(|| self.volume_name_prefix.clone());
        }
        if let Some(digits) = self.volume_name_digits {
            settings.volume_name_uuid_length.get_or_insert(digits.try_into().unwrap_or(i64::MAX));
        }
        if self.snapshot_name_prefix != default.snapshot_name_prefix {
            settings.snapshot_name_prefix.get_or_insert_with(|| self.snapshot_name_prefix.clone());
        }
        if let Some(digits) = self.snapshot_name_digits {
            settings.snapshot_name_uuid_length.get_or_insert(digits.try_into().unwrap_or(i64::MAX));
        }
    }
}

#[expect(deprecated, reason = "each field needs a value")]
impl Default for ClusterOptions {
    fn default() -> Self {
        Self {
            leader_election: false,
            leader_election_namespace: None,
            strict_topology: false,
            ignore_topology: false,
            immediate_topology: true,
            default_fstype: String::new(),
            enable_capacity: false,
            capacity_owner: None,
            controller_publish_readonly: false,
            extra_create_metadata: false,
            extra_modify_metadata: false,
            reconcile_sync: Duration::from_secs(60),
            volume_name_prefix: DEFAULT_VOLUME_NAME_PREFIX.to_owned(),
            volume_name_digits: None,
            snapshot_name_prefix: DEFAULT_SNAPSHOT_NAME_PREFIX.to_owned(),
            snapshot_name_digits: None,
        }
    }
}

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
    /// Whether a binary that runs only this controller accepts the given flag. The result is also
    /// `true` for a flag that belongs to no particular controller.
    #[doc(hidden)]
    pub fn has_flag(self, flag: &clap::Arg) -> bool {
        use Controller::*;
        let controllers: &[_] = match flag.get_id().as_str() {
            "strict_topology" | "enable_capacity" | "controller_publish_readonly" => &[Provisioner],
            "reconcile_sync" => &[Attacher],
            "extra_modify_metadata" => &[Resizer],
            "default_fstype" => &[Provisioner, Attacher],
            "extra_create_metadata" => &[Provisioner, Snapshotter],
            id => {
                let flag_controller =
                    FlagGroup::from_field_name(id).and_then(FlagGroup::controller);
                return flag_controller.is_none_or(|controller| controller == self);
            }
        };
        controllers.contains(&self)
    }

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

impl FlagGroup {
    /// Returns the controller that the flags of this group configure, or `None` if they apply to
    /// all controllers.
    pub(crate) fn controller(self) -> Option<Controller> {
        match self {
            Self::General | Self::NodeDeployment | Self::Election => None,
            Self::Provisioner | Self::ClusterTopology | Self::Placement | Self::Capacity => {
                Some(Controller::Provisioner)
            }
            Self::Attacher => Some(Controller::Attacher),
            Self::Resizer => Some(Controller::Resizer),
            Self::Snapshotter => Some(Controller::Snapshotter),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use super::*;

    #[derive(Parser)]
    struct TestArgs {
        #[command(flatten)]
        _plugin: csi_identity::Options,
        #[command(flatten)]
        _controllers: Options,
    }

    #[test]
    fn clap_accepts_the_controller_flags_and_the_csi_plugin_flags_together_in_one_command() {
        TestArgs::command().debug_assert();
    }
}
