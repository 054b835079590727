//! Lists Kubernetes objects page by page, and records which objects could not be read.
//!
//! Three problems do not fail the whole report: RBAC forbids a list, the cluster lacks an API, or
//! an object cannot be parsed. The reader records these problems for `Report::unchecked`, and
//! callers can query whether a list was complete. Any other failure is a [`ReadError`].
//!
//! Callers define their own types with the few fields that they need. Nodes and pods are large, so
//! callers can also read them as the tables that `kubectl get` prints.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::time::Duration;

use http::header::{ACCEPT, DATE};
use http::{Request, StatusCode};
use k8s_openapi::jiff::Timestamp;
use k8s_openapi::jiff::fmt::rfc2822::DateTimeParser;
use kube::Client;
use kube::api::ListParams;
use kube::client::Body;
use kube::core::Status;
use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_json::value::RawValue;
use tokio::time::timeout;
use tower::BoxError;

use crate::api::error::format_with_causes;
use crate::api::missing_api::is_missing_api;

pub(super) const CORE_API: &str = "/api/v1";
pub(super) const STORAGE_API: &str = "/apis/storage.k8s.io/v1";

/// The response format that has the full objects.
const OBJECTS_FORMAT: ResponseFormat =
    ResponseFormat { accept: "application/json", query: "", page_size: 500 };
/// The response format that has only the table rows that `kubectl get` prints.
const TABLE_FORMAT: ResponseFormat = ResponseFormat {
    accept: "application/json;as=Table;v=v1;g=meta.k8s.io",
    query: "&includeObject=None",
    page_size: 5000,
};
/// The response format that has the table rows of `kubectl get` and each object's metadata.
const TABLE_WITH_METADATA_FORMAT: ResponseFormat =
    ResponseFormat { query: "&includeObject=Metadata", page_size: 500, ..TABLE_FORMAT };

/// The largest number of unparsable objects that the report names for one resource.
const MAX_UNPARSABLE_NAMES: usize = 10;

/// The error that [`read`](super::read) returns if the API server is unreachable, returns an error,
/// or forbids all lists.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ReadError(String);

/// The resource, namespace and selectors of a `list` request to the API server.
#[derive(Clone, Copy)]
pub(super) struct ListRequest<'a> {
    group: &'static str,
    /// The plural name of the resource, such as `pods`.
    plural: &'static str,
    namespace: Option<&'a str>,
    fields: Option<&'a str>,
    labels: Option<&'a str>,
    or_own: bool,
    with_labels: bool,
    is_custom: bool,
}

/// A client that lists objects for the status report, and records what it could not read.
pub(super) struct ClusterReader {
    client: Client,
    limit: Duration,
    /// The API server's time, from the `Date` header of the first successful response.
    server_time: OnceLock<Timestamp>,
    /// The messages for the report that say what could not be checked.
    unchecked: Mutex<BTreeSet<String>>,
    /// The resources that could not be listed in all or some namespaces, because RBAC forbids the
    /// list or the cluster lacks the API.
    unlisted_resources: Mutex<BTreeSet<&'static str>>,
    /// The objects that could not be parsed, as `namespace/name`, by resource.
    unparsable_objects: Mutex<BTreeMap<&'static str, BTreeSet<String>>>,
}

/// The result of listing a custom resource.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum CrdListResult {
    Listed,
    Forbidden,
    /// The CRD is not installed in the cluster.
    Missing,
}

/// Whether the API server allowed a `list` request.
#[derive(PartialEq)]
enum ListAccess {
    Allowed,
    Forbidden,
    /// The cluster does not have the API. The string is the error message, which names the API.
    MissingApi(String),
}

/// The request parameters that select whether the API server returns full objects or a table.
struct ResponseFormat {
    /// The value of the `Accept` header.
    accept: &'static str,
    query: &'static str,
    page_size: u32,
}

/// One page of a list or table, whose items are not parsed yet.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawListPage<'a> {
    metadata: Value,
    /// The objects or table rows as raw JSON. Each item is parsed separately, so that one invalid
    /// object does not hide the other objects.
    #[serde(alias = "rows", borrow)]
    items: Option<Vec<&'a RawValue>>,
    column_definitions: Option<Vec<Value>>,
}

