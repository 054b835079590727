//! The start: the driver waits for its disks, and for an earlier driver to let go of `--data-dir`.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::{Duration, Instant};

use anyhow::bail;
use csi_identity::{Agent, Error, Options, Plugin, Readiness};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use crate::pool::State;
use crate::pools::Pools;
use crate::system::{replace_file, within};

/// After this time, the driver starts without the pools that are not open yet.
const PATIENCE: Duration = Duration::from_secs(10);
/// Where the provisioner keeps its files in `--state-dir`.
const UNFINISHED: &str = "unfinished-volumes";

/// Waits until the pools are open, as far as they can be. While another driver has the default pool,
/// such as the old one during an update, health checks are answered. Returns false if the process is
/// to stop.
pub(crate) async fn wait(pools: &Pools, name: &str, options: &Options) -> anyhow::Result<bool> {
    let default = pools.default_pool();
    wait_for_first_look(pools).await;
    if default.health().state == State::Busy {
        let dir = default.dir.display();
        tracing::warn!(%dir, "another driver uses this directory; waiting for its end");
        let mut terminate = signal(SignalKind::terminate())?;
        let is_free = async {
            while default.health().state == State::Busy {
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
            tracing::warn!(%error, "cannot answer health checks");
        }
        if !if let Some(result) = result { result } else { is_free.await } {
            return Ok(false);
        }
    }
    // Only a new container is sure to see a disk that is mounted later.
    if pools.is_single() && default.store().is_err() {
        bail!("{}", default.health().reason);
    }
    Ok(true)
}

/// The directory of the provisioner. With several pools it is on the kubelet's disk, so that no pool
/// depends on another. What an earlier start has left in the other place is moved.
pub(crate) fn state_dir(pools: &Pools, socket_dir: &Path) -> PathBuf {
    let mut dirs = [socket_dir, &pools.default_pool().dir];
    if !pools.is_single() {
        dirs.reverse();
    }
    let [from, to] = dirs.map(|dir| dir.join(UNFINISHED));
    if from != to
        && pools.default_pool().writable().is_ok()
        && let Some(Err(error)) = within(PATIENCE, move || move_files(&from, &to))
    {
        tracing::warn!(%error, "cannot move the files of unfinished volumes");
    }
    dirs[1].to_owned()
}

fn move_files(from: &Path, to: &Path) -> io::Result<()> {
    for file in from.read_dir().into_iter().flatten() {
        let file = file?;
        fs::create_dir_all(to)?;
        replace_file(&to.join(file.file_name()), &fs::read(file.path())?)?;
        fs::remove_file(file.path())?;
    }
    Ok(())
}

async fn wait_for_first_look(pools: &Pools) {
    let start = Instant::now();
    while pools.all().any(|pool| pool.health().state == State::Starting)
        && (pools.is_single() || start.elapsed() < PATIENCE)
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
    plugin.readiness().set("volumes", Readiness::Starting("another driver has them".into()));
    let mut waiting = pin!(waiting);
    match plugin.run_until(options.clone(), &mut waiting).await {
        // The other driver has the socket too, and answers there.
        Err(Error::Bind(_)) => {
            Agent::bind(options.endpoint, options.agent).await?.run_until(waiting).await
        }
        result => result,
    }
}
