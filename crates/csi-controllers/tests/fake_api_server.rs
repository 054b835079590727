//! Provides a small Kubernetes API server in memory, in which tests can inject faults.
//!
//! The server stores any JSON object under any resource name, and validates no schema. It appends
//! each write to a log. The length of that log is the current resource version, and each watch
//! sends the log's entries from its own position.
//!
//! Tests name a request by its verb and resource, such as `POST persistentvolumes`. The verb of a
//! watch is `WATCH`, and the verb of a list is `GET`.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{Query, Request, State};
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::middleware::{Next, from_fn, map_request, map_request_with_state, map_response};
use axum::response::{IntoResponse, Response};
use csi_controllers::test_support::{self, Dialer};
use futures_util::{StreamExt, stream};
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use serde_json::{Value, json};
use tokio::io::duplex;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::captured_log;
use crate::fault_ledger::FaultLedger;

/// The number of requests that counts as an endless loop, during which a paused clock would never
/// reach the test's timeout.
const MAX_REQUESTS: usize = 20_000;

/// A handle to an API server that runs in the test's runtime. Dropping the handle that `new`
/// returned fails the test if an injected fault has never fired.
#[derive(Clone)]
pub(crate) struct FakeApiServer {
    state: Arc<Mutex<ApiServerState>>,
    /// The channel that wakes the fake API server's open watches after a stored object has changed.
    changed: watch::Sender<()>,
    ledger: FaultLedger,
}

/// The state of the fake API server: its stored objects, the errors that a test has told it to
/// return, and the requests that it has received.
#[derive(Default)]
struct ApiServerState {
    /// The stored objects, by their resource's plural name, their namespace and their name.
    objects: BTreeMap<[String; 3], Value>,
    /// All writes so far, oldest first. The number of writes is the current resource version.
    log: Vec<LoggedWrite>,
    /// The oldest resource version from which a watch can resume. Older watches get 410 Gone.
    oldest_version: usize,
    /// A counter that a test increments to end all open watches of the fake API server. A watch
    /// ends when the counter differs from its value at the start of the watch.
    watch_epoch: u64,
    /// The resource of each watch, and the resource version up to which the watch has sent all
    /// changes. The channel closes when the watch ends.
    sent_versions: Vec<(String, watch::Receiver<usize>)>,
    faults: Vec<InjectedFault>,
    /// The resource, such as `persistentvolumes`, whose watches a test has stalled, if any. These
    /// watches stay open, but send no changes after the resource version `stalled_at_version`.
    stalled_resource: Option<&'static str>,
    stalled_at_version: usize,
    /// The verb and resource of the requests that never get a response, such as
    /// `POST persistentvolumes`. This simulates an admission webhook that hangs.
    hanging_request: Option<&'static str>,
    /// Whether the fake API server changes an annotation of each object that a client patches, to
    /// simulate a mutating webhook.
    annotates_each_patch: bool,
    /// Whether the fake API server refuses watches from resource version 0, as a real API server
    /// with an old etcd does.
    has_old_etcd: bool,
    ignores_streamed_lists: bool,
    /// The resource whose lists never get beyond their first object, if any.
    truncated_resource: Option<&'static str>,
    /// The resource whose new watches send only the first existing object, if any.
    slowly_streamed_resource: Option<&'static str>,
    /// The resources, API groups and API versions for which the server returns 404.
    missing_apis: Vec<&'static str>,
    not_found_form: NotFoundForm,
    /// The verb and resource of each received request, such as `POST persistentvolumes`.
    requests: Vec<String>,
    /// The method and path of each request that was neither a list nor a watch.
    single_object_requests: Vec<String>,
    /// The HTTP headers of the latest request.
    last_headers: HeaderMap,
    crash_point: Option<CrashPoint>,
}

/// The body of the 404 response for an unknown API group or version.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum NotFoundForm {
    /// Plain text, as up to Kubernetes 1.37.
    PlainText,
    /// A Status without details, as since Kubernetes 1.38.
    #[default]
    Status,
    /// A Status with a message that no version of Kubernetes has.
    RewordedStatus,
}

impl NotFoundForm {
    pub(crate) const ALL: [Self; 3] = [Self::PlainText, Self::Status, Self::RewordedStatus];

    fn to_response(self) -> Response {
        match self {
            Self::PlainText => (StatusCode::NOT_FOUND, "404 page not found\n").into_response(),
            Self::Status => error_response(404, "NotFound", "404 page not found"),
            Self::RewordedStatus => error_response(404, "NotFound", "nothing is here"),
        }
    }
}

