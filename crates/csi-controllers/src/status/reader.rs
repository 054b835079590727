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

use crate::api::error::with_causes;
use crate::api::missing_api::is_missing_api;

pub(super) const CORE: &str = "/api/v1";
pub(super) const STORAGE: &str = "/apis/storage.k8s.io/v1";

const OBJECTS: Format = Format { accept: "application/json", query: "", page_size: 500 };
const TABLE: Format = Format {
    accept: "application/json;as=Table;v=v1;g=meta.k8s.io",
    query: "&includeObject=None",
    page_size: 5000,
};
const LABELED_TABLE: Format = Format { query: "&includeObject=Metadata", page_size: 500, ..TABLE };

/// How many unreadable objects of a resource are named.
const MAX_NAMES: usize = 10;

/// Error returned when the API server cannot be reached, fails, or allows nothing.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ReadError(String);

/// Which objects to list.
#[derive(Clone, Copy)]
pub(super) struct List<'a> {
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
pub(super) struct Reader {
    client: Client,
    limit: Duration,
    /// From the first answer with a list.
    server_time: OnceLock<Timestamp>,
    unchecked: Mutex<BTreeSet<String>>,
    /// The resources that RBAC has hidden, in all or in some namespaces.
    hidden: Mutex<BTreeSet<&'static str>>,
    /// The objects that could not be parsed, as `namespace/name` for each resource.
    unreadable: Mutex<BTreeMap<&'static str, BTreeSet<String>>>,
}

/// The result of listing a custom resource.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Custom {
    Listed,
    Forbidden,
    /// The cluster does not have the CRD.
    Missing,
}

#[derive(PartialEq)]
enum Access {
    Allowed,
    Forbidden,
    /// With the message that names the API.
    MissingApi(String),
}

struct Format {
    accept: &'static str,
    query: &'static str,
    page_size: u32,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Page<'a> {
    metadata: Value,
    /// Each is parsed by itself, so that one invalid object does not hide the others.
    #[serde(alias = "rows", borrow)]
    items: Option<Vec<&'a RawValue>>,
    column_definitions: Option<Vec<Value>>,
}

/// The name of an object that cannot be parsed as a whole.
#[derive(Deserialize)]
struct Named {
    metadata: Name,
}

#[derive(Deserialize)]
struct Name {
    namespace: Option<String>,
    name: String,
}

#[derive(Deserialize)]
struct Row {
    cells: Vec<Value>,
    object: Option<RowObject>,
}

#[derive(Default, Deserialize)]
struct RowObject {
    metadata: Labels,
}

/// The metadata of a row. It is empty without [`List::with_labels`].
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Labels {
    pub(super) labels: BTreeMap<String, String>,
    pub(super) annotations: BTreeMap<String, String>,
}

impl<'a> List<'a> {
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

    pub(super) fn fields(self, selector: &'a str) -> Self {
        Self { fields: Some(selector), ..self }
    }

    pub(super) fn labels(self, selector: &'a str) -> Self {
        Self { labels: Some(selector), ..self }
    }

    /// Falls back to the namespace of the user's context if all namespaces are forbidden.
    pub(super) fn or_own(self) -> Self {
        Self { or_own: true, ..self }
    }

    /// Fills the labels of each row.
    pub(super) fn with_labels(self) -> Self {
        Self { with_labels: true, ..self }
    }

