//! Shares one API server connection between watches, and checks that the connection still delivers
//! changes.
//!
//! An API server that has lost etcd keeps its connections, responds to pings and accepts new
//! watches, but sends no changes. Only a real read over the same connection, the *connection
//! check*, detects this state. If that read fails, all watches move to a new connection, which a
//! load balancer routes to a healthy server. If the read shows that etcd was restored from a
//! backup, all watches read their objects again.
//!
//! The snapshot APIs can fail on a healthy server, for example because of a conversion webhook. So
//! the check reads snapshots only if their watch is the only one that works. If that read or that
//! watch fails, the server's `/readyz` decides, which also fails without etcd.
//!
//! The read does not detect an API server that reaches etcd while its watch cache is stalled. In
//! that case, only the next *resync*, in which a watch reads all its objects again, finds the
//! missed changes.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kube::Client;
use kube::api::{ListParams, Request};
use kube::core::request::Error as BuildError;
use parking_lot::Mutex;
use serde::de::IgnoredAny;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::streamed_list::StreamedList;
use crate::api::client::ApiServer;
use crate::api::error::ReconcileError;
use crate::api::missing_api::is_snapshot_api_path;
use crate::api::objects::{Api, ApiObject};
use crate::api::snapshot_types::{CONTENTS_RESOURCE, GROUP_CONTENTS_RESOURCE};
use crate::api::{objects, parse};

/// The timeout of the read request that tests the watches' connection to the API server.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of connection tests after which a broken snapshot API is tried on a new connection,
/// which may lead to another API server.
const READINESS_CHECKS_PER_CONNECTION: usize = 20;
const MIN_RESYNC_INTERVAL: Duration = Duration::from_secs(10);
/// The minimum time between two resyncs of a watch is this value multiplied by the number of
/// watched objects. A resync reads all objects again, so a watch reads on average at most 100
/// objects in 10 s.
const RESYNC_TIME_PER_OBJECT: Duration = Duration::from_millis(100);

/// How often a [`WatchSession`] checks its connection and restarts its watches. Longer intervals
/// cause less load on the API server.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WatchIntervals {
    /// The time between two read requests that test the watches' connection to the API server.
    check_interval: Duration,
    /// The time until the watches' connection to the API server is tested again after a failed
    /// test.
    recheck_interval: Duration,
    /// The `timeoutSeconds` of each watch request, after which the API server ends the request. A
    /// request that stays open for longer without any data counts as broken.
    pub(super) watch_seconds: u32,
}

impl WatchIntervals {
    /// The short intervals between connection tests and watch restarts, for a single process that
    /// manages the whole cluster.
    pub(crate) const CLUSTER: Self = Self {
        check_interval: Duration::from_secs(5),
        recheck_interval: Duration::from_secs(2),
        watch_seconds: 30,
    };
    /// The long intervals between connection tests and watch restarts, for a process that runs on
    /// each of possibly thousands of nodes.
    pub(crate) const NODE: Self = Self {
        check_interval: Duration::from_secs(60),
        recheck_interval: Duration::from_secs(15),
        watch_seconds: 590,
    };
}

/// One API server connection that several watches share. Clones use the same connection.
#[derive(Clone)]
pub(crate) struct WatchSession(Arc<SessionState>);

/// The state that all clones of a [`WatchSession`] share.
struct SessionState {
    server: Arc<ApiServer>,
    intervals: WatchIntervals,
    /// The client that holds the watches' current connection to the API server. When the client is
    /// replaced, all watches restart their requests.
    connection: watch::Sender<Client>,
    /// The configured time between two resyncs, in which a watch reads all its objects again.
    /// [`WatchSession::resync_period`] can return a longer time.
    resync_period: Duration,
    min_resync_interval: Mutex<Duration>,
    /// Signals to all watches that they have to read their objects again.
    relist_signal: watch::Sender<()>,
    /// Notified after a watch has failed, so that the connection to the API server is tested
    /// earlier than planned.
    check_requested: Notify,
    /// The time when a watch last completed a streamed list, or else the start of the session.
    last_streamed_list: Mutex<Instant>,
    /// How often a watch has begun to stream the existing objects, by the name of its resource.
    stream_counts: Mutex<HashMap<String, u32>>,
    /// The health of each registered watch.
    watch_health: Mutex<Vec<Weak<WatchHealth>>>,
}

