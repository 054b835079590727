//! Keeps a finalizer on each PVC or VolumeSnapshot while a clone or restore needs it as its source.
//!
//! Each CreateVolume request begins and ends here, so that the finalizer and the record of
//! unfinished volumes change together. The finalizer is added before the call. It is removed when
//! the last request for that source ends.
//!
//! A finalizer stays behind if this process or external-provisioner stops during a request. A queue
//! therefore cleans up each source PVC that is being deleted, and a periodic sweep cleans up the
//! VolumeSnapshots.
//!
//! The source's lock is held from the check whether the source is needed until the write, so that a
//! finalizer is never removed while another request of this process needs it.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::{Arc, Once};
use std::time::Duration;

use csi_identity::ControllerCapability::CreateDeleteSnapshot;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;
use kube::api::ListParams;
use kube::runtime::watcher::Event;
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::sleep;

use super::create_request::{ProvisioningRequest, is_pending};
use super::data_source::{PvcDataSource, SourceKind, read_snapshot_content};
use super::unfinished_volumes::UnfinishedVolumes;
use crate::api::error::ReconcileError;
use crate::api::metadata::{change_finalizer, update_metadata};
use crate::api::object_id::{ObjectId, ObjectKey};
use crate::api::objects::Api;
use crate::api::pagination;
use crate::api::snapshot_types::VolumeSnapshot;
use crate::api::well_known_names::{CLONE_FINALIZER, RESTORE_FINALIZER};
use crate::runtime::context::ControllerContext;
use crate::runtime::queue::{Reconciler, RetryState, WorkQueue};
use crate::runtime::shared_watches::SharedWatches;
use crate::volumes::driver_info::DriverInfo;
use crate::volumes::ownership::ObjectOwner;

/// How often a cluster-wide provisioner lists all VolumeSnapshots to remove unused finalizers.
/// VolumeSnapshots are not watched.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// How often a provisioner on a node lists all VolumeSnapshots to remove unused finalizers.
const SWEEP_INTERVAL_ON_NODE: Duration = Duration::from_secs(60 * 60);
/// How often a source PVC that is being deleted checks whether clones still need it.
const CLONE_POLL_INTERVAL: Duration = Duration::from_secs(30);

/// The manager of the finalizers that protect the sources of clones and restores. It also records
/// the beginning and end of each CreateVolume request.
pub(super) struct SourceProtection {
    context: ControllerContext,
    unfinished: UnfinishedVolumes,
    /// Whether this replica is the leader. Only the leader knows which clones and restores are
    /// running, so no other replica changes a finalizer when a request begins or ends.
    is_leader: bool,
    /// One of them is held from the check whether a source is needed until the write.
    locks: [Mutex<()>; 16],
    refused: Once,
}

/// Creates the leader's source protection, and starts the cleanup of leftover finalizers.
pub(super) fn start(
    context: &ControllerContext,
    watches: &mut SharedWatches,
    unfinished: &UnfinishedVolumes,
) -> Arc<SourceProtection> {
    let config = &context.config;
    let protection = SourceProtection::new(context, unfinished, true);
    let queue = WorkQueue::start(&protection.context, watches, Arc::clone(&protection));
    let driver = Arc::clone(&protection.context.driver);
    let default =
        if driver.local_node().is_some() { SWEEP_INTERVAL_ON_NODE } else { SWEEP_INTERVAL };
    watches.pvc_listeners.push(Box::new(move |event| {
        if let Event::Apply(claim) | Event::InitApply(claim) = event
            && is_blocked_by_clone_finalizer(claim, &driver)
        {
            queue.add(ObjectId::from_object(claim));
        }
        if let Event::Apply(clone) | Event::Delete(clone) = event
            && (!is_pending(clone) || matches!(event, Event::Delete(_)))
            && let Some(Ok(PvcDataSource::CloneOrRestore(SourceKind::Pvc, name))) =
                clone.spec.as_ref().map(PvcDataSource::from_pvc_spec)
        {
            queue.wake(&ObjectId {
                key: ObjectKey { name, ..ObjectKey::from_object(clone) },
                uid: None,
            });
        }
    }));
    let interval = config.snapshot_orphan_sweep_interval.unwrap_or(default);
    let has_snapshots = protection.context.driver.has_capability(CreateDeleteSnapshot);
    if has_snapshots && !interval.is_zero() {
        let protection = Arc::clone(&protection);
        watches.spawn(async move {
            loop {
                match protection.sweep_snapshots().await {
                    // The cluster has no CRDs of snapshots.
                    Ok(()) | Err(ReconcileError::ObjectDeleted | ReconcileError::MissingApi(_)) => {
                    }
                    Err(error @ ReconcileError::Forbidden(_)) => protection.warn_once(&error),
                    Err(error) => tracing::warn!("cannot look for unused finalizers: {error}"),
                }
                sleep(interval).await;
            }
        });
    }
    protection
}

