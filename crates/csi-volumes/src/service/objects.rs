//! Finds, waits for, changes and deletes volumes and snapshots. Both are called *objects* here.
//!
//! A *lookup* reads an object from the backend. Remote storage, such as a cloud, can show a change
//! late, or show an older state again, for a time that is called its *lag*. Two lists protect the
//! service from acting on a stale lookup, and [`ControllerService::change_and_confirm`] fills both:
//!
//! - After a change with an unknown outcome, lookups first wait for the lag
//!   (`unconfirmed_changes`).
//! - After a confirmed change, a lookup that contradicts the change is repeated (`recent_effects`).

use tokio::time::Instant;
use tonic::{Code, Status};

use super::error_codes::{is_final, is_refusal};
use super::recent_effects::ChangeEffect;
use super::{ControllerService, require_capability};
use crate::call::PollBackoff;
use crate::{Call, Snapshot, Volume, Volumes};

/// The operations that volumes and snapshots share, so that the same code can handle both.
#[tonic::async_trait]
pub(super) trait StorageObject: Clone + Send + Sync + 'static {
    /// The word for this kind of object, `volume` or `snapshot`, which is used in messages and as
    /// part of map keys.
    const KIND: &str;
    const IS_SNAPSHOT: bool;

    fn id(&self) -> &str;
    /// Returns whether the creation of the volume or snapshot has succeeded, has failed, or is
    /// unfinished.
    fn state(&self) -> ObjectState<'_>;
    /// Returns whether the content of the volume or snapshot is complete. A snapshot is not ready
    /// while the backend is still copying its data in the background.
    fn is_ready(&self) -> bool;
    /// Returns whether the backend is changing the volume or snapshot at the moment.
    fn is_busy(&self) -> bool;
    /// Returns whether this copy of the volume or snapshot is stale, because it does not show
    /// `effect`, the result of a recent attach, detach or expansion.
    fn contradicts(&self, effect: &ChangeEffect) -> bool;

    /// Calls the driver once to find the volume or snapshot with this ID. The result may be stale.
    async fn look_up<V: Volumes>(
        service: &ControllerService<V>,
        id: &str,
        call: &Call,
    ) -> Result<Option<Self>, Status>;

    /// Fails if the volume or snapshot is in use, and so must not be deleted.
    async fn check_unused<V: Volumes>(
        &self,
        service: &ControllerService<V>,
        call: &Call,
    ) -> Result<(), Status>;

    /// Calls the driver to delete the volume or snapshot with this ID, without any checks.
    async fn delete<V: Volumes>(
        service: &ControllerService<V>,
        id: &str,
        call: &Call,
    ) -> Result<(), Status>;
}

/// The creation state of a volume or snapshot, as the driver reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ObjectState<'a> {
    /// The volume is completely created, or the snapshot's point in time is fixed. A gRPC response
    /// may contain the ID.
    Created,
    /// The driver or the backend has not finished creating the volume or snapshot, or is deleting
    /// it.
    Unfinished,
    /// The volume or snapshot is in an error state. Holds the reason that the driver gave.
    Failed(&'a str),
}

/// A change of a volume or snapshot, such as an attach, that the backend has shown as complete.
pub(super) struct ConfirmedChange {
    /// The kind of the changed object: `volume` or `snapshot`.
    pub(super) kind: &'static str,
    pub(super) effect: ChangeEffect,
}

impl<V: Volumes> ControllerService<V> {
    /// Looks up a volume or snapshot by its ID. Repeats the lookup while the result contradicts a
    /// recent change by this service.
    pub(super) async fn find_object<T: StorageObject>(
        &self,
        id: &str,
        call: &Call,
    ) -> Result<Option<T>, Status> {
        let contradicts = |found: &Option<T>, effect: &ChangeEffect| {
            let was_deleted = matches!(effect, ChangeEffect::Deleted);
            match found {
                Some(object) => was_deleted || object.contradicts(effect),
                None => !was_deleted,
            }
        };
        self.repeat_while_stale(T::KIND, id, call, || T::look_up(self, id, call), contradicts).await
    }

    /// Repeats `look_up` while its result contradicts a change that this service has recently made
    /// to the volume or snapshot. A change counts as recent for the longest time that the storage
    /// API may need to show it.
    pub(super) async fn repeat_while_stale<R, F: Future<Output = Result<R, Status>>>(
        &self,
        kind: &'static str,
        id: &str,
        call: &Call,
        look_up: impl Fn() -> F,
        contradicts: impl Fn(&R, &ChangeEffect) -> bool,
    ) -> Result<R, Status> {
        let mut backoff = call.poll_backoff();
        loop {
            let effects = self.recent.unsettled_effects(kind, id);
            let found = look_up().await?;
            if !effects.iter().any(|effect| contradicts(&found, effect)) {
                return Ok(found);
            }
            backoff
                .wait(format!("waiting until the backend shows the last change of {id}"))
                .await?;
        }
    }