/// Whether one Kubernetes watch currently works, and if not, why. The [`WatchSession`] monitors the
/// watch until this value is dropped.
///
/// The periodic test of the API server connection also records its result in a value of this type.
pub(crate) struct WatchHealth {
    /// The name of the watched resource, such as `persistentvolumes`. The periodic test of the API
    /// server connection is monitored like a watch, and uses the name `connection`.
    pub(crate) resource: String,
    /// Whether the controller cannot work without this watch.
    is_essential: bool,
    state: Mutex<WatchHealthState>,
}

#[derive(Default)]
struct WatchHealthState {
    /// Whether a watch request has ever had a successful response.
    has_response: bool,
    /// The current failure, or `None` while the watch works.
    failure: Option<WatchFailure>,
    /// The URL path from which the watched resource can be read to test the API server connection,
    /// or `None` before the first watch request.
    path: Option<String>,
    /// Whether the latest watch response used HTTP/2. The connection of a watch over HTTP/1 does
    /// not have to be tested, because that watch gets a new connection every 35 s.
    is_http2: bool,
    /// The latest resourceVersion that the watch has received.
    version: Option<u64>,
}

/// What is read to test the watches' connection to the API server.
#[derive(Clone)]
enum CheckTarget {
    /// A watched resource, with the latest resourceVersion that its watch has received.
    Resource { path: String, watch_version: Option<u64> },
    /// The server's `/readyz`, in place of a broken snapshot API. Every client may read it.
    Readiness,
}

/// The reason why a watch does not work, and the time when the failure began.
#[derive(Clone, Debug)]
pub(crate) struct WatchFailure {
    pub(crate) since: Instant,
    pub(crate) message: String,
    /// Whether this failure of a watch prevents the controller from working.
    pub(crate) is_blocking: bool,
    pub(crate) cause: WatchFailureCause,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WatchFailureCause {
    MissingApi,
    /// A request for snapshots or group snapshots has got a server error or no response. The test
    /// of the connection shows whether other requests fail too.
    BrokenSnapshotApi,
    Other,
}

impl WatchSession {
    pub(crate) fn new(
        server: Arc<ApiServer>,
        intervals: WatchIntervals,
        resync_period: Duration,
    ) -> Self {
        Self(Arc::new(SessionState {
            connection: watch::Sender::new(server.new_watch_client()),
            server,
            intervals,
            resync_period,
            min_resync_interval: Mutex::new(MIN_RESYNC_INTERVAL),
            relist_signal: watch::Sender::default(),
            check_requested: Notify::new(),
            last_streamed_list: Mutex::new(Instant::now()),
            stream_counts: Mutex::default(),
            watch_health: Mutex::default(),
        }))
    }

    /// Registers a watch of `resource` for monitoring, and returns the value in which the watch
    /// records its failures. `is_essential` says whether the controller cannot work without the
    /// watch.
    pub(crate) fn register_watch(&self, resource: &str, is_essential: bool) -> Arc<WatchHealth> {
        let state = Mutex::default();
        let watch_health =
            Arc::new(WatchHealth { resource: resource.to_owned(), is_essential, state });
        self.0.watch_health.lock().push(Arc::downgrade(&watch_health));
        watch_health
    }

