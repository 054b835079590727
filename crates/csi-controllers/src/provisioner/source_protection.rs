//! Keeps a finalizer on each PVC or VolumeSnapshot while a clone or restore needs it as its source.
//!
//! The finalizer is added at the first attempt to provision a PVC, even if that attempt fails before
//! CreateVolume. It stays as long as a pending PVC names the source, or the outcome of a call is
//! unknown. Otherwise, a source that is deleted between two attempts could never be copied.
//!
//! Each CreateVolume request is saved and forgotten here, so that the finalizer and the saved
//! requests ([`UnfinishedVolumes`]) change together. [`cleanup`] removes the finalizers that outlive
//! their requests.
//!
//! The source's lock is held from the check whether the source is needed until the write, so that a
//! finalizer is never removed while another request of this process needs it.

mod cleanup;
mod source_users;

use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::{Arc, Once};
use std::time::Instant;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::api::ObjectMeta;
use parking_lot::Mutex;

use self::source_users::{SourceKey, SourceUsers};
use super::create_request::ProvisioningRequest;
use super::data_source::{ResolvedSource, SourceKind};
use super::unfinished_volumes::UnfinishedVolumes;
use crate::api::client::{PriorityGuard, PriorityMutex};
use crate::api::error::ReconcileError;
use crate::api::metadata::{change_finalizer, update_metadata};
use crate::api::object_id::{ObjectId, ObjectKey};
use crate::api::snapshot_types::VolumeSnapshot;
use crate::api::well_known_names::{CLONE_FINALIZER, RESTORE_FINALIZER};
use crate::runtime::context::ControllerContext;
use crate::runtime::shared_watches::SharedWatches;

/// Protects the sources of clones and restores: keeps a finalizer on each PVC or VolumeSnapshot
/// while a new volume is created from it.
///
/// This type also saves each CreateVolume request until its outcome is known, because the saved
/// requests show which finalizers are still needed.
pub(super) struct SourceProtection {
    context: ControllerContext,
    unfinished: UnfinishedVolumes,
    users: SourceUsers,
    /// The sources that may have the finalizer, because this process has tried to add it.
    protected: Mutex<HashMap<SourceKey, ProtectedSource>>,
    /// Whether this replica is the leader. Only the leader adds and removes finalizers on the
    /// sources of clones and restores, because only the leader knows about all running CreateVolume
    /// calls.
    is_leader: bool,
    /// The locks that serialize changes to the finalizer of a PVC or VolumeSnapshot that is being
    /// cloned or restored. A hash of the object's namespace and name selects the lock.
    source_locks: [PriorityMutex<()>; 16],
    /// Ensures that the warning about a missing RBAC permission for VolumeSnapshots is logged only
    /// once.
    forbidden_warning: Once,
}

/// A PVC or VolumeSnapshot to which this process has tried to add the finalizer.
struct ProtectedSource {
    id: ObjectId,
    /// When the finalizer was last found, added or forbidden, or `None` if it has to be checked.
    /// While the time is set, further clones and restores need no request for the finalizer.
    confirmed_at: Option<Instant>,
}

/// A saved CreateVolume request that is about to be forgotten.
#[derive(Clone, Copy)]
struct EndingRequest<'a> {
    pvc_id: &'a ObjectId,
    /// Whether the PVC needs no further attempt, although Kubernetes may not have bound it yet.
    is_pvc_done: bool,
}

/// Creates the leader's [`SourceProtection`], which keeps finalizers on the sources of clones and
/// restores. Also starts the tasks that remove those finalizers once they are no longer needed.
pub(super) fn start(
    context: &ControllerContext,
    watches: &mut SharedWatches,
    unfinished: &UnfinishedVolumes,
) -> Arc<SourceProtection> {
    let is_leader = true;
    let protection = SourceProtection::new(context, unfinished, is_leader);
    let listener = Arc::clone(&protection);
    watches.pvc_listeners.push(Box::new(move |event| listener.users.update(event)));
    cleanup::start(&protection, watches);
    protection
}

impl SourceProtection {
    /// Creates the object that keeps finalizers on the sources of clones and restores. The
    /// background tasks that remove leftover finalizers are not started.
    pub(super) fn new(
        context: &ControllerContext,
        unfinished: &UnfinishedVolumes,
        is_leader: bool,
    ) -> Arc<Self> {
        let worker_count = context.config.settings.cloning_protection_threads.get();
        Arc::new(Self {
            context: ControllerContext { worker_count, ..context.clone() },
            unfinished: unfinished.clone(),
            users: SourceUsers::default(),
            protected: Mutex::default(),
            is_leader,
            source_locks: Default::default(),
            forbidden_warning: Once::new(),
        })
    }

