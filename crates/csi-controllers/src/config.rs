//! What follows from options and settings together, decided once at the start.

mod features;

use std::num::NonZeroUsize;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use csi_identity::AgentOptions;

pub(crate) use self::features::Features;
use crate::settings::{ATTACHER, CAPACITY, ELECTION, PLACEMENT, PROVISIONER, RESIZER, SNAPSHOTTER};
use crate::{ClusterOptions, Controller, Options, Settings};

#[derive(Debug)]
pub(crate) struct Config {
    pub(crate) deployment: Deployment,
    pub(crate) options: Options,
    /// With what the settings change in them. On a node too.
    pub(crate) cluster: ClusterOptions,
    pub(crate) settings: Settings,
    pub(crate) features: Features,
    /// Tells the volumes of this process from those of others, as with external-provisioner.
    pub(crate) process_id: String,
    /// What is not obeyed, or is dangerous.
    pub(crate) warnings: Vec<String>,
    timeout: Option<Duration>,
}

/// How the processes of a driver share the work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Deployment {
    /// Each node manages its volumes.
    Node,
    /// One process manages all.
    Single,
    /// The replica with the Lease manages all.
    Replicas,
}

impl Config {
    pub(crate) fn new(agent: &AgentOptions, mut options: Options, settings: Settings) -> Self {
        let deployment = match &options.cluster {
            None => Deployment::Node,
            Some(_) if settings.node_deployment => Deployment::Node,
            Some(cluster) if cluster.leader_election => Deployment::Replicas,
            Some(_) => Deployment::Single,
        };
        for name in [&mut options.node_name, &mut options.pod_name] {
            name.take_if(|name| name.is_empty());
        }
        // Two of a kind would both hold the Lease.
        options.controllers.sort_by_key(|it| *it as u8);
        options.controllers.dedup();
        let (features, warnings) = Features::parse(&settings.feature_gates);
        let is_default = agent.timeout == AgentOptions::default().timeout;
        let timeout = settings.timeout.or((!is_default).then_some(agent.timeout));
        let on_node = || ClusterOptions { enable_capacity: true, ..ClusterOptions::default() };
        let cluster = options.cluster.clone().unwrap_or_else(on_node);
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let process_id = format!("{}-{}", now.as_millis(), now.subsec_nanos() % 10_000);
        let mut config = Self {
            deployment,
            options,
            cluster,
            settings,
            features,
            process_id,
            warnings,
            timeout,
        };
        config.warn_of_unused_flags();
        config.merge();
        config.correct_times();
        config
    }

    pub(crate) fn runs(&self, controller: Controller) -> bool {
        self.options.controllers.contains(&controller)
    }

    /// The time limit of a controller's calls. The defaults are those of the sidecars.
    pub(crate) fn timeout(&self, controller: Controller) -> Duration {
        self.timeout.filter(|it| !it.is_zero()).unwrap_or(Duration::from_secs(match controller {
            Controller::Provisioner | Controller::Resizer => 10,
            Controller::Attacher => 15,
            Controller::Snapshotter => 60,
        }))
    }

    /// On how many objects of one kind a controller works at once.
    pub(crate) fn workers(&self, controller: Controller) -> usize {
        let default = if controller == Controller::Provisioner { 100 } else { 10 };
        self.settings.worker_threads.map_or(default, NonZeroUsize::get)
    }

    pub(crate) fn longest_backoff(&self) -> Duration {
        match self.settings.resync_period {
            Duration::ZERO => self.settings.retry_interval_max,
            period => period.min(self.settings.retry_interval_max),
        }
    }

    /// Some fields of [`ClusterOptions`] have their flag in [`Settings`].
    fn merge(&mut self) {
        fn set<T>(field: &mut T, value: Option<T>) {
            if let Some(value) = value {
                *field = value;
            }
        }
        let Self { cluster, settings, features, options, .. } = self;
        let digits = |length: Option<i64>| length.map(|it| it.try_into().ok());
        set(&mut cluster.volume_name_prefix, settings.volume_name_prefix.clone());
        set(&mut cluster.volume_name_digits, digits(settings.volume_name_uuid_length));
        set(&mut cluster.snapshot_name_prefix, settings.snapshot_name_prefix.clone());
        set(&mut cluster.snapshot_name_digits, digits(settings.snapshot_name_uuid_length));
        set(&mut cluster.immediate_topology, settings.immediate_topology);
        if let Some(level) = settings.capacity_ownerref_level {
            cluster.capacity_owner = level.try_into().ok();
            options.pod_uid.take_if(|_| level < 0);
        }
        cluster.ignore_topology |= !features.topology;
        features.group_snapshots &= settings.enable_volume_group_snapshots;
    }

