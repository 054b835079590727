//! Decides each step in the creation of a volume or snapshot, as a state machine without I/O.
//!
//! A [`NameRecord`] holds what the process knows about one name, and lasts from call to call. A
//! [`CreationMachine`] runs one call: it returns a [`CreationAction`], and gets the result of that
//! action as a [`CreationEvent`]. *Object* means the volume or snapshot.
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

/// The time for which the service trusts that a remembered ID still belongs to its name. Some
/// backends reuse IDs.
pub(super) const ID_LIFETIME: Duration = Duration::from_secs(600);
/// The minimum time for which the service waits for a new object to appear in lookups, even if the
/// driver declares a shorter lag.
const MIN_VISIBILITY_DELAY: Duration = Duration::from_secs(30);
/// The time for which the service waits for an unfinished object that the driver cannot continue.
/// The object is then replaced, and each replacement gets twice as long.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);

/// Everything that this process remembers about the creation of one volume or snapshot name.
#[derive(Debug, Default)]
pub(super) struct NameRecord {
    /// The volume or snapshot that has this name, as far as the process knows.
    known_object: KnownObject,
    /// The last request for which the driver was called to create a new object. `None` if there was
    /// no such call, or if that call has left no object.
    creator: Option<RequestFingerprint>,
    /// A final error that is held back until the object that its request may have left is gone.
    deferred_error: Option<DeferredError>,
    /// The number of earlier objects that had this name and no longer exist.
    predecessors: u32,
    /// The number of idempotency tokens of this name that can no longer create an object.
    spent_tokens: u32,
}

/// The volume or snapshot that this process knows for a name, if it knows one.
#[derive(Debug, Default)]
enum KnownObject {
    /// The process knows of no volume or snapshot with this name.
    #[default]
    Absent,
    /// A volume or snapshot with this name was created or found.
    Exists {
        id: String,
        stage: ObjectStage,
        /// The time at which a lookup or a creation last returned the object.
        last_seen: Instant,
    },
    /// The snapshot with this ID disappeared while a caller waited for it to become ready. It is
    /// not taken again, because a new snapshot would have other data.
    Lost { id: String },
}

/// The stage that the creation of an existing volume or snapshot has reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ObjectStage {
    /// The driver has returned the ID of a new object, but no lookup has shown the object yet.
    Invisible,
    /// The object exists, but has never been reported as complete.
    Incomplete,
    /// The object is unfinished, and the driver creates a duplicate instead of continuing with it.
    /// The service only waits for the object, and replaces it after `until`.
    Stalled { until: Instant },
    /// The object is complete or may have been complete, so it may have data.
    Complete,
    /// A response has given the object's ID to a caller. `is_ready` says whether the object was
    /// ready to use at that time.
    Returned { is_ready: bool },
}

/// A final error of a creation that the caller gets only after the cleanup has finished.
#[derive(Debug)]
struct DeferredError {
    /// The request that has caused the error.
    request: RequestFingerprint,
    error: Status,
    /// Whether the next creation needs a new idempotency token.
    spends_token: bool,
}

/// Hashes of a create request, which tell a retry from another request for the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RequestFingerprint {
    /// The hash of the request's requisite topologies. 0 for a snapshot.
    pub(super) requisite_topology: u64,
    /// The hash of the request's other fields, such as its size, parameters and secrets.
    pub(super) other_fields: u64,
}

/// The inputs of the creation state machine that stay the same during one call.
pub(super) struct CallContext {
    /// The word for the object in messages: `volume` or `snapshot`.
    pub(super) kind: &'static str,
    /// Whether the object is a snapshot. A snapshot can fail after a caller has received its ID,
    /// whereas a failed volume was never usable.
    pub(super) is_snapshot: bool,
    /// The longest time until a remote backend shows a change, or `None` if the storage is not
    /// remote.
    pub(super) lag: Option<Duration>,
    pub(super) request: RequestFingerprint,
}

/// The next step that a CreateVolume or CreateSnapshot call has to run. A `String` is an object's
/// ID.
#[derive(Clone, Debug)]
pub(super) enum CreationAction {
    /// Call the driver to get the ID that belongs to the requested name.
    Search,
    /// Lock this ID until the call ends, and look up its volume or snapshot.
    Find(String),
    /// Wait for the poll interval, and then look up this ID again.
    Poll(String),
    /// Check that the object can be created, and look up the volume or snapshot to copy from.
    Prepare,
    /// Call the driver to create the object. The driver gets the unfinished object if the last
    /// lookup has shown one. `spent_tokens` selects the idempotency token.
    Create { spent_tokens: u32 },
    /// Compare the object with the request, and set its size and attributes.
    Finish(String, Provenance),
    /// Delete the object with this ID, and then return the error to the caller.
    Delete(String, Status),
    /// Look up a second object that the driver has created for the same name.
    FindDuplicate(String),
    /// Delete a second object that the driver has created for the same name.
    DeleteDuplicate(String),
    /// End the call, and return the volume or snapshot to the caller.
    Return,
    /// End the call, and return a failed snapshot as not ready. Kubernetes then has its ID, and can
    /// delete it.
    ReturnNotReady,
    /// End the call with this error.
    Fail(Status),
    /// End the call with this error, and warn that the object with this ID may leak.
    ReportLeak(String, Status),
}

