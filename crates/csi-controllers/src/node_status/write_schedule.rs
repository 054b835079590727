//! Decides when the driver's *identity* (its version, capabilities and health) is written to the
//! annotation on the CSINode. This is a state machine without I/O.
//!
//! The schedule tracks what the CSINode currently contains, as a [`StoredAnnotation`], and limits
//! the writes with a token bucket. A driver whose readiness flaps gets ten writes, and then one
//! write in 30 s on average. A change from ready to not ready is never delayed, because all other
//! writes leave one token in the bucket.

use std::time::Duration;

use csi_identity::RegistrationState;
use tokio::time::Instant;

use super::annotation::Identity;

/// The size of the token bucket that limits the writes of the driver's CSINode annotation. Each
/// write takes one token.
const BUCKET_SIZE: u32 = 10;
/// The time in which the token bucket for writes of the driver's CSINode annotation gains one
/// token.
const TOKEN_INTERVAL: Duration = Duration::from_secs(30);
/// How long this process waits before it restores the driver's CSINode annotation after another
/// process has overwritten it. Without the delay, two processes with the same driver would
/// overwrite each other as fast as they can.
const OVERWRITE_DELAY: Duration = Duration::from_secs(60);

/// Decides whether and when the annotation with the driver's state on the CSINode has to be
/// written.
pub(super) struct WriteSchedule {
    stored: StoredAnnotation,
    /// The driver state that this process has last written to the CSINode successfully.
    last_written: Option<Identity>,
    /// The time at which the token bucket that limits writes to the CSINode will be full again, if
    /// no further write takes a token.
    full_at: Instant,
}

/// Whether the CSINode currently has the driver's annotation, and which process wrote the value.
#[derive(Clone, Copy)]
enum StoredAnnotation {
    /// The CSINode does not exist, or has not been read yet.
    NoObject,
    /// The CSINode has no annotation for this driver.
    NoAnnotation,
    /// The driver's annotation on the CSINode has the value that this process last wrote.
    FromThisProcess,
    /// The driver's annotation on the CSINode has had a value from another process since this time.
    FromOtherProcess { since: Instant },
}

impl WriteSchedule {
    pub(super) fn new(now: Instant) -> Self {
        Self { stored: StoredAnnotation::NoObject, last_written: None, full_at: now }
    }

    /// Records that the CSINode does not exist.
    pub(super) fn on_missing_object(&mut self) {
        self.stored = StoredAnnotation::NoObject;
    }

    /// Records the current value of the driver's annotation on the CSINode, as a watch has reported
    /// it. `annotation` is `None` if the CSINode has no annotation for the driver.
    pub(super) fn on_object(&mut self, annotation: Option<&str>, now: Instant) {
        self.stored = match (annotation, self.stored) {
            (None, _) => StoredAnnotation::NoAnnotation,
            (Some(text), _) if self.has_written(text) => StoredAnnotation::FromThisProcess,
            (_, from_other_process @ StoredAnnotation::FromOtherProcess { .. }) => {
                from_other_process
            }
            _ => StoredAnnotation::FromOtherProcess { since: now },
        };
    }

    /// Records a successful write of the driver's CSINode annotation, and counts the write for the
    /// rate limit.
    pub(super) fn on_written(&mut self, identity: Identity, now: Instant) {
        self.stored = StoredAnnotation::FromThisProcess;
        self.last_written = Some(identity);
        self.full_at = self.full_at.max(now) + TOKEN_INTERVAL;
    }

    /// Whether `text` is the value that this process last wrote to the driver's CSINode annotation.
    pub(super) fn has_written(&self, text: &str) -> bool {
        self.last_written.as_ref().is_some_and(|identity| identity.to_string() == text)
    }

    /// Returns how long to wait before writing the driver state `wanted` to the CSINode annotation,
    /// or `None` if nothing has to be written.
    pub(super) fn delay(&self, wanted: &Identity, now: Instant) -> Option<Duration> {
        let time_until_tokens = |tokens: u32| {
            let until_full = self.full_at.saturating_duration_since(now);
            until_full.saturating_sub(TOKEN_INTERVAL * (BUCKET_SIZE - tokens))
        };
        match (self.stored, &self.last_written) {
            (StoredAnnotation::NoObject, _) => None,
            // Only the process that owns the registration socket publishes the state of the node.
            (StoredAnnotation::FromOtherProcess { .. }, _)
                if wanted.has_registration_state(RegistrationState::Blocked) =>
            {
                None
            }
            (StoredAnnotation::FromOtherProcess { since }, Some(old)) if old == wanted => Some(
                (since + OVERWRITE_DELAY).saturating_duration_since(now).max(time_until_tokens(2)),
            ),
            (StoredAnnotation::FromThisProcess, Some(old)) if old == wanted => None,
            // The last token is reserved for this change, so that a flapping driver stays at "not
            // ready" when the bucket is empty.
            (StoredAnnotation::FromThisProcess, Some(old))
                if old.is_ready() && !wanted.is_ready() =>
            {
                Some(time_until_tokens(1))
            }
            // If only a reason has changed, the write leaves half of the tokens. Otherwise a reason
            // that contains a time or a counter would delay the change to "ready".
            (StoredAnnotation::FromThisProcess, Some(old))
                if old.clone().without_reasons() == wanted.clone().without_reasons() =>
            {
                Some(time_until_tokens(BUCKET_SIZE / 2))
            }
            _ => Some(time_until_tokens(2)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NO_DELAY: Option<Duration> = Some(Duration::ZERO);

    /// Builds a published driver state with the given readiness, such as `ready`, by parsing the
    /// text of a CSINode annotation. `suffix` is appended to that text.
    fn identity(state: &str, suffix: &str) -> Identity {
        format!("version: 1\nreadiness: {state} since 2026-01-02T03:04:05Z{suffix}")
            .parse()
            .unwrap()
    }

    /// Simulates one hour, and returns how many times the CSINode annotation is written. `wanted`
    /// returns the driver's state for each second, and `check` runs after each second.
    fn count_writes_in_one_hour(
        wanted: impl Fn(u64) -> Identity,
        check: impl Fn(&WriteSchedule, u64, Instant),
    ) -> u32 {
        let start = Instant::now();
        let mut writes = 0;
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
    fn the_csinode_annotation_is_written_only_once_while_the_drivers_state_does_not_change() {
        assert_eq!(count_writes_in_one_hour(|_| identity("ready", ""), |_, _, _| {}), 1);
    }

    #[test]
    fn if_a_drivers_readiness_flaps_its_csinode_annotation_is_rate_limited_but_never_wrongly_says_ready()
     {
        let wanted = |second| identity(if second % 2 == 0 { "ready" } else { "broken" }, "");
        let writes = count_writes_in_one_hour(wanted, |schedule, second, _| {
            assert!(
                wanted(second).is_ready() || !schedule.last_written.as_ref().unwrap().is_ready()
            );
        });
        assert!((120..=130).contains(&writes), "{writes}");
    }

    #[test]
    fn writing_many_error_messages_to_the_csinode_annotation_does_not_delay_the_write_of_a_ready_state()
     {
        let wanted = |second| identity("broken", &format!(": attempt {second}"));
        let writes = count_writes_in_one_hour(wanted, |schedule, _, now| {
            assert_eq!(schedule.delay(&identity("ready", ""), now), NO_DELAY);
        });
        assert!((120..=130).contains(&writes), "{writes}");
    }

    #[test]
    fn a_new_driver_process_takes_over_the_csinode_annotation_at_once_but_waits_60s_if_it_is_overwritten()
     {
        let now = Instant::now();
        let ready = identity("ready", "");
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
