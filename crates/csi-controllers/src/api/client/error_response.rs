//! Distinguishes the API server's own errors from the errors of a gateway or proxy.
//!
//! The controllers act on some status codes: after 404 they stop reconciling an object, and after
//! 403 they turn an optional feature off. The controllers therefore get these codes only if the API
//! server has sent them. An error body from any other sender is always replaced, because kube would
//! log that body.

use http::{Response, StatusCode};
use kube::Client;
use serde::Deserialize;
use serde_json::{Value, json};

use super::limited_body::LimitedBody;
use crate::api::error::format_with_causes;
use crate::api::missing_api::{DiscoveryError, GroupResource};

/// The HTTP status codes from which the controllers draw a conclusion, such as "the object does not
/// exist" for 404. Only the API server can know that, so these codes are replaced by 502 if they
/// come from a proxy.
const CODES_THAT_CALLERS_ACT_ON: [StatusCode; 4] =
    [StatusCode::FORBIDDEN, StatusCode::NOT_FOUND, StatusCode::CONFLICT, StatusCode::GONE];

/// What the HTTP client does with an error response: it passes on the API server's own errors, and
/// replaces other responses, such as a proxy's error page.
#[derive(Debug, PartialEq)]
pub(super) enum ErrorResponse {
    /// The HTTP error response is a Kubernetes Status object from the API server, and is passed on
    /// unchanged.
    FromApiServer,
    /// The HTTP error response is misleading or unclear, like a proxy's error page, and is replaced
    /// by this status code and this body.
    Replaced(StatusCode, String),
    /// The HTTP error response is a 404 that names no object of the request. It is replaced by 502
    /// with this body, until [`recognize_missing_api`] finds that the cluster lacks the resource.
    MaybeMissingApi(GroupResource, String),
}

/// The cause of HTTP 401 from an `http://` server. The client adds this value to the extensions of
/// that response.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error(
    "no credentials were sent, because the server's URL starts with http://; use https://, or \
     `kubectl proxy` with a valid login"
)]
pub(crate) struct NoCredentialsSent;

impl NoCredentialsSent {
    /// Returns a Status for the server's response, which itself says only "Unauthorized".
    pub(super) fn to_response(self) -> ErrorResponse {
        let code = StatusCode::UNAUTHORIZED;
        let mut status = failure_status(code, &self.to_string());
        status["reason"] = "Unauthorized".into();
        ErrorResponse::Replaced(code, status.to_string())
    }
}

/// The fields of a Kubernetes Status object that show whether the API server has sent it.
#[derive(Deserialize)]
struct StatusBody {
    kind: String,
    code: u16,
    details: Option<StatusDetails>,
}

#[derive(Deserialize)]
struct StatusDetails {
    /// The name of the object that the error is about.
    #[serde(default)]
    name: String,
}

impl ErrorResponse {
    /// Decides whether an HTTP error response is passed on unchanged or replaced. The API server's
    /// own errors are passed on, and a proxy's error page is replaced.
    ///
    /// `path` is the path of the request, without any path prefix that the server's URL has.
    pub(super) fn classify(code: StatusCode, path: &str, body: &[u8]) -> Self {
        let status = serde_json::from_slice::<StatusBody>(body).ok();
        let status = status.filter(|status| status.kind == "Status" && status.code == code);
        if code == StatusCode::NOT_FOUND {
            let name = status.and_then(|status| status.details).map(|details| details.name);
            if name.is_some_and(|name| path_contains_name(&name, path)) {
                return Self::FromApiServer;
            }
        } else if status.is_some() {
            return Self::FromApiServer;
        }
        // kube mistakes a redirect, for example to a login page, for a success.
        let is_misleading = CODES_THAT_CALLERS_ACT_ON.contains(&code) || code.is_redirection();
        // The API server itself returns some errors as plain text, such as 429.
        let sender = if is_misleading { "a proxy or gateway" } else { "the server" };
        let message = format!("{sender} has returned HTTP {code}");
        let new_code = if is_misleading { StatusCode::BAD_GATEWAY } else { code };
        let body = failure_status(new_code, &message).to_string();
        match GroupResource::from_path(path) {
            Some(resource) if code == StatusCode::NOT_FOUND => {
                Self::MaybeMissingApi(resource, body)
            }
            _ => Self::Replaced(new_code, body),
        }
    }
}

