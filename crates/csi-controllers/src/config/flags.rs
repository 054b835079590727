//! Declares each flag of the controllers once, with its help and its default.
//!
//! | type | its flags say |
//! |---|---|
//! | [`Options`] | which controllers run, and in which pod |
//! | [`ClusterFlags`], which fill [`ClusterOptions`] | how one process manages the volumes of the whole cluster |
//! | [`Settings`] | everything else: limits, intervals, names and feature gates |
//!
//! The declarations serve drivers in Rust, `csi-identity agent`, and the replacements of the
//! upstream sidecars. To find a flag's effect, search for its field: the controllers read it as
//! `config.settings.FIELD` or `config.cluster.FIELD`, unless `resolved.rs` computes a value from it,
//! as it does for the fields of [`Options`].

use std::num::{NonZeroU32, NonZeroUsize};
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Command, FromArgMatches};
use csi_identity::parse_duration;
use serde::Serialize;

use crate::Controller;
use crate::node_status::IdentityOptions;

/// The options that select the controllers and the API server. This is the `controllers` field of
/// [`Args`](crate::Args).
#[derive(Clone, Debug, Default, Args)]
#[command(about = None, long_about = None)]
#[group(id = "controller-options")]
pub struct Options {
    /// Run these controllers in this process [default: none]
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub controllers: Vec<Controller>,
    /// Record unfinished CreateVolume calls in this directory, so that a restart leaks no volume
    #[arg(long, value_name = "DIR")]
    pub state_dir: Option<PathBuf>,
    /// Set the name of the Node object [default: the node ID]
    #[arg(long, value_name = "NAME", env = "NODE_NAME")]
    pub node_name: Option<String>,
    /// Set the name of the driver's pod, which owns the CSIStorageCapacity objects
    #[arg(long, value_name = "NAME", env = "POD_NAME")]
    pub pod_name: Option<String>,
    /// Set the UID of the driver's pod
    #[arg(long, value_name = "UID", env = "POD_UID")]
    pub pod_uid: Option<String>,
    /// The address and credentials of the API server. By default, the controllers use the pod's
    /// service account.
    #[arg(skip)]
    pub api_server: Option<kube::Config>,
    /// The options for managing the volumes of the whole cluster. If this is `None`, the
    /// controllers manage only the volumes of their own node.
    #[arg(skip)]
    pub cluster: Option<ClusterOptions>,
}

