//! Locks on volumes and snapshots, by name or ID.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};
use tokio::time::timeout;
use tonic::Status;

/// The volumes and snapshots that calls change or use. Waiting calls get a lock in the order in
/// which they came.
#[derive(Clone, Debug, Default)]
#[doc(hidden)]
pub struct Locks(Arc<Mutex<HashMap<String, Arc<RwLock<()>>>>>);

/// Unlocks its volume when it is dropped.
#[derive(Debug, Default)]
#[must_use = "the volume is unlocked when this is dropped"]
#[doc(hidden)]
pub struct Lock {
    _exclusive: Option<OwnedRwLockWriteGuard<()>>,
    _shared: Option<OwnedRwLockReadGuard<()>>,
}

impl Locks {
    /// Takes the exclusive lock on a volume or snapshot.
    ///
    /// # Errors
    ///
    /// ABORTED if any call has a lock on it, even the calling one.
    pub fn try_lock(&self, id: &str) -> Result<Lock, Status> {
        let guard = self.get_or_create(id).try_write_owned().map_err(|_| in_use_error(id))?;
        Ok(Lock { _exclusive: Some(guard), _shared: None })
    }

    /// Takes the exclusive lock, and waits for it if necessary.
    ///
    /// # Errors
    ///
    /// ABORTED if another call still has a lock after `wait`.
    pub async fn lock(&self, id: &str, wait: Duration) -> Result<Lock, Status> {
        if wait.is_zero() {
            return self.try_lock(id);
        }
        let guard = timeout(wait, self.get_or_create(id).write_owned())
            .await
            .map_err(|_| in_use_error(id))?;
        Ok(Lock { _exclusive: Some(guard), _shared: None })
    }

    /// Takes a lock that several calls can have at once, such as all that copy one volume.
    ///
    /// # Errors
    ///
    /// ABORTED if another call still has the exclusive lock after `wait`.
    pub async fn share(&self, id: &str, wait: Duration) -> Result<Lock, Status> {
        let guard = match wait {
            Duration::ZERO => self.get_or_create(id).try_read_owned().ok(),
            _ => timeout(wait, self.get_or_create(id).read_owned()).await.ok(),
        };
        Ok(Lock { _exclusive: None, _shared: Some(guard.ok_or_else(|| in_use_error(id))?) })
    }

    fn get_or_create(&self, id: &str) -> Arc<RwLock<()>> {
        let mut locks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // Drops the locks of calls that have ended.
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        Arc::clone(locks.entry(id.to_owned()).or_default())
    }
}

fn in_use_error(id: &str) -> Status {
    Status::aborted(format!("another operation on {id} is running; repeat the call later"))
}
