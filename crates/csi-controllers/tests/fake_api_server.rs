//! Provides a small Kubernetes API server in memory, in which tests can inject faults.
//!
//! The server stores any JSON object under any resource name, and validates no schema. It appends
//! each write to a log. The length of that log is the current resource version, and each watch
//! sends the log's entries from its own position.
//!
//! Tests name a request by its verb and resource, such as `POST persistentvolumes`. The verb of a
//! watch is `WATCH`, and the verb of a list is `GET`.

use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard};

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{Query, Request, State};
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::middleware::map_request_with_state;
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt, stream};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::watch;

/// A handle to an API server that listens on a local port of its own. The server stops when the
/// test's runtime ends.
#[derive(Clone)]
pub(crate) struct FakeApiServer {
    store: Arc<Mutex<ApiServerState>>,
    /// The channel that wakes all watches after each change.
    changed: watch::Sender<()>,
}

/// The objects of a [`FakeApiServer`], its injected faults, and the requests that it has received.
#[derive(Default)]
struct ApiServerState {
    /// The stored objects, by their resource's plural name, their namespace and their name.
    objects: BTreeMap<[String; 3], Value>,
    /// All writes so far, oldest first. The number of writes is the current resource version.
    log: Vec<(String, &'static str, Value)>,
    /// Changes before this one are forgotten.
    oldest: usize,
    /// Counts up to end all watches.
    epoch: u64,
    faults: Vec<InjectedFault>,
    /// A resource whose watches send nothing after the version `stalled_at`.
    stalled: Option<&'static str>,
    stalled_at: usize,
    /// A request that never gets a response, as with a webhook that hangs.
    hanging: Option<&'static str>,
    /// Whether each patch also changes an annotation of the object, as a mutating webhook can.
    annotates_each_patch: bool,
    /// Whether a watch from resource version 0 fails, as it does with an old etcd.
    has_old_etcd: bool,
    /// Resources and API groups that the server does not have.
    missing: Vec<&'static str>,
    /// The verb and resource of each received request, such as `POST persistentvolumes`.
    requests: Vec<String>,
    /// Of the last request.
    headers: HeaderMap,
    crash: Option<CrashPoint>,
}

/// The API request at which a test simulates a crash of the controllers. That request and all later
/// requests fail. Watches and requests for events are not affected.
#[derive(Clone, Copy)]
pub(crate) struct CrashPoint {
    /// The number of requests that are left until the crash, including the request that crashes.
    pub(crate) remaining_requests: usize,
    /// Whether the server still applies the request that crashes, so that only its response is
    /// lost.
    pub(crate) applies_last_request: bool,
}

/// An HTTP error that the fake API server returns for the next requests of one kind.
pub(crate) struct InjectedFault {
    /// The verb and resource of the requests that fail, such as `POST persistentvolumes`.
    pub(crate) request: &'static str,
    /// The HTTP status code to return.
    pub(crate) status: u16,
    /// The number of requests that fail.
    pub(crate) times: usize,
    /// Whether the server still applies the request, so that only the response is lost.
    pub(crate) applies_request: bool,
}

impl FakeApiServer {
    /// Starts a server on a free local port, and returns the server and its URL.
    pub(crate) async fn start() -> (Self, String) {
        let server = Self { store: Arc::default(), changed: watch::Sender::default() };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());
        let router = Router::new()
            .fallback(handle_request)
            .layer(map_request_with_state(server.clone(), hang_if_requested))
            .with_state(server.clone());
        tokio::spawn(async { axum::serve(listener, router).await });
        (server, address)
    }

    pub(crate) fn inject_fault(&self, fault: InjectedFault) {
        self.lock().faults.push(fault);
    }

    /// Makes all further requests of one kind fail with 403, as if an RBAC permission were missing.
    pub(crate) fn forbid(&self, request: &'static str) {
        self.inject_fault(InjectedFault {
            request,
            status: 403,
            times: usize::MAX,
            applies_request: false,
        });
    }

    /// Makes the server return 404 for a resource such as `csinodes`, an API group, or one version
    /// of an API group.
    pub(crate) fn remove_api(&self, name: &'static str) {
        self.lock().missing.push(name);
    }