/// One write to an object, as a watch reports it.
struct LoggedWrite {
    plural: String,
    /// The type of the watch event: `ADDED`, `MODIFIED` or `DELETED`.
    event_type: &'static str,
    object: Value,
}

/// The setting with which a test simulates a crash of the controllers: the fake API server fails
/// the Nth request and all later requests. Watches and requests for events still work.
#[derive(Clone, Copy)]
pub(crate) struct CrashPoint {
    /// The number of further API requests until the simulated crash of the controllers. 1 means
    /// that the next request is the first to fail, and 0 means that the crash has happened.
    pub(crate) remaining_requests: usize,
    /// Whether the fake API server still carries out the request at which the simulated crash
    /// happens, so that only the response is lost.
    pub(crate) applies_last_request: bool,
}

/// An HTTP error that the fake API server returns for the next requests with a given verb and
/// resource.
pub(crate) struct InjectedFault {
    /// The verb and resource of the API requests that the test wants to fail, such as
    /// `POST persistentvolumes`.
    pub(crate) request: &'static str,
    /// The HTTP status code to return.
    pub(crate) status: u16,
    /// The number of matching requests that the fake API server will still fail with this error.
    /// All of them must arrive, unless the number is `usize::MAX`.
    pub(crate) times: usize,
    /// Whether the fake API server carries out the request before it returns the error, which
    /// simulates a lost response.
    pub(crate) applies_request: bool,
}

/// The HTTP error that the fake API server returns for one request, because a test has injected an
/// error or simulates a crash.
#[derive(Clone, Copy)]
struct RequestFault {
    status: u16,
    /// Whether the fake API server carries out the request before it returns the error, which
    /// simulates a lost response.
    applies_request: bool,
}

/// The next action of the fake API server for an open watch: send an event, wait, or end the watch.
enum WatchStep {
    /// The watch sends this event.
    Send(Value),
    /// The watch has nothing to send, and waits for the next change.
    Wait,
    /// The watch ends, because the test has ended all watches.
    End,
}

/// The parts of a request's URL path that identify a resource or an object.
struct RequestPath<'a> {
    /// The API group in the request's path, such as `storage.k8s.io`. The value is meaningless for
    /// paths of the core API, which have no group.
    group: &'a str,
    /// The API group and version in the request's path, such as `storage.k8s.io/v1`. The value is
    /// meaningless for paths of the core API, which have no group.
    group_version: String,
    namespace: Option<&'a str>,
    plural: &'a str,
    name: Option<&'a str>,
    subresource: Option<&'a str>,
}

impl FakeApiServer {
    pub(crate) fn new() -> Self {
        captured_log::start();
        Self {
            state: Arc::default(),
            changed: watch::Sender::default(),
            ledger: FaultLedger::default(),
        }
    }

    /// Returns the client configuration for connections in memory, whose address is never used.
    pub(crate) fn config() -> kube::Config {
        kube::Config::new("http://localhost:0".parse().unwrap())
    }

    /// Returns a function that connects to this server in memory.
    pub(crate) fn dialer(&self) -> Dialer {
        Self::dialer_for(self.router())
    }

    /// Returns a dialer whose requests take effect at once, but get their response after `delay`.
    pub(crate) fn slow_dialer(&self, delay: Duration) -> Dialer {
        Self::dialer_for(self.router().layer(map_response(move |response: Response| async move {
            sleep(delay).await;
            response
        })))
    }

    /// Returns a dialer that passes a gateway, which returns its own 404 for each path that starts
    /// with `prefix`.
    pub(crate) fn gateway_dialer(&self, prefix: &'static str, form: NotFoundForm) -> Dialer {
        Self::dialer_for(self.router().layer(map_request(move |request: Request| async move {
            let is_blocked = request.uri().path().starts_with(prefix);
            if is_blocked { Err(form.to_response()) } else { Ok(request) }
        })))
    }

    /// Returns a dialer whose server refuses new events, as for a namespace that is being deleted.
    pub(crate) fn terminating_namespace_dialer(&self) -> Dialer {
        Self::dialer_for(self.router().layer(map_response(
            move |uri: Uri, response: Response| async move {
                if !uri.path().ends_with("/events") {
                    return response;
                }
                let mut status = status_object(403, "Forbidden", "any words");
                status["details"] = json!({"causes": [{"reason": "NamespaceTerminating"}]});
                (StatusCode::FORBIDDEN, axum::Json(status)).into_response()
            },
        )))
    }

