//! Computes the final value of each setting at startup, from the options, the flags and the
//! defaults.

mod feature_gates;
mod flag_warnings;

use std::num::{NonZeroU32, NonZeroUsize};
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use csi_identity::AgentOptions;
use tokio::sync::watch;

pub(crate) use self::feature_gates::FeatureGates;
use crate::config::tuning_flags::{DEFAULT_SNAPSHOT_NAME_PREFIX, DEFAULT_VOLUME_NAME_PREFIX};
use crate::{ClusterOptions, Controller, IdentityOptions, Options, Settings};

/// The default time between two resyncs, in which the controllers read all Kubernetes objects
/// again, if one process manages the whole cluster. external-attacher and external-resizer use the
/// same period.
const DEFAULT_RESYNC_PERIOD: Duration = Duration::from_secs(10 * 60);
/// The default time between two resyncs, in which the controllers read all Kubernetes objects
/// again, if each node manages its own volumes. The period is long, because every node reads the
/// objects.
const DEFAULT_RESYNC_PERIOD_ON_NODE: Duration = Duration::from_secs(60 * 60);

/// The final configuration of the controllers. Most fields are named after their flag, and the
/// flag's help text explains them.
#[derive(Debug)]
pub(crate) struct ResolvedConfig {
    pub(crate) deployment: DeploymentMode,
    /// Whether `--node-deployment` is set. The controllers on each node then behave like the
    /// upstream sidecars with that flag, and need only the RBAC permissions of those sidecars.
    pub(crate) node_deployment: bool,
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
    pub(crate) kube_api_qps: Option<f64>,
    pub(crate) kube_api_burst: NonZeroU32,
    pub(crate) retry_interval_start: Duration,
    /// The longest delay before a retry: `--retry-interval-max`, or `--resync-period` if that is
    /// shorter.
    pub(crate) max_backoff: Duration,
    pub(crate) resync_period: Duration,
    /// Whether the controllers pause while the driver is not ready. The value can change while the
    /// controllers run.
    pub(crate) gate_on_readiness: watch::Sender<bool>,
    pub(crate) probe_interval: Duration,
    /// The timeout of driver calls for all controllers, or `None` if each controller uses its
    /// default.
    timeout: Option<Duration>,
    worker_threads: Option<NonZeroUsize>,
    /// The timeout and worker count of each controller, from flags such as `--attach-timeout` and
    /// `--attach-workers`.
    controller_limits: [ControllerLimits; 4],

    pub(crate) leader_election_namespace: Option<String>,
    pub(crate) leader_election_lease_duration: Duration,
    pub(crate) leader_election_renew_deadline: Duration,
    pub(crate) leader_election_retry_period: Option<Duration>,
    pub(crate) leader_election_labels: Vec<(String, String)>,

    pub(crate) volume_name_format: NameFormat,
    pub(crate) default_fstype: String,
    pub(crate) extra_create_metadata: bool,
    pub(crate) controller_publish_readonly: bool,
    pub(crate) ignore_topology: bool,
    pub(crate) strict_topology: bool,
    pub(crate) immediate_topology: bool,
    pub(crate) prevent_volume_mode_conversion: bool,
    pub(crate) delete_static_volumes: bool,
    pub(crate) cloning_protection_threads: NonZeroUsize,
    pub(crate) snapshot_orphan_sweep_interval: Option<Duration>,
    pub(crate) node_deployment_immediate_binding: bool,
    pub(crate) node_deployment_base_delay: Option<Duration>,
    pub(crate) node_deployment_max_delay: Duration,

    /// Whether the provisioner publishes CSIStorageCapacity objects (`--enable-capacity`). The
    /// value is `None` if each node manages its own volumes. The provisioner then publishes the
    /// objects if the driver supports GetCapacity.
    pub(crate) enable_capacity: Option<bool>,
    /// The owner of the CSIStorageCapacity objects: 0 for this pod, 1 for the pod's owner, and so
    /// on. With `None`, this pod is the owner if its UID is known, and otherwise the objects have
    /// no owner.
    pub(crate) capacity_owner_level: Option<u32>,
    pub(crate) capacity_namespace: Option<String>,
    pub(crate) capacity_poll_interval: Duration,
    pub(crate) capacity_threads: NonZeroUsize,
    pub(crate) capacity_for_immediate_binding: bool,
    pub(crate) kube_api_capacity_qps: Option<f64>,
    pub(crate) kube_api_capacity_burst: NonZeroU32,

    pub(crate) reconcile_sync: Duration,
    pub(crate) max_entries: i32,

    pub(crate) resize_timeout: Option<Duration>,
    pub(crate) modify_timeout: Option<Duration>,
    pub(crate) handle_volume_inuse_error: bool,
    pub(crate) extra_modify_metadata: bool,

