//! Decides which queued object is reconciled next. This is a state machine without I/O.
//!
//! A queued object is either `Waiting` for its due time, or `Running` in a worker. When an attempt
//! ends, the object leaves the queue, or waits again if it has failed or changed in the meantime.
//!
//! Each waiting object is in exactly one of two sets: `fresh` for objects that have not failed, and
//! `retries` for objects that have. If both sets have a due object, the sets alternate, so that
//! neither set can block the other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::attempts::RetryState;
use crate::api::object_id::ObjectId;

/// The minimum time between two edits of an object's labels or annotations for the second edit to
/// cause an immediate retry. Without this limit, a webhook that changes the labels at each of our
/// writes would cause retries without any delay.
const MIN_EDIT_INTERVAL: Duration = Duration::from_secs(5);

/// The objects in one work queue, and the order in which they are reconciled.
pub(super) struct QueueSchedule {
    /// Whether objects with the same name but different UIDs have separate entries.
    is_keyed_by_uid: bool,
    /// All queued objects, whether they wait or are being reconciled, by the ID with which each
    /// object was first added.
    entries: BTreeMap<Arc<ObjectId>, QueueEntry>,
    /// The queued objects that wait for a worker and have not failed before.
    fresh: DueTimes,
    /// The queued objects that have failed and wait for a retry.
    retries: DueTimes,
    /// Whether a retry starts next if both a retry and an object without failures are due. The two
    /// kinds take turns.
    retries_go_next: bool,
}

/// The IDs of queued objects, ordered by the time at which each object should be reconciled.
type DueTimes = BTreeSet<(Instant, Arc<ObjectId>)>;

/// An object that the work queue has selected to be reconciled now, with its retry state.
pub(super) struct StartedAttempt {
    pub(super) id: Arc<ObjectId>,
    pub(super) retry_state: RetryState,
    /// Whether the object has failed before.
    pub(super) is_retry: bool,
}

struct QueueEntry {
    /// The ID of the object to reconcile. If the object was recreated with the same name while it
    /// was queued, this ID has the new UID, while the key of the queue entry keeps the old UID.
    id: Arc<ObjectId>,
    state: QueueEntryState,
    /// A hash of the object's labels and annotations, or `None` if no watch has reported them.
    fingerprint: Option<u64>,
    /// The time when the object's labels or annotations last changed, or `None` if they have not
    /// changed since the object was queued.
    last_edit: Option<Instant>,
}

enum QueueEntryState {
    /// The object waits until the time `due` to be reconciled. `retry_state` is set if an earlier
    /// attempt has failed or was postponed.
    Waiting { due: Instant, retry_state: Option<Box<RetryState>> },
    /// A worker is reconciling the object. Both fields take effect when that attempt ends:
    ///
    /// - `has_changed`: the object has changed during the attempt, so it is reconciled again.
    /// - `deferred_shortening`: a function that shortens the object's backoff. It is set if an
    ///   early retry was requested during the attempt.
    Running { has_changed: bool, deferred_shortening: Option<fn(&mut RetryState)> },
}

impl QueueEntryState {
    /// Shortens the backoff of a queued object by calling `shorten` on its retry state. If the
    /// object is being reconciled, the call is deferred until that attempt ends.
    fn shorten_backoff(&mut self, shorten: fn(&mut RetryState)) {
        match self {
            Self::Running { deferred_shortening, .. } => *deferred_shortening = Some(shorten),
            Self::Waiting { retry_state: Some(retry_state), .. } => shorten(retry_state),
            Self::Waiting { retry_state: None, .. } => {}
        }
    }
}

impl QueueSchedule {
    /// Creates an empty schedule for a work queue. If `is_keyed_by_uid` is true, objects with the
    /// same name but different UIDs are queued separately.
    pub(super) fn new(is_keyed_by_uid: bool) -> Self {
        Self {
            is_keyed_by_uid,
            entries: BTreeMap::new(),
            fresh: DueTimes::new(),
            retries: DueTimes::new(),
            retries_go_next: false,
        }
    }

    /// Queues an object to be reconciled now. If the object is already queued, makes it due now.
    pub(super) fn add(&mut self, id: ObjectId, now: Instant) {
        let id = Arc::new(id);
        if let Some((_, entry)) = self.find(&id) {
            entry.id = Arc::clone(&id);
            return self.wake(&id, now);
        }
        self.fresh.insert((now, Arc::clone(&id)));
        let state = QueueEntryState::Waiting { due: now, retry_state: None };
        self.entries
            .insert(Arc::clone(&id), QueueEntry { id, state, fingerprint: None, last_edit: None });
    }

    /// Queues an object that a watch has reported. `fingerprint` is a hash of the object's labels
    /// and annotations. If that hash has changed, the object skips its current backoff.
    pub(super) fn add_from_watch(&mut self, id: ObjectId, fingerprint: u64, now: Instant) {
        self.add(id.clone(), now);
        let Some((_, entry)) = self.find(&id) else { return };
        let previous_fingerprint = entry.fingerprint.replace(fingerprint);
        if previous_fingerprint.is_none_or(|previous| previous == fingerprint) {
            return;
        }
        let previous_edit = entry.last_edit.replace(now);
        if previous_edit.is_none_or(|previous| now - previous >= MIN_EDIT_INTERVAL) {
            entry.state.shorten_backoff(RetryState::skip_current_delay);
        }
    }