/// Turns a replaced 404 back into a 404 that names the API, if the cluster lacks the requested
/// resource. `discovery_client` is called only for such a response.
pub(super) async fn recognize_missing_api(
    mut response: Response<LimitedBody>,
    discovery_client: impl FnOnce() -> Client,
) -> Response<LimitedBody> {
    let Some(resource) = response.extensions_mut().remove::<GroupResource>() else {
        return response;
    };
    let body = match resource.is_served(&discovery_client()).await {
        Ok(true) => return response,
        Ok(false) => {
            *response.status_mut() = StatusCode::NOT_FOUND;
            resource.to_not_found_body()
        }
        Err(DiscoveryError::Version(_)) => {
            // The API server returns the same code for an APIService whose server is down.
            *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
            let message = format!(
                "HTTP 404, although the API server lists {}; check for a CRD that is not \
                 established, a leftover APIService, or a proxy or gateway that blocks this API",
                resource.api
            );
            failure_status(response.status(), &message).to_string()
        }
        Err(DiscoveryError::Groups(error)) => {
            let message =
                format!("HTTP 404, and discovery has failed: {}", format_with_causes(&error));
            failure_status(response.status(), &message).to_string()
        }
    };
    response.body_mut().set_buffered(body.into_bytes());
    response
}

fn failure_status(code: StatusCode, message: &str) -> Value {
    json!({
        "kind": "Status",
        "apiVersion": "v1",
        "status": "Failure",
        "code": code.as_u16(),
        "message": message,
    })
}

/// Whether the object name in a 404 response is a segment of the request's path. If so, the
/// response is about the requested object or its namespace.
fn path_contains_name(name: &str, path: &str) -> bool {
    // Some names are percent-encoded in the path.
    !name.is_empty() && path.split('/').any(|segment| segment == name || segment.contains('%'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_404_or_403_from_a_proxy_becomes_a_502_so_that_it_is_not_mistaken_for_an_api_server_error()
    {
        const PV_PATH: &str = "/api/v1/persistentvolumes/data";
        const SNAPSHOT_CONTENT_PATH: &str =
            "/apis/snapshot.storage.k8s.io/v1/volumesnapshotcontents/data";
        let status = |code: u16, name: &str| {
            json!({"kind": "Status", "code": code, "details": {"name": name}}).to_string()
        };
        for (code, path, body, expected) in [
            (404, PV_PATH, status(404, "data"), None),
            (404, "/api/v1/namespaces/team/events", status(404, "team"), None),
            (403, PV_PATH, status(403, ""), None),
            (404, PV_PATH, status(404, ""), Some(502)),
            (404, PV_PATH, status(404, "cluster-1"), Some(502)),
            (404, PV_PATH, r#"{"code": 404, "message": "secret"}"#.to_owned(), Some(502)),
            // Traefik returns the same text as the API server does for an unknown API group.
            (404, PV_PATH, "404 page not found\n".to_owned(), Some(502)),
            (
                404,
                "/apis/coordination.k8s.io/v1/leases",
                "404 page not found".to_owned(),
                Some(502),
            ),
            (404, SNAPSHOT_CONTENT_PATH, "404 page not found\n".to_owned(), Some(502)),
            (403, PV_PATH, "<html>secret</html>".to_owned(), Some(502)),
            (302, PV_PATH, String::new(), Some(502)),
            (409, PV_PATH, String::new(), Some(502)),
            (503, PV_PATH, "<html>secret</html>".to_owned(), Some(503)),
            (500, PV_PATH, status(404, "data"), Some(500)),
        ] {
            let code = StatusCode::from_u16(code).unwrap();
            let replacement_code = match ErrorResponse::classify(code, path, body.as_bytes()) {
                ErrorResponse::FromApiServer => None,
                ErrorResponse::MaybeMissingApi(_, body) => {
                    assert!(path.starts_with("/apis/") && body.contains("502"), "{path} {body}");
                    Some(502)
                }
                ErrorResponse::Replaced(code, body) => {
                    assert!(!body.contains("secret"), "{body}");
                    Some(code.as_u16())
                }
            };
            assert_eq!(replacement_code, expected, "{code} {body}");
        }
    }
}