/// Generates [`ClusterOptions`], [`ClusterFlags`] and the [`FlagGroup`] of each flag from the table
/// of flags.
macro_rules! cluster_options {
    ($($group:ident { $(#[doc = $help:literal] #[$arg:meta] $field:ident: $type:ty,)* })*) => {
        /// Options for controllers that manage all volumes of a driver, and not only the volumes of
        /// one node. The fields are named after their flags in [`Args<Shared>`](crate::Args).
        #[derive(Clone, Debug)]
        pub struct ClusterOptions {
            $($(#[doc = $help] pub $field: $type,)*)*
        }

        /// The command-line flags of [`ClusterOptions`]. clap accepts any combination of them, so
        /// the caller has to decide whether its process manages the whole cluster.
        #[derive(Clone, Debug, Args)]
        #[command(about = None, long_about = None)]
        #[group(skip)]
        pub struct ClusterFlags {
            $($(#[doc = $help] #[$arg] $field: $type,)*)*
        }

        /// The name of each field of [`ClusterOptions`], with its flag's group.
        const CLUSTER_FLAG_GROUPS: &[(&str, FlagGroup)] = &[$($((stringify!($field), FlagGroup::$group),)*)*];

        impl ClusterFlags {
            /// Returns the name of the first flag that differs from its default value.
            pub fn first_changed_flag(&self) -> Option<String> {
                let default = ClusterOptions::default();
                let differences = [$($(self.$field != default.$field,)*)*];
                changed_flags(CLUSTER_FLAG_GROUPS, &differences).next().map(|(flag, _)| flag)
            }
        }

        impl From<ClusterFlags> for ClusterOptions {
            fn from(flags: ClusterFlags) -> Self {
                Self { $($($field: flags.$field,)*)* }
            }
        }
    };
}

cluster_options! {
    Election {
        /// Elect one replica, which runs the controllers for the whole cluster
        #[arg(long, help_heading = FlagGroup::Election.help_heading())]
        leader_election: bool,
        /// Keep the Leases in this namespace [default: the pod's namespace]
        #[arg(long, value_name = "NAME", help_heading = FlagGroup::Election.help_heading())]
        leader_election_namespace: Option<String>,
    }
    Provisioner {
        /// Create a volume only in the topology of the selected node
        #[arg(long)]
        strict_topology: bool,
        /// Publish the free capacity of each topology segment
        #[arg(long)]
        enable_capacity: bool,
        /// Mark a PV as read-only if the only access mode of its PVC is ReadOnlyMany
        #[arg(long)]
        controller_publish_readonly: bool,
    }
    Resizer {
        /// Pass the names of the PVC and the PV to ControllerModifyVolume
        #[arg(long)]
        extra_modify_metadata: bool,
    }
    Attacher {
        /// Compare the VolumeAttachments with the driver's list of volumes this often
        #[arg(long, value_name = "TIME", default_value = "1m", value_parser = parse_duration)]
        reconcile_sync: Duration,
    }
}

/// Generates [`Settings`], [`VolumeScopeFlags`] and the [`FlagGroup`] of each flag from the table
/// of flags.
macro_rules! settings {
    ($($group:ident { $($(#[$attribute:meta])* $field:ident: $type:ty,)* })*) => {
        /// The limits, intervals and feature gates of the controllers. This is the `settings` field
        /// of [`Args`](crate::Args), and the fields are named after the flags of the upstream
        /// sidecars.
        ///
        /// To use the settings with [`start_with`](crate::start_with), flatten them into your
        /// arguments, or change the default:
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
            $($(
                $(#[$attribute])*
                #[arg(help_heading = FlagGroup::$group.help_heading())]
                pub $field: $type,
            )*)*

            /// The options that publish the driver's state on the CSINode, and that remove a
            /// startup taint. They work with or without controllers.
            #[command(flatten)]
            #[serde(skip)]
            pub identity: IdentityOptions,
            /// The timeout of all driver calls. [`Args`](crate::Args) sets this field if
            /// `--timeout` is given.
            ///
            /// If this is `None`, the controllers use the timeout in [`csi_identity::AgentOptions`]
            /// if that timeout differs from its default. Otherwise the attacher uses 15 s, the
            /// snapshotter 1 min, and the other controllers 10 s.
            #[arg(skip)]
            pub timeout: Option<Duration>,
            /// Whether the driver's code has chosen between local and shared volumes, so that no
            /// flag can change that choice.
            #[arg(skip)]
            pub(crate) is_mode_fixed: bool,
        }

        // The flags of `Settings` for a driver with local or with shared volumes. Flags that do not
        // apply are hidden, and cause a warning or an error that gives the reason. This is not a
        // doc comment, because clap would use a doc comment as the description of the binary.
        #[derive(Args)]
        #[group(skip)]
        #[allow(dead_code, reason = "the values are read into `Settings`")]
        pub(crate) struct VolumeScopeFlags<const IS_LOCAL: bool> {
            $($(
                $(#[$attribute])*
                #[arg(help_heading = FlagGroup::$group.help_heading(), hide = !FlagGroup::$group.applies_to_scope(IS_LOCAL))]
                $field: $type,
            )*)*
        }

        /// The name of each field of [`Settings`] that has a flag, with the flag's group.
        const FLAG_GROUPS: &[(&str, FlagGroup)] = &[$($((stringify!($field), FlagGroup::$group),)*)*];

        impl Settings {
            /// Returns the name and group of each flag that differs from its default value.
            pub(crate) fn changed_flags(&self) -> Vec<(String, FlagGroup)> {
                let default = Self::default();
                let differences = [$($(self.$field != default.$field,)*)*];
                changed_flags(FLAG_GROUPS, &differences).collect()
            }
        }
    };
}

settings! {
    ProvisionerAndAttacher {
        /// Use this filesystem if the StorageClass sets none
        #[arg(long, value_name = "TYPE", default_value = "", hide_default_value = true)]
        default_fstype: String,
    }
    ProvisionerAndSnapshotter {
        /// Pass the names of PVCs, PVs and snapshots to the driver
        #[arg(long)]
        extra_create_metadata: bool,
    }
    General {
        /// Limit how many objects each controller works on at once [default: 100 for the provisioner, otherwise 10]
        #[arg(long, visible_alias = "workers", value_name = "COUNT")]
        worker_threads: Option<NonZeroUsize>,
        /// Wait this long before the first retry; the delay doubles after each failure
        #[arg(long, value_name = "TIME", default_value = "1s", value_parser = parse_nonzero_duration)]
        retry_interval_start: Duration,
        /// Wait at most this long before a retry
        #[arg(long, value_name = "TIME", default_value = "5m", value_parser = parse_nonzero_duration)]
        retry_interval_max: Duration,
        /// Reread all Kubernetes objects and retry failed operations this often; 0 means 10m, except that controllers on each node reread only once an hour. With any value, rereads are at least 100ms per object apart, and at least 10s apart, or 10s per node for controllers on each node
        #[arg(long, visible_alias = "resync", value_name = "TIME", default_value = "0", value_parser = parse_bounded_duration)]
        resync_period: Duration,
        /// Limit the requests to the API server per second [default: no limit]
        #[arg(long, value_name = "RATE")]
        kube_api_qps: Option<f64>,
        /// Allow this many requests before --kube-api-qps slows them down
        #[arg(long, value_name = "COUNT", default_value = "10")]
        kube_api_burst: NonZeroU32,
        /// Turn features on or off, such as Topology=false
        #[arg(long, value_name = "NAME=BOOL", value_delimiter = ',')]
        feature_gates: Vec<String>,
        /// Pause all work except detaching while Probe reports that the driver is not ready
        #[arg(long)]
        gate_on_readiness: bool,
        /// Call Probe at this interval for --gate-on-readiness, --publish-identity and --startup-taint: more often while the driver starts, and up to six intervals apart while Probe returns errors other than NOT_READY
        #[arg(long, value_name = "TIME", default_value = "5s", value_parser = parse_nonzero_duration)]
        probe_interval: Duration,
    }
    NodeDeployment {
        /// Manage only this node's volumes, as the upstream flag does; this needs only upstream's RBAC permissions, and no --state-dir
        #[arg(long)]
        node_deployment: bool,
    }
    Election {
        /// Let other replicas take a Lease that was not renewed for this long
        #[arg(long, value_name = "TIME", default_value = "15s", value_parser = parse_nonzero_duration)]
        leader_election_lease_duration: Duration,
        /// Stop working if the Lease could not be renewed for this long
        #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_nonzero_duration)]
        leader_election_renew_deadline: Duration,
        /// Try to acquire or renew a Lease this often [default: 1s to acquire, 3s to renew]
        #[arg(long, value_name = "TIME", value_parser = parse_nonzero_duration)]
        leader_election_retry_period: Option<Duration>,
        /// Put these labels on the Leases that this replica holds
        #[arg(long, value_name = "KEY:VALUE", value_delimiter = ',', value_parser = parse_label)]
        leader_election_labels: Vec<(String, String)>,
    }
    Provisioner {
        /// Set the timeout of the provisioner's calls [default: --timeout]
        #[arg(long, value_name = "TIME", value_parser = parse_nonzero_duration)]
        provision_timeout: Option<Duration>,
        /// Work on this many PVCs at once [default: --worker-threads]
        #[arg(long, value_name = "COUNT")]
        provision_workers: Option<NonZeroUsize>,
        /// Start volume names with this prefix [default: pvc]
        #[arg(long, value_name = "TEXT")]
        volume_name_prefix: Option<String>,
        /// Put this many digits of the PVC's UID in a volume name [default: -1 for all, with dashes]
        #[arg(long, value_name = "COUNT", allow_negative_numbers = true)]
        volume_name_uuid_length: Option<i64>,
    }
    ClusterTopology {
        /// Pass the topology of the cluster to the driver if a PVC has no selected node [default: true]
        #[arg(long, value_name = "BOOL")]
        immediate_topology: Option<bool>,
    }
    Provisioner {
        /// Restore a snapshot in another volume mode only if its VolumeSnapshotContent allows that
        #[arg(long, value_name = "BOOL", default_value = "true", action = clap::ArgAction::Set)]
        prevent_volume_mode_conversion: bool,
        /// Delete the volume of a released PV with the policy Delete even if no provisioner has created that PV
        #[arg(long, value_name = "BOOL", default_value = "true", action = clap::ArgAction::Set)]
        delete_static_volumes: bool,
        /// Remove the cloning protection finalizer from this many PVCs at once
        #[arg(long, value_name = "COUNT", default_value = "1")]
        cloning_protection_threads: NonZeroUsize,
        /// Remove the finalizers that finished restores have left on VolumeSnapshots this often; 0 means never [default: 5m, or 1h with local volumes]
        #[arg(long, value_name = "TIME", value_parser = parse_bounded_duration)]
        snapshot_orphan_sweep_interval: Option<Duration>,
    }
    Placement {
        /// Select a node for PVCs with Immediate binding
        #[arg(long, value_name = "BOOL", default_value = "true", action = clap::ArgAction::Set)]
        node_deployment_immediate_binding: bool,
        /// Wait a random time up to this limit before this node selects itself for a PVC with Immediate binding [default: 200ms per node]
        #[arg(long, value_name = "TIME", value_parser = parse_bounded_duration)]
        node_deployment_base_delay: Option<Duration>,
        /// Wait at most this long before this node selects itself for a PVC with Immediate binding, however many nodes there are
        #[arg(long, value_name = "TIME", default_value = "1m", value_parser = parse_bounded_duration)]
        node_deployment_max_delay: Duration,
    }
    Capacity {
        /// Refresh all capacities with GetCapacity this often
        #[arg(long, value_name = "TIME", default_value = "1m", value_parser = parse_nonzero_duration)]
        capacity_poll_interval: Duration,
        /// Make this many GetCapacity calls at once
        #[arg(long, value_name = "COUNT", default_value = "1")]
        capacity_threads: NonZeroUsize,
        /// Publish the capacity of StorageClasses with Immediate binding too
        #[arg(long)]
        capacity_for_immediate_binding: bool,
        /// Set the owner of the CSIStorageCapacity objects: 0 for the pod, 1 for the pod's owner, and so on; -1 for none [default: 0 with --pod-uid, 1 as csi-provisioner]
        #[arg(long, value_name = "LEVEL", allow_negative_numbers = true)]
        capacity_ownerref_level: Option<i32>,
        /// Create the CSIStorageCapacity objects in this namespace [default: the pod's namespace, $NAMESPACE as csi-provisioner]
        #[arg(long, value_name = "NAME")]
        capacity_namespace: Option<String>,
        /// Limit the requests for CSIStorageCapacity objects per second separately [default: share --kube-api-qps]
        #[arg(long, value_name = "RATE")]
        kube_api_capacity_qps: Option<f64>,
        /// Allow this many requests before --kube-api-capacity-qps slows them down
        #[arg(long, value_name = "COUNT", default_value = "5")]
        kube_api_capacity_burst: NonZeroU32,
    }
    Attacher {
        /// Set the timeout of the attacher's calls [default: --timeout if set, else 15s]
        #[arg(long, value_name = "TIME", value_parser = parse_nonzero_duration)]
        attach_timeout: Option<Duration>,
        /// Work on this many VolumeAttachments at once [default: --worker-threads]
        #[arg(long, value_name = "COUNT")]
        attach_workers: Option<NonZeroUsize>,
        /// Request this many volumes in one ListVolumes call; 0 means all
        #[arg(long, value_name = "COUNT", default_value = "0", value_parser = clap::value_parser!(i32).range(0..))]
        max_entries: i32,
    }
    Resizer {
        /// Work on this many PVCs at once [default: --worker-threads]
        #[arg(long, value_name = "COUNT")]
        resize_workers: Option<NonZeroUsize>,
        /// Set the timeout of ControllerExpandVolume [default: --timeout]
        #[arg(long, value_name = "TIME", value_parser = parse_nonzero_duration)]
        resize_timeout: Option<Duration>,
        /// Set the timeout of ControllerModifyVolume [default: --timeout]
        #[arg(long, value_name = "TIME", value_parser = parse_nonzero_duration)]
        modify_timeout: Option<Duration>,
        /// If the driver refuses an expansion with FAILED_PRECONDITION, retry when no pod uses the volume, or after --retry-interval-max
        #[arg(long, value_name = "BOOL", default_value = "true", action = clap::ArgAction::Set)]
        handle_volume_inuse_error: bool,
    }
    Snapshotter {
        /// Set the timeout of the snapshotter's calls [default: --timeout if set, else 1m]
        #[arg(long, value_name = "TIME", value_parser = parse_nonzero_duration)]
        snapshot_timeout: Option<Duration>,
        /// Work on this many snapshots at once [default: --worker-threads]
        #[arg(long, value_name = "COUNT")]
        snapshot_workers: Option<NonZeroUsize>,
        /// Start snapshot names with this prefix [default: snapshot]
        #[arg(long, value_name = "TEXT")]
        snapshot_name_prefix: Option<String>,
        /// Put this many digits of the VolumeSnapshot's UID in a snapshot name [default: -1 for all, with dashes]
        #[arg(long, value_name = "COUNT", allow_negative_numbers = true)]
        snapshot_name_uuid_length: Option<i64>,
        /// Start group snapshot names with this prefix
        #[arg(long, value_name = "TEXT", default_value = "groupsnapshot")]
        groupsnapshot_name_prefix: String,
        /// Put this many digits of the VolumeGroupSnapshot's UID in a group snapshot name; -1 for all, with dashes
        #[arg(long, value_name = "COUNT", default_value = "-1", allow_negative_numbers = true)]
        groupsnapshot_name_uuid_length: i64,
        /// Manage group snapshots, like the feature gate CSIVolumeGroupSnapshot
        #[arg(long, value_name = "BOOL", default_value = "true", action = clap::ArgAction::Set)]
        enable_volume_group_snapshots: bool,
    }
}

/// The default of `--resync-period`. external-attacher and external-resizer use the same period.
pub(super) const DEFAULT_RESYNC_PERIOD: Duration = Duration::from_secs(10 * 60);
/// The default of `--resync-period` if each node manages its own volumes. The period is long,
/// because every node reads the objects.
pub(super) const DEFAULT_RESYNC_PERIOD_ON_NODE: Duration = Duration::from_secs(60 * 60);
pub(super) const DEFAULT_IMMEDIATE_TOPOLOGY: bool = true;
pub(super) const DEFAULT_VOLUME_NAME_PREFIX: &str = "pvc";
pub(super) const DEFAULT_SNAPSHOT_NAME_PREFIX: &str = "snapshot";

impl Controller {
    /// Whether a binary that runs only this controller accepts the given flag. The result is also
    /// `true` for a flag that belongs to no particular controller.
    #[doc(hidden)]
    pub fn has_flag(self, flag: &clap::Arg) -> bool {
        let mut groups = FLAG_GROUPS.iter().chain(CLUSTER_FLAG_GROUPS);
        let entry = groups.find(|(field, _)| flag.get_id() == field);
        entry.is_none_or(|(_, group)| group.controllers().contains(&self))
    }

    /// Returns the default timeout of this controller's driver calls, as in the upstream sidecar.
    pub(super) fn default_timeout(self) -> Duration {
        Duration::from_secs(match self {
            Self::Provisioner | Self::Resizer => 10,
            Self::Attacher => 15,
            Self::Snapshotter => 60,
        })
    }

    /// Returns the default of `--worker-threads` for this controller.
    pub(super) fn default_worker_count(self) -> usize {
        if self == Self::Provisioner { 100 } else { 10 }
    }
}

impl Default for ClusterOptions {
    fn default() -> Self {
        parse_defaults::<ClusterFlags>().into()
    }
}

impl Default for Settings {
    fn default() -> Self {
        parse_defaults()
    }
}

/// The part of the controllers that a flag configures. The group decides the heading in `--help`,
/// and what has to run for the flag to have an effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FlagGroup {
    General,
    NodeDeployment,
    Election,
    Provisioner,
    ProvisionerAndAttacher,
    ProvisionerAndSnapshotter,
    /// The group of flags that configure how the provisioner uses the topology of the cluster, if
    /// one process manages the volumes of all nodes.
    ClusterTopology,
    /// The group of flags that configure which node takes a PVC, if each node provisions its own
    /// local volumes.
    Placement,
    Capacity,
    Attacher,
    Resizer,
    Snapshotter,
}

impl FlagGroup {
    /// Returns the controllers that the flags of this group configure.
    pub(crate) fn controllers(self) -> &'static [Controller] {
        use Controller::{Attacher, Provisioner, Resizer, Snapshotter};
        match self {
            Self::General | Self::NodeDeployment | Self::Election => {
                &[Provisioner, Attacher, Resizer, Snapshotter]
            }
            Self::Provisioner | Self::ClusterTopology | Self::Placement | Self::Capacity => {
                &[Provisioner]
            }
            Self::ProvisionerAndAttacher => &[Provisioner, Attacher],
            Self::ProvisionerAndSnapshotter => &[Provisioner, Snapshotter],
            Self::Attacher => &[Attacher],
            Self::Resizer => &[Resizer],
            Self::Snapshotter => &[Snapshotter],
        }
    }

    /// Whether the flags of this group apply to local volumes (if `is_local` is true) or to shared
    /// volumes (if it is false).
    fn applies_to_scope(self, is_local: bool) -> bool {
        match self {
            Self::NodeDeployment | Self::Placement => is_local,
            Self::Election | Self::ClusterTopology | Self::Attacher => !is_local,
            _ => true,
        }
    }

    /// Returns the heading under which `--help` lists the flags of this group.
    pub(crate) fn help_heading(self) -> &'static str {
        match self {
            Self::General
            | Self::NodeDeployment
            | Self::ProvisionerAndAttacher
            | Self::ProvisionerAndSnapshotter => "Controllers",
            Self::Election => "Leader election",
            Self::Provisioner | Self::ClusterTopology => "Provisioner",
            Self::Placement => "Provisioner on a node",
            Self::Capacity => "Storage capacity",
            Self::Attacher => "Attacher",
            Self::Resizer => "Resizer",
            Self::Snapshotter => "Snapshotter",
        }
    }
}

/// Returns the values that an empty command line gives.
fn parse_defaults<T: Args>() -> T {
    let matches = T::augment_args(Command::new("")).get_matches_from([""]);
    <T as FromArgMatches>::from_arg_matches(&matches).expect("no flag is required")
}

/// Returns the flag name and the group of each of `fields` whose entry in `differences` is true.
fn changed_flags(
    fields: &[(&str, FlagGroup)],
    differences: &[bool],
) -> impl Iterator<Item = (String, FlagGroup)> {
    let changed = fields.iter().zip(differences).filter(|(_, differs)| **differs);
    changed.map(|((field, group), _)| (field.replace('_', "-"), *group))
}

/// Parses a duration such as `5m`, and limits it to ten years.
fn parse_bounded_duration(text: &str) -> Result<Duration, String> {
    // A longer duration could overflow the clock.
    const TEN_YEARS: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
    Ok(parse_duration(text).map_err(|error| error.to_string())?.min(TEN_YEARS))
}

fn parse_nonzero_duration(text: &str) -> Result<Duration, String> {
    let duration = parse_bounded_duration(text)?;
    if duration.is_zero() {
        return Err("expected more than 0".to_owned());
    }
    Ok(duration)
}

/// Parses and validates a Kubernetes label in the form `KEY:VALUE`.
fn parse_label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once(':').ok_or("expected KEY:VALUE")?;
    csi_identity::check_label_syntax(key, value).map_err(|error| error.to_string())?;
    Ok((key.to_owned(), value.to_owned()))
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use super::*;

    #[derive(Parser)]
    #[command(no_binary_name = true, mut_args = |flag| flag.env(None))]
    struct TestArgs {
        #[command(flatten)]
        _plugin: csi_identity::Options,
        #[command(flatten)]
        options: Options,
        #[command(flatten)]
        _settings: Settings,
    }

    #[test]
    fn a_binary_can_flatten_the_options_and_the_settings_next_to_the_flags_of_a_plugin() {
        TestArgs::command().debug_assert();
        let flags = "--controllers=resizer,attacher --controllers=provisioner --state-dir=/state \
                     --node-name=node --pod-name=pod --pod-uid=uid";
        let options = TestArgs::try_parse_from(flags.split_whitespace()).unwrap().options;
        let expected = [Controller::Resizer, Controller::Attacher, Controller::Provisioner];
        assert_eq!(options.controllers, expected);
        assert_eq!(options.state_dir, Some("/state".into()));
        let names = [options.node_name, options.pod_name, options.pod_uid];
        assert_eq!(names.map(Option::unwrap), ["node", "pod", "uid"]);
        assert!(options.cluster.is_none());
    }
}
