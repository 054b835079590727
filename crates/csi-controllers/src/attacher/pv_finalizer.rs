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

/// How often the attacher checks whether a PV that is being deleted still has a VolumeAttachment.
/// Usually the deletion of the VolumeAttachment triggers the check earlier.
const DETACH_POLL_INTERVAL: Duration = Duration::from_secs(5 * 60);

/// Starts the reconciler that removes the attacher's finalizer from deleted PVs.
pub(super) fn start(context: &ControllerContext, watches: &mut SharedWatches) {
    let reconciler =
        PvFinalizerReconciler { context: context.clone(), attached_pvs: watches.attached_pvs() };
    let queue = WorkQueue::start(context, watches, Arc::new(reconciler));
    queue.wake_pvs_on_detach(watches);
    let driver = Arc::clone(&context.driver);
    watches.pv_listeners.push(Box::new(move |event| match event {
        Event::Apply(pv) | Event::InitApply(pv) => {
            queue.on_watch_event(pv, is_blocked_by_attacher_finalizer(pv, &driver));
        }
        Event::Delete(pv) => queue.add_or_cancel(ObjectId::from_object(pv), false),
        Event::Init | Event::InitDone => {}
    }));
}

/// The reconciler that removes the attacher's finalizer from a deleted PV that is not attached.
struct PvFinalizerReconciler {
    context: ControllerContext,
    attached_pvs: AttachedPvs,
}

/// Returns whether a PV is being deleted and still has the attacher's finalizer.
fn is_blocked_by_attacher_finalizer(pv: &PersistentVolume, driver: &DriverInfo) -> bool {
    pv.metadata.deletion_timestamp.is_some()
        && pv.finalizers().contains(&attacher_finalizer(driver))
}

impl Reconciler for PvFinalizerReconciler {
    const QUEUE_NAME: &str = "detached_volumes";

    async fn reconcile(
        &self,
        id: &ObjectId,
        attempts: &mut RetryState,
    ) -> Result<(), ReconcileError> {
        let ControllerContext { client, driver, events, .. } = &self.context;
        if self.attached_pvs.is_attached(client, &id.key.name).await? {
            let pv_ref = id.object_reference::<PersistentVolume>(&());
            events.emit_normal(pv_ref, "VolumeDelete", "Waiting until the volume is detached");
            return Err(attempts.requeue_after(DETACH_POLL_INTERVAL));
        }
        // The PV does not have to be read, because its deletion cannot be cancelled. The UID in the
        // patch protects a new PV with the same name.
        let finalizer = attacher_finalizer(driver);
        let metadata = ObjectMeta {
            name: Some(id.key.name.clone()),
            uid: id.uid.clone(),
            finalizers: Some(vec![finalizer.clone()]),
            ..ObjectMeta::default()
        };
        let deleted_pv = PersistentVolume { metadata, ..PersistentVolume::default() };
        let Err(error) = merge_finalizer(client, &deleted_pv, &finalizer, false).await else {
            return Ok(());
        };
        // The patch also fails if a new PV has the name now, and then nothing is left to do.
        let current_pv = Api::<PersistentVolume>::all(client.clone()).get(&id.key.name).await?;
        if current_pv.metadata.uid == id.uid { Err(error) } else { Ok(()) }
    }

    async fn report_failure(&self, id: &ObjectId, _: &'static str, error: &ReconcileError) {
        let pv_ref = id.object_reference::<PersistentVolume>(&());
        self.context.events.emit_warning(pv_ref, "VolumeFailedDelete", error);
    }
}
