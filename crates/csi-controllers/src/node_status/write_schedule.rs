//! Decides when the annotation is written, as a state machine without I/O.
//!
//! A driver that flaps gets ten writes, and then one write in 30 s on average. A change from ready to not
//! ready is never delayed.

use std::time::Duration;

use csi_identity::State;
use tokio::time::Instant;

use super::annotation::Identity;

/// A token bucket: this many writes at once, and then one in each interval.
const BUCKET_SIZE: u32 = 10;
const TOKEN_INTERVAL: Duration = Duration::from_secs(30);
/// Two processes with the same driver must not overwrite each other as fast as they can.
const OVERWRITE_DELAY: Duration = Duration::from_secs(60);

pub(super) struct WriteSchedule {
    stored: StoredAnnotation,
    last_written: Option<Identity>,
    /// When the bucket is full again.
    full_at: Instant,
}

/// What the API server has.
#[derive(Clone, Copy)]
enum StoredAnnotation {
    NoObject,
    NoAnnotation,
    FromThisProcess,
    FromOtherProcess { since: Instant },
}

impl WriteSchedule {
    pub(super) fn new(now: Instant) -> Self {
        Self { stored: StoredAnnotation::NoObject, last_written: None, full_at: now }
    }

    pub(super) fn on_missing_object(&mut self) {
        self.stored = StoredAnnotation::NoObject;
    }

    pub(super) fn on_object(&mut self, annotation: Option<&str>, now: Instant) {
        self.stored = match (annotation, self.stored) {
            (None, _) => StoredAnnotation::NoAnnotation,
            (Some(text), _) if self.has_written(text) => StoredAnnotation::FromThisProcess,
            (_, foreign @ StoredAnnotation::FromOtherProcess { .. }) => foreign,
            _ => StoredAnnotation::FromOtherProcess { since: now },
        };
    }

    pub(super) fn on_written(&mut self, identity: Identity, now: Instant) {
        self.stored = StoredAnnotation::FromThisProcess;
        self.last_written = Some(identity);
        self.full_at = self.full_at.max(now) + TOKEN_INTERVAL;
    }

    pub(super) fn has_written(&self, text: &str) -> bool {
        self.last_written.as_ref().is_some_and(|it| it.to_string() == text)
    }

    /// How long to wait before `wanted` is written. None if there is nothing to write.
    pub(super) fn delay(&self, wanted: &Identity, now: Instant) -> Option<Duration> {
        let until_tokens = |tokens: u32| {
            let until_full = self.full_at.saturating_duration_since(now);
            until_full.saturating_sub(TOKEN_INTERVAL * (BUCKET_SIZE - tokens))
        };
        match (self.stored, &self.last_written) {
            (StoredAnnotation::NoObject, _) => None,
            // The process that has the registration socket speaks for the node.
            (StoredAnnotation::FromOtherProcess { .. }, _)
                if wanted.has_registration_state(State::Blocked) =>
            {
                None
            }
            (StoredAnnotation::FromOtherProcess { since }, Some(old)) if old == wanted => {
                Some((since + OVERWRITE_DELAY).saturating_duration_since(now).max(until_tokens(2)))
            }
            (StoredAnnotation::FromThisProcess, Some(old)) if old == wanted => None,
            // The last token is kept for this, so a driver that flaps rests at "not ready".
            (StoredAnnotation::FromThisProcess, Some(old))
                if old.is_ready() && !wanted.is_ready() =>
            {
                Some(until_tokens(1))
            }
            // A reason with a time or a counter in it must not delay the recovery.
            (StoredAnnotation::FromThisProcess, Some(old))
                if old.clone().without_reasons() == wanted.clone().without_reasons() =>
            {
                Some(until_tokens(BUCKET_SIZE / 2))
            }
            _ => Some(until_tokens(2)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NO_DELAY: Option<Duration> = Some(Duration::ZERO);

    fn identity(state: &str, rest: &str) -> Identity {
        format!("version: 1\nreadiness: {state} since 2026-01-02T03:04:05Z{rest}").parse().unwrap()
    }

    /// Offers an identity in each second of an hour. Returns the number of writes.
    fn count_writes_in_one_hour(
        wanted: impl Fn(u64) -> Identity,
        check: impl Fn(&WriteSchedule, u64, Instant),
    ) -> u32 {
        let (start, mut writes) = (Instant::now(), 0);
        let mut schedule = WriteSchedule::new(start);
        schedule.on_object(None, start);
        for second in 0..3600 {
            let now = start + Duration::from_secs(second);
            if schedule.delay(&wanted(second), now) == NO_DELAY {
                schedule.on_written(wanted(second), now);
                schedule.on_object(Some(&wanted(second).to_string()), now);
                writes += 1;
            }
            check(&schedule, second, now);
        }
        writes
    }

    #[test]
    fn an_unchanged_identity_is_written_only_once() {
        assert_eq!(count_writes_in_one_hour(|_| identity("ready", ""), |_, _, _| {}), 1);
    }

    #[test]
    fn a_flapping_driver_gets_limited_writes_and_is_never_wrongly_shown_as_ready() {
        let wanted = |second| identity(if second % 2 == 0 { "ready" } else { "broken" }, "");
        let writes = count_writes_in_one_hour(wanted, |schedule, second, _| {
            assert!(
                wanted(second).is_ready() || !schedule.last_written.as_ref().unwrap().is_ready()
            );
        });
        assert!((120..=130).contains(&writes), "{writes}");
    }

    #[test]
    fn frequent_changes_of_the_reason_do_not_delay_the_change_to_ready() {
        let wanted = |second| identity("broken", &format!(": attempt {second}"));
        let writes = count_writes_in_one_hour(wanted, |schedule, _, now| {
            assert_eq!(schedule.delay(&identity("ready", ""), now), NO_DELAY);
        });
        assert!((120..=130).contains(&writes), "{writes}");
    }

    #[test]
    fn an_old_annotation_is_overwritten_immediately_but_a_competing_writer_only_after_a_delay() {
        let (now, ready) = (Instant::now(), identity("ready", ""));
        let blocked = identity("ready", "\nregistration: blocked since 2026-01-02T03:04:05Z");
        let mut schedule = WriteSchedule::new(now);
        assert_eq!(schedule.delay(&ready, now), None);
        schedule.on_object(Some("predecessor"), now);
        assert_eq!(schedule.delay(&blocked, now), None);
        assert_eq!(schedule.delay(&ready, now), NO_DELAY);
        schedule.on_written(ready.clone(), now);
        schedule.on_object(Some("rival"), now);
        assert_eq!(schedule.delay(&ready, now), Some(OVERWRITE_DELAY));
    }
}
