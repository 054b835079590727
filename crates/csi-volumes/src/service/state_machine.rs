//! Decides each step in the creation of a volume or snapshot, as a state machine without I/O.
//!
//! A [`NameRecord`] holds what the process knows about one name, and lasts from call to call. A
//! [`CreationMachine`] runs one call: it returns a [`CreationAction`], and gets the result of that
//! action as a [`CreationEvent`]. *Object* means the volume or snapshot, and a *lookup* reads the
//! object from the backend. The *creating method* is the driver's method that creates, clones or
//! restores the object. An error is *final* if its gRPC code is not one of the four transient
//! codes; see [`is_final`].
//!
//! A call has up to three phases ([`CallPhase`]):
//!
//! 1. `BeforeCreation`: `Search` gets the ID for the name, and `Find` looks it up. A complete
//!    object goes to `Finish` and `Return`. A missing or unfinished object goes to `Prepare` and
//!    `Create`.
//! 2. `AfterCreation`: `Find` and `Poll` wait until the new object is complete. `Finish` and
//!    `Return` follow.
//! 3. `AfterError`: after a final error, the machine looks for what the creation has left, and
//!    deletes an unfinished object.
//!
//! Two rules must always hold:
//!
//! - **A final error tells Kubernetes that no object exists.** If an object may be left, the call
//!   returns a transient error, or reports the object as a possible leak.
//! - **The record alone never permits a deletion.** Between two calls, an operator or another
//!   replica may start to use a volume. The driver's response permits no deletion either, because
//!   an idempotency token can return an old volume. The only evidence is a lookup in the same call;
//!   see [`CreationMachine::unused_ids`].

use std::time::Duration;

use tokio::time::Instant;
use tonic::{Code, Status};

use super::error_codes::{is_final, is_refusal, to_transient};
use super::objects::{ObjectState, failed_object_error};

/// The time for which the service trusts that a remembered volume or snapshot ID still belongs to
/// the same name. The time is limited because some backends reuse IDs.
pub(super) const ID_LIFETIME: Duration = Duration::from_secs(600);
/// The minimum time for which the service waits until the backend shows a newly created volume or
/// snapshot. It applies even if the driver declares that its API shows changes sooner.
const MIN_VISIBILITY_DELAY: Duration = Duration::from_secs(30);
/// The time for which the service waits for a half-created volume or snapshot that the driver
/// cannot complete. The service then deletes the object and creates a new one. The timeout doubles
/// with each replacement.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);

/// Everything that this process remembers between gRPC calls about the creation of the volume or
/// snapshot with one name.
#[derive(Debug, Default)]
pub(super) struct NameRecord {
    /// What this process remembers about the volume or snapshot that CreateVolume or CreateSnapshot
    /// has requested: whether it exists, its ID, and how far its creation has got.
    known_object: KnownObject,
    /// The hashes of the last request for which the service has called the driver to create this
    /// volume or snapshot. `None` if there was no such driver call, or if that call has created
    /// nothing.
    creator: Option<RequestFingerprint>,
    /// The error of a failed creation, if the service has not returned it yet. The error tells
    /// Kubernetes that nothing was created, so the service must first delete any half-created
    /// volume or snapshot.
    deferred_error: Option<DeferredError>,
    /// The number of earlier volumes or snapshots that had the same name and no longer exist.
    predecessors: u32,
    /// The number of idempotency tokens for this volume or snapshot name that can no longer be
    /// used, for example because the backend has refused them.
    spent_tokens: u32,
}

/// What this process knows about the volume or snapshot with a given name: whether it exists, and
/// its ID.
#[derive(Debug, Default)]
enum KnownObject {
    /// This process knows of no volume or snapshot with the name in the create request.
    #[default]
    Absent,
    /// This process has created or found a volume or snapshot with the name in the create request.
    Exists {
        id: String,
        stage: ObjectStage,
        /// The time at which the driver last returned this volume or snapshot.
        last_seen: Instant,
    },
    /// The snapshot with this ID disappeared from the backend after CreateSnapshot had returned it
    /// as not yet ready. The service does not take the snapshot again, because a new snapshot would
    /// have other data.
    Lost { id: String },
}