    pub(crate) snapshot_name_format: NameFormat,
    pub(crate) group_snapshot_name_format: NameFormat,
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

/// The values of the flags that apply to only one controller, such as `--attach-timeout`.
#[derive(Debug)]
struct ControllerLimits {
    controller: Controller,
    timeout: Option<Duration>,
    workers: Option<NonZeroUsize>,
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
        if let Some(cluster) = &options.cluster {
            cluster.copy_deprecated_fields_to(&mut settings);
        }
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
        let cluster = options.cluster.unwrap_or_default();
        let is_default_timeout = agent.timeout == AgentOptions::default().timeout;
        let owner_level = settings.capacity_ownerref_level;
        // A negative level means that the CSIStorageCapacity objects have no owner.
        let pod_uid =
            if owner_level.is_some_and(|level| level < 0) { None } else { options.pod_uid };
        let to_digit_count = |length: i64| length.try_into().ok();
        let non_empty = |text: Option<String>| text.filter(|text| !text.is_empty());
        let resync_period = Some(settings.resync_period).filter(|period| !period.is_zero());
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let mut config = Self {
            deployment,
            node_deployment: settings.node_deployment,
            controllers,
            features,
            identity_options: watch::Sender::new(settings.identity),
            state_dir: options.state_dir,
            node_name: non_empty(options.node_name),
            pod_name: non_empty(options.pod_name),
            pod_uid,
            process_id: format!("{}-{}", now.as_millis(), now.subsec_nanos() % 10_000),
            warnings,

            api_server: options.api_server,
            kube_api_qps: settings.kube_api_qps,
            kube_api_burst: settings.kube_api_burst,
            retry_interval_start: settings.retry_interval_start,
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
            probe_interval: settings.probe_interval,
            timeout: settings.timeout.or((!is_default_timeout).then_some(agent.timeout)),
            worker_threads: settings.worker_threads,
            controller_limits: [
                ControllerLimits {
                    controller: Controller::Provisioner,
                    timeout: settings.provision_timeout,
                    workers: settings.provision_workers,
                },
                ControllerLimits {
                    controller: Controller::Attacher,
                    timeout: settings.attach_timeout,
                    workers: settings.attach_workers,
                },
                // The resizer has a separate timeout for each of its two CSI methods.
                ControllerLimits {
                    controller: Controller::Resizer,
                    timeout: None,
                    workers: settings.resize_workers,
                },
                ControllerLimits {
                    controller: Controller::Snapshotter,
                    timeout: settings.snapshot_timeout,
                    workers: settings.snapshot_workers,
                },
            ],

            leader_election_namespace: cluster.leader_election_namespace,
            leader_election_lease_duration: settings.leader_election_lease_duration,
            leader_election_renew_deadline: settings.leader_election_renew_deadline,
            leader_election_retry_period: settings.leader_election_retry_period,
            leader_election_labels: settings.leader_election_labels,

            volume_name_format: NameFormat {
                prefix: settings
                    .volume_name_prefix
                    .unwrap_or_else(|| DEFAULT_VOLUME_NAME_PREFIX.to_owned()),
                uid_digits: settings.volume_name_uuid_length.and_then(to_digit_count),
            },
            default_fstype: settings.default_fstype,
            extra_create_metadata: settings.extra_create_metadata,
            controller_publish_readonly: cluster.controller_publish_readonly,
            ignore_topology: !features.topology,
            strict_topology: cluster.strict_topology,
            immediate_topology: settings.immediate_topology.unwrap_or(true),
            prevent_volume_mode_conversion: settings.prevent_volume_mode_conversion,
            delete_static_volumes: settings.delete_static_volumes,
            cloning_protection_threads: settings.cloning_protection_threads,
            snapshot_orphan_sweep_interval: settings.snapshot_orphan_sweep_interval,
            node_deployment_immediate_binding: settings.node_deployment_immediate_binding,
            node_deployment_base_delay: settings.node_deployment_base_delay,
            node_deployment_max_delay: settings.node_deployment_max_delay,

            enable_capacity,
            capacity_owner_level: owner_level.and_then(|level| level.try_into().ok()),
            capacity_namespace: settings.capacity_namespace,
            capacity_poll_interval: settings.capacity_poll_interval,
            capacity_threads: settings.capacity_threads,
            capacity_for_immediate_binding: settings.capacity_for_immediate_binding,
            kube_api_capacity_qps: settings.kube_api_capacity_qps,
            kube_api_capacity_burst: settings.kube_api_capacity_burst,

            reconcile_sync: cluster.reconcile_sync,
            max_entries: settings.max_entries,

            resize_timeout: settings.resize_timeout,
            modify_timeout: settings.modify_timeout,
            handle_volume_inuse_error: settings.handle_volume_inuse_error,
            extra_modify_metadata: cluster.extra_modify_metadata,

            snapshot_name_format: NameFormat {
                prefix: settings
                    .snapshot_name_prefix
                    .unwrap_or_else(|| DEFAULT_SNAPSHOT_NAME_PREFIX.to_owned()),
                uid_digits: settings.snapshot_name_uuid_length.and_then(to_digit_count),
            },
            group_snapshot_name_format: NameFormat {
                prefix: settings.groupsnapshot_name_prefix,
                uid_digits: to_digit_count(settings.groupsnapshot_name_uuid_length),
            },
        };
        config.correct_invalid_durations();
        config
    }

