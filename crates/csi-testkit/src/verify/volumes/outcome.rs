//! Why a step of a rule has ended early.

use std::{fmt, io};

use tonic::Code;

use crate::verify::Problem;

pub(super) type Step<T = ()> = Result<T, Stop>;

#[derive(Clone, Debug)]
pub(super) enum Stop {
    /// A call has failed. Without a code, there was no answer.
    Call { code: Option<Code>, text: String },
    /// The plugin breaks the rule.
    Failed(String),
    /// The plugin or the machine does not let the rule get as far as its question.
    NotTested(String),
    /// The user wants the run to end.
    Interrupted,
}

impl Stop {
    pub(super) fn code(&self) -> Option<Code> {
        if let Self::Call { code, .. } = self { *code } else { None }
    }

    /// Whether Kubernetes believes after this that the call has done nothing.
    pub(super) fn is_refusal(&self) -> bool {
        use Code::*;
        self.code()
            .is_some_and(|it| !matches!(it, Cancelled | DeadlineExceeded | Unavailable | Aborted))
    }

    /// Says in which situation the plugin has failed.
    pub(super) fn when(self, situation: &str) -> Self {
        match self {
            Self::Call { code: Some(Code::ResourceExhausted), .. } => self,
            Self::Call { text, .. } | Self::Failed(text) => {
                Self::Failed(format!("{situation}: {text}"))
            }
            other => other,
        }
    }
}

impl fmt::Display for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Call { text, .. } | Self::Failed(text) | Self::NotTested(text) => text.fmt(f),
            Self::Interrupted => "the run was stopped".fmt(f),
        }
    }
}

/// What a pod gets from its volume.
impl From<io::Error> for Stop {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::StorageFull => Self::NotTested(format!("a pod gets: {error}")),
            _ => Self::Failed(format!("a pod gets: {error}")),
        }
    }
}

impl From<Stop> for Problem {
    fn from(stop: Stop) -> Self {
        match stop {
            Stop::Call { code: Some(Code::ResourceExhausted), text } => {
                Self::NotTested(format!("the storage has no room: {text}"))
            }
            Stop::Call { text, .. } | Stop::Failed(text) => Self::Failed(text),
            other => Self::NotTested(other.to_string()),
        }
    }
}

/// Fails the rule unless the condition holds. What was seen is formatted like a message of `println!`.
macro_rules! ensure {
    ($condition:expr, $($seen:tt)+) => {
        if !$condition {
            return Err($crate::verify::volumes::outcome::Stop::Failed(format!($($seen)+)));
        }
    };
}
pub(super) use ensure;

pub(super) fn not_tested<T>(reason: impl Into<String>) -> Step<T> {
    Err(Stop::NotTested(reason.into()))
}
