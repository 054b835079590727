//! Runs the driver in its own PID and mount namespaces, so that a kill also terminates its child
//! processes, as in a container.
//!
//! A container can be started and killed many times. Each start gets a new `HOME`. The container is
//! also killed when the value is dropped, and when the thread that started it ends.

use std::fs;
use std::io;
use std::path::PathBuf;
use std::process::Child;
use std::thread::sleep;
use std::time::{Duration, Instant};

use csi_identity::Endpoint;
use rustix::process::{Pid, Signal, kill_process};

use super::Options;
use crate::home;
use crate::launcher::{Isolation, Launcher, has_no_server};

/// How long to wait for a killed container to terminate. A process that is stuck in the kernel may
/// never terminate.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);

/// The driver process that the user's `--command` starts. It runs in its own PID and mount
/// namespaces, as in a container.
pub(super) struct DriverContainer {
    launcher: Launcher,
    /// How often the container has been started.
    starts: u32,
    /// The `unshare` process of the last start, which is the parent of the container's first
    /// process.
    unshare: Option<Child>,
}

impl DriverContainer {
    /// Prepares the container without starting it. Returns `None` if the options have no command,
    /// because the user starts the driver.
    pub(super) fn new(endpoint: &Endpoint, options: &Options) -> io::Result<Option<Self>> {
        let Options { command: Some(command), controller, launch, .. } = options else {
            return Ok(None);
        };
        let launcher =
            Launcher::new(command, endpoint, controller.as_ref(), launch, Isolation::Container)?;
        Ok(Some(Self { launcher, starts: 0, unshare: None }))
    }

    /// Starts a new container, without waiting for the driver. The container terminates when the
    /// calling thread ends.
    pub(super) fn start(&mut self) -> io::Result<()> {
        self.starts += 1;
        let started = self.launcher.command(self.starts)?.spawn();
        let missing =
            |error| io::Error::other(format!("cannot run setpriv of util-linux: {error}"));
        self.unshare = Some(started.map_err(missing)?);
        Ok(())
    }

    pub(super) fn is_running(&mut self) -> bool {
        self.unshare
            .as_mut()
            .is_some_and(|unshare| unshare.try_wait().is_ok_and(|status| status.is_none()))
    }

    /// Kills the container, and waits until all its processes have terminated. Killing the first
    /// process of a PID namespace kills all others, and the kernel reports its exit only after
    /// theirs.
    pub(super) fn kill(&mut self) {
        let start = Instant::now();
        while self.is_running() && start.elapsed() < KILL_TIMEOUT {
            let first = self.unshare.iter().flat_map(|unshare| child_pids(unshare.id())).next();
            if let Some(first) = first.and_then(|id| Pid::from_raw(id.cast_signed())) {
                // The signal fails if the process has already terminated.
                let _ = kill_process(first, Signal::KILL);
            }
            sleep(Duration::from_millis(2));
        }
    }

    /// Returns a file that the previous container created in its `HOME`, and that the current
    /// container therefore lacks.
    pub(super) fn file_lost_from_home(&self) -> Option<PathBuf> {
        home::find_new_entry(&self.launcher.home(self.starts.checked_sub(1)?)?)
    }

    /// Returns the concatenated command lines of all processes in the container.
    pub(super) fn command_lines(&self) -> String {
        let mut pending_pids: Vec<_> = self.unshare.iter().map(Child::id).collect();
        let mut command_lines = String::new();
        while let Some(id) = pending_pids.pop() {
            let line = fs::read(format!("/proc/{id}/cmdline")).unwrap_or_default();
            command_lines += &String::from_utf8_lossy(&line);
            pending_pids.extend(child_pids(id));
        }
        command_lines
    }
}

impl Drop for DriverContainer {
    fn drop(&mut self) {
        self.kill();
        self.launcher.remove_sockets(|socket| self.starts > 0 && has_no_server(socket));
    }
}

/// Returns the IDs of the direct children of a process.
fn child_pids(id: u32) -> Vec<u32> {
    let threads = fs::read_dir(format!("/proc/{id}/task")).into_iter().flatten().flatten();
    let lists =
        threads.filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok());
    lists.collect::<String>().split_whitespace().filter_map(|pid| pid.parse().ok()).collect()
}
