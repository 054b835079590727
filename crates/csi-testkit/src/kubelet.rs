//! A simulated kubelet that finds registration sockets, and registers, refuses or deregisters
//! drivers.
//!
//! It makes the same calls as a real kubelet, on real sockets, with the same order, timeouts and
//! backoff. It stores the data that a real kubelet would write to the Node and the CSINode.
//!
//! ```
//! use csi_testkit::kubelet::{Kubelet, Options};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> std::io::Result<()> {
//! # let directory = tempfile::tempdir()?;
//! let kubelet = Kubelet::start(Options::new(directory.path()))?;
//! let mut events = kubelet.events();
//! let events = events.wait_for(|events| !events.is_empty()).await.unwrap();
//! assert!(events[0].to_string().contains("kubelet 1.38 watches"));
//! # Ok(())
//! # }
//! ```
//!
//! # How it works
//!
//! One background task watches the directory `plugins_registry`, and records which sockets exist.
//! At each [`Options::interval`], the task deregisters the drivers whose socket was removed or
//! replaced, and starts one registration for each new socket. Registrations of different sockets
//! run concurrently.
//!
//! A restart cancels the running registrations and forgets all sockets. The Node and the CSINode
//! are kept, because a real cluster stores them in the API server.

mod event;
mod node_objects;
mod options;
mod registration;
mod sockets;
mod trace;
#[cfg_attr(not(target_os = "linux"), path = "kubelet/no_watcher.rs")]
mod watcher;

use std::collections::BTreeMap;
use std::future::pending;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep};

pub use event::{Event, EventKind};
pub use node_objects::{CsiNodeDriver, NodeObjects};
pub use options::{Fault, Options, Version};
pub use registration::highest_version;
pub use trace::trace;

use sockets::{SocketTask, SocketTracker};
use watcher::SocketWatcher;

/// A running simulated kubelet. Dropping the value stops the kubelet.
#[derive(Debug)]
pub struct Kubelet {
    shared: Arc<SharedKubelet>,
    _running: JoinSet<()>,
}

impl Kubelet {
    /// Creates the kubelet's directories, and starts the kubelet in a background task.
    ///
    /// # Errors
    ///
    /// Fails if the directory `plugins_registry` cannot be created or watched.
    pub fn start(options: Options) -> io::Result<Self> {
        let node = NodeObjects::new(&options.node_name, options.node_labels.clone());
        let state = KubeletState {
            sockets: SocketTracker::default(),
            versions: BTreeMap::new(),
            faults: options.faults.clone(),
            refusal_counts: BTreeMap::new(),
            node,
        };
        let shared = Arc::new(SharedKubelet {
            state: Mutex::new(state),
            options,
            events: watch::Sender::default(),
            restart: Notify::new(),
        });
        let watcher = shared.start_watcher()?;
        let mut running = JoinSet::new();
        running.spawn(run_with_restarts(shared.clone(), watcher));
        Ok(Self { shared, _running: running })
    }

    /// Returns a receiver for all past and future events.
    pub fn events(&self) -> watch::Receiver<Vec<Event>> {
        self.shared.events.subscribe()
    }

    /// Returns the current content of the Node and the CSINode.
    pub fn node(&self) -> NodeObjects {
        self.shared.state().node.clone()
    }

    /// Replaces the simulated faults.
    pub fn set_faults(&self, faults: Vec<Fault>) {
        let mut state = self.shared.state();
        state.faults = faults;
        state.refusal_counts.clear();
    }

    /// Restarts the kubelet. It keeps only the Node and the CSINode, and discovers all sockets
    /// again.
    pub fn restart(&self) {
        self.shared.restart.notify_one();
    }
}

/// The data that the [`Kubelet`] handle, its background task and the registrations share.
#[derive(Debug)]
struct SharedKubelet {
    options: Options,
    state: Mutex<KubeletState>,
    /// All events since the first start.
    events: watch::Sender<Vec<Event>>,
    /// The signal that makes the background task restart the kubelet.
    restart: Notify,
}

/// The mutable state of a simulated kubelet. Its lock is never held across an `await`.
#[derive(Debug)]
struct KubeletState {
    sockets: SocketTracker,
    /// The CSI version of each driver that is registered or is being registered, by driver name.
    versions: BTreeMap<String, Vec<u64>>,
    faults: Vec<Fault>,
    /// How often [`Fault::RefuseFirst`] has refused each driver, by driver name.
    refusal_counts: BTreeMap<String, u32>,
    node: NodeObjects,
}

impl KubeletState {
    /// Forgets a driver's CSI version, and removes the driver from the CSINode.
    fn uninstall(&mut self, driver: &str) {
        self.versions.remove(driver);
        self.node.drivers.remove(driver);
    }
}