    /// Makes a queued object due now. If a worker is reconciling the object, the object is
    /// reconciled once more afterwards.
    pub(super) fn wake(&mut self, id: &ObjectId, now: Instant) {
        let Some((key, entry)) = self.find(id) else { return };
        match &mut entry.state {
            QueueEntryState::Running { has_changed, .. } => *has_changed = true,
            QueueEntryState::Waiting { due, .. } if *due > now => {
                let old_due_entry = (std::mem::replace(due, now), Arc::clone(&key));
                for due_times in [&mut self.fresh, &mut self.retries] {
                    if due_times.remove(&old_due_entry) {
                        due_times.insert((now, Arc::clone(&key)));
                    }
                }
            }
            QueueEntryState::Waiting { .. } => {}
        }
    }

    pub(super) fn wake_all(&mut self, now: Instant) {
        self.ids().iter().for_each(|id| self.wake(id, now));
    }

    /// Makes each waiting object due now for whose retry state `should_wake` returns true.
    pub(super) fn wake_if(&mut self, should_wake: impl Fn(&mut RetryState) -> bool, now: Instant) {
        let mut woken = Vec::new();
        for (id, entry) in &mut self.entries {
            if let QueueEntryState::Waiting { retry_state: Some(retry_state), .. } =
                &mut entry.state
                && should_wake(retry_state)
            {
                woken.push(Arc::clone(id));
            }
        }
        woken.iter().for_each(|id| self.wake(id, now));
    }

    /// Queues an object to be reconciled now, and resets its backoff.
    pub(super) fn end_backoff(&mut self, id: ObjectId, now: Instant) {
        self.add(id.clone(), now);
        if let Some((_, entry)) = self.find(&id) {
            entry.state.shorten_backoff(RetryState::end_backoff);
        }
    }

    /// Resets the backoff of all objects and makes them due now, because the cause of their
    /// failures is gone.
    pub(super) fn end_all_backoffs(&mut self, now: Instant) {
        for entry in self.entries.values_mut() {
            entry.state.shorten_backoff(RetryState::end_backoff);
        }
        self.wake_all(now);
    }

    /// Removes an object from the queue, unless a worker is reconciling it. Returns whether the
    /// object was removed.
    pub(super) fn cancel(&mut self, id: &ObjectId) -> bool {
        let Some((key, entry)) = self.find(id) else { return false };
        let QueueEntryState::Waiting { due, .. } = entry.state else { return false };
        self.entries.remove(&key);
        let due_entry = (due, key);
        self.fresh.remove(&due_entry) || self.retries.remove(&due_entry)
    }

    /// Returns the earliest time at which a queued object should be reconciled, or `None` if no
    /// object waits. Objects that have failed before count only if `may_retry` is true.
    pub(super) fn next_due(&self, may_retry: bool) -> Option<Instant> {
        let retry = if may_retry { self.retries.first() } else { None };
        self.fresh.first().into_iter().chain(retry).map(|(due, _)| *due).min()
    }

    /// Selects the next queued object that is due, marks it as being reconciled, and returns it.
    /// Objects that have failed before are selected only if `may_retry` is true. The object is not
    /// returned again before [`Self::finish_attempt`].
    pub(super) fn start_next_attempt(
        &mut self,
        now: Instant,
        may_retry: bool,
    ) -> Option<StartedAttempt> {
        let is_due = |due_times: &DueTimes| due_times.first().is_some_and(|(due, _)| *due <= now);
        let is_retry = match (is_due(&self.fresh), may_retry && is_due(&self.retries)) {
            (false, false) => return None,
            (true, true) => self.retries_go_next,
            (_, is_retry_due) => is_retry_due,
        };
        self.retries_go_next = !is_retry;
        let due_times = if is_retry { &mut self.retries } else { &mut self.fresh };
        let (_, key) = due_times.pop_first()?;
        let entry = self.entries.get_mut(&key)?;
        let running = QueueEntryState::Running { has_changed: false, deferred_shortening: None };
        let QueueEntryState::Waiting { retry_state, .. } =
            std::mem::replace(&mut entry.state, running)
        else {
            unreachable!("only entries that wait have a turn");
        };
        Some(StartedAttempt {
            id: Arc::clone(&entry.id),
            retry_state: *retry_state.unwrap_or_default(),
            is_retry,
        })
    }

