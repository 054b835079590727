//! Chooses the behavior and the faults of the simulated cloud for one seed.
//!
//! A *lag* is the delay until the cloud's API shows a change. An *operator* is a human
//! administrator.

use std::time::Duration;

use fastrand::Rng;

/// The settings of one simulated run: how the cloud behaves, and how often each fault happens.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct FaultPlan {
    pub(super) seed: u64,
    /// The number of PVCs that users create at the start of the run.
    pub(super) pvcs: u64,
    /// The timeout of each call from the sidecars to the driver.
    pub(super) timeout: Duration,
    /// The first and the longest delay between the retries of the sidecars.
    pub(super) backoff: [Duration; 2],
    /// The time from the start of the run after which faults and restarts stop.
    pub(super) fault_period: Duration,

    /// The longest time that a request or a response travels over the network.
    pub(super) latency: Duration,
    /// The longest time that the cloud takes to create a volume.
    pub(super) creation_time: Duration,
    /// The longest time that the cloud takes to copy the data of a new snapshot, until the snapshot
    /// is ready to use.
    pub(super) upload_time: Duration,
    /// The longest time that an attach, detach, resize or deletion continues after its response.
    pub(super) change_time: Duration,

    /// The longest delay until a list from the cloud's API shows a change of a volume or snapshot.
    pub(super) list_lag: Duration,
    /// The longest delay until reading one volume or snapshot by its ID shows a change.
    pub(super) lookup_lag: Duration,
    /// Whether each read from the cloud's API is outdated by a random time, as with several
    /// replicas. A read can then show an older state than the previous read.
    pub(super) has_replicas: bool,
    /// Whether the cloud refuses to create a volume with more than 10,000 IOPS. If false, the cloud
    /// ignores the IOPS in a create request.
    pub(super) validates_iops_at_creation: bool,
    /// Whether the cloud recognizes a retried creation by its idempotency token.
    pub(super) has_tokens: bool,
    /// Whether the cloud, after refusing a creation, returns the same error for each retry with the
    /// same idempotency token.
    pub(super) remembers_refusals: bool,
    /// Whether a restored volume is in the zone of its snapshot, regardless of the request.
    pub(super) restores_in_source_zone: bool,
    /// Whether the cloud refuses an attach or detach while another attach or detach runs on the
    /// same server.
    pub(super) locks_servers: bool,
    /// Whether a restored volume gets the size of its snapshot, regardless of the request.
    pub(super) ignores_restore_size: bool,

    /// The probability that a request gets HTTP 429.
    pub(super) rate_limit: f64,
    /// The probability that the response to any request except a creation is lost.
    pub(super) lost_response: f64,
    /// The probability that the response to a creation is lost.
    pub(super) lost_creation: f64,
    /// The probability that a read request never gets a response.
    pub(super) hanging_lookup: f64,
    /// The probability that a request that changes something never gets a response.
    pub(super) hanging_change: f64,
    /// The probability that the cloud accepts a creation or change, but fails to complete it.
    pub(super) failure: f64,
    /// The probability that the cloud refuses a creation because of its quota.
    pub(super) quota: f64,
    /// The probability that the simulation kills and restarts the driver during or shortly after a
    /// gRPC call.
    pub(super) restart: f64,
    /// The probability that the first CreateVolume for a PVC requests a zone without free space.
    pub(super) full_zone: f64,
    /// The probability that the first create call for a PVC or VolumeSnapshot has wrong
    /// credentials.
    pub(super) wrong_secret: f64,
    /// The probability that a volume is attached to a machine that is then deleted.
    pub(super) deleted_machine: f64,
    /// The probability that the cloud locks a volume for maintenance for minutes, after a pod has
    /// used the volume.
    pub(super) stuck_volume: f64,
    /// The probability that an administrator interferes: by writing a PV by hand for the volume of
    /// a pending PVC, or by causing another CreateVolume for a volume that has been used.
    pub(super) operator: f64,

    /// Whether the test tolerates two volumes with the same name for as long as CreateVolume has
    /// not succeeded.
    pub(super) allows_brief_duplicates: bool,
}