/// Returns whether a PVC is being deleted and has a clone finalizer that this process must remove.
fn is_blocked_by_clone_finalizer(claim: &PersistentVolumeClaim, driver: &DriverInfo) -> bool {
    claim.metadata.deletion_timestamp.is_some()
        && claim.finalizers().iter().any(|it| it == CLONE_FINALIZER)
        && cleans_up_finalizer_of(claim, driver)
}

/// Returns whether this process removes a leftover clone finalizer when the PVC is deleted.
fn cleans_up_finalizer_of(claim: &PersistentVolumeClaim, driver: &DriverInfo) -> bool {
    matches!(
        driver.owner_of_pvc(claim),
        None | Some(ObjectOwner::ThisProcess | ObjectOwner::UnspecifiedNode)
    )
}

impl Reconciler for SourceProtection {
    const QUEUE_NAME: &str = "cloning_protection";

    async fn reconcile(
        &self,
        id: &ObjectId,
        attempts: &mut RetryState,
    ) -> Result<(), ReconcileError> {
        if self.release_if_unused(SourceKind::Pvc, id).await? {
            return Ok(());
        }
        let about = id.object_reference::<PersistentVolumeClaim>(&());
        self.context.events.emit_normal(
            about,
            "CloningProtection",
            "Waiting until its clones are created",
        );
        Err(attempts.requeue_after(CLONE_POLL_INTERVAL))
    }

    async fn report_failure(&self, id: &ObjectId, _: &'static str, error: &ReconcileError) {
        let about = id.object_reference::<PersistentVolumeClaim>(&());
        self.context.events.emit_warning(about, "CloningProtectionFailed", error);
    }
}

impl SourceProtection {
    /// Creates the source protection without starting its cleanup tasks.
    pub(super) fn new(
        context: &ControllerContext,
        unfinished: &UnfinishedVolumes,
        is_leader: bool,
    ) -> Arc<Self> {
        let worker_count = context.config.cloning_protection_threads.get();
        let context = ControllerContext { worker_count, ..context.clone() };
        let (unfinished, locks) = (unfinished.clone(), Default::default());
        Arc::new(Self { context, unfinished, is_leader, locks, refused: Once::new() })
    }

    /// Records a request as unfinished, and adds the finalizer to its source.
    ///
    /// This must succeed before CreateVolume is called.
    pub(super) async fn begin_request(
        &self,
        request: &Arc<ProvisioningRequest>,
    ) -> Result<(), ReconcileError> {
        let Some(source) = request.source.as_ref().filter(|it| it.is_here) else {
            return Ok(self.unfinished.save(Arc::clone(request)).await?);
        };
        let is_first = !self.unfinished.contains(&request.pvc_id());
        self.unfinished.save(Arc::clone(request)).await?;
        let lock = self.lock_source(&source.key).await;
        let result = self.set_finalizer_as_leader(source.kind, &source.id(), true).await;
        drop(lock);
        if result.is_err() && is_first {
            self.abandon_request(request).await?;
        }
        result
    }

    /// Ends a request whose PVC has its volume or needs none, and releases the source if no other
    /// PVC needs it.
    pub(super) async fn finish_request(
        &self,
        request: &ProvisioningRequest,
    ) -> Result<(), ReconcileError> {
        self.end_request(request, true).await
    }

    /// Ends a request that has certainly left no volume. The PVC may still be retried.
    pub(super) async fn abandon_request(
        &self,
        request: &ProvisioningRequest,
    ) -> Result<(), ReconcileError> {
        self.end_request(request, false).await
    }

    /// Stops protecting the source of a request, although the request stays unfinished.
    pub(super) async fn unprotect_source(
        &self,
        mut request: ProvisioningRequest,
    ) -> Result<(), ReconcileError> {
        let Some(source) = request.source.clone() else { return Ok(()) };
        request.source.iter_mut().for_each(|it| it.is_here = false);
        self.unfinished.save(Arc::new(request)).await?;
        self.release_if_unused(source.kind, &source.id()).await.map(drop)
    }

    /// Removes the finalizer from a request's source unless the source is still needed, and then
    /// removes the request from the unfinished volumes.
    async fn end_request(
        &self,
        request: &ProvisioningRequest,
        has_volume: bool,
    ) -> Result<(), ReconcileError> {
        // Held to the end. Otherwise two copies that end together would each leave it to the other.
        let _lock;
        if let Some(source) = request.source.as_ref().filter(|it| it.is_here) {
            _lock = self.lock_source(&source.key).await;
            let mut is_needed =
                self.unfinished.any_source(|claim, it| it == source && *claim != request.pvc_id());
            if !is_needed && source.kind == SourceKind::Pvc {
                // A clone that waits for its next attempt needs it too.
                let (clones, is_watched) =
                    self.list_source_users(SourceKind::Pvc, &source.key).await?;
                is_needed =
                    is_watched && clones.iter().any(|it| !has_volume || *it != request.pvc_id());
            }
            if !is_needed {
                self.set_finalizer_as_leader(source.kind, &source.id(), false).await?;
            }
        }
        Ok(self
            .unfinished
            .remove(request)
            .map_err(|error| format!("cannot remove a file: {error}"))?)
    }

