//! Classifies gRPC errors by what they say about the outcome of a call.
//!
//! After most codes, Kubernetes assumes that no volume or snapshot was created, and so never
//! deletes one. Those errors are *final*. The other errors are *transient*.

use tonic::{Code, Status};

/// Returns whether a gRPC error is *final*, which is every code except CANCELLED,
/// DEADLINE_EXCEEDED, UNAVAILABLE and ABORTED. After a final error, Kubernetes assumes that nothing
/// was created, and stops retrying if the PVC or VolumeSnapshot is deleted.
pub(super) fn is_final(error: &Status) -> bool {
    csi_identity::is_final_code(error.code())
}

/// Returns whether an error proves that the backend refused the request and changed nothing.
///
/// INTERNAL does not prove that, because drivers often return INTERNAL for an HTTP 500.
pub(super) fn is_refusal(error: &Status) -> bool {
    is_final(error) && !matches!(error.code(), Code::Internal | Code::Unknown | Code::DataLoss)
}

/// Changes the code of an error to UNAVAILABLE, so that Kubernetes retries a creation that may have
/// left a volume or snapshot behind. The message of `cause` is appended, unless both errors have
/// the same message.
pub(super) fn to_transient(error: Status, cause: Option<Status>) -> Status {
    if let Some(cause) = cause
        && cause.message() != error.message()
    {
        return Status::unavailable(format!("{}; {}", error.message(), cause.message()));
    }
    Status::unavailable(error.message())
}