    /// Returns a dialer like [`Self::slow_dialer`] that delays only the lists and watches of these
    /// resources.
    pub(crate) fn dialer_with_late_lists(
        &self,
        plurals: &'static [&str],
        delay: Duration,
    ) -> Dialer {
        let delay_list = move |request: Request, next: Next| async move {
            let is_late = request.method() == Method::GET
                && plurals.iter().any(|plural| request.uri().path().ends_with(plural));
            let response = next.run(request).await;
            if is_late {
                sleep(delay).await;
            }
            response
        };
        Self::dialer_for(self.router().layer(from_fn(delay_list)))
    }

    pub(crate) fn dialer_for(router: Router) -> Dialer {
        let service = TowerToHyperService::new(router);
        Arc::new(move || {
            let (client, server) = duplex(1 << 16);
            tokio::spawn(
                http1::Builder::new().serve_connection(TokioIo::new(server), service.clone()),
            );
            client
        })
    }

    /// Returns a client that connects to this server in memory.
    pub(crate) fn client(&self) -> kube::Client {
        Self::client_for(self.dialer())
    }

    pub(crate) fn client_for(dialer: Dialer) -> kube::Client {
        test_support::connect(Self::config(), dialer).unwrap()
    }

    /// Serves the API on a free local TCP port, and returns the server's URL. The test must use the
    /// real clock or `hold_clock`, because a paused clock does not wait for TCP.
    pub(crate) async fn listen(&self) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(axum::serve(listener, self.router()).into_future());
        url
    }

    /// Returns whether a resource has open watches, and they have sent all changes that the test
    /// does not hold back.
    pub(crate) fn has_sent_changes(&self, plural: &str) -> bool {
        let state = self.lock();
        let is_stalled = state.stalled_resource == Some(plural);
        let latest = if is_stalled { state.stalled_at_version } else { state.log.len() };
        let open_watches = state
            .sent_versions
            .iter()
            .filter(|(resource, sent)| resource == plural && sent.has_changed().is_ok());
        open_watches.map(|(_, sent)| *sent.borrow()).min() >= Some(latest)
    }

    /// Returns a channel that is marked as changed after each write to an object.
    pub(crate) fn subscribe_to_changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    pub(crate) fn inject_fault(&self, fault: InjectedFault) {
        self.ledger.expect(&fault.name());
        self.lock().faults.push(fault);
    }

    /// Makes all further requests with a given verb and resource, such as `GET secrets`, fail with
    /// 403, as if an RBAC permission were missing.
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
        self.ledger.expect(&format!("missing {name}"));
        self.lock().missing_apis.push(name);
    }

    pub(crate) fn set_not_found_form(&self, form: NotFoundForm) {
        self.lock().not_found_form = form;
    }

    /// Pauses all watches of one resource, so that they stay open but send no changes. `None`
    /// resumes the paused watches.
    pub(crate) fn stall_watches(&self, plural: Option<&'static str>) {
        if plural.is_some() {
            self.ledger.expect("stalled watch");
        }
        self.lock().stalled_resource = plural;
        self.changed.send_replace(());
    }

    /// Lets the watches that [`Self::stall_watches`] has paused send their changes up to the given
    /// resource version. Later changes are still held back.
    pub(crate) fn send_stalled_changes_until(&self, version: usize) {
        self.lock().stalled_at_version = version;
        self.changed.send_replace(());
    }

    /// Makes all further requests of one kind, such as `POST persistentvolumes`, hang without a
    /// response.
    pub(crate) fn hang_request(&self, request: &'static str) {
        self.ledger.expect("hanging request");
        self.lock().hanging_request = Some(request);
    }

    /// Simulates a mutating webhook that changes an annotation of each object that a client
    /// patches.
    pub(crate) fn annotate_each_patch(&self) {
        self.ledger.expect("mutating webhook");
        self.lock().annotates_each_patch = true;
    }

    /// Makes watches from resource version 0 fail, as an API server with an old etcd does.
    pub(crate) fn use_old_etcd(&self) {
        self.ledger.expect("old etcd");
        self.lock().has_old_etcd = true;
    }

    /// Makes the server treat a request for a streamed list as an ordinary watch.
    pub(crate) fn ignore_streamed_lists(&self) {
        self.ledger.expect("no streamed lists");
        self.lock().ignores_streamed_lists = true;
    }

    /// Makes each list of one resource stop after its first object. A page announces the remaining
    /// objects, and a streamed list lacks its final bookmark.
    pub(crate) fn truncate_lists(&self, plural: &'static str) {
        self.ledger.expect("truncated list");
        self.lock().truncated_resource = Some(plural);
    }

    /// Makes each new watch of one resource send only the first of the existing objects, as if the
    /// other objects were still on their way.
    pub(crate) fn stream_slowly(&self, plural: &'static str) {
        self.ledger.expect("slow stream");
        self.lock().slowly_streamed_resource = Some(plural);
    }

    /// Removes an object, and reports its last stored version to the watches. The real API server
    /// does that when a client removes the last finalizer.
    pub(crate) fn remove(&self, plural: &str, name: &str) {
        let mut object = self.get(plural, name).unwrap();
        let mut state = self.lock();
        state.objects.retain(|_, stored| *stored != object);
        object["metadata"]["resourceVersion"] = json!((state.log.len() + 1).to_string());
        state.log.push(LoggedWrite { plural: plural.to_owned(), event_type: "DELETED", object });
        self.changed.send_replace(());
    }

    /// Returns the method and path of each request so far that was neither a list nor a watch.
    pub(crate) fn single_object_requests(&self) -> Vec<String> {
        self.lock().single_object_requests.clone()
    }

    /// Sets the resource version back and ends all watches, as after a restore of etcd. The stored
    /// objects do not change.
    pub(crate) fn rewind_resource_version(&self, version: usize) {
        self.lock().log.truncate(version);
        self.end_watches(false);
    }

    /// Makes the fake API server stop returning the errors that the test has injected, and serve
    /// all APIs again.
    pub(crate) fn clear_faults(&self) {
        let mut state = self.lock();
        state.faults.clear();
        state.missing_apis.clear();
    }

    /// Returns the HTTP headers of the latest request.
    pub(crate) fn last_headers(&self) -> HeaderMap {
        self.lock().last_headers.clone()
    }

    /// Sets an object's deletion timestamp. The object is removed as soon as it has no finalizers.
    pub(crate) fn delete(&self, plural: &str, name: &str) {
        self.patch(
            plural,
            name,
            &json!({"metadata": {"deletionTimestamp": "2026-01-02T03:04:05Z"}}),
        );
    }

    /// Simulates a crash of the controllers: after a given number of requests, the fake API server
    /// fails all further requests, except for watches and events. `None` ends the simulation.
    pub(crate) fn set_crash_point(&self, crash_point: Option<CrashPoint>) {
        self.lock().crash_point = crash_point;
    }

    /// Returns whether the simulated crash of the controllers has happened, so that the fake API
    /// server now fails their requests.
    pub(crate) fn has_crashed(&self) -> bool {
        self.lock().crash_point.is_some_and(|crash_point| crash_point.remaining_requests == 0)
    }

    /// Ends all open watches. If `expires_history` is true, a watch cannot resume from an earlier
    /// resource version, and gets 410 Gone.
    pub(crate) fn end_watches(&self, expires_history: bool) {
        let mut state = self.lock();
        state.watch_epoch += 1;
        if expires_history {
            state.oldest_version = state.log.len();
        }
        drop(state);
        self.changed.send_replace(());
    }

    /// Returns how often the server has received a request, such as `POST persistentvolumes`.
    pub(crate) fn request_count(&self, request: &str) -> usize {
        self.lock().requests.iter().filter(|received| *received == request).count()
    }

    /// Returns the objects of one resource in all namespaces.
    pub(crate) fn list(&self, plural: &str) -> Vec<Value> {
        let state = self.lock();
        let objects = state.objects.iter().filter(|([resource, ..], _)| resource == plural);
        objects.map(|(_, object)| object.clone()).collect()
    }

    /// Returns each version of the objects of one resource, oldest first. Polling can miss a state
    /// that the controllers change again at once.
    pub(crate) fn history(&self, plural: &str) -> Vec<Value> {
        let state = self.lock();
        let writes = state.log.iter().filter(|write| write.plural == plural);
        writes.map(|write| write.object.clone()).collect()
    }

    /// Returns the first object of a resource that has this name, in any namespace.
    pub(crate) fn get(&self, plural: &str, name: &str) -> Option<Value> {
        let state = self.lock();
        let mut objects = state.objects.iter();
        let found = objects.find(|(key, _)| key[0] == plural && key[2] == name);
        found.map(|(_, object)| object.clone())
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
        let mut state = self.lock();
        let version = state.log.len() + 1;
        let metadata = &mut object["metadata"];
        metadata["resourceVersion"] = json!(version.to_string());
        if metadata["uid"].is_null() {
            metadata["uid"] = json!(format!("uid-{version}"));
        }
        let finalizers = metadata["finalizers"].as_array();
        let has_finalizers = finalizers.is_some_and(|finalizers| !finalizers.is_empty());
        let is_deleted = !metadata["deletionTimestamp"].is_null() && !has_finalizers;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let key = [plural.to_owned(), text(&metadata["namespace"]), text(&metadata["name"])];
        let event_type = if is_deleted {
            state.objects.remove(&key);
            "DELETED"
        } else if state.objects.insert(key, object.clone()).is_some() {
            "MODIFIED"
        } else {
            "ADDED"
        };
        state.log.push(LoggedWrite {
            plural: plural.to_owned(),
            event_type,
            object: object.clone(),
        });
        drop(state);
        self.changed.send_replace(());
        object
    }

    pub(crate) fn router(&self) -> Router {
        Router::new()
            .fallback(handle_request)
            .layer(map_request_with_state(self.clone(), hang_if_requested))
            .with_state(self.clone())
    }

    /// Returns whether the test has removed an API, and counts that as a use of the fault.
    fn hides_api(&self, name: &str) -> bool {
        let is_missing = self.lock().missing_apis.contains(&name);
        if is_missing {
            self.ledger.record(&format!("missing {name}"));
        }
        is_missing
    }

    fn hides_resource(&self, group_version: &str, plural: &str) -> bool {
        self.hides_api(plural) || self.hides_api(&format!("{group_version}/{plural}"))
    }

    fn lock(&self) -> MutexGuard<'_, ApiServerState> {
        self.state.lock().unwrap()
    }

    /// Returns the streaming response of a watch, which sends changes until its timeout, or until
    /// the test ends all watches. A watch from version 0 first sends all existing objects and a
    /// bookmark, which marks the end of the list if `is_list` is true.
    fn watch(
        &self,
        plural: &str,
        selector: &str,
        from_version: usize,
        is_list: bool,
        timeout: Duration,
    ) -> Response {
        let plural = plural.to_owned();
        let selector = selector.to_owned();
        let epoch = self.lock().watch_epoch;
        let mut version = from_version;
        let mut initial_events = Vec::new();
        if from_version == 0 {
            version = self.lock().log.len();
            for object in self.list(&plural) {
                if matches_label_selector(&object, &selector) {
                    initial_events.push(json!({"type": "ADDED", "object": object}));
                }
            }
            let mut metadata = json!({"resourceVersion": version.to_string()});
            if is_list {
                metadata["annotations"] = json!({"k8s.io/initial-events-end": "true"});
            }
            let bookmark = json!({"kind": "", "apiVersion": "", "metadata": metadata});
            initial_events.push(json!({"type": "BOOKMARK", "object": bookmark}));
        }
        if self.lock().truncated_resource == Some(&plural) {
            self.ledger.record("truncated list");
            initial_events.truncate(1);
        }
        if self.lock().slowly_streamed_resource == Some(&plural) {
            self.ledger.record("slow stream");
            initial_events.truncate(1);
        }
        let initial_lines = stream::iter(initial_events).map(|event| Ok(format!("{event}\n")));

        let sent_version = watch::Sender::new(0);
        self.lock().sent_versions.push((plural.clone(), sent_version.subscribe()));
        let start = (self.clone(), self.changed.subscribe(), version);
        let later_lines = stream::unfold(start, move |(server, mut changed, mut version)| {
            let plural = plural.clone();
            let selector = selector.clone();
            let sent_version = sent_version.clone();
            async move {
                loop {
                    changed.mark_unchanged();
                    match server.next_watch_step(&plural, &selector, &mut version, epoch) {
                        WatchStep::Send(event) => {
                            let line = Ok::<_, !>(format!("{event}\n"));
                            return Some((line, (server, changed, version)));
                        }
                        WatchStep::Wait => {
                            sent_version.send_replace(version);
                            changed.changed().await.ok()?;
                        }
                        WatchStep::End => return None,
                    }
                }
            }
        });
        Body::from_stream(initial_lines.chain(later_lines.take_until(sleep(timeout))))
            .into_response()
    }

    /// Decides whether an open watch sends an event, waits or ends. `version` is the resource
    /// version that the watch has reached, and is advanced by this function.
    ///
    /// `epoch` is the value that the counter `watch_epoch` had when the watch started. The watch
    /// ends if the counter has changed since.
    fn next_watch_step(
        &self,
        plural: &str,
        selector: &str,
        version: &mut usize,
        epoch: u64,
    ) -> WatchStep {
        let state = self.lock();
        if state.watch_epoch != epoch {
            return WatchStep::End;
        }
        if state.stalled_resource == Some(plural) && *version >= state.stalled_at_version {
            if state.log[*version..].iter().any(|write| write.plural == plural) {
                self.ledger.record("stalled watch");
            }
            return WatchStep::Wait;
        }
        if *version < state.oldest_version {
            *version = state.oldest_version;
            let status = status_object(410, "Expired", "too old resource version");
            return WatchStep::Send(json!({"type": "ERROR", "object": status}));
        }
        while let Some(write) = state.log.get(*version) {
            *version += 1;
            if write.plural == plural && matches_label_selector(&write.object, selector) {
                return WatchStep::Send(json!({"type": write.event_type, "object": write.object}));
            }
        }
        WatchStep::Wait
    }
}

