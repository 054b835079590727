//! Notices when the watch of PVCs is behind the deletion of a PV.
//!
//! A late list or watch can show a PVC as pending although another provisioner has served it. Once
//! the user has deleted the PVC and its PV, nothing else shows that the volume exists. CreateVolume
//! would return that volume, and its new PV would delete it, even if the user has retained it.
//!
//! The two watches are compared by their resourceVersions. Like the other guards against late
//! watches, this needs PVs, PVCs and VolumeAttachments in one etcd, as is the default. The lag ends
//! with the first later change of any PVC, so a new PVC or a PVC that gets bound ends it.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::runtime::watcher::Event;
use parking_lot::Mutex;

use crate::api::watch::WatchSession;
use crate::runtime::object_cache::version;

/// Whether the watch of PVCs may be behind the deletion of a PV. Clones share the state.
#[derive(Clone, Default)]
pub(crate) struct PvcWatchLag(Arc<Mutex<Versions>>);

#[derive(Default)]
struct Versions {
    /// The resourceVersion of the latest change that the watch of PVCs has reported.
    pvc_change: Option<u64>,
    /// The latest resourceVersion at which a PV may have been deleted without its volume.
    pv_deletion: Option<u64>,
}

impl PvcWatchLag {
    pub(crate) fn is_behind(&self) -> bool {
        let versions = self.0.lock();
        versions.pvc_change < versions.pv_deletion
    }

    /// Records that the PVCs are about to be listed. That list is newer than every PV event so far.
    pub(super) fn on_pvc_watch_start(&self) {
        self.0.lock().pv_deletion = None;
    }

    pub(super) fn on_pvc_event(&self, event: &Event<PersistentVolumeClaim>) {
        if let Event::Apply(pvc) | Event::Delete(pvc) = event {
            self.0.lock().pvc_change = version(pvc);
        }
    }

    pub(super) fn on_pv_event(&self, event: &Event<PersistentVolume>, session: &WatchSession) {
        self.0.lock().pv_deletion = match event {
            Event::Delete(pv) if may_leave_volume(pv) => version(pv),
            // A list does not show which PVs were deleted before it.
            Event::InitDone => session.watch_version("persistentvolumes"),
            _ => return,
        };
    }
}

/// Returns whether a user may still need the volume of a deleted PV.
fn may_leave_volume(pv: &PersistentVolume) -> bool {
    let policy = pv.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
    let phase = pv.status.as_ref().and_then(|status| status.phase.as_deref());
    (policy, phase) != (Some("Delete"), Some("Released"))
}
