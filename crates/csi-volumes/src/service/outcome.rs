//! What a call that creates a volume or snapshot may answer.
//!
//! After most error codes, Kubernetes believes that nothing exists, and never deletes it.

use tonic::{Code, Status};

/// Whether Kubernetes gives up after this error if the claim or snapshot is deleted.
pub(super) fn is_final(error: &Status) -> bool {
    use Code::*;
    !matches!(error.code(), Cancelled | DeadlineExceeded | Unavailable | Aborted)
}

/// The error of a call that has tried to remove what it made. `is_gone` says whether that has worked.
pub(super) fn undone(error: Status, is_gone: Result<bool, Status>) -> Status {
    match is_gone {
        Ok(true) => error,
        Err(left) if left.message() != error.message() => {
            Status::unavailable(format!("{}; {}", error.message(), left.message()))
        }
        _ => Status::unavailable(error.message()),
    }
}

/// The error of a call that cannot find out whether an earlier attempt has left something.
pub(super) fn unknown(error: Status) -> Status {
    match error.code() {
        // These do not pass by themselves.
        Code::InvalidArgument | Code::FailedPrecondition => error,
        _ => Status::unavailable(error.message()),
    }
}

/// Fails unless the driver has made all of it, and will find it again. `what` is `volume` or `snapshot`.
pub(super) fn check_created(
    what: &str,
    id: &str,
    expected_id: Option<&str>,
    is_finished: bool,
) -> Result<(), Status> {
    if id.is_empty() {
        return Err(Status::internal(format!("the driver has created a {what} without an ID")));
    }
    if let Some(expected) = expected_id.filter(|expected| *expected != id) {
        return Err(Status::internal(format!(
            "the driver has created {what} {id}, but would look for it as {expected}; its method \
             {what}_id has to give the same ID"
        )));
    }
    if !is_finished {
        return Err(Status::aborted(format!("{what} {id} is still being created")));
    }
    Ok(())
}
