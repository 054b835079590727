//! One call that creates a volume or snapshot. It continues what earlier calls have begun.

use std::marker::PhantomData;
use std::mem::take;
use std::time::Duration;

use csi_identity::Lock;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::ControllerService;
use super::names::{History, Key, Record};
use super::objects::{Object, State, failure};
use super::outcome::{is_final, undone};
use crate::{Call, Volumes};

/// How long a new object may be missing in lookups, even if the driver declares less lag.
const SHORTEST_TRUST: Duration = Duration::from_secs(30);
/// An unfinished object that the driver cannot continue may be dead. Each replacement gets twice as long.
const FIRST_WAIT: Duration = Duration::from_secs(300);

/// What the caller asks for.
#[tonic::async_trait]
pub(super) trait Order<T>: Send {
    /// The ID that the object has, or will have.
    async fn id(&self) -> Result<Option<String>, Status>;
    async fn create(&mut self, unfinished: Option<T>, token: String) -> Result<T, Status>;
}

pub(super) struct Attempt<'a, V: Volumes, T> {
    service: &'a ControllerService<V>,
    call: &'a Call,
    key: Key,
    record: Record,
    /// On the name, the source and the IDs.
    locks: Vec<(String, Lock)>,
    /// What [`Order::id`] has returned.
    expected_id: Option<String>,
    /// Whether the driver has created the object in this call.
    pub(super) has_created: bool,
    object: PhantomData<T>,
}

impl<'a, V: Volumes, T: Object> Attempt<'a, V, T> {
    pub(super) async fn begin(
        service: &'a ControllerService<V>,
        name: &str,
        source: Option<&str>,
        call: &'a Call,
    ) -> Result<Self, Status> {
        let all = &service.declared.locks;
        let mut locks = vec![(name.to_owned(), all.try_lock(name)?)];
        // A snapshot may have the name of its volume.
        if let Some(source) = source.filter(|source| *source != name) {
            locks.push((source.to_owned(), all.share(source, Duration::ZERO).await?));
        }
        let key = (T::KIND, name.to_owned());
        let record = service.names.take(&key);
        let (expected_id, has_created, object) = Default::default();
        Ok(Self { service, call, key, record, locks, expected_id, has_created, object })
    }

    /// Returns the object with the name, created or failed. After a final error, there is none.
    pub(super) async fn obtain(&mut self, order: &mut dyn Order<T>) -> Result<T, Status> {
        self.remove_duplicate().await?;
        let found = self.look(order).await.map_err(|error| self.unknown(error))?;
        let unfinished = match (found, self.record.last_error.take()) {
            (None, Some(error)) => return Err(self.give_up(error)),
            (None, None) if self.record.is_awaited => {
                let id = self.record.former_id.as_deref().unwrap_or_default();
                return Err(failure::<T>(id, "it disappeared before it was ready"));
            }
            (Some(found), _) if found.state() != State::Unfinished => return Ok(found),
            (Some(found), _) if self.record.waits_until.is_some() => {
                let reason = format!("{} {} was not finished in time", T::KIND, found.id());
                return Err(self.discard(found.id(), Status::aborted(reason)).await);
            }
            (unfinished, _) => unfinished,
        };
        let unfinished_id = unfinished.as_ref().map(|it| it.id().to_owned());
        self.record.was_requested = true;
        let created = match order.create(unfinished, self.record.token(&self.key)).await {
            Err(error) if is_final(&error) => return Err(self.clean_up(order, error).await),
            created => created?,
        };
        let object = self.adopt(created, unfinished_id).await?;
        if object.state() == State::Unfinished {
            let reason = format!("{} {} is still being created", T::KIND, object.id());
            return Err(Status::aborted(reason));
        }
        self.has_created = true;
        Ok(object)
    }

    pub(super) fn history(&self) -> History {
        self.record.history
    }

    /// The response has the ID. After the deadline, the caller may not get it.
    pub(super) fn deliver(&mut self, is_ready: bool) {
        if !self.call.time_left().is_zero() {
            (self.record.history, self.record.is_awaited) = (History::Returned, !is_ready);
        } else if self.record.history == History::New {
            self.record.history = History::Unknown;
        }
    }

    /// Deletes the object. Returns `error` if that has worked, and a transient error otherwise.
    pub(super) async fn discard(&mut self, id: &str, error: Status) -> Status {
        if self.record.history == History::Returned {
            return undone(error, None);
        }
        match self.remove(id).await {
            Ok(()) => {
                self.record.forget();
                error
            }
            Err(cause) => self.postpone(error, cause),
        }
    }

    /// Finds the object by the ID that we remember, or else by its name.
    async fn look(&mut self, order: &mut dyn Order<T>) -> Result<Option<T>, Status> {
        self.service.doubts.wait(&self.key.1, self.call).await?;
        if let Some(id) = self.record.id.clone()
            && let Some(found) = self.follow(&id).await?
        {
            return Ok(Some(found));
        }
        self.expected_id = order.id().await?;
        let Some(id) = self.expected_id.clone() else { return Ok(None) };
        self.follow(&id).await
    }