    /// Removes the restore finalizer from all VolumeSnapshots that no restore needs.
    async fn sweep_snapshots(&self) -> Result<(), ReconcileError> {
        let ControllerContext { client, driver, events, .. } = &self.context;
        let mut held = Vec::new();
        let snapshots = Api::<VolumeSnapshot>::all(client.clone());
        pagination::for_each_object(&snapshots, ListParams::default(), |snapshot| {
            if snapshot.finalizers().iter().any(|it| it == RESTORE_FINALIZER) {
                held.push(snapshot);
            }
        })
        .await?;
        for snapshot in held {
            // The content goes first. Without it, there is nothing left to protect.
            let (id, content) =
                (ObjectId::from_object(&snapshot), read_snapshot_content(client, &snapshot).await?);
            if content.is_none_or(|it| {
                driver.owner_of_snapshot_content(&it.spec.driver, &it) == ObjectOwner::ThisProcess
            }) && let Err(error) = self.release_if_unused(SourceKind::Snapshot, &id).await
            {
                events.emit_warning(
                    id.object_reference::<VolumeSnapshot>(&()),
                    "SourceProtectionFailed",
                    &error,
                );
            }
        }
        Ok(())
    }

    /// Removes the finalizer from a source that is no longer needed, and returns whether it did.
    ///
    /// A pending PVC needs its source. An unfinished request needs it even if the PVC is gone.
    async fn release_if_unused(
        &self,
        kind: SourceKind,
        source: &ObjectId,
    ) -> Result<bool, ReconcileError> {
        let _lock = self.lock_source(&source.key).await;
        let is_needed = self
            .unfinished
            .any_source(|_, it| it.is_here && it.kind == kind && it.key == source.key)
            || !self.list_source_users(kind, &source.key).await?.0.is_empty();
        if !is_needed {
            self.write_finalizer(kind, source, false).await?;
        }
        Ok(!is_needed)
    }

    /// Lists the PVCs in a source's namespace, to find the pending PVCs that need the source.
    async fn list_source_users(
        &self,
        kind: SourceKind,
        source: &ObjectKey,
    ) -> Result<(Vec<ObjectId>, bool), ReconcileError> {
        let ControllerContext { client, driver, .. } = &self.context;
        let claims = Api::<PersistentVolumeClaim>::namespaced(client.clone(), &source.namespace);
        let copy = Some(Ok(PvcDataSource::CloneOrRestore(kind, source.name.clone())));
        let (mut copies, mut is_source_watched) = (Vec::new(), false);
        pagination::for_each_object(&claims, ListParams::default(), |claim| {
            is_source_watched |=
                claim.name_any() == source.name && cleans_up_finalizer_of(&claim, driver);
            if is_pending(&claim) && claim.spec.as_ref().map(PvcDataSource::from_pvc_spec) == copy {
                copies.push(ObjectId::from_object(&claim));
            }
        })
        .await?;
        Ok((copies, is_source_watched))
    }

    /// Adds or removes the finalizer of a source, if this replica is the leader.
    ///
    /// A missing RBAC permission for VolumeSnapshots is only logged. Older Helm charts for
    /// external-provisioner do not grant that permission, and restores work without it.
    async fn set_finalizer_as_leader(
        &self,
        kind: SourceKind,
        source: &ObjectId,
        is_needed: bool,
    ) -> Result<(), ReconcileError> {
        if !self.is_leader {
            return Ok(());
        }
        match self.write_finalizer(kind, source, is_needed).await {
            Err(error @ ReconcileError::Forbidden(_)) if kind == SourceKind::Snapshot => {
                self.warn_once(&error);
            }
            result => result?,
        }
        Ok(())
    }

    /// Adds or removes the clone finalizer of a PVC, or the restore finalizer of a VolumeSnapshot.
    async fn write_finalizer(
        &self,
        kind: SourceKind,
        source: &ObjectId,
        is_needed: bool,
    ) -> Result<(), ReconcileError> {
        let client = &self.context.client;
        let change = |finalizer| move |it: &mut _| change_finalizer(it, finalizer, is_needed);
        match kind {
            SourceKind::Pvc => {
                update_metadata::<PersistentVolumeClaim>(client, source, change(CLONE_FINALIZER))
                    .await?
            }
            SourceKind::Snapshot => {
                update_metadata::<VolumeSnapshot>(client, source, change(RESTORE_FINALIZER)).await?
            }
        };
        Ok(())
    }

    /// Logs that the finalizers of VolumeSnapshots cannot be changed, but only the first time.
    fn warn_once(&self, error: &ReconcileError) {
        self.refused.call_once(|| tracing::warn!("cannot manage finalizers of snapshots: {error}"));
    }

    /// Takes the lock for a source PVC or VolumeSnapshot. Different sources can share a lock.
    async fn lock_source(&self, source: &ObjectKey) -> MutexGuard<'_, ()> {
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(source);
        self.locks[hash as usize % self.locks.len()].lock().await
    }
}
