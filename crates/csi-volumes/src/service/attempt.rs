//! One call that creates a volume or snapshot. It continues what earlier calls have begun.

use std::marker::PhantomData;
use std::mem::take;
use std::time::Duration;

use csi_identity::Lock;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::ControllerService;
use super::names::{History, Key, Record};
use super::objects::{Object, State};
use super::outcome::{is_final, undone};
use crate::{Call, Volumes};

/// How long a new object may be missing in lookups, even if the driver declares less lag.
const SHORTEST_TRUST: Duration = Duration::from_secs(30);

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
        self.remove_doomed().await?;
        let unfinished = match self.look(order).await.map_err(|error| self.unknown(error))? {
            Some(found) if found.state() != State::Unfinished => return Ok(found),
            unfinished => unfinished,
        };
        let unfinished_id = unfinished.as_ref().map(|it| it.id().to_owned());
        if self.record.history == History::Unknown {
            self.record.history = History::New;
        }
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

    /// The caller gets the ID.
    pub(super) fn deliver(&mut self) {
        self.record.history = History::Returned;
    }

    /// Deletes the object. Returns `error` if that has worked, and a transient error otherwise.
    pub(super) async fn discard(&mut self, id: &str, error: Status) -> Status {
        self.record.doomed = Some((id.to_owned(), Some(error.clone())));
        let error = self.remove_doomed().await.err().unwrap_or(error);
        // Only remote storage deletes in the background. Otherwise the next attempt may as well succeed.
        self.record.doomed.take_if(|_| self.service.remote.is_none());
        error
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
            !(found.is_busy() || is_unfinished && record.must_wait)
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
        if let Some(earlier) = unfinished_id.filter(|earlier| *earlier != id) {
            tracing::warn!(
                earlier,
                later = id,
                "the driver has created a second {kind} for one name, so one is deleted; it should \
                 return `pending` while the backend is at work, and continue with `new.unfinished`"
            );
            // The earlier one will be ready first.
            let duplicate = if is_created { earlier } else { std::mem::replace(&mut id, earlier) };
            (self.record.id, self.record.must_wait) = (Some(id.clone()), !is_created);
            self.record.doomed = Some((duplicate, None));
            self.remove_doomed().await?;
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
                 {kind}_id has to give the same ID"
            ));
            return Err(self.discard(&id, error).await);
        }
        if !(is_remote || created.is_busy() || self.record.must_wait) {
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
            Ok(None) => {
                self.record.history = History::Unknown;
                self.record.used_tokens += u32::from(error.code() == Code::AlreadyExists);
                error
            }
            Ok(Some(found)) if found.state() == State::Created => undone(error, None),
            Ok(Some(found)) => self.discard(found.id(), error).await,
            Err(cause) => undone(error, Some(cause)),
        }
    }

    /// Fails with the error for which the object was deleted, if there is one.
    async fn remove_doomed(&mut self) -> Result<(), Status> {
        let Some((id, error)) = self.record.doomed.clone() else { return Ok(()) };
        let removed = async {
            self.lock(&id)?;
            self.service.remove::<T>(&id, self.call).await
        };
        if let Err(cause) = removed.await {
            return Err(match error {
                Some(error) => undone(error, Some(cause)),
                None => undone(cause, None),
            });
        }
        self.record.doomed = None;
        if self.record.id == Some(id) {
            self.record.forget();
        }
        error.map_or(Ok(()), Err)
    }

    /// The error of a call that cannot find out whether an earlier attempt has left something.
    fn unknown(&self, error: Status) -> Status {
        let has_begun = self.record.id.is_some() || self.record.history == History::New;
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