    /// Looks up a volume or snapshot, after waiting until its earlier changes are visible and the
    /// backend is no longer changing it.
    pub(super) async fn find_idle<T: StorageObject>(
        &self,
        id: &str,
        call: &Call,
    ) -> Result<Option<T>, Status> {
        self.unconfirmed.wait(id, call).await?;
        let found = self.find_object::<T>(id, call).await?;
        if found.as_ref().is_some_and(T::is_busy) {
            return self.wait_until(id, call, "idle", |_| true).await;
        }
        Ok(found)
    }

    /// Polls a volume or snapshot until `is_reached` returns true for it and the backend is no
    /// longer changing it. Returns `None` if the object does not exist.
    ///
    /// `goal` names the expected state for the ABORTED error that is returned at the deadline.
    pub(super) async fn wait_until<T: StorageObject>(
        &self,
        id: &str,
        call: &Call,
        goal: &str,
        is_reached: impl Fn(Option<&T>) -> bool,
    ) -> Result<Option<T>, Status> {
        let mut backoff = call.poll_backoff();
        loop {
            let found = self.find_with_retries(id, call, goal, &mut backoff).await?;
            if is_reached(found.as_ref()) && !found.as_ref().is_some_and(T::is_busy) {
                return Ok(found);
            }
            backoff.wait(format!("{} {id} is not yet {goal}", T::KIND)).await?;
        }
    }

    /// Looks up a volume or snapshot, and retries after transient errors until the gRPC deadline.
    ///
    /// `goal` is a word for the awaited state, such as `deleted`. It appears only in the error
    /// message.
    pub(super) async fn find_with_retries<T: StorageObject>(
        &self,
        id: &str,
        call: &Call,
        goal: &str,
        backoff: &mut PollBackoff<'_>,
    ) -> Result<Option<T>, Status> {
        loop {
            let error = match self.find_object::<T>(id, call).await {
                Err(error) if !is_final(&error) => error,
                result => return result,
            };
            let reason = format!("cannot check whether {id} is {goal}: {}", error.message());
            backoff.wait_after_error(reason).await?;
        }
    }

    /// Runs `work`, a driver method that changes a volume or snapshot. For remote storage, such as
    /// a cloud, then runs `confirm`, which waits until the storage API shows the change.
    ///
    /// If the outcome stays unknown, the next gRPC call for `name_or_id` first waits for the
    /// longest time that the API may need to show a change.
    pub(super) async fn change_and_confirm<R>(
        &self,
        method: &str,
        name_or_id: &str,
        call: &Call,
        work: impl Future<Output = Result<R, Status>>,
        confirm: impl Future<Output = Result<Option<ConfirmedChange>, Status>>,
    ) -> Result<R, Status> {
        let mut change = self.unconfirmed.begin(name_or_id);
        let result = self.supervisor.run_change(method, name_or_id, call, work).await;
        self.list_cache.clear();
        if result.as_ref().is_err_and(|error| !is_refusal(error)) {
            // Dropping the guard records that the outcome is unknown.
            return result;
        }
        if result.is_ok() && self.remote.is_some() {
            change.accepted_at = Some(Instant::now());
            if let Some(ConfirmedChange { kind, effect }) = confirm.await? {
                self.recent.add(kind, name_or_id, effect);
            }
            self.list_cache.clear();
        }
        change.confirm();
        result
    }

    /// Runs `work`, a driver method that creates a volume or snapshot. After an error, the next
    /// search for `name` first waits for the longest time that the storage API may need to show a
    /// new object.
    pub(super) async fn run_creation<T>(
        &self,
        method: &str,
        name: &str,
        call: &Call,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        // No confirmation is needed here, because the state machine of the creation polls for the
        // new object itself.
        let result = self.change_and_confirm(method, name, call, work, no_confirmation()).await;
        // Even a refusal can come from an operation that has left a failed object.
        if result.is_err() {
            self.unconfirmed.record(name);
        }
        result
    }

    /// Handles DeleteVolume and DeleteSnapshot: locks the ID, deletes the volume or snapshot, and
    /// forgets which name had this ID.
    pub(super) async fn delete_by_id<T: StorageObject>(
        &self,
        id: &str,
        call: &Call,
    ) -> Result<(), Status> {
        let _lock = self.declared.locks.try_lock(id)?;
        self.delete_object::<T>(id, call).await?;
        self.names.forget_names_of_id(T::KIND, id);
        Ok(())
    }

