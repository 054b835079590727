//! Adds the `managed-by` label to snapshot contents that belong to this node but do not say so.
//!
//! People who write a content for an existing snapshot do not set the label. The
//! snapshot-controller sets it only with `--enable-distributed-snapshotting`, and never for groups.
//!
//! All nodes see each unlabelled content. A node adopts a content if it has the source volumes, or
//! if its driver knows the imported snapshot. The write includes the resource version, so only the
//! first node succeeds. If no node adopts a content, some node emits a warning from time to time.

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

/// How often some node warns that no node has adopted a snapshot content.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// Starts the reconciler that adopts snapshot contents, and returns the listener for the watch of
/// unlabelled contents.
pub(super) fn start(
    watches: &mut SharedWatches,
    snapshots: Arc<SnapshotReconciler>,
) -> impl Fn(&Event<SnapshotContent>) + use<> {
    let (handles, node_count) = (watches.volume_handles(), watches.node_count());
    let adoption =
        Arc::new(AdoptionReconciler { snapshots, handles, node_count, contents: Mutex::default() });
    let queue = WorkQueue::start(&adoption.snapshots.context, watches, Arc::clone(&adoption));
    let waiting = queue.clone();
    watches.pv_listeners.push(Box::new(move |_| waiting.wake_all()));
    move |event| {
        let (Event::Apply(content) | Event::Delete(content)) = event else { return };
        let (id, mut contents) = (ObjectId::from_object(content), adoption.contents.lock());
        let is_open = matches!(event, Event::Apply(_))
            && content.next_step(&adoption.snapshots.context.driver) == SnapshotStep::Adopt;
        contents.remove(&id);
        contents.extend(is_open.then(|| (id.clone(), content.clone())));
        queue.add_or_cancel(id, is_open);
    }
}

/// The reconciler that labels an unlabelled snapshot content if its data is on this node.
struct AdoptionReconciler {
    snapshots: Arc<SnapshotReconciler>,
    /// The volumes of this node.
    handles: WatchIndex<String>,
    node_count: NodeCount,
    /// From the watch, so that not all nodes have to read each of them.
    contents: Mutex<HashMap<ObjectId, SnapshotContent>>,
}

impl Reconciler for AdoptionReconciler {
    const QUEUE_NAME: &str = "snapshot_adoption";

    async fn reconcile(
        &self,
        id: &ObjectId,
        attempts: &mut RetryState,
    ) -> Result<(), ReconcileError> {
        let Some(content) = self.contents.lock().get(id).cloned() else { return Ok(()) };
        let is_here = match content.origin() {
            Some(SnapshotOrigin::New(SourceVolumes::Single(volume))) => {
                self.has_all_volumes(from_ref(volume)).await?
            }
            Some(SnapshotOrigin::New(SourceVolumes::Group(volumes))) => {
                self.has_all_volumes(volumes).await?
            }
            // CSI wants IDs to be unique among all snapshots of a driver.
            Some(SnapshotOrigin::Existing(handle)) => {
                attempts.begin_step("adopt", &id.uid)?;
                let found = self.snapshots.find_existing(&content, handle.clone()).await?;
                found.is_some_and(|it| it.snapshot.snapshot_id == handle.id())
            }
            None => return Ok(()),
        };
        let result = if is_here {
            // With the version, another node that was faster stays the owner.
            let node = self.snapshots.context.driver.local_node().map(|node| &node.name);
            let version = &content.metadata.resource_version;
            let metadata = json!({"resourceVersion": version, "labels": {MANAGED_BY_LABEL: node}});
            match self.snapshots.patch_content(id, json!({"metadata": metadata})).await {
                // The watch brings the new version.
                Err(ReconcileError::Conflict) => Ok(()),
                result => result,
            }
        } else {
            self.wait_for_other_node(id, attempts).await
        };
        if let Err(ReconcileError::ObjectDeleted) = result {
            self.contents.lock().remove(id);
        }
        result
    }

    async fn report_failure(&self, id: &ObjectId, _: &'static str, error: &ReconcileError) {
        self.snapshots.report_failure(id, "", error).await;
    }
}

impl AdoptionReconciler {
    /// Returns whether this node has a PV for each of the given volume handles.
    async fn has_all_volumes(&self, handles: &[String]) -> Result<bool, ReconcileError> {
        let volumes = Api::<PersistentVolume>::all(self.snapshots.context.client.clone());
        let driver = &self.snapshots.context.driver;
        for handle in handles {
            loop {
                let Some(name) = self.handles.find_name(|it| it == handle) else {
                    return Ok(false);
                };
                let is_same = |volume: PersistentVolume| {
                    driver.owner_of_pv(&volume) == ObjectOwner::ThisProcess
                        && csi_source(&volume).is_ok_and(|csi| csi.volume_handle == *handle)
                };
                if volumes.get_opt(&name).await?.is_some_and(is_same) {
                    break;
                }
                self.handles.remove(&name);
            }
        }
        Ok(true)
    }

    /// Requeues a snapshot content that is not on this node. If no other node has adopted the
    /// content after a while, fails with advice for the user.
    async fn wait_for_other_node(
        &self,
        id: &ObjectId,
        attempts: &mut RetryState,
    ) -> Result<(), ReconcileError> {
        attempts.begin_step("adopt", &id.uid)?;
        let pause = attempts.requeue_after(
            REPORT_INTERVAL / 4 + self.node_count.random_delay(REPORT_INTERVAL).await,
        );
        if attempts.step_age() < REPORT_INTERVAL / 4 {
            return Err(pause);
        }
        // A break of the watch can hide that it was labelled or deleted.
        if self
            .snapshots
            .content_api()
            .get(&id.key.name)
            .await?
            .next_step(&self.snapshots.context.driver)
            != SnapshotStep::Adopt
        {
            return Err(ReconcileError::ObjectDeleted);
        }
        Err(format!("no node has the source of the snapshot; if you know the node, put its name in the label {MANAGED_BY_LABEL}").into())
    }
}
