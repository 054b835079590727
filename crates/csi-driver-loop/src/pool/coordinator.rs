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

/// How long a call or a pool's thread waits for the threads of other pools, whose disks may hang.
const MAX_WAIT: Duration = Duration::from_secs(3);

/// The shared state through which calls wake the threads of all pools, and through which these
/// threads detect duplicate disk IDs.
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

/// The progress of one pool's thread, and the disk that the thread has found.
#[derive(Default)]
struct PollProgress {
    /// The number of poll requests that had been made when the pool's last finished poll began.
    finished_round: u64,
    /// The time since which a requested poll of this pool is pending, or `None` if none is pending.
    requested_at: Option<Instant>,
    /// Whether the pool's thread has inspected its directory at least once since the driver
    /// started.
    has_reported: bool,
    /// The ID of the disk in the pool's directory, unless the pool has refused that disk.
    disk_id: Option<String>,
    /// Whether the pool is open, or has reserved its disk ID in order to open.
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

    /// Waits until all pools have polled their disks since the last
    /// [`request_poll`](Self::request_poll).
    ///
    /// A pool that hangs delays calls only during the first [`MAX_WAIT`] after the request.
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

    /// Records that a pool has finished a poll, and sleeps for `interval` or until the next poll is
    /// requested. `round` is the value of [`current_round`](Self::current_round) before the poll.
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

    /// Reserves a disk ID for a pool, or fails with the name of another pool that has the same ID.
    ///
    /// A pool that is already open keeps its ID. Otherwise, the ID goes to the pool in whose
    /// directory the node has recorded the disk. `is_recorded` says whether `pool` is that pool.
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
