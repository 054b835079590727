//! Finds, waits for, changes and deletes volumes and snapshots. Both are called *objects* here.
//!
//! A remote backend can show a change late, or show an older state again. Two records protect the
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
    /// The word for this kind of object in messages and map keys: `volume` or `snapshot`.
    const KIND: &str;
    const IS_SNAPSHOT: bool;

    fn id(&self) -> &str;
    /// Returns whether the creation of the object has succeeded, has failed, or is unfinished.
    fn state(&self) -> ObjectState<'_>;
    /// Returns whether the object's content is complete. A snapshot that is uploading is not ready.
    fn is_ready(&self) -> bool;
    /// Returns whether the backend is changing the object.
    fn is_busy(&self) -> bool;
    /// Returns whether this copy of the object is stale, because it does not show `effect`.
    fn contradicts(&self, effect: &ChangeEffect) -> bool;

    /// Calls the driver once to find the object with this ID. The result may be stale.
    async fn look_up<V: Volumes>(
        service: &ControllerService<V>,
        id: &str,
        call: &Call,
    ) -> Result<Option<Self>, Status>;

    /// Fails if the object is in use, and so must not be deleted.
    async fn check_unused<V: Volumes>(
        &self,
        service: &ControllerService<V>,
        call: &Call,
    ) -> Result<(), Status>;

    /// Calls the driver to delete the object with this ID, without any checks.
    async fn delete<V: Volumes>(
        service: &ControllerService<V>,
        id: &str,
        call: &Call,
    ) -> Result<(), Status>;
}

/// The creation state of a volume or snapshot, as the driver reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ObjectState<'a> {
    /// The volume is finished, or the snapshot is cut. Callers may get the object's ID.
    Created,
    /// The driver or the backend has not finished creating the object, or is deleting it.
    Unfinished,
    /// The object is in an error state. Holds the reason that the driver gave.
    Failed(&'a str),
}

