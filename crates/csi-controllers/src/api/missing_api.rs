//! Tells an API that the cluster does not have from an object that does not exist.
//!
//! The API server returns 404 for both, and its message for a missing API names nothing. So the
//! client replaces that message, while it still knows the path of the request.

use kube::core::Status;
use serde_json::json;

/// The cause that marks a replaced response. The response keeps the usual code and reason.
const MISSING_API_CAUSE: &str = "MissingAPI";

/// The first Kubernetes version with each API that is younger than CSI 1.0 (Kubernetes 1.13).
const MIN_KUBERNETES_VERSIONS: [(&str, &str, &str); 5] = [
    ("coordination.k8s.io/v1", "leases", "1.14"),
    ("storage.k8s.io/v1", "csinodes", "1.17"),
    ("storage.k8s.io/v1", "csidrivers", "1.18"),
    ("storage.k8s.io/v1", "csistoragecapacities", "1.24"),
    ("storage.k8s.io/v1", "volumeattributesclasses", "1.34"),
];

/// The API groups whose CRDs are part of external-snapshotter.
const SNAPSHOT_GROUPS: [&str; 2] = ["snapshot.storage.k8s.io", "groupsnapshot.storage.k8s.io"];

/// Returns a new body for a 404 response if it is about a whole API. `path` is the request's path,
/// without the path in the server's URL.
pub(super) fn replace_not_found_body(path: &str, body: &[u8]) -> Option<String> {
    let (api, plural) = parse_resource_path(path)?;
    let group = api.split('/').next().unwrap_or_default();
    if !is_unknown_api_response(body, group) {
        return None;
    }
    let advice = match MIN_KUBERNETES_VERSIONS
        .iter()
        .find(|known| (known.0, known.1) == (api.as_str(), plural))
    {
        Some((.., version)) => format!("; this API needs Kubernetes {version} or later"),
        None if SNAPSHOT_GROUPS.contains(&group) => {
            format!("; install the CRD {plural}.{group} from a current external-snapshotter")
        }
        // Every cluster has the other resources of these groups, so a gateway has responded.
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

/// Whether the request failed because the cluster does not have its API.
pub(crate) fn is_missing_api(status: &Status) -> bool {
    status
        .details
        .iter()
        .flat_map(|details| &details.causes)
        .any(|cause| cause.reason == MISSING_API_CAUSE)
}

/// The server returns plain text for an unknown group, and a Status for an unknown resource in a
/// known group. The Status of a missing object or namespace has a name.
fn is_unknown_api_response(body: &[u8], group: &str) -> bool {
    match serde_json::from_slice::<Status>(body) {
        Ok(status) => {
            status.message == "the server could not find the requested resource"
                && status.details.is_none_or(|details| details.name.is_empty())
        }
        // Gateways that are written in Go use the same words, and every cluster has these groups.
        Err(_) => {
            body.trim_ascii() == b"404 page not found"
                && !["storage.k8s.io", "coordination.k8s.io"].contains(&group)
        }
    }
}

/// The API version and the resource in a path, such as `storage.k8s.io/v1` and `csinodes`.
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
