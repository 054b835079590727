//! Runs one CreateVolume or CreateSnapshot call by executing the actions of the state machine.
//!
//! *Object* means the volume or snapshot.
//!
//! The [`CreationMachine`] makes all decisions. This module does the I/O: it takes the locks, calls
//! the driver, and passes each result back as an event. The call keeps every lock until it ends,
//! because the state machine relies on that when it deletes an object.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::time::Duration;

use csi_identity::Lock;
use tokio::time::Instant;
use tonic::Status;

use super::ControllerService;
use super::objects::StorageObject;
use super::recent_effects::ChangeEffect;
use super::state_machine::{
    CallContext, CreationAction, CreationEvent, CreationMachine, Observation, Provenance,
    RequestFingerprint,
};
use crate::call::PollBackoff;
use crate::{Call, Volumes};

/// The steps of a creation that differ between a volume and a snapshot. `T` is the created object.
#[tonic::async_trait]
pub(super) trait CreateRequest<T>: Send {
    /// Returns hashes of the create request. The service compares them to distinguish a retry from
    /// a different request with the same volume or snapshot name.
    fn fingerprint(&self) -> RequestFingerprint;
    /// Calls the driver to get the ID of the volume or snapshot with the requested name. Returns
    /// `None` if the name has no ID yet.
    async fn search(&self) -> Result<Option<String>, Status>;
    /// Checks that the volume or snapshot can be created, and looks up its data source.
    async fn prepare(&mut self) -> Result<(), Status>;
    /// Calls the driver to create the volume or snapshot, or to complete the half-created
    /// `unfinished`. `token` is the idempotency token for the backend.
    async fn create(&mut self, unfinished: Option<T>, token: String) -> Result<T, Status>;
    /// Compares a created volume or snapshot with the request, and applies the requested size and
    /// attributes. Returns ALREADY_EXISTS if `object` does not fit the request.
    async fn finish(&self, object: &mut T, provenance: Provenance) -> Result<(), Status>;
}

impl<V: Volumes> ControllerService<V> {
    /// Returns the volume or snapshot with this name, and creates it if it does not exist.
    ///
    /// The result can be a snapshot in an error state, because Kubernetes needs the ID of such a
    /// snapshot to delete it.
    pub(super) async fn find_or_create<T: StorageObject>(
        &self,
        name: &str,
        source_id: Option<&str>,
        request: &mut dyn CreateRequest<T>,
        call: &Call,
    ) -> Result<T, Status> {
        let mut attempt = CreationAttempt::<V, T> {
            service: self,
            call,
            name,
            locks: BTreeMap::new(),
            object: None,
        };
        attempt.lock(name)?;
        // A snapshot may have the same name as its source volume, which is then locked already.
        if let Some(source_id) = source_id
            && source_id != name
        {
            let lock = self.declared.locks.share(source_id, Duration::ZERO).await?;
            attempt.locks.insert(source_id.to_owned(), lock);
        }
        // The entry is declared after the locks and so is dropped before them. That stores the
        // record before the name is unlocked.
        let entry = &mut self.names.entry(T::KIND, name);
        let context = CallContext {
            kind: T::KIND,
            is_snapshot: T::IS_SNAPSHOT,
            lag: self.remote.as_ref().map(|remote| remote.lag),
            request: request.fingerprint(),
        };
        let (mut machine, mut action) = CreationMachine::start(&mut entry.record, context);
        let mut backoff = call.poll_backoff();
        loop {
            let done = |()| CreationEvent::Done;
            let result = match &action {
                CreationAction::Search => attempt.search(request).await,
                CreationAction::Find(id) => attempt.find(id).await,
                CreationAction::Poll(id) => attempt.poll(id, &mut backoff).await,
                CreationAction::Prepare => request.prepare().await.map(done),
                CreationAction::Create { spent_tokens } => {
                    attempt.create(request, entry.tokens.get(*spent_tokens)).await
                }
                CreationAction::Finish(_, provenance) => {
                    request.finish(attempt.object(), *provenance).await.map(done)
                }
                CreationAction::FindDuplicate(id) => {
                    tracing::warn!(
                        name,
                        duplicate = id,
                        "the driver has created a second {} for one name; it should return \
                         `pending` while the backend is busy, and continue with `new.unfinished`",
                        T::KIND
                    );
                    attempt.find(id).await
                }
                CreationAction::Delete(id, _) | CreationAction::DeleteDuplicate(id) => {
                    tracing::info!(
                        name,
                        id,
                        "deleting a {} that was incomplete in this call",
                        T::KIND
                    );
                    self.delete_object::<T>(id, call).await.map(done)
                }
                CreationAction::Return | CreationAction::ReturnNotReady => break,
                CreationAction::Fail(error) => return Err(error.clone()),
                CreationAction::ReportLeak(id, error) => {
                    return Err(report_leak(T::KIND, name, id, error));
                }
            };
            let event = result.unwrap_or_else(CreationEvent::Error);
            action = machine.next(action, event, Instant::now());
        }
        // After the deadline, the caller may never get the response, and so may not know the ID.
        if !call.time_left().is_zero() {
            entry.record.mark_returned(attempt.object().is_ready());
        }
        Ok(attempt.object().clone())
    }
}

