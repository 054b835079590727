//! Decides whether the driver's answers have settled a doubt about a missing capability.
//!
//! Some drivers omit capabilities while they start, or while their backend is down. An object that
//! misses a capability therefore has a [`Doubt`], until the driver's [`Answers`] give the
//! [`Evidence`] that the object needs. No answer counts while the gate is closed. An attach raises
//! no doubt, because a pod's start must not wait for a question.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

/// How long a ready driver has to lack a capability for [`Evidence::LastingAbsence`].
const LASTING_ABSENCE: Duration = Duration::from_secs(30);
/// How long the evidence can be late before the user is told.
const MAX_SILENT_DELAY: Duration = Duration::from_secs(20);

/// What settles a [`Doubt`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Evidence {
    /// The answer to a question that has begun after the doubt.
    NewAnswer,
    /// An unbroken series of such answers from a ready driver that spans [`LASTING_ABSENCE`].
    LastingAbsence,
    /// Any result of NodeGetCapabilities from the driver's current process.
    NodeAnswer,
}

/// One object's doubt whether the driver really lacks a capability.
#[derive(Debug)]
pub(crate) struct Doubt {
    pub(crate) evidence: Evidence,
    pub(super) raised_at: Instant,
    /// The number of questions that had begun before this doubt.
    pub(super) earlier_questions: u64,
    /// The token that makes the driver's description be queried periodically while this doubt exists.
    pub(super) _token: Option<Arc<()>>,
}

/// The results of the questions to the driver.
#[derive(Debug, Default)]
pub(super) struct Answers {
    /// The number of questions that have begun. They never overlap.
    pub(super) question_count: u64,
    latest: Option<Answer>,
    /// The time since which a ready driver has answered each question.
    ready_since: Option<Instant>,
    /// Whether the driver has NodeExpandVolume, or `None` if this process was not asked yet.
    pub(super) node_expansion: Option<Result<bool, String>>,
}

#[derive(Clone, Copy, Debug)]
struct Answer {
    /// The number of the question, which starts at 1.
    question: u64,
    received_at: Instant,
}

impl Doubt {
    /// Returns the time from which the object's wait for the evidence is reported.
    pub(crate) fn overdue_at(&self) -> Instant {
        match self.evidence {
            Evidence::LastingAbsence => self.raised_at + LASTING_ABSENCE + MAX_SILENT_DELAY,
            Evidence::NewAnswer | Evidence::NodeAnswer => self.raised_at + MAX_SILENT_DELAY,
        }
    }
}

impl Answers {
    /// Records that the driver has answered the latest question.
    pub(super) fn record_answer(&mut self, now: Instant, is_ready: bool) {
        self.latest = Some(Answer { question: self.question_count, received_at: now });
        self.ready_since = is_ready.then(|| self.ready_since.unwrap_or(now));
    }

    /// Records that the driver has not answered, or was not ready.
    pub(super) fn record_interruption(&mut self) {
        self.ready_since = None;
    }

    pub(super) fn settle(&self, doubt: &Doubt) -> bool {
        let new_answer = self.latest.filter(|answer| answer.question > doubt.earlier_questions);
        match doubt.evidence {
            Evidence::NewAnswer => new_answer.is_some(),
            Evidence::LastingAbsence => {
                new_answer.zip(self.ready_since).is_some_and(|(answer, ready_since)| {
                    answer.received_at >= ready_since.max(doubt.raised_at) + LASTING_ABSENCE
                })
            }
            Evidence::NodeAnswer => self.node_expansion.is_some(),
        }
    }
}
