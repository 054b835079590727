//! Why a step of a rule has ended early.

use std::panic::Location;
use std::{fmt, io};

use tonic::Code;

pub(super) type Step<T = ()> = Result<T, Stop>;

#[derive(Clone, Debug)]
pub(super) enum Stop {
    /// A call has failed, and can be retried. Without a code, there was no response.
    Call { rpc: String, code: Option<Code>, message: String, text: String },
    /// The driver breaks the rule.
    Failed(Violation),
    /// The driver or the machine does not let the rule get as far as its question.
    NotTested(String),
    /// The storage is full, so the rule cannot be tested. The text is the driver's error.
    NoCapacity(String),
    /// The user wants the run to end.
    Interrupted,
}

#[derive(Clone, Debug)]
pub(super) struct Violation {
    /// When it happened: empty, or words that end in a colon and a space.
    situation: String,
    /// What happened, for the user.
    text: String,
    cause: Box<Cause>,
    /// The RPC whose response is wrong.
    rpc: Option<String>,
    /// Lost data fails the run, whatever the severity of the rule is.
    pub(super) is_data_loss: bool,
}

/// Identifies a bug, so that the report has it once although several rules run into it.
#[derive(Clone, Debug, PartialEq)]
enum Cause {
    /// A call has failed. `words` has the driver's message, without IDs and numbers.
    Call { rpc: String, code: Option<Code>, words: Vec<String> },
    /// A pod has got an error from its volume.
    Io(io::ErrorKind),
    /// The check at this place of our code has failed.
    Check(&'static Location<'static>),
}

impl Stop {
    #[track_caller]
    pub(super) fn failed(text: impl Into<String>) -> Self {
        Self::Failed(Violation::new(text.into(), Cause::Check(Location::caller())))
    }

    /// Like [`failed`](Self::failed), for an RPC that returns OK although it has not done its work.
    #[track_caller]
    pub(super) fn wrong_response(rpc: &str, response: &str) -> Self {
        let cause = Cause::Check(Location::caller());
        let violation = Violation::new(format!("{rpc} returns {response}"), cause);
        Self::Failed(Violation { rpc: Some(rpc.to_owned()), ..violation })
    }

    #[track_caller]
    pub(super) fn lost_data(text: String) -> Self {
        let violation = Violation::new(text, Cause::Check(Location::caller()));
        Self::Failed(Violation { is_data_loss: true, ..violation })
    }

    pub(super) fn code(&self) -> Option<Code> {
        if let Self::Call { code, .. } = self { *code } else { None }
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
        matches!(self, Self::Failed(Violation { is_data_loss: true, .. }))
    }

    /// Ignores a failure, but not the user's wish to stop.
    pub(super) fn unless_interrupted(self) -> Step {
        if let Self::Interrupted = self { Err(self) } else { Ok(()) }
    }

    /// Returns the reason if the rule could not be tested.
    pub(super) fn why_not_tested(&self) -> Option<String> {
        matches!(self, Self::NotTested(_) | Self::NoCapacity(_)).then(|| self.to_string())
    }

    /// Says in which situation the driver has failed.
    pub(super) fn when(self, situation: &str) -> Self {
        match self.settled() {
            Self::Failed(finding) => {
                let situation = format!("{situation}: {}", finding.situation);
                Self::Failed(Violation { situation, ..finding })
            }
            other => other,
        }
    }

    /// Turns a failed call, which nobody will retry, into the result of its rule.
    pub(super) fn settled(self) -> Self {
        match self {
            Self::Call { code: Some(Code::ResourceExhausted), text, .. } => Self::NoCapacity(text),
            Self::Call { rpc, code, message, text } => {
                let words = message.split_whitespace();
                let words = words.filter(|word| !word.contains(char::is_numeric));
                let words = words.map(str::to_owned).collect();
                let responder = code.map(|_| rpc.clone());
                let violation = Violation::new(text, Cause::Call { rpc, code, words });
                Self::Failed(Violation { rpc: responder, ..violation })
            }
            other => other,
        }
    }
}

impl Violation {
    fn new(text: String, cause: Cause) -> Self {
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

impl fmt::Display for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Call { text, .. } | Self::NotTested(text) => text.fmt(f),
            Self::NoCapacity(text) => write!(f, "the storage has no capacity left: {text}"),
            Self::Failed(Violation { situation, text, .. }) => write!(f, "{situation}{text}"),
            Self::Interrupted => "the run was stopped".fmt(f),
        }
    }
}

/// An error that a pod gets from its volume.
impl From<io::Error> for Stop {
    fn from(error: io::Error) -> Self {
        let text = format!("a pod gets this error from its volume: {error}");
        match error.kind() {
            io::ErrorKind::StorageFull => Self::NotTested(text),
            kind => Self::Failed(Violation::new(text, Cause::Io(kind))),
        }
    }
}

/// Fails the rule unless the condition holds. The finding is formatted like a message of `println!`.
macro_rules! ensure {
    ($condition:expr, $($seen:tt)+) => {
        if !$condition {
            return Err($crate::verify::volumes::case_error::Stop::failed(format!($($seen)+)));
        }
    };
}
pub(super) use ensure;

pub(super) fn not_tested<T>(reason: impl Into<String>) -> Step<T> {
    Err(Stop::NotTested(reason.into()))
}
