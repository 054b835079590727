//! Reports the state of the pools in the log, in Probe, in NodeGetStorageHealth and in the metrics.
//!
//! The driver stays ready as long as it can read at least one pool.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use csi_identity::{Plugin, Readiness, ReadinessHandle};
use parking_lot::Mutex;

use crate::metrics;
use crate::pool::{PoolHealth, PoolState, PoolStatus};
use crate::pool_set::PoolSet;

const UPDATE_INTERVAL: Duration = Duration::from_secs(1);

/// Copies the health of the pools to the plugin's readiness, and logs each change.
struct HealthReporter {
    pools: PoolSet,
    readiness: ReadinessHandle,
    /// The last reported health of each pool, by pool name. A missing disk that no longer belongs
    /// to any pool has its own entry, under the disk's ID.
    reported: Mutex<BTreeMap<String, PoolHealth>>,
}

/// Reports the health of the pools once, and returns a future that updates the report every second.
pub(crate) fn start(pools: PoolSet, plugin: &Plugin) -> impl Future<Output = !> + use<> {
    let reported = Mutex::default();
    let reporter = Arc::new(HealthReporter { pools, readiness: plugin.readiness(), reported });
    reporter.update();
    let metrics_source = Arc::clone(&reporter);
    plugin.metrics().add_text(move |text| metrics::write(text, metrics_source.statuses()));
    async move {
        loop {
            tokio::time::sleep(UPDATE_INTERVAL).await;
            // The update can block: it reads the disk records, and waits while a call writes one.
            let reporter = Arc::clone(&reporter);
            _ = tokio::task::spawn_blocking(move || reporter.update()).await;
        }
    }
}

impl HealthReporter {
    /// Returns the current status of each pool, by pool name. A missing disk that no longer belongs
    /// to any pool gets its own entry, under the disk's ID and with the state `Missing`.
    fn statuses(&self) -> BTreeMap<String, PoolStatus> {
        let mut statuses = BTreeMap::new();
        for (name, health) in self.reported.lock().iter() {
            let status = match self.pools.all().find(|pool| pool.name == *name) {
                Some(pool) => pool.status(),
                None => PoolStatus::closed(health.clone()),
            };
            statuses.insert(name.clone(), status);
        }
        statuses
    }

    /// Reports each pool whose health has changed, and updates the readiness of the driver.
    fn update(&self) {
        self.pools.record_faulty_pools();
        let mut current = BTreeMap::new();
        for (disk_id, reason) in self.pools.lost_disks() {
            current.insert(disk_id, PoolState::Missing.because(reason));
        }
        for pool in self.pools.all() {
            current.insert(pool.name.clone(), pool.health());
        }
        let mut reported = self.reported.lock();
        for name in reported.keys().filter(|name| !current.contains_key(*name)) {
            self.readiness.set_fault(&format!("pool {name}"), None);
        }
        for (pool, health) in &current {
            if reported.get(pool) == Some(health) {
                continue;
            }
            let reason = &health.reason;
            match health.state {
                PoolState::Ready => tracing::info!(pool, "pool is ready"),
                PoolState::Absent => tracing::info!(pool, reason, "pool is not used"),
                _ => tracing::warn!(pool, reason, "pool has a fault"),
            }
            self.readiness.set_fault(&format!("pool {pool}"), health.fault());
        }
        *reported = current;
        // A full or read-only pool still counts, because it can serve and delete its volumes.
        let readiness = match self.pools.open_pools().next() {
            Some(_) => Readiness::Ready,
            None => Readiness::waiting("no pool can be read"),
        };
        self.readiness.set("pools", readiness);
    }
}
