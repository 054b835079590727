//! Why a step of a rule has ended early.

use std::{fmt, io};

use tonic::Code;

const NO_CAPACITY: &str = "the storage has no capacity left";

pub(super) type Step<T = ()> = Result<T, Stop>;

#[derive(Clone, Debug)]
pub(super) enum Stop {
    /// A call has failed, and can be retried. Without a code, there was no response.
    Call { code: Option<Code>, text: String },
    /// The driver breaks the rule.
    Failed(Violation),
    /// The driver or the machine does not let the rule get as far as its question.
    NotTested(String),
    /// The user wants the run to end.
    Interrupted,
}

#[derive(Clone, Debug)]
pub(super) struct Violation {
    /// When it happened: empty, or words that end in a colon and a space.
    situation: String,
    cause: String,
    /// Lost data fails the run, whatever the severity of the rule is.
    pub(super) is_data_loss: bool,
}

impl Stop {
    pub(super) fn failed(cause: impl Into<String>) -> Self {
        Self::Failed(Violation {
            situation: String::new(),
            cause: cause.into(),
            is_data_loss: false,
        })
    }

    pub(super) fn lost_data(cause: String) -> Self {
        Self::Failed(Violation { situation: String::new(), cause, is_data_loss: true })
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

    pub(super) fn is_lack_of_capacity(&self) -> bool {
        matches!(self, Self::NotTested(reason) if reason.starts_with(NO_CAPACITY))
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
            Self::Call { code: Some(Code::ResourceExhausted), text } => {
                Self::NotTested(format!("{NO_CAPACITY}: {text}"))
            }
            Self::Call { text, .. } => Self::failed(text),
            other => other,
        }
    }
}

impl Violation {
    /// The RPC whose response is the cause.
    pub(super) fn rpc(&self) -> Option<&str> {
        self.cause.split_once(" returns ").map(|(rpc, _)| rpc).filter(|rpc| !rpc.contains(' '))
    }

    /// Whether both have one cause, apart from names and numbers. Data can be lost for many
    /// reasons, and looks the same afterwards.
    pub(super) fn has_cause_of(&self, other: &Self) -> bool {
        let words = |finding: &Self| -> Vec<String> {
            let words = finding.cause.split_whitespace();
            words.filter(|word| !word.contains(char::is_numeric)).map(str::to_owned).collect()
        };
        !self.is_data_loss && !other.is_data_loss && words(self) == words(other)
    }
}

impl fmt::Display for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Call { text, .. } | Self::NotTested(text) => text.fmt(f),
            Self::Failed(Violation { situation, cause, .. }) => write!(f, "{situation}{cause}"),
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
            _ => Self::failed(text),
        }
    }
}

/// Fails the rule unless the condition holds. The finding is formatted like a message of `println!`.
macro_rules! ensure {
    ($condition:expr, $($seen:tt)+) => {
        if !$condition {
            return Err($crate::verify::volumes::outcome::Stop::failed(format!($($seen)+)));
        }
    };
}
pub(super) use ensure;

pub(super) fn not_tested<T>(reason: impl Into<String>) -> Step<T> {
    Err(Stop::NotTested(reason.into()))
}