    /// Returns the health of each running watch, and of the periodic test of the API server
    /// connection.
    pub(crate) fn health_of_watches(&self) -> Vec<Arc<WatchHealth>> {
        self.0.watch_health.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// Returns the latest resourceVersion that a watch of `resource` has received. During the event
    /// `InitDone`, this is the resourceVersion of the list.
    pub(crate) fn watch_version(&self, resource: &str) -> Option<u64> {
        let watches = self.health_of_watches();
        watches
            .iter()
            .filter(|watch| watch.resource == resource)
            .map(|watch| watch.version())
            .max()?
    }

    /// Sets a lower limit for the time between two resyncs, in which a watch reads all its objects
    /// again. The limit also applies if `--resync-period` is shorter.
    pub(crate) fn set_min_resync_interval(&self, interval: Duration) {
        *self.0.min_resync_interval.lock() = interval;
    }

    /// Periodically tests the watches' connection to the API server with a read request, and
    /// reconnects if the read fails. Each test reads one of the watched resources that the
    /// controllers cannot work without, and these resources take turns.
    ///
    /// The metric `csi_controller_watch_failing_seconds` shows failed tests with the label
    /// `resource="connection"`.
    pub(crate) async fn keep_checking_connection(&self) -> ! {
        let connection_health = self.register_watch("connection", true);
        // The first test comes later, and the controllers do not wait for it.
        connection_health.state.lock().has_response = true;
        let WatchIntervals { check_interval, recheck_interval, .. } = self.0.intervals;
        let mut check_number = 0;
        let mut readiness_checks = 0;
        loop {
            // The delay is random, because all nodes lose their connections at the same time.
            sleep(recheck_interval.mul_f64(0.8 + fastrand::f64() / 2.5)).await;
            if connection_health.failure().is_none() {
                let remaining = check_interval.saturating_sub(recheck_interval);
                let is_due = async {
                    sleep(remaining).await;
                    let last_list = *self.0.last_streamed_list.lock();
                    sleep_until(last_list + check_interval).await;
                };
                tokio::select! {
                    () = is_due => {}
                    () = self.0.check_requested.notified() => {}
                }
            }
            check_number += 1;
            let Some(target) = self.select_check_target(check_number) else {
                connection_health.record_success();
                continue;
            };
            let start = Instant::now();
            let client = self.0.connection.borrow().clone();
            let result = match target {
                CheckTarget::Resource { path, watch_version } => {
                    readiness_checks = 0;
                    match self.check_connection(&client, &path, watch_version).await {
                        Err(ReconcileError::ApiServerUnavailable(_))
                            if is_snapshot_api_path(&path) =>
                        {
                            check_readiness(&client).await
                        }
                        result => result,
                    }
                }
                CheckTarget::Readiness => {
                    readiness_checks += 1;
                    check_readiness(&client).await
                }
            };
            match result {
                Err(error @ ReconcileError::ApiServerUnavailable(_)) => {
                    if connection_health.record_failure(start, &error) {
                        tracing::warn!("the watches may be stale, reconnecting: {error}");
                    }
                    self.reconnect();
                }
                // A rejected read says nothing about the connection, and the watch itself reports
                // that error.
                _ => connection_health.record_success(),
            }
            if readiness_checks == READINESS_CHECKS_PER_CONNECTION {
                readiness_checks = 0;
                self.0.connection.send_replace(self.0.server.new_watch_client());
            }
        }
    }

    /// Calls `handle` for each existing object of one kind, with a single request. Returns false if
    /// that list is refused or incomplete, so that the caller needs a paginated list.
    pub(crate) async fn stream_objects<K: ApiObject>(
        &self,
        objects: &Api<K>,
        handle: impl FnMut(K),
    ) -> bool {
        let client = self.0.connection.borrow().clone();
        let seconds = self.0.intervals.watch_seconds;
        StreamedList::read(objects, &client, None, seconds, handle).await.is_some()
    }

    /// Postpones the next test of the connection, because a streamed list has just proved that the
    /// connection delivers current data.
    pub(super) fn record_streamed_list(&self) {
        *self.0.last_streamed_list.lock() = Instant::now();
    }

    /// Records that a watch with [`InitialSync::Stream`](super::InitialSync::Stream) begins to read
    /// the existing objects of a resource.
    pub(super) fn record_stream_start(&self, resource: &str) {
        *self.0.stream_counts.lock().entry(resource.to_owned()).or_default() += 1;
    }

    /// Returns the number of the current stream of a resource such as `persistentvolumes`, or 0 if
    /// that resource is only listed. A stream reports the existing objects in any order, and all
    /// later changes after those objects.
    pub(crate) fn stream_number(&self, resource: &str) -> u32 {
        self.0.stream_counts.lock().get(resource).copied().unwrap_or_default()
    }

    pub(super) fn intervals(&self) -> WatchIntervals {
        self.0.intervals
    }

    /// Returns a receiver for the API server client that watches have to use. The client is
    /// replaced at each reconnect.
    pub(super) fn subscribe_to_connection(&self) -> watch::Receiver<Client> {
        self.0.connection.subscribe()
    }

    /// Returns a receiver that is notified when all watches have to read their objects again.
    pub(super) fn relist_signal(&self) -> watch::Receiver<()> {
        self.0.relist_signal.subscribe()
    }

    /// Asks the periodic test of the API server connection to run earlier than planned, because a
    /// watch has failed. Does nothing if the controller can work without that watch.
    pub(super) fn request_early_check(&self, watch_health: &WatchHealth) {
        if watch_health.is_essential {
            self.0.check_requested.notify_one();
        }
    }

    /// Returns how often a watch with `object_count` objects reads all its objects again. The
    /// period is longer for many objects.
    pub(super) fn resync_period(&self, object_count: u32) -> Duration {
        let min_interval = *self.0.min_resync_interval.lock();
        self.0.resync_period.max(min_interval).max(RESYNC_TIME_PER_OBJECT * object_count)
    }

    /// Tests the API server connection with a list request that has to be served from etcd.
    /// `watch_version` is the latest resourceVersion that a watch has received.
    ///
    /// If etcd's resourceVersion is below `watch_version`, etcd was restored from a backup. All
    /// watches then read their objects again, because they would otherwise get no events until etcd
    /// reaches that resourceVersion again.
    pub(super) async fn check_connection(
        &self,
        client: &Client,
        path: &str,
        watch_version: Option<u64>,
    ) -> Result<(), ReconcileError> {
        let query = ListParams::default().fields("metadata.name=csi-identity-check").limit(1);
        let read = objects::send_request(client, Request::new(path).list(&query));
        let Some(text) = read_for_check(read).await? else { return Ok(()) };
        let current = parse::parse_list_page::<IgnoredAny>(&text)?.metadata.resource_version;
        let current = current.and_then(|version| version.parse::<u64>().ok());
        if let Some(seen) = watch_version
            && let Some(current) = current
            && current < seen
        {
            tracing::warn!(seen, current, "etcd has gone back in time, reading all objects again");
            self.0.relist_signal.send_replace(());
        }
        Ok(())
    }

    /// Selects what is read for the next test of the API server connection, or returns `None` if no
    /// test is needed. `check_number` counts the tests, so that the resources take turns.
    fn select_check_target(&self, check_number: usize) -> Option<CheckTarget> {
        let mut working = Vec::new();
        let mut working_snapshots = Vec::new();
        let mut failing = Vec::new();
        let mut readiness = Vec::new();
        for health in self.health_of_watches() {
            if !health.is_essential || health.resource == GROUP_CONTENTS_RESOURCE {
                continue;
            }
            let state = health.state.lock();
            let target = state.path.clone();
            let target =
                target.map(|path| CheckTarget::Resource { path, watch_version: state.version });
            match &state.failure {
                None if !state.is_http2 => {}
                None if health.resource == CONTENTS_RESOURCE => working_snapshots.extend(target),
                None => working.extend(target),
                Some(WatchFailure { is_blocking: false, .. }) => {}
                Some(WatchFailure { cause: WatchFailureCause::BrokenSnapshotApi, .. }) => {
                    readiness.push(CheckTarget::Readiness);
                }
                Some(_) => failing.extend(target),
            }
        }
        // Working resources are preferred, because one resource can fail on a healthy connection.
        let choices = [working, working_snapshots, failing, readiness];
        let targets = choices.iter().find(|targets| !targets.is_empty())?;
        targets.get(check_number % targets.len()).cloned()
    }

    /// Moves all watches, and the requests of all other clients, to new connections.
    fn reconnect(&self) {
        self.0.server.reconnect();
        self.0.connection.send_replace(self.0.server.new_watch_client());
    }
}

impl WatchHealth {
    /// Returns the current failure, or `None` while the watch works.
    pub(crate) fn failure(&self) -> Option<WatchFailure> {
        self.state.lock().failure.clone()
    }

