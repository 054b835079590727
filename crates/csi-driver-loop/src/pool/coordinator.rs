//! What the threads of all pools share: when they poll their disks, and which disk each has found.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

/// How long a call or a pool waits for other pools, one of which may hang.
const MAX_WAIT: Duration = Duration::from_secs(3);

pub(crate) struct PoolCoordinator {
    state: Mutex<CoordinatorState>,
    changed: Condvar,
    start: Instant,
}

struct CoordinatorState {
    /// Rises with each request to poll now.
    round: u64,
    pools: BTreeMap<String, PollProgress>,
}

#[derive(Default)]
struct PollProgress {
    /// The round in which its last complete poll has begun.
    round: u64,
    /// Since when a requested poll is pending.
    requested_at: Option<Instant>,
    has_reported: bool,
    /// The ID of the disk in its directory.
    disk: Option<String>,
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

    /// Reserves a reported disk ID for a pool, or returns another pool that has the same ID. An open
    /// pool keeps its ID. Otherwise the pool wins in which the node has recorded the disk.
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
