//! Holds the controllers' configuration, and computes the values that depend on several flags.

mod feature_gates;
mod flag_warnings;

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use csi_identity::AgentOptions;
use tokio::sync::watch;

pub(crate) use self::feature_gates::FeatureGates;
use crate::config::flags::{
    DEFAULT_IMMEDIATE_TOPOLOGY, DEFAULT_RESYNC_PERIOD, DEFAULT_RESYNC_PERIOD_ON_NODE,
    DEFAULT_SNAPSHOT_NAME_PREFIX, DEFAULT_VOLUME_NAME_PREFIX,
};
use crate::{ClusterOptions, Controller, IdentityOptions, Options, Settings};

/// The final configuration of the controllers.
///
/// A flag that is used as given is read from `settings` or `cluster`. A flag that has a field or a
/// method here must be read through that field or method.
#[derive(Debug)]
pub(crate) struct ResolvedConfig {
    pub(crate) settings: Settings,
    /// The options for the whole cluster, or their defaults if the process has no such options.
    pub(crate) cluster: ClusterOptions,

    pub(crate) deployment: DeploymentMode,
    pub(crate) controllers: Vec<Controller>,
    pub(crate) features: FeatureGates,
    /// The values of `--publish-identity` and `--startup-taint`. They can change while the
    /// controllers run.
    pub(crate) identity_options: watch::Sender<IdentityOptions>,
    pub(crate) state_dir: Option<PathBuf>,
    pub(crate) node_name: Option<String>,
    pub(crate) pod_name: Option<String>,
    pub(crate) pod_uid: Option<String>,
    /// A unique ID of this process. As in external-provisioner, the ID becomes part of the volume
    /// attribute `storage.kubernetes.io/csiProvisionerIdentity` of each new PV.
    pub(crate) process_id: String,
    /// The warnings to log at startup, about flags that are ignored or dangerous.
    pub(crate) warnings: Vec<String>,

    pub(crate) api_server: Option<kube::Config>,
    /// The longest delay before a retry: `--retry-interval-max`, or `--resync-period` if that is
    /// shorter.
    pub(crate) max_backoff: Duration,
    pub(crate) resync_period: Duration,
    /// Whether the controllers pause while the driver is not ready. The value can change while the
    /// controllers run.
    pub(crate) gate_on_readiness: watch::Sender<bool>,

    pub(crate) volume_name_format: NameFormat,
    pub(crate) snapshot_name_format: NameFormat,
    pub(crate) group_snapshot_name_format: NameFormat,
    pub(crate) immediate_topology: bool,

    /// Whether the provisioner publishes CSIStorageCapacity objects (`--enable-capacity`). The
    /// value is `None` if each node manages its own volumes. The provisioner then publishes the
    /// objects if the driver supports GetCapacity.
    pub(crate) enable_capacity: Option<bool>,
    /// The owner of the CSIStorageCapacity objects: 0 for this pod, 1 for the pod's owner, and so
    /// on. With `None`, this pod is the owner if its UID is known, and otherwise the objects have
    /// no owner.
    pub(crate) capacity_owner_level: Option<u32>,
}

/// How the processes of a driver divide the work on volumes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DeploymentMode {
    /// The process on each node manages the volumes of that node.
    PerNode,
    /// One process manages all volumes, without leader election.
    SingleReplica,
    /// The replica that holds the Lease manages all volumes.
    LeaderElected,
}

/// The format of the names that CreateVolume or CreateSnapshot gets: a prefix, and the UID of the
/// PVC or VolumeSnapshot.
#[derive(Debug)]
pub(crate) struct NameFormat {
    pub(crate) prefix: String,
    /// How many characters of the UID are used in a volume or snapshot name, without dashes. `None`
    /// means the whole UID, with dashes.
    pub(crate) uid_digits: Option<usize>,
}

impl NameFormat {
    /// A negative or missing `uuid_length` means the whole UID.
    fn new(prefix: &str, uuid_length: Option<i64>) -> Self {
        let uid_digits = uuid_length.and_then(|length| length.try_into().ok());
        Self { prefix: prefix.to_owned(), uid_digits }
    }
}

