//! The settings of the controllers. Each field is the one declaration of its flag, for drivers in
//! Rust, for `csi-identity agent`, and for the programs with the names of the sidecars.

use std::num::{NonZeroU32, NonZeroUsize};
use std::time::Duration;

use clap::{Args, Command, FromArgMatches};
use csi_identity::parse_duration;
use serde::Serialize;

use crate::identity::IdentityOptions;

// The heading of a flag in the help also says what has to run for the flag to have an effect.
pub(crate) const ALL: &str = "Controllers";
pub(crate) const ELECTION: &str = "Leader election";
pub(crate) const PROVISIONER: &str = "Provisioner";
pub(crate) const CAPACITY: &str = "Storage capacity";
pub(crate) const PLACEMENT: &str = "Provisioner on a node";
pub(crate) const ATTACHER: &str = "Attacher";
pub(crate) const RESIZER: &str = "Resizer";
pub(crate) const SNAPSHOTTER: &str = "Snapshotter";

/// Limits, intervals and feature gates, as part of [`Args`](crate::Args). The names are those of
/// the flags of the Kubernetes sidecars.
///
/// For [`start_with`](crate::start_with), flatten it into your arguments, or change the default:
///
/// ```
/// let mut settings = csi_controllers::Settings::default();
/// settings.worker_threads = std::num::NonZeroUsize::new(1);
/// ```
#[derive(Clone, Debug, Args, Serialize)]
#[command(about = None, long_about = None)]
#[group(id = "controller-settings")]
#[non_exhaustive]
pub struct Settings {
    /// Limit the calls of one kind that run at once [default: 100 for the provisioner, else 10]
    #[arg(long, visible_alias = "workers", value_name = "COUNT", help_heading = ALL)]
    pub worker_threads: Option<NonZeroUsize>,
    /// Wait this long after a failure, and twice as long after each further one
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = interval, help_heading = ALL)]
    pub retry_interval_start: Duration,
    /// Wait at most this long after a failure
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = interval, help_heading = ALL)]
    pub retry_interval_max: Duration,
    /// Read all objects again and retry what has failed this often; 0 means 10m, and a node reads each hour
    #[arg(long, visible_alias = "resync", value_name = "TIME", default_value = "0", value_parser = time, help_heading = ALL)]
    pub resync_period: Duration,
    /// Limit the requests to the API server per second [default: no limit]
    #[arg(long, value_name = "RATE", help_heading = ALL)]
    pub kube_api_qps: Option<f64>,
    /// Allow this many requests before --kube-api-qps slows them down
    #[arg(long, value_name = "COUNT", default_value = "10", help_heading = ALL)]
    pub kube_api_burst: NonZeroU32,
    /// Turn features on or off, such as Topology=false
    #[arg(long, value_name = "NAME=BOOL", value_delimiter = ',', help_heading = ALL)]
    pub feature_gates: Vec<String>,
    /// Pause all work except detaching while Probe says that the driver is not ready
    #[arg(long, help_heading = ALL)]
    pub gate_on_readiness: bool,
    /// Call Probe at least this often where readiness counts
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = interval, help_heading = ALL)]
    pub probe_interval: Duration,
    /// Manage the volumes of this node as the sidecars do: with their RBAC rules, and no --state-dir
    #[arg(long, help_heading = ALL)]
    pub node_deployment: bool,

    /// Let other replicas take a Lease that was not renewed for this long
    #[arg(long, value_name = "TIME", default_value = "15s", value_parser = interval, help_heading = ELECTION)]
    pub leader_election_lease_duration: Duration,
    /// Stop working if the Lease could not be renewed for this long
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = interval, help_heading = ELECTION)]
    pub leader_election_renew_deadline: Duration,
    /// Try to take or renew a Lease this often [default: 1s to take it, 3s to renew it]
    #[arg(long, value_name = "TIME", value_parser = interval, help_heading = ELECTION)]
    pub leader_election_retry_period: Option<Duration>,
    /// Put these labels on the Leases that this replica holds
    #[arg(long, value_name = "KEY:VALUE", value_delimiter = ',', value_parser = label, help_heading = ELECTION)]
    pub leader_election_labels: Vec<(String, String)>,

    /// Limit the time of the provisioner's calls [default: --timeout]
    #[arg(long, value_name = "TIME", value_parser = interval, help_heading = PROVISIONER)]
    pub provision_timeout: Option<Duration>,
    /// Work on this many PVCs at once [default: --worker-threads]
    #[arg(long, value_name = "COUNT", help_heading = PROVISIONER)]
    pub provision_workers: Option<NonZeroUsize>,
    /// Begin the names of volumes with this [default: pvc]
    #[arg(long, value_name = "TEXT", help_heading = PROVISIONER)]
    pub volume_name_prefix: Option<String>,
    /// Add this many digits of the claim's UID [default: -1 for all, with dashes]
    #[arg(long, value_name = "COUNT", allow_negative_numbers = true, help_heading = PROVISIONER)]
    pub volume_name_uuid_length: Option<i64>,
    /// Send the topology of the cluster for claims without a node [default: true]
    #[arg(long, value_name = "BOOL", help_heading = PROVISIONER)]
    pub immediate_topology: Option<bool>,
    /// Restore a snapshot in another volume mode only if its content allows that
    #[arg(long, value_name = "BOOL", default_value = "true", action = clap::ArgAction::Set, help_heading = PROVISIONER)]
    pub prevent_volume_mode_conversion: bool,
    /// Remove the finalizers of this many cloned claims at once
    #[arg(long, value_name = "COUNT", default_value = "1", help_heading = PROVISIONER)]
    pub cloning_protection_threads: NonZeroUsize,
    /// Look this often for finalizers that restores have left; 0 for never [default: 5m, on a node 1h]
    #[arg(long, value_name = "TIME", value_parser = time, help_heading = PROVISIONER)]
    pub snapshot_orphan_sweep_interval: Option<Duration>,

    /// Choose a node for claims with Immediate binding
    #[arg(long, value_name = "BOOL", default_value = "true", action = clap::ArgAction::Set, help_heading = PLACEMENT)]
    pub node_deployment_immediate_binding: bool,
    /// Wait a random time up to this before taking such a claim [default: 200ms for each node]
    #[arg(long, value_name = "TIME", value_parser = time, help_heading = PLACEMENT)]
    pub node_deployment_base_delay: Option<Duration>,
    /// Limit that time, however many nodes there are
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = time, help_heading = PLACEMENT)]
    pub node_deployment_max_delay: Duration,

    /// Ask the driver this often for all capacities
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = interval, help_heading = CAPACITY)]
    pub capacity_poll_interval: Duration,
    /// Ask for this many capacities at once
    #[arg(long, value_name = "COUNT", default_value = "1", help_heading = CAPACITY)]
    pub capacity_threads: NonZeroUsize,
    /// Publish the capacity of StorageClasses with Immediate binding too
    #[arg(long, help_heading = CAPACITY)]
    pub capacity_for_immediate_binding: bool,
    /// Set the owner of the objects: 0 for the pod, 1 for the pod's owner, and so on; -1 for none [default: 0 with --pod-uid, 1 as csi-provisioner]
    #[arg(long, value_name = "LEVEL", allow_negative_numbers = true, help_heading = CAPACITY)]
    pub capacity_ownerref_level: Option<i32>,
    /// Create the objects in this namespace [default: the pod's, $NAMESPACE as csi-provisioner]
    #[arg(long, value_name = "NAME", help_heading = CAPACITY)]
    pub capacity_namespace: Option<String>,
    /// Give requests about capacities a separate limit per second [default: share --kube-api-qps]
    #[arg(long, value_name = "RATE", help_heading = CAPACITY)]
    pub kube_api_capacity_qps: Option<f64>,
    /// Allow this many requests before --kube-api-capacity-qps slows them down
    #[arg(long, value_name = "COUNT", default_value = "5", help_heading = CAPACITY)]
    pub kube_api_capacity_burst: NonZeroU32,

    /// Limit the time of the attacher's calls [default: --timeout, or 15s]
    #[arg(long, value_name = "TIME", value_parser = interval, help_heading = ATTACHER)]
    pub attach_timeout: Option<Duration>,
    /// Work on this many VolumeAttachments at once [default: --worker-threads]
    #[arg(long, value_name = "COUNT", help_heading = ATTACHER)]
    pub attach_workers: Option<NonZeroUsize>,
    /// Ask for this many volumes in one ListVolumes; 0 for all
    #[arg(long, value_name = "COUNT", default_value = "0", value_parser = clap::value_parser!(i32).range(0..), help_heading = ATTACHER)]
    pub max_entries: i32,

    /// Work on this many PVCs at once [default: --worker-threads]
    #[arg(long, value_name = "COUNT", help_heading = RESIZER)]
    pub resize_workers: Option<NonZeroUsize>,
    /// Limit the time of ControllerExpandVolume [default: --timeout]
    #[arg(long, value_name = "TIME", value_parser = interval, help_heading = RESIZER)]
    pub resize_timeout: Option<Duration>,
    /// Limit the time of ControllerModifyVolume [default: --timeout]
    #[arg(long, value_name = "TIME", value_parser = interval, help_heading = RESIZER)]
    pub modify_timeout: Option<Duration>,
    /// After the driver has refused to expand a volume in use, wait until no pod uses it
    #[arg(long, value_name = "BOOL", default_value = "true", action = clap::ArgAction::Set, help_heading = RESIZER)]
    pub handle_volume_inuse_error: bool,

    /// Limit the time of the snapshotter's calls [default: --timeout, or 1m]
    #[arg(long, value_name = "TIME", value_parser = interval, help_heading = SNAPSHOTTER)]
    pub snapshot_timeout: Option<Duration>,
    /// Work on this many snapshots at once [default: --worker-threads]
    #[arg(long, value_name = "COUNT", help_heading = SNAPSHOTTER)]
    pub snapshot_workers: Option<NonZeroUsize>,
    /// Begin the names of snapshots with this [default: snapshot]
    #[arg(long, value_name = "TEXT", help_heading = SNAPSHOTTER)]
    pub snapshot_name_prefix: Option<String>,
    /// Add this many digits of the VolumeSnapshot's UID [default: -1 for all, with dashes]
    #[arg(long, value_name = "COUNT", allow_negative_numbers = true, help_heading = SNAPSHOTTER)]
    pub snapshot_name_uuid_length: Option<i64>,
    /// Begin the names of group snapshots with this
    #[arg(long, value_name = "TEXT", default_value = "groupsnapshot", help_heading = SNAPSHOTTER)]
    pub groupsnapshot_name_prefix: String,
    /// Add this many digits of the VolumeGroupSnapshot's UID; -1 for all, with dashes
    #[arg(long, value_name = "COUNT", default_value = "-1", allow_negative_numbers = true, help_heading = SNAPSHOTTER)]
    pub groupsnapshot_name_uuid_length: i64,
    /// Manage group snapshots, like the feature gate CSIVolumeGroupSnapshot
    #[arg(long, value_name = "BOOL", default_value = "true", action = clap::ArgAction::Set, help_heading = SNAPSHOTTER)]
    pub enable_volume_group_snapshots: bool,

    /// What the cluster learns about the driver on this node, with or without controllers.
    #[command(flatten)]
    #[serde(skip)]
    pub identity: IdentityOptions,

    /// The time limit of calls, which [`Args`](crate::Args) sets from `--timeout`. Without it, the
    /// plugin's timeout counts if it is not the default; and else 10 s, or 15 s for the attacher and
    /// 1 min for the snapshotter.
    #[arg(skip)]
    pub timeout: Option<Duration>,
    /// [`ClusterOptions::extra_create_metadata`](crate::ClusterOptions), for controllers on a node.
    #[arg(skip)]
    pub extra_create_metadata: bool,
    /// [`ClusterOptions::default_fstype`](crate::ClusterOptions), for controllers on a node.
    #[arg(skip)]
    pub default_fstype: String,
    /// Whether the driver's code has said if volumes are local, so that no flag can.
    #[arg(skip)]
    pub(crate) is_mode_fixed: bool,
}

