//! What an error code says about the outcome of a call.
//!
//! After most codes, Kubernetes believes that nothing was created, and never deletes it.

use tonic::{Code, Status};

/// Whether Kubernetes gives up after this error if the PVC or snapshot is deleted.
pub(super) fn is_final(error: &Status) -> bool {
    use Code::*;
    !matches!(error.code(), Cancelled | DeadlineExceeded | Unavailable | Aborted)
}

/// Whether the backend has surely changed nothing. Drivers often return INTERNAL for an HTTP 500.
pub(super) fn is_refusal(error: &Status) -> bool {
    is_final(error) && !matches!(error.code(), Code::Internal | Code::Unknown | Code::DataLoss)
}

/// Makes an error transient, because the creation may have left something. `cause` says why.
pub(super) fn to_transient(error: Status, cause: Option<Status>) -> Status {
    match cause.filter(|cause| cause.message() != error.message()) {
        Some(cause) => Status::unavailable(format!("{}; {}", error.message(), cause.message())),
        None => Status::unavailable(error.message()),
    }
}