/// The stage that the creation of an existing volume or snapshot has reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ObjectStage {
    /// The driver has returned the ID of a new volume or snapshot, but the backend does not show
    /// the object yet.
    Invisible,
    /// The volume or snapshot exists, but the driver has never reported it as completely created.
    Incomplete,
    /// The volume or snapshot is half-created, and the driver has created a duplicate instead of
    /// completing it. The service now waits for the backend to complete the object, and replaces
    /// the object after the time `until`.
    Stalled { until: Instant },
    /// The volume or snapshot may have user data, because it is completely created, or may have
    /// been complete before it failed.
    Complete,
    /// A gRPC response has given the ID of the volume or snapshot to Kubernetes. `is_ready` says
    /// whether the object was ready to use at that time.
    Returned { is_ready: bool },
}

/// The error of a failed creation, which the service returns only after it has deleted any
/// half-created volume or snapshot.
#[derive(Debug)]
struct DeferredError {
    /// The hashes of the create request that has failed.
    request: RequestFingerprint,
    error: Status,
    /// Whether the next create request to the backend needs a new idempotency token, because the
    /// backend may repeat its refusal for the old token.
    spends_token: bool,
}

/// Hashes of a CreateVolume or CreateSnapshot request. They distinguish a retry from a different
/// request with the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RequestFingerprint {
    /// The hash of the request's requisite topologies. 0 for a snapshot.
    pub(super) requisite_topology: u64,
    /// The hash of the create request's fields other than the requisite topologies, such as its
    /// size, parameters and secrets.
    pub(super) other_fields: u64,
}

/// The inputs of the creation state machine that stay the same during one CreateVolume or
/// CreateSnapshot call.
pub(super) struct CallContext {
    /// The word for the created object in error messages: `volume` or `snapshot`.
    pub(super) kind: &'static str,
    /// Whether the gRPC call is CreateSnapshot (true) or CreateVolume (false).
    ///
    /// The two calls treat an object in an error state differently: a failed snapshot may already
    /// be known to Kubernetes, whereas a failed volume was never usable.
    pub(super) is_snapshot: bool,
    /// The longest delay until the storage API shows a change. `None` if the driver has not
    /// declared remote storage (such as a cloud), so that changes are expected to be visible at
    /// once.
    pub(super) lag: Option<Duration>,
    pub(super) request: RequestFingerprint,
}

/// The next step that a CreateVolume or CreateSnapshot call has to run. Each `String` in a variant
/// is the ID of a volume or snapshot.
#[derive(Clone, Debug)]
pub(super) enum CreationAction {
    /// Call the driver to get the ID that belongs to the requested volume or snapshot name.
    Search,
    /// Lock this ID until the call ends, and look up its volume or snapshot.
    Find(String),
    /// Wait for the poll interval, and then look up the volume or snapshot with this ID again.
    Poll(String),
    /// Check that the volume or snapshot can be created, and look up its data source.
    Prepare,
    /// Call the driver to create the volume or snapshot, or to complete a half-created one.
    /// `spent_tokens` is the number of idempotency tokens that are used up, and so selects the next
    /// token.
    Create { spent_tokens: u32 },
    /// Compare the volume or snapshot that has this ID with the request, and apply the requested
    /// size and attributes.
    Finish(String, Provenance),
    /// Delete the volume or snapshot with this ID, and then end the gRPC call with this error.
    Delete(String, Status),
    /// Look up the volume or snapshot with this ID, which is a duplicate: the driver has created
    /// two objects for the same name.
    FindDuplicate(String),
    /// Delete the volume or snapshot with this ID, which is a duplicate: the driver has created two
    /// objects for the same name.
    DeleteDuplicate(String),
    /// End the gRPC call successfully, with the volume or snapshot in the response.
    Return,
    /// End the CreateSnapshot call successfully, and report the failed snapshot as not ready to
    /// use. Kubernetes then has the snapshot's ID, and can delete the snapshot.
    ReturnNotReady,
    /// End the gRPC call with this error.
    Fail(Status),
    /// End the gRPC call with this error, and warn that the volume or snapshot with this ID may
    /// leak.
    ReportLeak(String, Status),
}

