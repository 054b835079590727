//! Runs the driver in separate namespaces, so that a kill terminates its helpers as in a container.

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

/// A process that is stuck in the kernel does not end.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct DriverContainer {
    launcher: Launcher,
    starts: u32,
    unshare: Option<Child>,
    /// Whether we have terminated the last container.
    pub(super) was_killed: bool,
}

impl DriverContainer {
    /// Returns `None` for a driver that somebody else starts.
    pub(super) fn new(endpoint: &Endpoint, options: &Options) -> io::Result<Option<Self>> {
        let Options { command: Some(command), controller, launch, .. } = options else {
            return Ok(None);
        };
        let launcher =
            Launcher::new(command, endpoint, controller.as_ref(), launch, Isolation::Container)?;
        Ok(Some(Self { launcher, starts: 0, unshare: None, was_killed: false }))
    }

    /// The container terminates with the calling thread.
    pub(super) fn start(&mut self) -> io::Result<()> {
        self.starts += 1;
        self.was_killed = false;
        let started = self.launcher.command(self.starts)?.spawn();
        let missing =
            |error| io::Error::other(format!("cannot run setpriv of util-linux: {error}"));
        self.unshare = Some(started.map_err(missing)?);
        Ok(())
    }

    pub(super) fn is_running(&mut self) -> bool {
        self.unshare.as_mut().is_some_and(|it| it.try_wait().is_ok_and(|ended| ended.is_none()))
    }

    /// The end of the first process of a namespace ends all others, and is reported only after them.
    pub(super) fn kill(&mut self) {
        self.was_killed = true;
        let start = Instant::now();
        while self.is_running() && start.elapsed() < KILL_TIMEOUT {
            let first = self.unshare.iter().flat_map(|it| child_pids(it.id())).next();
            if let Some(first) = first.and_then(|id| Pid::from_raw(id.cast_signed())) {
                // It may have ended.
                let _ = kill_process(first, Signal::KILL);
            }
            sleep(Duration::from_millis(2));
        }
    }

    /// A name that the previous container has created in its `HOME`, and that this container lacks.
    pub(super) fn file_lost_from_home(&self) -> Option<PathBuf> {
        home::find_new_entry(&self.launcher.home(self.starts.checked_sub(1)?)?)
    }

    /// The command lines of the processes that the command has started.
    pub(super) fn command_lines(&self) -> String {
        let mut open: Vec<_> = self.unshare.iter().map(Child::id).collect();
        let mut all = String::new();
        while let Some(id) = open.pop() {
            let line = fs::read(format!("/proc/{id}/cmdline")).unwrap_or_default();
            all += &String::from_utf8_lossy(&line);
            open.extend(child_pids(id));
        }
        all
    }
}

impl Drop for DriverContainer {
    fn drop(&mut self) {
        self.kill();
        self.launcher.remove_sockets(|socket| self.starts > 0 && has_no_server(socket));
    }
}

fn child_pids(id: u32) -> Vec<u32> {
    let threads = fs::read_dir(format!("/proc/{id}/task")).into_iter().flatten().flatten();
    let lists = threads.filter_map(|it| fs::read_to_string(it.path().join("children")).ok());
    lists.collect::<String>().split_whitespace().filter_map(|it| it.parse().ok()).collect()
}