    /// Records that a read, which began at `read_at`, has shown a source without the finalizer.
    pub(super) fn on_finalizer_missing(&self, source: &ResolvedSource, read_at: Instant) {
        if let Some(protected) = self.protected.lock().get_mut(&(source.kind, source.key.clone())) {
            protected.confirmed_at.take_if(|confirmed_at| *confirmed_at <= read_at);
        }
    }

    /// Adds the finalizer to the source of a pending PVC.
    pub(super) async fn protect(
        &self,
        source: &ResolvedSource,
        pvc_id: &ObjectId,
    ) -> Result<(), ReconcileError> {
        if !source.is_managed_here {
            return Ok(());
        }
        let source_guard = self.lock_source(&source.key).await;
        if !self.is_confirmed(source) {
            self.write_finalizer_if_permitted(source.kind, &source.id(), true).await?;
        }
        drop(source_guard);
        // If the watch has already reported the PVC's deletion, no further event will follow.
        if !self.users.contains(pvc_id) {
            self.release_if_unused(source.kind, &source.id()).await?;
        }
        Ok(())
    }

    /// Saves a CreateVolume request until its outcome is known. For a clone or restore, also adds a
    /// finalizer to the source PVC or VolumeSnapshot.
    ///
    /// This must succeed before CreateVolume is called.
    pub(super) async fn begin_request(
        &self,
        request: &Arc<ProvisioningRequest>,
    ) -> Result<(), ReconcileError> {
        let Some(source) = request.source.as_ref().filter(|source| source.is_managed_here) else {
            return Ok(self.unfinished.save(Arc::clone(request)).await?);
        };
        let is_first_call = !self.unfinished.contains(&request.pvc_id());
        self.unfinished.save(Arc::clone(request)).await?;
        let source_guard = self.lock_source(&source.key).await;
        // Only the first call follows a read of the source, which would show a lost finalizer.
        if is_first_call && self.is_confirmed(source) {
            return Ok(());
        }
        let result = self.write_finalizer_if_permitted(source.kind, &source.id(), true).await;
        drop(source_guard);
        // Before the first call, no volume can exist, so the record is not needed.
        if result.is_err() && is_first_call {
            self.abandon_request(request).await?;
        }
        result
    }

    /// Forgets a CreateVolume request that was saved for retries, because its PVC has a volume now
    /// or no longer needs one.
    ///
    /// For a clone or restore, also removes the finalizer from the source PVC or VolumeSnapshot,
    /// unless another PVC needs that source.
    pub(super) async fn finish_request(
        &self,
        request: &ProvisioningRequest,
    ) -> Result<(), ReconcileError> {
        let is_pvc_done = true;
        self.end_request(request, is_pvc_done).await
    }

    /// Forgets a CreateVolume request that was saved for retries, because its volume certainly does
    /// not exist. The provisioner can later make a new request for the same PVC.
    pub(super) async fn abandon_request(
        &self,
        request: &ProvisioningRequest,
    ) -> Result<(), ReconcileError> {
        let is_pvc_done = false;
        self.end_request(request, is_pvc_done).await
    }

    /// Removes the finalizer from the source of a clone or restore whose CreateVolume outcome is
    /// still unknown, unless another PVC needs that source. The request stays saved for later
    /// retries.
    pub(super) async fn unprotect_source(
        &self,
        mut request: ProvisioningRequest,
    ) -> Result<(), ReconcileError> {
        let Some(source) = &mut request.source else { return Ok(()) };
        source.is_managed_here = false;
        let source_kind = source.kind;
        let source_id = source.id();
        self.unfinished.save(Arc::new(request)).await?;
        self.release_if_unused(source_kind, &source_id).await?;
        Ok(())
    }

    /// Forgets a CreateVolume request that was saved for retries. For a clone or restore, first
    /// removes the finalizer from the source PVC or VolumeSnapshot, unless the source is still
    /// needed.
    ///
    /// `is_pvc_done` is false if the provisioner will try again for the request's PVC, which then
    /// still needs the source.
    async fn end_request(
        &self,
        request: &ProvisioningRequest,
        is_pvc_done: bool,
    ) -> Result<(), ReconcileError> {
        // The lock is held until the request is removed. Otherwise, two requests that end together
        // would each leave the finalizer for the other request to remove.
        let _source_guard;
        if let Some(source) = request.source.as_ref().filter(|source| source.is_managed_here) {
            _source_guard = self.lock_source(&source.key).await;
            let ending = EndingRequest { pvc_id: &request.pvc_id(), is_pvc_done };
            if !self.is_needed(source.kind, &source.key, Some(ending)).await? {
                self.write_finalizer_if_permitted(source.kind, &source.id(), false).await?;
            }
        }
        self.unfinished
            .remove(request)
            .map_err(|error| format!("cannot remove a file: {error}"))?;
        Ok(())
    }

