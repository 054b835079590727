//! What volumes and snapshots have in common: finding one, waiting for it, and changing it.

use tokio::time::Instant;
use tonic::{Code, Status};

use super::error_codes::{is_final, is_refusal};
use super::recent_effects::Effect;
use super::{ControllerService, implemented};
use crate::call::Pauses;
use crate::{Call, Snapshot, Volume, Volumes};

/// A volume or a snapshot.
#[tonic::async_trait]
pub(super) trait Object: Clone + Send + Sync + 'static {
    const KIND: &str;
    const IS_SNAPSHOT: bool;

    fn id(&self) -> &str;
    fn state(&self) -> State<'_>;
    fn is_ready(&self) -> bool;
    /// Whether the backend is changing the object.
    fn is_busy(&self) -> bool;
    /// Whether the object's fields show the state before a change with this effect.
    fn contradicts(&self, effect: &Effect) -> bool;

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
pub(super) enum State<'a> {
    /// Callers may get its ID.
    Created,
    Unfinished,
    Failed(&'a str),
}

/// The kind of a changed object and the effect of the change, if lookups show that effect.
pub(super) type Confirmed = Option<(&'static str, Effect)>;

impl<V: Volumes> ControllerService<V> {
    /// Looks an object up, and repeats a lookup that contradicts one of our recent changes.
    pub(super) async fn find<T: Object>(&self, id: &str, call: &Call) -> Result<Option<T>, Status> {
        let contradicts = |found: &Option<T>, effect: &Effect| match (found, effect) {
            (None, Effect::Deleted) => false,
            (None, _) | (Some(_), Effect::Deleted) => true,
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
        contradicts: impl Fn(&R, &Effect) -> bool,
    ) -> Result<R, Status> {
        let mut pauses = call.pauses();
        loop {
            let effects = self.recent.of(kind, id);
            let found = look_up().await?;
            if !effects.iter().any(|effect| contradicts(&found, effect)) {
                return Ok(found);
            }
            pauses.wait(format!("waiting until the backend shows the last change of {id}")).await?;
        }
    }

    /// Finds an object after its earlier changes have ended and are visible.
    pub(super) async fn current<T: Object>(
        &self,
        id: &str,
        call: &Call,
    ) -> Result<Option<T>, Status> {
        self.unconfirmed.wait(id, call).await?;
        match self.find::<T>(id, call).await? {
            Some(found) if found.is_busy() => self.wait_until(id, call, "idle", |_| true).await,
            found => Ok(found),
        }
    }

    /// Repeats a lookup until the object is as expected and not busy. `goal` describes that state.
    pub(super) async fn wait_until<T: Object>(
        &self,
        id: &str,
        call: &Call,
        goal: &str,
        is_reached: impl Fn(Option<&T>) -> bool,
    ) -> Result<Option<T>, Status> {
        let mut pauses = call.pauses();
        loop {
            let found = self.find_with_retries(id, call, goal, &mut pauses).await?;
            if is_reached(found.as_ref()) && !found.as_ref().is_some_and(T::is_busy) {
                return Ok(found);
            }
            pauses.wait(format!("{} {id} is not yet {goal}", T::KIND)).await?;
        }
    }

    /// Repeats a lookup after transient errors.
    pub(super) async fn find_with_retries<T: Object>(
        &self,
        id: &str,
        call: &Call,
        goal: &str,
        pauses: &mut Pauses<'_>,
    ) -> Result<Option<T>, Status> {
        loop {
            let error = match self.find::<T>(id, call).await {
                Err(error) if !is_final(&error) => error,
                result => return result,
            };
            pauses
                .wait(format!("cannot check whether {id} is {goal}: {}", error.message()))
                .await?;
        }
    }

    /// Runs a method of the driver that changes something. For remote storage, `confirm` then waits
    /// until lookups show the change.
    pub(super) async fn change<R>(
        &self,
        method: &str,
        subject: &str,
        call: &Call,
        work: impl Future<Output = Result<R, Status>>,
        confirm: impl Future<Output = Result<Confirmed, Status>>,
    ) -> Result<R, Status> {
        let mut change = self.unconfirmed.begin(subject);
        let result = self.supervisor.change(method, subject, call, work).await;
        self.listing.clear();
        match &result {
            Err(error) if !is_refusal(error) => return result,
            Ok(_) if self.remote.is_some() => {
                let accepted = *change.accepted.insert(Instant::now());
                if let Some((kind, effect)) = confirm.await? {
                    self.recent.add(kind, subject, effect, accepted);
                }
                self.listing.clear();
            }
            _ => {}
        }
        change.confirm();
        result
    }

    /// Runs a method of the driver that creates something.
    pub(super) async fn creation<T>(
        &self,
        method: &str,
        name: &str,
        call: &Call,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let result = self.change(method, name, call, work, no_confirmation()).await;
        // Even a refusal can come from an operation that has left a failed object.
        result.inspect_err(|_| drop(self.unconfirmed.begin(name)))
    }

    /// DeleteVolume and DeleteSnapshot.
    pub(super) async fn delete_by_id<T: Object>(
        &self,
        id: &str,
        call: &Call,
    ) -> Result<(), Status> {
        let _lock = self.declared.locks.try_lock(id)?;
        self.remove::<T>(id, call).await?;
        self.names.release(T::KIND, id);
        Ok(())
    }

    /// Deletes an object unless it is in use. Succeeds if it does not exist.
    pub(super) async fn remove<T: Object>(&self, id: &str, call: &Call) -> Result<(), Status> {
        let is_guarded = self.remote.is_some() || !T::IS_SNAPSHOT && self.attachment.is_some();
        match self.current::<T>(id, call).await {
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
            Ok(Some((T::KIND, Effect::Deleted)))
        };
        self.change(&format!("delete_{}", T::KIND), id, call, delete, gone).await
    }
}

/// For a change that no lookup shows.
pub(super) async fn no_confirmation() -> Result<Confirmed, Status> {
    Ok(None)
}

pub(super) fn failure(kind: &str, id: &str, reason: &str) -> Status {
    Status::internal(format!("{kind} {id} has failed: {reason}"))
}

/// An object that callers may know of.
pub(super) fn usable<T: Object>(id: &str, found: Option<T>) -> Result<T, Status> {
    if let Some(State::Failed(reason)) = found.as_ref().map(T::state) {
        return Err(failure(T::KIND, id, reason));
    }
    let found = found.filter(|found| found.state() == State::Created);
    found.ok_or_else(|| Status::not_found(format!("{} {id} not found", T::KIND)))
}

fn state(is_created: bool, failure: Option<&str>) -> State<'_> {
    if is_created { State::Created } else { failure.map_or(State::Unfinished, State::Failed) }
}

#[tonic::async_trait]
impl Object for Volume {
    const KIND: &str = "volume";
    const IS_SNAPSHOT: bool = false;

    fn id(&self) -> &str {
        &self.id
    }

    fn state(&self) -> State<'_> {
        state(self.is_finished, self.failure.as_deref())
    }

    fn is_busy(&self) -> bool {
        self.is_busy
    }

    fn contradicts(&self, effect: &Effect) -> bool {
        match effect {
            // A size of 0 is unknown.
            Effect::Expanded(size) => (1..*size).contains(&self.size),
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
            .lookup("find_volume", id, call, service.driver.find_volume(id, call))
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
impl Object for Snapshot {
    const KIND: &str = "snapshot";
    const IS_SNAPSHOT: bool = true;

    fn id(&self) -> &str {
        &self.id
    }

    fn state(&self) -> State<'_> {
        state(self.is_cut(), self.failure.as_deref())
    }

    fn is_busy(&self) -> bool {
        self.is_pending
    }

    fn contradicts(&self, _: &Effect) -> bool {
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
        let driver = implemented(&service.snapshots)?;
        service.supervisor.lookup("find_snapshot", id, call, driver.find(id, call)).await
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
        implemented(&service.snapshots)?.delete(id, call).await
    }
}