    fn warn_of_unused_flags(&mut self) {
        let (settings, is_node) = (&self.settings, self.deployment == Deployment::Node);
        let mut warnings = Vec::new();
        for (flag, heading) in settings.changed() {
            let missing = match (&*flag, &*heading) {
                ("probe-interval", _) if self.needs_probes() => continue,
                ("probe-interval", _) => "--gate-on-readiness or --publish-identity",
                _ if self.options.controllers.is_empty() => "--controllers",
                (_, ELECTION) if self.deployment != Deployment::Replicas => "--leader-election",
                (_, PROVISIONER | CAPACITY | PLACEMENT) if !self.runs(Controller::Provisioner) => {
                    "the provisioner"
                }
                (_, CAPACITY) if !self.cluster.enable_capacity => "--enable-capacity",
                (_, PLACEMENT) if !is_node => "--node-deployment",
                (_, ATTACHER) if !self.runs(Controller::Attacher) => "the attacher",
                (_, RESIZER) if !self.runs(Controller::Resizer) => "the resizer",
                (_, SNAPSHOTTER) if !self.runs(Controller::Snapshotter) => "the snapshotter",
                ("kube-api-burst", _) if settings.kube_api_qps.is_none() => "--kube-api-qps",
                ("kube-api-capacity-burst", _) if settings.kube_api_capacity_qps.is_none() => {
                    "--kube-api-capacity-qps"
                }
                _ => continue,
            };
            warnings.push(format!("--{flag} has no effect without {missing}"));
        }
        if is_node && self.cluster.leader_election {
            warnings.push("--leader-election has no effect with --node-deployment".to_owned());
        }
        if is_node && !self.features.topology {
            warnings.push("Topology=false has no effect on a node".to_owned());
        }
        if self.deployment == Deployment::Single && !self.options.controllers.is_empty() {
            let risk = "a second replica, also during a rolling update, would repeat each call";
            warnings.push(format!("managing all volumes without --leader-election: {risk}"));
        }
        self.warnings.extend(warnings);
    }

    /// Whether Probe has to be called also when no health check asks for it.
    pub(crate) fn needs_probes(&self) -> bool {
        self.settings.gate_on_readiness || !self.settings.identity.is_idle()
    }

    /// A leader has to stop before its Lease ends, and needs time to renew it before that.
    fn correct_times(&mut self) {
        let Self { settings, warnings, cluster, .. } = self;
        if cluster.reconcile_sync.is_zero() {
            cluster.reconcile_sync = ClusterOptions::default().reconcile_sync;
            warnings.push("--reconcile-sync must be more than 0; using the default".to_owned());
        }
        let mut limit = |flag: &str, time: &mut Duration, longer: &str, limit: Duration| {
            if *time >= limit {
                *time = limit / 2;
                warnings.push(format!(
                    "--leader-election-{flag} must be shorter than the {longer}; using {time:?}"
                ));
            }
        };
        let deadline = &mut settings.leader_election_renew_deadline;
        limit(
            "renew-deadline",
            deadline,
            "lease duration",
            settings.leader_election_lease_duration,
        );
        if let Some(period) = &mut settings.leader_election_retry_period {
            limit("retry-period", period, "renew deadline", *deadline);
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    #[command(no_binary_name = true)]
    struct Args {
        #[command(flatten)]
        agent: AgentOptions,
        #[command(flatten)]
        options: Options,
        #[command(flatten)]
        cluster: ClusterOptions,
        #[command(flatten)]
        settings: Settings,
    }

    fn config(flags: &str) -> Config {
        let args = Args::try_parse_from(flags.split_whitespace()).unwrap();
        let options = Options { cluster: Some(args.cluster), ..args.options };
        Config::new(&args.agent, options, args.settings)
    }

    #[test]
    fn limits_of_calls() {
        use Controller::*;
        for (flags, expected) in [
            ("", [(10, 100), (15, 10), (10, 10), (60, 10)]),
            ("--timeout=2s --worker-threads=1", [(2, 1); 4]),
            ("--timeout=10m --workers=25", [(600, 25); 4]),
        ] {
            let config = config(flags);
            let limits = |it| (config.timeout(it).as_secs(), config.workers(it));
            assert_eq!([Provisioner, Attacher, Resizer, Snapshotter].map(limits), expected);
        }
    }

    #[test]
    fn what_is_not_obeyed_gets_a_warning() {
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
            let config = config(&format!("--controllers=attacher --leader-election {flags}"));
            assert_eq!(config.warnings.concat(), expected);
        }
        assert!(config("--controllers=attacher").warnings[0].contains("without --leader-election"));
    }

    #[test]
    fn settings_change_the_options() {
        let flags =
            "--volume-name-prefix=k8s --volume-name-uuid-length=10 --feature-gates=Topology=0";
        let cluster = config(flags).cluster;
        assert_eq!((&*cluster.volume_name_prefix, cluster.volume_name_digits), ("k8s", Some(10)));
        assert!(cluster.ignore_topology && cluster.immediate_topology);
    }
}
