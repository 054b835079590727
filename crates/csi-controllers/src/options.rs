//! What can be set on the command line.

use std::path::PathBuf;
use std::time::Duration;

use csi_identity::parse_duration;
use kube::Config;

use crate::settings::{ATTACHER, CAPACITY, PLACEMENT, PROVISIONER, RESIZER, SNAPSHOTTER};

/// Which controllers run, and where the API server is. None run by default. Part of
/// [`Args`](crate::Args).
#[derive(Clone, Debug, Default, clap::Args)]
// Without this, the text above would become the description of the driver's program.
#[command(about = None, long_about = None)]
// The plugin's options have the default name.
#[group(id = "controller-options")]
pub struct Options {
    /// Controllers to run in this process [default: none]
    #[arg(long, value_name = "NAME", value_enum, value_delimiter = ',')]
    pub controllers: Vec<Controller>,
    /// Directory of the provisioner, so that a restart leaves no volume behind
    #[arg(long, value_name = "DIR")]
    pub state_dir: Option<PathBuf>,
    /// Name of the Node object, if it is not the node ID
    #[arg(long, env = "NODE_NAME", value_name = "NAME")]
    pub node_name: Option<String>,
    /// Name of the driver's pod, with which its CSIStorageCapacities go
    #[arg(long, env = "POD_NAME", value_name = "NAME")]
    pub pod_name: Option<String>,
    /// UID of the driver's pod
    #[arg(long, env = "POD_UID", value_name = "UID")]
    pub pod_uid: Option<String>,
    /// The API server, if it is another than that of the pod.
    #[arg(skip)]
    pub api_server: Option<Config>,
    /// To work for the whole cluster instead of one node.
    #[arg(skip)]
    pub cluster: Option<ClusterOptions>,
}

/// How controllers work that take care of all volumes of a driver, and not only of those on a node.
#[derive(Clone, Debug, clap::Args)]
#[command(about = None, long_about = None)]
#[group(id = "cluster-options")]
pub struct ClusterOptions {
    /// Take care of the volumes of all nodes, in one replica at a time
    // What a replica had begun, another one may have finished long ago.
    #[arg(long, conflicts_with = "state_dir")]
    pub leader_election: bool,
    /// Namespace of the Leases [default: the pod's]
    #[arg(long, value_name = "NAME", requires = "leader_election")]
    pub leader_election_namespace: Option<String>,
    /// Create volumes only where the chosen node is
    #[arg(long, requires = "leader_election")]
    pub strict_topology: bool,
    /// Whether volumes can be used everywhere, whatever the driver says.
    #[arg(skip)]
    pub ignore_topology: bool,
    /// For claims without a node, tell the driver where the nodes are.
    #[arg(skip = true)]
    pub immediate_topology: bool,
    /// File system of volumes whose StorageClass has none
    #[arg(
        long,
        value_name = "TYPE",
        default_value = "",
        hide_default_value = true,
        requires = "leader_election"
    )]
    pub default_fstype: String,
    /// Publish the free capacity of each topology segment
    #[arg(long, requires = "leader_election")]
    pub enable_capacity: bool,
    /// What CSIStorageCapacities go with: 0 for this replica's pod, 1 for what controls the pod, and so on.
    #[arg(skip)]
    pub capacity_owner: Option<u32>,
    /// Let the node mount a volume read-only if its claim asks for nothing but ReadOnlyMany
    #[arg(long, requires = "leader_election")]
    pub controller_publish_readonly: bool,
    /// Tell the driver the names of claims, volumes and snapshots
    #[arg(long, requires = "leader_election")]
    pub extra_create_metadata: bool,
    /// Tell the driver the names of claims and volumes whose attributes change
    #[arg(long, requires = "leader_election")]
    pub extra_modify_metadata: bool,
    /// How often to compare the attached volumes with what the driver says
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = parse_duration, requires = "leader_election")]
    pub reconcile_sync: Duration,
    /// What names of volumes begin with.
    #[arg(skip = "pvc")]
    pub volume_name_prefix: String,
    /// How many digits of the claim's UID the name of a volume has. None for all, with dashes.
    #[arg(skip)]
    pub volume_name_digits: Option<usize>,
    /// What names of snapshots begin with.
    #[arg(skip = "snapshot")]
    pub snapshot_name_prefix: String,
    /// How many digits of the VolumeSnapshot's UID the name of a snapshot has. None for all, with dashes.
    #[arg(skip)]
    pub snapshot_name_digits: Option<usize>,
}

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
            volume_name_prefix: "pvc".to_owned(),
            volume_name_digits: None,
            snapshot_name_prefix: "snapshot".to_owned(),
            snapshot_name_digits: None,
        }
    }
}

/// A job around a driver, named as in Kubernetes' own plan for one program (KEP-4958).
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Controller {
    /// Attach volumes to nodes and detach them
    Attacher,
    /// Create and delete volumes, and tell the scheduler about free space
    Provisioner,
    /// Expand volumes
    Resizer,
    /// Create and delete snapshots
    Snapshotter,
}

impl Controller {
    /// Whether a flag of [`ClusterOptions`] or [`Settings`](crate::Settings) is for this controller,
    /// for a program that runs only one. True for all other flags.
    pub fn has_flag(self, flag: &clap::Arg) -> bool {
        use Controller::*;
        let controllers: &[_] = match flag.get_help_heading().unwrap_or(flag.get_id().as_str()) {
            PROVISIONER | PLACEMENT | CAPACITY => &[Provisioner],
            "strict_topology" | "enable_capacity" | "controller_publish_readonly" => &[Provisioner],
            ATTACHER | "reconcile_sync" => &[Attacher],
            RESIZER | "extra_modify_metadata" => &[Resizer],
            SNAPSHOTTER => &[Snapshotter],
            "default_fstype" => &[Provisioner, Attacher],
            "extra_create_metadata" => &[Provisioner, Snapshotter],
            _ => return true,
        };
        controllers.contains(&self)
    }

    /// As in `--controllers`.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Attacher => "attacher",
            Self::Provisioner => "provisioner",
            Self::Resizer => "resizer",
            Self::Snapshotter => "snapshotter",
        }
    }

    /// Name of the Lease, as the sidecar of Kubernetes with this job has it.
    pub(crate) fn lease(self, driver: &str) -> String {
        match self {
            Self::Attacher => format!("external-attacher-leader-{driver}"),
            Self::Provisioner => driver.to_owned(),
            Self::Resizer => format!("external-resizer-{driver}"),
            Self::Snapshotter => format!("external-snapshotter-leader-{driver}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use super::*;

    #[derive(Parser)]
    struct Args {
        #[command(flatten)]
        _plugin: csi_identity::Options,
        #[command(flatten)]
        _controllers: Options,
    }

    #[test]
    fn a_program_can_have_them_beside_the_plugins_options() {
        Args::command().debug_assert();
    }
}