/// The result of one step of a CreateVolume or CreateSnapshot call (a [`CreationAction`]), as input
/// for the state machine.
#[derive(Debug)]
pub(super) enum CreationEvent<'a> {
    /// The driver has returned the ID for the requested name, or `None` if the name has no ID yet.
    Searched(Option<String>),
    /// The driver has returned the state of the volume or snapshot, or `None` if it does not exist.
    Found(Option<Observation<'a>>),
    /// The driver was called to create a volume or snapshot, and has returned this ID and state.
    Created(String, Observation<'a>),
    /// A step that returns no value, such as a deletion, has succeeded.
    Done,
    /// The step that the state machine had requested has failed with this error.
    Error(Status),
}

/// The state of a volume or snapshot in one response of the driver.
#[derive(Clone, Copy, Debug)]
pub(super) struct Observation<'a> {
    pub(super) state: ObjectState<'a>,
    /// Whether the backend is creating, deleting or otherwise changing the volume or snapshot.
    pub(super) is_busy: bool,
}

/// The known history of an existing volume or snapshot: which request created it, and whether it
/// may be in use. CreateVolume and CreateSnapshot use the history to decide whether they may still
/// change the object, and whether to compare it with the request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Provenance {
    /// Whether the driver has created the volume or snapshot during the current gRPC call.
    pub(super) is_new: bool,
    /// Whether the volume or snapshot certainly has no user data, because the current gRPC call has
    /// seen it missing or half-created.
    pub(super) is_unused: bool,
    /// Whether an earlier gRPC response has given the ID of the volume or snapshot to Kubernetes.
    pub(super) was_returned: bool,
    /// The hashes of the request for which this process has created the volume or snapshot, or
    /// `None` if this process has not created it.
    pub(super) creator: Option<RequestFingerprint>,
}

/// The state machine that chooses the steps of one CreateVolume or CreateSnapshot call.
pub(super) struct CreationMachine<'a> {
    record: &'a mut NameRecord,
    context: CallContext,
    phase: CallPhase,
    /// Whether this gRPC call has already asked the driver which ID belongs to the name in the
    /// create request. The flag is reset after a failed creation, so that the call asks again and
    /// finds any half-created volume or snapshot.
    has_searched: bool,
    /// The ID that the driver has returned for the requested volume or snapshot name, if any.
    searched_id: Option<String>,
    /// The IDs of the volumes or snapshots that cannot have user data, and so may be deleted. The
    /// current gRPC call has seen each of them missing or half-created, and has held its lock since
    /// then.
    unused_ids: Vec<String>,
    /// Whether an earlier create request to the backend may have succeeded with the same
    /// idempotency token that this gRPC call sends.
    is_token_in_use: bool,
}

/// The phase of a CreateVolume or CreateSnapshot call: before the driver creates the object, after
/// the creation, or after an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CallPhase {
    /// The call checks whether the volume or snapshot already exists.
    BeforeCreation,
    /// The driver has started to create the volume or snapshot, and the gRPC call waits until the
    /// creation is complete.
    AfterCreation,
    /// The creation has failed with an error after which Kubernetes assumes that nothing exists.
    /// The gRPC call now looks for a half-created volume or snapshot to delete.
    AfterError,
}

impl NameRecord {
    /// Returns whether a gRPC response has reported the volume or snapshot as ready to use, so that
    /// no retry is expected.
    pub(super) fn is_done(&self) -> bool {
        self.stage() == Some(ObjectStage::Returned { is_ready: true })
    }

    /// Remembers that a gRPC response is giving the ID of the volume or snapshot to Kubernetes.
    /// `is_ready` says whether the response reports the object as ready to use.
    pub(super) fn mark_returned(&mut self, is_ready: bool) {
        if let KnownObject::Exists { stage, .. } = &mut self.known_object {
            *stage = ObjectStage::Returned { is_ready };
        }
    }

