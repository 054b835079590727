//! The actions that a check can perform, such as connecting to a port or running a command.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, fs};

use grpc_socket::{Channel, ConnectOptions, Endpoint};
use hyper::http::uri::Authority;
use rustix::fs::statvfs;
use rustix::io::Errno;
use tokio::sync::OwnedMutexGuard;
use tonic::Code;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use super::CheckResult;
use super::blocking_call::{BlockingCallLock, run_blocking_call};
use super::command::run_command;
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
    /// Calls the closure that the driver has passed to `Check::function`.
    Function(CheckFunction),
}

/// The closure that a driver has passed to `Check::function`. Two values are equal only if they
/// share the same closure.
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
    /// Returns the host and port that a TCP or HTTP check connects to, and `None` for all other
    /// kinds of checks.
    pub(super) fn address(&self) -> Option<&Authority> {
        match self {
            Self::Tcp(address) => Some(address),
            Self::Http(http) => Some(&http.address),
            _ => None,
        }
    }

    /// Runs this check once, for example by connecting to a port or running a command. The caller
    /// must apply the timeout. `lock` prevents a second blocking call while an earlier call still
    /// hangs.
    pub(super) async fn run(&self, lock: &BlockingCallLock) -> CheckResult {
        let acquire_lock = || Arc::clone(lock).lock_owned();
        match self {
            // The default port is unused, because a TCP check always has a port.
            Self::Tcp(address) => connect(address, 0, lock).await.map(drop),
            Self::Http(http) => http.get(lock).await,
            Self::Exec(command) => run_command(command, acquire_lock().await).await,
            Self::Path(path) => check_path_exists(path, acquire_lock().await).await,
            Self::Mount { path, fs_type } => {
                check_mount(path, fs_type.as_deref(), acquire_lock().await).await
            }
            Self::Grpc { endpoint, health_service } => {
                check_grpc_server(endpoint, health_service.as_deref()).await
            }
            Self::Function(CheckFunction(function)) => {
                let function = Arc::clone(function);
                let result = run_blocking_call(acquire_lock().await, move || Ok(function())).await;
                result.map_err(|error| error.to_string())?
            }
        }
    }
}

async fn check_path_exists(path: &Path, guard: OwnedMutexGuard<()>) -> CheckResult {
    let owned_path = path.to_owned();
    match run_blocking_call(guard, move || fs::metadata(owned_path)).await {
        Ok(_) => Ok(()),
        Err(error) => Err(format!("{}: {error}", path.display())),
    }
}

/// Checks that a filesystem is mounted at `path`, and responds. The filesystem must have
/// `expected_fs_type`, if that type is given.
async fn check_mount(
    path: &Path,
    expected_fs_type: Option<&str>,
    guard: OwnedMutexGuard<()>,
) -> CheckResult {
    let owned_path = path.to_owned();
    let read_fs_type = move || {
        let mount_point = owned_path.canonicalize()?;
        // A mount stays in the table after its FUSE or NFS server has died. Unlike `stat`, this
        // call always reaches the server. A FUSE server without that call is alive too.
        match statvfs(&mount_point) {
            Ok(_) | Err(Errno::NOSYS) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(Mounts::read()?.at(&mount_point).map(|mount| mount.fs_type.clone()))
    };
    let result = run_blocking_call(guard, read_fs_type).await;
    let path = path.display();
    let Some(fs_type) = result.map_err(|error| format!("{path}: {error}"))? else {
        return Err(format!("nothing is mounted at {path}"));
    };
    if expected_fs_type.is_some_and(|expected| expected != fs_type) {
        return Err(format!("{fs_type} is mounted at {path}"));
    }
    Ok(())
}

/// Checks that a gRPC server is ready by calling CSI's Probe. Uses `grpc.health.v1` instead if
/// `health_service` is given, or if the server does not implement Probe.
async fn check_grpc_server(endpoint: &Endpoint, health_service: Option<&str>) -> CheckResult {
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
        Ok(response) if response.get_ref().status() == ServingStatus::Serving => Ok(()),
        Ok(_) => Err(format!("{endpoint} is not serving")),
        Err(error) => Err(format!("{endpoint}: {error}")),
    }
}