    fn request(&self, format: &Format, token: Option<String>) -> Result<Request<Body>, BoxError> {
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

impl Reader {
    pub(super) fn new(client: Client, limit: Duration) -> Self {
        Self {
            client,
            limit,
            server_time: OnceLock::new(),
            unchecked: Mutex::default(),
            hidden: Mutex::default(),
            unreadable: Mutex::default(),
        }
    }

    /// The time of the API server, because the clock of a laptop can be far off.
    pub(super) fn now(&self) -> Timestamp {
        self.server_time.get().copied().unwrap_or_else(Timestamp::now)
    }

    pub(super) async fn objects<T: DeserializeOwned>(
        &self,
        list: List<'_>,
        mut handle: impl FnMut(T),
    ) -> Result<bool, ReadError> {
        let mut handle = |_: &[Value], object| handle(object);
        let mut access = self.pages(list, &OBJECTS, &mut handle).await?;
        if access == Access::Forbidden && list.or_own {
            self.hidden.lock().insert(list.plural);
            let namespace = self.client.default_namespace();
            access = self.pages(list.namespace(namespace), &OBJECTS, &mut handle).await?;
            if access == Access::Allowed {
                self.forbidden(&format!("{} outside namespace {namespace}", list.plural));
            }
        }
        Ok(self.note(list, access))
    }

    /// Lists a custom resource in the first of some versions that exists.
    pub(super) async fn custom<T: DeserializeOwned>(
        &self,
        groups: &[&'static str],
        plural: &'static str,
        mut handle: impl FnMut(T),
    ) -> Result<Custom, ReadError> {
        for group in groups {
            let list = List { is_custom: true, ..List::new(group, plural) };
            match self.pages(list, &OBJECTS, |_, object| handle(object)).await? {
                Access::MissingApi(_) => {}
                access => {
                    let is_allowed = self.note(list, access);
                    return Ok(if is_allowed { Custom::Listed } else { Custom::Forbidden });
                }
            }
        }
        Ok(Custom::Missing)
    }

    /// Hands over some columns of each row. A column that the server does not have is empty.
    pub(super) async fn rows<const N: usize>(
        &self,
        list: List<'_>,
        names: [&str; N],
        mut handle: impl FnMut([&str; N], &Labels),
    ) -> Result<bool, ReadError> {
        let mut indices = None;
        let handle = |columns: &[Value], row: Row| {
            let find = |name| columns.iter().position(|it| it["name"] == name);
            let indices = indices.get_or_insert_with(|| names.map(find));
            let cell = |index: Option<usize>| row.cells.get(index?)?.as_str();
            let labels = row.object.unwrap_or_default().metadata;
            handle(indices.map(|index| cell(index).unwrap_or_default()), &labels);
        };
        let format = if list.with_labels { &LABELED_TABLE } else { &TABLE };
        Ok(self.note(list, self.pages(list, format, handle).await?))
    }

    /// Whether the lists of a resource so far have shown every object.
    pub(super) fn is_complete(&self, plural: &str) -> bool {
        !self.hidden.lock().contains(plural) && !self.unreadable.lock().contains_key(plural)
    }

    /// Whether an object that no list has shown may exist all the same.
    pub(super) fn may_have_missed(&self, plural: &str, key: &str) -> bool {
        self.hidden.lock().contains(plural) || self.is_unreadable(plural, key)
    }

    pub(super) fn is_unreadable(&self, plural: &str, key: &str) -> bool {
        self.unreadable.lock().get(plural).is_some_and(|keys| keys.contains(key))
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
        for (plural, keys) in self.unreadable.into_inner() {
            let names: Vec<_> = keys.iter().take(MAX_NAMES).map(String::as_str).collect();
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

    fn note(&self, list: List<'_>, access: Access) -> bool {
        match (access, list.namespace) {
            (Access::Allowed, _) => return true,
            (Access::MissingApi(message), _) => _ = self.unchecked.lock().insert(message),
            (Access::Forbidden, Some(namespace)) => {
                self.forbidden(&format!("{} in namespace {namespace}", list.plural));
            }
            (Access::Forbidden, None) => self.forbidden(list.plural),
        }
        self.hidden.lock().insert(list.plural);
        false
    }

    fn forbidden(&self, what: &str) {
        self.unchecked.lock().insert(format!("{what}: not allowed to list them"));
    }

    async fn pages<T: DeserializeOwned>(
        &self,
        list: List<'_>,
        format: &Format,
        mut handle: impl FnMut(&[Value], T),
    ) -> Result<Access, ReadError> {
        let failed = |error| ReadError(format!("cannot list {}: {error}", list.plural));
        let mut token = None;
        loop {
            let body = match timeout(self.limit, self.get(list, format, token)).await {
                Ok(Ok(Ok(body))) => body,
                Ok(Ok(Err(access))) => return Ok(access),
                Ok(Err(error)) => return Err(failed(with_causes(&*error))),
                Err(_) => return Err(failed(format!("no response within {:?}", self.limit))),
            };
            // The parser's messages quote the response, so they are not shown.
            let page: Page = serde_json::from_slice(&body)
                .map_err(|_| failed("invalid response: expected a list in JSON".to_owned()))?;
            let columns = page.column_definitions.unwrap_or_default();
            for item in page.items.into_iter().flatten() {
                match serde_json::from_str(item.get()) {
                    Ok(object) => handle(&columns, object),
                    Err(_) => {
                        self.unreadable.lock().entry(list.plural).or_default().insert(key(item));
                    }
                }
            }
            match page.metadata["continue"].as_str() {
                None | Some("") => return Ok(Access::Allowed),
                Some(next) => token = Some(next.to_owned()),
            }
        }
    }

    /// The body of a page, or why there is none.
    async fn get(
        &self,
        list: List<'_>,
        format: &Format,
        token: Option<String>,
    ) -> Result<Result<Vec<u8>, Access>, BoxError> {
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
            StatusCode::FORBIDDEN => Ok(Err(Access::Forbidden)),
            StatusCode::UNAUTHORIZED => Err("the credentials were refused; log in again".into()),
            code => {
                let status: Status = serde_json::from_slice(&body).unwrap_or_default();
                // A server without the core API is not an API server.
                let is_optional = list.is_custom || (list.group != CORE && is_missing_api(&status));
                if code == StatusCode::NOT_FOUND && is_optional {
                    return Ok(Err(Access::MissingApi(status.message)));
                }
                let message =
                    if status.message.is_empty() { "no message" } else { &status.message };
                Err(format!("{code}: {message}").into())
            }
        }
    }
}

fn key(object: &RawValue) -> String {
    match serde_json::from_str(object.get()).map(|named: Named| named.metadata) {
        Ok(Name { namespace: Some(namespace), name }) => format!("{namespace}/{name}"),
        Ok(Name { namespace: None, name }) => name,
        Err(_) => "an object without a name".to_owned(),
    }
}