impl InjectedFault {
    fn name(&self) -> String {
        let Self { request, status, applies_request, .. } = self;
        format!("{status} {} {request}", if *applies_request { "after" } else { "for" })
    }
}

impl ApiServerState {
    /// Returns the error that the test has injected for a request, such as
    /// `POST persistentvolumes`, if there is one. Each call uses up one of the error's repetitions.
    fn take_injected_fault(&mut self, request: &str, ledger: &FaultLedger) -> Option<RequestFault> {
        let fault =
            self.faults.iter_mut().find(|fault| fault.request == request && fault.times > 0)?;
        if matches!(fault.times, 1 | usize::MAX) {
            ledger.record(&fault.name());
        }
        fault.times -= 1;
        Some(RequestFault { status: fault.status, applies_request: fault.applies_request })
    }

    /// Counts down the requests until the simulated crash of the controllers. Returns the error for
    /// the current request if the crash happens now or has already happened, and otherwise None.
    fn count_toward_crash(&mut self) -> Option<RequestFault> {
        let crash_point = self.crash_point.as_mut()?;
        if crash_point.remaining_requests == 0 {
            return Some(RequestFault { status: 500, applies_request: false });
        }
        crash_point.remaining_requests -= 1;
        if crash_point.remaining_requests > 0 {
            return None;
        }
        Some(RequestFault { status: 500, applies_request: crash_point.applies_last_request })
    }
}

