//! A named directory for images, and its health.
//!
//! Each pool has a thread that polls its disk. Everything else reads the result of the last poll, so
//! Probe, health and metrics agree, and none of them waits for a disk that hangs.

pub(crate) mod coordinator;
mod watcher;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Instant;

use csi_identity::Fault;
use parking_lot::Mutex;
use tonic::Status;

use self::coordinator::PoolCoordinator;
use self::watcher::PoolWatcher;
use crate::disk_check::observation::DiskObservation;
use crate::disk_check::verdict::{DiskVerdict, decide};
use crate::open_pool::usage::PoolUsage;
use crate::open_pool::{OpenPool, PoolContext};
use crate::pool_setting::PoolSetting;
use crate::space::FreeSpace;

pub(crate) struct Pool {
    pub(crate) name: String,
    pub(crate) dir: PathBuf,
    status: Mutex<PoolStatus>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum PoolState {
    Ready,
    Full,
    ReadOnly,
    /// Its disk was here, and is not mounted.
    Missing,
    /// Its directory has a copy of the disk that is outdated, or may be.
    Stale,
    /// Its disk returns errors.
    Failed,
    Hanging,
    /// Another driver has it.
    Busy,
    Starting,
    /// This node never had it, which is not a fault.
    Absent,
}

#[derive(Clone, PartialEq)]
pub(crate) struct PoolHealth {
    pub(crate) state: PoolState,
    /// Empty if it is ready.
    pub(crate) reason: String,
    /// The disk ID in a directory that the pool refuses.
    pub(crate) refused_disk: Option<String>,
}

/// The result of the last poll.
#[derive(Clone)]
pub(crate) struct PoolStatus {
    pub(crate) health: PoolHealth,
    pub(crate) store: Option<Arc<OpenPool>>,
    pub(crate) free_space: Option<FreeSpace>,
    pub(crate) usage: Option<Arc<PoolUsage>>,
    /// During a poll, the time by which the disk must respond.
    deadline: Option<Instant>,
}

impl PoolState {
    /// All but `Absent`, with their names in metrics.
    pub(crate) const NAMES: [(Self, &str); 9] = [
        (Self::Ready, "ready"),
        (Self::Full, "full"),
        (Self::ReadOnly, "read_only"),
        (Self::Missing, "missing"),
        (Self::Stale, "stale"),
        (Self::Failed, "failed"),
        (Self::Hanging, "hanging"),
        (Self::Busy, "busy"),
        (Self::Starting, "starting"),
    ];

    /// Whether pods can write to its volumes. On a full disk, thick volumes still have their space.
    pub(crate) fn is_up(self) -> bool {
        matches!(self, Self::Ready | Self::Full)
    }

    pub(crate) fn because(self, reason: impl Into<String>) -> PoolHealth {
        PoolHealth { state: self, reason: reason.into(), refused_disk: None }
    }
}

impl PoolHealth {
    /// None if the pool may use its directory.
    pub(crate) fn of(observed: &DiskObservation) -> Option<Self> {
        let health = match decide(observed) {
            DiskVerdict::Accepted | DiskVerdict::Cloned => return None,
            DiskVerdict::Absent(reason) => PoolState::Absent.because(reason),
            DiskVerdict::Missing(reason) => PoolState::Missing.because(reason),
            DiskVerdict::Stale(reason) => PoolState::Stale.because(reason),
        };
        Some(Self { refused_disk: observed.disk.clone(), ..health })
    }

    pub(crate) fn fault(&self) -> Option<Fault> {
        match self.state {
            PoolState::Ready | PoolState::Absent => None,
            PoolState::Full | PoolState::ReadOnly => Some(Fault::Degraded(self.reason.clone())),
            _ => Some(Fault::Unreachable(self.reason.clone())),
        }
    }
}

impl From<Status> for PoolHealth {
    fn from(error: Status) -> Self {
        PoolState::Failed.because(error.message())
    }
}

impl PoolStatus {
    pub(crate) fn closed(health: PoolHealth) -> Self {
        Self { health, store: None, free_space: None, usage: None, deadline: None }
    }

    fn starting(dir: &Path) -> Self {
        Self::closed(PoolState::Starting.because(format!("{} is being opened", dir.display())))
    }
}

impl Pool {
    pub(crate) fn start(
        setting: PoolSetting,
        setup: &Arc<PoolContext>,
        peers: &Arc<PoolCoordinator>,
    ) -> io::Result<Arc<Self>> {
        let PoolSetting { name, dir } = setting;
        let pool = Arc::new(Self { status: Mutex::new(PoolStatus::starting(&dir)), name, dir });
        let (setup, peers) = (Arc::clone(setup), Arc::clone(peers));
        let watcher = PoolWatcher { pool: Arc::clone(&pool), setup, peers };
        thread::Builder::new().name("pool".into()).spawn(move || watcher.run())?;
        Ok(pool)
    }

    /// Does no I/O.
    pub(crate) fn status(&self) -> PoolStatus {
        let status = self.status.lock();
        if status.deadline.is_some_and(|deadline| deadline < Instant::now()) {
            let reason = format!("{} does not respond", self.dir.display());
            return PoolStatus::closed(PoolState::Hanging.because(reason));
        }
        status.clone()
    }

    pub(crate) fn health(&self) -> PoolHealth {
        self.status().health
    }

    /// The open directory, or why the pool is closed.
    pub(crate) fn store(&self) -> Result<Arc<OpenPool>, String> {
        let PoolStatus { store, health, .. } = self.status();
        store.ok_or_else(|| self.describe(&health))
    }

    /// The open directory, or why the pool accepts no new images.
    pub(crate) fn writable(&self) -> Result<Arc<OpenPool>, String> {
        let PoolStatus { store, health, .. } = self.status();
        store.filter(|_| health.state.is_up()).ok_or_else(|| self.describe(&health))
    }

    pub(crate) fn describe(&self, health: &PoolHealth) -> String {
        format!("pool {}: {}", self.name, health.reason)
    }
}