    /// Returns whether the controller needs this watch, and the watch has had neither a response nor
    /// a failure yet.
    pub(crate) fn is_essential_and_starting(&self) -> bool {
        let state = self.state.lock();
        self.is_essential && !state.has_response && state.failure.is_none()
    }

    pub(crate) fn record_success(&self) {
        self.state.lock().failure = None;
    }

    /// Records that a watch has been failing since `start`. Returns `true` if the error is new: the
    /// watch worked before, or its previous error had another text.
    pub(crate) fn record_failure(&self, start: Instant, error: &ReconcileError) -> bool {
        let is_blocking = match error {
            // A missing API does not block the controller, because there are no objects to work on.
            ReconcileError::MissingApi(_) => false,
            ReconcileError::ApiServerUnavailable(_) => true,
            // Many Helm charts grant no permissions for groups.
            _ => self.resource != GROUP_CONTENTS_RESOURCE,
        };
        self.set_failure(start, error, is_blocking && self.is_essential)
    }

    /// Records that a watch has been failing since `start`, but that its controller can still work.
    /// Returns `true` if the error is new: the watch worked before, or its previous error had
    /// another text.
    pub(super) fn record_non_blocking_failure(
        &self,
        start: Instant,
        error: &ReconcileError,
    ) -> bool {
        self.set_failure(start, error, false)
    }

