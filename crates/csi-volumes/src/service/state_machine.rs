//! The creation of a volume or snapshot, as a state machine without I/O.
//!
//! A [`Record`] lasts from call to call. A [`Machine`] runs one call: it returns an [`Action`], and
//! gets the result as an [`Event`].
//!
//! **The record alone never permits a deletion.** Between two calls, an operator or another replica may
//! start to use a volume. The driver's response permits none either, because an idempotency token
//! can return an old volume. The only evidence is [`Machine::unused`].

use std::time::Duration;

use tokio::time::Instant;
use tonic::{Code, Status};

use super::error_codes::{is_final, is_refusal, to_transient};
use super::objects::{ObjectState, failed_object_error};

/// How long we trust that a remembered ID belongs to its name. Some backends reuse IDs.
pub(super) const ID_LIFETIME: Duration = Duration::from_secs(600);
/// How long a new object may be missing in lookups, even if the driver declares less lag.
const MIN_VISIBILITY_DELAY: Duration = Duration::from_secs(30);
/// How long we wait for a stalled object. Each replacement gets twice as long.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);

/// What this process knows about one name.
#[derive(Debug, Default)]
pub(super) struct NameRecord {
    progress: KnownObject,
    /// The last request that the driver got for a new object. None if it has left nothing.
    creator: Option<RequestFingerprint>,
    /// A final error, which its request gets as soon as nothing is left.
    deferred_error: Option<DeferredError>,
    /// The number of objects that had this name and no longer exist.
    predecessors: u32,
    spent_tokens: u32,
}

#[derive(Debug, Default)]
enum KnownObject {
    /// We know of no object.
    #[default]
    Absent,
    Exists {
        id: String,
        stage: ObjectStage,
        last_seen: Instant,
    },
    /// A snapshot disappeared while a caller waited for it. Another snapshot would have other data.
    Lost {
        id: String,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ObjectStage {
    /// The driver has returned the ID, but no lookup has shown the object.
    Invisible,
    Incomplete,
    /// The driver creates a duplicate instead of continuing, so we only wait.
    Stalled {
        until: Instant,
    },
    /// The object may have been complete, and so may have data.
    Complete,
    /// A caller has the ID.
    Returned {
        is_ready: bool,
    },
}

#[derive(Debug)]
struct DeferredError {
    request: RequestFingerprint,
    error: Status,
    spends_token: bool,
}

/// Hashes that tell a retry from another request for the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RequestFingerprint {
    pub(super) requisite_topology: u64,
    pub(super) other_fields: u64,
}

/// What does not change during a call.
pub(super) struct CallContext {
    pub(super) kind: &'static str,
    /// A failed volume was never usable. A snapshot can fail after a caller has got its ID.
    pub(super) is_snapshot: bool,
    /// The lag of remote storage. None for other storage.
    pub(super) lag: Option<Duration>,
    pub(super) request: RequestFingerprint,
}

#[derive(Clone, Debug)]
pub(super) enum CreationAction {
    /// Ask the driver for the ID of the name.
    Search,
    /// Lock the ID until the call ends, and look it up.
    Find(String),
    /// Look the ID up again after a pause.
    Poll(String),
    /// Check that the request is possible, and look up its source.
    Prepare,
    /// Call the driver, with the unfinished object if the last lookup has shown one.
    Create {
        spent_tokens: u32,
    },
    /// Compare the object with the request, and set its size and attributes.
    Finish(String, Provenance),
    /// Delete the object, so that the call can return the error.
    Delete(String, Status),
    FindDuplicate(String),
    DeleteDuplicate(String),
    /// Return the object. This action and the next three actions end the call.
    Return,
    /// Return a failed snapshot as not ready, so that Kubernetes gets its ID and can delete it.
    ReturnNotReady,
    Fail(Status),
    /// Return the error, and warn that the object may leak.
    ReportLeak(String, Status),
}

#[derive(Debug)]
pub(super) enum CreationEvent<'a> {
    Searched(Option<String>),
    Found(Option<Observation<'a>>),
    Created(String, Observation<'a>),
    Done,
    Error(Status),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Observation<'a> {
    pub(super) state: ObjectState<'a>,
    pub(super) is_busy: bool,
}

/// Where a complete object comes from.
#[derive(Clone, Copy, Debug)]
pub(super) struct Provenance {
    /// Whether the driver's creating method has returned the object in this call.
    pub(super) is_new: bool,
    /// Whether this call has proof that the object has no data.
    pub(super) is_unused: bool,
    /// Whether an earlier call has returned the object.
    pub(super) was_returned: bool,
    /// The request for which this process has created the object.
    pub(super) creator: Option<RequestFingerprint>,
}

pub(super) struct CreationMachine<'a> {
    record: &'a mut NameRecord,
    context: CallContext,
    phase: CallPhase,
    /// The result of the search in this phase, after it has run.
    search: Option<Option<String>>,
    /// The IDs that cannot have data: a lookup in this call has shown them as missing or incomplete,
    /// and the call has held their locks since.
    unused_ids: Vec<String>,
    /// Whether an earlier request with the current token may have succeeded.
    is_token_in_use: bool,
}

/// Why the call looks the object up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CallPhase {
    BeforeCreation,
    AfterCreation,
    AfterError,
}