/// An object of which only the name is parsed, to report that the full object cannot be parsed.
#[derive(Deserialize)]
struct NamedObject {
    metadata: NamespacedName,
}

#[derive(Deserialize)]
struct NamespacedName {
    namespace: Option<String>,
    name: String,
}

#[derive(Deserialize)]
struct TableRow {
    cells: Vec<Value>,
    object: Option<TableRowObject>,
}

#[derive(Default, Deserialize)]
struct TableRowObject {
    metadata: RowMetadata,
}

/// The labels and annotations of the object in a table row. Both are empty unless the request used
/// [`ListRequest::with_row_metadata`].
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct RowMetadata {
    pub(super) labels: BTreeMap<String, String>,
    pub(super) annotations: BTreeMap<String, String>,
}

impl<'a> ListRequest<'a> {
    /// Creates a request for all objects of a resource in all namespaces.
    pub(super) fn new(group: &'static str, plural: &'static str) -> Self {
        let (or_own, with_labels, is_custom) = (false, false, false);
        Self {
            group,
            plural,
            namespace: None,
            fields: None,
            labels: None,
            or_own,
            with_labels,
            is_custom,
        }
    }

    pub(super) fn namespace(self, namespace: &'a str) -> Self {
        Self { namespace: Some(namespace), ..self }
    }

    pub(super) fn field_selector(self, selector: &'a str) -> Self {
        Self { fields: Some(selector), ..self }
    }

    pub(super) fn label_selector(self, selector: &'a str) -> Self {
        Self { labels: Some(selector), ..self }
    }

    /// Makes the request fall back to the namespace of the user's kubeconfig context, if RBAC
    /// forbids listing all namespaces.
    pub(super) fn or_default_namespace(self) -> Self {
        Self { or_own: true, ..self }
    }

    /// Makes a table include the labels and annotations of the object in each row.
    pub(super) fn with_row_metadata(self) -> Self {
        Self { with_labels: true, ..self }
    }

    fn request(
        &self,
        format: &ResponseFormat,
        token: Option<String>,
    ) -> Result<Request<Body>, BoxError> {
        let namespace = self.namespace.map(|it| format!("/namespaces/{it}")).unwrap_or_default();
        let path = format!("{}{namespace}/{}", self.group, self.plural);
        let query = ListParams {
            field_selector: self.fields.map(str::to_owned),
            label_selector: self.labels.map(str::to_owned),
            continue_token: token,
            ..ListParams::default().limit(format.page_size)
        };
        let uri = format!("{}{}", kube::core::Request::new(path).list(&query)?.uri(), format.query);
        Ok(Request::get(uri).header(ACCEPT, format.accept).body(Body::empty())?)
    }
}

impl ClusterReader {
    pub(super) fn new(client: Client, limit: Duration) -> Self {
        Self {
            client,
            limit,
            server_time: OnceLock::new(),
            unchecked: Mutex::default(),
            unlisted_resources: Mutex::default(),
            unparsable_objects: Mutex::default(),
        }
    }

    /// Returns the API server's time at its first successful response, or the local time before
    /// that response. The server's time is preferred, because a laptop's clock can be far off.
    pub(super) fn now(&self) -> Timestamp {
        self.server_time.get().copied().unwrap_or_else(Timestamp::now)
    }

    /// Calls `handle` for each object of a list, and returns whether the objects could be listed.
    ///
    /// The result is `false` if RBAC forbids the list or the cluster lacks the API.
    pub(super) async fn for_each_object<T: DeserializeOwned>(
        &self,
        list: ListRequest<'_>,
        mut handle: impl FnMut(T),
    ) -> Result<bool, ReadError> {
        let mut handle = |_: &[Value], object| handle(object);
        let mut access = self.read_pages(list, &OBJECTS_FORMAT, &mut handle).await?;
        if access == ListAccess::Forbidden && list.or_own {
            self.unlisted_resources.lock().insert(list.plural);
            let namespace = self.client.default_namespace();
            access =
                self.read_pages(list.namespace(namespace), &OBJECTS_FORMAT, &mut handle).await?;
            if access == ListAccess::Allowed {
                self.record_forbidden(&format!("{} outside namespace {namespace}", list.plural));
            }
        }
        Ok(self.record_access(list, access))
    }

