//! Chooses the gRPC code of a failure. The kubelet uses the code to decide whether to clean up.

use std::io;
use std::path::Path;

use tonic::{Code, Status};

/// Converts I/O errors to gRPC errors: `fs::read(&path).at(&path)?`.
///
/// Unlike `?` alone, `at` puts the path in the message, and does not turn a missing file into
/// NOT_FOUND, which would mean a missing volume.
pub trait At<T> {
    /// Converts an I/O error into a gRPC error whose message starts with `path`, the file or
    /// command that has failed.
    ///
    /// # Errors
    ///
    /// Returns RESOURCE_EXHAUSTED for a full disk or an exceeded quota, OUT_OF_RANGE for a file
    /// that is too large, UNAVAILABLE if the machine lacks memory or processes, and INTERNAL for
    /// other errors.
    fn at(self, path: impl AsRef<Path>) -> Result<T, Status>;
}

impl<T, E: Into<io::Error>> At<T> for Result<T, E> {
    fn at(self, path: impl AsRef<Path>) -> Result<T, Status> {
        self.map_err(|error| {
            let error = error.into();
            let code = match error.kind() {
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                    Code::ResourceExhausted
                }
                io::ErrorKind::FileTooLarge => Code::OutOfRange,
                // The machine has no memory or no process left at the moment.
                io::ErrorKind::OutOfMemory | io::ErrorKind::WouldBlock => Code::Unavailable,
                _ => Code::Internal,
            };
            Status::new(code, format!("{}: {error}", path.as_ref().display()))
        })
    }
}

/// Changes the code of an error to UNAVAILABLE, for a call that leaves something mounted or
/// attached. ALREADY_EXISTS and DEADLINE_EXCEEDED stay as they are.
///
/// After most other codes, the kubelet assumes that the call left nothing, and never cleans up.
pub(crate) fn with_cleanup_code(error: Status) -> Status {
    match error.code() {
        Code::AlreadyExists | Code::DeadlineExceeded => error,
        _ => Status::unavailable(error.message()),
    }
}

/// Returns the error to report for a call that failed and then tried to undo its work.
///
/// If the undo has succeeded, the result is `error`. Otherwise the result has both messages, and a
/// gRPC code that makes the kubelet clean up.
pub(crate) fn error_after_undo(error: Status, undo_result: Result<(), Status>) -> Status {
    let Err(undo_error) = undo_result else { return error };
    if undo_error.message() == error.message() {
        return with_cleanup_code(error);
    }
    Status::unavailable(format!("{}; {}", error.message(), undo_error.message()))
}