impl NameRecord {
    /// Whether a caller has the complete object, so that no retry is expected.
    pub(super) fn is_done(&self) -> bool {
        self.stage() == Some(ObjectStage::Returned { is_ready: true })
    }

    /// A response with the ID is on its way to a caller who is still waiting.
    pub(super) fn mark_returned(&mut self, is_ready: bool) {
        if let KnownObject::Exists { stage, .. } = &mut self.progress {
            *stage = ObjectStage::Returned { is_ready };
        }
    }

    /// The ID of the object, also if it is lost.
    pub(super) fn last_id(&self) -> Option<&str> {
        match &self.progress {
            KnownObject::Exists { id, .. } | KnownObject::Lost { id } => Some(id),
            KnownObject::Absent => None,
        }
    }

    #[cfg(test)]
    pub(super) fn with_id(id: &str) -> Self {
        Self { progress: KnownObject::Lost { id: id.to_owned() }, ..Self::default() }
    }

    /// The object no longer exists, but its token would still return it.
    pub(super) fn forget(&mut self) {
        self.progress = KnownObject::Absent;
        self.creator = None;
        self.predecessors += 1;
        self.spent_tokens += 1;
    }

    fn remember(&mut self, id: &str, stage: ObjectStage, now: Instant) {
        self.progress = KnownObject::Exists { id: id.to_owned(), stage, last_seen: now };
    }

    fn id(&self) -> Option<String> {
        let KnownObject::Exists { id, .. } = &self.progress else { return None };
        Some(id.clone())
    }

    fn stage(&self) -> Option<ObjectStage> {
        let KnownObject::Exists { stage, .. } = self.progress else { return None };
        Some(stage)
    }

    fn is_older_than(&self, age: Duration, now: Instant) -> bool {
        matches!(self.progress, KnownObject::Exists { last_seen, .. } if now - last_seen > age)
    }

    /// Whether this process has requested or seen the object.
    fn has_begun_creation(&self) -> bool {
        self.stage().is_some() || self.creator.is_some()
    }

    fn was_complete(&self) -> bool {
        self.stage() == Some(ObjectStage::Complete) || self.was_returned()
    }

    fn was_returned(&self) -> bool {
        matches!(self.stage(), Some(ObjectStage::Returned { .. }))
    }
}

