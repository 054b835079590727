//! Tracks the state of one configured pool, whether or not its disk is usable.
//!
//! A pool is *open* while CSI calls can use it, and *closed* otherwise. A *poll* is one periodic
//! check of the pool's disk.
//!
//! Each pool has a thread that polls its disk (see `watcher.rs`). All other code reads the result
//! of the last poll. So Probe, storage health and the metrics agree, and none of them waits for a
//! disk that hangs.
//!
//! A pool begins in the state `Starting`. After that, each poll can lead to any [`PoolState`], so a
//! pool recovers by itself when the cause of a fault is gone.
//!
//! | states | has an [`OpenPool`] | accepts new images |
//! |---|---|---|
//! | `Ready`, `Full` | yes | yes, if they fit and the filesystem is allowed |
//! | `ReadOnly` | yes | no |
//! | `Missing`, `Stale`, `Failed`, `Busy`, `Absent`, `Starting` | no | no |
//! | `Hanging`, while a poll takes too long | calls get no access | no |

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

/// A named directory for images, as configured on the command line, with its current state.
pub(crate) struct Pool {
    pub(crate) name: String,
    pub(crate) dir: PathBuf,
    status: Mutex<PoolStatus>,
}

/// Whether a pool is usable, and if not, which kind of fault it has.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum PoolState {
    Ready,
    /// The pool's disk has almost no free space.
    Full,
    /// The pool's disk rejects writes.
    ReadOnly,
    /// The node expects a disk for the pool, but that disk is not mounted or its images were moved.
    Missing,
    /// The pool's directory has a copy of the disk, and that copy is or may be outdated.
    Stale,
    /// The pool cannot be used because its disk returns errors, or has the same disk ID as the disk
    /// of another pool.
    Failed,
    /// The pool's disk has not responded within the timeout.
    Hanging,
    /// Another driver process has locked the pool's directory.
    Busy,
    /// The driver is still checking the pool's disk and preparing the pool for use.
    Starting,
    /// The pool is configured, but this node has never had a disk for it. That is not a fault,
    /// because a pool may exist on only some nodes.
    Absent,
}

/// The state of a pool, with an explanation for the operator.
#[derive(Clone, PartialEq)]
pub(crate) struct PoolHealth {
    pub(crate) state: PoolState,
    /// The message that explains the pool's state. The message is empty if the pool is ready.
    pub(crate) reason: String,
    /// The ID of the disk in the pool's directory if the driver has rejected that disk, for example
    /// as an outdated copy. Otherwise `None`.
    pub(crate) refused_disk: Option<String>,
}

/// The result of the last periodic check of a pool's disk: the pool's health, free space and usage.
#[derive(Clone)]
pub(crate) struct PoolStatus {
    pub(crate) health: PoolHealth,
    /// The handle through which CSI calls use the pool, or `None` while the pool is not usable.
    pub(crate) open_pool: Option<Arc<OpenPool>>,
    pub(crate) free_space: Option<FreeSpace>,
    pub(crate) usage: Option<Arc<PoolUsage>>,
    /// The time by which the disk must respond to the periodic check that is running now, or `None`
    /// if no check is running. After this time, the pool counts as hanging.
    deadline: Option<Instant>,
}

impl PoolState {
    /// The value of the metric label `state` for each pool state. `Absent` is not listed, because a
    /// node exports no metrics for a pool that it does not have.
    pub(crate) const METRIC_LABELS: [(Self, &str); 9] = [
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

    /// Returns whether pods can write to the volumes of a pool in this state. This includes `Full`,
    /// because preallocated volumes stay writable on a full disk.
    pub(crate) fn is_up(self) -> bool {
        matches!(self, Self::Ready | Self::Full)
    }

    /// Combines this state with a message that explains the state to the operator.
    pub(crate) fn because(self, reason: impl Into<String>) -> PoolHealth {
        PoolHealth { state: self, reason: reason.into(), refused_disk: None }
    }
}

impl PoolHealth {
    /// Checks whether a pool may use the current contents of its directory. Returns `None` if it
    /// may. Otherwise, returns the pool's state and the reason, such as a missing disk or an
    /// outdated copy.
    pub(crate) fn if_refused(observed: &DiskObservation) -> Option<Self> {
        let health = match decide(observed) {
            DiskVerdict::Accepted | DiskVerdict::Cloned => return None,
            DiskVerdict::Absent(reason) => PoolState::Absent.because(reason),
            DiskVerdict::Missing(reason) => PoolState::Missing.because(reason),
            DiskVerdict::Stale(reason) => PoolState::Stale.because(reason),
        };
        Some(Self { refused_disk: observed.disk_id.clone(), ..health })
    }

    /// Returns the fault that Probe and the health calls report for the pool, if it has a fault.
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
    /// Returns the status of a pool that is not usable, and so has no free space or usage to
    /// report.
    pub(crate) fn closed(health: PoolHealth) -> Self {
        Self { health, open_pool: None, free_space: None, usage: None, deadline: None }
    }

    /// Returns the status of a pool whose disk the driver is still checking.
    pub(crate) fn starting(dir: &Path) -> Self {
        Self::closed(PoolState::Starting.because(format!("{} is being opened", dir.display())))
    }
}

impl Pool {
    /// Creates a pool in the state `Starting`, and starts the thread that polls its disk.
    pub(crate) fn start(
        setting: PoolSetting,
        context: &Arc<PoolContext>,
        coordinator: &Arc<PoolCoordinator>,
    ) -> io::Result<Arc<Self>> {
        let PoolSetting { name, dir } = setting;
        let pool = Arc::new(Self { status: Mutex::new(PoolStatus::starting(&dir)), name, dir });
        let watcher = PoolWatcher {
            pool: Arc::clone(&pool),
            context: Arc::clone(context),
            coordinator: Arc::clone(coordinator),
        };
        thread::Builder::new().name("pool".into()).spawn(move || watcher.run())?;
        Ok(pool)
    }

    /// Returns the result of the last periodic check of the pool's disk, or the state `Hanging` if
    /// the check that is running now has exceeded its timeout. The function does no I/O.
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

    /// Returns the handle through which CSI calls use the pool, or a message that explains why the
    /// pool is not usable now.
    pub(crate) fn open_pool(&self) -> Result<Arc<OpenPool>, String> {
        let PoolStatus { open_pool, health, .. } = self.status();
        open_pool.ok_or_else(|| self.describe(&health))
    }

    /// Returns the handle through which CSI calls use the pool, if the pool is usable and its disk
    /// is writable. Otherwise, the error is a message that explains the pool's state.
    pub(crate) fn writable_pool(&self) -> Result<Arc<OpenPool>, String> {
        let PoolStatus { open_pool, health, .. } = self.status();
        match open_pool {
            Some(open_pool) if health.state.is_up() => Ok(open_pool),
            _ => Err(self.describe(&health)),
        }
    }

    /// Returns a message with the name of the pool and the reason for its state.
    pub(crate) fn describe(&self, health: &PoolHealth) -> String {
        format!("pool {}: {}", self.name, health.reason)
    }
}