    /// Returns the ID of the volume or snapshot that this process remembers for one name, or `None`
    /// if it remembers no ID. The ID of a snapshot that has disappeared from the backend is
    /// returned too.
    pub(super) fn last_id(&self) -> Option<&str> {
        match &self.known_object {
            KnownObject::Exists { id, .. } | KnownObject::Lost { id } => Some(id),
            KnownObject::Absent => None,
        }
    }

    /// Creates the remembered state of a volume or snapshot name that has this ID, for tests.
    #[cfg(test)]
    pub(super) fn with_id(id: &str) -> Self {
        Self { known_object: KnownObject::Lost { id: id.to_owned() }, ..Self::default() }
    }

    /// Forgets the volume or snapshot of this name, because it no longer exists.
    ///
    /// The next creation uses a new idempotency token, because the backend would return the old
    /// object for the old token.
    pub(super) fn forget(&mut self) {
        self.known_object = KnownObject::Absent;
        self.creator = None;
        self.predecessors += 1;
        self.spent_tokens += 1;
    }

    /// Remembers the ID and the creation stage of the volume or snapshot with this name.
    fn remember(&mut self, id: &str, stage: ObjectStage, now: Instant) {
        self.known_object = KnownObject::Exists { id: id.to_owned(), stage, last_seen: now };
    }

    /// Returns the remembered ID of the volume or snapshot with this name, or `None` unless the
    /// object is known to exist.
    fn id(&self) -> Option<String> {
        let KnownObject::Exists { id, .. } = &self.known_object else { return None };
        Some(id.clone())
    }

    fn stage(&self) -> Option<ObjectStage> {
        let KnownObject::Exists { stage, .. } = self.known_object else { return None };
        Some(stage)
    }

    /// Returns whether the driver last reported the volume or snapshot more than `age` ago. Returns
    /// false if no volume or snapshot is remembered.
    fn is_older_than(&self, age: Duration, now: Instant) -> bool {
        matches!(self.known_object, KnownObject::Exists { last_seen, .. } if now - last_seen > age)
    }

    /// Returns whether this process has called the driver to create the volume or snapshot, or has
    /// found it in the backend.
    fn has_begun_creation(&self) -> bool {
        self.stage().is_some() || self.creator.is_some()
    }

    /// Returns whether the volume or snapshot may have been completely created at some time, and so
    /// may have user data.
    fn was_complete(&self) -> bool {
        self.stage() == Some(ObjectStage::Complete) || self.was_returned()
    }

    fn was_returned(&self) -> bool {
        matches!(self.stage(), Some(ObjectStage::Returned { .. }))
    }
}

impl<'a> CreationMachine<'a> {
    /// Creates the state machine for one CreateVolume or CreateSnapshot call, and returns it with
    /// the first action. `record` is what earlier calls have learned about the requested name.
    pub(super) fn start(
        record: &'a mut NameRecord,
        context: CallContext,
    ) -> (Self, CreationAction) {
        let machine = Self {
            record,
            context,
            phase: CallPhase::BeforeCreation,
            has_searched: false,
            searched_id: None,
            is_token_in_use: false,
            unused_ids: Vec::new(),
        };
        let action = machine.lookup_action();
        (machine, action)
    }