    /// Makes the watches of one resource stop sending changes. `None` lets the watches continue.
    pub(crate) fn stall_watches(&self, plural: Option<&'static str>) {
        self.lock().stalled = plural;
        self.changed.send_replace(());
    }

    /// Lets the stalled watches send their changes up to this resource version.
    pub(crate) fn send_stalled_changes_until(&self, version: usize) {
        self.lock().stalled_at = version;
        self.changed.send_replace(());
    }

    /// Makes all further requests of one kind, such as `POST persistentvolumes`, hang without a
    /// response.
    pub(crate) fn hang_request(&self, request: &'static str) {
        self.lock().hanging = Some(request);
    }

    /// Simulates a mutating webhook that changes an annotation of each object that a client
    /// patches.
    pub(crate) fn annotate_each_patch(&self) {
        self.lock().annotates_each_patch = true;
    }

    /// Makes watches from resource version 0 fail, as an API server with an old etcd does.
    pub(crate) fn use_old_etcd(&self) {
        self.lock().has_old_etcd = true;
    }

    /// Sets the resource version back and ends all watches, as after a restore of etcd. The stored
    /// objects do not change.
    pub(crate) fn rewind_resource_version(&self, version: usize) {
        self.lock().log.truncate(version);
        self.end_watches(false);
    }

    /// Removes all injected faults, and brings back the removed APIs.
    pub(crate) fn clear_faults(&self) {
        let mut store = self.lock();
        store.faults.clear();
        store.missing.clear();
    }

    /// Returns the HTTP headers of the latest request.
    pub(crate) fn last_headers(&self) -> HeaderMap {
        self.lock().headers.clone()
    }

    /// Sets an object's deletion timestamp. The object is removed as soon as it has no finalizers.
    pub(crate) fn delete(&self, plural: &str, name: &str) {
        self.patch(
            plural,
            name,
            &json!({"metadata": {"deletionTimestamp": "2026-01-02T03:04:05Z"}}),
        );
    }

    /// Sets or clears the request from which the server fails all requests, to simulate a crash of
    /// the controllers. Watches and requests for events still work.
    pub(crate) fn set_crash_point(&self, crash: Option<CrashPoint>) {
        self.lock().crash = crash;
    }

    /// Returns whether the controllers have reached the crash point.
    pub(crate) fn has_crashed(&self) -> bool {
        self.lock().crash.is_some_and(|crash| crash.remaining_requests == 0)
    }

    /// Ends all open watches. If `expires_history` is true, a watch cannot resume from an earlier
    /// resource version, and gets 410 Gone.
    pub(crate) fn end_watches(&self, forget: bool) {
        let mut store = self.lock();
        store.epoch += 1;
        if forget {
            store.oldest = store.log.len();
        }
        drop(store);
        self.changed.send_replace(());
    }

    /// Returns how often the server has received a request, such as `POST persistentvolumes`.
    pub(crate) fn request_count(&self, request: &str) -> usize {
        self.lock().requests.iter().filter(|it| *it == request).count()
    }

    /// Returns the objects of one resource in all namespaces.
    pub(crate) fn list(&self, plural: &str) -> Vec<Value> {
        let store = self.lock();
        let objects = store.objects.iter().filter(|([it, ..], _)| it == plural);
        objects.map(|(_, object)| object.clone()).collect()
    }

    /// Returns the first object of a resource that has this name, in any namespace.
    pub(crate) fn get(&self, plural: &str, name: &str) -> Option<Value> {
        self.list(plural).into_iter().find(|object| object["metadata"]["name"] == name)
    }

    /// Applies a JSON merge patch to a stored object. Panics if the object does not exist.
    pub(crate) fn patch(&self, plural: &str, name: &str, patch: &Value) {
        let mut object = self.get(plural, name).unwrap();
        apply_merge_patch(&mut object, patch);
        self.put(plural, object);
    }

