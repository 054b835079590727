//! Runs the driver in separate namespaces, so that a kill terminates its helpers as in a container.

use std::fs;
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use csi_identity::Endpoint;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use super::Options;
use crate::{DriverLog, home};

/// A process that is stuck in the kernel does not end.
const END_WITHIN: Duration = Duration::from_secs(30);

/// The first part ends the container with us, also if we are killed.
const CONTAINER: &str = "--pdeathsig KILL \
    unshare --pid --fork --kill-child --mount-proc --propagation unchanged /bin/sh -c";

pub(super) struct Container {
    command: String,
    endpoint: Endpoint,
    controller: Option<Endpoint>,
    /// The sockets that nobody served before the first start.
    sockets: Vec<PathBuf>,
    log: DriverLog,
    /// Has a `HOME` for each start.
    homes: TempDir,
    starts: u32,
    unshare: Option<Child>,
    /// Whether we have terminated the last container.
    pub(super) was_killed: bool,
}

impl Container {
    /// Returns `None` for a driver that somebody else starts.
    pub(super) fn new(endpoint: &Endpoint, options: &Options) -> io::Result<Option<Self>> {
        let Some(command) = options.command.clone() else { return Ok(None) };
        let is_free = |socket: &&Endpoint| UnixStream::connect(socket.path()).is_err();
        if !is_free(&endpoint) {
            let message =
                format!("{endpoint} is in use: stop its server or choose another endpoint");
            return Err(io::Error::new(io::ErrorKind::AddrInUse, message));
        }
        let sockets = options.controller.iter().filter(is_free).chain([endpoint]);
        Ok(Some(Self {
            command,
            endpoint: endpoint.clone(),
            controller: options.controller.clone(),
            sockets: sockets.map(|socket| socket.path().to_owned()).collect(),
            log: options.launch.log_or_temporary()?,
            homes: tempfile::tempdir()?,
            starts: 0,
            unshare: None,
            was_killed: false,
        }))
    }

    /// The container terminates with the calling thread.
    pub(super) fn start(&mut self) -> io::Result<()> {
        self.starts += 1;
        self.was_killed = false;
        home::create(&self.home(self.starts))?;
        let mut command = Command::new("setpriv");
        command.args(CONTAINER.split_whitespace()).arg(&self.command);
        command.env("CSI_ENDPOINT", self.endpoint.to_string()).env("HOME", self.home(self.starts));
        if let Some(controller) = &self.controller {
            command.env("CSI_CONTROLLER_ENDPOINT", controller.to_string());
        }
        command.stdin(Stdio::null()).stdout(self.log.writer()?).stderr(self.log.writer()?);
        // Ctrl-C must not reach the driver, because it has to delete its volumes afterwards.
        let started = command.process_group(0).spawn();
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
        while self.is_running() && start.elapsed() < END_WITHIN {
            let first = self.unshare.iter().flat_map(|it| children(it.id())).next();
            if let Some(first) = first.and_then(|id| Pid::from_raw(id.cast_signed())) {
                // It may have ended.
                let _ = kill_process(first, Signal::KILL);
            }
            sleep(Duration::from_millis(2));
        }
    }

    /// A name that the previous container has created in its `HOME`, and that this container lacks.
    pub(super) fn lost_from_home(&self) -> Option<PathBuf> {
        home::new_entry(&self.home(self.starts.checked_sub(1)?))
    }

    /// The command lines of the processes that the command has started.
    pub(super) fn arguments(&self) -> String {
        let mut open: Vec<_> = self.unshare.iter().map(Child::id).collect();
        let mut all = String::new();
        while let Some(id) = open.pop() {
            let line = fs::read(format!("/proc/{id}/cmdline")).unwrap_or_default();
            all += &String::from_utf8_lossy(&line);
            open.extend(children(id));
        }
        all
    }

    fn home(&self, start: u32) -> PathBuf {
        self.homes.path().join(format!("home-{start}"))
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        self.kill();
        for path in self.sockets.iter().filter(|_| self.starts > 0) {
            let is_socket =
                fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket());
            if is_socket && UnixStream::connect(path).is_err() {
                let _ = fs::remove_file(path);
            }
        }
    }
}

fn children(id: u32) -> Vec<u32> {
    let threads = fs::read_dir(format!("/proc/{id}/task")).into_iter().flatten().flatten();
    let lists = threads.filter_map(|it| fs::read_to_string(it.path().join("children")).ok());
    lists.collect::<String>().split_whitespace().filter_map(|it| it.parse().ok()).collect()
}