    /// Returns the next action, after `action` has ended with `event`.
    pub(super) fn next(
        &mut self,
        action: CreationAction,
        event: CreationEvent<'_>,
        now: Instant,
    ) -> CreationAction {
        use CreationAction::*;
        use CreationEvent::*;
        match (action, event) {
            (Search, Searched(id)) => self.on_searched(id),
            (Find(id) | Poll(id), Found(None)) => self.on_missing(id, now),
            (Find(id) | Poll(id), Found(Some(object))) => self.on_found(id, object, now),
            (Search | Find(_) | Poll(_), Error(error)) => self.on_lookup_error(error),

            (Prepare, Done) => self.on_prepared(),
            (Create { .. }, Created(id, object)) => self.on_created(id, object, now),
            (Finish(..), Done) => Return,
            (Prepare | Create { .. } | Finish(..), Error(error)) if !is_final(&error) => {
                Fail(error)
            }
            (Prepare, Error(error)) => self.start_cleanup(error, false),
            (Create { .. }, Error(error)) => self.on_final_create_error(error),
            (Finish(id, _), Error(error)) => self.on_finish_error(id, error),

            (Delete(_, error), Done) => {
                self.record.forget();
                Fail(error)
            }
            (Delete(_, error), Error(cause)) => {
                self.defer_error(error.clone(), false);
                Fail(to_transient(error, Some(cause)))
            }

            (FindDuplicate(id), Found(Some(object)))
                if self.unused_ids.contains(&id) || self.is_unusable(object) =>
            {
                DeleteDuplicate(id)
            }
            (FindDuplicate(_), Found(None)) | (DeleteDuplicate(_), Done) => self.lookup_action(),
            (FindDuplicate(id) | DeleteDuplicate(id), event) => {
                let cause = if let Error(cause) = event { Some(cause) } else { None };
                let reason =
                    format!("the driver has created two {}s for one name", self.context.kind);
                ReportLeak(id, to_transient(Status::aborted(reason), cause))
            }
            (action, event) => unreachable!("{action:?} cannot end with {event:?}"),
        }
    }

    /// Returns the action that looks for the volume or snapshot: by its ID if an ID is remembered,
    /// and otherwise by its name.
    ///
    /// The ID is preferred, because a search by name may use a stale list.
    fn lookup_action(&self) -> CreationAction {
        match self.record.id() {
            Some(id) => CreationAction::Find(id),
            None => CreationAction::Search,
        }
    }

    /// Returns the next action after the driver has returned the ID for the requested name. `id` is
    /// `None` if the name has no ID yet.
    fn on_searched(&mut self, id: Option<String>) -> CreationAction {
        if self.record.id().is_some() && self.record.id() != id {
            self.record.known_object = KnownObject::Absent;
        }
        self.has_searched = true;
        self.searched_id = id.clone();
        match id {
            Some(id) => CreationAction::Find(id),
            None => self.on_absent(),
        }
    }

    /// Returns the next action after the driver has found no volume or snapshot with this ID.
    fn on_missing(&mut self, id: String, now: Instant) -> CreationAction {
        let delay = self.context.lag.unwrap_or_default().max(MIN_VISIBILITY_DELAY);
        match self.record.stage() {
            Some(ObjectStage::Invisible) if !self.record.is_older_than(delay, now) => {
                return CreationAction::Poll(id);
            }
            Some(ObjectStage::Returned { is_ready: false }) => {
                self.record.known_object = KnownObject::Lost { id: id.clone() }
            }
            Some(_) => self.record.forget(),
            None => {
                // For remote storage, a missing ID proves nothing. An API can return a spurious
                // 404, and then return the old object for its idempotency token.
                if !self.is_remote() {
                    self.unused_ids.push(id.clone());
                }
            }
        }
        if self.phase == CallPhase::AfterCreation {
            let reason = format!("{} {id} was deleted during its creation", self.context.kind);
            return CreationAction::Fail(Status::aborted(reason));
        }
        if self.has_searched { self.on_absent() } else { CreationAction::Search }
    }

    /// Returns the next action after the driver has found no volume or snapshot, neither by a
    /// remembered ID nor by the requested name.
    fn on_absent(&mut self) -> CreationAction {
        if let Some(deferred) = &self.record.deferred_error {
            if deferred.spends_token {
                self.record.spent_tokens += 1;
            }
            self.record.creator = None;
        }
        if let Some(error) = self.take_deferred_error() {
            return CreationAction::Fail(error);
        }
        if let KnownObject::Lost { id } = &self.record.known_object {
            let reason = "it disappeared before it was ready";
            return CreationAction::Fail(failed_object_error(self.context.kind, id, reason));
        }
        CreationAction::Prepare
    }

