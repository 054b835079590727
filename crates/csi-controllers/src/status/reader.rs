//! Lists Kubernetes objects page by page, and records which objects could not be read.
//!
//! Four problems do not fail the whole report: RBAC forbids a list, the cluster lacks an API, the
//! API server cannot serve a custom resource, or an object cannot be parsed. The reader records
//! these problems for `Report::unchecked`, and callers can query whether a list was complete. Any
//! other failure is a [`ReadError`].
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

use crate::api::client::NoCredentialsSent;
use crate::api::error::format_with_causes;
use crate::api::missing_api::is_missing_api;

pub(super) const CORE_API: &str = "/api/v1";
pub(super) const STORAGE_API: &str = "/apis/storage.k8s.io/v1";

/// The response format that has the full objects.
const OBJECTS_FORMAT: ResponseFormat =
    ResponseFormat { accept: "application/json", extra_query: "", page_size: 500 };
/// The response format that has only the table rows that `kubectl get` prints.
const TABLE_FORMAT: ResponseFormat = ResponseFormat {
    accept: "application/json;as=Table;v=v1;g=meta.k8s.io",
    extra_query: "&includeObject=None",
    page_size: 5000,
};
/// The response format that has the table rows of `kubectl get` and each object's metadata.
const TABLE_WITH_METADATA_FORMAT: ResponseFormat =
    ResponseFormat { extra_query: "&includeObject=Metadata", page_size: 500, ..TABLE_FORMAT };

/// The largest number of unparsable objects that the status report lists by name for one resource.
const MAX_UNPARSABLE_NAMES: usize = 10;

/// The error that [`read`](super::read) returns if the API server is unreachable or returns an
/// error, or if RBAC forbids all `list` requests.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ReadError(String);

/// The resource, namespace and selectors of a `list` request to the API server.
#[derive(Clone, Copy)]
pub(super) struct ListRequest<'a> {
    /// The URL path of the API group and version, such as `/apis/apps/v1`.
    api_path: &'static str,
    /// The plural name of the resource, such as `pods`.
    plural: &'static str,
    namespace: Option<&'a str>,
    field_selector: Option<&'a str>,
    label_selector: Option<&'a str>,
    /// Whether to retry in the client's default namespace if RBAC forbids the cluster-wide list.
    falls_back_to_default_namespace: bool,
    /// Whether the labels and annotations of each object are requested too, if the list is read as
    /// a `kubectl get` table.
    includes_row_metadata: bool,
    /// Whether the resource is defined by a CRD, so that it can be missing or broken in a healthy
    /// cluster.
    is_custom_resource: bool,
}

/// A client that lists objects for the status report, and records what it could not read.
pub(super) struct ClusterReader {
    client: Client,
    /// The timeout for reading one page of a list.
    timeout: Duration,
    /// The API server's time, from the `Date` header of the first successful response.
    server_time: OnceLock<Timestamp>,
    /// The messages for the status report that tell the user what could not be checked.
    unchecked: Mutex<BTreeSet<String>>,
    /// The resources that could not be listed in all or some namespaces, because RBAC forbids the
    /// list, or because the API is missing or broken.
    unlisted_resources: Mutex<BTreeSet<&'static str>>,
    /// The objects that could not be parsed, as `namespace/name`, by resource.
    unparsable_objects: Mutex<BTreeMap<&'static str, BTreeSet<String>>>,
}

/// Whether the objects of a custom resource could be listed, and if not, why.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum CrdListResult {
    Listed,
    Forbidden,
    /// The CRD is not installed in the cluster.
    Missing,
    /// The API server cannot serve the objects, for example because a conversion webhook is down.
    Broken,
}

/// Whether the API server allowed a `list` request.
#[derive(PartialEq)]
enum ListAccess {
    Allowed,
    Forbidden,
    /// The cluster does not have the API. The string is the error message, which names the API.
    MissingApi(String),
    /// The API server cannot serve this custom resource. The string is the cause.
    Broken(String),
}

/// The API server's response to the request for one page of a list.
enum PageResponse {
    /// The JSON body of the page.
    Body(Vec<u8>),
    /// The API server returned no page, because the list is forbidden, or its API is missing or
    /// broken.
    Refused(ListAccess),
}

