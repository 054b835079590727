//! Queues the bound PVCs that need work, and whose PV this process manages.
//!
//! Only the PV shows who manages a bound PVC, because a PVC that was bound to a different PV keeps
//! annotations that name its old driver and node. This file combines the watches of PVCs and PVs, so
//! that the PVCs of other drivers and nodes cost no request. Either watch can be ahead of the other.

use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::ResourceExt;
use kube::runtime::watcher::Event;
use parking_lot::Mutex;

use crate::api::object_id::ObjectId;
use crate::api::quantity::quantity_to_bytes;
use crate::runtime::context::ControllerContext;
use crate::runtime::queue::{WorkQueue, metadata_fingerprint};
use crate::runtime::shared_watches::SharedWatches;
use crate::volumes::driver_info::DriverInfo;
use crate::volumes::ownership::ObjectOwner;

/// The condition under which an unfinished PVC needs a controller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PvcWork {
    Always,
    /// The PVC needs the controller only if its PV has fewer bytes than this.
    IfPvIsBelow(i64),
}

impl PvcWork {
    fn is_needed(self, pv_bytes: i64) -> bool {
        match self {
            Self::Always => true,
            Self::IfPvIsBelow(bytes) => pv_bytes < bytes,
        }
    }
}

/// What the watches have shown of the PVCs and PVs for one work queue. Clones share the data.
#[derive(Clone, Default)]
pub(crate) struct ManagedPvcs(Arc<Mutex<WatchedVolumes>>);

/// The keys of both maps are hashes of PV names, which take less memory than the names.
#[derive(Default)]
struct WatchedVolumes {
    /// The size in bytes of each PV that this process manages.
    pv_sizes: HashMap<u64, i64>,
    /// The unfinished PVCs of all drivers.
    unfinished_pvcs: HashMap<u64, UnfinishedPvc>,
}

struct UnfinishedPvc {
    id: ObjectId,
    /// The hash of the labels and annotations, with which the queue notices a user's next edit.
    fingerprint: u64,
    work: PvcWork,
}

impl ManagedPvcs {
    /// Adds the watch listeners that fill `queue`. `work_of` returns `None` for a finished PVC.
    pub(crate) fn watch(
        context: &ControllerContext,
        watches: &mut SharedWatches,
        queue: &WorkQueue,
        work_of: impl Fn(&PersistentVolumeClaim) -> Option<PvcWork> + Send + Sync + 'static,
    ) -> Self {
        let pvcs = Self::default();
        let volumes = Arc::clone(&pvcs.0);
        let driver = Arc::clone(&context.driver);
        let pv_queue = queue.clone();
        watches.pv_listeners.push(Box::new(move |event| match event {
            Event::Init => volumes.lock().pv_sizes.clear(),
            Event::Apply(pv) | Event::InitApply(pv) => volumes.lock().on_pv(pv, &driver, &pv_queue),
            Event::Delete(pv) => _ = volumes.lock().pv_sizes.remove(&hash_name(&pv.name_any())),
            Event::InitDone => {}
        }));
        let volumes = Arc::clone(&pvcs.0);
        let queue = queue.clone();
        watches.pvc_listeners.push(Box::new(move |event| match event {
            Event::Init => volumes.lock().unfinished_pvcs.clear(),
            Event::Apply(pvc) | Event::InitApply(pvc) => {
                volumes.lock().on_pvc(pvc, work_of(pvc), &queue);
            }
            Event::Delete(pvc) => volumes.lock().on_pvc(pvc, None, &queue),
            Event::InitDone => {}
        }));
        pvcs
    }

    /// Returns whether the watch has shown an unfinished PVC that names this PV.
    pub(crate) fn has_unfinished_pvc(&self, pv_name: &str) -> bool {
        self.0.lock().unfinished_pvcs.contains_key(&hash_name(pv_name))
    }
}

impl WatchedVolumes {
    /// Records a PV, and queues its PVC if that PVC needs work.
    fn on_pv(&mut self, pv: &PersistentVolume, driver: &DriverInfo, queue: &WorkQueue) {
        let key = hash_name(&pv.name_any());
        if driver.owner_of_pv(pv) != ObjectOwner::ThisProcess {
            self.pv_sizes.remove(&key);
            return;
        }
        let size = pv.spec.as_ref().and_then(|spec| spec.capacity.as_ref()?.get("storage"));
        let pv_bytes = size.and_then(quantity_to_bytes).unwrap_or_default();
        self.pv_sizes.insert(key, pv_bytes);
        if let Some(pvc) = self.unfinished_pvcs.get(&key)
            && pvc.work.is_needed(pv_bytes)
            && let Some(bound_id) = bound_pvc_id(pv)
            && bound_id == pvc.id
        {
            queue.add_from_watch(bound_id, pvc.fingerprint);
        }
    }

    /// Records a PVC, and adds it to the queue or removes it from the queue.
    fn on_pvc(&mut self, pvc: &PersistentVolumeClaim, work: Option<PvcWork>, queue: &WorkQueue) {
        let id = ObjectId::from_object(pvc);
        let key = hash_name(pv_name(pvc));
        let Some(work) = work else {
            // A second PVC can name the same PV.
            if self.unfinished_pvcs.get(&key).is_some_and(|known| known.id.key == id.key) {
                self.unfinished_pvcs.remove(&key);
            }
            return queue.add_or_cancel(id, false);
        };
        self.unfinished_pvcs
            .insert(key, UnfinishedPvc { id, fingerprint: metadata_fingerprint(pvc), work });
        // While the PVs are listed again, a queued PVC has to keep its backoff.
        if let Some(pv_bytes) = self.pv_sizes.get(&key) {
            queue.on_watch_event(pvc, work.is_needed(*pv_bytes));
        }
    }
}

/// Returns the ID of the PVC that a PV is bound to, or None if the PV is not bound.
pub(crate) fn bound_pvc_id(pv: &PersistentVolume) -> Option<ObjectId> {
    let claim_ref = pv.spec.as_ref()?.claim_ref.as_ref()?;
    let is_bound = pv.status.as_ref()?.phase.as_deref() == Some("Bound");
    is_bound.then(|| ObjectId::from(claim_ref))
}

/// Returns the name of a PVC's PV, or an empty string if the PVC names no PV.
pub(crate) fn pv_name(pvc: &PersistentVolumeClaim) -> &str {
    pvc.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).unwrap_or_default()
}

fn hash_name(name: &str) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(name)
}