    pub(crate) fn runs_controller(&self, controller: Controller) -> bool {
        self.controllers.contains(&controller)
    }

    /// Returns the timeout of a controller's driver calls. The defaults are the same as in the
    /// upstream sidecars.
    pub(crate) fn call_timeout(&self, controller: Controller) -> Duration {
        let default = default_call_timeout(controller);
        let own_timeout = self.limits_of(controller).and_then(|limits| limits.timeout);
        own_timeout.or(self.timeout).filter(|timeout| !timeout.is_zero()).unwrap_or(default)
    }

    /// Returns the timeout of the calls that query the driver's name and capabilities. Flags such
    /// as `--provision-timeout` do not apply, because users can set them to hours, and all
    /// controllers wait for these calls.
    pub(crate) fn startup_timeout(&self) -> Duration {
        let shortest_default = self.controllers.iter().copied().map(default_call_timeout).min();
        let timeout = self.timeout.filter(|timeout| !timeout.is_zero());
        timeout.or(shortest_default).unwrap_or(AgentOptions::default().timeout)
    }

    /// Returns how many objects of one kind a controller reconciles at the same time.
    pub(crate) fn worker_count(&self, controller: Controller) -> usize {
        let default = if controller == Controller::Provisioner { 100 } else { 10 };
        let own_workers = self.limits_of(controller).and_then(|limits| limits.workers);
        own_workers.or(self.worker_threads).map_or(default, NonZeroUsize::get)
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

    fn limits_of(&self, controller: Controller) -> Option<&ControllerLimits> {
        self.controller_limits.iter().find(|limits| limits.controller == controller)
    }

    /// Corrects a `--reconcile-sync` of zero, and leader election durations that contradict each
    /// other. Adds a warning for each correction.
    ///
    /// A leader has to stop before its Lease expires, and needs time to renew the Lease before
    /// that. The retry period must therefore be shorter than the renew deadline, and the renew
    /// deadline shorter than the lease duration.
    fn correct_invalid_durations(&mut self) {
        let warnings = &mut self.warnings;
        if self.reconcile_sync.is_zero() {
            self.reconcile_sync = ClusterOptions::default().reconcile_sync;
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
        let deadline = &mut self.leader_election_renew_deadline;
        shorten_below(
            "renew-deadline",
            deadline,
            "lease duration",
            self.leader_election_lease_duration,
        );
        if let Some(period) = &mut self.leader_election_retry_period {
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

fn default_call_timeout(controller: Controller) -> Duration {
    Duration::from_secs(match controller {
        Controller::Provisioner | Controller::Resizer => 10,
        Controller::Attacher => 15,
        Controller::Snapshotter => 60,
    })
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
        cluster: ClusterOptions,
        #[command(flatten)]
        settings: Settings,
    }

    fn config_from_flags(flags: &str) -> ResolvedConfig {
        let args = TestArgs::try_parse_from(flags.split_whitespace()).unwrap();
        let options = Options { cluster: Some(args.cluster), ..args.options };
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
    #[expect(deprecated, reason = "existing drivers set these fields")]
    fn a_deprecated_cluster_option_takes_effect_unless_the_setting_that_replaces_it_is_also_set() {
        let cluster = ClusterOptions {
            leader_election: true,
            ignore_topology: true,
            immediate_topology: false,
            default_fstype: "xfs".to_owned(),
            capacity_owner: Some(2),
            extra_create_metadata: true,
            volume_name_prefix: "old".to_owned(),
            volume_name_digits: Some(8),
            snapshot_name_prefix: "old".to_owned(),
            snapshot_name_digits: Some(9),
            ..ClusterOptions::default()
        };
        let controllers = vec![Controller::Provisioner];
        let options = Options { controllers, cluster: Some(cluster), ..Options::default() };
        let settings =
            Settings { volume_name_prefix: Some("new".to_owned()), ..Settings::default() };
        let config = ResolvedConfig::new(&AgentOptions::default(), options, settings);
        assert!(config.ignore_topology && !config.immediate_topology);
        assert!(config.extra_create_metadata && config.warnings.is_empty());
        assert_eq!((&*config.default_fstype, config.capacity_owner_level), ("xfs", Some(2)));
        assert_eq!(
            (&*config.volume_name_format.prefix, config.volume_name_format.uid_digits),
            ("new", Some(8))
        );
        assert_eq!(
            (&*config.snapshot_name_format.prefix, config.snapshot_name_format.uid_digits),
            ("old", Some(9))
        );
    }

    #[test]
    fn the_volume_name_flags_and_the_feature_gates_flag_are_applied_to_the_controllers_configuration()
     {
        let flags =
            "--volume-name-prefix=k8s --volume-name-uuid-length=10 --feature-gates=Topology=0";
        let ResolvedConfig {
            volume_name_format: volume_names,
            ignore_topology,
            immediate_topology,
            ..
        } = config_from_flags(flags);
        assert_eq!((&*volume_names.prefix, volume_names.uid_digits), ("k8s", Some(10)));
        assert!(ignore_topology && immediate_topology);
    }
}
