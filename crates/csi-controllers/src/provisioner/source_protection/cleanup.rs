//! Removes the finalizer of a source that no clone or restore needs any more, if the end of a
//! CreateVolume request has not removed it.
//!
//! A source that this process has protected is checked whenever one of its PVCs is bound or deleted.
//!
//! An earlier process or external-provisioner can also leave a finalizer behind. A queue therefore
//! cleans up each source PVC that is being deleted, and a periodic sweep cleans up the
//! VolumeSnapshots.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use csi_identity::ControllerCapability::CreateDeleteSnapshot;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;
use kube::api::ListParams;
use kube::runtime::watcher::Event;
use tokio::time::sleep;

use super::SourceProtection;
use super::source_users::{SourceKey, source_of};
use crate::api::error::ReconcileError;
use crate::api::object_id::ObjectId;
use crate::api::objects::Api;
use crate::api::pagination;
use crate::api::snapshot_types::VolumeSnapshot;
use crate::api::watch::WatchSession;
use crate::api::well_known_names::{CLONE_FINALIZER, RESTORE_FINALIZER};
use crate::provisioner::create_request::is_pending;
use crate::provisioner::data_source::{SourceKind, read_snapshot_content};
use crate::runtime::context::ControllerContext;
use crate::runtime::managed_pvcs::{ManagedPvcs, PvcWork};
use crate::runtime::queue::{Reconciler, RetryState, WorkQueue};
use crate::runtime::shared_watches::SharedWatches;
use crate::volumes::ownership::ObjectOwner;

/// How often a cluster-wide provisioner lists all VolumeSnapshots, to remove its finalizer from
/// each VolumeSnapshot that is no longer being restored.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// How often the provisioner of one node's local volumes lists all VolumeSnapshots, to remove its
/// finalizer from each VolumeSnapshot that is no longer being restored.
const SWEEP_INTERVAL_ON_NODE: Duration = Duration::from_secs(60 * 60);
/// How often the provisioner checks whether a PVC that is being deleted is still needed as the
/// source of a clone.
const CLONE_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// How often a sweep checks whether the watch has listed all PVCs.
const LIST_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Starts the work queues and the sweep that remove unused finalizers.
pub(super) fn start(protection: &Arc<SourceProtection>, watches: &mut SharedWatches) {
    for kind in [SourceKind::Pvc, SourceKind::Snapshot] {
        ProtectedSourceReconciler::start(protection, watches, kind);
    }
    DeletedPvcReconciler::start(protection, watches);
    start_snapshot_sweep(protection, watches);
}

/// The reconciler for the sources of one kind that this process has protected.
struct ProtectedSourceReconciler {
    protection: Arc<SourceProtection>,
    kind: SourceKind,
}

impl ProtectedSourceReconciler {
    fn start(protection: &Arc<SourceProtection>, watches: &mut SharedWatches, kind: SourceKind) {
        let protection = Arc::clone(protection);
        let reconciler = Self { protection: Arc::clone(&protection), kind };
        let queue = WorkQueue::start(&protection.context, watches, Arc::new(reconciler));
        watches.pvc_listeners.push(Box::new(move |event| {
            let protected = protection.protected.lock();
            // A new list does not say which PVCs were deleted since the last event.
            let sources = match event {
                Event::InitDone => protected.keys().cloned().collect(),
                _ => Vec::from_iter(source_of_finished_pvc(event)),
            };
            for source in sources.iter().filter(|(source_kind, _)| *source_kind == kind) {
                if let Some(source) = protected.get(source) {
                    queue.add(source.id.clone());
                }
            }
        }));
    }
}

impl Reconciler for ProtectedSourceReconciler {
    const QUEUE_NAME: &str = "source_protection";

    async fn reconcile(&self, id: &ObjectId, _: &mut RetryState) -> Result<(), ReconcileError> {
        self.protection.release_if_unused(self.kind, id).await.map(drop)
    }

    async fn report_failure(&self, id: &ObjectId, _: &'static str, error: &ReconcileError) {
        report_failure(&self.protection, self.kind, id, error);
    }
}

/// The reconciler for the PVCs that are being deleted and have the cloning-protection finalizer.
struct DeletedPvcReconciler(Arc<SourceProtection>);

impl DeletedPvcReconciler {
    fn start(protection: &Arc<SourceProtection>, watches: &mut SharedWatches) {
        let context = &protection.context;
        let queue = WorkQueue::start(context, watches, Arc::new(Self(Arc::clone(protection))));
        ManagedPvcs::watch(context, watches, &queue, |pvc| {
            is_blocked_by_clone_finalizer(pvc).then_some(PvcWork::Always)
        });
        let driver = Arc::clone(&context.driver);
        watches.pvc_listeners.push(Box::new(move |event| {
            // The PV may be gone, so the annotations of the PVC count too.
            if let Event::Apply(pvc) | Event::InitApply(pvc) = event
                && is_blocked_by_clone_finalizer(pvc)
                && !matches!(
                    driver.owner_of_pvc(pvc),
                    Some(ObjectOwner::OtherDriver | ObjectOwner::OtherNode)
                )
            {
                queue.add(ObjectId::from_object(pvc));
            }
            if let Some((SourceKind::Pvc, key)) = source_of_finished_pvc(event) {
                queue.wake(&ObjectId { key, uid: None });
            }
        }));
    }
}

impl Reconciler for DeletedPvcReconciler {
    const QUEUE_NAME: &str = "cloning_protection";