impl ResolvedConfig {
    /// Combines the options and settings with the defaults, and collects warnings about flags that
    /// are ignored or corrected.
    pub(crate) fn new(agent: &AgentOptions, options: Options, mut settings: Settings) -> Self {
        let deployment = match &options.cluster {
            None => DeploymentMode::PerNode,
            Some(_) if settings.node_deployment => DeploymentMode::PerNode,
            Some(cluster) if cluster.leader_election => DeploymentMode::LeaderElected,
            Some(_) => DeploymentMode::SingleReplica,
        };
        let flag_warnings = flag_warnings::collect_flag_warnings(deployment, &options, &settings);
        let (mut features, mut warnings) = FeatureGates::parse(&settings.feature_gates);
        features.group_snapshots &= settings.enable_volume_group_snapshots;
        warnings.extend(flag_warnings);
        if deployment == DeploymentMode::PerNode && !features.topology {
            warnings.push("Topology=false has no effect on a node".to_owned());
        }

        // Duplicates are removed, because two controllers of the same kind would both hold the same
        // Lease.
        let mut controllers = options.controllers;
        controllers.sort_by_key(|controller| *controller as u8);
        controllers.dedup();
        let enable_capacity = options.cluster.as_ref().map(|cluster| cluster.enable_capacity);
        if agent.timeout != AgentOptions::default().timeout {
            settings.timeout.get_or_insert(agent.timeout);
        }
        let owner_level = settings.capacity_ownerref_level;
        // A negative level means that the CSIStorageCapacity objects have no owner.
        let pod_uid =
            if owner_level.is_some_and(|level| level < 0) { None } else { options.pod_uid };
        let non_empty = |text: Option<String>| text.filter(|text| !text.is_empty());
        let resync_period = Some(settings.resync_period).filter(|period| !period.is_zero());
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let mut config = Self {
            deployment,
            controllers,
            features,
            identity_options: watch::Sender::new(settings.identity.clone()),
            state_dir: options.state_dir,
            node_name: non_empty(options.node_name),
            pod_name: non_empty(options.pod_name),
            pod_uid,
            process_id: format!("{}-{}", now.as_millis(), now.subsec_nanos() % 10_000),
            warnings,

            api_server: options.api_server,
            max_backoff: settings
                .retry_interval_max
                .min(resync_period.unwrap_or(DEFAULT_RESYNC_PERIOD)),
            resync_period: resync_period.unwrap_or(match deployment {
                DeploymentMode::PerNode => DEFAULT_RESYNC_PERIOD_ON_NODE,
                DeploymentMode::SingleReplica | DeploymentMode::LeaderElected => {
                    DEFAULT_RESYNC_PERIOD
                }
            }),
            gate_on_readiness: watch::Sender::new(settings.gate_on_readiness),

            volume_name_format: NameFormat::new(
                settings.volume_name_prefix.as_deref().unwrap_or(DEFAULT_VOLUME_NAME_PREFIX),
                settings.volume_name_uuid_length,
            ),
            snapshot_name_format: NameFormat::new(
                settings.snapshot_name_prefix.as_deref().unwrap_or(DEFAULT_SNAPSHOT_NAME_PREFIX),
                settings.snapshot_name_uuid_length,
            ),
            group_snapshot_name_format: NameFormat::new(
                &settings.groupsnapshot_name_prefix,
                Some(settings.groupsnapshot_name_uuid_length),
            ),
            immediate_topology: settings.immediate_topology.unwrap_or(DEFAULT_IMMEDIATE_TOPOLOGY),

            enable_capacity,
            capacity_owner_level: owner_level.and_then(|level| level.try_into().ok()),

            settings,
            cluster: options.cluster.unwrap_or_default(),
        };
        config.correct_invalid_durations();
        config
    }

