//! What the threads of all pools share: when they look at their disks, and which disk each has found.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

/// How long a call or a pool waits for other pools, one of which may hang.
const PATIENCE: Duration = Duration::from_secs(3);

pub(crate) struct Peers {
    state: Mutex<State>,
    changed: Condvar,
    start: Instant,
}

/// A disk that a pool uses, or would use if it had no twin.
#[derive(Clone)]
pub(super) struct Sighting {
    pub(super) disk: String,
    pub(super) generation: u64,
}

struct State {
    /// Rises with each request to look now.
    round: u64,
    pools: BTreeMap<String, Peer>,
}

#[derive(Default)]
struct Peer {
    /// The round in which its last complete look has begun.
    round: u64,
    /// Since when a request is waiting for it.
    owes_since: Option<Instant>,
    has_reported: bool,
    sighting: Option<Sighting>,
}

impl Peers {
    pub(crate) fn new<'a>(pools: impl Iterator<Item = &'a str>) -> Self {
        let pools = pools.map(|name| (name.to_owned(), Peer::default())).collect();
        let state = Mutex::new(State { round: 0, pools });
        Self { state, changed: Condvar::new(), start: Instant::now() }
    }

    /// Makes all pools look at their disks now.
    pub(crate) fn wake(&self) {
        let mut state = self.state.lock();
        state.round += 1;
        for peer in state.pools.values_mut() {
            peer.owes_since.get_or_insert_with(Instant::now);
        }
        self.changed.notify_all();
    }

    /// Waits until all pools have looked since the last [`wake`](Self::wake). A pool that hangs delays
    /// only the calls of the first seconds.
    pub(crate) fn wait(&self) {
        let mut state = self.state.lock();
        let (round, limit) = (state.round, Instant::now() + PATIENCE);
        loop {
            let late = state.pools.values().filter(|peer| peer.round < round);
            let deadline = late.filter_map(|peer| peer.owes_since).max().map(|it| it + PATIENCE);
            match deadline {
                Some(end) if !self.changed.wait_until(&mut state, end.min(limit)).timed_out() => {}
                _ => return,
            }
        }
    }

    pub(super) fn round(&self) -> u64 {
        self.state.lock().round
    }

    /// Ends a look that has begun in `round`, and sleeps until the next look is due.
    pub(super) fn rest(&self, pool: &str, round: u64, interval: Duration) {
        let (mut state, deadline) = (self.state.lock(), Instant::now() + interval);
        let owes_since = (state.round > round).then(Instant::now);
        if let Some(peer) = state.pools.get_mut(pool) {
            (peer.round, peer.owes_since) = (round, owes_since);
        }
        self.changed.notify_all();
        while state.round == round && !self.changed.wait_until(&mut state, deadline).timed_out() {}
    }

    pub(super) fn report(&self, pool: &str, sighting: Option<Sighting>) {
        if let Some(peer) = self.state.lock().pools.get_mut(pool) {
            (peer.has_reported, peer.sighting) = (true, sighting);
        }
        self.changed.notify_all();
    }

    /// Another pool that has found the same disk, with at least this generation.
    pub(super) fn twin(&self, pool: &str, disk: &str, generation: u64) -> Option<String> {
        let mut state = self.state.lock();
        // At the start, the faster pool must not turn the other pool's disk into a stale copy.
        while state.pools.values().any(|peer| !peer.has_reported)
            && !self.changed.wait_until(&mut state, self.start + PATIENCE).timed_out()
        {}
        let is_twin = |it: &Sighting| it.disk == disk && it.generation >= generation;
        let mut others = state.pools.iter().filter(|(name, _)| *name != pool);
        others.find(|(_, peer)| peer.sighting.as_ref().is_some_and(is_twin)).map(|it| it.0.clone())
    }
}
