//! Finds and inspects the pools of a node, for commands that run next to the driver.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use csi_identity::{Endpoint, run_with_timeout};
use tonic::Status;

use super::observation::DiskObservation;
use super::records::{KnownDisk, RecordStore};
use crate::host_mounts::{HostArgs, HostMounts, PinnedPath};
use crate::pool_setting::PoolSetting;

/// How long a CLI command such as `list` waits for a disk or for the API server to respond.
pub(crate) const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// Where the driver is. The defaults are right in its container.
#[derive(clap::Args)]
#[group(skip)]
pub(crate) struct DriverArgs {
    /// Find the driver at this socket
    #[arg(long, env = "CSI_ENDPOINT", default_value = "unix:///csi/csi.sock")]
    pub(crate) endpoint: Endpoint,
    #[command(flatten)]
    host: HostArgs,
}

/// Gives CLI commands such as `list` read access to the pools of a running driver, and to the
/// information that the driver has saved about each disk.
#[derive(Clone)]
pub(crate) struct DiskInspector {
    pub(crate) host: Arc<HostMounts>,
    pub(crate) records: Arc<RecordStore>,
}

impl DriverArgs {
    /// Creates a [`DiskInspector`], which reads the pools of the driver whose socket the flag
    /// `--endpoint` names.
    pub(crate) fn inspector(&self) -> anyhow::Result<DiskInspector> {
        let socket_dir = self.endpoint.path().parent().unwrap_or(Path::new("/"));
        let records = RecordStore::load(socket_dir);
        Ok(DiskInspector { host: Arc::new(self.host.find_mounts()?), records: Arc::new(records) })
    }
}

impl DiskInspector {
    /// Returns the node's name and pools, as the driver has saved them in files next to its socket.
    /// The name is `None` if the driver has saved nothing yet.
    ///
    /// A pool that does not appear in these files has no images.
    pub(crate) fn node_and_pools(&self) -> (Option<String>, Vec<PoolSetting>) {
        let known_disks = self.records.all();
        let (node, mut pools) = match self.records.faulty_pools() {
            Some(faulty) => (Some(faulty.node), faulty.pools),
            None => (known_disks.first().map(|disk| disk.record.node.clone()), Vec::new()),
        };
        for KnownDisk { record, .. } in known_disks {
            pools.push(PoolSetting { name: record.pool.clone(), dir: record.dir.clone() });
        }
        pools.sort_by(|left, right| left.dir.cmp(&right.dir));
        pools.dedup_by(|left, right| left.dir == right.dir);
        (node, pools)
    }

    /// Reads a pool's directory as the driver does, and calls `inspect` with the result and with
    /// the open directory (`None` if the directory does not exist). Fails with UNAVAILABLE if the
    /// disk does not respond in time.
    pub(crate) fn inspect_pool<T: Send + 'static>(
        &self,
        pool: &PoolSetting,
        inspect: impl FnOnce(DiskObservation, Option<PinnedPath>) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let Self { host, records } = self.clone();
        let pool = pool.clone();
        let read = move || {
            let dir = host.find_dir(&pool.dir)?;
            let observed = DiskObservation::read(&host, &records, &pool, dir.as_ref())?;
            inspect(observed, dir)
        };
        run_with_timeout("ask-disk", COMMAND_TIMEOUT, read)
            .unwrap_or(Err(Status::unavailable("its disk does not respond")))
    }
}
