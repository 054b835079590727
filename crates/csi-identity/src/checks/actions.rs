//! The actions that a check can perform, such as connecting to a port or running a command.

use std::ffi::OsString;
use std::io::{self, Read};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use std::{fmt, fs};

use grpc_socket::{Channel, ConnectOptions, Endpoint};
use hyper::http::uri::Authority;
use rustix::io::{ioctl_fionbio, retry_on_intr};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process_group, waitid};
use tokio::sync::OwnedMutexGuard;
use tonic::Code;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use super::blocking_call::{BlockingCallLock, run_blocking_call};
use super::network::{HttpCheck, connect};
use crate::{CallError, Client, Mounts};

/// The test that one run of a check performs.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum CheckAction {
    /// Opens a TCP connection to this host and port.
    Tcp(Authority),
    /// Sends an HTTP or HTTPS request, and checks the response.
    Http(Box<HttpCheck>),
    /// Runs this program with these arguments, and expects the exit code 0.
    Exec(Vec<OsString>),
    /// Checks that this path exists.
    Path(PathBuf),
    /// Checks that a filesystem is mounted at `path`, and that the filesystem has the given type.
    Mount { path: PathBuf, fs_type: Option<String> },
    /// Checks that a gRPC server is ready, with CSI's Probe or with `grpc.health.v1`.
    Grpc { endpoint: Endpoint, health_service: Option<String> },
    /// Calls a function of the driver.
    Function(CheckFunction),
}

/// The driver's function that a function check calls. Two values are equal only if they share the
/// same closure.
#[derive(Clone)]
pub(super) struct CheckFunction(pub(super) Arc<dyn Fn() -> Result<(), String> + Send + Sync>);

impl fmt::Debug for CheckFunction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Function")
    }
}

impl PartialEq for CheckFunction {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl CheckAction {
    /// Returns the host and port of a TCP or HTTP action, and `None` for all other actions.
    pub(super) fn address(&self) -> Option<&Authority> {
        match self {
            Self::Tcp(address) => Some(address),
            Self::Http(http) => Some(&http.address),
            _ => None,
        }
    }

    /// Fails with the reason. The caller limits the time.
    pub(super) async fn run(&self, turns: &BlockingCallLock) -> Result<(), String> {
        let turn = || Arc::clone(turns).lock_owned();
        match self {
            Self::Tcp(address) => connect(address, 0, turns).await.map(drop),
            Self::Http(http) => http.get(turns).await,
            Self::Exec(command) => run_command(command, turn().await).await,
            Self::Path(path) => {
                let looked_up = path.clone();
                let found = run_blocking_call(turn().await, move || fs::metadata(looked_up)).await;
                found.map(drop).map_err(|error| format!("{}: {error}", path.display()))
            }
            Self::Mount { path, fs_type } => {
                let looked_up = path.clone();
                let mounted = run_blocking_call(turn().await, move || {
                    let path = looked_up.canonicalize()?;
                    Ok(Mounts::read()?.at(&path).map(|mount| mount.fs_type.clone()))
                });
                let mounted = mounted.await;
                let path = path.display();
                match mounted.map_err(|error| format!("{path}: {error}"))? {
                    None => Err(format!("nothing is mounted at {path}")),
                    Some(found) if fs_type.as_ref().is_some_and(|expected| *expected != found) => {
                        Err(format!("{found} is mounted at {path}"))
                    }
                    Some(_) => Ok(()),
                }
            }
            Self::Grpc { endpoint, health_service } => {
                check_grpc_server(endpoint, health_service.as_deref()).await
            }
            Self::Function(CheckFunction(check)) => {
                let check = Arc::clone(check);
                let result = run_blocking_call(turn().await, move || Ok(check())).await;
                result.map_err(|error| error.to_string())?
            }
        }
    }
}

/// Asks `csi.v1.Identity`, or `grpc.health.v1` where that is missing or a service is given.
async fn check_grpc_server(
    endpoint: &Endpoint,
    health_service: Option<&str>,
) -> Result<(), String> {
    let channel = Channel::new(endpoint.clone(), &ConnectOptions::default());
    if health_service.is_none() {
        // The client needs no timeout, because the caller applies the timeout of the check.
        match Client::with_channel(channel.clone(), Duration::MAX).probe().await {
            Ok(None | Some(true)) => return Ok(()),
            Ok(Some(false)) => return Err(format!("{endpoint} is starting")),
            Err(CallError::Status(status)) if status.code() == Code::Unimplemented => {}
            Err(error) => return Err(format!("{endpoint}: {error}")),
        }
    }
    let request = HealthCheckRequest { service: health_service.unwrap_or_default().to_owned() };
    match HealthClient::new(channel).check(request).await.map_err(CallError::from) {
        Ok(answer) if answer.get_ref().status() == ServingStatus::Serving => Ok(()),
        Ok(_) => Err(format!("{endpoint} is not serving")),
        Err(error) => Err(format!("{endpoint}: {error}")),
    }
}

async fn run_command(command: &[OsString], turn: OwnedMutexGuard<()>) -> Result<(), String> {
    let (program, arguments) = command.split_first().ok_or("the command is empty")?;
    let failed = |error: io::Error| format!("{}: {error}", program.display());
    let child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .process_group(0)
        .spawn()
        .map_err(failed)?;
    let group = ProcessGroup { id: Pid::from_child(&child), ended: Arc::default() };
    let ended = Arc::clone(&group.ended);
    let id = group.id;
    let (status, message) = run_blocking_call(turn, move || wait_for_command(child, id, &ended))
        .await
        .map_err(failed)?;
    match message.trim().lines().last() {
        _ if status.success() => Ok(()),
        Some(message) => Err(format!("{}: {status}: {message}", program.display())),
        None => Err(format!("{}: {status}", program.display())),
    }
}

/// The process group of a running command and its child processes. Dropping this value kills the
/// group.
struct ProcessGroup {
    id: Pid,
    /// The ID may belong to others from then on.
    ended: Arc<Mutex<bool>>,
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        // Held during the kill, so that the ID stays ours.
        let ended = self.ended.lock().unwrap_or_else(PoisonError::into_inner);
        if !*ended {
            let _ = kill_process_group(self.id, Signal::KILL);
        }
    }
}

/// Waits until a command exits, kills the processes that remain in its group, and returns the
/// command's exit status and standard error.
fn wait_for_command(
    mut child: Child,
    group: Pid,
    ended: &Mutex<bool>,
) -> io::Result<(ExitStatus, String)> {
    let wait_for = |id: fn(Pid) -> WaitId<'static>, options| {
        retry_on_intr(|| waitid(id(group), WaitIdOptions::EXITED | options))
    };
    // The process stays a zombie for now, so that its ID is not given to another.
    let _ = wait_for(WaitId::Pid, WaitIdOptions::NOWAIT);
    *ended.lock().unwrap_or_else(PoisonError::into_inner) = true;
    let _ = kill_process_group(group, Signal::KILL);
    let status = child.wait()?;
    // As process 1 of a container, we inherit what the command left behind.
    while wait_for(|id| WaitId::Pgid(Some(id)), WaitIdOptions::empty()).is_ok() {}

    let mut message = Vec::new();
    if let Some(mut stderr) = child.stderr.take() {
        // A process that left the group may keep the pipe open, so do not wait for its end.
        ioctl_fionbio(&stderr, true)?;
        let _ = stderr.read_to_end(&mut message);
    }
    Ok((status, String::from_utf8_lossy(&message).into_owned()))
}
