//! Why a step of a rule has ended early.

use std::panic::Location;
use std::{fmt, io};

use tonic::Code;

pub(super) type CaseResult<T = ()> = Result<T, CaseError>;

#[derive(Clone, Debug)]
pub(super) enum CaseError {
    /// A call has failed, and can be retried. Without a code, there was no response.
    CallFailed { rpc: String, code: Option<Code>, message: String, text: String },
    /// The driver breaks the rule.
    Failed(RuleViolation),
    /// The driver or the machine does not let the rule get as far as its question.
    NotTested(String),
    /// The storage is full, so the rule cannot be tested. The text is the driver's error.
    NoCapacity(String),
    /// The user wants the run to end.
    Interrupted,
}

#[derive(Clone, Debug)]
pub(super) struct RuleViolation {
    /// When it happened: empty, or words that end in a colon and a space.
    situation: String,
    /// What happened, for the user.
    text: String,
    cause: Box<ViolationCause>,
    /// The RPC whose response is wrong.
    rpc: Option<String>,
    /// Lost data fails the run, whatever the severity of the rule is.
    pub(super) is_data_loss: bool,
}

/// Identifies a bug, so that the report has it once although several rules run into it.
#[derive(Clone, Debug, PartialEq)]
enum ViolationCause {
    /// A call has failed. `words` has the driver's message, without IDs and numbers.
    Call { rpc: String, code: Option<Code>, words: Vec<String> },
    /// A pod has got an error from its volume.
    Io(io::ErrorKind),
    /// The check at this place of our code has failed.
    Check(&'static Location<'static>),
}

impl CaseError {
    #[track_caller]
    pub(super) fn failed(text: impl Into<String>) -> Self {
        Self::Failed(RuleViolation::new(text.into(), ViolationCause::Check(Location::caller())))
    }

    /// Like [`failed`](Self::failed), for an RPC that returns OK although it has not done its work.
    #[track_caller]
    pub(super) fn wrong_response(rpc: &str, response: &str) -> Self {
        let cause = ViolationCause::Check(Location::caller());
        let violation = RuleViolation::new(format!("{rpc} returns {response}"), cause);
        Self::Failed(RuleViolation { rpc: Some(rpc.to_owned()), ..violation })
    }

    #[track_caller]
    pub(super) fn lost_data(text: String) -> Self {
        let violation = RuleViolation::new(text, ViolationCause::Check(Location::caller()));
        Self::Failed(RuleViolation { is_data_loss: true, ..violation })
    }

    pub(super) fn code(&self) -> Option<Code> {
        if let Self::CallFailed { code, .. } = self { *code } else { None }
    }

    /// Whether Kubernetes assumes after this error that the call has done nothing.
    pub(super) fn is_final(&self) -> bool {
        use Code::*;
        self.code().is_some_and(|code| {
            !matches!(code, Cancelled | DeadlineExceeded | Unavailable | Aborted)
        })
    }

    /// Whether other parameters or secrets might have avoided this error.
    pub(super) fn is_rejection(&self) -> bool {
        self.is_final()
            && !matches!(self.code(), Some(Code::Unimplemented | Code::ResourceExhausted))
    }

    pub(super) fn is_data_loss(&self) -> bool {
        matches!(self, Self::Failed(RuleViolation { is_data_loss: true, .. }))
    }

    /// Ignores a failure, but not the user's wish to stop.
    pub(super) fn unless_interrupted(self) -> CaseResult {
        if let Self::Interrupted = self { Err(self) } else { Ok(()) }
    }

    /// Returns the reason if the rule could not be tested.
    pub(super) fn why_not_tested(&self) -> Option<String> {
        matches!(self, Self::NotTested(_) | Self::NoCapacity(_)).then(|| self.to_string())
    }

    /// Says in which situation the driver has failed.
    pub(super) fn in_situation(self, situation: &str) -> Self {
        match self.into_final() {
            Self::Failed(finding) => {
                let situation = format!("{situation}: {}", finding.situation);
                Self::Failed(RuleViolation { situation, ..finding })
            }
            other => other,
        }
    }

    /// Turns a failed call, which nobody will retry, into the result of its rule.
    pub(super) fn into_final(self) -> Self {
        match self {
            Self::CallFailed { code: Some(Code::ResourceExhausted), text, .. } => {
                Self::NoCapacity(text)
            }
            Self::CallFailed { rpc, code, message, text } => {
                let words = message.split_whitespace();
                let words = words.filter(|word| !word.contains(char::is_numeric));
                let words = words.map(str::to_owned).collect();
                let responder = code.map(|_| rpc.clone());
                let violation = RuleViolation::new(text, ViolationCause::Call { rpc, code, words });
                Self::Failed(RuleViolation { rpc: responder, ..violation })
            }
            other => other,
        }
    }
}

impl RuleViolation {
    fn new(text: String, cause: ViolationCause) -> Self {
        Self {
            situation: String::new(),
            text,
            cause: Box::new(cause),
            rpc: None,
            is_data_loss: false,
        }
    }

    pub(super) fn rpc(&self) -> Option<&str> {
        self.rpc.as_deref()
    }

    /// Whether both come from one bug. Data can be lost for many reasons, and looks the same afterwards.
    pub(super) fn has_cause_of(&self, other: &Self) -> bool {
        !self.is_data_loss
            && !other.is_data_loss
            && self.cause == other.cause
            && self.rpc == other.rpc
    }
}

impl fmt::Display for CaseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CallFailed { text, .. } | Self::NotTested(text) => text.fmt(f),
            Self::NoCapacity(text) => write!(f, "the storage has no capacity left: {text}"),
            Self::Failed(RuleViolation { situation, text, .. }) => write!(f, "{situation}{text}"),
            Self::Interrupted => "the run was stopped".fmt(f),
        }
    }
}

/// An error that a pod gets from its volume.
impl From<io::Error> for CaseError {
    fn from(error: io::Error) -> Self {
        let text = format!("a pod gets this error from its volume: {error}");
        match error.kind() {
            io::ErrorKind::StorageFull => Self::NotTested(text),
            kind => Self::Failed(RuleViolation::new(text, ViolationCause::Io(kind))),
        }
    }
}

/// Fails the rule unless the condition holds. The finding is formatted like a message of `println!`.
macro_rules! ensure {
    ($condition:expr, $($seen:tt)+) => {
        if !$condition {
            return Err($crate::verify::volumes::case_error::CaseError::failed(format!($($seen)+)));
        }
    };
}
pub(super) use ensure;

pub(super) fn not_tested<T>(reason: impl Into<String>) -> CaseResult<T> {
    Err(CaseError::NotTested(reason.into()))
}