    /// Removes the provisioner's finalizer from a PVC or VolumeSnapshot, unless a clone or restore
    /// still needs that object as its source. Returns false if the object is still needed.
    async fn release_if_unused(
        &self,
        kind: SourceKind,
        source_id: &ObjectId,
    ) -> Result<bool, ReconcileError> {
        let _source_guard = self.lock_source(&source_id.key).await;
        if self.is_needed(kind, &source_id.key, None).await? {
            return Ok(false);
        }
        self.write_finalizer(kind, source_id, false).await?;
        Ok(true)
    }

    /// Returns whether a clone or restore needs a PVC or VolumeSnapshot, apart from `ending`.
    ///
    /// The source is needed by each pending PVC that names it, and by each CreateVolume call whose
    /// outcome is unknown, even if the PVC of that call was deleted.
    async fn is_needed(
        &self,
        kind: SourceKind,
        key: &ObjectKey,
        ending: Option<EndingRequest<'_>>,
    ) -> Result<bool, ReconcileError> {
        let has_unfinished_request = self.unfinished.any_source(|pvc_id, source| {
            let is_ending = ending.is_some_and(|ending| ending.pvc_id == pvc_id);
            !is_ending && source.is_managed_here && source.kind == kind && source.key == *key
        });
        if has_unfinished_request {
            return Ok(true);
        }
        let done_pvc = ending.filter(|ending| ending.is_pvc_done).map(|ending| ending.pvc_id);
        self.users.any(&self.context.client, &(kind, key.clone()), done_pvc).await
    }

    /// Adds or removes the finalizer of a source like [`write_finalizer`](Self::write_finalizer),
    /// but only logs a missing RBAC permission for VolumeSnapshots.
    ///
    /// Older Helm charts for external-provisioner do not grant that permission, and restores work
    /// without it.
    async fn write_finalizer_if_permitted(
        &self,
        kind: SourceKind,
        source_id: &ObjectId,
        is_needed: bool,
    ) -> Result<(), ReconcileError> {
        match self.write_finalizer(kind, source_id, is_needed).await {
            Err(error @ ReconcileError::Forbidden(_)) if kind == SourceKind::Snapshot => {
                self.warn_once(&error);
            }
            result => result?,
        }
        self.set_confirmed(&(kind, source_id.key.clone()), is_needed.then(Instant::now));
        Ok(())
    }

    /// Returns whether adding the finalizer to a source can be skipped. The caller must hold the
    /// source's lock.
    fn is_confirmed(&self, source: &ResolvedSource) -> bool {
        let protected = self.protected.lock();
        protected.get(&(source.kind, source.key.clone())).is_some_and(|protected| {
            protected.confirmed_at.is_some() && protected.id == source.id()
        })
    }

    fn set_confirmed(&self, source: &SourceKey, confirmed_at: Option<Instant>) {
        if let Some(protected) = self.protected.lock().get_mut(source) {
            protected.confirmed_at = confirmed_at;
        }
    }

    /// Adds (if `is_needed`) or removes the finalizer that keeps a PVC while it is cloned, or a
    /// VolumeSnapshot while it is restored. Does nothing if this replica is not the leader.
    async fn write_finalizer(
        &self,
        kind: SourceKind,
        source_id: &ObjectId,
        is_needed: bool,
    ) -> Result<(), ReconcileError> {
        if !self.is_leader {
            return Ok(());
        }
        let client = &self.context.client;
        let finalizer = match kind {
            SourceKind::Pvc => CLONE_FINALIZER,
            SourceKind::Snapshot => RESTORE_FINALIZER,
        };
        let source = (kind, source_id.key.clone());
        if is_needed {
            let protected = ProtectedSource { id: source_id.clone(), confirmed_at: None };
            self.protected.lock().insert(source.clone(), protected);
        } else {
            self.set_confirmed(&source, None);
        }
        let change = |metadata: &mut ObjectMeta| change_finalizer(metadata, finalizer, is_needed);
        match kind {
            SourceKind::Pvc => {
                update_metadata::<PersistentVolumeClaim>(client, source_id, change).await?;
            }
            SourceKind::Snapshot => {
                update_metadata::<VolumeSnapshot>(client, source_id, change).await?;
            }
        }
        let mut protected = self.protected.lock();
        if !is_needed && protected.get(&source).is_some_and(|source| source.id == *source_id) {
            protected.remove(&source);
        }
        Ok(())
    }

    /// Logs that the provisioner cannot change the finalizers of VolumeSnapshots. Only the first
    /// call logs anything.
    fn warn_once(&self, error: &ReconcileError) {
        self.forbidden_warning
            .call_once(|| tracing::warn!("cannot manage finalizers of snapshots: {error}"));
    }

    /// Takes the lock that guards the finalizer of a PVC or VolumeSnapshot that is cloned or
    /// restored. The number of locks is fixed, so two objects might use the same lock.
    async fn lock_source(&self, source: &ObjectKey) -> PriorityGuard<'_, ()> {
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(source);
        self.source_locks[hash as usize % self.source_locks.len()].lock().await
    }
}
