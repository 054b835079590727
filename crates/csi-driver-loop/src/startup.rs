//! Waits at startup until the pools are open, and until an earlier driver releases `--data-dir`.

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
/// the pools that are not open yet.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// Waits until the pools are open, as far as they can be. While another driver has the default pool,
/// as during an update, this function serves health checks. Returns false if the process is
/// to stop.
///
/// If a disk hangs, the kernel keeps the old driver's process and its locks until the disk responds.
/// After a restart, all pools of the node then wait.
pub(crate) async fn wait(pools: &PoolSet, name: &str, options: &Options) -> anyhow::Result<bool> {
    let default = pools.default_pool();
    wait_for_first_look(pools).await;
    if default.health().state == PoolState::Busy {
        let dir = default.dir.display();
        tracing::warn!(%dir, "another driver uses this directory; waiting for that driver to exit");
        let mut terminate = signal(SignalKind::terminate())?;
        let is_free = async {
            while default.health().state == PoolState::Busy {
                sleep(Duration::from_millis(50)).await;
            }
        };
        let mut is_free = pin!(async {
            tokio::select! {
                () = is_free => true,
                _ = terminate.recv() => false,
            }
        });
        let mut result = None;
        let waiting = async { result = Some((&mut is_free).await) };
        if let Err(error) = answer_health_checks(name, options.clone(), waiting).await {
            tracing::warn!(%error, "cannot serve health checks");
        }
        return Ok(match result {
            Some(is_free) => is_free,
            None => is_free.await,
        });
    }
    Ok(true)
}

/// Moves the provisioner's state files from the default pool to the directory of the socket.
///
/// The socket is on the kubelet's disk, so no pool then depends on another pool. Earlier versions
/// kept the files in the default pool if the node had no other pools.
pub(crate) fn move_provisioner_state(pools: &PoolSet, socket_dir: &Path) {
    let Ok(store) = pools.default_pool().writable() else { return };
    let from = store.dir.join(PROVISIONER_STATE_DIR);
    let to = socket_dir.join(PROVISIONER_STATE_DIR);
    let moved = run_with_timeout("move-state", OPEN_TIMEOUT, move || move_files(&from, &to));
    if let Err(error) | Ok(Err(error)) = moved {
        tracing::warn!(%error, "cannot move the files of unfinished volumes");
    }
}

/// Moves all files from one directory to another directory, which may be on another filesystem.
fn move_files(from: &Path, to: &Path) -> io::Result<()> {
    let identity = |dir: &Path| fs::metadata(dir).ok().map(|dir| (dir.dev(), dir.ino()));
    if identity(from) == identity(to) {
        return Ok(());
    }
    for file in from.read_dir().into_iter().flatten() {
        let file = file?;
        fs::create_dir_all(to)?;
        replace_file(&to.join(file.file_name()), &fs::read(file.path())?)?;
        fs::remove_file(file.path())?;
    }
    Ok(())
}

async fn wait_for_first_look(pools: &PoolSet) {
    let start = Instant::now();
    while pools.all().any(|pool| pool.health().state == PoolState::Starting)
        && start.elapsed() < OPEN_TIMEOUT
    {
        sleep(Duration::from_millis(2)).await;
    }
}

/// Serves a plugin that is starting and has no volumes.
async fn answer_health_checks(
    name: &str,
    mut options: Options,
    waiting: impl Future<Output = ()> + Send,
) -> Result<(), Error> {
    options.agent.register = false;
    options.agent.kubelet_registration_path = None;
    let plugin = Plugin::new(name, env!("CARGO_PKG_VERSION"))?;
    plugin.readiness().set("volumes", Readiness::waiting("another driver uses the data directory"));
    let mut waiting = pin!(waiting);
    match plugin.run_until(options.clone(), &mut waiting).await {
        // The other driver also has the socket, so the agent can call Probe on that driver.
        Err(Error::Bind(_)) => {
            Agent::bind(options.endpoint, options.agent).await?.run_until(waiting).await
        }
        result => result,
    }
}