impl Default for Settings {
    fn default() -> Self {
        let matches = Self::augment_args(Command::new("")).get_matches_from([""]);
        Self::from_arg_matches(&matches).expect("no flag is required")
    }
}

impl Settings {
    /// The name and heading of each flag that does not have its default value.
    pub(crate) fn changed(&self) -> Vec<(String, String)> {
        let [values, defaults] =
            [self, &Self::default()].map(|it| serde_json::to_value(it).unwrap_or_default());
        let command = Self::augment_args(Command::new(""));
        let changed = command.get_arguments().filter(|flag| {
            let field = flag.get_id().as_str();
            values[field] != defaults[field]
        });
        changed
            .filter_map(|it| Some((it.get_long()?.into(), it.get_help_heading()?.into())))
            .collect()
    }
}

fn time(text: &str) -> Result<Duration, String> {
    // Longer times would overflow the clock.
    const TEN_YEARS: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
    Ok(parse_duration(text).map_err(|error| error.to_string())?.min(TEN_YEARS))
}

fn interval(text: &str) -> Result<Duration, String> {
    Some(time(text)?).filter(|it| !it.is_zero()).ok_or_else(|| "expected more than 0".to_owned())
}

fn label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once(':').ok_or("expected KEY:VALUE")?;
    csi_identity::check_label_syntax(key, value).map_err(|error| error.to_string())?;
    Ok((key.to_owned(), value.to_owned()))
}
