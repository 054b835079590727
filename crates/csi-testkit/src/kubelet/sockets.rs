//! Compares the sockets that exist with the drivers that are registered, and decides what the
//! kubelet does next.
//!
//! A socket without a registration needs a `Register` task. A registration whose socket was removed
//! or replaced needs a `Deregister` task. Each path is in one of three states:
//!
//! - Idle: a task can start at once. This is the state at the start and after a success.
//! - Running: a task has started. No second task starts for the path.
//! - Failed: the next task waits for a backoff, which doubles with each failure in a row.
//!
//! Each new socket gets a serial number, its generation, which shows when a socket has replaced
//! another socket at the same path.
//!
//! This module does no I/O and reads no clock.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The backoff after the first failed registration of a socket. The backoff doubles with each
/// further failure at the same socket path.
const MIN_BACKOFF: Duration = Duration::from_millis(500);
/// The longest backoff between two attempts to register the same socket path.
const MAX_BACKOFF: Duration = Duration::from_secs(122);

/// The registration sockets that a kubelet knows, with their registrations and backoffs.
#[derive(Debug, Default)]
pub(super) struct SocketTracker {
    /// The registration sockets that exist now, by path, each with its serial number (generation).
    /// Each new socket gets a new number, even if it replaces a socket at the same path.
    present: BTreeMap<PathBuf, u64>,
    last_generation: u64,
    /// The drivers that are registered or are being registered, by the path of their socket.
    registered: BTreeMap<PathBuf, RegisteredDriver>,
    /// The last registration or deregistration of each socket path, if that attempt is still
    /// running or has failed.
    attempts: BTreeMap<PathBuf, LastAttempt>,
}

/// The name of a registered driver, and the serial number (generation) of its registration socket.
/// The number shows whether the socket was replaced later.
#[derive(Debug)]
struct RegisteredDriver {
    generation: u64,
    driver: String,
}

/// The state of the last attempt to register or deregister a socket: still running, or failed. A
/// successful attempt is not stored.
#[derive(Debug)]
enum LastAttempt {
    Running { last_backoff: Duration },
    Failed { backoff: Duration, at: Instant },
}

/// A registration or deregistration that the kubelet has to carry out.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SocketTask {
    Deregister { socket: PathBuf, driver: String },
    Register { socket: PathBuf, generation: u64 },
}

impl SocketTracker {
    /// Records that a socket was created, or has replaced the socket at the same path.
    pub(super) fn add_socket(&mut self, socket: &Path) {
        self.last_generation += 1;
        self.present.insert(socket.to_owned(), self.last_generation);
    }

    /// Records that a file was removed. Returns whether the file was a known socket.
    pub(super) fn remove_socket(&mut self, path: &Path) -> bool {
        self.present.remove(path).is_some()
    }

    /// Returns the registrations and deregistrations that the kubelet must start now, and records
    /// them as running.
    ///
    /// Deregistrations come first. A socket that has replaced a registered socket is registered in
    /// a later call.
    pub(super) fn start_due_tasks(&mut self, now: Instant) -> Vec<SocketTask> {
        let mut tasks = Vec::new();
        for (socket, registered) in &self.registered {
            let is_current = self.present.get(socket) == Some(&registered.generation);
            if !is_current {
                let driver = registered.driver.clone();
                tasks.push(SocketTask::Deregister { socket: socket.clone(), driver });
            }
        }
        for (socket, &generation) in &self.present {
            if !self.registered.contains_key(socket) {
                tasks.push(SocketTask::Register { socket: socket.clone(), generation });
            }
        }
        tasks.retain(|task| {
            let (SocketTask::Deregister { socket, .. } | SocketTask::Register { socket, .. }) =
                task;
            let last_backoff = match self.attempts.get(socket) {
                Some(LastAttempt::Running { .. }) => return false,
                Some(LastAttempt::Failed { backoff, at }) if now <= *at + *backoff => return false,
                Some(LastAttempt::Failed { backoff, .. }) => *backoff,
                None => Duration::ZERO,
            };
            self.attempts.insert(socket.clone(), LastAttempt::Running { last_backoff });
            true
        });
        tasks
    }

    /// Records that the driver behind a socket is being registered. From now on, removing the
    /// socket deregisters the driver.
    pub(super) fn register(&mut self, socket: &Path, generation: u64, driver: &str) {
        let driver = driver.to_owned();
        self.registered.insert(socket.to_owned(), RegisteredDriver { generation, driver });
    }

