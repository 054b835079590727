//! Starts a driver from a shell command, and observes how the driver starts, stops and restarts.
//!
//! The driver is started up to four times:
//!
//! 1. The first instance responds to all calls, and is then stopped with SIGTERM.
//! 2. The second instance shows whether the responses are the same after a restart.
//! 3. The third instance starts while the second is running, and should not take over the socket.
//! 4. The fourth instance starts after the second was killed and has left its socket file.
//!
//! Each instance has its own process group, which is killed when the instance is dropped.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use csi_identity::Endpoint;
use grpc_socket::{Channel, ConnectOptions};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use super::role::CallScope;
use super::socket::ObservedSockets;
use super::{ObserveOptions, Process, Restart, Socket, socket};
use crate::Launch;
use crate::launcher::{Isolation, Launcher};

/// How long a driver may take to exit after SIGTERM, or to stop listening after SIGKILL.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to wait for a second driver process to take over the first one's socket.
const SOCKET_HANDOVER_TIMEOUT: Duration = Duration::from_secs(1);

/// The delay between two checks of the driver's process or socket.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The maximum number of bytes of the driver's output in an error message.
const MAX_OUTPUT_BYTES: u64 = 600;

/// Starts and stops instances of one driver, to observe their behaviour.
pub(super) struct DriverStarter<'a> {
    launcher: Launcher,
    endpoint: &'a Endpoint,
    controller: Option<&'a Endpoint>,
    /// How long a started driver process may take until it accepts connections.
    timeout: Duration,
}

impl<'a> DriverStarter<'a> {
    pub(super) fn new(
        command: &'a str,
        endpoint: &'a Endpoint,
        controller: Option<&'a Endpoint>,
        launch: &Launch,
    ) -> io::Result<Self> {
        let isolation = if launch.is_isolated { Isolation::Files } else { Isolation::None };
        let launcher = Launcher::new(command, endpoint, controller, launch, isolation)?;
        Ok(Self { launcher, endpoint, controller, timeout: launch.timeout })
    }

    /// Starts the driver, records its responses, and then stops and restarts it. Returns the
    /// responses, and either how the process behaved or why the driver did not start.
    pub(super) async fn observe(
        &self,
        scope: CallScope,
        options: &ObserveOptions,
    ) -> io::Result<(ObservedSockets, Result<Process, String>)> {
        let endpoint = self.endpoint;
        let files_before = self.files_in_socket_directory();
        let new_files = || {
            self.files_in_socket_directory().difference(&files_before).cloned().collect::<Vec<_>>()
        };
        let (mut instance, started_after) = match self.start().await? {
            Ok(started) => started,
            Err(reason) => {
                let unusable = |endpoint: &Endpoint| {
                    let mut socket = Socket::new(endpoint.path());
                    socket.unusable = Some(format!("the driver did not start: {reason}"));
                    socket
                };
                let sockets = ObservedSockets {
                    plugin: unusable(endpoint),
                    controller: self.controller.map(unusable),
                };
                return Ok((sockets, Err(reason)));
            }
        };
        let ready_timeout = self.timeout.saturating_sub(started_after).max(socket::READY_TIMEOUT);
        let sockets =
            socket::observe_sockets(endpoint, self.controller, scope, options, ready_timeout)
                .await?;
        let mut extra_files = new_files();
        extra_files.retain(|name| !endpoint.path().ends_with(name));
        let crashed = !has_server(endpoint).await;
        let mut exit_status = instance.stop().await;
        if crashed {
            // The exit status of a crash says nothing about how the driver reacts to SIGTERM.
            exit_status = Some(ExitStatus::default());
        }
        let left_files = new_files();
        instance.kill().await;
        let end = [&sockets.plugin].into_iter().chain(&sockets.controller).find_map(Socket::end);
        let restart = match end {
            Some(end) => Err(end.to_owned()),
            None => self.observe_restart(scope, options).await?,
        };
        self.launcher.remove_sockets(|_| true);
        let process = Process { started_after, extra_files, exit_status, left_files, restart };
        Ok((sockets, Ok(process)))
    }

    /// Records how the driver restarts: first after a clean stop, and then after a kill. The inner
    /// error is the reason why the restart after the clean stop failed.
    async fn observe_restart(
        &self,
        scope: CallScope,
        options: &ObserveOptions,
    ) -> io::Result<Result<Restart, String>> {
        let instance = match self.start().await? {
            Ok((instance, _)) => instance,
            Err(reason) => return Ok(Err(reason)),
        };
        let gentle = ObserveOptions { gentle: true, ..options.clone() };
        let scope = if self.controller.is_some() { scope.without_controller() } else { scope };
        let socket = socket::observe(self.endpoint, scope, &gentle, Duration::ZERO).await?;
        let kept_socket = self.keeps_socket().await?;
        // The killed driver leaves its socket file behind, as after a crash.
        instance.kill().await;
        let after_crash = match self.start().await? {
            Ok((instance, took)) => {
                instance.kill().await;
                Ok(took)
            }
            Err(reason) => Err(reason),
        };
        Ok(Ok(Restart { socket, kept_socket, after_crash }))
    }