/// The kind of a changed object and the effect of the change, if lookups show that effect.
pub(super) type ConfirmedChange = Option<(&'static str, ChangeEffect)>;

impl<V: Volumes> ControllerService<V> {
    /// Looks up a volume or snapshot by its ID. Repeats the lookup while the result contradicts a
    /// recent change by this service.
    pub(super) async fn find_object<T: StorageObject>(
        &self,
        id: &str,
        call: &Call,
    ) -> Result<Option<T>, Status> {
        let contradicts = |found: &Option<T>, effect: &ChangeEffect| match (found, effect) {
            (None, ChangeEffect::Deleted) => false,
            (None, _) | (Some(_), ChangeEffect::Deleted) => true,
            (Some(object), effect) => object.contradicts(effect),
        };
        self.repeat_while_stale(T::KIND, id, call, || T::look_up(self, id, call), contradicts).await
    }

    /// Repeats `look_up` until its result agrees with the service's recent changes of the object,
    /// or until the lag of those changes has passed.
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
        match self.find_object::<T>(id, call).await? {
            Some(found) if found.is_busy() => self.wait_until(id, call, "idle", |_| true).await,
            found => Ok(found),
        }
    }

    /// Polls a volume or snapshot until `is_reached` accepts it and it is not busy.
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

    /// Looks up a volume or snapshot, and retries after transient errors until the deadline.
    ///
    /// `goal` names the state that the caller waits for, for the error message.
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
            backoff
                .wait(format!("cannot check whether {id} is {goal}: {}", error.message()))
                .await?;
        }
    }

    /// Runs `work`, a driver method that changes a volume or snapshot. For remote storage, it then
    /// runs `confirm`, which waits until a lookup shows the change.
    ///
    /// If the outcome stays unknown, later lookups of `name_or_id` first wait for the lag.
    pub(super) async fn change_and_confirm<R>(
        &self,
        method: &str,
        subject: &str,
        call: &Call,
        work: impl Future<Output = Result<R, Status>>,
        confirm: impl Future<Output = Result<ConfirmedChange, Status>>,
    ) -> Result<R, Status> {
        let mut change = self.unconfirmed.begin(subject);
        let result = self.supervisor.run_change(method, subject, call, work).await;
        self.list_cache.clear();
        match &result {
            Err(error) if !is_refusal(error) => return result,
            Ok(_) if self.remote.is_some() => {
                let accepted = *change.accepted.insert(Instant::now());
                if let Some((kind, effect)) = confirm.await? {
                    self.recent.add(kind, subject, effect, accepted);
                }
                self.list_cache.clear();
            }
            _ => {}
        }
        change.confirm();
        result
    }

    /// Runs `work`, a driver method that creates a volume or snapshot. After any error, later
    /// lookups of `name` first wait for the lag.
    pub(super) async fn run_creation<T>(
        &self,
        method: &str,
        name: &str,
        call: &Call,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let result = self.change_and_confirm(method, name, call, work, no_confirmation()).await;
        // Even a refusal can come from an operation that has left a failed object.
        result.inspect_err(|_| drop(self.unconfirmed.begin(name)))
    }

    /// Handles DeleteVolume and DeleteSnapshot: locks the ID, deletes the object, and forgets the
    /// ID.
    pub(super) async fn delete_by_id<T: StorageObject>(
        &self,
        id: &str,
        call: &Call,
    ) -> Result<(), Status> {
        let _lock = self.declared.locks.try_lock(id)?;
        self.delete_object::<T>(id, call).await?;
        self.names.release(T::KIND, id);
        Ok(())
    }

    /// Deletes a volume or snapshot unless it is in use. Succeeds if it does not exist.
    pub(super) async fn delete_object<T: StorageObject>(
        &self,
        id: &str,
        call: &Call,
    ) -> Result<(), Status> {
        let is_guarded = self.remote.is_some() || !T::IS_SNAPSHOT && self.attachment.is_some();
        match self.find_idle::<T>(id, call).await {
            Ok(None) => return Ok(()),
            Ok(Some(found)) => found.check_unused(self, call).await?,
            Err(error) if is_guarded || !is_final(&error) => return Err(error),
            // The object is too damaged to be found, and there is nothing to check.
            Err(_) => {}
        }
        let delete = async {
            match T::delete(self, id, call).await {
                Err(error) if error.code() == Code::NotFound && self.remote.is_some() => Ok(()),
                result => result,
            }
        };
        let gone = async {
            self.wait_until::<T>(id, call, "deleted", |found| found.is_none()).await?;
            Ok(Some((T::KIND, ChangeEffect::Deleted)))
        };
        self.change_and_confirm(&format!("delete_{}", T::KIND), id, call, delete, gone).await
    }
}

/// Returns at once without a confirmed change. Pass this future as the `confirm` step for a change
/// that no lookup can show.
pub(super) async fn no_confirmation() -> Result<ConfirmedChange, Status> {
    Ok(None)
}

/// Returns the INTERNAL error for a volume or snapshot that is in a failed state.
pub(super) fn failed_object_error(kind: &str, id: &str, reason: &str) -> Status {
    Status::internal(format!("{kind} {id} has failed: {reason}"))
}

/// Returns the volume or snapshot that a lookup found, if callers may use it.
///
/// Fails with INTERNAL for a failed object, and with NOT_FOUND for a missing or unfinished object.
pub(super) fn require_usable<T: StorageObject>(id: &str, found: Option<T>) -> Result<T, Status> {
    if let Some(ObjectState::Failed(reason)) = found.as_ref().map(T::state) {
        return Err(failed_object_error(T::KIND, id, reason));
    }
    let found = found.filter(|found| found.state() == ObjectState::Created);
    found.ok_or_else(|| Status::not_found(format!("{} {id} not found", T::KIND)))
}

fn state(is_created: bool, failure: Option<&str>) -> ObjectState<'_> {
    if is_created {
        ObjectState::Created
    } else {
        failure.map_or(ObjectState::Unfinished, ObjectState::Failed)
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
        state(self.is_finished, self.failure.as_deref())
    }

    fn is_busy(&self) -> bool {
        self.is_busy
    }

    fn contradicts(&self, effect: &ChangeEffect) -> bool {
        match effect {
            // A size of 0 is unknown.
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
        service
            .supervisor
            .run_lookup("find_volume", id, call, service.driver.find_volume(id, call))
            .await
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
        state(self.is_cut(), self.failure.as_deref())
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