/// The result of running a [`CreationAction`].
#[derive(Debug)]
pub(super) enum CreationEvent<'a> {
    /// The driver has returned the ID for the requested name, or `None` if the name has no ID yet.
    Searched(Option<String>),
    /// A lookup has returned the state of the object, or `None` if the object does not exist.
    Found(Option<Observation<'a>>),
    /// The driver's creating method has returned an object with this ID and state.
    Created(String, Observation<'a>),
    /// An action without a result value has succeeded.
    Done,
    /// The action has failed with this error.
    Error(Status),
}

/// The state of a volume or snapshot in one response of the driver.
#[derive(Clone, Copy, Debug)]
pub(super) struct Observation<'a> {
    pub(super) state: ObjectState<'a>,
    /// Whether the backend is creating, deleting or otherwise changing the object.
    pub(super) is_busy: bool,
}

/// The known history of a complete volume or snapshot. It decides whether a create call may still
/// change the object, and how strictly the object is compared with the request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Provenance {
    /// Whether the driver's creating method has returned the object in this call.
    pub(super) is_new: bool,
    /// Whether this call has proof that the object has no data.
    pub(super) is_unused: bool,
    /// Whether an earlier call has returned the object to a caller.
    pub(super) was_returned: bool,
    /// The request for which this process has created the object, if it has created the object.
    pub(super) creator: Option<RequestFingerprint>,
}

/// The state machine that chooses the steps of one CreateVolume or CreateSnapshot call.
pub(super) struct CreationMachine<'a> {
    record: &'a mut NameRecord,
    context: CallContext,
    phase: CallPhase,
    /// Whether the call has already searched for the name. The cleanup after an error searches
    /// again.
    has_searched: bool,
    /// The ID that the search for the name has returned, if any.
    searched_id: Option<String>,
    /// The IDs of the objects that cannot have data, and so may be deleted. A lookup in this call
    /// has shown each object as missing or incomplete, and the call has held its lock since then.
    unused_ids: Vec<String>,
    /// Whether an earlier request with the current idempotency token may have succeeded.
    is_token_in_use: bool,
}

/// The phase of a create call, which decides what the result of a lookup means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CallPhase {
    /// The call checks whether the volume or snapshot already exists.
    BeforeCreation,
    /// The driver has created the object, and the call waits until the object is complete.
    AfterCreation,
    /// The creation has failed with a final error, and the call looks for an object to clean up.
    AfterError,
}

impl NameRecord {
    /// Returns whether a caller has received the ready object, so that no retry is expected.
    pub(super) fn is_done(&self) -> bool {
        self.stage() == Some(ObjectStage::Returned { is_ready: true })
    }

    /// Records that a response with the object's ID is being sent to a caller that is still
    /// waiting.
    pub(super) fn mark_returned(&mut self, is_ready: bool) {
        if let KnownObject::Exists { stage, .. } = &mut self.known_object {
            *stage = ObjectStage::Returned { is_ready };
        }
    }

    /// Returns the ID of the object with this name, even if that object is a lost snapshot.
    pub(super) fn last_id(&self) -> Option<&str> {
        match &self.known_object {
            KnownObject::Exists { id, .. } | KnownObject::Lost { id } => Some(id),
            KnownObject::Absent => None,
        }
    }

    /// Creates a record that remembers only this ID.
    #[cfg(test)]
    pub(super) fn with_id(id: &str) -> Self {
        Self { known_object: KnownObject::Lost { id: id.to_owned() }, ..Self::default() }
    }

    /// Records that the object with this name no longer exists.
    ///
    /// The idempotency token counts as spent, because it would still return the old object.
    pub(super) fn forget(&mut self) {
        self.known_object = KnownObject::Absent;
        self.creator = None;
        self.predecessors += 1;
        self.spent_tokens += 1;
    }

    /// Records that the object with this name has this ID and stage.
    fn remember(&mut self, id: &str, stage: ObjectStage, now: Instant) {
        self.known_object = KnownObject::Exists { id: id.to_owned(), stage, last_seen: now };
    }

    /// Returns the ID of the object with this name, if the object is known to exist.
    fn id(&self) -> Option<String> {
        let KnownObject::Exists { id, .. } = &self.known_object else { return None };
        Some(id.clone())
    }

