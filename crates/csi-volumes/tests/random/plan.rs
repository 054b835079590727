//! The habits and faults of the cloud for one seed.

use std::time::Duration;

use fastrand::Rng;

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Plan {
    pub(super) seed: u64,
    pub(super) pvcs: u64,
    /// The time limit of the sidecars.
    pub(super) timeout: Duration,
    /// Faults and restarts stop after this time.
    pub(super) trouble: Duration,

    // The longest times
    pub(super) latency: Duration,
    pub(super) creation: Duration,
    pub(super) upload: Duration,
    /// Of an attach, detach, resize or deletion after its response.
    pub(super) change: Duration,

    pub(super) list_lag: Duration,
    pub(super) lookup_lag: Duration,
    pub(super) has_tokens: bool,
    pub(super) locks_servers: bool,
    pub(super) ignores_restore_size: bool,

    // Probabilities
    pub(super) rate_limit: f64,
    pub(super) lost_response: f64,
    pub(super) lost_creation: f64,
    pub(super) hanging_lookup: f64,
    pub(super) hanging_change: f64,
    pub(super) failure: f64,
    pub(super) quota: f64,
    pub(super) restart: f64,

    /// Whether a second volume may exist for a name until CreateVolume succeeds.
    pub(super) allows_brief_duplicates: bool,
}

impl Plan {
    pub(super) fn of(seed: u64) -> Self {
        let rng = &mut Rng::with_seed(seed);
        let list_lag = seconds(rng, [0.0, 0.0, 2.0, 8.0, 40.0]);
        let (lost, hanging) = (chance(rng), chance(rng) / 4.0);
        Self {
            seed,
            pvcs: rng.u64(1..=4),
            timeout: seconds(rng, [10.0, 15.0, 15.0, 60.0]),
            trouble: seconds(rng, [60.0, 300.0, 1200.0]),
            latency: seconds(rng, [0.01, 0.1, 0.5]),
            creation: seconds(rng, [0.0, 1.0, 8.0, 90.0]),
            upload: seconds(rng, [0.0, 5.0, 600.0]),
            change: seconds(rng, [0.0, 2.0, 30.0]),
            list_lag,
            lookup_lag: seconds(rng, [0.0, 0.0, 3.0, 20.0]).min(list_lag),
            has_tokens: rng.bool(),
            locks_servers: rng.bool(),
            ignores_restore_size: rng.bool(),
            rate_limit: chance(rng),
            lost_response: lost,
            lost_creation: lost,
            hanging_lookup: hanging,
            hanging_change: hanging,
            failure: chance(rng),
            quota: chance(rng),
            restart: chance(rng),
            allows_brief_duplicates: false,
        }
    }

    /// Only what the service can handle for a driver that declares nothing and ignores
    /// `new.unfinished`.
    pub(super) fn mild(self) -> Self {
        Self {
            change: Duration::ZERO,
            lookup_lag: Duration::ZERO,
            has_tokens: false,
            lost_creation: 0.0,
            hanging_change: 0.0,
            failure: 0.0,
            restart: 0.0,
            allows_brief_duplicates: true,
            ..self
        }
    }

    /// With tokens, the driver does not need to know how much the lists lag.
    pub(super) fn declared_lag(&self) -> Duration {
        self.latency + if self.has_tokens { self.lookup_lag } else { self.list_lag }
    }

    pub(super) fn simpler(&self) -> Vec<Self> {
        let changes: [fn(&mut Self); 13] = [
            |plan| plan.pvcs = (plan.pvcs - 1).max(1),
            |plan| plan.rate_limit = 0.0,
            |plan| (plan.lost_response, plan.lost_creation) = (0.0, 0.0),
            |plan| (plan.hanging_lookup, plan.hanging_change) = (0.0, 0.0),
            |plan| plan.failure = 0.0,
            |plan| plan.quota = 0.0,
            |plan| plan.restart = 0.0,
            |plan| (plan.list_lag, plan.lookup_lag) = (Duration::ZERO, Duration::ZERO),
            |plan| plan.lookup_lag = Duration::ZERO,
            |plan| plan.creation = Duration::ZERO,
            |plan| plan.upload = Duration::ZERO,
            |plan| plan.change = Duration::ZERO,
            |plan| plan.locks_servers = false,
        ];
        let changed = changes.into_iter().map(|change| {
            let mut plan = self.clone();
            change(&mut plan);
            plan
        });
        changed.filter(|plan| plan != self).collect()
    }
}

fn seconds<const N: usize>(rng: &mut Rng, choices: [f64; N]) -> Duration {
    Duration::from_secs_f64(rng.choice(choices).unwrap())
}

fn chance(rng: &mut Rng) -> f64 {
    rng.choice([0.0, 0.0, 0.05, 0.3]).unwrap()
}
