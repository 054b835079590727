//! Waits at startup until the pools are usable, and until an earlier driver process has unlocked
//! the directory in `--data-dir`.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::pin::pin;
use std::time::{Duration, Instant};

use csi_controllers::PROVISIONER_STATE_DIR;
use csi_identity::{Agent, Error, Options, Plugin, Readiness, run_with_timeout};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use crate::os_util::replace_file;
use crate::pool::PoolState;
use crate::pool_set::PoolSet;

/// How long the driver waits for its pools at startup. After this time, the driver starts without
/// the pools that are not usable yet.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// Waits at startup until each pool is usable or has reported a fault. Returns true if the driver
/// can start, and false if SIGTERM arrives first.
///
/// While another driver process has locked the default pool, as during an update, this function
/// keeps waiting and serves health checks.
///
/// That wait can be long: if any disk hangs, the old process cannot exit and keeps its locks. All
/// pools of the node are then unavailable until that disk responds.
pub(crate) async fn wait_for_pools(
    pools: &PoolSet,
    driver_name: &str,
    options: &Options,
) -> anyhow::Result<bool> {
    let default_pool = pools.default_pool();
    wait_for_first_poll(pools).await;
    if default_pool.health().state != PoolState::Busy {
        return Ok(true);
    }
    let dir = default_pool.dir.display();
    tracing::warn!(%dir, "another driver uses this directory; waiting for that driver to exit");
    let mut terminate = signal(SignalKind::terminate())?;
    let unlocked = async {
        while default_pool.health().state == PoolState::Busy {
            sleep(Duration::from_millis(50)).await;
        }
    };
    let mut unlocked_or_terminated = pin!(async {
        tokio::select! {
            () = unlocked => true,
            _ = terminate.recv() => false,
        }
    });
    let mut is_unlocked = None;
    let waiting = async { is_unlocked = Some((&mut unlocked_or_terminated).await) };
    if let Err(error) = serve_health_checks_until(driver_name, options.clone(), waiting).await {
        tracing::warn!(%error, "cannot serve health checks");
    }
    match is_unlocked {
        Some(is_unlocked) => Ok(is_unlocked),
        // The server has stopped early, so the wait continues without health checks.
        None => Ok(unlocked_or_terminated.await),
    }
}

/// Moves the provisioner's state files to the directory of the driver's CSI socket, if the default
/// pool has any.
///
/// That directory is on the kubelet's disk, so provisioning in other pools keeps working if the
/// disk of the default pool fails.
pub(crate) fn move_provisioner_state(pools: &PoolSet, socket_dir: &Path) {
    let Ok(open_pool) = pools.default_pool().writable_pool() else { return };
    let from = open_pool.dir.join(PROVISIONER_STATE_DIR);
    let to = socket_dir.join(PROVISIONER_STATE_DIR);
    let moved = run_with_timeout("move-state", OPEN_TIMEOUT, move || move_files(&from, &to));
    if let Err(error) | Ok(Err(error)) = moved {
        tracing::warn!(%error, "cannot move the files of unfinished volumes");
    }
}

/// Moves all files from one directory to another directory, which may be on another filesystem.
fn move_files(from: &Path, to: &Path) -> io::Result<()> {
    let device_and_inode =
        |dir: &Path| fs::metadata(dir).ok().map(|metadata| (metadata.dev(), metadata.ino()));
    if device_and_inode(from) == device_and_inode(to) {
        return Ok(());
    }
    let Ok(files) = from.read_dir() else { return Ok(()) };
    for file in files {
        let file = file?;
        fs::create_dir_all(to)?;
        replace_file(&to.join(file.file_name()), &fs::read(file.path())?)?;
        fs::remove_file(file.path())?;
    }
    Ok(())
}

/// Waits until no pool is in the state `Starting`, for at most [`OPEN_TIMEOUT`].
async fn wait_for_first_poll(pools: &PoolSet) {
    let start = Instant::now();
    while pools.all().any(|pool| pool.health().state == PoolState::Starting)
        && start.elapsed() < OPEN_TIMEOUT
    {
        sleep(Duration::from_millis(2)).await;
    }
}

/// Serves health checks that report "live, but not ready" until the future `stop` completes.
async fn serve_health_checks_until(
    driver_name: &str,
    mut options: Options,
    stop: impl Future<Output = ()> + Send,
) -> Result<(), Error> {
    options.agent.register = false;
    options.agent.kubelet_registration_path = None;
    let plugin = Plugin::new(driver_name, env!("CARGO_PKG_VERSION"))?;
    plugin.readiness().set("volumes", Readiness::waiting("another driver uses the data directory"));
    let mut stop = pin!(stop);
    match plugin.run_until(options.clone(), &mut stop).await {
        // The other driver also has the socket, so the agent can call Probe on that driver.
        Err(Error::Bind(_)) => {
            Agent::bind(options.endpoint, options.agent).await?.run_until(stop).await
        }
        result => result,
    }
}
