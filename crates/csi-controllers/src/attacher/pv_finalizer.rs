//! Removes the attacher's finalizer from a deleted PV after its last VolumeAttachment is gone.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::PersistentVolume;
use kube::ResourceExt;
use kube::api::ObjectMeta;
use kube::runtime::watcher::Event;

use super::attacher_finalizer;
use crate::api::error::ReconcileError;
use crate::api::metadata::merge_finalizer;
use crate::api::object_id::ObjectId;
use crate::api::objects::Api;
use crate::runtime::context::ControllerContext;
use crate::runtime::queue::{Reconciler, RetryState, WorkQueue};
use crate::runtime::shared_watches::SharedWatches;
use crate::volumes::attached_pvs::AttachedPvs;
use crate::volumes::driver_info::DriverInfo;

/// How often a deleted PV checks whether it is still attached. Usually the deletion of the
/// VolumeAttachment wakes the PV earlier.
const DETACH_POLL_INTERVAL: Duration = Duration::from_secs(5 * 60);

/// Starts the reconciler that removes the attacher's finalizer from deleted PVs.
pub(super) fn start(context: &ControllerContext, watches: &mut SharedWatches) {
    let worker =
        PvFinalizerReconciler { context: context.clone(), attached: watches.attached_pvs() };
    let queue = WorkQueue::start(context, watches, Arc::new(worker));
    queue.wake_pvs_on_detach(watches);
    let driver = Arc::clone(&context.driver);
    watches.pv_listeners.push(Box::new(move |event| match event {
        Event::Apply(volume) | Event::InitApply(volume) => {
            queue.on_watch_event(volume, is_blocked_by_attacher_finalizer(volume, &driver));
        }
        Event::Delete(volume) => queue.add_or_cancel(ObjectId::from_object(volume), false),
        Event::Init | Event::InitDone => {}
    }));
}

/// The reconciler that removes the attacher's finalizer from a deleted PV that is not attached.
struct PvFinalizerReconciler {
    context: ControllerContext,
    attached: AttachedPvs,
}

/// Returns whether a PV is being deleted and still has the attacher's finalizer.
fn is_blocked_by_attacher_finalizer(volume: &PersistentVolume, driver: &DriverInfo) -> bool {
    volume.metadata.deletion_timestamp.is_some()
        && volume.finalizers().contains(&attacher_finalizer(driver))
}

impl Reconciler for PvFinalizerReconciler {
    const QUEUE_NAME: &str = "detached_volumes";

    async fn reconcile(
        &self,
        id: &ObjectId,
        attempts: &mut RetryState,
    ) -> Result<(), ReconcileError> {
        let ControllerContext { client, driver, events, .. } = &self.context;
        if self.attached.is_attached(client, &id.key.name).await? {
            events.emit_normal(
                id.object_reference::<PersistentVolume>(&()),
                "VolumeDelete",
                "Waiting until the volume is detached",
            );
            return Err(attempts.requeue_after(DETACH_POLL_INTERVAL));
        }
        // A deletion cannot be taken back, so the PV need not be read. The UID protects a new PV.
        let metadata = ObjectMeta {
            name: Some(id.key.name.clone()),
            uid: id.uid.clone(),
            finalizers: Some(vec![attacher_finalizer(driver)]),
            ..ObjectMeta::default()
        };
        let volume = PersistentVolume { metadata, ..PersistentVolume::default() };
        let Err(error) = merge_finalizer(client, &volume, &attacher_finalizer(driver), false).await
        else {
            return Ok(());
        };
        let current = Api::<PersistentVolume>::all(client.clone()).get(&id.key.name).await?;
        if current.metadata.uid == id.uid { Err(error) } else { Ok(()) }
    }

    async fn report_failure(&self, id: &ObjectId, _: &'static str, error: &ReconcileError) {
        self.context.events.emit_warning(
            id.object_reference::<PersistentVolume>(&()),
            "VolumeFailedDelete",
            error,
        );
    }
}
