//! Defines the errors of the controllers, and what each error means for the reconciliation of an
//! object.

use std::error::Error as StdError;
use std::iter::successors;

use csi_identity::{code_name, printable_line};
use kube::core::Status;
use tonic::Code;

use crate::api::event_cause::FailureCause;
use crate::api::missing_api::is_missing_api;

/// The reason why a controller could not finish reconciling an object. The variant decides when the
/// controller retries, and whether the user sees the error.
///
/// The message can contain text that users have written, so it is displayed as one line of limited
/// length.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReconcileError {
    /// The object was deleted, so there is nothing left to reconcile.
    #[error("the object was deleted")]
    ObjectDeleted,
    /// Another client has changed the object at the same time. The controller retries almost
    /// immediately. Backup tools recognize a transient error by these words of the API server.
    #[error("the object has been modified")]
    Conflict,
    /// It is too early for the next attempt to reconcile the object, because a backoff or a delay
    /// has not ended.
    #[error("waiting for the next attempt")]
    NotDue,
    /// The API server is unreachable or overloaded. The controller retries at a short, fixed
    /// interval for as long as the outage lasts.
    #[error("{}", printable_line(.0))]
    ApiServerUnavailable(String),
    /// The controller's operation on the object, such as taking a snapshot, is still in progress,
    /// and nothing is wrong. The controller checks again after a backoff, without a warning.
    #[error("{0}")]
    Pending(&'static str),
    /// Reconciling the object has failed with this message. The controller reports the error, and
    /// retries after a backoff.
    #[error("{}", printable_line(.0))]
    Failed(String),
    /// The driver has not declared a capability that the object needs. The work queue first waits
    /// for a newer answer, because some drivers omit capabilities while their backend is down. If
    /// nothing has changed, the controller reports the error, and retries after a backoff.
    #[error("{0}")]
    Unsupported(&'static str),
    /// A step would be skipped for lack of this capability, but the driver's confirmation is overdue.
    /// The controller reports the error, and retries after a backoff or the confirmation.
    #[error("waiting for a ready driver to confirm that it does not have {0}")]
    Unconfirmed(&'static str),
    /// The object cannot be reconciled because another object, such as its StorageClass, is missing
    /// or not ready. The controller reports the error, and retries after a backoff. The warning
    /// event includes the [`FailureCause`], which `csi-identity status` reads.
    #[error("{}", printable_line(.1))]
    Blocked(FailureCause, String),
    /// The controller lacks an RBAC permission. The controller reports the error, and retries after
    /// a backoff.
    #[error("API server: {}", printable_line(.0))]
    Forbidden(String),
    /// The cluster is too old for an API, or lacks the API's CRD. The controller reports the error,
    /// and retries after a backoff.
    #[error("{}", printable_line(.0))]
    MissingApi(String),
    /// A call to the driver has failed with this gRPC code and message. The controller reports the
    /// error, and retries after a backoff.
    #[error("{}: {}", code_name(*.0), printable_line(.1))]
    Driver(Code, String),
    /// The driver does not listen, or the connection broke during a call, whose outcome is then
    /// unknown. The controller emits an event, and retries when the driver is back.
    #[error("{}: {}", code_name(Code::Unavailable), printable_line(.0))]
    DriverUnreachable(String),
    /// A gated call was not sent, because the connection over which Probe has returned ready accepts
    /// no more calls. The controller retries without a warning when a new connection is ready.
    #[error("waiting for a new connection to the driver")]
    CallNotSent,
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
        match self {
            Self::Driver(code, _) => Some(*code),
            Self::DriverUnreachable(_) | Self::CallNotSent => Some(Code::Unavailable),
            _ => None,
        }
    }

    /// Converts the error of a request that writes a Kubernetes object, after the controller has
    /// read that object successfully.
    ///
    /// Unlike the `From` conversion, this function treats HTTP 500 as a failure of this one object,
    /// and not as an outage of the API server. The reason is that an unreachable admission webhook
    /// also causes HTTP 500, and affects only some objects.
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
