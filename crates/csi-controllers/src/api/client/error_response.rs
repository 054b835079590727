//! Tells the API server's own errors from the errors of a gateway or proxy.
//!
//! Callers act on some codes: 404 ends the work on an object, 403 turns an optional feature off. So
//! these codes pass only if the API server has sent them. A foreign body never passes, because kube
//! would log it.

use http::StatusCode;
use serde::Deserialize;
use serde_json::json;

use crate::api::missing_api;

/// The codes that callers take as facts about an object or a permission.
const CODES_THAT_CALLERS_ACT_ON: [StatusCode; 4] =
    [StatusCode::FORBIDDEN, StatusCode::NOT_FOUND, StatusCode::CONFLICT, StatusCode::GONE];

/// What an error response is.
#[derive(Debug, PartialEq)]
pub(super) enum ErrorResponse {
    /// A Status of the API server.
    FromApiServer,
    /// Callers get this code and body instead.
    Replaced(StatusCode, String),
}

#[derive(Deserialize)]
struct StatusBody {
    kind: String,
    code: u16,
    details: Option<StatusDetails>,
}

#[derive(Deserialize)]
struct StatusDetails {
    #[serde(default)]
    name: String,
}

impl ErrorResponse {
    /// `path` is the request's path, without the path in the server's URL.
    pub(super) fn classify(code: StatusCode, path: &str, body: &[u8]) -> Self {
        let status = serde_json::from_slice::<StatusBody>(body).ok();
        let status = status.filter(|status| status.kind == "Status" && status.code == code);
        if code == StatusCode::NOT_FOUND {
            let name = status.and_then(|status| status.details).map(|details| details.name);
            if name.is_some_and(|name| path_contains_name(&name, path)) {
                return Self::FromApiServer;
            }
            if let Some(body) = missing_api::replace_not_found_body(path, body) {
                return Self::Replaced(code, body);
            }
        } else if status.is_some() {
            return Self::FromApiServer;
        }
        // kube takes a redirect, such as one to a login page, for a success.
        let is_misleading = CODES_THAT_CALLERS_ACT_ON.contains(&code) || code.is_redirection();
        // The API server itself returns some errors as plain text, such as 429.
        let sender = if is_misleading { "a proxy or gateway" } else { "the server" };
        let message = format!("{sender} has returned HTTP {code}");
        let code = if is_misleading { StatusCode::BAD_GATEWAY } else { code };
        let status = json!({
            "kind": "Status",
            "apiVersion": "v1",
            "status": "Failure",
            "code": code.as_u16(),
            "message": message,
        });
        Self::Replaced(code, status.to_string())
    }
}

/// Whether a 404 is about the requested object or its namespace.
fn path_contains_name(name: &str, path: &str) -> bool {
    // Some names are percent-encoded in the path.
    !name.is_empty() && path.split('/').any(|segment| segment == name || segment.contains('%'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_from_a_gateway_never_looks_like_a_missing_or_forbidden_object() {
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
            // Traefik uses the same words as the API server does for an unknown group.
            (404, PV_PATH, "404 page not found\n".to_owned(), Some(502)),
            (
                404,
                "/apis/coordination.k8s.io/v1/leases",
                "404 page not found".to_owned(),
                Some(502),
            ),
            (404, SNAPSHOT_CONTENT_PATH, "404 page not found\n".to_owned(), Some(404)),
            (403, PV_PATH, "<html>secret</html>".to_owned(), Some(502)),
            (302, PV_PATH, String::new(), Some(502)),
            (409, PV_PATH, String::new(), Some(502)),
            (503, PV_PATH, "<html>secret</html>".to_owned(), Some(503)),
            (500, PV_PATH, status(404, "data"), Some(500)),
        ] {
            let code = StatusCode::from_u16(code).unwrap();
            let replaced = match ErrorResponse::classify(code, path, body.as_bytes()) {
                ErrorResponse::FromApiServer => None,
                ErrorResponse::Replaced(code, body) => {
                    assert!(!body.contains("secret"), "{body}");
                    Some(code.as_u16())
                }
            };
            assert_eq!(replaced, expected, "{code} {body}");
        }
    }
}
