//! Adds the `managed-by` label to snapshot contents that belong to this node but do not say so.
//!
//! People who write a content for an existing snapshot do not set the label. The
//! snapshot-controller sets it only with `--enable-distributed-snapshotting`, and never for groups.
//!
//! All nodes see each unlabelled content. A node "adopts" a content by writing its own name into
//! the label. It does so if it has the source volumes, or if its driver knows the imported
//! snapshot. The write includes the resource version, so only the first node succeeds. If no node
//! adopts a content, some node emits a warning from time to time.

use std::collections::HashMap;
use std::slice::from_ref;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::PersistentVolume;
use kube::runtime::watcher::Event;
use parking_lot::Mutex;
use serde_json::json;

use super::driver_calls::SourceVolumes;
use super::reconciler::SnapshotReconciler;
use super::snapshot_content::{SnapshotOrigin, SnapshotStep};
use crate::api::error::ReconcileError;
use crate::api::object_id::ObjectId;
use crate::api::objects::Api;
use crate::api::snapshot_types::SnapshotContent;
use crate::api::watch_index::WatchIndex;
use crate::api::well_known_names::MANAGED_BY_LABEL;
use crate::runtime::node_count::NodeCount;
use crate::runtime::queue::{Reconciler, RetryState, WorkQueue};
use crate::runtime::shared_watches::SharedWatches;
use crate::volumes::csi_conversion::csi_source;
use crate::volumes::ownership::ObjectOwner;

/// How often a warning is emitted for a VolumeSnapshotContent or VolumeGroupSnapshotContent if no
/// node has its source volumes or its snapshot. This is the average interval for the whole cluster:
/// each node warns less often.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// Starts the reconciler that writes this node's name into the `managed-by` label of each
/// VolumeSnapshotContent or VolumeGroupSnapshotContent whose data is on this node.
///
/// Returns a listener. The caller must pass it the watch events of all objects that lack this
/// label.
pub(super) fn start(
    watches: &mut SharedWatches,
    snapshots: Arc<SnapshotReconciler>,
) -> impl Fn(&Event<SnapshotContent>) + Clone + use<> {
    let reconciler = Arc::new(AdoptionReconciler {
        snapshots,
        local_volume_handles: watches.volume_handles(),
        node_count: watches.node_count(),
        unadopted_contents: Mutex::default(),
    });
    let queue = WorkQueue::start(&reconciler.snapshots.context, watches, Arc::clone(&reconciler));
    // A new PV on this node may be the source of a waiting content.
    let queue_for_pvs = queue.clone();
    watches.pv_listeners.push(Box::new(move |_| queue_for_pvs.wake_all()));
    move |event| {
        let (Event::Apply(content) | Event::Delete(content)) = event else { return };
        let id = ObjectId::from_object(content);
        let mut unadopted_contents = reconciler.unadopted_contents.lock();
        let needs_adoption = matches!(event, Event::Apply(_))
            && content.next_step(&reconciler.snapshots.context.driver) == SnapshotStep::Adopt;
        if needs_adoption {
            unadopted_contents.insert(id.clone(), content.clone());
        } else {
            unadopted_contents.remove(&id);
        }
        queue.add_or_cancel(id, needs_adoption);
    }
}

/// The reconciler that adds the `managed-by` label to a VolumeSnapshotContent or
/// VolumeGroupSnapshotContent, if the source volumes or the snapshot are on this node.
struct AdoptionReconciler {
    snapshots: Arc<SnapshotReconciler>,
    /// The volume handle of each PV of this node, by the name of the PV.
    local_volume_handles: WatchIndex<String>,
    node_count: NodeCount,
    /// The VolumeSnapshotContents or VolumeGroupSnapshotContents that no node has adopted yet,
    /// which means that they have no `managed-by` label. They are stored from watch events, so that
    /// not every node has to read every object.
    unadopted_contents: Mutex<HashMap<ObjectId, SnapshotContent>>,
}

impl Reconciler for AdoptionReconciler {
    const QUEUE_NAME: &str = "snapshot_adoption";