impl<'a> RequestPath<'a> {
    /// Parses the segments of a URL path. The path starts with `/api/VERSION` or
    /// `/apis/GROUP/VERSION`, and continues with `[/namespaces/NAMESPACE]/PLURAL[/NAME]`.
    fn parse(segments: &[&'a str]) -> Self {
        let prefix_length = if segments[0] == "api" { 2 } else { 3 };
        let mut rest = &segments[prefix_length..];
        let mut namespace = None;
        if rest[0] == "namespaces" {
            namespace = Some(rest[1]);
            rest = &rest[2..];
        }
        Self {
            group: segments[1],
            group_version: segments[1..3].join("/"),
            namespace,
            plural: rest[0],
            name: rest.get(1).copied(),
            subresource: rest.get(2).copied(),
        }
    }
}

/// Middleware that blocks a request forever if the test has chosen its verb and resource with
/// [`FakeApiServer::hang_request`]. Other requests pass unchanged.
async fn hang_if_requested(State(server): State<FakeApiServer>, request: Request) -> Request {
    let last_segment = request.uri().path().rsplit('/').next().unwrap();
    let name = format!("{} {last_segment}", request.method());
    if server.lock().hanging_request == Some(&name) {
        server.ledger.record("hanging request");
        server.lock().requests.push(name);
        std::future::pending::<()>().await;
    }
    request
}

/// Returns the discovery response that lists the storage API groups and their versions, except the
/// APIs that the test has removed.
fn api_groups_response(server: &FakeApiServer) -> Response {
    if let Some(fault) = server.lock().take_injected_fault("GET apis", &server.ledger) {
        return error_response(fault.status, "", "a fault that the test has asked for");
    }
    let mut groups = Vec::new();
    for group in ["storage.k8s.io", "snapshot.storage.k8s.io", "groupsnapshot.storage.k8s.io"] {
        if server.hides_api(group) {
            continue;
        }
        let mut versions = Vec::new();
        for version in ["v1", "v1beta2", "v1beta1"] {
            let group_version = format!("{group}/{version}");
            if !server.hides_api(&group_version) {
                versions.push(json!({"groupVersion": group_version, "version": version}));
            }
        }
        groups.push(json!({"name": group, "versions": versions}));
    }
    json!({"groups": groups}).to_string().into_response()
}

/// Returns the discovery response that lists the storage resources of an API version, except the
/// resources that the test has removed. All API versions have the same resources.
fn api_resources_response(server: &FakeApiServer, group_version: &str) -> Response {
    let mut plurals = vec![
        "csinodes",
        "csistoragecapacities",
        "volumeattributesclasses",
        "volumegroupsnapshotcontents",
        "volumesnapshotcontents",
        "volumesnapshots",
    ];
    plurals.retain(|plural| !server.hides_resource(group_version, plural));
    let resources = Value::from_iter(plurals.iter().map(|plural| json!({"name": plural})));
    json!({"resources": resources}).to_string().into_response()
}

/// Returns a 404 response if the test has removed the requested API group, version or resource.
fn missing_api_response(server: &FakeApiServer, path: &RequestPath<'_>) -> Option<Response> {
    if server.hides_api(path.group) || server.hides_api(&path.group_version) {
        return Some(server.lock().not_found_form.to_response());
    }
    let message = "the server could not find the requested resource";
    let is_missing = server.hides_resource(&path.group_version, path.plural);
    is_missing.then(|| error_response(404, "NotFound", message))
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
    let segments: Vec<&str> = uri.path().split('/').skip(1).collect();
    match segments[..] {
        ["readyz"] => return "ok".into_response(),
        ["apis"] => return api_groups_response(&server),
        ["apis", group, version] => {
            return api_resources_response(&server, &format!("{group}/{version}"));
        }
        _ => {}
    }
    let path = RequestPath::parse(&segments);
    let plural = path.plural;
    let selector = query.get("labelSelector").cloned().unwrap_or_default();
    let is_watch = query.contains_key("watch");
    // The RBAC rules of the upstream sidecars allow `update` for these resources, but not `patch`.
    let is_update_only = ["persistentvolumeclaims", "volumesnapshots"].contains(&plural);
    if method == Method::PATCH && is_update_only && path.subresource.is_none() {
        return error_response(403, "Forbidden", &format!("cannot patch {plural}"));
    }
    let verb = if is_watch { "WATCH" } else { method.as_str() };
    let request = format!("{verb} {plural}");

    let mut state = server.lock();
    let mut fault = state.take_injected_fault(&request, &server.ledger);
    assert!(state.requests.len() < MAX_REQUESTS, "endless requests, such as {request}");
    state.requests.push(request);
    if path.name.is_some() || method != Method::GET {
        state.single_object_requests.push(format!("{method} {}", uri.path()));
    }
    state.last_headers = headers.clone();
    drop(state);
    if let Some(response) = missing_api_response(&server, &path) {
        return response;
    }
    if !is_watch && plural != "events" {
        fault = server.lock().count_toward_crash().or(fault);
    }
    if let Some(RequestFault { status, applies_request: false }) = fault {
        return error_response(status, "", "a fault that the test has asked for");
    }

    if is_watch {
        let from_version = query.get("resourceVersion").and_then(|text| text.parse().ok());
        let from_version = from_version.unwrap_or(0);
        if from_version == 0 && server.lock().has_old_etcd {
            server.ledger.record("old etcd");
            return error_response(500, "InternalError", "RequestWatchProgress is disabled");
        }
        let mut is_list = query.contains_key("sendInitialEvents");
        if is_list && server.lock().ignores_streamed_lists {
            server.ledger.record("no streamed lists");
            is_list = false;
        }
        let timeout = Duration::from_secs(query["timeoutSeconds"].parse().unwrap());
        return server.watch(plural, &selector, from_version, is_list, timeout);
    }

    let stored = path.name.and_then(|name| server.get(plural, name));
    let parse_body = || serde_json::from_slice::<Value>(&body).unwrap();
    let result = match (method.as_str(), stored) {
        // Without the field selector, counting many events would take quadratic time.
        ("GET", None)
            if plural == "events"
                && let Some(fields) = query.get("fieldSelector")
                && let Some(name) = fields.strip_prefix("metadata.name=") =>
        {
            json!({"metadata": {}, "items": Vec::from_iter(server.get(plural, name))})
        }
        ("GET", None) if path.name.is_none() => list_objects(&server, plural, &selector),
        ("GET", Some(object)) => object,
        ("POST", _) => match create_object(&server, &path, parse_body()) {
            Some(object) => object,
            None => return error_response(409, "AlreadyExists", "already exists"),
        },
        ("PATCH" | "PUT", Some(object)) => {
            let mut change = parse_body();
            if headers["content-type"] == "application/strategic-merge-patch+json" {
                convert_finalizer_patch(&object, &mut change["metadata"]);
            }
            if !meets_preconditions(&object, &change) {
                return error_response(409, "Conflict", "the object has been modified");
            }
            let is_patch = method == Method::PATCH;
            let new_object = if is_patch { patched(&server, object, &change) } else { change };
            server.put(plural, new_object)
        }
        ("DELETE", Some(mut object)) => {
            let options = serde_json::from_slice::<Value>(&body).unwrap_or_default();
            if !meets_preconditions(&object, &json!({"metadata": options["preconditions"]})) {
                return error_response(409, "Conflict", "the precondition has failed");
            }
            object["metadata"]["deletionTimestamp"] = json!("2026-01-02T03:04:05Z");
            server.put(plural, object)
        }
        _ => {
            let mut status = status_object(404, "NotFound", "not found");
            status["details"] = json!({"name": path.name});
            return (StatusCode::NOT_FOUND, axum::Json(status)).into_response();
        }
    };
    match fault {
        Some(fault) => error_response(fault.status, "", "the answer is lost"),
        None => axum::Json(result).into_response(),
    }
}

/// Returns the body of a list response, with the objects of all namespaces that match a selector.
fn list_objects(server: &FakeApiServer, plural: &str, selector: &str) -> Value {
    let version = server.lock().log.len().to_string();
    let mut items = server.list(plural);
    items.retain(|object| matches_label_selector(object, selector));
    let mut metadata = json!({"resourceVersion": version});
    if server.lock().truncated_resource == Some(plural) && items.len() > 1 {
        metadata["remainingItemCount"] = json!(items.split_off(1).len());
        server.ledger.record("truncated list");
        metadata["continue"] = json!("more");
    }
    json!({"metadata": metadata, "items": items})
}

/// Stores and returns a new object. Returns `None` if an object with the same name exists.
fn create_object(
    server: &FakeApiServer,
    path: &RequestPath<'_>,
    mut object: Value,
) -> Option<Value> {
    if let Some(prefix) = object["metadata"]["generateName"].as_str() {
        let name = format!("{prefix}{}", server.lock().log.len());
        object["metadata"]["name"] = json!(name);
    }
    if let Some(namespace) = path.namespace {
        object["metadata"]["namespace"] = json!(namespace);
    }
    if server.get(path.plural, object["metadata"]["name"].as_str().unwrap()).is_some() {
        return None;
    }
    Some(server.put(path.plural, object))
}

/// Returns whether the stored object has the UID and the resource version that an update or a patch
/// expects. A field that `change` omits is not checked.
fn meets_preconditions(stored: &Value, change: &Value) -> bool {
    ["uid", "resourceVersion"].into_iter().all(|field| {
        let expected = &change["metadata"][field];
        expected.is_null() || *expected == stored["metadata"][field]
    })
}

/// Applies a JSON merge patch to an object, and returns the result. If the test simulates a
/// mutating webhook, this function also changes an annotation of the object.
fn patched(server: &FakeApiServer, mut object: Value, patch: &Value) -> Value {
    apply_merge_patch(&mut object, patch);
    if server.lock().annotates_each_patch {
        server.ledger.record("mutating webhook");
        object["metadata"]["annotations"]["stamp"] = object["metadata"]["resourceVersion"].clone();
    }
    object
}

/// Returns an HTTP error response with a Kubernetes `Status` object as its body.
pub(crate) fn error_response(code: u16, reason: &str, message: &str) -> Response {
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
fn matches_label_selector(object: &Value, selector: &str) -> bool {
    let labels = &object["metadata"]["labels"];
    let mut requirements = selector.split(',').filter(|requirement| !requirement.is_empty());
    requirements.all(|requirement| match requirement.split_once('=') {
        Some((key, value)) => labels[key] == value,
        None => labels[requirement.trim_start_matches('!')].is_null(),
    })
}

/// Converts a strategic merge patch that adds or removes one finalizer into a JSON merge patch,
/// which has the complete list of finalizers.
fn convert_finalizer_patch(object: &Value, metadata_patch: &mut Value) {
    let added = metadata_patch["finalizers"].take()[0].clone();
    let removed = metadata_patch["$deleteFromPrimitiveList/finalizers"].take()[0].clone();
    let mut finalizers = object["metadata"]["finalizers"].as_array().cloned().unwrap_or_default();
    finalizers.retain(|finalizer| *finalizer != added && *finalizer != removed);
    finalizers.push(added);
    finalizers.retain(|finalizer| !finalizer.is_null());
    metadata_patch["finalizers"] = Value::Array(finalizers);
}

/// Applies a JSON merge patch to `target`. A null in the patch removes the field.
fn apply_merge_patch(target: &mut Value, patch: &Value) {
    let Value::Object(patch) = patch else {
        *target = patch.clone();
        return;
    };
    if !target.is_object() {
        *target = json!({});
    }
    for (key, value) in patch {
        if value.is_null() {
            target.as_object_mut().unwrap().remove(key);
        } else {
            apply_merge_patch(&mut target[key], value);
        }
    }
}