    /// Creates or replaces an object, and returns the object with its UID and new resource version.
    /// An object that has a deletion timestamp and no finalizers is removed instead.
    pub(crate) fn put(&self, plural: &str, mut object: Value) -> Value {
        let mut store = self.lock();
        let version = store.log.len() + 1;
        let metadata = &mut object["metadata"];
        metadata["resourceVersion"] = json!(version.to_string());
        if metadata["uid"].is_null() {
            metadata["uid"] = json!(format!("uid-{version}"));
        }
        let is_held = metadata["finalizers"].as_array().is_some_and(|it| !it.is_empty());
        let is_gone = !metadata["deletionTimestamp"].is_null() && !is_held;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let key = [plural.to_owned(), text(&metadata["namespace"]), text(&metadata["name"])];
        let change = if is_gone {
            store.objects.remove(&key);
            "DELETED"
        } else if store.objects.insert(key, object.clone()).is_some() {
            "MODIFIED"
        } else {
            "ADDED"
        };
        store.log.push((plural.to_owned(), change, object.clone()));
        drop(store);
        self.changed.send_replace(());
        object
    }

    fn lock(&self) -> MutexGuard<'_, ApiServerState> {
        self.store.lock().unwrap()
    }

    /// Returns the streaming response of a watch, which sends changes until the test ends all
    /// watches. A watch from version 0 first sends all existing objects and a bookmark.
    fn watch(&self, plural: &str, labels: &str, from: usize) -> Response {
        let (plural, labels) = (plural.to_owned(), labels.to_owned());
        let epoch = self.lock().epoch;
        let (mut first, mut from) = (Vec::new(), from);
        if from == 0 {
            from = self.lock().log.len();
            let existing =
                self.list(&plural).into_iter().filter(|it| matches_label_selector(it, &labels));
            first.extend(existing.map(|it| json!({"type": "ADDED", "object": it})));
            let metadata = json!({"resourceVersion": from.to_string()});
            let bookmark = json!({"kind": "", "apiVersion": "", "metadata": metadata});
            first.push(json!({"type": "BOOKMARK", "object": bookmark}));
        }
        let first = stream::iter(first).map(|event| Ok(format!("{event}\n")));
        let state = (self.clone(), self.changed.subscribe(), from);
        let events = stream::unfold(state, move |(server, mut changed, mut next)| {
            let (plural, labels) = (plural.clone(), labels.clone());
            async move {
                loop {
                    changed.mark_unchanged();
                    if let Some(event) = server.next_event(&plural, &labels, &mut next, epoch)? {
                        let line = format!("{event}\n");
                        return Some((Ok::<_, Infallible>(line), (server, changed, next)));
                    }
                    changed.changed().await.ok()?;
                }
            }
        });
        Body::from_stream(first.chain(events)).into_response()
    }

    /// The next change for a watch, if there is one already. None at the end of the watch.
    fn next_event(
        &self,
        plural: &str,
        labels: &str,
        next: &mut usize,
        epoch: u64,
    ) -> Option<Option<Value>> {
        let store = self.lock();
        if store.epoch != epoch {
            return None;
        }
        if store.stalled == Some(plural) && *next >= store.stalled_at {
            return Some(None);
        }
        if *next < store.oldest {
            *next = store.oldest;
            let status = status_object(410, "Expired", "too old resource version");
            return Some(Some(json!({"type": "ERROR", "object": status})));
        }
        while let Some((it, change, object)) = store.log.get(*next) {
            *next += 1;
            if it == plural && matches_label_selector(object, labels) {
                return Some(Some(json!({"type": change, "object": object})));
            }
        }
        Some(None)
    }
}

/// Never lets a request proceed if the test has made that request hang.
async fn hang_if_requested(State(server): State<FakeApiServer>, request: Request) -> Request {
    let name = format!("{} {}", request.method(), request.uri().path().rsplit('/').next().unwrap());
    if server.lock().hanging == Some(&name) {
        server.lock().requests.push(name);
        std::future::pending::<()>().await;
    }
    request
}

/// Returns the discovery response that lists the storage API groups and their versions, except the
/// APIs that the test has removed.
fn api_groups_response(server: &FakeApiServer) -> Response {
    let missing = server.lock().missing.clone();
    let names = ["storage.k8s.io", "snapshot.storage.k8s.io", "groupsnapshot.storage.k8s.io"];
    let groups = names.iter().filter(|name| !missing.contains(name)).map(|name| {
        let versions = ["v1", "v1beta2", "v1beta1"].into_iter().filter_map(|version| {
            let api = format!("{name}/{version}");
            (!missing.contains(&&*api)).then(|| json!({"groupVersion": api, "version": version}))
        });
        json!({"name": name, "versions": Value::from_iter(versions)})
    });
    json!({"groups": Value::from_iter(groups)}).to_string().into_response()
}

