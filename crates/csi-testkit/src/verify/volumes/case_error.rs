//! The errors with which a test case ends early.
//!
//! A failed call starts as [`CaseError::CallFailed`], which the caller may retry or accept. If
//! nobody handles that error, [`CaseError::into_final`] turns it into a violation of the rule, or
//! into a lack of capacity. Decisions use the fields of these types. Their texts are only for the
//! report.

use std::panic::Location;
use std::{fmt, io};

use tonic::Code;

/// The result of a test case, or of one of its steps.
pub(super) type CaseResult<T = ()> = Result<T, CaseError>;

/// The reason why a test case ends early.
#[derive(Clone, Debug)]
pub(super) enum CaseError {
    /// A call to the driver has failed, and may be retried.
    CallFailed {
        /// The name of the RPC, such as `CreateVolume`.
        rpc: String,
        /// The gRPC code of the error, or `None` if the driver did not respond.
        code: Option<Code>,
        /// The driver's error message, without secrets.
        message: String,
        /// The description of the failure for the report.
        text: String,
    },
    /// The driver breaks the rule.
    Failed(RuleViolation),
    /// The rule cannot be tested with this driver or on this host, for the given reason.
    NotTested(String),
    /// The storage is full, so the rule cannot be tested. The text is the driver's error.
    NoCapacity(String),
    /// The user has stopped the run.
    Interrupted,
}

/// The description and the cause of one violation of a rule.
#[derive(Clone, Debug)]
pub(super) struct RuleViolation {
    /// The situation in which the driver broke the rule, such as "on a retry: ". The report puts it
    /// before the description. It is empty or ends with a colon and a space.
    situation: String,
    /// The description of the violation for the report.
    text: String,
    cause: Box<ViolationCause>,
    /// The name of the RPC whose response is wrong, if the violation is about one response.
    rpc: Option<String>,
    /// Whether a pod has lost data. A loss of data fails the test run, whatever the rule's severity
    /// is.
    pub(super) is_data_loss: bool,
}

/// A key that identifies a driver's bug. If several rules fail with an equal key, they have found
/// the same bug, and the report shows the bug only once.
#[derive(Clone, Debug, PartialEq)]
enum ViolationCause {
    /// A call has failed. `words` has the driver's message without the words that contain digits,
    /// because IDs and numbers differ between calls.
    Call { rpc: String, code: Option<Code>, words: Vec<String> },
    /// A pod has got this I/O error from its volume.
    Io(io::ErrorKind),
    /// An assertion of a test has failed. The value is the assertion's location in the source code
    /// of this crate.
    Check(&'static Location<'static>),
}

impl CaseError {
    /// Returns the error that says that the driver breaks the rule, with this description. Errors
    /// from the same calling source line count as the same bug.
    #[track_caller]
    pub(super) fn failed(text: impl Into<String>) -> Self {
        Self::Failed(RuleViolation::new(text.into(), ViolationCause::Check(Location::caller())))
    }

    /// Returns the error that says that an RPC returned OK without having the required effect.
    /// Errors from the same calling source line count as the same bug.
    #[track_caller]
    pub(super) fn wrong_response(rpc: &str, response: &str) -> Self {
        let cause = ViolationCause::Check(Location::caller());
        let violation = RuleViolation::new(format!("{rpc} returns {response}"), cause);
        Self::Failed(RuleViolation { rpc: Some(rpc.to_owned()), ..violation })
    }

    /// Returns the error that says that a volume has lost data. This error fails the driver even if
    /// the rule is only a recommendation.
    #[track_caller]
    pub(super) fn lost_data(text: String) -> Self {
        let violation = RuleViolation::new(text, ViolationCause::Check(Location::caller()));
        Self::Failed(RuleViolation { is_data_loss: true, ..violation })
    }

    /// Returns the gRPC code if the error is a failed call to which the driver responded.
    pub(super) fn code(&self) -> Option<Code> {
        if let Self::CallFailed { code, .. } = self { *code } else { None }
    }

    /// Whether the error is a final gRPC error, after which Kubernetes assumes that the call had no
    /// effect.
    pub(super) fn is_final(&self) -> bool {
        self.code().is_some_and(csi_identity::is_final_code)
    }

    /// Whether the driver has rejected the request, so that other parameters or secrets might have
    /// avoided the error.
    pub(super) fn is_rejection(&self) -> bool {
        self.is_final()
            && !matches!(self.code(), Some(Code::Unimplemented | Code::ResourceExhausted))
    }

    pub(super) fn is_data_loss(&self) -> bool {
        matches!(self, Self::Failed(RuleViolation { is_data_loss: true, .. }))
    }

    /// Returns `Ok(())` to ignore the error, unless the error says that the user has stopped the
    /// run.
    pub(super) fn unless_interrupted(self) -> CaseResult {
        if let Self::Interrupted = self { Err(self) } else { Ok(()) }
    }

    /// Returns the reason if the error means that the rule could not be tested.
    pub(super) fn why_not_tested(&self) -> Option<String> {
        matches!(self, Self::NotTested(_) | Self::NoCapacity(_)).then(|| self.to_string())
    }

    /// Adds the situation, such as "on a retry", to the message of a rule violation. A failed gRPC
    /// call is first converted into a rule violation, so it is not retried afterwards.
    pub(super) fn in_situation(self, situation: &str) -> Self {
        match self.into_final() {
            Self::Failed(violation) => {
                let situation = format!("{situation}: {}", violation.situation);
                Self::Failed(RuleViolation { situation, ..violation })
            }
            other => other,
        }
    }

    /// Converts the error of a gRPC call that will not be retried any more. RESOURCE_EXHAUSTED
    /// becomes [`Self::NoCapacity`], and any other failure becomes a violation of the rule.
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

    /// Returns the name of the RPC whose response is wrong, if the violation is about one response.
    pub(super) fn rpc(&self) -> Option<&str> {
        self.rpc.as_deref()
    }

    /// Whether two violations come from the same bug. A loss of data never counts as a duplicate,
    /// because different bugs lose data in ways that look the same.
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

/// Converts an I/O error that a pod gets from its volume. A full volume skips the test case, and
/// any other error is a violation.
impl From<io::Error> for CaseError {
    fn from(error: io::Error) -> Self {
        let text = format!("a pod gets this error from its volume: {error}");
        match error.kind() {
            io::ErrorKind::StorageFull => Self::NotTested(text),
            kind => Self::Failed(RuleViolation::new(text, ViolationCause::Io(kind))),
        }
    }
}

/// Makes the calling function return a rule violation as its error, unless the condition is true.
/// The remaining arguments are the message, in the syntax of `format!`.
macro_rules! ensure {
    ($condition:expr, $($message:tt)+) => {
        if !$condition {
            let message = format!($($message)+);
            return Err($crate::verify::volumes::case_error::CaseError::failed(message));
        }
    };
}
pub(super) use ensure;

/// Returns the error that skips a test case for this reason.
pub(super) fn not_tested<T>(reason: impl Into<String>) -> CaseResult<T> {
    Err(CaseError::NotTested(reason.into()))
}
