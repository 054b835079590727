//! Integration tests that run drivers and agents on real sockets, and their shared helpers.

#![allow(clippy::unwrap_used, reason = "clippy.toml allows it only inside test functions")]

mod checks;
mod client;
mod health;
#[cfg(feature = "https")]
mod https;
mod monitor;
mod plugin;
mod probe_schedule;
mod readiness;
mod registration;
mod slow_drivers;
mod storage;

use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use csi_identity::{Client, Endpoint, Error, Listener, Plugin};
use tempfile::TempDir;
use tokio::net::TcpSocket;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{sleep, timeout};

/// The longest time that a test waits for something before the test fails.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The time between two polls of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The most bytes that the path of a test's socket adds to the system's temporary directory.
const MAX_ADDED_PATH_LEN: usize = 100;

/// A driver that is served in a background task, on a socket in a temporary directory.
struct RunningPlugin {
    /// A client that is connected to the driver's socket.
    client: Client,
    endpoint: Endpoint,
    /// The sender that starts the driver's shutdown.
    stop: oneshot::Sender<()>,
    /// The task that serves the driver.
    server_task: JoinHandle<Result<(), Error>>,
    _directory: TempDir,
}

impl RunningPlugin {
    fn start(plugin: Plugin) -> Self {
        let directory = temp_dir();
        let endpoint = Endpoint::from_path(directory.path().join("csi.sock")).unwrap();
        let listener = Listener::bind(&endpoint, &Default::default()).unwrap();
        let (stop, stop_receiver) = oneshot::channel();
        let server_task = tokio::spawn(plugin.serve(listener, async { _ = stop_receiver.await }));
        let client = Client::new(endpoint.clone(), TEST_TIMEOUT);
        Self { client, endpoint, stop, server_task, _directory: directory }
    }

    /// Shuts the driver down, and asserts that the driver has removed its socket.
    async fn stop(self) {
        self.stop.send(()).unwrap();
        timeout(TEST_TIMEOUT, self.server_task).await.unwrap().unwrap().unwrap();
        assert!(!self.endpoint.path().exists());
    }
}

/// A guard that keeps Tokio's paused clock from jumping while I/O is pending. Only
/// [`tokio::time::advance`] then moves the clock.
///
/// After [`TEST_TIMEOUT`] in real time, the guard releases the clock, and the test fails.
struct HeldClock {
    /// The blocking task whose existence holds the clock.
    task: JoinHandle<()>,
    /// The sender whose drop ends the task.
    _release: mpsc::Sender<()>,
}

impl HeldClock {
    fn new() -> Self {
        let (release, released) = mpsc::channel();
        let task = spawn_blocking(move || _ = released.recv_timeout(TEST_TIMEOUT));
        Self { task, _release: release }
    }

    /// Calls `condition` until it returns true, without moving the clock.
    async fn wait_until(&self, mut condition: impl FnMut() -> bool) {
        while !condition() {
            assert!(!self.task.is_finished(), "no answer in time");
            spawn_blocking(|| thread::sleep(POLL_INTERVAL)).await.unwrap();
        }
    }
}

impl Drop for HeldClock {
    fn drop(&mut self) {
        assert!(thread::panicking() || !self.task.is_finished(), "no answer in time");
    }
}

/// Creates a temporary directory whose path is short enough for sockets.
fn temp_dir() -> TempDir {
    tempfile::tempdir_in(grpc_socket::temp_dir(MAX_ADDED_PATH_LEN)).unwrap()
}

/// Returns a driver that has only a name and a version.
fn new_plugin() -> Plugin {
    Plugin::new("disk.acme.io", "1.2.3").unwrap()
}

/// Calls `poll` until it returns a value, and returns that value. Panics after [`TEST_TIMEOUT`].
///
/// On a paused clock, the polls limit each jump to [`POLL_INTERVAL`]. That is enough for a Unix
/// socket with both ends in the test's thread, because written data is readable immediately. With
/// TCP, another thread or a process, use a [`HeldClock`].
async fn eventually<T>(mut poll: impl AsyncFnMut() -> Option<T>) -> T {
    let polling = async {
        loop {
            if let Some(value) = poll().await {
                return value;
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(TEST_TIMEOUT, polling).await.expect("no answer in time")
}

/// Reserves a local port for as long as the returned socket exists. The port refuses connections
/// until a server binds it, and the kernel does not give it to another test.
fn reserve_port() -> TcpSocket {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    socket
}

/// Calls `condition` until it returns true. Panics after [`TEST_TIMEOUT`].
async fn wait_until(mut condition: impl AsyncFnMut() -> bool) {
    eventually(async || condition().await.then_some(())).await;
}