    /// Remembers that the driver has found the volume or snapshot with this ID, and returns the
    /// next action.
    fn on_found(&mut self, id: String, object: Observation<'_>, now: Instant) -> CreationAction {
        // The backend may have given an old ID to another object, so a search must confirm the ID.
        if self.phase == CallPhase::BeforeCreation
            && !self.has_searched
            && self.record.is_older_than(ID_LIFETIME, now)
        {
            return CreationAction::Search;
        }
        // Many clouds have one error state for failed creations and for damaged volumes. So a
        // failed object that this process knows nothing about may have data.
        let has_failed = matches!(object.state, ObjectState::Failed(_));
        if has_failed && self.is_remote() && !self.record.has_begun_creation() {
            self.record.remember(&id, ObjectStage::Complete, now);
        }
        if self.is_unusable(object) && !self.record.was_complete() && !self.unused_ids.contains(&id)
        {
            self.unused_ids.push(id.clone());
        }
        let stage = self.update_stage(&id, object, now);
        let waits_for_stalled_object = object.state == ObjectState::Unfinished
            && matches!(stage, ObjectStage::Stalled { until } if now < until);
        if object.is_busy || waits_for_stalled_object {
            return CreationAction::Poll(id);
        }
        self.on_found_idle(id, object.state, stage)
    }

    /// Returns the next action for a volume or snapshot that exists, and that the backend is not
    /// changing at the moment.
    fn on_found_idle(
        &mut self,
        id: String,
        state: ObjectState<'_>,
        stage: ObjectStage,
    ) -> CreationAction {
        let kind = self.context.kind;
        let is_unused = self.unused_ids.contains(&id);
        let deferred_error = self.take_deferred_error();
        if let ObjectState::Failed(reason) = state {
            let error = deferred_error.unwrap_or_else(|| failed_object_error(kind, &id, reason));
            return self.on_failed(error, id);
        }
        if self.phase == CallPhase::AfterError
            && let Some(error) = deferred_error
        {
            if state == ObjectState::Unfinished && is_unused {
                return CreationAction::Delete(id, error);
            }
            // The object stays, so the error must make Kubernetes retry.
            return CreationAction::Fail(to_transient(error, None));
        }
        if state == ObjectState::Created {
            return self.finish_action(id);
        }
        if is_unused && matches!(stage, ObjectStage::Stalled { .. }) {
            let error = Status::aborted(format!("{kind} {id} was not finished in time"));
            return CreationAction::Delete(id, error);
        }
        if self.phase == CallPhase::BeforeCreation {
            return CreationAction::Prepare;
        }
        self.still_unfinished_action(&id)
    }

    /// Returns the next action for a volume or snapshot in an error state. The object is deleted
    /// only if it cannot have user data.
    fn on_failed(&self, error: Status, id: String) -> CreationAction {
        if self.unused_ids.contains(&id) {
            CreationAction::Delete(id, error)
        } else if self.record.was_returned() {
            CreationAction::Fail(error)
        } else if self.context.is_snapshot {
            CreationAction::ReturnNotReady
        } else {
            CreationAction::ReportLeak(id, error)
        }
    }

    /// Returns the action that ends the gRPC call after the driver has failed to look up a name or
    /// ID.
    ///
    /// Most error codes are changed to UNAVAILABLE. The original code would tell Kubernetes that no
    /// volume or snapshot exists, but the service does not know that.
    fn on_lookup_error(&self, error: Status) -> CreationAction {
        use Code::*;
        if self.phase == CallPhase::AfterError
            && let Some(deferred) = &self.record.deferred_error
        {
            return CreationAction::Fail(to_transient(deferred.error.clone(), Some(error)));
        }
        // A request that is rejected like this has most likely never worked. A transient error
        // would block the deletion of its VolumeSnapshot.
        let is_rejected_request = matches!(
            error.code(),
            InvalidArgument | FailedPrecondition | Unauthenticated | PermissionDenied
        );
        if is_rejected_request && !self.record.has_begun_creation() {
            return CreationAction::Fail(error);
        }
        if is_final(&error) {
            return CreationAction::Fail(to_transient(error, None));
        }
        CreationAction::Fail(error)
    }