    /// Calls `handle` for each object of a custom resource. `api_paths` has one path for each API
    /// version of the resource, and the first version that the cluster serves is used.
    pub(super) async fn for_each_custom_object<T: DeserializeOwned>(
        &self,
        groups: &[&'static str],
        plural: &'static str,
        mut handle: impl FnMut(T),
    ) -> Result<CrdListResult, ReadError> {
        for group in groups {
            let list = ListRequest { is_custom: true, ..ListRequest::new(group, plural) };
            match self.read_pages(list, &OBJECTS_FORMAT, |_, object| handle(object)).await? {
                ListAccess::MissingApi(_) => {}
                access => {
                    let is_allowed = self.record_access(list, access);
                    return Ok(if is_allowed {
                        CrdListResult::Listed
                    } else {
                        CrdListResult::Forbidden
                    });
                }
            }
        }
        Ok(CrdListResult::Missing)
    }

    /// Reads a list as a table, and calls `handle` with the named columns of each row. Returns
    /// whether the objects could be listed.
    ///
    /// A column that the API server's table does not have is passed as an empty string.
    pub(super) async fn for_each_row<const N: usize>(
        &self,
        list: ListRequest<'_>,
        names: [&str; N],
        mut handle: impl FnMut([&str; N], &RowMetadata),
    ) -> Result<bool, ReadError> {
        let mut indices = None;
        let handle = |columns: &[Value], row: TableRow| {
            let find = |name| columns.iter().position(|it| it["name"] == name);
            let indices = indices.get_or_insert_with(|| names.map(find));
            let cell = |index: Option<usize>| row.cells.get(index?)?.as_str();
            let labels = row.object.unwrap_or_default().metadata;
            handle(indices.map(|index| cell(index).unwrap_or_default()), &labels);
        };
        let format = if list.with_labels { &TABLE_WITH_METADATA_FORMAT } else { &TABLE_FORMAT };
        Ok(self.record_access(list, self.read_pages(list, format, handle).await?))
    }

    /// Returns whether all lists of a resource so far were allowed and had no unparsable object.
    pub(super) fn has_read_all(&self, plural: &str) -> bool {
        !self.unlisted_resources.lock().contains(plural)
            && !self.unparsable_objects.lock().contains_key(plural)
    }

    /// Returns whether an object may exist although no list has returned it, because a list of its
    /// resource was refused or the object could not be parsed.
    pub(super) fn may_have_missed(&self, plural: &str, key: &str) -> bool {
        self.unlisted_resources.lock().contains(plural) || self.is_unparsable(plural, key)
    }

    /// Returns whether a list contained the object `namespace/name`, but could not parse it.
    pub(super) fn is_unparsable(&self, plural: &str, key: &str) -> bool {
        self.unparsable_objects.lock().get(plural).is_some_and(|keys| keys.contains(key))
    }

    /// Adds a message to the report's list of things that could not be checked.
    pub(super) fn add_unchecked(&self, line: String) {
        self.unchecked.lock().insert(line);
    }

    /// Returns the sorted messages about everything that could not be read or checked.
    ///
    /// Fails if not a single list has succeeded, which means that RBAC forbids all lists.
    pub(super) fn finish(self) -> Result<Vec<String>, ReadError> {
        if self.server_time.get().is_none() {
            let message = "RBAC forbids all lists; expected permission to list at least csinodes or persistentvolumeclaims";
            return Err(ReadError(message.to_owned()));
        }
        let mut lines = self.unchecked.into_inner();
        for (plural, keys) in self.unparsable_objects.into_inner() {
            let names: Vec<_> =
                keys.iter().take(MAX_UNPARSABLE_NAMES).map(String::as_str).collect();
            let more = match keys.len() - names.len() {
                0 => String::new(),
                more => format!(" and {more} more"),
            };
            let names = names.join(", ");
            lines.insert(format!(
                "{plural}: cannot read {names}{more}: a field has an unexpected value"
            ));
        }
        Ok(Vec::from_iter(lines))
    }

    /// Returns whether a list was allowed. If the list was refused, records the refusal for the
    /// report.
    fn record_access(&self, list: ListRequest<'_>, access: ListAccess) -> bool {
        match (access, list.namespace) {
            (ListAccess::Allowed, _) => return true,
            (ListAccess::MissingApi(message), _) => _ = self.unchecked.lock().insert(message),
            (ListAccess::Forbidden, Some(namespace)) => {
                self.record_forbidden(&format!("{} in namespace {namespace}", list.plural));
            }
            (ListAccess::Forbidden, None) => self.record_forbidden(list.plural),
        }
        self.unlisted_resources.lock().insert(list.plural);
        false
    }

    /// Adds a message to the report which says that RBAC forbids listing the described objects.
    fn record_forbidden(&self, what: &str) {
        self.unchecked.lock().insert(format!("{what}: not allowed to list them"));
    }

    /// Reads all pages of a list, and calls `handle` for each object or table row.
    ///
    /// The first argument of `handle` has the column definitions if the page is a table. An item
    /// that cannot be parsed is skipped, and its name is recorded.
    async fn read_pages<T: DeserializeOwned>(
        &self,
        list: ListRequest<'_>,
        format: &ResponseFormat,
        mut handle: impl FnMut(&[Value], T),
    ) -> Result<ListAccess, ReadError> {
        let failed = |error| ReadError(format!("cannot list {}: {error}", list.plural));
        let mut token = None;
        loop {
            let body = match timeout(self.limit, self.get(list, format, token)).await {
                Ok(Ok(Ok(body))) => body,
                Ok(Ok(Err(access))) => return Ok(access),
                Ok(Err(error)) => return Err(failed(format_with_causes(&*error))),
                Err(_) => return Err(failed(format!("no response within {:?}", self.limit))),
            };
            // The parser's messages quote the response, so they are not shown.
            let page: RawListPage = serde_json::from_slice(&body)
                .map_err(|_| failed("invalid response: expected a list in JSON".to_owned()))?;
            let columns = page.column_definitions.unwrap_or_default();
            for item in page.items.into_iter().flatten() {
                match serde_json::from_str(item.get()) {
                    Ok(object) => handle(&columns, object),
                    Err(_) => {
                        self.unparsable_objects
                            .lock()
                            .entry(list.plural)
                            .or_default()
                            .insert(key(item));
                    }
                }
            }
            match page.metadata["continue"].as_str() {
                None | Some("") => return Ok(ListAccess::Allowed),
                Some(next) => token = Some(next.to_owned()),
            }
        }
    }

    /// The body of a page, or why there is none.
    async fn get(
        &self,
        list: ListRequest<'_>,
        format: &ResponseFormat,
        token: Option<String>,
    ) -> Result<Result<Vec<u8>, ListAccess>, BoxError> {
        let request = list.request(format, token)?;
        let (head, body) = self.client.send(request).await?.into_parts();
        let body = body.collect_bytes().await?;
        match head.status {
            StatusCode::OK => {
                let date = head.headers.get(DATE);
                let date = date.and_then(|it| DateTimeParser::new().parse_timestamp(it).ok());
                self.server_time.get_or_init(|| date.unwrap_or_else(Timestamp::now));
                Ok(Ok(body.into()))
            }
            StatusCode::FORBIDDEN => Ok(Err(ListAccess::Forbidden)),
            StatusCode::UNAUTHORIZED => Err("the credentials were refused; log in again".into()),
            code => {
                let status: Status = serde_json::from_slice(&body).unwrap_or_default();
                // A server without the core API is not an API server.
                let is_optional =
                    list.is_custom || (list.group != CORE_API && is_missing_api(&status));
                if code == StatusCode::NOT_FOUND && is_optional {
                    return Ok(Err(ListAccess::MissingApi(status.message)));
                }
                let message =
                    if status.message.is_empty() { "no message" } else { &status.message };
                Err(format!("{code}: {message}").into())
            }
        }
    }
}

fn key(object: &RawValue) -> String {
    match serde_json::from_str(object.get()).map(|named: NamedObject| named.metadata) {
        Ok(NamespacedName { namespace: Some(namespace), name }) => format!("{namespace}/{name}"),
        Ok(NamespacedName { namespace: None, name }) => name,
        Err(_) => "an object without a name".to_owned(),
    }
}
