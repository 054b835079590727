//! The thread of a pool: it opens the pool when the right disk is there, and closes it when it is not.

use std::fs::{self, File, TryLockError};
use std::sync::Arc;
use std::time::{Duration, Instant};

use csi_node::At;
use tonic::Status;

use super::peers::Peers;
use super::{Health, Pool, Seen, State};
use crate::disk::generation::{GENERATION, write_disk_id};
use crate::disk::observation::Observation;
use crate::disk::probe::read_from_disk;
use crate::disk::verdict::{Verdict, decide};
use crate::host::Pinned;
use crate::id::new_disk;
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
            if matches!(seen.health.state, State::Missing | State::Stale | State::Failed) {
                self.setup.records.enable_files();
            }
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
        self.peers.report(&self.pool.name, store.identity.disk_id(), true);
        Ok(store.is_there()? && self.setup.records.confirmation(&self.pool.name).is_none())
    }

    /// Writes nothing unless the directory has the right disk.
    fn open(&self) -> Result<Store, Health> {
        let Pool { name, dir, .. } = &*self.pool;
        let accepted = self.accept();
        let disk = accepted.as_ref().ok().and_then(|(observed, _)| observed.disk.as_deref());
        self.peers.report(name, disk, false);
        let (mut observed, locked) = accepted?;
        let needs_new_id = decide(&observed) == Verdict::Cloned || !self.claim(&observed)?;
        let resolved = self.setup.host.resolve(dir)?;
        if observed.location.as_ref() != Some(&resolved.location) {
            return Err(Seen::starting(dir).health);
        }
        let (pinned, lock) = locked.map_or_else(|| self.lock(resolved.create_dir(dir)?), Ok)?;
        read_from_disk(&pinned)?;
        if needs_new_id {
            let id = new_disk(name);
            if observed.generation.take().is_some() {
                fs::remove_file(pinned.join(GENERATION)).at(dir)?;
            }
            write_disk_id(&pinned, &id).at(dir)?;
            tracing::warn!(
                pool = name,
                old = observed.disk,
                new = id,
                "duplicate disk ID replaced"
            );
            observed.disk = Some(id);
        }
        let store = Store::open(&self.setup, pinned, &resolved, &observed, lock)?;
        self.peers.report(name, store.identity.disk_id(), true);
        if observed.is_confirmed {
            tracing::warn!(pool = name, "accepting the disk because of confirm-disk");
            self.setup.records.remove_confirmation(name);
        }
        Ok(store)
    }

    /// Locks the directory, if it exists, and fails unless the pool may use it.
    fn accept(&self) -> Result<(Observation, Option<(Pinned, File)>), Health> {
        let Pool { name, dir, .. } = &*self.pool;
        let Setup { host, records, .. } = &*self.setup;
        let locked = host.find_dir(dir)?.map(|dir| self.lock(dir)).transpose()?;
        self.allow(LONG_LIMIT);
        let had_confirmation = records.confirmation(name).is_some();
        let setting = PoolSetting { name: name.clone(), dir: dir.clone() };
        let observed =
            Observation::read(host, records, &setting, locked.as_ref().map(|(dir, _)| dir))?;
        if had_confirmation && !observed.is_confirmed {
            tracing::warn!(
                pool = name,
                "confirm-disk has no effect: the directory has changed since the command ran"
            );
            records.remove_confirmation(name);
        }
        Health::of(&observed).map_or(Ok((observed, locked)), Err)
    }

    /// Returns false if another pool has the same disk ID, and the operator wants both disks.
    fn claim(&self, observed: &Observation) -> Result<bool, Health> {
        let Pool { name, dir, .. } = &*self.pool;
        let Some(disk) = &observed.disk else { return Ok(true) };
        let is_recorded = observed.own_record().is_some_and(|record| record.dir == *dir);
        match self.peers.claim(name, disk, is_recorded) {
            Err(other) if !observed.is_confirmed => Err(State::Failed.because(format!(
                "pool {other} has the same disk-id; unmount the copy, or run \
                 `csi-driver-loop confirm-disk {name}` if these are different disks"
            ))),
            result => Ok(result.is_ok()),
        }
    }

    fn lock(&self, dir: Pinned) -> Result<(Pinned, File), Health> {
        let lock = File::open(&dir).at(dir.shown())?;
        match lock.try_lock() {
            Ok(()) => Ok((dir, lock)),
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