    fn stage(&self) -> Option<ObjectStage> {
        let KnownObject::Exists { stage, .. } = self.known_object else { return None };
        Some(stage)
    }

    /// Returns whether the driver last reported the object more than `age` ago. Returns false if no
    /// object is known.
    fn is_older_than(&self, age: Duration, now: Instant) -> bool {
        matches!(self.known_object, KnownObject::Exists { last_seen, .. } if now - last_seen > age)
    }

    /// Returns whether this process has requested the object from the driver, or has found it.
    fn has_begun_creation(&self) -> bool {
        self.stage().is_some() || self.creator.is_some()
    }

    /// Returns whether the object may have been complete at some time, and so may have data.
    fn was_complete(&self) -> bool {
        self.stage() == Some(ObjectStage::Complete) || self.was_returned()
    }

    fn was_returned(&self) -> bool {
        matches!(self.stage(), Some(ObjectStage::Returned { .. }))
    }
}

impl<'a> CreationMachine<'a> {
    /// Creates the state machine for one call, and returns it with the first action.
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

    /// Returns the action that looks for the object: `Find` for a remembered ID, and otherwise
    /// `Search`.
    ///
    /// A remembered ID comes first, because the search may use a stale list.
    fn lookup_action(&self) -> CreationAction {
        match self.record.id() {
            Some(id) => CreationAction::Find(id),
            None => CreationAction::Search,
        }
    }

    /// Returns the next action after the driver has searched for the ID of the name.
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

    /// Returns the next action after a lookup has found no object with this ID.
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

    /// Returns the next action after neither the remembered ID nor the search for the name has led
    /// to an object.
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

    /// Updates the record after a lookup has found the object, and returns the next action.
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

    /// Returns the next action for an object that exists, and that the call no longer waits for.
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

    /// Returns the next action for an object in a failed state. The object is deleted only if it
    /// cannot have data.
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

    /// Returns the action that ends the call after a search or lookup has failed.
    ///
    /// Most errors become transient. A final error would tell Kubernetes that no object exists,
    /// which the service does not know.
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

    /// Records that the driver is about to create the object, and returns the `Create` action.
    fn on_prepared(&mut self) -> CreationAction {
        self.is_token_in_use = self.record.has_begun_creation();
        if self.record.id().is_none() || self.record.creator.is_none() {
            self.record.creator = Some(self.context.request);
        }
        CreationAction::Create { spent_tokens: self.record.spent_tokens }
    }

    /// Starts the cleanup after the driver's creating method has returned a final error.
    fn on_final_create_error(&mut self, error: Status) -> CreationAction {
        // Some backends repeat a refusal for the same idempotency token.
        let spends_token = match error.code() {
            Code::AlreadyExists => true,
            Code::Unauthenticated => false,
            _ => is_refusal(&error) && !self.is_token_in_use,
        };
        self.start_cleanup(error, spends_token)
    }

    /// Updates the record after the driver's creating method has returned an object, and returns
    /// the next action.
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

    /// Chooses which of two objects for the same name to keep, and returns the action that looks up
    /// the other object for deletion.
    ///
    /// The service keeps the object that may have data, or else the object that will be ready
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

    /// Returns the next action after the `Finish` step has returned a final error. The object is
    /// deleted only if it cannot have data.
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

    /// Returns the next action for a complete object that does not fit the request. The object is
    /// deleted only if it was created for this same request and cannot have data.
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

    /// Holds back a final error, and returns the action that looks for an object that the failed
    /// creation has left.
    fn start_cleanup(&mut self, error: Status, spends_token: bool) -> CreationAction {
        self.defer_error(error, spends_token);
        self.phase = CallPhase::AfterError;
        self.has_searched = false;
        self.searched_id = None;
        self.lookup_action()
    }

    /// Stores a final error in the record, so that it can be returned after the cleanup.
    fn defer_error(&mut self, error: Status, spends_token: bool) {
        self.record.deferred_error =
            Some(DeferredError { request: self.context.request, error, spends_token });
    }

    /// Removes the deferred error from the record, and returns the error if this call has to report
    /// it.
    ///
    /// A later call reports the error only for remote storage, and only for the same request. On
    /// other storage, a later call tries the creation again instead.
    fn take_deferred_error(&mut self) -> Option<Status> {
        let DeferredError { request, error, .. } = self.record.deferred_error.take()?;
        let is_remote_retry = self.is_remote() && request == self.context.request;
        if self.phase == CallPhase::AfterError || is_remote_retry { Some(error) } else { None }
    }

    /// Records and returns the stage of an object that the driver has just reported. A complete
    /// object never becomes incomplete again.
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

    /// Returns whether the driver's report means that the object has never been complete. A failed
    /// snapshot does not count, because a snapshot can fail later.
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

    /// Returns the `Finish` action for a complete object, with the known history of that object.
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