/// The request parameters that select whether the API server returns full objects or a table.
struct ResponseFormat {
    /// The value of the `Accept` header.
    accept: &'static str,
    /// The text to append to the query string of the URL.
    extra_query: &'static str,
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

/// The name and namespace of an object. If the full object cannot be parsed, this type is parsed
/// instead, so that the error message can name the object.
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
    pub(super) fn new(api_path: &'static str, plural: &'static str) -> Self {
        Self {
            api_path,
            plural,
            namespace: None,
            field_selector: None,
            label_selector: None,
            falls_back_to_default_namespace: false,
            includes_row_metadata: false,
            is_custom_resource: false,
        }
    }

    pub(super) fn namespace(self, namespace: &'a str) -> Self {
        Self { namespace: Some(namespace), ..self }
    }

    pub(super) fn field_selector(self, selector: &'a str) -> Self {
        Self { field_selector: Some(selector), ..self }
    }

    pub(super) fn label_selector(self, selector: &'a str) -> Self {
        Self { label_selector: Some(selector), ..self }
    }

    /// Makes the request fall back to the namespace of the user's kubeconfig context, if RBAC
    /// forbids listing all namespaces.
    pub(super) fn or_default_namespace(self) -> Self {
        Self { falls_back_to_default_namespace: true, ..self }
    }

    /// Requests the labels and annotations of each object too, if the list is read as a
    /// `kubectl get` table.
    pub(super) fn with_row_metadata(self) -> Self {
        Self { includes_row_metadata: true, ..self }
    }

    /// Builds the HTTP request for one page. `continue_token` is `None` for the first page.
    fn to_http_request(
        self,
        format: &ResponseFormat,
        continue_token: Option<String>,
    ) -> Result<Request<Body>, BoxError> {
        let namespace_path = match self.namespace {
            Some(namespace) => format!("/namespaces/{namespace}"),
            None => String::new(),
        };
        let path = format!("{}{namespace_path}/{}", self.api_path, self.plural);
        let params = ListParams {
            field_selector: self.field_selector.map(str::to_owned),
            label_selector: self.label_selector.map(str::to_owned),
            continue_token,
            ..ListParams::default().limit(format.page_size)
        };
        let plain_request = kube::core::Request::new(path).list(&params)?;
        let uri = format!("{}{}", plain_request.uri(), format.extra_query);
        Ok(Request::get(uri).header(ACCEPT, format.accept).body(Body::empty())?)
    }
}

