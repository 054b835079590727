//! What volumes and snapshots have in common: finding one, waiting for it, and changing it.

use tokio::time::Instant;
use tonic::{Code, Status};

use super::error_codes::{is_final, is_refusal};
use super::recent_effects::ChangeEffect;
use super::{ControllerService, require_capability};
use crate::call::PollBackoff;
use crate::{Call, Snapshot, Volume, Volumes};

/// A volume or a snapshot.
#[tonic::async_trait]
pub(super) trait StorageObject: Clone + Send + Sync + 'static {
    const KIND: &str;
    const IS_SNAPSHOT: bool;

    fn id(&self) -> &str;
    fn state(&self) -> ObjectState<'_>;
    fn is_ready(&self) -> bool;
    /// Whether the backend is changing the object.
    fn is_busy(&self) -> bool;
    /// Whether the object's fields show the state before a change with this effect.
    fn contradicts(&self, effect: &ChangeEffect) -> bool;

    /// Asks the driver once. The result may be stale.
    async fn look_up<V: Volumes>(
        service: &ControllerService<V>,
        id: &str,
        call: &Call,
    ) -> Result<Option<Self>, Status>;

    /// Fails if the object must not be deleted.
    async fn check_unused<V: Volumes>(
        &self,
        service: &ControllerService<V>,
        call: &Call,
    ) -> Result<(), Status>;

    async fn delete<V: Volumes>(
        service: &ControllerService<V>,
        id: &str,
        call: &Call,
    ) -> Result<(), Status>;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ObjectState<'a> {
    /// Callers may get its ID.
    Created,
    Unfinished,
    Failed(&'a str),
}

/// The kind of a changed object and the effect of the change, if lookups show that effect.
pub(super) type ConfirmedChange = Option<(&'static str, ChangeEffect)>;

impl<V: Volumes> ControllerService<V> {
    /// Looks an object up, and repeats a lookup that contradicts one of our recent changes.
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

    /// Repeats a lookup until it agrees with the effects of our recent changes, or their lag has passed.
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

    /// Finds an object after its earlier changes have ended and are visible.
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

    /// Repeats a lookup until the object is as expected and not busy. `goal` describes that state.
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

    /// Repeats a lookup after transient errors.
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

    /// Runs a method of the driver that changes something. For remote storage, `confirm` then waits
    /// until lookups show the change.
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

    /// Runs a method of the driver that creates something.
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

    /// DeleteVolume and DeleteSnapshot.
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

    /// Deletes an object unless it is in use. Succeeds if it does not exist.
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

/// For a change that no lookup shows.
pub(super) async fn no_confirmation() -> Result<ConfirmedChange, Status> {
    Ok(None)
}

pub(super) fn failed_object_error(kind: &str, id: &str, reason: &str) -> Status {
    Status::internal(format!("{kind} {id} has failed: {reason}"))
}

/// An object that callers may know of.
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
