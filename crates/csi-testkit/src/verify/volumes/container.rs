//! The plugin in separate namespaces, so that a kill ends its helpers as a container's end does.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use csi_identity::Endpoint;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

/// A process that is stuck in the kernel does not end.
const END_WITHIN: Duration = Duration::from_secs(30);

/// The first part ends the container with us, also if we are killed.
const CONTAINER: &str = "--pdeathsig KILL \
    unshare --pid --fork --kill-child --mount-proc --propagation unchanged /bin/sh -c";

pub(super) struct Container {
    command: String,
    endpoint: Endpoint,
    /// The log, and a `HOME` for each start.
    folder: TempDir,
    starts: u32,
    unshare: Option<Child>,
    /// Whether we have ended the last one.
    pub(super) was_killed: bool,
}

impl Container {
    pub(super) fn new(command: String, endpoint: Endpoint) -> io::Result<Self> {
        Ok(Self {
            command,
            endpoint,
            folder: tempfile::tempdir()?,
            starts: 0,
            unshare: None,
            was_killed: false,
        })
    }

    /// It ends with the calling thread.
    pub(super) fn start(&mut self) -> io::Result<()> {
        (self.starts, self.was_killed) = (self.starts + 1, false);
        let home = self.folder.path().join(format!("home-{}", self.starts));
        fs::create_dir(&home)?;
        let log = File::options().create(true).append(true).open(self.log_file())?;
        let mut command = Command::new("setpriv");
        command.args(CONTAINER.split_whitespace()).arg(&self.command);
        command.env("CSI_ENDPOINT", self.endpoint.to_string()).env("HOME", home);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        // Ctrl-C must not reach it, because it has to delete its volumes afterwards.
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

    /// All that it has printed.
    pub(super) fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.log_file()).unwrap_or_default()).into_owned()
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

    fn log_file(&self) -> PathBuf {
        self.folder.path().join("log")
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        self.kill();
        let socket = fs::symlink_metadata(self.endpoint.path());
        if self.starts > 0 && socket.is_ok_and(|it| it.file_type().is_socket()) {
            let _ = fs::remove_file(self.endpoint.path());
        }
    }
}

fn children(id: u32) -> Vec<u32> {
    let threads = fs::read_dir(format!("/proc/{id}/task")).into_iter().flatten().flatten();
    let lists = threads.filter_map(|it| fs::read_to_string(it.path().join("children")).ok());
    lists.collect::<String>().split_whitespace().filter_map(|it| it.parse().ok()).collect()
}
