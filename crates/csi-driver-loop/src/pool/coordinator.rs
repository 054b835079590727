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
    start: Instant,
}

struct CoordinatorState {
    /// The number of times that all pools have been asked to poll their disks immediately.
    round: u64,
    pools: BTreeMap<String, PollProgress>,
}

/// The progress of one pool's thread, and the disk that the thread has found.
#[derive(Default)]
struct PollProgress {
    /// The round in which its last complete poll has begun.
    round: u64,
    /// The time since which a requested poll of this pool is pending, or `None` if none is pending.
    requested_at: Option<Instant>,
    /// Whether the pool's thread has inspected its directory at least once since the driver
    /// started.
    has_reported: bool,
    /// The ID of the disk in its directory.
    disk: Option<String>,
    /// Whether the pool is open, or has reserved its disk ID in order to open.
    is_open: bool,
}

impl PoolCoordinator {
    pub(crate) fn new<'a>(pools: impl Iterator<Item = &'a str>) -> Self {
        let pools = pools.map(|name| (name.to_owned(), PollProgress::default())).collect();
        let state = Mutex::new(CoordinatorState { round: 0, pools });
        Self { state, changed: Condvar::new(), start: Instant::now() }
    }

    /// Makes all pools poll their disks now.
    pub(crate) fn wake(&self) {
        let mut state = self.state.lock();
        state.round += 1;
        for peer in state.pools.values_mut() {
            peer.requested_at.get_or_insert_with(Instant::now);
        }
        self.changed.notify_all();
    }

    /// Waits until all pools have polled since the last [`wake`](Self::wake). A pool that hangs delays
    /// only the calls of the first seconds.
    pub(crate) fn wait(&self) {
        let mut state = self.state.lock();
        let (round, limit) = (state.round, Instant::now() + MAX_WAIT);
        loop {
            let late = state.pools.values().filter(|peer| peer.round < round);
            let deadline =
                late.filter_map(|peer| peer.requested_at).max().map(|time| time + MAX_WAIT);
            match deadline {
                Some(end) if !self.changed.wait_until(&mut state, end.min(limit)).timed_out() => {}
                _ => return,
            }
        }
    }

    pub(super) fn round(&self) -> u64 {
        self.state.lock().round
    }

    /// Ends a poll that has begun in `round`, and sleeps until the next poll is due.
    pub(super) fn sleep(&self, pool: &str, round: u64, interval: Duration) {
        let (mut state, deadline) = (self.state.lock(), Instant::now() + interval);
        let requested_at = (state.round > round).then(Instant::now);
        if let Some(peer) = state.pools.get_mut(pool) {
            (peer.round, peer.requested_at) = (round, requested_at);
        }
        self.changed.notify_all();
        while state.round == round && !self.changed.wait_until(&mut state, deadline).timed_out() {}
    }

    pub(super) fn report(&self, pool: &str, disk: Option<&str>, is_open: bool) {
        if let Some(peer) = self.state.lock().pools.get_mut(pool) {
            (peer.has_reported, peer.disk, peer.is_open) = (true, disk.map(str::to_owned), is_open);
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
        disk: &str,
        is_recorded: bool,
    ) -> Result<(), String> {
        let mut state = self.state.lock();
        while !is_recorded
            && state.pools.values().any(|peer| !peer.has_reported)
            && !self.changed.wait_until(&mut state, self.start + MAX_WAIT).timed_out()
        {}
        let is_rival = |peer: &PollProgress| {
            peer.disk.as_deref() == Some(disk) && (peer.is_open || !is_recorded)
        };
        if let Some((other, _)) =
            state.pools.iter().find(|(name, peer)| *name != pool && is_rival(peer))
        {
            return Err(other.clone());
        }
        state.pools.entry(pool.to_owned()).and_modify(|peer| peer.is_open = true);
        Ok(())
    }
}