impl<'a> CreationMachine<'a> {
    /// Also returns the first action.
    pub(super) fn start(
        record: &'a mut NameRecord,
        context: CallContext,
    ) -> (Self, CreationAction) {
        let machine = Self {
            record,
            context,
            phase: CallPhase::BeforeCreation,
            search: None,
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

            (Prepare, Done) => {
                self.is_token_in_use = self.record.has_begun_creation();
                if self.record.id().is_none() || self.record.creator.is_none() {
                    self.record.creator = Some(self.context.request);
                }
                Create { spent_tokens: self.record.spent_tokens }
            }
            (Create { .. }, Created(id, object)) => self.on_created(id, object, now),
            (Finish(..), Done) => Return,
            (Prepare | Create { .. } | Finish(..), Error(error)) if !is_final(&error) => {
                Fail(error)
            }
            (Prepare, Error(error)) => self.start_cleanup(error, false),
            (Create { .. }, Error(error)) => {
                // Some backends repeat a refusal for the same token.
                let spends_token = match error.code() {
                    Code::AlreadyExists => true,
                    Code::Unauthenticated => false,
                    _ => is_refusal(&error) && !self.is_token_in_use,
                };
                self.start_cleanup(error, spends_token)
            }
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

    /// A remembered ID comes first, because the search may use a stale list.
    fn lookup_action(&self) -> CreationAction {
        self.record.id().map_or(CreationAction::Search, CreationAction::Find)
    }

    fn on_searched(&mut self, id: Option<String>) -> CreationAction {
        if self.record.id().is_some() && self.record.id() != id {
            self.record.progress = KnownObject::Absent;
        }
        self.search = Some(id.clone());
        id.map_or_else(|| self.on_absent(), CreationAction::Find)
    }

    fn on_missing(&mut self, id: String, now: Instant) -> CreationAction {
        let delay = self.context.lag.unwrap_or_default().max(MIN_VISIBILITY_DELAY);
        match self.record.stage() {
            Some(ObjectStage::Invisible) if !self.record.is_older_than(delay, now) => {
                return CreationAction::Poll(id);
            }
            Some(ObjectStage::Returned { is_ready: false }) => {
                self.record.progress = KnownObject::Lost { id: id.clone() }
            }
            Some(_) => self.record.forget(),
            // An API can return a spurious 404, and then the old object for its token.
            None if self.context.lag.is_some() => {}
            None => self.unused_ids.push(id.clone()),
        }
        if self.phase == CallPhase::AfterCreation {
            let reason = format!("{} {id} was deleted during its creation", self.context.kind);
            return CreationAction::Fail(Status::aborted(reason));
        }
        if self.search.is_none() { CreationAction::Search } else { self.on_absent() }
    }

    /// Neither the remembered ID nor the name has an object.
    fn on_absent(&mut self) -> CreationAction {
        if let Some(deferred) = &self.record.deferred_error {
            self.record.spent_tokens += u32::from(deferred.spends_token);
            self.record.creator = None;
        }
        match (self.take_deferred_error(), &self.record.progress) {
            (Some(error), _) => CreationAction::Fail(error),
            (None, KnownObject::Lost { id }) => CreationAction::Fail(failed_object_error(
                self.context.kind,
                id,
                "it disappeared before it was ready",
            )),
            (None, _) => CreationAction::Prepare,
        }
    }

    fn on_found(&mut self, id: String, object: Observation<'_>, now: Instant) -> CreationAction {
        if self.phase == CallPhase::BeforeCreation
            && self.search.is_none()
            && self.record.is_older_than(ID_LIFETIME, now)
        {
            return CreationAction::Search;
        }
        // Many clouds have one error state for failed creations and for damaged volumes.
        let has_failed = matches!(object.state, ObjectState::Failed(_));
        if has_failed && self.context.lag.is_some() && !self.record.has_begun_creation() {
            self.record.remember(&id, ObjectStage::Complete, now);
        }
        if self.is_unusable(object) && !self.record.was_complete() && !self.unused_ids.contains(&id)
        {
            self.unused_ids.push(id.clone());
        }
        let stage = self.update_stage(&id, object, now);
        let is_waiting = matches!(stage, ObjectStage::Stalled { until } if now < until);
        if object.is_busy || is_waiting && object.state == ObjectState::Unfinished {
            return CreationAction::Poll(id);
        }
        let kind = self.context.kind;
        let is_unused = self.unused_ids.contains(&id);
        match (object.state, self.phase, self.take_deferred_error()) {
            (ObjectState::Failed(reason), _, error) => {
                self.on_failed(error.unwrap_or_else(|| failed_object_error(kind, &id, reason)), id)
            }
            (ObjectState::Unfinished, CallPhase::AfterError, Some(error)) if is_unused => {
                CreationAction::Delete(id, error)
            }
            // The object stays for the retry.
            (_, CallPhase::AfterError, Some(error)) => {
                CreationAction::Fail(to_transient(error, None))
            }
            (ObjectState::Created, ..) => self.finish_action(id),
            (ObjectState::Unfinished, ..)
                if is_unused && matches!(stage, ObjectStage::Stalled { .. }) =>
            {
                let error = Status::aborted(format!("{kind} {id} was not finished in time"));
                CreationAction::Delete(id, error)
            }
            (ObjectState::Unfinished, CallPhase::BeforeCreation, _) => CreationAction::Prepare,
            (ObjectState::Unfinished, ..) => self.still_unfinished_action(&id),
        }
    }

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

    /// A final error would tell Kubernetes that no object exists, which we do not know.
    fn on_lookup_error(&self, error: Status) -> CreationAction {
        use Code::*;
        if let (CallPhase::AfterError, Some(deferred)) = (self.phase, &self.record.deferred_error) {
            return CreationAction::Fail(to_transient(deferred.error.clone(), Some(error)));
        }
        let has_begun = self.record.has_begun_creation();
        CreationAction::Fail(match error.code() {
            // Such a request has most likely never worked, and a transient error would block the
            // deletion of its VolumeSnapshot.
            InvalidArgument | FailedPrecondition | Unauthenticated | PermissionDenied
                if !has_begun =>
            {
                error
            }
            _ if is_final(&error) => to_transient(error, None),
            _ => error,
        })
    }

    fn on_created(&mut self, id: String, object: Observation<'_>, now: Instant) -> CreationAction {
        let kind = self.context.kind;
        if id.is_empty() {
            return CreationAction::Fail(Status::internal(format!(
                "the driver has created a {kind} without an ID"
            )));
        }
        self.phase = CallPhase::AfterCreation;
        let is_remote = self.context.lag.is_some();
        match (self.record.id(), self.search.clone().flatten()) {
            (Some(earlier), _) if earlier != id => {
                return self.on_duplicate(earlier, id, object, now);
            }
            (None, _) if is_remote => self.record.remember(&id, ObjectStage::Invisible, now),
            (None, None) if object.state != ObjectState::Created => {
                self.record.remember(&id, ObjectStage::Invisible, now);
            }
            // A stale list may also show a predecessor.
            (None, Some(expected)) if expected != id && self.record.predecessors == 0 => {
                self.update_stage(&id, object, now);
                let reason = format!(
                    "the driver has created {kind} {id}, but would look for it as {expected}; its \
                     method {kind}_id has to return the same ID"
                );
                return CreationAction::ReportLeak(id, Status::internal(reason));
            }
            _ => _ = self.update_stage(&id, object, now),
        }
        match object.state {
            _ if is_remote || object.is_busy => CreationAction::Find(id),
            ObjectState::Created => self.finish_action(id),
            ObjectState::Unfinished => self.still_unfinished_action(&id),
            ObjectState::Failed(reason) => {
                self.start_cleanup(failed_object_error(kind, &id, reason), false)
            }
        }
    }

    /// Keeps the object that may have data, or else the object that will be ready first.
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

    fn on_finish_error(&self, id: String, error: Status) -> CreationAction {
        let is_unused = self.unused_ids.contains(&id);
        match error.code() {
            Code::AlreadyExists if self.record.was_returned() => CreationAction::Fail(error),
            Code::AlreadyExists
                if is_unused && self.record.creator == Some(self.context.request) =>
            {
                let reason = format!(
                    "the new {} does not fit its request: {}",
                    self.context.kind,
                    error.message()
                );
                CreationAction::Delete(id, Status::internal(reason))
            }
            Code::AlreadyExists => CreationAction::ReportLeak(id, error),
            _ if is_unused => CreationAction::Delete(id, error),
            _ if self.record.was_returned() => CreationAction::Fail(to_transient(error, None)),
            // No retry can succeed, and Kubernetes would retry a transient error forever.
            Code::InvalidArgument | Code::OutOfRange => CreationAction::ReportLeak(id, error),
            _ => CreationAction::ReportLeak(id, to_transient(error, None)),
        }
    }

    /// Looks for what a failed creation has left.
    fn start_cleanup(&mut self, error: Status, spends_token: bool) -> CreationAction {
        self.defer_error(error, spends_token);
        self.phase = CallPhase::AfterError;
        self.search = None;
        self.lookup_action()
    }

    fn defer_error(&mut self, error: Status, spends_token: bool) {
        self.record.deferred_error =
            Some(DeferredError { request: self.context.request, error, spends_token });
    }

    /// Only remote storage needs a later call to return an error. Other storage tries again instead.
    fn take_deferred_error(&mut self) -> Option<Status> {
        let DeferredError { request, error, .. } = self.record.deferred_error.take()?;
        let is_remote_retry = self.context.lag.is_some() && request == self.context.request;
        (self.phase == CallPhase::AfterError || is_remote_retry).then_some(error)
    }

    /// Records the stage of the object. A complete object never becomes incomplete again.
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

    /// Whether the driver says that the object has never been complete.
    fn is_unusable(&self, object: Observation<'_>) -> bool {
        match object.state {
            ObjectState::Created => false,
            ObjectState::Unfinished => true,
            ObjectState::Failed(_) => !self.context.is_snapshot,
        }
    }

    fn finish_action(&self, id: String) -> CreationAction {
        let is_new = self.phase == CallPhase::AfterCreation;
        let is_unused = self.unused_ids.contains(&id);
        CreationAction::Finish(
            id,
            Provenance {
                is_new,
                is_unused,
                was_returned: self.record.was_returned(),
                creator: self.record.creator,
            },
        )
    }

    fn still_unfinished_action(&self, id: &str) -> CreationAction {
        CreationAction::Fail(Status::aborted(format!(
            "{} {id} is still being created",
            self.context.kind
        )))
    }
}

#[cfg(test)]
mod tests;
