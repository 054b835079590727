//! Runs the thread of a pool, which opens the pool while the right disk is mounted, and closes the
//! pool otherwise.
//!
//! A pool is *open* while CSI calls can use it, and *closed* otherwise. A *poll* is one periodic
//! check of the pool's disk.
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
use crate::disk_check::probe::check_disk_is_readable;
use crate::disk_check::verdict::{DiskVerdict, decide};
use crate::host_mounts::PinnedPath;
use crate::image_id::new_disk_id;
use crate::open_pool::{OpenPool, PoolContext};
use crate::pool_setting::PoolSetting;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How often a pool is polled while another driver has locked its directory. The interval is short,
/// so that a new driver takes over as soon as the previous driver exits.
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout for reads that the kernel normally serves from its cache. After this time, the disk
/// counts as hanging.
const CACHE_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for uncached reads, and for work that grows with the number of volumes. After this
/// time, the disk counts as hanging.
const DISK_TIMEOUT: Duration = Duration::from_secs(60);

/// The state of the thread that polls the disk of one pool, and opens and closes that pool.
pub(super) struct PoolWatcher {
    pub(super) pool: Arc<Pool>,
    pub(super) context: Arc<PoolContext>,
    pub(super) coordinator: Arc<PoolCoordinator>,
}

/// The open directory of a pool, with the file lock that keeps other driver processes from using
/// the directory.
struct LockedDir {
    dir: PinnedPath,
    lock: File,
}

impl PoolWatcher {
    /// Checks the pool's disk regularly and forever, and makes the result of each check visible to
    /// other threads.
    pub(super) fn run(self) -> ! {
        loop {
            let round = self.coordinator.current_round();
            let status = self.poll().unwrap_or_else(PoolStatus::closed);
            let state = status.health.state;
            if state == PoolState::Absent {
                self.context.ledgers.remove_account(&self.pool.name);
            }
            self.publish(status);
            let interval =
                if state == PoolState::Busy { BUSY_POLL_INTERVAL } else { POLL_INTERVAL };
            self.coordinator.finish_poll_and_sleep(&self.pool.name, round, interval);
        }
    }

    /// Runs one periodic check of the pool: opens the pool if necessary, does its maintenance, and
    /// returns its new status. If the pool is not usable, the error has its state and the reason.
    fn poll(&self) -> Result<PoolStatus, PoolHealth> {
        let PoolStatus { open_pool, mut usage, .. } = self.pool.status.lock().clone();
        self.set_timeout(CACHE_TIMEOUT);
        let open_pool = match open_pool {
            Some(open_pool) if self.can_stay_open(&open_pool)? => open_pool,
            previous => {
                if let Some(previous) = previous {
                    // The previous `OpenPool` locks the directory until all references are dropped.
                    drop(previous);
                    self.publish(PoolStatus::starting(&self.pool.dir));
                    self.set_timeout(CACHE_TIMEOUT);
                }
                usage = None;
                Arc::new(self.open()?)
            }
        };
        let dir = self.pool.dir.display();
        let health = if !open_pool.is_writable()? {
            PoolState::ReadOnly.because(format!("{dir} is read-only"))
        } else if open_pool.space.free_space()?.is_full() {
            PoolState::Full.because(format!("{dir} is full"))
        } else {
            PoolState::Ready.because("")
        };

        self.set_timeout(DISK_TIMEOUT);
        if let Err(error) = open_pool.maintain(health.state.is_up()) {
            if open_pool.is_still_valid()? {
                return Err(error.into());
            }
            return Ok(PoolStatus::starting(&self.pool.dir));
        }
        let was_just_opened = usage.is_none();
        if was_just_opened {
            // Other pools on this disk must join its ledger before new volumes get its free space.
            self.coordinator.request_poll();
        }
        let usage = match usage {
            Some(usage) if usage.index_version == open_pool.index.version() => usage,
            _ => Arc::new(open_pool.usage()),
        };
        let free_space = Some(open_pool.space.free_space()?);
        Ok(PoolStatus {
            health,
            open_pool: Some(open_pool),
            free_space,
            usage: Some(usage),
            deadline: None,
        })
    }

    /// Returns whether the driver can keep using a pool as it is. Returns false if the pool has to
    /// be checked and opened again, because its disk has changed or the operator has run the
    /// command `confirm-disk`.
    fn can_stay_open(&self, open_pool: &OpenPool) -> Result<bool, Status> {
        let name = &self.pool.name;
        self.coordinator.report_disk(name, open_pool.identity.disk_id(), true);
        Ok(open_pool.is_still_valid()? && self.context.records.confirmation(name).is_none())
    }

    /// Checks the disk in the pool's directory, and prepares the pool for CSI calls. The error
    /// explains why the pool is not usable.
    ///
    /// The function writes nothing to the directory if the expected disk is missing, or if the
    /// directory has an outdated copy.
    fn open(&self) -> Result<OpenPool, PoolHealth> {
        let Pool { name, dir, .. } = &*self.pool;
        let checked = self.lock_and_check_disk();
        let disk_id = checked.as_ref().ok().and_then(|(observed, _)| observed.disk_id.as_deref());
        self.coordinator.report_disk(name, disk_id, false);
        let (mut observed, locked_dir) = checked?;
        let needs_new_id =
            decide(&observed) == DiskVerdict::Cloned || !self.reserve_disk_id(&observed)?;
        let resolved = self.context.host.resolve(dir)?;
        if observed.location.as_ref() != Some(&resolved.location) {
            // A disk was mounted or unmounted since the check. The next poll starts again.
            return Err(PoolStatus::starting(dir).health);
        }
        let LockedDir { dir: pool_dir, lock } = match locked_dir {
            Some(locked_dir) => locked_dir,
            None => lock_dir(resolved.create_dir(dir)?)?,
        };
        check_disk_is_readable(&pool_dir)?;
        if needs_new_id {
            self.replace_disk_id(&pool_dir, &mut observed)?;
        }
        let open_pool = OpenPool::open(&self.context, pool_dir, &resolved, &observed, lock)?;
        self.coordinator.report_disk(name, open_pool.identity.disk_id(), true);
        if observed.is_confirmed {
            tracing::warn!(pool = name, "accepting the disk because of confirm-disk");
            self.context.records.remove_confirmation(name);
        }
        Ok(open_pool)
    }

