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

use self::coordinator::Peers;
use self::watcher::Watcher;
use crate::disk_check::observation::Observation;
use crate::disk_check::verdict::{Verdict, decide};
use crate::open_pool::usage::Usage;
use crate::open_pool::{Setup, Store};
use crate::pool_setting::PoolSetting;
use crate::space::FreeSpace;

pub(crate) struct Pool {
    pub(crate) name: String,
    pub(crate) dir: PathBuf,
    status: Mutex<PoolStatus>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum State {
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
pub(crate) struct Health {
    pub(crate) state: State,
    /// Empty if it is ready.
    pub(crate) reason: String,
    /// The disk ID in a directory that the pool refuses.
    pub(crate) refused_disk: Option<String>,
}

/// The result of the last poll.
#[derive(Clone)]
pub(crate) struct PoolStatus {
    pub(crate) health: Health,
    pub(crate) store: Option<Arc<Store>>,
    pub(crate) free_space: Option<FreeSpace>,
    pub(crate) usage: Option<Arc<Usage>>,
    /// During a poll, the time by which the disk must respond.
    deadline: Option<Instant>,
}

impl State {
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

    pub(crate) fn because(self, reason: impl Into<String>) -> Health {
        Health { state: self, reason: reason.into(), refused_disk: None }
    }
}

impl Health {
    /// None if the pool may use its directory.
    pub(crate) fn of(observed: &Observation) -> Option<Self> {
        let health = match decide(observed) {
            Verdict::Accepted | Verdict::Cloned => return None,
            Verdict::Absent(reason) => State::Absent.because(reason),
            Verdict::Missing(reason) => State::Missing.because(reason),
            Verdict::Stale(reason) => State::Stale.because(reason),
        };
        Some(Self { refused_disk: observed.disk.clone(), ..health })
    }

    pub(crate) fn fault(&self) -> Option<Fault> {
        match self.state {
            State::Ready | State::Absent => None,
            State::Full | State::ReadOnly => Some(Fault::Degraded(self.reason.clone())),
            _ => Some(Fault::Unreachable(self.reason.clone())),
        }
    }
}

impl From<Status> for Health {
    fn from(error: Status) -> Self {
        State::Failed.because(error.message())
    }
}

impl PoolStatus {
    pub(crate) fn closed(health: Health) -> Self {
        Self { health, store: None, free_space: None, usage: None, deadline: None }
    }

    fn starting(dir: &Path) -> Self {
        Self::closed(State::Starting.because(format!("{} is being opened", dir.display())))
    }
}

impl Pool {
    pub(crate) fn start(
        setting: PoolSetting,
        setup: &Arc<Setup>,
        peers: &Arc<Peers>,
    ) -> io::Result<Arc<Self>> {
        let PoolSetting { name, dir } = setting;
        let pool = Arc::new(Self { status: Mutex::new(PoolStatus::starting(&dir)), name, dir });
        let (setup, peers) = (Arc::clone(setup), Arc::clone(peers));
        let watcher = Watcher { pool: Arc::clone(&pool), setup, peers };
        thread::Builder::new().name("pool".into()).spawn(move || watcher.run())?;
        Ok(pool)
    }

    /// Does no I/O.
    pub(crate) fn status(&self) -> PoolStatus {
        let status = self.status.lock();
        if status.deadline.is_some_and(|deadline| deadline < Instant::now()) {
            let reason = format!("{} does not respond", self.dir.display());
            return PoolStatus::closed(State::Hanging.because(reason));
        }
        status.clone()
    }

    pub(crate) fn health(&self) -> Health {
        self.status().health
    }

    /// The open directory, or why the pool is closed.
    pub(crate) fn store(&self) -> Result<Arc<Store>, String> {
        let PoolStatus { store, health, .. } = self.status();
        store.ok_or_else(|| self.describe(&health))
    }

    /// The open directory, or why the pool accepts no new images.
    pub(crate) fn writable(&self) -> Result<Arc<Store>, String> {
        let PoolStatus { store, health, .. } = self.status();
        store.filter(|_| health.state.is_up()).ok_or_else(|| self.describe(&health))
    }

    pub(crate) fn describe(&self, health: &Health) -> String {
        format!("pool {}: {}", self.name, health.reason)
    }
}