impl ClusterReader {
    pub(super) fn new(client: Client, timeout: Duration) -> Self {
        Self {
            client,
            timeout,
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
        let mut handle_item = |_columns: &[Value], object| handle(object);
        let mut access = self.read_pages(list, &OBJECTS_FORMAT, &mut handle_item).await?;
        if access == ListAccess::Forbidden && list.falls_back_to_default_namespace {
            self.unlisted_resources.lock().insert(list.plural);
            let namespace = self.client.default_namespace();
            let fallback = list.namespace(namespace);
            access = self.read_pages(fallback, &OBJECTS_FORMAT, &mut handle_item).await?;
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
        api_paths: &[&'static str],
        plural: &'static str,
        mut handle: impl FnMut(T),
    ) -> Result<CrdListResult, ReadError> {
        for api_path in api_paths {
            let list =
                ListRequest { is_custom_resource: true, ..ListRequest::new(api_path, plural) };
            let access = self.read_pages(list, &OBJECTS_FORMAT, |_, object| handle(object)).await?;
            let result = match access {
                ListAccess::MissingApi(_) => continue,
                ListAccess::Allowed => CrdListResult::Listed,
                ListAccess::Forbidden => CrdListResult::Forbidden,
                ListAccess::Broken(_) => CrdListResult::Broken,
            };
            self.record_access(list, access);
            return Ok(result);
        }
        Ok(CrdListResult::Missing)
    }

    /// Reads a list as the table that `kubectl get` prints, and calls `handle` with the named
    /// columns of each row. Returns whether the objects could be listed.
    ///
    /// A column that the API server's table does not have is passed as an empty string.
    pub(super) async fn for_each_row<const N: usize>(
        &self,
        list: ListRequest<'_>,
        column_names: [&str; N],
        mut handle: impl FnMut([&str; N], &RowMetadata),
    ) -> Result<bool, ReadError> {
        let mut column_indices = None;
        let handle_row = |columns: &[Value], row: TableRow| {
            let find_column = |name| columns.iter().position(|column| column["name"] == name);
            let indices = column_indices.get_or_insert_with(|| column_names.map(find_column));
            let cells = indices.map(|index| {
                let cell = index.and_then(|index| row.cells.get(index));
                cell.and_then(Value::as_str).unwrap_or_default()
            });
            let metadata = row.object.unwrap_or_default().metadata;
            handle(cells, &metadata);
        };
        let format =
            if list.includes_row_metadata { &TABLE_WITH_METADATA_FORMAT } else { &TABLE_FORMAT };
        let access = self.read_pages(list, format, handle_row).await?;
        Ok(self.record_access(list, access))
    }

    /// Returns whether no object of a resource was missed so far: RBAC has allowed each list
    /// request, the API exists, and each object could be parsed.
    pub(super) fn has_read_all(&self, plural: &str) -> bool {
        !self.unlisted_resources.lock().contains(plural)
            && !self.unparsable_objects.lock().contains_key(plural)
    }

    /// Returns whether a Kubernetes object possibly exists although no list has returned it. That
    /// is the case if its resource could not be listed, or if the object could not be parsed.
    pub(super) fn may_have_missed(&self, plural: &str, full_name: &str) -> bool {
        self.unlisted_resources.lock().contains(plural) || self.is_unparsable(plural, full_name)
    }

    /// Returns whether the object `namespace/name` was in a list response, but could not be parsed.
    pub(super) fn is_unparsable(&self, plural: &str, full_name: &str) -> bool {
        self.unparsable_objects.lock().get(plural).is_some_and(|names| names.contains(full_name))
    }

    /// Adds a message to the status report's list of things that could not be checked.
    pub(super) fn add_unchecked(&self, message: String) {
        self.unchecked.lock().insert(message);
    }

    /// Returns the sorted messages about everything that could not be read or checked.
    ///
    /// Fails if not a single list has succeeded, which means that RBAC forbids all lists.
    pub(super) fn finish(self) -> Result<Vec<String>, ReadError> {
        if self.server_time.get().is_none() {
            let message = "RBAC forbids all lists; \
                expected permission to list at least csinodes or persistentvolumeclaims";
            return Err(ReadError(message.to_owned()));
        }
        let mut messages = self.unchecked.into_inner();
        for (plural, all_names) in self.unparsable_objects.into_inner() {
            let shown_names: Vec<_> =
                all_names.iter().take(MAX_UNPARSABLE_NAMES).map(String::as_str).collect();
            let more = match all_names.len() - shown_names.len() {
                0 => String::new(),
                count => format!(" and {count} more"),
            };
            let names = shown_names.join(", ");
            messages.insert(format!(
                "{plural}: cannot read {names}{more}: a field has an unexpected value"
            ));
        }
        Ok(Vec::from_iter(messages))
    }

    /// Returns whether a list request was allowed. If RBAC forbids the list, or the cluster lacks
    /// the API, also adds a message about that to the status report.
    fn record_access(&self, list: ListRequest<'_>, access: ListAccess) -> bool {
        match (access, list.namespace) {
            (ListAccess::Allowed, _) => return true,
            (ListAccess::MissingApi(message), _) => self.add_unchecked(message),
            (ListAccess::Broken(cause), _) => {
                self.add_unchecked(format!("{}: not checked: {cause}", list.plural));
            }
            (ListAccess::Forbidden, Some(namespace)) => {
                self.record_forbidden(&format!("{} in namespace {namespace}", list.plural));
            }
            (ListAccess::Forbidden, None) => self.record_forbidden(list.plural),
        }
        self.unlisted_resources.lock().insert(list.plural);
        false
    }

    /// Adds a message to the report which says that RBAC forbids listing the described objects.
    fn record_forbidden(&self, objects: &str) {
        self.add_unchecked(format!("{objects}: not allowed to list them"));
    }

    /// Reads all pages of a list, and calls `handle` for each object or table row.
    ///
    /// If the list is read as a `kubectl get` table, the first argument of `handle` has the column
    /// definitions. An item that cannot be parsed is skipped, and its name is recorded.
    async fn read_pages<T: DeserializeOwned>(
        &self,
        list: ListRequest<'_>,
        format: &ResponseFormat,
        mut handle: impl FnMut(&[Value], T),
    ) -> Result<ListAccess, ReadError> {
        let list_error = |cause| ReadError(format!("cannot list {}: {cause}", list.plural));
        let mut continue_token = None;
        loop {
            let request = self.request_page(list, format, continue_token);
            let Ok(response) = timeout(self.timeout, request).await else {
                let cause = format!("no response within {:?}", self.timeout);
                if list.is_custom_resource {
                    return Ok(ListAccess::Broken(cause));
                }
                return Err(list_error(cause));
            };
            let response = response.map_err(|error| list_error(format_with_causes(&*error)))?;
            let body = match response {
                PageResponse::Body(body) => body,
                PageResponse::Refused(access) => return Ok(access),
            };
            // The parser's error is not shown, because its message quotes the response.
            let page: RawListPage = serde_json::from_slice(&body)
                .map_err(|_| list_error("invalid response: expected a list in JSON".to_owned()))?;
            let columns = page.column_definitions.unwrap_or_default();
            for item in page.items.into_iter().flatten() {
                match serde_json::from_str(item.get()) {
                    Ok(object) => handle(&columns, object),
                    Err(_) => self.record_unparsable(list.plural, item),
                }
            }
            match page.metadata["continue"].as_str() {
                None | Some("") => return Ok(ListAccess::Allowed),
                Some(token) => continue_token = Some(token.to_owned()),
            }
        }
    }

    fn record_unparsable(&self, plural: &'static str, object: &RawValue) {
        let name = full_name_of_raw_object(object);
        self.unparsable_objects.lock().entry(plural).or_default().insert(name);
    }

    /// Requests one page of a list. A forbidden list, a missing API and a broken custom resource
    /// are not errors.
    async fn request_page(
        &self,
        list: ListRequest<'_>,
        format: &ResponseFormat,
        continue_token: Option<String>,
    ) -> Result<PageResponse, BoxError> {
        let request = list.to_http_request(format, continue_token)?;
        let (head, body) = self.client.send(request).await?.into_parts();
        let body = body.collect_bytes().await?;
        match head.status {
            StatusCode::OK => {
                let header = head.headers.get(DATE);
                let date = header.and_then(|text| DateTimeParser::new().parse_timestamp(text).ok());
                self.server_time.get_or_init(|| date.unwrap_or_else(Timestamp::now));
                Ok(PageResponse::Body(body.into()))
            }
            StatusCode::FORBIDDEN => Ok(PageResponse::Refused(ListAccess::Forbidden)),
            StatusCode::UNAUTHORIZED => {
                if let Some(&cause) = head.extensions.get::<NoCredentialsSent>() {
                    return Err(cause.into());
                }
                Err("the credentials were refused; log in again, or run a \
                 kubectl command first, which renews an expired OIDC token"
                    .into())
            }
            code => {
                let status: Status = serde_json::from_slice(&body).unwrap_or_default();
                let is_optional_api = list.is_custom_resource || is_missing_api(&status);
                if code == StatusCode::NOT_FOUND && is_optional_api {
                    return Ok(PageResponse::Refused(ListAccess::MissingApi(status.message)));
                }
                let message =
                    if status.message.is_empty() { "no message" } else { &status.message };
                let cause = format!("{code}: {message}");
                // 502 stands for a gateway's response. The API server returns 429 while it cannot
                // fill its cache of the resource.
                let is_broken = code == StatusCode::TOO_MANY_REQUESTS
                    || (code.is_server_error() && code != StatusCode::BAD_GATEWAY);
                if list.is_custom_resource && is_broken {
                    return Ok(PageResponse::Refused(ListAccess::Broken(cause)));
                }
                Err(cause.into())
            }
        }
    }
}

/// Returns the `namespace/name` of an object in raw JSON, or a placeholder if it has no name.
fn full_name_of_raw_object(object: &RawValue) -> String {
    let Ok(NamedObject { metadata }) = serde_json::from_str(object.get()) else {
        return "an object without a name".to_owned();
    };
    match metadata.namespace {
        Some(namespace) => format!("{namespace}/{}", metadata.name),
        None => metadata.name,
    }
}
