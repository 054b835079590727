//! Keeps a finalizer on the PVCs and snapshots that a copy needs, and only on those.
//!
//! Usually the end of a copy removes it. That is missing if this process or external-provisioner was
//! stopped meanwhile.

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

/// How often to look at all VolumeSnapshots, which are not watched.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5 * 60);
const SWEEP_INTERVAL_ON_NODE: Duration = Duration::from_secs(60 * 60);
/// Until it is looked at again whether PVCs wait for a copy.
const CLONE_POLL_INTERVAL: Duration = Duration::from_secs(30);

pub(super) struct SourceProtection {
    context: ControllerContext,
    unfinished: UnfinishedVolumes,
    /// Only the leader knows which copies are running, so no other replica changes a finalizer.
    is_leader: bool,
    /// One of them is held from the check whether a source is needed until the write.
    locks: [Mutex<()>; 16],
    refused: Once,
}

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

/// Whether the finalizer keeps a PVC of this driver from being deleted.
fn is_blocked_by_clone_finalizer(claim: &PersistentVolumeClaim, driver: &DriverInfo) -> bool {
    claim.metadata.deletion_timestamp.is_some()
        && claim.finalizers().iter().any(|it| it == CLONE_FINALIZER)
        && cleans_up_finalizer_of(claim, driver)
}

/// Whether this process removes a finalizer that is still there when the PVC is deleted.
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

    /// Records a request as unfinished, and protects its source. Must succeed before the call.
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

    /// Forgets a request whose PVC has its volume.
    pub(super) async fn finish_request(
        &self,
        request: &ProvisioningRequest,
    ) -> Result<(), ReconcileError> {
        self.end_request(request, true).await
    }

    /// Forgets a request that has surely left no volume.
    pub(super) async fn abandon_request(
        &self,
        request: &ProvisioningRequest,
    ) -> Result<(), ReconcileError> {
        self.end_request(request, false).await
    }

    /// Keeps a request, but no longer its source.
    pub(super) async fn unprotect_source(
        &self,
        mut request: ProvisioningRequest,
    ) -> Result<(), ReconcileError> {
        let Some(source) = request.source.clone() else { return Ok(()) };
        request.source.iter_mut().for_each(|it| it.is_here = false);
        self.unfinished.save(Arc::new(request)).await?;
        self.release_if_unused(source.kind, &source.id()).await.map(drop)
    }

    /// Also frees the source, unless another copy needs it.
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

    /// Frees the VolumeSnapshots that no restore needs.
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

    /// False if a PVC waits for a copy, or a copy is being made for one that is gone.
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

    /// The PVCs that wait for a copy, and whether a PVC with the name of the source [`is_watched`].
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

    /// Older charts for external-provisioner may not change VolumeSnapshots. Restores work anyway.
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

    fn warn_once(&self, error: &ReconcileError) {
        self.refused.call_once(|| tracing::warn!("cannot manage finalizers of snapshots: {error}"));
    }

    async fn lock_source(&self, source: &ObjectKey) -> MutexGuard<'_, ()> {
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(source);
        self.locks[hash as usize % self.locks.len()].lock().await
    }
}
