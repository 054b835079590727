//! Runs the thread of a pool, which opens the pool while the right disk is mounted, and closes the
//! pool otherwise.
//!
//! Each poll of an open pool checks that the disk is still the same, and then does the pool's
//! maintenance. Each poll of a closed pool tries to open the pool, in this order:
//!
//! 1. It locks the directory, so that no other driver changes the contents.
//! 2. It asks `disk_check` whether the directory has the right disk.
//! 3. It reserves the disk ID, so that no other pool of this driver uses a copy of the same disk.
//! 4. It creates the [`OpenPool`]. Nothing is written to the directory before steps 1 to 3 pass.
//!
//! The thread sets a deadline before each access to the disk. If the thread blocks beyond that
//! deadline, other threads see the pool as hanging.

use std::fs::{self, File, TryLockError};
use std::sync::Arc;
use std::time::{Duration, Instant};

use csi_node::At;
use tonic::Status;

use super::coordinator::PoolCoordinator;
use super::{Pool, PoolHealth, PoolState, PoolStatus};
use crate::disk_check::generation::{GENERATION_FILE, write_disk_id};
use crate::disk_check::observation::DiskObservation;
use crate::disk_check::probe::read_from_disk;
use crate::disk_check::verdict::{DiskVerdict, decide};
use crate::host_mounts::PinnedPath;
use crate::image_id::new_disk_id;
use crate::open_pool::{OpenPool, PoolContext};
use crate::pool_setting::PoolSetting;

const INTERVAL: Duration = Duration::from_secs(2);
/// The next driver takes over as soon as the previous driver exits.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout for reads that the kernel normally serves from its cache. After this time, the disk
/// counts as hanging.
const CACHE_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for uncached reads, and for work that grows with the number of volumes. After this
/// time, the disk counts as hanging.
const DISK_TIMEOUT: Duration = Duration::from_secs(60);

/// The state of the thread that polls the disk of one pool, and opens and closes that pool.
pub(super) struct PoolWatcher {
    pub(super) pool: Arc<Pool>,
    pub(super) setup: Arc<PoolContext>,
    pub(super) peers: Arc<PoolCoordinator>,
}

impl PoolWatcher {
    /// Polls the pool's disk forever, and publishes the result of each poll.
    pub(super) fn run(self) -> ! {
        loop {
            let round = self.peers.round();
            let status = self.poll().unwrap_or_else(PoolStatus::closed);
            if matches!(
                status.health.state,
                PoolState::Missing | PoolState::Stale | PoolState::Failed
            ) {
                self.setup.records.enable_files();
            }
            let is_busy = status.health.state == PoolState::Busy;
            self.publish(status);
            self.peers.sleep(
                &self.pool.name,
                round,
                if is_busy { BUSY_INTERVAL } else { INTERVAL },
            );
        }
    }

    /// Opens the pool if necessary, does its maintenance, and returns its new status. The error is
    /// the health of a pool that has to be closed.
    fn poll(&self) -> Result<PoolStatus, PoolHealth> {
        let PoolStatus { store, usage, .. } = self.pool.status.lock().clone();
        self.set_timeout(CACHE_TIMEOUT);
        let (store, usage) = match store {
            Some(store) if self.can_keep(&store)? => (store, usage),
            old => {
                if let Some(old) = old {
                    // The old store still locks the directory.
                    drop(old);
                    self.publish(PoolStatus::starting(&self.pool.dir));
                    self.set_timeout(CACHE_TIMEOUT);
                }
                (Arc::new(self.open()?), None)
            }
        };
        let dir = self.pool.dir.display();
        let health = if !store.is_writable()? {
            PoolState::ReadOnly.because(format!("{dir} is read-only"))
        } else if store.space.free_space()?.is_full() {
            PoolState::Full.because(format!("{dir} is full"))
        } else {
            PoolState::Ready.because("")
        };

        self.set_timeout(DISK_TIMEOUT);
        match store.maintain(health.state.is_up()) {
            Err(_) if !store.is_still_valid()? => return Ok(PoolStatus::starting(&self.pool.dir)),
            result => result?,
        }
        if usage.is_none() {
            // Other pools on this disk have to be in the ledger before its space is given away.
            self.peers.wake();
        }
        let usage = usage.filter(|usage| usage.version == store.index.version());
        let usage = usage.unwrap_or_else(|| Arc::new(store.usage()));
        let free_space = Some(store.space.free_space()?);
        Ok(PoolStatus {
            health,
            store: Some(store),
            free_space,
            usage: Some(usage),
            deadline: None,
        })
    }

    fn can_keep(&self, store: &OpenPool) -> Result<bool, Status> {
        self.peers.report(&self.pool.name, store.identity.disk_id(), true);
        Ok(store.is_still_valid()? && self.setup.records.confirmation(&self.pool.name).is_none())
    }

