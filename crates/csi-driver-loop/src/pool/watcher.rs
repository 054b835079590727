//! The thread of a pool: it opens the pool when the right disk is there, and closes it when it is not.

use std::fs::{File, TryLockError};
use std::sync::Arc;
use std::time::{Duration, Instant};

use csi_node::At;
use tonic::Status;

use super::peers::{Peers, Sighting};
use super::{Health, Pool, Seen, State};
use crate::disk::evidence::{Inspection, inspect, open_dir};
use crate::disk::probe::read_from_disk;
use crate::disk::verdict::decide;
use crate::host::Pinned;
use crate::setting::PoolSetting;
use crate::store::{Setup, Store};

const INTERVAL: Duration = Duration::from_secs(2);
/// The next driver takes over as soon as the last one ends.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
/// A disk hangs if it takes longer for what the kernel has cached.
const SHORT_LIMIT: Duration = Duration::from_secs(10);
/// The same for reading from it, and for work that grows with the volumes.
const LONG_LIMIT: Duration = Duration::from_secs(60);

pub(super) struct Watcher {
    pub(super) pool: Arc<Pool>,
    pub(super) setup: Arc<Setup>,
    pub(super) peers: Arc<Peers>,
}

impl Watcher {
    pub(super) fn run(self) -> ! {
        loop {
            let round = self.peers.round();
            let seen = self.look().unwrap_or_else(Seen::closed);
            let is_busy = seen.health.state == State::Busy;
            self.publish(seen);
            self.peers.rest(&self.pool.name, round, if is_busy { BUSY_INTERVAL } else { INTERVAL });
        }
    }

    fn look(&self) -> Result<Seen, Health> {
        let Seen { store, usage, .. } = self.pool.seen.lock().clone();
        self.allow(SHORT_LIMIT);
        let (store, usage) = match store {
            Some(store) if self.can_keep(&store)? => (store, usage),
            old => {
                if let Some(old) = old {
                    // Its lock is in the way.
                    drop(old);
                    self.publish(Seen::starting(&self.pool.dir));
                    self.allow(SHORT_LIMIT);
                }
                (Arc::new(self.open()?), None)
            }
        };
        let dir = self.pool.dir.display();
        let health = if !store.is_writable()? {
            State::ReadOnly.because(format!("{dir} is read-only"))
        } else if store.space.free_space()?.is_full() {
            State::Full.because(format!("{dir} is full"))
        } else {
            State::Ready.because("")
        };

        self.allow(LONG_LIMIT);
        match store.maintain(health.state.is_up()) {
            Err(_) if !store.is_there()? => return Ok(Seen::starting(&self.pool.dir)),
            result => result?,
        }
        if usage.is_none() {
            // Other pools on this disk have to be in the ledger before its space is given away.
            self.peers.wake();
        }
        let usage = usage.filter(|usage| usage.version == store.index.version());
        let usage = usage.unwrap_or_else(|| Arc::new(store.usage()));
        let free_space = Some(store.space.free_space()?);
        Ok(Seen { health, store: Some(store), free_space, usage: Some(usage), deadline: None })
    }

    fn can_keep(&self, store: &Store) -> Result<bool, Status> {
        let (pool, generation) = (&self.pool.name, store.record.generation());
        let disk = store.record.disk_id();
        self.peers.report(pool, disk.map(|disk| Sighting { disk: disk.to_owned(), generation }));
        Ok(store.is_there()?
            && self.setup.notes.confirmation(pool).is_none()
            && disk.is_none_or(|disk| self.peers.twin(pool, disk, generation).is_none()))
    }

    /// Writes nothing unless the directory has the right disk.
    fn open(&self) -> Result<Store, Health> {
        let Pool { name, dir, .. } = &*self.pool;
        let accepted = self.accept();
        let sighting = accepted.as_ref().ok().and_then(|(found, _)| {
            let generation = found.evidence.generation.as_ref().map_or(0, |it| it.number);
            Some(Sighting { disk: found.evidence.disk.clone()?, generation })
        });
        self.peers.report(name, sighting.clone());
        let (mut found, lock) = accepted?;
        if let Some(twin) = sighting.and_then(|it| self.peers.twin(name, &it.disk, 0)) {
            let reason =
                format!("pool {twin} has the same disk-id; keep only one of the two copies");
            return Err(State::Failed.because(reason));
        }
        let place =
            found.place.take().ok_or_else(|| Status::internal("cannot find the pool's mount"))?;
        let (pinned, lock) = match found.dir.take().zip(lock) {
            Some(locked) => locked,
            None => {
                let pinned = place.create_dir(dir)?;
                let lock = self.lock(&pinned)?;
                (pinned, lock)
            }
        };
        read_from_disk(&pinned)?;
        let is_confirmed = found.evidence.is_confirmed;
        let store = Store::open(&self.setup, pinned, place, found, lock)?;
        if is_confirmed {
            tracing::warn!(pool = name, "accepting the disk because of confirm-disk");
            self.setup.notes.remove_confirmation(name);
        }
        Ok(store)
    }

    /// Locks the directory, if it exists, and fails unless the pool may use it.
    fn accept(&self) -> Result<(Inspection, Option<File>), Health> {
        let Pool { name, dir, .. } = &*self.pool;
        let Setup { host, notes, .. } = &*self.setup;
        let pinned = open_dir(host, dir)?;
        let lock = pinned.as_ref().map(|dir| self.lock(dir)).transpose()?;
        self.allow(LONG_LIMIT);
        let had_confirmation = notes.confirmation(name).is_some();
        let found =
            inspect(host, notes, &PoolSetting { name: name.clone(), dir: dir.clone() }, pinned)?;
        if had_confirmation && !found.evidence.is_confirmed {
            tracing::warn!(
                pool = name,
                "confirm-disk has no effect: the directory has changed since the command ran"
            );
            notes.remove_confirmation(name);
        }
        Health::of(decide(&found.evidence)).map_or(Ok((found, lock)), Err)
    }

    fn lock(&self, dir: &Pinned) -> Result<File, Health> {
        let lock = File::open(dir).at(dir.shown())?;
        match lock.try_lock() {
            Ok(()) => Ok(lock),
            Err(TryLockError::Error(error)) => Err(error).at(dir.shown())?,
            Err(TryLockError::WouldBlock) => {
                Err(State::Busy.because(format!("another driver uses {dir}")))
            }
        }
    }

    fn publish(&self, seen: Seen) {
        let old = self.pool.seen.lock().store.clone();
        if let Some(old) = old.as_ref().filter(|_| seen.store.is_none()) {
            old.close();
        }
        // Dropping the last store closes files on its disk, so `old` outlives the lock.
        *self.pool.seen.lock() = seen;
    }

    /// Sets the time for the next steps. A disk that was too late does not count as well before the end.
    fn allow(&self, limit: Duration) {
        let (mut seen, now) = (self.pool.seen.lock(), Instant::now());
        seen.deadline = seen.deadline.filter(|it| *it < now).or(Some(now + limit));
    }
}
