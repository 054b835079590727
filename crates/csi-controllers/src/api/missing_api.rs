//! Distinguishes an API that the cluster lacks from a gateway's 404.
//!
//! The API server's 404 for a missing API names neither an object nor the API. Its form depends on
//! the Kubernetes version, and gateways send the same forms. The HTTP client therefore asks the API
//! server's discovery whether it serves the resource, and then writes a response that names the API.

use kube::Client;
use kube::core::Status;
use serde::Deserialize;
use serde::de::DeserializeOwned;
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

/// A resource in one version of an API group. The core API is in no group, and is never missing.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct GroupResource {
    /// The API group and its version, such as `storage.k8s.io/v1`.
    pub(crate) api: String,
    pub(crate) plural: String,
}

/// The discovery request that has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DiscoveryError {
    /// The list of all API groups cannot be read.
    #[error(transparent)]
    Groups(kube::Error),
    /// That list has the API version, but the version's own document cannot be read.
    #[error(transparent)]
    Version(kube::Error),
}

impl GroupResource {
    /// Returns the resource of a request's path, which has no prefix of the server's URL.
    pub(super) fn from_path(path: &str) -> Option<Self> {
        let segments: Vec<_> = path.split('/').filter(|segment| !segment.is_empty()).collect();
        let ["apis", group, version, rest @ ..] = segments.as_slice() else { return None };
        let (["namespaces", _, plural, ..] | [plural, ..]) = rest else { return None };
        Some(Self { api: format!("{group}/{version}"), plural: (*plural).to_owned() })
    }

    /// Returns whether the API server's discovery lists this resource.
    ///
    /// # Errors
    ///
    /// Fails if a request fails, or if its response is not a discovery document.
    pub(crate) async fn is_served(&self, client: &Client) -> Result<bool, DiscoveryError> {
        // The groups are listed first, because only a successful response proves anything.
        let GroupList { groups } =
            read_discovery(client, "/apis").await.map_err(DiscoveryError::Groups)?;
        let mut versions = groups.iter().flat_map(|group| group.versions.iter().flatten());
        if !versions.any(|version| version.group_version == self.api) {
            return Ok(false);
        }
        let ResourceList { resources } = read_discovery(client, &format!("/apis/{}", self.api))
            .await
            .map_err(DiscoveryError::Version)?;
        Ok(resources.iter().any(|resource| resource.name == self.plural))
    }

    /// Returns the body of a 404 response that names this missing resource, and tells the user what
    /// to install or upgrade.
    pub(super) fn to_not_found_body(&self) -> String {
        let Self { api, plural } = self;
        let group = api.split('/').next().unwrap_or_default();
        let known_version = MIN_KUBERNETES_VERSIONS
            .iter()
            .find(|(known_api, known_plural, _)| known_api == api && known_plural == plural);
        let advice = match known_version {
            Some((.., version)) => format!("; this API needs Kubernetes {version} or later"),
            None if SNAPSHOT_GROUPS.contains(&group) => {
                format!("; install the CRD {plural}.{group} from a current external-snapshotter")
            }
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
        status.to_string()
    }
}

/// Whether a request's path belongs to the API of snapshots or of group snapshots.
pub(super) fn is_snapshot_api_path(path: &str) -> bool {
    path.split('/').any(|segment| SNAPSHOT_GROUPS.contains(&segment))
}

/// Whether an error from the API server means that the cluster lacks the whole API, and not only
/// the requested object.
pub(crate) fn is_missing_api(status: &Status) -> bool {
    has_cause(status, MISSING_API_CAUSE)
}

/// Whether an error from the API server has this reason in `details.causes`.
pub(super) fn has_cause(status: &Status, reason: &str) -> bool {
    status.details.iter().flat_map(|details| &details.causes).any(|cause| cause.reason == reason)
}

/// The response to `GET /apis`. The type of k8s-openapi would take any JSON object for an empty
/// list.
#[derive(Deserialize)]
struct GroupList {
    groups: Vec<Group>,
}

#[derive(Deserialize)]
struct Group {
    versions: Option<Vec<GroupVersion>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct GroupVersion {
    group_version: String,
}

/// The response to `GET /apis/GROUP/VERSION`.
#[derive(Deserialize)]
struct ResourceList {
    resources: Vec<NamedResource>,
}

#[derive(Deserialize)]
struct NamedResource {
    name: String,
}

/// Reads a discovery document. kube's own methods would log a response that they cannot parse.
async fn read_discovery<T: DeserializeOwned>(client: &Client, path: &str) -> kube::Result<T> {
    let request = http::Request::get(path).body(Vec::new()).map_err(kube::Error::HttpError)?;
    // The parser's error can quote the response.
    serde_json::from_str(&client.request_text(request).await?).map_err(|_| {
        kube::Error::Service(
            format!("a proxy or gateway has replaced the response for {path}").into(),
        )
    })
}