/// Hashes the fields and the maps of a request for its [`RequestFingerprint`]. The order of the
/// entries in a map does not matter.
pub(super) fn hash(fields: impl Hash, maps: &[&HashMap<String, String>]) -> u64 {
    let sorted: Vec<_> = maps.iter().copied().map(BTreeMap::from_iter).collect();
    BuildHasherDefault::<DefaultHasher>::default().hash_one((fields, sorted))
}

/// The locks and the latest lookup result of one running CreateVolume or CreateSnapshot call.
struct CreationAttempt<'a, V: Volumes, T> {
    service: &'a ControllerService<V>,
    call: &'a Call,
    name: &'a str,
    /// The locks that this create call holds: on the requested name, on the source volume or
    /// snapshot, and on each ID that the call has looked up.
    locks: BTreeMap<String, Lock>,
    /// The volume or snapshot that the driver has returned most recently in this gRPC call, if any.
    object: Option<T>,
}

impl<V: Volumes, T: StorageObject> CreationAttempt<'_, V, T> {
    /// Calls the driver to get the ID for the requested volume or snapshot name.
    ///
    /// If an earlier creation of that name had an unknown outcome, this method first waits for the
    /// longest time that the storage API may need to show a new object.
    async fn search(
        &mut self,
        request: &mut dyn CreateRequest<T>,
    ) -> Result<CreationEvent<'_>, Status> {
        self.object = None;
        self.service.unconfirmed.wait(self.name, self.call).await?;
        request.search().await.map(CreationEvent::Searched)
    }

    /// Locks `id`, and looks up its volume or snapshot.
    ///
    /// If an earlier change of that object had an unknown outcome, this method first waits for the
    /// longest time that the storage API may need to show a change.
    async fn find(&mut self, id: &str) -> Result<CreationEvent<'_>, Status> {
        self.lock(id)?;
        self.service.unconfirmed.wait(self.name, self.call).await?;
        self.service.unconfirmed.wait(id, self.call).await?;
        self.object = self.service.find_object::<T>(id, self.call).await?;
        Ok(CreationEvent::Found(self.object.as_ref().map(observe)))
    }

    /// Waits for the next poll interval, and looks up the volume or snapshot with this ID again.
    async fn poll(
        &mut self,
        id: &str,
        backoff: &mut PollBackoff<'_>,
    ) -> Result<CreationEvent<'_>, Status> {
        backoff.wait(format!("{} {id} is not yet created", T::KIND)).await?;
        self.object = self.service.find_with_retries(id, self.call, "created", backoff).await?;
        Ok(CreationEvent::Found(self.object.as_ref().map(observe)))
    }

    /// Calls the driver to create the volume or snapshot with the idempotency token `token`, and
    /// remembers that the new object exists.
    async fn create(
        &mut self,
        request: &mut dyn CreateRequest<T>,
        token: String,
    ) -> Result<CreationEvent<'_>, Status> {
        let is_resumed = self.object.is_some();
        let created = request.create(self.object.take(), token).await?;
        let id = created.id().to_owned();
        self.service.names.forget_names_of_id(T::KIND, &id);
        self.service.recent.add(T::KIND, &id, ChangeEffect::Exists);
        if is_resumed {
            // Until the lag has passed, a lookup may still show the object as unfinished.
            self.service.unconfirmed.record(&id);
        }
        let created = self.object.insert(created);
        Ok(CreationEvent::Created(id, observe(created)))
    }

    /// Returns the volume or snapshot that the driver has returned most recently. Panics if there
    /// is none.
    fn object(&mut self) -> &mut T {
        self.object.as_mut().expect("the machine finishes only an object that it has just got")
    }

    /// Locks a name or ID until the call ends, unless the call already has a lock on it. Fails with
    /// ABORTED if another call has the lock.
    fn lock(&mut self, id: &str) -> Result<(), Status> {
        if !self.locks.contains_key(id) {
            self.locks.insert(id.to_owned(), self.service.declared.locks.try_lock(id)?);
        }
        Ok(())
    }
}

/// Extracts the creation state and the busy flag of a volume or snapshot, as input for the creation
/// state machine.
fn observe(object: &impl StorageObject) -> Observation<'_> {
    Observation { state: object.state(), is_busy: object.is_busy() }
}

/// Logs that a volume or snapshot may leak, and returns `error` with that warning appended.
///
/// The warning is part of the error, because the CSI sidecars copy errors into Kubernetes events,
/// and more users read events than logs.
fn report_leak(kind: &str, name: &str, id: &str, error: &Status) -> Status {
    let message = format!(
        "{}; {kind} {id} is not deleted, because it may have data; delete it in the backend if \
         nothing in Kubernetes refers to it",
        error.message()
    );
    tracing::warn!(name, id, "a {kind} may leak: {message}");
    Status::new(error.code(), message)
}
