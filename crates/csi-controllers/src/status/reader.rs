//! Lists objects page by page, and notes what RBAC forbids.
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
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use tokio::time::timeout;
use tower::BoxError;

use crate::api::error::with_causes;

pub(super) const CORE: &str = "/api/v1";
pub(super) const STORAGE: &str = "/apis/storage.k8s.io/v1";

const OBJECTS: Format = Format { accept: "application/json", query: "", page_size: 500 };
const TABLE: Format = Format {
    accept: "application/json;as=Table;v=v1;g=meta.k8s.io",
    query: "&includeObject=None",
    page_size: 5000,
};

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
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Metadata {
    pub(super) name: String,
    pub(super) namespace: String,
    pub(super) uid: String,
    pub(super) annotations: BTreeMap<String, String>,
    pub(super) creation_timestamp: Option<Timestamp>,
    pub(super) deletion_timestamp: Option<Timestamp>,
}

/// A time that any program may have written. None if it is missing or out of range, as 9999-12-31 is.
#[derive(Clone, Copy, Default)]
pub(super) struct Time(pub(super) Option<Timestamp>);

/// Its methods return whether the list was allowed.
pub(super) struct Reader {
    client: Client,
    limit: Duration,
    /// From the first answer with a list.
    server_time: OnceLock<Timestamp>,
    unchecked: Mutex<BTreeSet<String>>,
}

struct Format {
    accept: &'static str,
    query: &'static str,
    page_size: u32,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Page<T> {
    metadata: Value,
    #[serde(alias = "rows")]
    items: Option<Vec<T>>,
    column_definitions: Option<Vec<Value>>,
}

#[derive(Deserialize)]
struct Row {
    cells: Vec<Value>,
}

impl<'de> Deserialize<'de> for Time {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        Ok(Self(Option::<String>::deserialize(input)?.and_then(|it| it.parse().ok())))
    }
}

impl<'a> List<'a> {
    pub(super) fn new(group: &'static str, plural: &'static str) -> Self {
        Self { group, plural, namespace: None, fields: None }
    }

    pub(super) fn namespace(self, namespace: &'a str) -> Self {
        Self { namespace: Some(namespace), ..self }
    }

    pub(super) fn fields(self, selector: &'a str) -> Self {
        Self { fields: Some(selector), ..self }
    }

    fn request(&self, format: &Format, token: Option<String>) -> Result<Request<Body>, BoxError> {
        let namespace = self.namespace.map(|it| format!("/namespaces/{it}")).unwrap_or_default();
        let path = format!("{}{namespace}/{}", self.group, self.plural);
        let query = ListParams {
            field_selector: self.fields.map(str::to_owned),
            continue_token: token,
            ..ListParams::default().limit(format.page_size)
        };
        let uri = format!("{}{}", kube::core::Request::new(path).list(&query)?.uri(), format.query);
        Ok(Request::get(uri).header(ACCEPT, format.accept).body(Body::empty())?)
    }
}

impl Reader {
    pub(super) fn new(client: Client, limit: Duration) -> Self {
        Self { client, limit, server_time: OnceLock::new(), unchecked: Mutex::default() }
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
        let is_allowed = self.pages(list, &OBJECTS, |_, object| handle(object)).await?;
        Ok(self.note(list, is_allowed))
    }

    /// Lists all namespaces, or else the one of the user's context.
    pub(super) async fn visible_objects<T: DeserializeOwned>(
        &self,
        list: List<'_>,
        mut handle: impl FnMut(T),
    ) -> Result<bool, ReadError> {
        let mut handle = |_: &[Value], object| handle(object);
        if self.pages(list, &OBJECTS, &mut handle).await? {
            return Ok(true);
        }
        let namespace = self.client.default_namespace();
        let is_allowed = self.pages(list.namespace(namespace), &OBJECTS, &mut handle).await?;
        if is_allowed {
            self.forbidden(&format!("{} outside namespace {namespace}", list.plural));
        }
        Ok(self.note(list, is_allowed))
    }

    /// Hands over some columns of each row. A column that the server does not have is empty.
    pub(super) async fn rows<const N: usize>(
        &self,
        list: List<'_>,
        names: [&str; N],
        mut handle: impl FnMut([&str; N]),
    ) -> Result<bool, ReadError> {
        let mut indices = None;
        let handle = |columns: &[Value], row: Row| {
            let find = |name| columns.iter().position(|it| it["name"] == name);
            let indices = indices.get_or_insert_with(|| names.map(find));
            let cell = |index: Option<usize>| row.cells.get(index?)?.as_str();
            handle(indices.map(|index| cell(index).unwrap_or_default()));
        };
        let is_allowed = self.pages(list, &TABLE, handle).await?;
        Ok(self.note(list, is_allowed))
    }

    /// Returns what was forbidden, or an error if everything was.
    pub(super) fn finish(self) -> Result<Vec<String>, ReadError> {
        if self.server_time.get().is_none() {
            let message = "RBAC forbids all lists; at least csinodes or claims are needed";
            return Err(ReadError(message.to_owned()));
        }
        Ok(Vec::from_iter(self.unchecked.into_inner()))
    }

    fn note(&self, list: List<'_>, is_allowed: bool) -> bool {
        match list.namespace {
            _ if is_allowed => {}
            Some(namespace) => self.forbidden(&format!("{} in namespace {namespace}", list.plural)),
            None => self.forbidden(list.plural),
        }
        is_allowed
    }

    fn forbidden(&self, what: &str) {
        self.unchecked.lock().insert(format!("{what}: not allowed to list them"));
    }

    async fn pages<T: DeserializeOwned>(
        &self,
        list: List<'_>,
        format: &Format,
        mut handle: impl FnMut(&[Value], T),
    ) -> Result<bool, ReadError> {
        let failed = |error| ReadError(format!("cannot list {}: {error}", list.plural));
        let mut token = None;
        loop {
            let body = match timeout(self.limit, self.get(list, format, token)).await {
                Ok(Ok(Some(body))) => body,
                Ok(Ok(None)) => return Ok(false),
                Ok(Err(error)) => return Err(failed(with_causes(&*error))),
                Err(_) => return Err(failed(format!("no answer within {:?}", self.limit))),
            };
            let page: Page<T> =
                serde_json::from_slice(&body).map_err(|it| failed(it.to_string()))?;
            let columns = page.column_definitions.unwrap_or_default();
            page.items.into_iter().flatten().for_each(|item| handle(&columns, item));
            match page.metadata["continue"].as_str() {
                None | Some("") => return Ok(true),
                Some(next) => token = Some(next.to_owned()),
            }
        }
    }

    /// The body of a page, or None if it is forbidden.
    async fn get(
        &self,
        list: List<'_>,
        format: &Format,
        token: Option<String>,
    ) -> Result<Option<Vec<u8>>, BoxError> {
        let request = list.request(format, token)?;
        let (head, body) = self.client.send(request).await?.into_parts();
        let body = body.collect_bytes().await?;
        match head.status {
            StatusCode::OK => {
                let date = head.headers.get(DATE);
                let date = date.and_then(|it| DateTimeParser::new().parse_timestamp(it).ok());
                self.server_time.get_or_init(|| date.unwrap_or_else(Timestamp::now));
                Ok(Some(body.into()))
            }
            StatusCode::FORBIDDEN => Ok(None),
            StatusCode::UNAUTHORIZED => Err("the credentials were refused; log in again".into()),
            code => {
                let status: Value = serde_json::from_slice(&body).unwrap_or_default();
                let message = status["message"].as_str().unwrap_or("no message");
                Err(format!("{code}: {message}").into())
            }
        }
    }
}