    /// Waits until the backend shows the object and has finished its work on it.
    async fn follow(&mut self, id: &str) -> Result<Option<T>, Status> {
        self.lock(id)?;
        let Self { service, call, record, .. } = self;
        let trust = service.doubts.lag.max(SHORTEST_TRUST);
        let mut is_settled = |found: Option<&T>| {
            let Some(found) = found else {
                return record.unseen_since.is_none_or(|since| since.elapsed() > trust);
            };
            (record.id, record.unseen_since) = (Some(id.to_owned()), None);
            let is_unfinished = found.state() == State::Unfinished;
            if is_unfinished && record.history == History::Unknown {
                record.history = History::New;
            }
            !(found.is_busy() || is_unfinished && record.must_wait())
        };
        service.doubts.wait(id, call).await?;
        let mut found = T::find(service, id, call).await?;
        if !is_settled(found.as_ref()) {
            call.pauses().wait(format!("{} {id} is not yet created", T::KIND)).await?;
            found = service.wait_until(id, call, "created", is_settled).await?;
        }
        if found.is_none() && record.id.is_some() {
            record.forget();
        }
        Ok(found)
    }

    /// Takes note of what the driver has created, and waits for the backend if necessary.
    async fn adopt(&mut self, created: T, unfinished_id: Option<String>) -> Result<T, Status> {
        let (kind, mut id) = (T::KIND, created.id().to_owned());
        let is_remote = self.service.remote.is_some();
        let is_created = created.state() == State::Created;
        let is_resumed = unfinished_id.is_some();
        if id.is_empty() {
            return Err(Status::internal(format!("the driver has created a {kind} without an ID")));
        }
        self.service.names.release(kind, &id);
        // For a known idempotency token, a backend returns what an earlier process has handed out.
        if self.record.history == History::Unknown && !(is_remote && T::CAN_FAIL_LATE) {
            self.record.history = History::New;
        }
        if let Some(earlier) = unfinished_id.filter(|earlier| *earlier != id) {
            tracing::warn!(
                earlier,
                later = id,
                "the driver has created a second {kind} for one name, so one is deleted; it should \
                 return `pending` while the backend is busy, and continue with `new.unfinished`"
            );
            // The earlier one will be ready first.
            let duplicate = if is_created { earlier } else { std::mem::replace(&mut id, earlier) };
            let wait = FIRST_WAIT * (1 << self.record.used_tokens.min(10));
            self.record.waits_until = (!is_created).then(|| Instant::now() + wait);
            (self.record.id, self.record.duplicate) = (Some(id.clone()), Some(duplicate));
            self.remove_duplicate().await?;
        }
        self.record.id = Some(id.clone());
        if !is_resumed && (is_remote || !is_created && self.expected_id.is_none()) {
            self.record.unseen_since = Some(Instant::now());
        }
        if let Some(expected) = &self.expected_id
            && !(is_resumed || is_remote || *expected == id)
            && self.record.former_id.as_ref() != Some(expected)
        {
            let error = Status::internal(format!(
                "the driver has created {kind} {id}, but would look for it as {expected}; its method \
                 {kind}_id has to return the same ID"
            ));
            return Err(self.discard(&id, error).await);
        }
        if !(is_remote || created.is_busy() || self.record.must_wait()) {
            return Ok(created);
        }
        if is_resumed {
            // Until the lag is over, a lookup may show the state before this step.
            drop(self.service.doubts.begin(&id));
        }
        let found = self.follow(&id).await.map_err(|error| self.unknown(error))?;
        found.ok_or_else(|| Status::aborted(format!("{kind} {id} was deleted during its creation")))
    }

    /// Deletes what a failed creation has left. A complete object stays for the next attempt.
    async fn clean_up(&mut self, order: &mut dyn Order<T>, error: Status) -> Status {
        match self.look(order).await {
            Ok(None) => self.give_up(error),
            Ok(Some(found)) if found.state() == State::Created => undone(error, None),
            Ok(Some(found)) => self.discard(found.id(), error).await,
            Err(cause) => self.postpone(error, cause),
        }
    }

    /// The error of an attempt that has left nothing.
    fn give_up(&mut self, error: Status) -> Status {
        self.record.was_requested = false;
        self.record.used_tokens += u32::from(error.code() == Code::AlreadyExists);
        error
    }

    /// The error of an attempt that may have left something. A later call returns `error` itself.
    fn postpone(&mut self, error: Status, cause: Status) -> Status {
        // Only remote storage needs time for that. Otherwise the next attempt may as well succeed.
        self.record.last_error = self.service.remote.as_ref().map(|_| error.clone());
        undone(error, Some(cause))
    }

    async fn remove_duplicate(&mut self) -> Result<(), Status> {
        let Some(id) = self.record.duplicate.clone() else { return Ok(()) };
        self.remove(&id).await.map_err(|cause| undone(cause, None))?;
        self.record.duplicate = None;
        Ok(())
    }

    async fn remove(&mut self, id: &str) -> Result<(), Status> {
        self.lock(id)?;
        self.service.remove::<T>(id, self.call).await
    }

    /// The error of a call that cannot find out whether an earlier attempt has left something.
    fn unknown(&self, error: Status) -> Status {
        let has_begun = self.record.id.is_some() || self.record.was_requested;
        match error.code() {
            // No attempt can have got past this error.
            Code::InvalidArgument | Code::FailedPrecondition if !has_begun => error,
            _ if is_final(&error) => undone(error, None),
            _ => error,
        }
    }

    /// All calls that do not create lock the ID.
    fn lock(&mut self, id: &str) -> Result<(), Status> {
        if self.locks.iter().all(|(locked, _)| locked != id) {
            self.locks.push((id.to_owned(), self.service.declared.locks.try_lock(id)?));
        }
        Ok(())
    }
}

impl<V: Volumes, T> Drop for Attempt<'_, V, T> {
    fn drop(&mut self) {
        self.service.names.put(take(&mut self.key), take(&mut self.record));
    }
}
