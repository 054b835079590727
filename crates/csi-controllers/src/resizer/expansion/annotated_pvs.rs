//! Finds the PVs that still have the annotation with their old size, although the kubelet has
//! finished their expansion. The reconciler then removes that annotation.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::ResourceExt;
use kube::runtime::watcher::Event;

use super::pvc_status::PRE_RESIZE_CAPACITY_ANNOTATION;
use crate::api::object_id::ObjectId;
use crate::api::watch_index::WatchIndex;
use crate::runtime::context::ControllerContext;
use crate::runtime::managed_pvcs::{ManagedPvcs, bound_pvc_id, pv_name};
use crate::runtime::queue::WorkQueue;
use crate::runtime::shared_watches::SharedWatches;
use crate::volumes::driver_info::DriverInfo;
use crate::volumes::ownership::ObjectOwner;

/// The ID of the PVC of each annotated PV that this process manages, by the name of the PV.
pub(super) type AnnotatedPvs = WatchIndex<ObjectId>;

/// Adds the watch listeners that fill `pvs`, and that queue the finished PVCs of these PVs.
pub(super) fn watch(
    context: &ControllerContext,
    watches: &mut SharedWatches,
    queue: WorkQueue,
    pvcs: ManagedPvcs,
    pvs: AnnotatedPvs,
) {
    let driver = Arc::clone(&context.driver);
    // The watches of a node never report the end of a list.
    let awaits_pvc_list = AtomicBool::new(driver.local_node().is_none());
    let listener = Arc::new(AnnotationListener { driver, queue, pvcs, pvs, awaits_pvc_list });
    let pv_listener = Arc::clone(&listener);
    watches.pv_listeners.push(Box::new(move |event| pv_listener.on_pv(event)));
    watches.pvc_listeners.push(Box::new(move |event| listener.on_pvc(event)));
}

struct AnnotationListener {
    driver: Arc<DriverInfo>,
    queue: WorkQueue,
    pvcs: ManagedPvcs,
    pvs: AnnotatedPvs,
    /// Whether the list of PVCs is incomplete, so that `pvcs` can lack an unfinished PVC.
    awaits_pvc_list: AtomicBool,
}

impl AnnotationListener {
    fn on_pv(&self, event: &Event<PersistentVolume>) {
        self.pvs.update(event, |pv| {
            let is_annotated = pv.annotations().contains_key(PRE_RESIZE_CAPACITY_ANNOTATION);
            let is_managed = self.driver.owner_of_pv(pv) == ObjectOwner::ThisProcess;
            if is_annotated && is_managed { bound_pvc_id(pv) } else { None }
        });
        if let Event::Apply(pv) | Event::InitApply(pv) = event {
            self.check_pv(&pv.name_any());
        }
    }

    fn on_pvc(&self, event: &Event<PersistentVolumeClaim>) {
        match event {
            Event::Init => self.awaits_pvc_list.store(true, Relaxed),
            Event::InitDone => {
                self.awaits_pvc_list.store(false, Relaxed);
                self.pvs.for_each(|pv_name, pvc_id| self.queue_if_finished(pv_name, pvc_id));
            }
            Event::Apply(pvc) => self.check_pv(pv_name(pvc)),
            Event::InitApply(_) | Event::Delete(_) => {}
        }
    }

    /// Queues the PVC of a PV, if the PV is annotated and the PVC is known to be finished.
    fn check_pv(&self, pv_name: &str) {
        if !self.awaits_pvc_list.load(Relaxed)
            && let Some(pvc_id) = self.pvs.get(pv_name)
        {
            self.queue_if_finished(pv_name, &pvc_id);
        }
    }

    fn queue_if_finished(&self, pv_name: &str, pvc_id: &ObjectId) {
        if !self.pvcs.has_unfinished_pvc(pv_name) {
            self.queue.add(pvc_id.clone());
        }
    }
}
