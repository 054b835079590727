//! A simulated kubelet in a temporary directory, for a driver's own tests.

use std::io;
use std::time::Duration;

use csi_identity::{AgentOptions, Endpoint, Options};
use tempfile::TempDir;
use tokio::time::timeout;

use crate::kubelet::{self, Event, EventKind, Kubelet};
use crate::temporary;

/// The length of the longest socket path inside a node's directory. A driver's name has at most 63
/// bytes.
const LONGEST_SOCKET_LEN: usize = "/plugins_registry/".len() + 63 + "-reg.sock".len();

/// How long a test waits for the kubelet to register or deregister a driver.
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// A simulated node with a running kubelet. Dropping the value stops the kubelet and removes its
/// directory.
#[derive(Debug)]
pub struct Node {
    kubelet: Kubelet,
    directory: TempDir,
}

impl Node {
    /// Starts the latest kubelet in a new temporary directory. [`grpc_socket::temp_dir`] chooses
    /// its parent, so the directory can be outside of `TMPDIR`.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be created or watched.
    pub async fn start() -> io::Result<Self> {
        Self::start_with(|_| {}).await
    }

    /// Starts a kubelet with other options, for example an older version or one with faults.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be created or watched.
    pub async fn start_with(change: impl FnOnce(&mut kubelet::Options)) -> io::Result<Self> {
        let directory = temporary::socket_directory(LONGEST_SOCKET_LEN)?;
        let mut options = kubelet::Options::new(directory.path());
        // A real kubelet checks for sockets once a second. Tests should not have to wait that long.
        options.interval = Duration::from_millis(20);
        change(&mut options);
        Ok(Self { kubelet: Kubelet::start(options)?, directory })
    }

    /// Returns the options for [`Plugin::run`](csi_identity::Plugin::run) with which the named
    /// driver registers with this kubelet.
    pub fn options(&self, plugin: &str) -> Options {
        Options {
            endpoint: self.endpoint(plugin),
            node_id: Some("node-1".to_owned()),
            agent: AgentOptions {
                register: true,
                plugin_registration_path: self.directory.path().join("plugins_registry"),
                ..AgentOptions::default()
            },
            ..Options::default()
        }
    }

    /// Returns the socket that [`options`](Self::options) assigns to this driver.
    ///
    /// # Panics
    ///
    /// Panics if the path is too long for a socket.
    pub fn endpoint(&self, plugin: &str) -> Endpoint {
        let path = self.directory.path().join(format!("{plugin}.sock"));
        Endpoint::from_path(path).expect("the temporary directory has a short path")
    }

    /// Waits up to 10 seconds until the kubelet has registered the driver.
    ///
    /// # Errors
    ///
    /// Returns [`io::ErrorKind::TimedOut`] after 10 seconds. The message includes the kubelet's
    /// last event.
    pub async fn registered(&self, plugin: &str) -> io::Result<()> {
        self.wait_for_registration_state(plugin, true).await
    }

    /// Waits up to 10 seconds until the kubelet has deregistered the driver.
    ///
    /// # Errors
    ///
    /// Returns [`io::ErrorKind::TimedOut`] after 10 seconds.
    pub async fn deregistered(&self, plugin: &str) -> io::Result<()> {
        self.wait_for_registration_state(plugin, false).await
    }

    /// Returns the kubelet, so that a test can read its events and its CSINode, or restart it.
    pub fn kubelet(&self) -> &Kubelet {
        &self.kubelet
    }

    /// Waits until the driver is registered, or until it is deregistered if `registered` is false.
    async fn wait_for_registration_state(&self, plugin: &str, registered: bool) -> io::Result<()> {
        let mut events = self.kubelet.events();
        let done = events.wait_for(|events| is_registered(events, plugin) == registered);
        if matches!(timeout(WAIT_TIMEOUT, done).await, Ok(Ok(_))) {
            return Ok(());
        }
        let expected = if registered { "registered" } else { "deregistered" };
        // The events that follow a refusal do not contain its reason.
        let follows_refusal = |event: &&Event| {
            matches!(
                event.kind,
                EventKind::Notified { .. }
                    | EventKind::NextRetry { .. }
                    | EventKind::NoRetry
                    | EventKind::Removed
            )
        };
        let events = events.borrow();
        let last = events.iter().rev().find(|event| !follows_refusal(event));
        let last = last.map(Event::to_string).unwrap_or_default();
        let message = format!("{plugin} was not {expected} within 10s; last event: {last}");
        Err(io::Error::new(io::ErrorKind::TimedOut, message))
    }
}

/// Whether the named driver is registered after these events.
fn is_registered(events: &[Event], plugin: &str) -> bool {
    let last = events.iter().rev().find_map(|event| match event.kind {
        EventKind::Started { .. } => Some(false),
        EventKind::Registered if event.driver.as_deref() == Some(plugin) => Some(true),
        EventKind::Deregistered if event.driver.as_deref() == Some(plugin) => Some(false),
        _ => None,
    });
    last.unwrap_or(false)
}
