//! Creates and deletes volumes, and publishes the free capacity, as external-provisioner does.
//!
//! The provisioner runs either once for the whole cluster, or on each node for that node's local
//! volumes. It has these parts:
//!
//! - [`pvcs`] calls CreateVolume for each pending PVC, and creates the PV.
//! - [`unfinished_volumes`] remembers each CreateVolume call until its outcome is known.
//! - [`source_protection`] keeps the source of a clone or restore from being deleted.
//! - [`deletion`] calls DeleteVolume for each released PV.
//! - [`capacity`] publishes CSIStorageCapacity objects for the scheduler.
//! - [`node_assignment`] selects a node for PVCs of local volumes with immediate binding.
//! - [`no_capacity`] tells the user why no node has capacity for a PVC of a local volume.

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

use self::pv_references::PvReferenceIndex;
use self::source_protection::SourceProtection;
use self::storage_classes::StorageClassCache;
use self::unfinished_volumes::UnfinishedVolumes;
use crate::Controller;
use crate::config::resolved::ResolvedConfig;
use crate::runtime::context::ControllerContext;
use crate::runtime::shared_watches::SharedWatches;
use crate::volumes::topology::NodeLocationCache;

/// The name of the subdirectory of `--state-dir` in which the provisioner saves its CreateVolume
/// requests until their outcome is known. Other code must not write there.
#[doc(hidden)]
pub const PROVISIONER_STATE_DIR: &str = "unfinished-volumes";

/// The provisioner's state that outlives a restart of the driver or a change of the leader.
///
/// After a panic of the controllers' thread, only the requests in `--state-dir` remain.
pub(crate) struct Provisioner {
    unfinished: UnfinishedVolumes,
    /// The API server client for CSIStorageCapacity objects.
    capacity_client: Client,
}

impl Provisioner {
    /// Creates the provisioner's state. If `--state-dir` is set, loads from there the CreateVolume
    /// requests whose outcome an earlier process never learned.
    pub(crate) fn open(config: &ResolvedConfig, capacity_client: Client) -> io::Result<Self> {
        let directory = if config.runs_controller(Controller::Provisioner) {
            config.state_dir.as_ref().map(|state_dir| state_dir.join(PROVISIONER_STATE_DIR))
        } else {
            None
        };
        let unfinished = UnfinishedVolumes::open(directory)?;
        Ok(Self { unfinished, capacity_client })
    }

    /// Records that this replica is no longer the leader, so that another replica might now work on
    /// the pending PVCs.
    pub(crate) fn on_handover(&self) {
        self.unfinished.on_handover();
    }

    /// Returns whether any PVC was deleted before the outcome of its CreateVolume call was known.
    ///
    /// The volume of that PVC might exist without a PV, and only this replica knows about the
    /// volume.
    pub(crate) fn has_orphaned_volumes(&self) -> bool {
        !self.unfinished.deleted_pvc_ids().is_empty()
    }

    /// Starts to clean up the [orphaned volumes](Self::has_orphaned_volumes), whose PVC was deleted
    /// before the outcome of CreateVolume was known. This replica does not have to be the leader.
    ///
    /// Each volume gets a PV. Kubernetes releases that PV, and the leader then deletes the volume.
    pub(crate) fn finish_orphaned_volumes(
        &self,
        context: &ControllerContext,
        watches: &mut SharedWatches,
    ) {
        let is_leader = false;
        let protection = SourceProtection::new(context, &self.unfinished, is_leader);
        pvcs::finish_orphans(context, watches, &self.unfinished, protection);
    }

    /// Starts the provisioner's work queues and background tasks. They run as long as `watches`
    /// runs.
    pub(crate) fn start(&self, context: &ControllerContext, watches: &mut SharedWatches) {
        let classes = StorageClassCache::watch(context, watches);
        let locations = Arc::<NodeLocationCache>::default();
        let protection = source_protection::start(context, watches, &self.unfinished);
        let pvs = Arc::new(PvReferenceIndex::watch(context, watches));
        pvcs::start(
            context,
            watches,
            &self.unfinished,
            &classes,
            &locations,
            protection,
            Arc::clone(&pvs),
        );
        node_assignment::start(context, watches, &classes);
        no_capacity::start(context, watches, &classes);
        deletion::start(context, watches, pvs);
        capacity::start(context, watches, self.capacity_client.clone(), classes, locations);
    }
}

impl Drop for Provisioner {
    fn drop(&mut self) {
        self.unfinished.on_exit();
    }
}
