//! Finds and inspects the pools of a node, for commands that run next to the driver.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use csi_identity::{Endpoint, run_with_timeout};
use tonic::Status;

use super::observation::DiskObservation;
use super::records::RecordStore;
use crate::host_mounts::{HostArgs, HostMounts, PinnedPath};
use crate::pool_setting::PoolSetting;

/// How long a command waits for a disk or for the API server.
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

/// Read access to the pools and disk records of a driver, for commands such as `list`.
#[derive(Clone)]
pub(crate) struct DiskInspector {
    pub(crate) host: Arc<HostMounts>,
    pub(crate) records: Arc<RecordStore>,
}

impl DriverArgs {
    pub(crate) fn survey(&self) -> anyhow::Result<DiskInspector> {
        let records = RecordStore::at(self.endpoint.path().parent().unwrap_or(Path::new("/")));
        Ok(DiskInspector { host: Arc::new(self.host.find()?), records: Arc::new(records) })
    }
}

impl DiskInspector {
    /// The name of the node, and the pools that have a record or a fault. Other pools have no images.
    pub(crate) fn pools(&self) -> (Option<String>, Vec<PoolSetting>) {
        let records = self.records.all();
        let (node, mut pools) = match self.records.faulty() {
            Some(faulty) => (Some(faulty.node), faulty.pools),
            None => (records.first().map(|(_, record)| record.node.clone()), Vec::new()),
        };
        for (_, record) in records {
            pools.push(PoolSetting { name: record.pool.clone(), dir: record.dir.clone() });
        }
        pools.sort_by(|a, b| a.dir.cmp(&b.dir));
        pools.dedup_by(|a, b| a.dir == b.dir);
        (node, pools)
    }

    /// Inspects a pool as the driver does, and calls a function with the result. Gives up on a disk
    /// that hangs.
    pub(crate) fn with_pool<T: Send + 'static>(
        &self,
        pool: &PoolSetting,
        function: impl FnOnce(DiskObservation, Option<PinnedPath>) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let (Self { host, records }, pool) = (self.clone(), pool.clone());
        let read = move || {
            let dir = host.find_dir(&pool.dir)?;
            function(DiskObservation::read(&host, &records, &pool, dir.as_ref())?, dir)
        };
        run_with_timeout("ask-disk", COMMAND_TIMEOUT, read)
            .unwrap_or(Err(Status::unavailable("its disk does not respond")))
    }
}