    /// Locks the pool's directory if it exists, and reads its contents. Fails if another driver
    /// holds the lock, if the expected disk is missing, or if the directory has an outdated copy.
    fn lock_and_check_disk(&self) -> Result<(DiskObservation, Option<LockedDir>), PoolHealth> {
        let Pool { name, dir, .. } = &*self.pool;
        let PoolContext { host, records, .. } = &*self.context;
        let locked_dir = match host.find_dir(dir)? {
            Some(pool_dir) => Some(lock_dir(pool_dir)?),
            None => None,
        };
        self.set_timeout(DISK_TIMEOUT);
        let had_confirmation = records.confirmation(name).is_some();
        let setting = PoolSetting { name: name.clone(), dir: dir.clone() };
        let pool_dir = locked_dir.as_ref().map(|locked_dir| &locked_dir.dir);
        let observed = DiskObservation::read(host, records, &setting, pool_dir)?;
        if had_confirmation && !observed.is_confirmed {
            tracing::warn!(
                pool = name,
                "confirm-disk has no effect: the directory has changed since the command ran"
            );
            records.remove_confirmation(name);
        }
        match PoolHealth::if_refused(&observed) {
            Some(health) => Err(health),
            None => Ok((observed, locked_dir)),
        }
    }

    /// Reserves the ID of the pool's disk for this pool. Returns true if no other pool has a disk
    /// with the same ID.
    ///
    /// If another pool has the ID, the function normally fails. But if the operator has approved
    /// this disk with `confirm-disk`, it returns false, which means that the disk needs a new ID.
    fn reserve_disk_id(&self, observed: &DiskObservation) -> Result<bool, PoolHealth> {
        let Pool { name, dir, .. } = &*self.pool;
        let Some(disk_id) = &observed.disk_id else { return Ok(true) };
        let is_recorded = observed.disk_record().is_some_and(|record| record.dir == *dir);
        match self.coordinator.reserve_disk_id(name, disk_id, is_recorded) {
            Ok(()) => Ok(true),
            Err(_) if observed.is_confirmed => Ok(false),
            Err(other_pool) => Err(PoolState::Failed.because(format!(
                "pool {other_pool} has the same disk-id; unmount the copy, or run \
                 `csi-driver-loop confirm-disk {name}` if these are different disks"
            ))),
        }
    }

    /// Gives a new ID to a disk that has the same ID as another disk. Also removes the file with
    /// the disk's change counter, which belongs to the old ID.
    fn replace_disk_id(
        &self,
        pool_dir: &PinnedPath,
        observed: &mut DiskObservation,
    ) -> Result<(), Status> {
        let Pool { name, dir, .. } = &*self.pool;
        let id = new_disk_id(name);
        if observed.generation.take().is_some() {
            fs::remove_file(pool_dir.join(GENERATION_FILE)).at(dir)?;
        }
        write_disk_id(pool_dir, &id).at(dir)?;
        tracing::warn!(pool = name, old = observed.disk_id, new = id, "duplicate disk ID replaced");
        observed.disk_id = Some(id);
        Ok(())
    }

    /// Makes a new status of the pool visible to other threads. If the new status says that the
    /// pool is not usable, the function first closes the handle that CSI calls have used so far.
    fn publish(&self, status: PoolStatus) {
        let previous = self.pool.status.lock().open_pool.clone();
        if status.open_pool.is_none()
            && let Some(previous) = &previous
        {
            previous.close();
        }
        // Dropping the last reference to an `OpenPool` closes files on its disk, which can hang. So
        // `previous` lives until after the lock is released.
        *self.pool.status.lock() = status;
    }

    /// Sets the time within which the disk must respond to the next steps of the periodic check.
    /// After this time, the pool is reported as hanging.
    ///
    /// If an earlier timeout has already expired, the function does nothing, so the pool stays
    /// hanging until the check ends.
    fn set_timeout(&self, timeout: Duration) {
        let mut status = self.pool.status.lock();
        let now = Instant::now();
        let has_expired = status.deadline.is_some_and(|deadline| deadline < now);
        if !has_expired {
            status.deadline = Some(now + timeout);
        }
    }
}

/// Locks the directory of a pool. Fails with the state `Busy` if another driver holds the lock.
fn lock_dir(dir: PinnedPath) -> Result<LockedDir, PoolHealth> {
    let lock = File::open(&dir).at(dir.display_path())?;
    match lock.try_lock() {
        Ok(()) => Ok(LockedDir { dir, lock }),
        Err(TryLockError::Error(error)) => Err(error).at(dir.display_path())?,
        Err(TryLockError::WouldBlock) => {
            Err(PoolState::Busy.because(format!("another driver uses {dir}")))
        }
    }
}