/// Returns the discovery response that lists the optional storage resources, except the resources
/// that the test has removed. The response is the same for every API version.
fn api_resources_response(server: &FakeApiServer) -> Response {
    let missing = server.lock().missing.clone();
    let plurals = [
        "csistoragecapacities",
        "volumeattributesclasses",
        "volumegroupsnapshotcontents",
        "volumesnapshotcontents",
    ];
    let resources = plurals.iter().filter(|plural| !missing.contains(plural)).map(|plural| {
        json!({"name": plural, "singularName": "", "kind": "", "namespaced": false, "verbs": []})
    });
    json!({"groupVersion": "", "resources": Value::from_iter(resources)})
        .to_string()
        .into_response()
}

/// Serves one request to the fake API server, and applies the faults that the test has injected.
async fn handle_request(
    State(server): State<FakeApiServer>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    Query(query): Query<HashMap<String, String>>,
    body: Bytes,
) -> Response {
    // /api/VERSION or /apis/GROUP/VERSION, then [/namespaces/NAMESPACE]/PLURAL[/NAME]
    let mut path: Vec<&str> = uri.path().split('/').skip(1).collect();
    match path[..] {
        ["apis"] => return api_groups_response(&server),
        ["apis", _, _] => return api_resources_response(&server),
        _ => {}
    }
    let (group, api) = (path[1], path[1..3].join("/"));
    path.drain(..if path[0] == "api" { 2 } else { 3 });
    let namespace = if path[0] == "namespaces" { path.drain(..2).nth(1) } else { None };
    let (plural, name) = (path[0], path.get(1).copied());
    let labels = query.get("labelSelector").cloned().unwrap_or_default();
    let is_watch = query.contains_key("watch");
    // Charts for the sidecars of Kubernetes allow only updates.
    let is_whole = ["persistentvolumeclaims", "volumesnapshots"].contains(&plural);
    if method == Method::PATCH && is_whole && path.get(2).is_none() {
        return error_response(403, "Forbidden", &format!("cannot patch {plural}"));
    }
    let request = format!("{} {plural}", if is_watch { "WATCH" } else { method.as_str() });

    let mut store = server.lock();
    let fault = store.faults.iter_mut().find(|it| it.request == request && it.times > 0);
    let fault = fault.map(|fault| {
        fault.times -= 1;
        (fault.status, fault.applies_request)
    });
    store.requests.push(request);
    store.headers = headers.clone();
    if store.missing.contains(&group) || store.missing.contains(&api.as_str()) {
        return (StatusCode::NOT_FOUND, "404 page not found\n").into_response();
    }
    if store.missing.contains(&plural) {
        return error_response(404, "NotFound", "the server could not find the requested resource");
    }
    let counts = !is_watch && plural != "events";
    let fault = match &mut store.crash {
        Some(CrashPoint { remaining_requests: 0, .. }) if counts => Some((500, false)),
        Some(crash) if counts => {
            crash.remaining_requests -= 1;
            if crash.remaining_requests == 0 {
                Some((500, crash.applies_last_request))
            } else {
                fault
            }
        }
        _ => fault,
    };
    drop(store);
    if let Some((code, false)) = fault {
        return error_response(code, "", "a fault that the test has asked for");
    }
    if is_watch {
        let from = query.get("resourceVersion").and_then(|it| it.parse().ok()).unwrap_or(0);
        if from == 0 && server.lock().has_old_etcd {
            return error_response(500, "InternalError", "RequestWatchProgress is disabled");
        }
        return server.watch(plural, &labels, from);
    }

    let object = name.and_then(|name| server.get(plural, name));
    let body = || serde_json::from_slice::<Value>(&body).unwrap();
    let answer = match (method.as_str(), object) {
        ("GET", None) if name.is_none() => {
            let version = server.lock().log.len().to_string();
            let mut items = server.list(plural);
            items.retain(|object| matches_label_selector(object, &labels));
            json!({"metadata": {"resourceVersion": version}, "items": items})
        }
        ("POST", _) => {
            let mut object = body();
            if let Some(prefix) = object["metadata"]["generateName"].as_str() {
                let name = format!("{prefix}{}", server.lock().log.len());
                object["metadata"]["name"] = json!(name);
            }
            if let Some(namespace) = namespace {
                object["metadata"]["namespace"] = json!(namespace);
            }
            if server.get(plural, object["metadata"]["name"].as_str().unwrap()).is_some() {
                return error_response(409, "AlreadyExists", "already exists");
            }
            server.put(plural, object)
        }
        ("GET", Some(object)) => object,
        ("PATCH" | "PUT", Some(mut object)) => {
            let mut change = body();
            if headers["content-type"] == "application/strategic-merge-patch+json" {
                convert_finalizer_patch(&object, &mut change["metadata"]);
            }
            for precondition in ["uid", "resourceVersion"] {
                let wanted = &change["metadata"][precondition];
                if !wanted.is_null() && *wanted != object["metadata"][precondition] {
                    return error_response(409, "Conflict", "the object has been modified");
                }
            }
            if method == Method::PATCH {
                apply_merge_patch(&mut object, &change);
                if server.lock().annotates_each_patch {
                    object["metadata"]["annotations"]["stamp"] =
                        object["metadata"]["resourceVersion"].clone();
                }
            } else {
                object = change;
            }
            server.put(plural, object)
        }
        ("DELETE", Some(mut object)) => {
            object["metadata"]["deletionTimestamp"] = json!("2026-01-02T03:04:05Z");
            server.put(plural, object)
        }
        _ => {
            let mut status = status_object(404, "NotFound", "not found");
            status["details"] = json!({"name": name});
            return (StatusCode::NOT_FOUND, axum::Json(status)).into_response();
        }
    };
    match fault {
        Some((code, _)) => error_response(code, "", "the answer is lost"),
        None => axum::Json(answer).into_response(),
    }
}