    /// Starts a second driver process, and returns true if that process does not take over the
    /// socket of the driver that is already running.
    async fn keeps_socket(&self) -> io::Result<bool> {
        let inode =
            || fs::symlink_metadata(self.endpoint.path()).ok().map(|metadata| metadata.ino());
        let before = inode();
        let mut second = self.spawn()?;
        let started = Instant::now();
        while inode() == before
            && second.process.try_wait()?.is_none()
            && started.elapsed() < SOCKET_HANDOVER_TIMEOUT
        {
            sleep(POLL_INTERVAL).await;
        }
        second.kill().await;
        Ok(inode() == before)
    }

    /// Returns the names of the files in the directory of the driver's socket, except the
    /// controller's socket.
    fn files_in_socket_directory(&self) -> BTreeSet<String> {
        let directory = self.endpoint.path().parent();
        let entries = directory.into_iter().flat_map(fs::read_dir).flatten().flatten();
        let entries = entries
            .filter(|entry| self.controller.is_none_or(|other| other.path() != entry.path()));
        entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
    }

    /// Runs the driver's command, without waiting for the driver to listen.
    fn spawn(&self) -> io::Result<DriverInstance> {
        let log_start = self.launcher.log.end_position();
        let process = Command::from(self.launcher.command(0)?).spawn()?;
        let group = process.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        Ok(DriverInstance { process, group, log_start, connections: Vec::new() })
    }

    /// Starts the driver, and waits until its sockets accept connections. Returns the running
    /// driver and the duration of its start.
    ///
    /// The inner error says why the driver did not start, and becomes a finding. The outer error is
    /// a problem of the setup, such as a command that does not exist.
    async fn start(&self) -> io::Result<Result<(DriverInstance, Duration), String>> {
        let waiting_since = Instant::now();
        for socket in &self.launcher.sockets {
            while has_server(socket).await && waiting_since.elapsed() < STOP_TIMEOUT {
                // The previous instance was killed, but has not terminated yet.
                sleep(POLL_INTERVAL).await;
            }
        }
        let mut instance = self.spawn()?;
        let started = Instant::now();
        let mut sockets = self.launcher.sockets.iter().peekable();
        while let Some(&socket) = sockets.peek() {
            if let Some(status) = instance.process.try_wait()? {
                // With these exit codes, the shell did not find the binary or may not run it.
                if matches!(status.code(), Some(126 | 127)) {
                    let reason =
                        format!("cannot run the command{}", self.output_for_message(&instance));
                    return Err(io::Error::other(reason));
                }
                return Ok(Err(format!("{status}{}", self.output_for_message(&instance))));
            }
            let options = ConnectOptions { timeout: self.timeout, ..ConnectOptions::default() };
            let channel = Channel::new(socket.clone(), &options);
            match channel.connect().await {
                Ok(()) => {
                    instance.connections.push(channel);
                    sockets.next();
                }
                Err(error) if started.elapsed() > self.timeout => {
                    let reason = format!(
                        "no response within {:?}: {error}{}",
                        self.timeout,
                        self.output_for_message(&instance)
                    );
                    if socket == self.endpoint {
                        return Ok(Err(reason));
                    }
                    let hint = "start the controller before verify, or in --command";
                    return Err(io::Error::other(format!("{hint}: {reason}")));
                }
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        }
        Ok(Ok((instance, started.elapsed())))
    }

    /// Returns the last output of a driver process, as a suffix for an error message.
    fn output_for_message(&self, instance: &DriverInstance) -> String {
        let log = &self.launcher.log;
        match log.quote_since(instance.log_start, MAX_OUTPUT_BYTES).as_deref().map(str::trim) {
            Some("") => "; it wrote nothing".to_owned(),
            Some(text) => format!("; it wrote: {text}"),
            None => log.reference(),
        }
    }
}

async fn has_server(socket: &Endpoint) -> bool {
    socket.connect().await.is_ok()
}

/// A running driver in its own process group. Dropping the value kills the process group.
struct DriverInstance {
    process: Child,
    group: Option<Pid>,
    /// The byte offset in the log file at which the output of this driver process begins.
    log_start: u64,
    /// The connections that were opened to check that the driver has started to listen. They stay
    /// open, because a faulty driver may exit when a client disconnects.
    connections: Vec<Channel>,
}

impl DriverInstance {
    /// Sends SIGTERM, and returns the exit status. Returns `None` if the driver is still running
    /// after [`STOP_TIMEOUT`].
    async fn stop(&mut self) -> Option<ExitStatus> {
        self.connections.clear();
        self.signal(Signal::TERM);
        timeout(STOP_TIMEOUT, self.process.wait()).await.ok()?.ok()
    }

    /// Kills the driver's process group, and waits until the shell has exited.
    async fn kill(mut self) {
        self.signal(Signal::KILL);
        // The wait can only fail if other code has already waited for the process.
        let _ = self.process.wait().await;
    }

    fn signal(&self, signal: Signal) {
        if let Some(group) = self.group {
            // If the signal cannot be sent, the processes have already exited.
            let _ = kill_process_group(group, signal);
        }
    }
}

impl Drop for DriverInstance {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
    }
}
