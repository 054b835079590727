//! Creates and deletes volumes, and publishes the free capacity: the job of external-provisioner.

mod capacity;
mod create_request;
mod data_source;
mod deletion;
mod no_capacity;
mod node_assignment;
mod pv_references;
mod pvcs;
mod selected_node;
mod source_protection;
mod storage_classes;
mod unfinished_volumes;

use std::io;
use std::sync::Arc;

use kube::Client;

use self::source_protection::SourceProtection;
use self::storage_classes::StorageClassCache;
use self::unfinished_volumes::UnfinishedVolumes;
use crate::Controller;
use crate::config::resolved::ResolvedConfig;
use crate::runtime::context::ControllerContext;
use crate::runtime::shared_watches::SharedWatches;
use crate::volumes::topology::NodeLocationCache;

/// The provisioner's private directory inside `--state-dir`. Nothing else may write there.
#[doc(hidden)]
pub const PROVISIONER_STATE_DIR: &str = "unfinished-volumes";

/// What the provisioner keeps while it does not run.
pub(crate) struct Provisioner {
    unfinished: UnfinishedVolumes,
    capacity_client: Client,
}

impl Provisioner {
    pub(crate) fn open(config: &ResolvedConfig, capacity_client: Client) -> io::Result<Self> {
        let dir =
            config.state_dir.as_ref().filter(|_| config.runs_controller(Controller::Provisioner));
        let unfinished = UnfinishedVolumes::open(dir.map(|dir| dir.join(PROVISIONER_STATE_DIR)))?;
        Ok(Self { unfinished, capacity_client })
    }

    /// Another replica may work on the pending PVCs from now on.
    pub(crate) fn on_handover(&self) {
        self.unfinished.on_handover();
    }

    /// Whether a PVC was deleted while its CreateVolume was unfinished. No other replica knows that PVC.
    pub(crate) fn has_orphaned_volumes(&self) -> bool {
        !self.unfinished.deleted_pvc_ids().is_empty()
    }

    /// Creates PVs for such volumes, so that the leader deletes them. This needs no Lease.
    pub(crate) fn finish_orphaned_volumes(
        &self,
        context: &ControllerContext,
        watches: &mut SharedWatches,
    ) {
        let protection = SourceProtection::new(context, &self.unfinished, false);
        pvcs::finish_orphans(context, watches, &self.unfinished, protection);
    }

    pub(crate) fn start(&self, context: &ControllerContext, watches: &mut SharedWatches) {
        let (classes, locations) =
            (StorageClassCache::watch(context, watches), Arc::<NodeLocationCache>::default());
        let protection = source_protection::start(context, watches, &self.unfinished);
        pvcs::start(context, watches, &self.unfinished, &classes, &locations, protection);
        node_assignment::start(context, watches, &classes);
        no_capacity::start(context, watches, &classes);
        deletion::start(context, watches);
        capacity::start(context, watches, self.capacity_client.clone(), classes, locations);
    }
}

impl Drop for Provisioner {
    fn drop(&mut self) {
        self.unfinished.on_exit();
    }
}
