//! What an error means for the work on an object.

use std::error::Error as StdError;
use std::iter::successors;

use csi_identity::code_name;
use kube::core::Status;
use tonic::Code;

use crate::api::event_cause::FailureCause;
use crate::api::missing_api::is_missing_api;
use crate::api::single_line::to_single_line;

/// Why the work on an object did not finish, and so what happens next.
///
/// Its text can contain what users have written, so it is shown as one line of limited length.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReconcileError {
    /// The object is gone, and the work with it.
    #[error("the object was deleted")]
    ObjectDeleted,
    /// Somebody else changed the object. Look at it again at once.
    #[error("the object has changed")]
    Conflict,
    /// It is too early for the next attempt.
    #[error("waiting for the next attempt")]
    NotDue,
    /// The API server is away or in trouble. Try again soon, however long that lasts.
    #[error("{}", to_single_line(.0))]
    ApiServerUnavailable(String),
    /// Nothing is wrong, but something takes time. Ask again after a backoff.
    #[error("{0}")]
    Pending(&'static str),
    /// Report it, and try again after a backoff.
    #[error("{}", to_single_line(.0))]
    Failed(String),
    /// The same, because another object is not ready. `status` needs the cause.
    #[error("{}", to_single_line(.1))]
    Blocked(FailureCause, String),
    /// The same, because of a missing RBAC permission.
    #[error("API server: {}", to_single_line(.0))]
    Forbidden(String),
    /// The same, because the cluster is too old for an API or does not have its CRD.
    #[error("{}", to_single_line(.0))]
    MissingApi(String),
    /// The same, because of the driver's answer.
    #[error("{}: {}", code_name(*.0), to_single_line(.1))]
    Driver(Code, String),
}

impl From<String> for ReconcileError {
    fn from(reason: String) -> Self {
        Self::Failed(reason)
    }
}

impl From<&str> for ReconcileError {
    fn from(reason: &str) -> Self {
        Self::Failed(reason.to_owned())
    }
}

impl From<kube::Error> for ReconcileError {
    fn from(error: kube::Error) -> Self {
        match error {
            kube::Error::Api(status) if is_missing_api(&status) => Self::MissingApi(status.message),
            kube::Error::Api(status) if status.is_not_found() => Self::ObjectDeleted,
            kube::Error::Api(status) if status.is_conflict() => Self::Conflict,
            kube::Error::Api(status) if status.code == 403 => Self::Forbidden(status.message),
            kube::Error::Api(status) if status.code < 500 && status.code != 429 => {
                Self::from_rejected_request(&status)
            }
            kube::Error::BuildRequest(error) => Self::Failed(format_with_causes(&error)),
            kube::Error::SerdeError(error) => Self::Failed(error.to_string()),
            error => {
                Self::ApiServerUnavailable(format!("API server: {}", format_with_causes(&error)))
            }
        }
    }
}

impl ReconcileError {
    /// The gRPC code, if the driver has answered with this error.
    pub(crate) fn grpc_code(&self) -> Option<Code> {
        if let Self::Driver(code, _) = self { Some(*code) } else { None }
    }

    /// Why an object could not be changed although it could be read. An admission webhook that is away
    /// causes the same error as a fault of the whole API server, but only for some objects.
    pub(crate) fn from_write_error(error: kube::Error) -> Self {
        match error {
            kube::Error::Api(status) if status.code == 500 => Self::from_rejected_request(&status),
            error => error.into(),
        }
    }

    fn from_rejected_request(status: &Status) -> Self {
        Self::Failed(format!("API server: {}", status.message))
    }
}

/// An error with what caused it, in one line.
pub(crate) fn format_with_causes(error: &(dyn StdError + 'static)) -> String {
    use kube::Error::{Api, Auth, HttpError, HyperError, ReadEvents, RustlsTls, Service};
    let mut parts: Vec<String> = Vec::new();
    for error in successors(Some(error), |&error| error.source()) {
        let text = match error.downcast_ref() {
            Some(Api(status)) => {
                parts.push(format!("{} ({})", status.message, status.code));
                break;
            }
            // These only put the name of a type before their cause.
            Some(Auth(_) | HttpError(_) | HyperError(_) | RustlsTls(_) | Service(_)) => continue,
            Some(ReadEvents(error)) => {
                parts.push(
                    error.get_ref().map_or_else(|| error.to_string(), |it| format_with_causes(it)),
                );
                break;
            }
            _ => error.to_string(),
        };
        // Many errors already contain their cause.
        if !parts.iter().any(|it| it.contains(&text)) {
            parts.push(text);
        }
    }
    parts.join(": ")
}