    /// Remembers for which request the driver is about to create the volume or snapshot, and
    /// returns the `Create` action.
    fn on_prepared(&mut self) -> CreationAction {
        self.is_token_in_use = self.record.has_begun_creation();
        if self.record.id().is_none() || self.record.creator.is_none() {
            self.record.creator = Some(self.context.request);
        }
        CreationAction::Create { spent_tokens: self.record.spent_tokens }
    }

    /// Starts to look for a half-created volume or snapshot to delete, after the driver's creation
    /// has failed with a non-transient error.
    fn on_final_create_error(&mut self, error: Status) -> CreationAction {
        // Some backends repeat a refusal for the same idempotency token.
        let spends_token = match error.code() {
            Code::AlreadyExists => true,
            Code::Unauthenticated => false,
            _ => is_refusal(&error) && !self.is_token_in_use,
        };
        self.start_cleanup(error, spends_token)
    }

    /// Remembers the volume or snapshot that the driver has just created, and returns the next
    /// action.
    fn on_created(&mut self, id: String, object: Observation<'_>, now: Instant) -> CreationAction {
        let kind = self.context.kind;
        if id.is_empty() {
            return CreationAction::Fail(Status::internal(format!(
                "the driver has created a {kind} without an ID"
            )));
        }
        self.phase = CallPhase::AfterCreation;
        let remembered_id = self.record.id();
        if let Some(earlier_id) = &remembered_id
            && *earlier_id != id
        {
            return self.on_duplicate(earlier_id.clone(), id, object, now);
        }
        let is_new_id = remembered_id.is_none();
        let may_be_invisible = self.is_remote()
            || (self.searched_id.is_none() && object.state != ObjectState::Created);
        if is_new_id && may_be_invisible {
            self.record.remember(&id, ObjectStage::Invisible, now);
        } else {
            self.update_stage(&id, object, now);
            // If the name had an earlier object, the search may have found that one in a stale
            // list.
            if is_new_id
                && self.record.predecessors == 0
                && let Some(expected) = &self.searched_id
                && *expected != id
            {
                let reason = format!(
                    "the driver has created {kind} {id}, but would look for it as {expected}; its \
                     method {kind}_id has to return the same ID"
                );
                return CreationAction::ReportLeak(id, Status::internal(reason));
            }
        }
        if self.is_remote() || object.is_busy {
            return CreationAction::Find(id);
        }
        match object.state {
            ObjectState::Created => self.finish_action(id),
            ObjectState::Unfinished => self.still_unfinished_action(&id),
            ObjectState::Failed(reason) => {
                self.start_cleanup(failed_object_error(kind, &id, reason), false)
            }
        }
    }

    /// Handles two volumes or snapshots that the driver has created for the same name, with the IDs
    /// `earlier` and `later`. Chooses one to keep, and returns the action that looks up the other
    /// for deletion.
    ///
    /// The service keeps the object that may have user data, or else the object that will be ready
    /// first.
    fn on_duplicate(
        &mut self,
        earlier: String,
        later: String,
        object: Observation<'_>,
        now: Instant,
    ) -> CreationAction {
        if self.record.was_complete() {
            return CreationAction::FindDuplicate(later);
        }
        if object.state == ObjectState::Created {
            self.record.remember(&later, ObjectStage::Complete, now);
            return CreationAction::FindDuplicate(earlier);
        }
        let until = now + STALL_TIMEOUT * (1 << self.record.predecessors.min(10));
        self.record.remember(&earlier, ObjectStage::Stalled { until }, now);
        CreationAction::FindDuplicate(later)
    }

    /// Returns the next action after a non-transient error in the last step of a creation, which
    /// compares the volume or snapshot with the request and applies its size and attributes. The
    /// object is deleted only if it cannot have user data.
    fn on_finish_error(&self, id: String, error: Status) -> CreationAction {
        if error.code() == Code::AlreadyExists {
            return self.on_mismatch(id, error);
        }
        if self.unused_ids.contains(&id) {
            return CreationAction::Delete(id, error);
        }
        if self.record.was_returned() {
            return CreationAction::Fail(to_transient(error, None));
        }
        match error.code() {
            // No retry can succeed, and Kubernetes would retry a transient error forever.
            Code::InvalidArgument | Code::OutOfRange => CreationAction::ReportLeak(id, error),
            _ => CreationAction::ReportLeak(id, to_transient(error, None)),
        }
    }