    /// Records that a worker has finished an attempt to reconcile an object. `retry_state` is
    /// `Some` if the object needs another attempt. The object also stays queued if it has changed
    /// during the attempt.
    pub(super) fn finish_attempt(
        &mut self,
        id: &ObjectId,
        mut retry_state: Option<RetryState>,
        now: Instant,
    ) {
        let Some((key, entry)) = self.find(id) else { return };
        let QueueEntryState::Running { has_changed, deferred_shortening } = entry.state else {
            return;
        };
        if let Some(shorten) = deferred_shortening
            && let Some(retry_state) = &mut retry_state
        {
            shorten(retry_state);
        }
        let due = if has_changed {
            now
        } else if let Some(retry_state) = &retry_state {
            retry_state.next_attempt_at()
        } else {
            self.entries.remove(&key);
            return;
        };
        let has_failed = retry_state.as_ref().is_some_and(RetryState::has_failed);
        entry.state = QueueEntryState::Waiting { due, retry_state: retry_state.map(Box::new) };
        let due_times = if has_failed { &mut self.retries } else { &mut self.fresh };
        due_times.insert((due, key));
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn ids(&self) -> Vec<Arc<ObjectId>> {
        self.entries.keys().cloned().collect()
    }

    /// Finds a queued object by its namespace and name, and returns its map key and its queue
    /// entry. If `is_keyed_by_uid` is true, the UID has to match too.
    fn find(&mut self, id: &ObjectId) -> Option<(Arc<ObjectId>, &mut QueueEntry)> {
        let lowest_id = ObjectId { key: id.key.clone(), uid: None };
        let mut same_name =
            self.entries.range_mut(lowest_id..).take_while(|(queued, _)| queued.key == id.key);
        let (key, entry) =
            same_name.find(|(queued, _)| !self.is_keyed_by_uid || queued.uid == id.uid)?;
        Some((Arc::clone(key), entry))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::queue::attempts::BackoffRange;

    fn id(name: &str, uid: &str) -> ObjectId {
        ObjectId { uid: Some(uid.to_owned()), ..ObjectId::from_name(name) }
    }

    /// Marks all queued objects that are due as being reconciled, and returns their IDs in the
    /// order in which the schedule has selected them.
    fn start_all_due_attempts(schedule: &mut QueueSchedule, now: Instant) -> Vec<ObjectId> {
        std::iter::from_fn(|| Some(ObjectId::clone(&schedule.start_next_attempt(now, true)?.id)))
            .collect()
    }

    #[test]
    fn an_object_that_changes_while_it_is_reconciled_is_reconciled_again_afterwards_and_not_in_parallel()
     {
        let old = id("data", "1");
        let new = id("data", "2");
        let now = Instant::now();
        for (is_keyed_by_uid, started_meanwhile, next_id) in [(false, 0, &new), (true, 1, &old)] {
            let mut schedule = QueueSchedule::new(is_keyed_by_uid);
            schedule.add(old.clone(), now);
            assert_eq!(start_all_due_attempts(&mut schedule, now).len(), 1);
            schedule.add(old.clone(), now);
            schedule.add(new.clone(), now);
            assert_eq!(start_all_due_attempts(&mut schedule, now).len(), started_meanwhile);
            schedule.finish_attempt(&old, None, now);
            assert_eq!(start_all_due_attempts(&mut schedule, now).first(), Some(next_id));
            schedule.finish_attempt(next_id, None, now);
            assert_eq!(schedule.ids().len(), started_meanwhile);
        }
    }

    #[test]
    fn the_work_queue_alternates_between_new_objects_and_retries_of_failed_objects() {
        let now = Instant::now();
        let later = now + Duration::from_secs(60);
        let mut schedule = QueueSchedule::new(false);
        for name in ["failed-1", "failed-2", "failed-3"] {
            schedule.add(id(name, ""), now);
            let StartedAttempt { id, mut retry_state, .. } =
                schedule.start_next_attempt(now, true).unwrap();
            let delay = Duration::from_secs(30);
            retry_state.record_failure(
                &"offline".into(),
                now,
                BackoffRange { first: delay, longest: delay },
            );
            schedule.finish_attempt(&id, Some(retry_state), now);
        }
        assert!(
            schedule.start_next_attempt(later, false).is_none()
                && schedule.next_due(false).is_none()
        );
        schedule.add(id("new-1", ""), later);
        schedule.add(id("new-2", ""), later);
        let names = ["failed-1", "new-1", "failed-2", "new-2", "failed-3"];
        assert_eq!(start_all_due_attempts(&mut schedule, later), names.map(|name| id(name, "")));
    }

    #[test]
    fn the_work_queue_hands_out_objects_in_the_order_of_their_scheduled_times() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let mut schedule = QueueSchedule::new(false);
        for (name, second) in [("c", 0), ("b", 1), ("a", 2), ("c", 3), ("d", 3)] {
            schedule.add(id(name, ""), at(second));
        }
        assert!(schedule.cancel(&id("d", "")));
        assert_eq!(
            start_all_due_attempts(&mut schedule, at(3)),
            ["c", "b", "a"].map(|name| id(name, ""))
        );
        for name in ["a", "b"] {
            let mut retry_state = RetryState::default();
            retry_state.delay_next_attempt(Duration::from_secs(60));
            schedule.finish_attempt(&id(name, ""), Some(retry_state), at(3));
        }
        schedule.wake(&ObjectId::from_name("b"), at(4));
        assert_eq!(start_all_due_attempts(&mut schedule, at(59)), [id("b", "")]);
        assert_eq!(start_all_due_attempts(&mut schedule, at(120)), [id("a", "")]);
    }
}