    pub(crate) fn runs_controller(&self, controller: Controller) -> bool {
        self.controllers.contains(&controller)
    }

    pub(crate) fn manages_group_snapshots(&self) -> bool {
        self.runs_controller(Controller::Snapshotter) && self.features.group_snapshots
    }

    /// Returns the timeout of a controller's driver calls.
    pub(crate) fn call_timeout(&self, controller: Controller) -> Duration {
        let own_timeout = match controller {
            Controller::Provisioner => self.settings.provision_timeout,
            Controller::Attacher => self.settings.attach_timeout,
            // The resizer has a separate timeout for each of its two CSI methods.
            Controller::Resizer => None,
            Controller::Snapshotter => self.settings.snapshot_timeout,
        };
        let timeout = own_timeout.or(self.settings.timeout).filter(|timeout| !timeout.is_zero());
        timeout.unwrap_or(controller.default_timeout())
    }

    /// Returns the timeout of the calls that query the driver's name and capabilities. Flags such
    /// as `--provision-timeout` do not apply, because users can set them to hours, and all
    /// controllers wait for these calls.
    pub(crate) fn startup_timeout(&self) -> Duration {
        let shortest_default =
            self.controllers.iter().copied().map(Controller::default_timeout).min();
        let timeout = self.settings.timeout.filter(|timeout| !timeout.is_zero());
        timeout.or(shortest_default).unwrap_or(AgentOptions::default().timeout)
    }

    /// Returns how many objects of one kind a controller reconciles at the same time.
    pub(crate) fn worker_count(&self, controller: Controller) -> usize {
        let own_workers = match controller {
            Controller::Provisioner => self.settings.provision_workers,
            Controller::Attacher => self.settings.attach_workers,
            Controller::Resizer => self.settings.resize_workers,
            Controller::Snapshotter => self.settings.snapshot_workers,
        };
        let workers = own_workers.or(self.settings.worker_threads);
        workers.map_or(controller.default_worker_count(), NonZeroUsize::get)
    }

    /// Whether Probe has to be called periodically, because `--gate-on-readiness`,
    /// `--publish-identity` or `--startup-taint` is set.
    pub(crate) fn needs_probes(&self) -> bool {
        *self.gate_on_readiness.borrow() || !self.identity_options.borrow().is_idle()
    }

    /// Returns the name of the pod, or the host name if the pod's name is unknown.
    pub(crate) fn replica_name(&self) -> String {
        self.pod_name.clone().unwrap_or_else(host_name)
    }

    /// Corrects a `--reconcile-sync` of zero, and leader election durations that contradict each
    /// other. Adds a warning for each correction.
    ///
    /// A leader has to stop before its Lease expires, and needs time to renew the Lease before
    /// that. The retry period must therefore be shorter than the renew deadline, and the renew
    /// deadline shorter than the lease duration.
    fn correct_invalid_durations(&mut self) {
        let warnings = &mut self.warnings;
        if self.cluster.reconcile_sync.is_zero() {
            self.cluster.reconcile_sync = ClusterOptions::default().reconcile_sync;
            warnings.push("--reconcile-sync must be more than 0; using the default".to_owned());
        }
        let mut shorten_below =
            |flag: &str, duration: &mut Duration, bound_name: &str, bound: Duration| {
                if *duration >= bound {
                    *duration = bound / 2;
                    warnings.push(format!(
                        "--leader-election-{flag} must be shorter than the {bound_name}; \
                         using {duration:?}"
                    ));
                }
            };
        let deadline = &mut self.settings.leader_election_renew_deadline;
        shorten_below(
            "renew-deadline",
            deadline,
            "lease duration",
            self.settings.leader_election_lease_duration,
        );
        if let Some(period) = &mut self.settings.leader_election_retry_period {
            shorten_below("retry-period", period, "renew deadline", *deadline);
        }
    }
}

#[cfg(test)]
impl Default for ResolvedConfig {
    fn default() -> Self {
        Self::new(&AgentOptions::default(), Options::default(), Settings::default())
    }
}