    /// Deletes a volume or snapshot unless it is in use. Succeeds if it does not exist.
    pub(super) async fn delete_object<T: StorageObject>(
        &self,
        id: &str,
        call: &Call,
    ) -> Result<(), Status> {
        let may_be_attached = !T::IS_SNAPSHOT && self.attachment.is_some();
        let needs_lookup = self.remote.is_some() || may_be_attached;
        match self.find_idle::<T>(id, call).await {
            Ok(None) => return Ok(()),
            Ok(Some(object)) => object.check_unused(self, call).await?,
            Err(error) if needs_lookup || !is_final(&error) => return Err(error),
            // The object is too damaged to be found, and there is nothing to check.
            Err(_) => {}
        }
        let delete = async {
            match T::delete(self, id, call).await {
                Err(error) if error.code() == Code::NotFound && self.remote.is_some() => Ok(()),
                result => result,
            }
        };
        let confirm = async {
            self.wait_until::<T>(id, call, "deleted", |found| found.is_none()).await?;
            Ok(Some(ConfirmedChange { kind: T::KIND, effect: ChangeEffect::Deleted }))
        };
        self.change_and_confirm(&format!("delete_{}", T::KIND), id, call, delete, confirm).await
    }
}

/// Returns `Ok(None)` immediately. Pass this future as the `confirm` argument of
/// `change_and_confirm` if the service cannot poll for the result of a change, such as new volume
/// attributes, or if the caller polls itself, as for a creation.
pub(super) async fn no_confirmation() -> Result<Option<ConfirmedChange>, Status> {
    Ok(None)
}

/// Returns the INTERNAL error for a volume or snapshot that is in a failed state.
pub(super) fn failed_object_error(kind: &str, id: &str, reason: &str) -> Status {
    Status::internal(format!("{kind} {id} has failed: {reason}"))
}

/// Returns the volume or snapshot in `found` if its creation has succeeded.
///
/// Fails with INTERNAL if the object is in an error state, and with NOT_FOUND if it is missing or
/// half-created.
pub(super) fn require_usable<T: StorageObject>(id: &str, found: Option<T>) -> Result<T, Status> {
    if let Some(object) = found {
        match object.state() {
            ObjectState::Created => return Ok(object),
            ObjectState::Failed(reason) => return Err(failed_object_error(T::KIND, id, reason)),
            ObjectState::Unfinished => {}
        }
    }
    Err(Status::not_found(format!("{} {id} not found", T::KIND)))
}

impl<'a> ObjectState<'a> {
    fn new(is_created: bool, failure: Option<&'a str>) -> Self {
        if is_created {
            return Self::Created;
        }
        failure.map_or(Self::Unfinished, Self::Failed)
    }
}

#[tonic::async_trait]
impl StorageObject for Volume {
    const KIND: &str = "volume";
    const IS_SNAPSHOT: bool = false;

    fn id(&self) -> &str {
        &self.id
    }

    fn state(&self) -> ObjectState<'_> {
        ObjectState::new(self.is_finished, self.failure.as_deref())
    }

    fn is_busy(&self) -> bool {
        self.is_busy
    }

    fn contradicts(&self, effect: &ChangeEffect) -> bool {
        match effect {
            // A size of 0 means that the size is unknown.
            ChangeEffect::Expanded(size) => (1..*size).contains(&self.size),
            _ => self.nodes.as_ref().is_some_and(|nodes| effect.contradicts_nodes(nodes)),
        }
    }

    fn is_ready(&self) -> bool {
        self.is_finished
    }

    async fn look_up<V: Volumes>(
        service: &ControllerService<V>,
        id: &str,
        call: &Call,
    ) -> Result<Option<Self>, Status> {
        let lookup = service.driver.find_volume(id, call);
        service.supervisor.run_lookup("find_volume", id, call, lookup).await
    }

    async fn check_unused<V: Volumes>(
        &self,
        service: &ControllerService<V>,
        call: &Call,
    ) -> Result<(), Status> {
        service.check_detached(self, call).await
    }

    async fn delete<V: Volumes>(
        service: &ControllerService<V>,
        id: &str,
        call: &Call,
    ) -> Result<(), Status> {
        service.driver.delete_volume(id, call).await
    }
}

#[tonic::async_trait]
impl StorageObject for Snapshot {
    const KIND: &str = "snapshot";
    const IS_SNAPSHOT: bool = true;

    fn id(&self) -> &str {
        &self.id
    }

    fn state(&self) -> ObjectState<'_> {
        ObjectState::new(self.is_cut(), self.failure.as_deref())
    }

    fn is_busy(&self) -> bool {
        self.is_pending
    }

    fn contradicts(&self, _: &ChangeEffect) -> bool {
        false
    }

    fn is_ready(&self) -> bool {
        self.is_finished
    }

    async fn look_up<V: Volumes>(
        service: &ControllerService<V>,
        id: &str,
        call: &Call,
    ) -> Result<Option<Self>, Status> {
        let driver = require_capability(&service.snapshots)?;
        service.supervisor.run_lookup("find_snapshot", id, call, driver.find(id, call)).await
    }

    async fn check_unused<V: Volumes>(
        &self,
        _: &ControllerService<V>,
        _: &Call,
    ) -> Result<(), Status> {
        Ok(())
    }

    async fn delete<V: Volumes>(
        service: &ControllerService<V>,
        id: &str,
        call: &Call,
    ) -> Result<(), Status> {
        require_capability(&service.snapshots)?.delete(id, call).await
    }
}
