//! Lets the expansion and the modification of one PVC reach the driver together.
//!
//! The driver of AWS EBS merges the two calls if they arrive within 2 s. Otherwise, it refuses the
//! second call for hours. Under a rate limit, a single API request can take longer than that. So
//! two attempts that run at the same time cooperate:
//!
//! 1. The second write of the PVC's status builds on the first, instead of conflicting with it.
//! 2. The attempt that is ready first waits until the other attempt is ready too, or has ended.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::Client;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::timeout;

use super::bound_pvcs::patch_pvc_status;
use crate::api::client::PriorityMutex;
use crate::api::error::ReconcileError;
use crate::api::object_id::ObjectId;

/// The longest time for which a call to the driver waits for the other call of its PVC.
const MAX_WAIT: Duration = Duration::from_secs(10);

/// The PVCs for which an attempt is preparing a call to the driver. Clones share the data.
#[derive(Clone, Default)]
pub(super) struct JointStarts(Arc<Mutex<HashMap<ObjectId, Weak<JointStart>>>>);

/// The part of one attempt that precedes its call to the driver.
pub(super) struct CallPreparation {
    joint_start: Arc<JointStart>,
    unready_marker: watch::Receiver<()>,
}

/// What the two attempts for one PVC share.
#[derive(Default)]
struct JointStart {
    /// A channel without messages, which has one receiver for each attempt that is not ready yet.
    unready_attempts: watch::Sender<()>,
    last_write: PriorityMutex<Option<StatusWrite>>,
}

/// A write that has marked an expansion or a modification as in progress.
struct StatusWrite {
    /// The resource version of the PVC before the write.
    old_version: Option<String>,
    new_pvc: Box<PersistentVolumeClaim>,
}

impl JointStarts {
    /// Announces an attempt for a PVC. Call this before the attempt's first API request.
    pub(super) fn prepare(&self, id: &ObjectId) -> CallPreparation {
        let mut starts = self.0.lock();
        starts.retain(|_, start| start.strong_count() > 0);
        let joint_start = starts.get(id).and_then(Weak::upgrade).unwrap_or_default();
        starts.insert(id.clone(), Arc::downgrade(&joint_start));
        CallPreparation { unready_marker: joint_start.unready_attempts.subscribe(), joint_start }
    }
}

impl CallPreparation {
    /// Marks the operation as in progress in the PVC's status, and returns the updated PVC.
    ///
    /// Fails if anything but the other operation's mark has changed the PVC since it was read.
    pub(super) async fn record_start(
        &self,
        client: &Client,
        pvc: &PersistentVolumeClaim,
        build_patch: impl FnOnce(&PersistentVolumeClaim) -> Value,
    ) -> Result<PersistentVolumeClaim, ReconcileError> {
        let mut last_write = self.joint_start.last_write.lock().await;
        let pvc = match &*last_write {
            Some(write) if write.old_version == pvc.metadata.resource_version => &write.new_pvc,
            _ => pvc,
        };
        let new_pvc = patch_pvc_status(client, pvc, build_patch(pvc)).await?;
        let old_version = pvc.metadata.resource_version.clone();
        *last_write = Some(StatusWrite { old_version, new_pvc: Box::new(new_pvc.clone()) });
        Ok(new_pvc)
    }

    /// Waits until no other attempt for this PVC is still preparing its call.
    pub(super) async fn wait_for_other_call(self) {
        drop(self.unready_marker);
        _ = timeout(MAX_WAIT, self.joint_start.unready_attempts.closed()).await;
    }
}