    async fn reconcile(
        &self,
        id: &ObjectId,
        attempts: &mut RetryState,
    ) -> Result<(), ReconcileError> {
        let Some(content) = self.unadopted_contents.lock().get(id).cloned() else { return Ok(()) };
        let is_on_this_node = match content.origin() {
            Some(SnapshotOrigin::New(SourceVolumes::Single(volume_handle))) => {
                self.has_all_volumes(from_ref(volume_handle)).await?
            }
            Some(SnapshotOrigin::New(SourceVolumes::Group(volume_handles))) => {
                self.has_all_volumes(volume_handles).await?
            }
            // CSI requires that snapshot IDs are unique for a driver, so only one node has this ID.
            Some(SnapshotOrigin::Existing(handle)) => {
                attempts.begin_step("adopt", &id.uid)?;
                let response = self.snapshots.find_existing(&content, handle.clone()).await?;
                response.is_some_and(|response| response.snapshot.snapshot_id == handle.id())
            }
            None => return Ok(()),
        };
        let result = if is_on_this_node {
            self.adopt(id, &content).await
        } else {
            self.wait_for_other_node(id, attempts).await
        };
        if let Err(ReconcileError::ObjectDeleted) = result {
            self.unadopted_contents.lock().remove(id);
        }
        result
    }

    async fn report_failure(&self, id: &ObjectId, _: &'static str, error: &ReconcileError) {
        self.snapshots.report_failure(id, "", error).await;
    }
}

impl AdoptionReconciler {
    /// Writes this node's name into the `managed-by` label of a VolumeSnapshotContent or
    /// VolumeGroupSnapshotContent. Does nothing if the object has changed since it was read.
    async fn adopt(&self, id: &ObjectId, content: &SnapshotContent) -> Result<(), ReconcileError> {
        let node_name = self.snapshots.context.driver.local_node().map(|node| &node.name);
        // The resource version ensures that another node that was faster stays the owner.
        let patch = json!({"metadata": {
            "resourceVersion": content.metadata.resource_version,
            "labels": {MANAGED_BY_LABEL: node_name},
        }});
        match self.snapshots.patch_content(id, patch).await {
            // The watch will deliver the new version of the content.
            Err(ReconcileError::Conflict) => Ok(()),
            result => result,
        }
    }

    /// Returns whether this node has a PV for each of the given volume handles.
    async fn has_all_volumes(&self, volume_handles: &[String]) -> Result<bool, ReconcileError> {
        for handle in volume_handles {
            if !self.has_volume(handle).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns whether this node has a PV with the given volume handle.
    ///
    /// A PV that is found in memory is also read from the API server, because an interrupted watch
    /// can miss that the PV was deleted or replaced.
    async fn has_volume(&self, handle: &str) -> Result<bool, ReconcileError> {
        let context = &self.snapshots.context;
        let pv_api = Api::<PersistentVolume>::all(context.client.clone());
        let is_local_pv_of_volume = |pv: PersistentVolume| {
            context.driver.owner_of_pv(&pv) == ObjectOwner::ThisProcess
                && csi_source(&pv).is_ok_and(|csi| csi.volume_handle == handle)
        };
        while let Some(pv_name) = self.local_volume_handles.find_name(|local| local == handle) {
            if pv_api.get_opt(&pv_name).await?.is_some_and(is_local_pv_of_volume) {
                return Ok(true);
            }
            self.local_volume_handles.remove(&pv_name);
        }
        Ok(false)
    }

    /// Schedules another check of a VolumeSnapshotContent or VolumeGroupSnapshotContent whose data
    /// is not on this node. If no other node has labelled the object as its own after a while,
    /// returns an error that asks the user to set the `managed-by` label.
    async fn wait_for_other_node(
        &self,
        id: &ObjectId,
        attempts: &mut RetryState,
    ) -> Result<(), ReconcileError> {
        attempts.begin_step("adopt", &id.uid)?;
        let min_wait = REPORT_INTERVAL / 4;
        let random_delay = self.node_count.random_delay(REPORT_INTERVAL).await;
        let not_due = attempts.requeue_after(min_wait + random_delay);
        if attempts.step_age() < min_wait {
            return Err(not_due);
        }
        // The content is read again, because an interrupted watch can miss that it was labelled or
        // deleted. `ObjectDeleted` makes the caller forget the content in both cases.
        let content = self.snapshots.content_api().get(&id.key.name).await?;
        if content.next_step(&self.snapshots.context.driver) != SnapshotStep::Adopt {
            return Err(ReconcileError::ObjectDeleted);
        }
        let message = format!(
            "no node has the source of the snapshot; if you know the node, put its name in the \
             label {MANAGED_BY_LABEL}"
        );
        Err(message.into())
    }
}
