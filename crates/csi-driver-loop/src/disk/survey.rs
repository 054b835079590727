//! The pools of a node, for commands that run next to the driver.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use csi_identity::{Endpoint, run_with_timeout};
use tonic::Status;

use super::evidence::{Inspection, inspect, open_dir};
use super::notes::Notes;
use crate::host::{Host, HostArgs};
use crate::setting::PoolSetting;

pub(crate) const TIME_LIMIT: Duration = Duration::from_secs(30);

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

#[derive(Clone)]
pub(crate) struct Survey {
    pub(crate) host: Arc<Host>,
    pub(crate) notes: Arc<Notes>,
}

impl DriverArgs {
    pub(crate) fn survey(&self) -> anyhow::Result<Survey> {
        let notes = Notes::at(self.endpoint.path().parent().unwrap_or(Path::new("/")));
        Ok(Survey { host: Arc::new(self.host.find()?), notes: Arc::new(notes) })
    }
}

impl Survey {
    /// The name of the node, and the pools that have a note or a fault. Other pools have no images.
    pub(crate) fn pools(&self) -> (Option<String>, Vec<PoolSetting>) {
        let (troubled, notes) = (self.notes.troubled(), self.notes.all());
        let node =
            troubled.as_ref().map(|it| &it.node).or(notes.first().map(|it| &it.1.node)).cloned();
        let mut pools = troubled.map(|it| it.pools).unwrap_or_default();
        pools.extend(
            notes.iter().map(|(_, it)| PoolSetting { name: it.pool.clone(), dir: it.dir.clone() }),
        );
        pools.sort_by(|a, b| a.dir.cmp(&b.dir));
        pools.dedup_by(|a, b| a.dir == b.dir);
        (node, pools)
    }

    /// Inspects a pool as the driver does, and calls a function with the result. Gives up on a disk
    /// that hangs.
    pub(crate) fn with_pool<T: Send + 'static>(
        &self,
        pool: &PoolSetting,
        function: impl FnOnce(Inspection) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let (Self { host, notes }, pool) = (self.clone(), pool.clone());
        let read = move || function(inspect(&host, &notes, &pool, open_dir(&host, &pool.dir)?)?);
        run_with_timeout("ask-disk", TIME_LIMIT, read)
            .unwrap_or(Err(Status::unavailable("its disk does not respond")))
    }
}
