//! Integration tests that run drivers and agents on real sockets, and their shared helpers.

#![allow(clippy::unwrap_used, reason = "clippy.toml allows it only inside test functions")]

mod checks;
mod client;
mod health;
#[cfg(feature = "https")]
mod https;
mod monitor;
mod plugin;
mod readiness;
mod registration;
mod slow_drivers;
mod storage;

use std::time::Duration;

use csi_identity::{Client, Endpoint, Error, Listener, Plugin};
use tempfile::TempDir;
use tokio::net::TcpSocket;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

/// The longest time that a test waits for something before the test fails.
const TEST_TIMEOUT: Duration = Duration::from_secs(10);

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
        let directory = tempfile::tempdir().unwrap();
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

/// Returns a driver that has only a name and a version.
fn new_plugin() -> Plugin {
    Plugin::new("disk.acme.io", "1.2.3").unwrap()
}

/// Calls `poll` until it returns a value, and returns that value. Panics after [`TEST_TIMEOUT`].
async fn eventually<T>(mut poll: impl AsyncFnMut() -> Option<T>) -> T {
    let polling = async {
        loop {
            if let Some(value) = poll().await {
                return value;
            }
            sleep(Duration::from_millis(5)).await;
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
