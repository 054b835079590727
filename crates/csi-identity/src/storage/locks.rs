//! Locks on volumes and snapshots, by name or ID.
//!
//! A call that changes a volume holds the volume's exclusive lock. A call that only copies from a
//! volume or snapshot holds a shared lock on that source. Volumes and snapshots use the same table
//! of locks, and the locks are not reentrant. A call that cannot get a lock returns ABORTED, and
//! Kubernetes retries the call.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};
use tokio::time::timeout;
use tonic::Status;

/// The table of locks on a driver's volumes and snapshots. Waiting calls get a lock in the order of
/// their arrival. Clones share the table.
#[derive(Clone, Debug, Default)]
#[doc(hidden)]
pub struct Locks(Arc<Mutex<HashMap<String, Arc<RwLock<()>>>>>);

/// A held lock on one volume or snapshot. Dropping this value releases the lock.
#[derive(Debug, Default)]
#[must_use = "the volume is unlocked when this is dropped"]
#[doc(hidden)]
pub struct Lock {
    _exclusive: Option<OwnedRwLockWriteGuard<()>>,
    _shared: Option<OwnedRwLockReadGuard<()>>,
}

impl Locks {
    /// Takes the exclusive lock on a volume or snapshot, without waiting.
    ///
    /// # Errors
    ///
    /// Returns ABORTED if any call holds a lock on `id`, even if that call is the current call.
    pub fn try_lock(&self, id: &str) -> Result<Lock, Status> {
        let guard = self.get_or_create(id).try_write_owned().map_err(|_| in_use_error(id))?;
        Ok(Lock { _exclusive: Some(guard), _shared: None })
    }

    /// Takes the exclusive lock on a volume or snapshot, and waits up to `max_wait` for the lock.
    ///
    /// # Errors
    ///
    /// Returns ABORTED if another call still holds a lock on `id` after `max_wait`.
    pub async fn lock(&self, id: &str, max_wait: Duration) -> Result<Lock, Status> {
        if max_wait.is_zero() {
            return self.try_lock(id);
        }
        let acquire = self.get_or_create(id).write_owned();
        let guard = timeout(max_wait, acquire).await.map_err(|_| in_use_error(id))?;
        Ok(Lock { _exclusive: Some(guard), _shared: None })
    }

    /// Takes a shared lock on a volume or snapshot. Several calls can hold the shared lock at the
    /// same time, for example all calls that clone one volume.
    ///
    /// # Errors
    ///
    /// Returns ABORTED if another call still holds the exclusive lock on `id` after `max_wait`.
    pub async fn share(&self, id: &str, max_wait: Duration) -> Result<Lock, Status> {
        let lock = self.get_or_create(id);
        let guard = if max_wait.is_zero() {
            lock.try_read_owned().ok()
        } else {
            timeout(max_wait, lock.read_owned()).await.ok()
        };
        let guard = guard.ok_or_else(|| in_use_error(id))?;
        Ok(Lock { _exclusive: None, _shared: Some(guard) })
    }

    /// Returns the lock for `id`, and adds the lock to the table if it is missing.
    fn get_or_create(&self, id: &str) -> Arc<RwLock<()>> {
        let mut locks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // Remove the locks that no call holds or waits for, so that the table does not grow.
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        Arc::clone(locks.entry(id.to_owned()).or_default())
    }
}

/// Returns the ABORTED status for a volume or snapshot that another call has locked.
fn in_use_error(id: &str) -> Status {
    Status::aborted(format!("another operation on {id} is running; repeat the call later"))
}
