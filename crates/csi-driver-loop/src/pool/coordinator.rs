//! Coordinates the threads of all pools: when they poll their disks, and which disk ID each uses.
//!
//! Each thread polls at its own interval. A call that needs fresh results requests a *round*: all
//! threads then poll at once, and the call can wait until each has finished a poll that began after
//! the request. No wait takes longer than [`MAX_WAIT`], because any disk may hang.
//!
//! Two open pools must never have the same disk ID. So each thread reports the ID that it has
//! found, and reserves that ID before it opens its pool.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

/// The maximum time that a CSI call or a pool's background thread waits for other pools to check
/// their disks. The limit is necessary because a disk may hang.
const MAX_WAIT: Duration = Duration::from_secs(3);

/// Coordinates the background threads that check the disks of the pools, one thread for each pool.
/// CSI calls use it to request an immediate check, and the threads use it to detect two disks with
/// the same ID.
pub(crate) struct PoolCoordinator {
    state: Mutex<CoordinatorState>,
    changed: Condvar,
    started_at: Instant,
}

struct CoordinatorState {
    /// The number of times that all pools have been asked to poll their disks immediately.
    round: u64,
    pools: BTreeMap<String, PollProgress>,
}

/// The progress of the background thread that regularly checks one pool's disk, and the ID of the
/// disk that the thread has found.
#[derive(Default)]
struct PollProgress {
    /// The sequence number of the last request for an immediate disk check that this pool has
    /// completed.
    finished_round: u64,
    /// The time at which this pool was asked to check its disk immediately, or `None` if the pool
    /// has completed all requested checks.
    requested_at: Option<Instant>,
    /// Whether the pool's thread has inspected its directory at least once since the driver
    /// started.
    has_reported: bool,
    /// The ID of the disk in the pool's directory, or `None` if the disk has no ID or the driver
    /// has rejected the disk.
    disk_id: Option<String>,
    /// Whether the pool uses its disk or is about to use it. No other pool may then use a disk with
    /// the same ID.
    is_open: bool,
}

impl PoolCoordinator {
    pub(crate) fn new<'a>(pool_names: impl Iterator<Item = &'a str>) -> Self {
        let pools = pool_names.map(|name| (name.to_owned(), PollProgress::default())).collect();
        let state = Mutex::new(CoordinatorState { round: 0, pools });
        Self { state, changed: Condvar::new(), started_at: Instant::now() }
    }

    /// Wakes the threads of all pools, so that they poll their disks now.
    pub(crate) fn request_poll(&self) {
        let mut state = self.state.lock();
        state.round += 1;
        for progress in state.pools.values_mut() {
            progress.requested_at.get_or_insert_with(Instant::now);
        }
        self.changed.notify_all();
    }

    /// Waits until each pool has finished the disk check that [`request_poll`](Self::request_poll)
    /// last requested.
    ///
    /// The wait takes at most [`MAX_WAIT`]. Once the check of a hanging disk has been pending for
    /// that long, later CSI calls no longer wait for it.
    pub(crate) fn wait_for_requested_polls(&self) {
        let mut state = self.state.lock();
        let round = state.round;
        let call_deadline = Instant::now() + MAX_WAIT;
        loop {
            let pending = state.pools.values().filter(|progress| progress.finished_round < round);
            let latest_request = pending.filter_map(|progress| progress.requested_at).max();
            let Some(latest_request) = latest_request else { return };
            let deadline = call_deadline.min(latest_request + MAX_WAIT);
            if self.changed.wait_until(&mut state, deadline).timed_out() {
                return;
            }
        }
    }

    /// Returns how many times all pools have been asked to poll their disks immediately.
    pub(super) fn current_round(&self) -> u64 {
        self.state.lock().round
    }

    /// Records that a pool has finished checking its disk. Then sleeps for `interval`, or until an
    /// immediate check is requested.
    ///
    /// `round` is the number of requests that had been made before the finished check began, from
    /// [`current_round`](Self::current_round).
    pub(super) fn finish_poll_and_sleep(&self, pool: &str, round: u64, interval: Duration) {
        let mut state = self.state.lock();
        let deadline = Instant::now() + interval;
        let requested_at = (state.round > round).then(Instant::now);
        if let Some(progress) = state.pools.get_mut(pool) {
            progress.finished_round = round;
            progress.requested_at = requested_at;
        }
        self.changed.notify_all();
        while state.round == round {
            if self.changed.wait_until(&mut state, deadline).timed_out() {
                break;
            }
        }
    }

    /// Records which disk ID a pool has found in its directory, and whether the pool is open.
    pub(super) fn report_disk(&self, pool: &str, disk_id: Option<&str>, is_open: bool) {
        if let Some(progress) = self.state.lock().pools.get_mut(pool) {
            progress.has_reported = true;
            progress.disk_id = disk_id.map(str::to_owned);
            progress.is_open = is_open;
        }
        self.changed.notify_all();
    }

    /// Reserves a disk ID for a pool, so that two pools never use disks with the same ID. The error
    /// is the name of another pool that has priority for this ID.
    ///
    /// A pool that already uses the ID has priority. Next comes the pool in whose directory the
    /// node last saw this ID, and `is_recorded` says whether that is `pool`.
    pub(super) fn reserve_disk_id(
        &self,
        pool: &str,
        disk_id: &str,
        is_recorded: bool,
    ) -> Result<(), String> {
        let mut state = self.state.lock();
        // At startup, a pool that has not reported yet may have the recorded disk.
        while !is_recorded && state.pools.values().any(|progress| !progress.has_reported) {
            if self.changed.wait_until(&mut state, self.started_at + MAX_WAIT).timed_out() {
                break;
            }
        }
        for (other_pool, progress) in &state.pools {
            let has_same_id = other_pool != pool && progress.disk_id.as_deref() == Some(disk_id);
            if has_same_id && (progress.is_open || !is_recorded) {
                return Err(other_pool.clone());
            }
        }
        if let Some(progress) = state.pools.get_mut(pool) {
            progress.is_open = true;
        }
        Ok(())
    }
}