    /// Forgets that the driver of this socket path is registered. If a socket still exists at the
    /// path, the kubelet will register its driver again.
    pub(super) fn deregister(&mut self, socket: &Path) {
        self.registered.remove(socket);
    }

    /// Records that the registration or deregistration of a socket has succeeded, which resets the
    /// backoff for its path.
    pub(super) fn record_success(&mut self, socket: &Path) {
        self.attempts.remove(socket);
    }

    /// Records that the registration of a socket has failed. Returns the backoff before the retry,
    /// or `None` if the kubelet will retry only after the socket is created again.
    pub(super) fn record_failure(&mut self, socket: &Path, now: Instant) -> Option<Duration> {
        let backoff = match self.attempts.get(socket) {
            Some(
                LastAttempt::Running { last_backoff }
                | LastAttempt::Failed { backoff: last_backoff, .. },
            ) => (*last_backoff * 2).clamp(MIN_BACKOFF, MAX_BACKOFF),
            None => MIN_BACKOFF,
        };
        self.attempts.insert(socket.to_owned(), LastAttempt::Failed { backoff, at: now });
        (!self.registered.contains_key(socket)).then_some(backoff)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOCKET: &str = "/a.sock";

    fn socket() -> &'static Path {
        Path::new(SOCKET)
    }

    fn register_task(generation: u64) -> Vec<SocketTask> {
        vec![SocketTask::Register { socket: SOCKET.into(), generation }]
    }

    fn deregister_task() -> Vec<SocketTask> {
        vec![SocketTask::Deregister { socket: SOCKET.into(), driver: "a.io".into() }]
    }

    /// Returns a tracker with one socket, whose driver is registered.
    fn tracker_with_registered_driver(now: Instant) -> SocketTracker {
        let mut sockets = SocketTracker::default();
        sockets.add_socket(socket());
        assert_eq!(sockets.start_due_tasks(now), register_task(1));
        sockets.register(socket(), 1, "a.io");
        sockets.record_success(socket());
        assert_eq!(sockets.start_due_tasks(now), []);
        sockets
    }

    #[test]
    fn replacing_a_registration_socket_makes_the_kubelet_deregister_and_then_register_the_driver() {
        let now = Instant::now();
        for is_removed_first in [true, false] {
            let mut sockets = tracker_with_registered_driver(now);
            if is_removed_first {
                assert!(sockets.remove_socket(socket()));
            }
            sockets.add_socket(socket());
            assert_eq!(sockets.start_due_tasks(now), deregister_task());
            assert_eq!(sockets.start_due_tasks(now), [], "one task at a time");
            sockets.deregister(socket());
            sockets.record_success(socket());
            assert_eq!(sockets.start_due_tasks(now), register_task(2));
        }
    }

    #[test]
    fn removing_a_registration_socket_makes_the_kubelet_deregister_the_driver() {
        let now = Instant::now();
        let mut sockets = tracker_with_registered_driver(now);
        assert!(sockets.remove_socket(socket()));
        assert!(!sockets.remove_socket(socket()));
        assert_eq!(sockets.start_due_tasks(now), deregister_task());
    }

    #[test]
    fn the_kubelet_doubles_its_backoff_after_each_failed_registration_even_if_the_socket_is_recreated()
     {
        let mut now = Instant::now();
        let mut sockets = SocketTracker::default();
        let mut backoffs = Vec::new();
        for generation in 1..=10 {
            // A new socket does not shorten the backoff.
            sockets.remove_socket(socket());
            sockets.add_socket(socket());
            assert_eq!(sockets.start_due_tasks(now), register_task(generation));
            let backoff = sockets.record_failure(socket(), now).unwrap();
            now += backoff;
            assert_eq!(sockets.start_due_tasks(now), []);
            now += Duration::from_millis(1);
            backoffs.push(backoff.as_secs_f64());
        }
        assert_eq!(backoffs, [0.5, 1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 122.0, 122.0]);
    }

    #[test]
    fn a_kubelet_that_does_not_retry_registrations_ignores_a_rejected_driver_until_the_socket_is_recreated()
     {
        let mut now = Instant::now();
        let mut sockets = SocketTracker::default();
        sockets.add_socket(socket());
        sockets.start_due_tasks(now);
        sockets.register(socket(), 1, "a.io");
        assert_eq!(sockets.record_failure(socket(), now), None);
        now += Duration::from_secs(600);
        assert_eq!(sockets.start_due_tasks(now), []);
        sockets.add_socket(socket());
        assert_eq!(sockets.start_due_tasks(now), deregister_task());
    }
}
