//! Reports the state of the pools in the log, in Probe, in NodeGetStorageHealth and in the metrics.
//!
//! The driver stays ready as long as it can read at least one pool.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use csi_identity::{Plugin, Readiness, ReadinessHandle};
use parking_lot::Mutex;

use crate::metrics;
use crate::pool::{PoolHealth, PoolState, PoolStatus};
use crate::pool_set::PoolSet;

const INTERVAL: Duration = Duration::from_secs(1);

/// Copies the health of the pools to the plugin's readiness, and logs each change.
struct HealthReporter {
    pools: PoolSet,
    readiness: ReadinessHandle,
    /// By the name of each pool, or the ID of a lost disk.
    last: Mutex<BTreeMap<String, PoolHealth>>,
}

/// Reports the health of the pools once, and returns a future that updates the report every second.
pub(crate) fn start(pools: PoolSet, plugin: &Plugin) -> impl Future<Output = Infallible> + use<> {
    let last = Mutex::default();
    let report = Arc::new(HealthReporter { pools, readiness: plugin.readiness(), last });
    report.update();
    let shown = Arc::clone(&report);
    plugin.metrics().add_text(move |text| metrics::write(text, shown.all()));
    async move {
        loop {
            tokio::time::sleep(INTERVAL).await;
            // It reads the records, and has to wait while a call writes one.
            let report = Arc::clone(&report);
            _ = tokio::task::spawn_blocking(move || report.update()).await;
        }
    }
}

impl HealthReporter {
    /// Each pool as it is now, and each lost disk as one that is missing.
    fn all(&self) -> Vec<(String, PoolStatus)> {
        let status = |(name, health): (&String, &PoolHealth)| {
            let pool = self.pools.all().find(|pool| pool.name == *name);
            (
                name.clone(),
                pool.map_or_else(|| PoolStatus::closed(health.clone()), |pool| pool.status()),
            )
        };
        self.last.lock().iter().map(status).collect()
    }

    /// Reports each pool whose health has changed, and updates the readiness of the driver.
    fn update(&self) {
        self.pools.record_faulty_pools();
        let lost = self.pools.lost_disks().into_iter();
        let lost = lost.map(|(disk, reason)| (disk, PoolState::Missing.because(reason)));
        let pools = self.pools.all().map(|pool| (pool.name.clone(), pool.health()));
        let (new, mut last) = (BTreeMap::from_iter(lost.chain(pools)), self.last.lock());
        for name in last.keys().filter(|name| !new.contains_key(*name)) {
            self.readiness.set_fault(&format!("pool {name}"), None);
        }
        for (pool, health) in new.iter().filter(|(name, health)| last.get(*name) != Some(health)) {
            let reason = &health.reason;
            match health.state {
                PoolState::Ready => tracing::info!(pool, "pool is ready"),
                PoolState::Absent => tracing::info!(pool, reason, "pool is not used"),
                _ => tracing::warn!(pool, reason, "pool has a fault"),
            }
            self.readiness.set_fault(&format!("pool {pool}"), health.fault());
        }
        *last = new;
        // A full or read-only pool still counts: it can serve and delete its volumes.
        let readiness = match self.pools.stores().next() {
            Some(_) => Readiness::Ready,
            None => Readiness::waiting("no pool can be read"),
        };
        self.readiness.set("pools", readiness);
    }
}