    async fn reconcile(
        &self,
        id: &ObjectId,
        attempts: &mut RetryState,
    ) -> Result<(), ReconcileError> {
        if self.0.release_if_unused(SourceKind::Pvc, id).await? {
            return Ok(());
        }
        let pvc_ref = id.object_reference::<PersistentVolumeClaim>(&());
        let message = "Waiting until its clones are created";
        self.0.context.events.emit_normal(pvc_ref, "CloningProtection", message);
        Err(attempts.requeue_after(CLONE_POLL_INTERVAL))
    }

    async fn report_failure(&self, id: &ObjectId, _: &'static str, error: &ReconcileError) {
        report_failure(&self.0, SourceKind::Pvc, id, error);
    }
}

/// Starts the task that periodically removes the provisioner's finalizer from each VolumeSnapshot
/// that is no longer being restored.
fn start_snapshot_sweep(protection: &Arc<SourceProtection>, watches: &mut SharedWatches) {
    let ControllerContext { driver, config, .. } = &protection.context;
    let default_interval =
        if driver.local_node().is_some() { SWEEP_INTERVAL_ON_NODE } else { SWEEP_INTERVAL };
    let interval = config.settings.snapshot_orphan_sweep_interval.unwrap_or(default_interval);
    if !driver.has_capability(CreateDeleteSnapshot) || interval.is_zero() {
        return;
    }
    let protection = Arc::clone(protection);
    // A node sweeps rarely, and usually has no RBAC permission to watch VolumeSnapshots.
    let mut session = driver.local_node().is_none().then(|| watches.session.clone());
    watches.spawn(async move {
        loop {
            match sweep_snapshots(&protection, &mut session).await {
                Ok(()) => {}
                // The cluster does not have the snapshot CRDs.
                Err(ReconcileError::ObjectDeleted | ReconcileError::MissingApi(_)) => {}
                Err(error @ ReconcileError::Forbidden(_)) => protection.warn_once(&error),
                Err(error) => tracing::warn!("cannot look for unused finalizers: {error}"),
            }
            sleep(interval).await;
        }
    });
}

/// Removes the provisioner's finalizer from each VolumeSnapshot from which no PVC is being restored.
///
/// With `session`, the VolumeSnapshots are read with one request. If that fails, `session` is
/// cleared, and this sweep and all later sweeps use a paginated list.
async fn sweep_snapshots(
    protection: &SourceProtection,
    session: &mut Option<WatchSession>,
) -> Result<(), ReconcileError> {
    let ControllerContext { client, driver, .. } = &protection.context;
    let snapshot_api = Api::all(client.clone());
    let mut protected_snapshots = BTreeMap::new();
    let mut collect = |snapshot: VolumeSnapshot| {
        if snapshot.finalizers().iter().any(|name| name == RESTORE_FINALIZER) {
            protected_snapshots.insert(ObjectId::from_object(&snapshot), snapshot);
        }
    };
    let was_streamed = match session {
        Some(session) => session.stream_objects(&snapshot_api, &mut collect).await,
        None => false,
    };
    if !was_streamed {
        *session = None;
        pagination::for_each_object(&snapshot_api, ListParams::default(), collect).await?;
    }
    for (id, snapshot) in protected_snapshots {
        // A running restore, perhaps of another driver, should cost no request. A node would need a
        // list to recognize that restore, so it checks the owner first.
        if driver.local_node().is_none() {
            while !protection.users.is_complete() {
                sleep(LIST_POLL_INTERVAL).await;
            }
            if protection.is_needed(SourceKind::Snapshot, &id.key, None).await? {
                continue;
            }
        }
        // The VolumeSnapshotContent is deleted before its VolumeSnapshot. Without the content,
        // nothing is left to protect, so any provisioner may remove the finalizer.
        let may_release = read_snapshot_content(client, &snapshot).await?.is_none_or(|content| {
            let owner = driver.owner_of_snapshot_content(&content.spec.driver, &content);
            matches!(owner, ObjectOwner::ThisProcess | ObjectOwner::UnspecifiedNode)
        });
        if may_release
            && let Err(error) = protection.release_if_unused(SourceKind::Snapshot, &id).await
        {
            report_failure(protection, SourceKind::Snapshot, &id, &error);
        }
    }
    Ok(())
}

/// Returns the source of the PVC in a watch event, if that PVC is bound or deleted.
fn source_of_finished_pvc(event: &Event<PersistentVolumeClaim>) -> Option<SourceKey> {
    match event {
        Event::Apply(pvc) if !is_pending(pvc) => source_of(pvc),
        Event::Delete(pvc) => source_of(pvc),
        _ => None,
    }
}

/// Returns whether a PVC is being deleted and still has the cloning-protection finalizer.
fn is_blocked_by_clone_finalizer(pvc: &PersistentVolumeClaim) -> bool {
    pvc.metadata.deletion_timestamp.is_some()
        && pvc.finalizers().iter().any(|name| name == CLONE_FINALIZER)
}

/// Emits the warning event that the finalizer of a source cannot be removed.
fn report_failure(
    protection: &SourceProtection,
    kind: SourceKind,
    id: &ObjectId,
    error: &ReconcileError,
) {
    let (source_ref, reason) = match kind {
        SourceKind::Pvc => {
            (id.object_reference::<PersistentVolumeClaim>(&()), "CloningProtectionFailed")
        }
        SourceKind::Snapshot => {
            (id.object_reference::<VolumeSnapshot>(&()), "SourceProtectionFailed")
        }
    };
    protection.context.events.emit_warning(source_ref, reason, error);
}