    /// Records that a watch has been failing since `start`. `is_blocking` says whether the failure
    /// prevents the watch's controller from working. Returns `true` if the error is new: the watch
    /// worked before, or its previous error had another text.
    ///
    /// If the watch was already failing with the same `is_blocking`, `start` is ignored, and the
    /// failure still counts from its original beginning.
    fn set_failure(&self, start: Instant, error: &ReconcileError, is_blocking: bool) -> bool {
        let mut state = self.state.lock();
        let message = error.to_string();
        let old = state.failure.take();
        let is_new = old.as_ref().is_none_or(|old| old.message != message);
        let since = old.filter(|old| old.is_blocking == is_blocking).map_or(start, |old| old.since);
        let cause = match (error, self.resource.as_str()) {
            (ReconcileError::MissingApi(_), _) => WatchFailureCause::MissingApi,
            (
                ReconcileError::ApiServerUnavailable(_),
                CONTENTS_RESOURCE | GROUP_CONTENTS_RESOURCE,
            ) => WatchFailureCause::BrokenSnapshotApi,
            _ => WatchFailureCause::Other,
        };
        state.failure = Some(WatchFailure { since, message, is_blocking, cause });
        is_new
    }

    /// Records that a watch which has failed is now making progress in listing all objects again.
    ///
    /// The time for which the watch has been failing restarts at zero. Otherwise a slow list would
    /// make the health check report the controller as stuck, although it gets current objects.
    pub(super) fn record_list_progress(&self) {
        let mut state = self.state.lock();
        if let Some(failure) = &mut state.failure
            && failure.is_blocking
        {
            failure.since = Instant::now();
        }
    }

    /// Stores the URL path from which the watched resource can be read to test the API server
    /// connection.
    pub(super) fn on_request(&self, path: &str) {
        self.state.lock().path.get_or_insert_with(|| path.to_owned());
    }

    /// Records the successful response to a watch request, and whether it uses HTTP/2.
    pub(super) fn on_response(&self, is_http2: bool) {
        let mut state = self.state.lock();
        state.has_response = true;
        state.is_http2 = is_http2;
    }

    pub(super) fn version(&self) -> Option<u64> {
        self.state.lock().version
    }

    pub(super) fn set_version(&self, version: Option<&str>) {
        self.state.lock().version = version.and_then(|version| version.parse().ok());
    }
}

/// Asks the API server whether it is ready, which includes its connection to etcd.
async fn check_readiness(client: &Client) -> Result<(), ReconcileError> {
    let request = http::Request::get("/readyz").body(Vec::new()).map_err(BuildError::BuildRequest);
    read_for_check(objects::send_request(client, request)).await.map(drop)
}

/// Waits for the read that tests a connection. Returns `None` if the server is overloaded, because
/// new connections would only add to its load.
async fn read_for_check<T>(
    read: impl Future<Output = kube::Result<T>>,
) -> Result<Option<T>, ReconcileError> {
    let Ok(response) = timeout(CHECK_TIMEOUT, read).await else {
        let message = format!("API server: no response to a read within {CHECK_TIMEOUT:?}");
        return Err(ReconcileError::ApiServerUnavailable(message));
    };
    match response {
        Err(kube::Error::Api(status)) if status.code == 429 => Ok(None),
        response => Ok(Some(response?)),
    }
}