    /// Returns the next action for an existing volume or snapshot that does not fit the request,
    /// for example in its size. The object is deleted only if it was created for this same request
    /// and cannot have user data.
    fn on_mismatch(&self, id: String, error: Status) -> CreationAction {
        if self.record.was_returned() {
            return CreationAction::Fail(error);
        }
        if self.unused_ids.contains(&id) && self.record.creator == Some(self.context.request) {
            let kind = self.context.kind;
            let reason = format!("the new {kind} does not fit its request: {}", error.message());
            return CreationAction::Delete(id, Status::internal(reason));
        }
        CreationAction::ReportLeak(id, error)
    }

    /// Saves the error of a failed creation for later, and returns the action that looks for a
    /// half-created volume or snapshot to delete. `spends_token` says whether the next creation
    /// needs a new idempotency token.
    fn start_cleanup(&mut self, error: Status, spends_token: bool) -> CreationAction {
        self.defer_error(error, spends_token);
        self.phase = CallPhase::AfterError;
        self.has_searched = false;
        self.searched_id = None;
        self.lookup_action()
    }

    /// Saves the error of a failed creation, to return it after any half-created volume or snapshot
    /// is deleted. `spends_token` says whether the next creation needs a new idempotency token.
    fn defer_error(&mut self, error: Status, spends_token: bool) {
        self.record.deferred_error =
            Some(DeferredError { request: self.context.request, error, spends_token });
    }

    /// Removes the saved error of a failed creation, and returns the error if the current gRPC call
    /// has to report it.
    ///
    /// The call in which the creation failed always reports the error. A later call reports it only
    /// if the request is the same and the driver has declared remote storage, such as a cloud.
    /// Otherwise the later call tries the creation again.
    fn take_deferred_error(&mut self) -> Option<Status> {
        let DeferredError { request, error, .. } = self.record.deferred_error.take()?;
        let is_remote_retry = self.is_remote() && request == self.context.request;
        if self.phase == CallPhase::AfterError || is_remote_retry { Some(error) } else { None }
    }

    /// Remembers and returns the creation stage of a volume or snapshot that the driver has just
    /// reported. The stage never goes back from complete to incomplete.
    fn update_stage(&mut self, id: &str, object: Observation<'_>, now: Instant) -> ObjectStage {
        let stage = match (self.record.stage(), object.state) {
            (Some(stage @ ObjectStage::Returned { .. }), _) => stage,
            (_, ObjectState::Created) => ObjectStage::Complete,
            (None | Some(ObjectStage::Invisible), _) => ObjectStage::Incomplete,
            (Some(stage), _) => stage,
        };
        self.record.remember(id, stage, now);
        stage
    }

    /// Returns whether the reported state shows that the volume or snapshot has never been usable.
    /// That is true for a half-created object and for a failed volume. It is false for a failed
    /// snapshot, which may have been usable before it failed.
    fn is_unusable(&self, object: Observation<'_>) -> bool {
        match object.state {
            ObjectState::Created => false,
            ObjectState::Unfinished => true,
            ObjectState::Failed(_) => !self.context.is_snapshot,
        }
    }

    fn is_remote(&self) -> bool {
        self.context.lag.is_some()
    }

    /// Returns the action that compares a completely created volume or snapshot with the request,
    /// and applies the requested size and attributes.
    fn finish_action(&self, id: String) -> CreationAction {
        let provenance = Provenance {
            is_new: self.phase == CallPhase::AfterCreation,
            is_unused: self.unused_ids.contains(&id),
            was_returned: self.record.was_returned(),
            creator: self.record.creator,
        };
        CreationAction::Finish(id, provenance)
    }

    /// Returns the action that ends the call with ABORTED, so that a retry continues the creation.
    fn still_unfinished_action(&self, id: &str) -> CreationAction {
        CreationAction::Fail(Status::aborted(format!(
            "{} {id} is still being created",
            self.context.kind
        )))
    }
}

#[cfg(test)]
mod tests;
