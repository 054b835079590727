//! Distinguishes an API that the cluster lacks from an object that does not exist.
//!
//! The API server returns 404 for both, and its message for a missing API does not name the API.
//! The HTTP client therefore replaces that message, because only the client still knows the path of
//! the request.

use kube::core::Status;
use serde_json::json;

/// The text that marks a 404 response as "the cluster lacks this whole API", as opposed to "this
/// object does not exist". Our HTTP client adds the text to `details.causes` of the response, and
/// leaves the response's `code` and `reason` as in any other 404.
const MISSING_API_CAUSE: &str = "MissingAPI";

/// The Kubernetes version that introduced each API, for the APIs that Kubernetes 1.13 (the first
/// with CSI 1.0) lacks. Each entry has the API version, the resource and the Kubernetes version.
const MIN_KUBERNETES_VERSIONS: [(&str, &str, &str); 6] = [
    ("coordination.k8s.io/v1", "leases", "1.14"),
    ("storage.k8s.io/v1", "csinodes", "1.17"),
    ("storage.k8s.io/v1", "csidrivers", "1.18"),
    ("storage.k8s.io/v1", "csistoragecapacities", "1.24"),
    ("storage.k8s.io/v1", "volumeattributesclasses", "1.34"),
    ("storage.k8s.io/v1beta1", "volumeattributesclasses", "1.31"),
];

/// The API groups whose CRDs are part of external-snapshotter.
const SNAPSHOT_GROUPS: [&str; 2] = ["snapshot.storage.k8s.io", "groupsnapshot.storage.k8s.io"];

/// Returns a replacement for the body of a 404 response if the cluster lacks the whole API. The new
/// body names the API, and tells the user what to install or upgrade. Returns `None` for any other
/// 404 response.
///
/// `path` is the path of the request, without any path prefix that the server's URL has.
pub(super) fn replace_not_found_body(path: &str, body: &[u8]) -> Option<String> {
    let (api, plural) = parse_resource_path(path)?;
    let group = api.split('/').next().unwrap_or_default();
    if !is_unknown_api_response(body, &api) {
        return None;
    }
    let known_version = MIN_KUBERNETES_VERSIONS
        .iter()
        .find(|(known_api, known_plural, _)| *known_api == api && *known_plural == plural);
    let advice = match known_version {
        Some((.., version)) => format!("; this API needs Kubernetes {version} or later"),
        None if SNAPSHOT_GROUPS.contains(&group) => {
            format!("; install the CRD {plural}.{group} from a current external-snapshotter")
        }
        // Every cluster has the other resources of these groups, so the 404 comes from a gateway.
        None if ["v1", "storage.k8s.io"].contains(&group) => return None,
        None => String::new(),
    };
    let status = json!({
        "kind": "Status",
        "apiVersion": "v1",
        "status": "Failure",
        "code": 404,
        "reason": "NotFound",
        "message": format!("the API server does not serve {plural} in {api}{advice}"),
        "details": {"causes": [{"reason": MISSING_API_CAUSE}]},
    });
    Some(status.to_string())
}

/// Whether an error from the API server means that the cluster lacks the whole API, and not only
/// the requested object.
pub(crate) fn is_missing_api(status: &Status) -> bool {
    status
        .details
        .iter()
        .flat_map(|details| &details.causes)
        .any(|cause| cause.reason == MISSING_API_CAUSE)
}

/// Whether the body of a 404 response is what the API server returns for an unknown API.
///
/// The server returns plain text for an unknown group, and a Status for an unknown resource in a
/// known group. The Status for a missing object or namespace differs, because it contains a name.
fn is_unknown_api_response(body: &[u8], api: &str) -> bool {
    match serde_json::from_slice::<Status>(body) {
        Ok(status) => {
            status.message == "the server could not find the requested resource"
                && status.details.is_none_or(|details| details.name.is_empty())
        }
        // Gateways that are written in Go return the same text. Every cluster has these two APIs,
        // so for them the text comes from a gateway.
        Err(_) => {
            body.trim_ascii() == b"404 page not found"
                && !["storage.k8s.io/v1", "coordination.k8s.io/v1"].contains(&api)
        }
    }
}

/// Returns the API version and the resource in a request's path, such as `storage.k8s.io/v1` and
/// `csinodes`.
fn parse_resource_path(path: &str) -> Option<(String, &str)> {
    let segments: Vec<_> = path.split('/').filter(|segment| !segment.is_empty()).collect();
    let (api, rest) = match segments.as_slice() {
        ["api", version, rest @ ..] => ((*version).to_owned(), rest),
        ["apis", group, version, rest @ ..] => (format!("{group}/{version}"), rest),
        _ => return None,
    };
    match rest {
        ["namespaces", _, plural, ..] | [plural, ..] => Some((api, plural)),
        [] => None,
    }
}
