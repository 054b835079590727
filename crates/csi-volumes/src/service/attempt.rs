//! One CreateVolume or CreateSnapshot call: runs the actions of the state machine.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::time::Duration;

use csi_identity::Lock;
use tokio::time::Instant;
use tonic::Status;

use super::ControllerService;
use super::objects::Object;
use super::recent_effects::Effect;
use super::state_machine::{Action, Context, Event, Fingerprint, Machine, Observation, Provenance};
use crate::call::Pauses;
use crate::{Call, Volumes};

/// The steps in which the creations of volumes and snapshots differ.
#[tonic::async_trait]
pub(super) trait CreateRequest<T>: Send {
    fn fingerprint(&self) -> Fingerprint;
    /// Returns the ID that the object has, or will have.
    async fn search(&self) -> Result<Option<String>, Status>;
    /// Checks that the request is possible, and looks up its source.
    async fn prepare(&mut self) -> Result<(), Status>;
    async fn create(&mut self, unfinished: Option<T>, token: String) -> Result<T, Status>;
    /// Completes the object. Returns ALREADY_EXISTS if the object does not fit the request.
    async fn finish(&self, object: &mut T, provenance: Provenance) -> Result<(), Status>;
}

impl<V: Volumes> ControllerService<V> {
    /// Returns the object with this name, and creates it if necessary. A snapshot may have failed.
    pub(super) async fn find_or_create<T: Object>(
        &self,
        name: &str,
        source: Option<&str>,
        request: &mut dyn CreateRequest<T>,
        call: &Call,
    ) -> Result<T, Status> {
        let mut attempt =
            Attempt::<V, T> { service: self, call, name, locks: HashMap::new(), object: None };
        attempt.lock(name)?;
        // A snapshot may have the name of its volume.
        if let Some(source) = source.filter(|source| *source != name) {
            let lock = self.declared.locks.share(source, Duration::ZERO).await?;
            attempt.locks.insert(source.to_owned(), lock);
        }
        // Declared after the locks, so that the record is stored before the name is unlocked.
        let entry = &mut self.names.entry(T::KIND, name);
        let context = Context {
            kind: T::KIND,
            is_snapshot: T::IS_SNAPSHOT,
            lag: self.remote.as_ref().map(|remote| remote.lag),
            request: request.fingerprint(),
        };
        let (mut machine, mut action) = Machine::start(&mut entry.record, context);
        let mut pauses = call.pauses();
        loop {
            let done = |()| Event::Done;
            let result = match &action {
                Action::Search => attempt.search(request).await,
                Action::Find(id) => attempt.find(id).await,
                Action::Poll(id) => attempt.poll(id, &mut pauses).await,
                Action::Prepare => request.prepare().await.map(done),
                Action::Create { spent_tokens } => {
                    attempt.create(request, entry.tokens.get(*spent_tokens)).await
                }
                Action::Finish(_, provenance) => {
                    request.finish(attempt.object(), *provenance).await.map(done)
                }
                Action::FindDuplicate(id) => {
                    tracing::warn!(
                        name,
                        duplicate = id,
                        "the driver has created a second {} for one name; it should return \
                         `pending` while the backend is busy, and continue with `new.unfinished`",
                        T::KIND
                    );
                    attempt.find(id).await
                }
                Action::Delete(id, _) | Action::DeleteDuplicate(id) => {
                    tracing::info!(
                        name,
                        id,
                        "deleting a {} that was incomplete in this call",
                        T::KIND
                    );
                    self.remove::<T>(id, call).await.map(done)
                }
                Action::Return | Action::ReturnNotReady => break,
                Action::Fail(error) => return Err(error.clone()),
                Action::ReportLeak(id, error) => return Err(report_leak(T::KIND, name, id, error)),
            };
            action = machine.next(action, result.unwrap_or_else(Event::Error), Instant::now());
        }
        // After the deadline, the caller may not get the response.
        if !call.time_left().is_zero() {
            entry.record.mark_returned(attempt.object().is_ready());
        }
        Ok(attempt.object().clone())
    }
}

/// Hashes fields of a request for its [`Fingerprint`].
pub(super) fn hash(fields: impl Hash, maps: &[&HashMap<String, String>]) -> u64 {
    let sorted: Vec<_> = maps.iter().copied().map(BTreeMap::from_iter).collect();
    BuildHasherDefault::<DefaultHasher>::default().hash_one((fields, sorted))
}

struct Attempt<'a, V: Volumes, T> {
    service: &'a ControllerService<V>,
    call: &'a Call,
    name: &'a str,
    /// The locks on the name, the source and each ID that was looked up.
    locks: HashMap<String, Lock>,
    /// The result of the last lookup or creation.
    object: Option<T>,
}

impl<V: Volumes, T: Object> Attempt<'_, V, T> {
    async fn search(&mut self, request: &mut dyn CreateRequest<T>) -> Result<Event<'_>, Status> {
        self.object = None;
        self.service.unconfirmed.wait(self.name, self.call).await?;
        request.search().await.map(Event::Searched)
    }

    async fn find(&mut self, id: &str) -> Result<Event<'_>, Status> {
        self.lock(id)?;
        self.service.unconfirmed.wait(self.name, self.call).await?;
        self.service.unconfirmed.wait(id, self.call).await?;
        self.object = self.service.find::<T>(id, self.call).await?;
        Ok(Event::Found(self.object.as_ref().map(observe)))
    }

    async fn poll(&mut self, id: &str, pauses: &mut Pauses<'_>) -> Result<Event<'_>, Status> {
        pauses.wait(format!("{} {id} is not yet created", T::KIND)).await?;
        self.object = self.service.find_with_retries(id, self.call, "created", pauses).await?;
        Ok(Event::Found(self.object.as_ref().map(observe)))
    }

    async fn create(
        &mut self,
        request: &mut dyn CreateRequest<T>,
        token: String,
    ) -> Result<Event<'_>, Status> {
        let is_resumed = self.object.is_some();
        let created = request.create(self.object.take(), token).await?;
        let id = created.id().to_owned();
        self.service.names.release(T::KIND, &id);
        self.service.recent.add(T::KIND, &id, Effect::Exists, Instant::now());
        if is_resumed {
            // Until the lag is over, a lookup may show the state before this step.
            drop(self.service.unconfirmed.begin(&id));
        }
        Ok(Event::Created(id, observe(self.object.insert(created))))
    }

    fn object(&mut self) -> &mut T {
        self.object.as_mut().expect("the machine finishes only an object that it has just got")
    }

    fn lock(&mut self, id: &str) -> Result<(), Status> {
        if !self.locks.contains_key(id) {
            self.locks.insert(id.to_owned(), self.service.declared.locks.try_lock(id)?);
        }
        Ok(())
    }
}

fn observe(object: &impl Object) -> Observation<'_> {
    Observation { state: object.state(), is_busy: object.is_busy() }
}

/// The sidecars copy the error into an event, which more users see than the log.
fn report_leak(kind: &str, name: &str, id: &str, error: &Status) -> Status {
    let message = format!(
        "{}; {kind} {id} is not deleted, because it may have data; delete it in the backend if \
         nothing in Kubernetes refers to it",
        error.message()
    );
    tracing::warn!(name, id, "a {kind} may leak: {message}");
    Status::new(error.code(), message)
}
