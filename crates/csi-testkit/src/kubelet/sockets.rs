//! Which sockets exist, which plugins are registered, and what to do about the difference.
//!
//! Nothing here does I/O or looks at a clock.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Pauses after a failure. They double until something succeeds at that path.
const MIN_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(122);

#[derive(Debug, Default)]
pub(super) struct SocketTracker {
    /// The sockets in the directory. Each new one has another number, also at a known path.
    present: BTreeMap<PathBuf, u64>,
    last_number: u64,
    /// The sockets whose plugins are registered, or are being registered.
    registered: BTreeMap<PathBuf, RegisteredDriver>,
    /// What was done last at a path, unless it succeeded.
    attempts: BTreeMap<PathBuf, LastAttempt>,
}

#[derive(Debug)]
struct RegisteredDriver {
    number: u64,
    driver: String,
}

#[derive(Debug)]
enum LastAttempt {
    Running { last_backoff: Duration },
    Failed { backoff: Duration, at: Instant },
}

/// Something to do about a socket.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SocketTask {
    Deregister { socket: PathBuf, driver: String },
    Register { socket: PathBuf, number: u64 },
}

impl SocketTracker {
    /// A socket appeared, or replaced the one at its path.
    pub(super) fn add_socket(&mut self, socket: &Path) {
        self.last_number += 1;
        self.present.insert(socket.to_owned(), self.last_number);
    }

    /// A file was removed. Returns whether it was a known socket.
    pub(super) fn remove_socket(&mut self, path: &Path) -> bool {
        self.present.remove(path).is_some()
    }

    /// Starts everything that is due, and returns it. What was deregistered comes first, and its
    /// path has its next turn at the next call.
    pub(super) fn start_due_tasks(&mut self, now: Instant) -> Vec<SocketTask> {
        let gone = self.registered.iter().filter_map(|(socket, registered)| {
            let is_current = self.present.get(socket) == Some(&registered.number);
            let driver = registered.driver.clone();
            (!is_current).then(|| SocketTask::Deregister { socket: socket.clone(), driver })
        });
        let new = self.present.iter().filter_map(|(socket, number)| {
            let is_new = !self.registered.contains_key(socket);
            is_new.then(|| SocketTask::Register { socket: socket.clone(), number: *number })
        });
        let mut tasks: Vec<_> = gone.chain(new).collect();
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

    /// The plugin behind a socket is being registered. From now on it has to be deregistered when
    /// the socket goes.
    pub(super) fn register(&mut self, socket: &Path, number: u64, driver: &str) {
        let driver = driver.to_owned();
        self.registered.insert(socket.to_owned(), RegisteredDriver { number, driver });
    }

    pub(super) fn deregister(&mut self, socket: &Path) {
        self.registered.remove(socket);
    }

    /// What was started at a path succeeded.
    pub(super) fn record_success(&mut self, socket: &Path) {
        self.attempts.remove(socket);
    }

    /// What was started at a path failed. Returns the pause before the next attempt, if there will
    /// be one as long as the socket stays.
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

    fn register_task(number: u64) -> Vec<SocketTask> {
        vec![SocketTask::Register { socket: SOCKET.into(), number }]
    }

    fn deregister_task() -> Vec<SocketTask> {
        vec![SocketTask::Deregister { socket: SOCKET.into(), driver: "a.io".into() }]
    }

    /// One socket whose plugin is registered.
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
    fn replacing_a_socket_deregisters_its_driver_and_registers_it_again() {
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
    fn removing_a_socket_deregisters_its_driver() {
        let now = Instant::now();
        let mut sockets = tracker_with_registered_driver(now);
        assert!(sockets.remove_socket(socket()));
        assert!(!sockets.remove_socket(socket()));
        assert_eq!(sockets.start_due_tasks(now), deregister_task());
    }

    #[test]
    fn the_backoff_doubles_after_each_failure_even_with_a_new_socket() {
        let mut now = Instant::now();
        let mut sockets = SocketTracker::default();
        let mut backoffs = Vec::new();
        for number in 1..=10 {
            // A new socket does not make the kubelet come sooner.
            sockets.remove_socket(socket());
            sockets.add_socket(socket());
            assert_eq!(sockets.start_due_tasks(now), register_task(number));
            let backoff = sockets.record_failure(socket(), now).unwrap();
            now += backoff;
            assert_eq!(sockets.start_due_tasks(now), []);
            now += Duration::from_millis(1);
            backoffs.push(backoff.as_secs_f64());
        }
        assert_eq!(backoffs, [0.5, 1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 122.0, 122.0]);
    }

    #[test]
    fn a_refused_driver_that_stays_registered_is_retried_only_on_a_new_socket() {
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
