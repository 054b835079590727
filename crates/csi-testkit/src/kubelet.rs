//! A simulated kubelet that finds registration sockets, and registers, refuses or deregisters
//! drivers.
//!
//! It makes the same calls as a real kubelet, on real sockets, with the same order, timeouts and
//! pauses. It stores the data that a real kubelet would write to the Node and the CSINode.
//!
//! ```
//! use csi_testkit::kubelet::{Kubelet, Options};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> std::io::Result<()> {
//! # let folder = tempfile::tempdir()?;
//! let kubelet = Kubelet::start(Options::new(folder.path()))?;
//! let mut events = kubelet.events();
//! let events = events.wait_for(|events| !events.is_empty()).await.unwrap();
//! assert!(events[0].to_string().contains("kubelet 1.38 watches"));
//! # Ok(())
//! # }
//! ```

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

/// A running kubelet. Dropping it stops it.
#[derive(Debug)]
pub struct Kubelet {
    shared: Arc<SharedKubelet>,
    _running: JoinSet<()>,
}

impl Kubelet {
    /// Starts a kubelet. It creates its directories.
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

    /// The Node and the CSINode as they are now.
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

/// What the parts of a kubelet share.
#[derive(Debug)]
struct SharedKubelet {
    options: Options,
    state: Mutex<KubeletState>,
    events: watch::Sender<Vec<Event>>,
    restart: Notify,
}

#[derive(Debug)]
struct KubeletState {
    sockets: SocketTracker,
    /// The version of each driver that is registered, or is being registered.
    versions: BTreeMap<String, Vec<u64>>,
    faults: Vec<Fault>,
    /// How often each driver was refused by [`Fault::RefuseFirst`].
    refusal_counts: BTreeMap<String, u32>,
    node: NodeObjects,
}

impl KubeletState {
    fn uninstall(&mut self, driver: &str) {
        self.versions.remove(driver);
        self.node.drivers.remove(driver);
    }
}

impl SharedKubelet {
    fn state(&self) -> MutexGuard<'_, KubeletState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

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

    /// Starts to watch the directory, which may have been removed before a restart.
    fn start_watcher(&self) -> io::Result<SocketWatcher> {
        let directory = self.options.registration_directory();
        std::fs::DirBuilder::new().recursive(true).mode(0o750).create(&directory)?;
        let (watcher, sockets) = SocketWatcher::start(&directory)?;
        let version = self.options.version;
        self.emit_event(None, None, None, EventKind::Started { version, directory });
        self.record_changes(sockets);
        Ok(watcher)
    }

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

    fn deregister(&self, socket: &Path, driver: &str) {
        let mut state = self.state();
        state.sockets.deregister(socket);
        state.uninstall(driver);
        drop(state);
        self.emit_event(Some(socket), Some(driver), None, EventKind::Deregistered);
    }
}

/// What the watcher of the registration directory has seen.
#[derive(Debug)]
#[cfg_attr(not(target_os = "linux"), expect(dead_code, reason = "only inotify reports changes"))]
enum DirectoryChange {
    Appeared(PathBuf),
    Removed(PathBuf),
    Ignored(PathBuf, String),
}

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

/// Registers and forgets drivers until it is dropped or the directory cannot be watched.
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
                        SocketTask::Register { socket, number } => {
                            let kubelet = kubelet.clone();
                            registrations.spawn(async move {
                                registration::register(&kubelet, &socket, number).await;
                            });
                        }
                    }
                }
            }
            Some(_) = registrations.join_next() => {}
        }
    }
}