impl FaultPlan {
    /// Generates random settings for one simulation run. The same seed always gives the same
    /// settings.
    pub(super) fn from_seed(seed: u64) -> Self {
        let rng = &mut Rng::with_seed(seed);
        let list_lag = random_seconds(rng, [0.0, 0.0, 2.0, 8.0, 40.0]);
        let lost = random_probability(rng);
        let hanging = random_probability(rng) / 4.0;
        let plan = Self {
            seed,
            pvcs: rng.u64(1..=4),
            timeout: random_seconds(rng, [10.0, 15.0, 15.0, 60.0]),
            fault_period: random_seconds(rng, [60.0, 300.0, 1200.0]),
            latency: random_seconds(rng, [0.01, 0.1, 0.5]),
            creation_time: random_seconds(rng, [0.0, 1.0, 8.0, 90.0]),
            upload_time: random_seconds(rng, [0.0, 5.0, 600.0]),
            change_time: random_seconds(rng, [0.0, 2.0, 30.0]),
            list_lag,
            lookup_lag: random_seconds(rng, [0.0, 0.0, 3.0, 20.0]).min(list_lag),
            has_tokens: rng.bool(),
            locks_servers: rng.bool(),
            ignores_restore_size: rng.bool(),
            rate_limit: random_probability(rng),
            lost_response: lost,
            lost_creation: lost,
            hanging_lookup: hanging,
            hanging_change: hanging,
            failure: random_probability(rng),
            quota: random_probability(rng),
            restart: random_probability(rng),
            backoff: rng
                .choice([[1, 300], [1, 300], [1, 1800], [900, 1800]])
                .unwrap()
                .map(Duration::from_secs),
            remembers_refusals: rng.bool(),
            restores_in_source_zone: rng.bool(),
            full_zone: random_probability(rng),
            wrong_secret: random_probability(rng),
            deleted_machine: random_probability(rng),
            stuck_volume: random_probability(rng) * 2.0,
            operator: random_probability(rng) * 3.0,
            has_replicas: rng.bool(),
            validates_iops_at_creation: rng.bool(),
            allows_brief_duplicates: false,
        };
        if rng.u8(..6) == 0 { plan.responsive() } else { plan }
    }

    /// Returns a copy of these simulation settings in which the cloud attaches and detaches at
    /// once. A test can then blame any remaining delay on the Controller service.
    pub(super) fn responsive(&self) -> Self {
        Self {
            latency: Duration::from_millis(10),
            change_time: Duration::ZERO,
            list_lag: Duration::ZERO,
            lookup_lag: Duration::ZERO,
            rate_limit: 0.0,
            lost_response: 0.0,
            hanging_lookup: 0.0,
            hanging_change: 0.0,
            ..self.clone()
        }
    }

    /// Returns these simulation settings without the faults that a minimal driver cannot survive,
    /// such as write requests that hang. A minimal driver does not call
    /// `ControllerService::remote`, and never completes a half-created volume.
    pub(super) fn without_remote_faults(self) -> Self {
        Self {
            change_time: Duration::ZERO,
            lookup_lag: Duration::ZERO,
            has_replicas: false,
            has_tokens: false,
            lost_creation: 0.0,
            hanging_change: 0.0,
            failure: 0.0,
            restart: 0.0,
            wrong_secret: 0.0,
            stuck_volume: 0.0,
            allows_brief_duplicates: true,
            ..self
        }
    }

    /// Returns the longest delay until the cloud's API shows a change, as the driver declares it
    /// with `Remote::lag`.
    ///
    /// This is normally the delay of lists. If the cloud has idempotency tokens, which prevent
    /// duplicates despite an outdated list, it is only the delay of reads by ID.
    pub(super) fn declared_lag(&self) -> Duration {
        self.latency + if self.has_tokens { self.lookup_lag } else { self.list_lag }
    }

    /// Returns copies of these simulation settings, each with one fault, one special cloud behavior
    /// or one PVC removed. The test uses them to find a simpler run that still fails.
    pub(super) fn simpler_plans(&self) -> Vec<Self> {
        let changes: [fn(&mut Self); 22] = [
            |plan| plan.pvcs = (plan.pvcs - 1).max(1),
            |plan| plan.rate_limit = 0.0,
            |plan| {
                plan.lost_response = 0.0;
                plan.lost_creation = 0.0;
            },
            |plan| {
                plan.hanging_lookup = 0.0;
                plan.hanging_change = 0.0;
            },
            |plan| plan.failure = 0.0,
            |plan| plan.quota = 0.0,
            |plan| plan.restart = 0.0,
            |plan| {
                plan.list_lag = Duration::ZERO;
                plan.lookup_lag = Duration::ZERO;
            },
            |plan| plan.lookup_lag = Duration::ZERO,
            |plan| plan.has_replicas = false,
            |plan| plan.validates_iops_at_creation = false,
            |plan| plan.creation_time = Duration::ZERO,
            |plan| plan.upload_time = Duration::ZERO,
            |plan| plan.change_time = Duration::ZERO,
            |plan| plan.locks_servers = false,
            |plan| plan.remembers_refusals = false,
            |plan| plan.restores_in_source_zone = false,
            |plan| plan.full_zone = 0.0,
            |plan| plan.wrong_secret = 0.0,
            |plan| plan.deleted_machine = 0.0,
            |plan| plan.stuck_volume = 0.0,
            |plan| plan.operator = 0.0,
        ];
        let changed = changes.into_iter().map(|change| {
            let mut plan = self.clone();
            change(&mut plan);
            plan
        });
        changed.filter(|plan| plan != self).collect()
    }
}

/// Picks one of the given numbers of seconds at random.
fn random_seconds<const N: usize>(rng: &mut Rng, choices: [f64; N]) -> Duration {
    Duration::from_secs_f64(rng.choice(choices).unwrap())
}

/// Picks the probability of a fault at random. Half of the results are 0.
fn random_probability(rng: &mut Rng) -> f64 {
    rng.choice([0.0, 0.0, 0.05, 0.3]).unwrap()
}
