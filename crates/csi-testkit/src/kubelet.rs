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

use sockets::{Sockets, Task};
use watcher::Watcher;

/// A running kubelet. Dropping it stops it.
#[derive(Debug)]
pub struct Kubelet {
    shared: Arc<Shared>,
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
        let state = State {
            sockets: Sockets::default(),
            versions: BTreeMap::new(),
            faults: options.faults.clone(),
            refused: BTreeMap::new(),
            node,
        };
        let shared = Arc::new(Shared {
            state: Mutex::new(state),
            options,
            events: watch::Sender::default(),
            restart: Notify::new(),
        });
        let watcher = shared.watch()?;
        let mut running = JoinSet::new();
        running.spawn(run(shared.clone(), watcher));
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
        state.refused.clear();
    }

    /// Restarts the kubelet. It keeps only the Node and the CSINode, and discovers all sockets
    /// again.
    pub fn restart(&self) {
        self.shared.restart.notify_one();
    }
}

/// What the parts of a kubelet share.
#[derive(Debug)]
struct Shared {
    options: Options,
    state: Mutex<State>,
    events: watch::Sender<Vec<Event>>,
    restart: Notify,
}

#[derive(Debug)]
struct State {
    sockets: Sockets,
    /// The version of each driver that is registered, or is being registered.
    versions: BTreeMap<String, Vec<u64>>,
    faults: Vec<Fault>,
    /// How often each driver was refused by [`Fault::RefuseFirst`].
    refused: BTreeMap<String, u32>,
    node: NodeObjects,
}

impl State {
    fn uninstall(&mut self, driver: &str) {
        self.versions.remove(driver);
        self.node.drivers.remove(driver);
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn report(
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
    fn watch(&self) -> io::Result<Watcher> {
        let directory = self.options.registry();
        std::fs::DirBuilder::new().recursive(true).mode(0o750).create(&directory)?;
        let (watcher, sockets) = Watcher::start(&directory)?;
        let version = self.options.version;
        self.report(None, None, None, EventKind::Started { version, directory });
        self.notice(sockets);
        Ok(watcher)
    }

    fn notice(&self, changes: Vec<Change>) {
        for change in changes {
            let (path, kind) = match change {
                Change::Appeared(path) => {
                    self.state().sockets.appeared(&path);
                    (path, EventKind::Discovered)
                }
                Change::Removed(path) if self.state().sockets.removed(&path) => {
                    (path, EventKind::Removed)
                }
                Change::Removed(_) => continue,
                Change::Ignored(path, reason) => (path, EventKind::Ignored { reason }),
            };
            self.report(Some(&path), None, None, kind);
        }
    }

    fn deregister(&self, socket: &Path, driver: &str) {
        let mut state = self.state();
        state.sockets.deregister(socket);
        state.uninstall(driver);
        drop(state);
        self.report(Some(socket), Some(driver), None, EventKind::Deregistered);
    }
}

/// What the watcher of the registration directory has seen.
#[derive(Debug)]
#[cfg_attr(not(target_os = "linux"), expect(dead_code, reason = "only inotify reports changes"))]
enum Change {
    Appeared(PathBuf),
    Removed(PathBuf),
    Ignored(PathBuf, String),
}

async fn run(kubelet: Arc<Shared>, mut watcher: Watcher) {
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
            result = register_plugins(&kubelet, watcher) => result,
            () = kubelet.restart.notified() => Ok(()),
            () = restart_timer => Ok(()),
        };
        {
            let mut state = kubelet.state();
            state.sockets = Sockets::default();
            state.versions.clear();
        }
        match result.and_then(|()| kubelet.watch()) {
            Ok(restarted) => watcher = restarted,
            Err(error) => return tracing::error!(%error, "the simulated kubelet stopped"),
        }
    }
}

/// Registers and forgets drivers until it is dropped or the directory cannot be watched.
async fn register_plugins(kubelet: &Arc<Shared>, mut watcher: Watcher) -> io::Result<()> {
    let mut registrations = JoinSet::new();
    let mut interval = interval(kubelet.options.interval);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            changes = watcher.changes() => kubelet.notice(changes?),
            _ = interval.tick() => {
                let due = kubelet.state().sockets.start_due(Instant::now());
                for task in due {
                    match task {
                        Task::Deregister { socket, driver } => {
                            kubelet.deregister(&socket, &driver);
                            kubelet.state().sockets.succeeded(&socket);
                        }
                        Task::Register { socket, number } => {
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