    /// Checks the disk in the pool's directory, and opens the pool. The error explains why the pool
    /// stays closed.
    ///
    /// The function writes nothing to the directory unless the directory has the right disk.
    fn open(&self) -> Result<OpenPool, PoolHealth> {
        let Pool { name, dir, .. } = &*self.pool;
        let accepted = self.accept();
        let disk = accepted.as_ref().ok().and_then(|(observed, _)| observed.disk.as_deref());
        self.peers.report(name, disk, false);
        let (mut observed, locked) = accepted?;
        let needs_new_id =
            decide(&observed) == DiskVerdict::Cloned || !self.reserve_disk_id(&observed)?;
        let resolved = self.setup.host.resolve(dir)?;
        if observed.location.as_ref() != Some(&resolved.location) {
            // A disk was mounted or unmounted since the check. The next poll starts again.
            return Err(PoolStatus::starting(dir).health);
        }
        let (pinned, lock) = locked.map_or_else(|| self.lock(resolved.create_dir(dir)?), Ok)?;
        read_from_disk(&pinned)?;
        if needs_new_id {
            let id = new_disk_id(name);
            if observed.generation.take().is_some() {
                fs::remove_file(pinned.join(GENERATION_FILE)).at(dir)?;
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
        let store = OpenPool::open(&self.setup, pinned, &resolved, &observed, lock)?;
        self.peers.report(name, store.identity.disk_id(), true);
        if observed.is_confirmed {
            tracing::warn!(pool = name, "accepting the disk because of confirm-disk");
            self.setup.records.remove_confirmation(name);
        }
        Ok(store)
    }

    /// Locks the directory, if it exists, and fails unless the pool may use it.
    fn accept(&self) -> Result<(DiskObservation, Option<(PinnedPath, File)>), PoolHealth> {
        let Pool { name, dir, .. } = &*self.pool;
        let PoolContext { host, records, .. } = &*self.setup;
        let locked = host.find_dir(dir)?.map(|dir| self.lock(dir)).transpose()?;
        self.set_timeout(DISK_TIMEOUT);
        let had_confirmation = records.confirmation(name).is_some();
        let setting = PoolSetting { name: name.clone(), dir: dir.clone() };
        let observed =
            DiskObservation::read(host, records, &setting, locked.as_ref().map(|(dir, _)| dir))?;
        if had_confirmation && !observed.is_confirmed {
            tracing::warn!(
                pool = name,
                "confirm-disk has no effect: the directory has changed since the command ran"
            );
            records.remove_confirmation(name);
        }
        PoolHealth::of(&observed).map_or(Ok((observed, locked)), Err)
    }

    /// Reserves the observed disk ID for this pool, and fails if another pool has the same ID.
    ///
    /// If the operator has confirmed the disk anyway, the function returns false instead of
    /// failing. The disk then needs a new ID.
    fn reserve_disk_id(&self, observed: &DiskObservation) -> Result<bool, PoolHealth> {
        let Pool { name, dir, .. } = &*self.pool;
        let Some(disk) = &observed.disk else { return Ok(true) };
        let is_recorded = observed.own_record().is_some_and(|record| record.dir == *dir);
        match self.peers.reserve_disk_id(name, disk, is_recorded) {
            Err(other) if !observed.is_confirmed => Err(PoolState::Failed.because(format!(
                "pool {other} has the same disk-id; unmount the copy, or run \
                 `csi-driver-loop confirm-disk {name}` if these are different disks"
            ))),
            result => Ok(result.is_ok()),
        }
    }

    fn lock(&self, dir: PinnedPath) -> Result<(PinnedPath, File), PoolHealth> {
        let lock = File::open(&dir).at(dir.display_path())?;
        match lock.try_lock() {
            Ok(()) => Ok((dir, lock)),
            Err(TryLockError::Error(error)) => Err(error).at(dir.display_path())?,
            Err(TryLockError::WouldBlock) => {
                Err(PoolState::Busy.because(format!("another driver uses {dir}")))
            }
        }
    }

    /// Makes a new status of the pool visible to other threads. If the new status has no open pool,
    /// the function closes the previous open pool first.
    fn publish(&self, status: PoolStatus) {
        let old = self.pool.status.lock().store.clone();
        if let Some(old) = old.as_ref().filter(|_| status.store.is_none()) {
            old.close();
        }
        // Dropping the last reference to an `OpenPool` closes files on its disk, which can hang. So
        // `previous` lives until after the lock is released.
        *self.pool.status.lock() = status;
    }

    /// Sets the timeout of the next steps. After a timeout, the disk counts as hanging until the poll ends.
    fn set_timeout(&self, limit: Duration) {
        let (mut status, now) = (self.pool.status.lock(), Instant::now());
        status.deadline = status.deadline.filter(|deadline| *deadline < now).or(Some(now + limit));
    }
}