impl SharedKubelet {
    fn state(&self) -> MutexGuard<'_, KubeletState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Appends an event to the list that [`Kubelet::events`] returns.
    fn emit_event(
        &self,
        socket: Option<&Path>,
        driver: Option<&str>,
        duration: Option<Duration>,
        kind: EventKind,
    ) {
        let socket = socket.map(Path::to_owned);
        let driver = driver.map(str::to_owned);
        let event = Event { time: SystemTime::now(), duration, socket, driver, kind };
        self.events.send_modify(|events| events.push(event));
    }

    /// Starts to watch the registration directory, and records the sockets that exist already.
    /// Creates the directory first, because it may have been removed before a restart.
    fn start_watcher(&self) -> io::Result<SocketWatcher> {
        let directory = self.options.registration_directory();
        std::fs::DirBuilder::new().recursive(true).mode(0o750).create(&directory)?;
        let (watcher, sockets) = SocketWatcher::start(&directory)?;
        let version = self.options.version;
        self.emit_event(None, None, None, EventKind::Started { version, directory });
        self.record_changes(sockets);
        Ok(watcher)
    }

    /// Records which sockets were added or removed, and emits an event for each change.
    fn record_changes(&self, changes: Vec<DirectoryChange>) {
        for change in changes {
            let (path, kind) = match change {
                DirectoryChange::Appeared(path) => {
                    self.state().sockets.add_socket(&path);
                    (path, EventKind::Discovered)
                }
                DirectoryChange::Removed(path) if self.state().sockets.remove_socket(&path) => {
                    (path, EventKind::Removed)
                }
                DirectoryChange::Removed(_) => continue,
                DirectoryChange::Ignored(path, reason) => (path, EventKind::Ignored { reason }),
            };
            self.emit_event(Some(&path), None, None, kind);
        }
    }

    /// Removes the driver of a socket from the CSINode, and emits an event.
    fn deregister(&self, socket: &Path, driver: &str) {
        let mut state = self.state();
        state.sockets.deregister(socket);
        state.uninstall(driver);
        drop(state);
        self.emit_event(Some(socket), Some(driver), None, EventKind::Deregistered);
    }
}

/// A change that the watcher has found in the registration directory.
#[derive(Debug)]
#[cfg_attr(not(target_os = "linux"), expect(dead_code, reason = "only inotify reports changes"))]
enum DirectoryChange {
    /// A socket was created, or existed when the watch started.
    Appeared(PathBuf),
    /// A file was removed. The file may not have been a socket.
    Removed(PathBuf),
    /// The kubelet does not use this file, for the given reason.
    Ignored(PathBuf, String),
}

/// Runs the kubelet, and restarts it on request or for [`Fault::RestartEvery`]. Returns only if the
/// registration directory cannot be watched.
async fn run_with_restarts(kubelet: Arc<SharedKubelet>, mut watcher: SocketWatcher) {
    loop {
        let restart_every = kubelet.state().faults.iter().find_map(|fault| match fault {
            Fault::RestartEvery(interval) => Some(*interval),
            _ => None,
        });
        let restart_timer = async {
            match restart_every {
                Some(interval) => sleep(interval).await,
                None => pending().await,
            }
        };
        let result = tokio::select! {
            result = reconcile_sockets(&kubelet, watcher) => result,
            () = kubelet.restart.notified() => Ok(()),
            () = restart_timer => Ok(()),
        };
        {
            let mut state = kubelet.state();
            state.sockets = SocketTracker::default();
            state.versions.clear();
        }
        match result.and_then(|()| kubelet.start_watcher()) {
            Ok(restarted) => watcher = restarted,
            Err(error) => return tracing::error!(%error, "the simulated kubelet stopped"),
        }
    }
}

/// Registers and deregisters drivers as their sockets appear and disappear. Runs until the future
/// is dropped or the directory cannot be watched.
async fn reconcile_sockets(
    kubelet: &Arc<SharedKubelet>,
    mut watcher: SocketWatcher,
) -> io::Result<()> {
    let mut registrations = JoinSet::new();
    let mut interval = interval(kubelet.options.interval);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            changes = watcher.changes() => kubelet.record_changes(changes?),
            _ = interval.tick() => {
                let due = kubelet.state().sockets.start_due_tasks(Instant::now());
                for task in due {
                    match task {
                        SocketTask::Deregister { socket, driver } => {
                            kubelet.deregister(&socket, &driver);
                            kubelet.state().sockets.record_success(&socket);
                        }
                        SocketTask::Register { socket, generation } => {
                            let kubelet = kubelet.clone();
                            registrations.spawn(async move {
                                registration::register(&kubelet, &socket, generation).await;
                            });
                        }
                    }
                }
            }
            Some(_) = registrations.join_next() => {}
        }
    }
}
