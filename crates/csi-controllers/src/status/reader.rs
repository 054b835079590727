//! Lists objects page by page, and notes what RBAC forbids and which APIs the cluster does not have.
//!
//! Callers name the few fields that they need in their own types. Nodes and pods are large, so they are
//! read as the tables that `kubectl get` prints.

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

const OBJECTS_FORMAT: ResponseFormat =
    ResponseFormat { accept: "application/json", query: "", page_size: 500 };
const TABLE_FORMAT: ResponseFormat = ResponseFormat {
    accept: "application/json;as=Table;v=v1;g=meta.k8s.io",
    query: "&includeObject=None",
    page_size: 5000,
};
const TABLE_WITH_METADATA_FORMAT: ResponseFormat =
    ResponseFormat { query: "&includeObject=Metadata", page_size: 500, ..TABLE_FORMAT };

/// How many unreadable objects of a resource are named.
const MAX_UNPARSABLE_NAMES: usize = 10;

/// Error returned when the API server cannot be reached, fails, or allows nothing.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ReadError(String);

/// Which objects to list.
#[derive(Clone, Copy)]
pub(super) struct ListRequest<'a> {
    group: &'static str,
    plural: &'static str,
    namespace: Option<&'a str>,
    fields: Option<&'a str>,
    labels: Option<&'a str>,
    or_own: bool,
    with_labels: bool,
    is_custom: bool,
}

/// Its methods return whether the list could be read.
pub(super) struct ClusterReader {
    client: Client,
    limit: Duration,
    /// From the first answer with a list.
    server_time: OnceLock<Timestamp>,
    unchecked: Mutex<BTreeSet<String>>,
    /// The resources that RBAC has hidden, in all or in some namespaces.
    unlisted_resources: Mutex<BTreeSet<&'static str>>,
    /// The objects that could not be parsed, as `namespace/name` for each resource.
    unparsable_objects: Mutex<BTreeMap<&'static str, BTreeSet<String>>>,
}

/// The result of listing a custom resource.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum CrdListResult {
    Listed,
    Forbidden,
    /// The cluster does not have the CRD.
    Missing,
}

#[derive(PartialEq)]
enum ListAccess {
    Allowed,
    Forbidden,
    /// With the message that names the API.
    MissingApi(String),
}

struct ResponseFormat {
    accept: &'static str,
    query: &'static str,
    page_size: u32,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawListPage<'a> {
    metadata: Value,
    /// Each is parsed by itself, so that one invalid object does not hide the others.
    #[serde(alias = "rows", borrow)]
    items: Option<Vec<&'a RawValue>>,
    column_definitions: Option<Vec<Value>>,
}

/// The name of an object that cannot be parsed as a whole.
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

/// The metadata of a row. It is empty without [`ListRequest::with_row_metadata`].
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct RowMetadata {
    pub(super) labels: BTreeMap<String, String>,
    pub(super) annotations: BTreeMap<String, String>,
}

impl<'a> ListRequest<'a> {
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

    /// Falls back to the namespace of the user's context if all namespaces are forbidden.
    pub(super) fn or_default_namespace(self) -> Self {
        Self { or_own: true, ..self }
    }

    /// Fills the labels of each row.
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

    /// The time of the API server, because the clock of a laptop can be far off.
    pub(super) fn now(&self) -> Timestamp {
        self.server_time.get().copied().unwrap_or_else(Timestamp::now)
    }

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

    /// Lists a custom resource in the first of some versions that exists.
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

    /// Hands over some columns of each row. A column that the server does not have is empty.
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

    /// Whether the lists of a resource so far have shown every object.
    pub(super) fn has_read_all(&self, plural: &str) -> bool {
        !self.unlisted_resources.lock().contains(plural)
            && !self.unparsable_objects.lock().contains_key(plural)
    }

    /// Whether an object that no list has shown may exist all the same.
    pub(super) fn may_have_missed(&self, plural: &str, key: &str) -> bool {
        self.unlisted_resources.lock().contains(plural) || self.is_unparsable(plural, key)
    }

    pub(super) fn is_unparsable(&self, plural: &str, key: &str) -> bool {
        self.unparsable_objects.lock().get(plural).is_some_and(|keys| keys.contains(key))
    }

    /// Adds a line to what could not be checked.
    pub(super) fn add_unchecked(&self, line: String) {
        self.unchecked.lock().insert(line);
    }

    /// Returns what could not be read, or an error if RBAC forbids everything.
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

    fn record_forbidden(&self, what: &str) {
        self.unchecked.lock().insert(format!("{what}: not allowed to list them"));
    }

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
