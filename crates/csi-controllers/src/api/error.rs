//! Defines the errors of the controllers, and what each error means for the work on an object.

use std::error::Error as StdError;
use std::iter::successors;

use csi_identity::code_name;
use kube::core::Status;
use tonic::Code;

use crate::api::event_cause::FailureCause;
use crate::api::missing_api::is_missing_api;
use crate::api::single_line::to_single_line;

/// The reason why the work on an object did not finish. The variant decides when the work is
/// retried, and whether the user sees the error.
///
/// The message can contain text that users have written, so it is displayed as one line of limited
/// length.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReconcileError {
    /// The object was deleted, so no work remains.
    #[error("the object was deleted")]
    ObjectDeleted,
    /// Another client has changed the object. The work is retried almost immediately.
    #[error("the object has changed")]
    Conflict,
    /// The next attempt is not due yet, because a backoff or a delay is still running.
    #[error("waiting for the next attempt")]
    NotDue,
    /// The API server is unreachable or overloaded. The work is retried at a short, fixed interval
    /// for as long as the outage lasts.
    #[error("{}", to_single_line(.0))]
    ApiServerUnavailable(String),
    /// The operation is still in progress, and nothing is wrong. The work is retried after a
    /// backoff, without a warning.
    #[error("{0}")]
    Pending(&'static str),
    /// The work has failed. The error is reported, and the work is retried after a backoff.
    #[error("{}", to_single_line(.0))]
    Failed(String),
    /// Another object that the work needs is missing or not ready. This is handled like `Failed`,
    /// and the event also records the cause for `csi-identity status`.
    #[error("{}", to_single_line(.1))]
    Blocked(FailureCause, String),
    /// The controller lacks an RBAC permission. This is handled like `Failed`.
    #[error("API server: {}", to_single_line(.0))]
    Forbidden(String),
    /// The cluster is too old for an API, or lacks the API's CRD. This is handled like `Failed`.
    #[error("{}", to_single_line(.0))]
    MissingApi(String),
    /// A call to the driver has failed with this gRPC code and message. This is handled like
    /// `Failed`.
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
    /// Returns the gRPC code if this is the error of a call to the driver.
    pub(crate) fn grpc_code(&self) -> Option<Code> {
        if let Self::Driver(code, _) = self { Some(*code) } else { None }
    }

    /// Converts the error of a write to an object that could be read.
    ///
    /// Unlike `From`, this treats HTTP 500 as a failure of this one object. An unreachable
    /// admission webhook causes the same code as a broken API server, but only for some objects.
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

/// Formats an error and all its causes as one line, separated by colons.
pub(crate) fn format_with_causes(error: &(dyn StdError + 'static)) -> String {
    use kube::Error::{Api, Auth, HttpError, HyperError, ReadEvents, RustlsTls, Service};
    let mut parts: Vec<String> = Vec::new();
    for error in successors(Some(error), |&error| error.source()) {
        let text = match error.downcast_ref() {
            Some(Api(status)) => {
                parts.push(format!("{} ({})", status.message, status.code));
                break;
            }
            // These variants only add the name of a type in front of their cause.
            Some(Auth(_) | HttpError(_) | HyperError(_) | RustlsTls(_) | Service(_)) => continue,
            Some(ReadEvents(error)) => {
                let text = match error.get_ref() {
                    Some(inner) => format_with_causes(inner),
                    None => error.to_string(),
                };
                parts.push(text);
                break;
            }
            _ => error.to_string(),
        };
        // Many errors already contain their cause.
        if !parts.iter().any(|part| part.contains(&text)) {
            parts.push(text);
        }
    }
    parts.join(": ")
}