/// Returns the host name. In a pod, that is the pod's name, or with `hostNetwork` the node's name.
pub(crate) fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    #[command(no_binary_name = true, mut_args = |flag| flag.env(None))]
    struct TestArgs {
        #[command(flatten)]
        agent: AgentOptions,
        #[command(flatten)]
        options: Options,
        #[command(flatten)]
        cluster: crate::ClusterFlags,
        #[command(flatten)]
        settings: Settings,
    }

    fn config_from_flags(flags: &str) -> ResolvedConfig {
        let args = TestArgs::try_parse_from(flags.split_whitespace()).unwrap();
        let options = Options { cluster: Some(args.cluster.into()), ..args.options };
        ResolvedConfig::new(&args.agent, options, args.settings)
    }

    #[test]
    fn per_controller_timeout_and_worker_flags_override_the_flags_for_all_controllers() {
        use Controller::*;
        for (flags, expected) in [
            ("", [(10, 100), (15, 10), (10, 10), (60, 10)]),
            ("--timeout=2s --worker-threads=1", [(2, 1); 4]),
            ("--timeout=10m --workers=25", [(600, 25); 4]),
            ("--provision-timeout=6h", [(21600, 100), (15, 10), (10, 10), (60, 10)]),
            (
                "--timeout=1m --attach-timeout=15s --snapshot-timeout=5m --workers=3 \
                 --provision-workers=4 --attach-workers=5 --resize-workers=6",
                [(60, 4), (15, 5), (60, 6), (300, 3)],
            ),
        ] {
            let config = config_from_flags(flags);
            let limits = |controller| {
                (config.call_timeout(controller).as_secs(), config.worker_count(controller))
            };
            assert_eq!([Provisioner, Attacher, Resizer, Snapshotter].map(limits), expected);
        }
    }

    #[test]
    fn the_first_calls_get_the_shortest_default_timeout_of_the_running_controllers() {
        for (flags, seconds) in [
            ("", 10),
            ("--controllers=attacher --attach-timeout=1h", 15),
            ("--controllers=provisioner,snapshotter", 10),
            ("--controllers=snapshotter", 60),
            ("--controllers=snapshotter --timeout=2s", 2),
        ] {
            assert_eq!(config_from_flags(flags).startup_timeout().as_secs(), seconds, "{flags}");
        }
    }

    #[test]
    fn a_flag_that_has_no_effect_or_has_an_unusable_duration_causes_a_warning_at_startup() {
        for (flags, expected) in [
            ("--max-entries=5 --kube-api-qps=5 --kube-api-burst=20", ""),
            ("--reconcile-sync=0", "--reconcile-sync must be more than 0; using the default"),
            ("--modify-timeout=1m", "--modify-timeout has no effect without the resizer"),
            ("--default-fstype=xfs", ""),
            (
                "--extra-create-metadata",
                "--extra-create-metadata has no effect without the provisioner",
            ),
            ("--kube-api-burst=20", "--kube-api-burst has no effect without --kube-api-qps"),
            (
                "--leader-election-lease-duration=8s",
                "--leader-election-renew-deadline must be shorter than the lease duration; using 4s",
            ),
        ] {
            let config =
                config_from_flags(&format!("--controllers=attacher --leader-election {flags}"));
            assert_eq!(config.warnings.concat(), expected);
        }
        assert!(
            config_from_flags("--controllers=attacher").warnings[0]
                .contains("without --leader-election")
        );
    }

    #[test]
    fn the_volume_name_flags_and_the_feature_gates_flag_are_applied_to_the_controllers_configuration()
     {
        let flags =
            "--volume-name-prefix=k8s --volume-name-uuid-length=10 --feature-gates=Topology=0";
        let ResolvedConfig {
            volume_name_format: volume_names, features, immediate_topology, ..
        } = config_from_flags(flags);
        assert_eq!((&*volume_names.prefix, volume_names.uid_digits), ("k8s", Some(10)));
        assert!(!features.topology && immediate_topology);
    }
}