/// Returns an HTTP error response with a Kubernetes `Status` object as its body.
fn error_response(code: u16, reason: &str, message: &str) -> Response {
    let headers = [("Retry-After", "1")];
    let status = axum::Json(status_object(code, reason, message));
    (StatusCode::from_u16(code).unwrap(), headers, status).into_response()
}

/// Returns the JSON of a Kubernetes `Status` object that describes a failure.
fn status_object(code: u16, reason: &str, message: &str) -> Value {
    json!({
        "kind": "Status",
        "apiVersion": "v1",
        "metadata": {},
        "status": "Failure",
        "code": code,
        "reason": reason,
        "message": message,
    })
}

/// Returns whether an object's labels match a selector. Only the forms `key=value` and `!key` are
/// supported.
fn matches_label_selector(object: &Value, labels: &str) -> bool {
    let has = &object["metadata"]["labels"];
    labels.split(',').filter(|it| !it.is_empty()).all(|label| match label.split_once('=') {
        Some((key, value)) => has[key] == value,
        None => has[label.trim_start_matches('!')].is_null(),
    })
}

/// Converts a strategic merge patch that adds or removes one finalizer into a JSON merge patch,
/// which has the complete list of finalizers.
fn convert_finalizer_patch(object: &Value, patch: &mut Value) {
    let [added, removed] =
        ["finalizers", "$deleteFromPrimitiveList/finalizers"].map(|it| patch[it].take()[0].clone());
    let old = object["metadata"]["finalizers"].as_array().into_iter().flatten();
    let kept = old.filter(|it| **it != added && **it != removed);
    patch["finalizers"] = kept.chain([&added]).filter(|it| !it.is_null()).cloned().collect();
}

/// Applies a JSON merge patch to `target`. A null in the patch removes the field.
fn apply_merge_patch(into: &mut Value, patch: &Value) {
    let Value::Object(patch) = patch else {
        *into = patch.clone();
        return;
    };
    if !into.is_object() {
        *into = json!({});
    }
    for (key, value) in patch {
        if value.is_null() {
            into.as_object_mut().unwrap().remove(key);
        } else {
            apply_merge_patch(&mut into[key], value);
        }
    }
}
