//! Shares one API server connection between watches, and checks that the connection still delivers
//! changes.
//!
//! An API server that has lost etcd keeps its connections, responds to pings and accepts new
//! watches, but sends no changes. Only a real read over the same connection detects this state. If
//! that read fails, all watches move to a new connection, which a load balancer routes to a healthy
//! server. If the read shows that etcd was restored from a backup, all watches read their objects
//! again.
//!
//! The read does not detect an API server that reaches etcd while its watch cache is stalled. In
//! that case, only the resync finds the missed work.

use std::convert::Infallible;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kube::Client;
use kube::api::{ListParams, Request};
use parking_lot::Mutex;
use serde::de::IgnoredAny;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::api::client::ApiServer;
use crate::api::error::ReconcileError;
use crate::api::{objects, parse};

/// The timeout of the read that checks the connection.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
const MIN_RESYNC_INTERVAL: Duration = Duration::from_secs(10);
/// The time that each object adds to the shortest resync period. On average, the resyncs of one
/// resource therefore read at most one page of objects in 10 s.
const RESYNC_TIME_PER_OBJECT: Duration = Duration::from_millis(100);

/// How often a [`WatchSession`] checks its connection and restarts its watches. Longer intervals
/// cause less load on the API server.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WatchIntervals {
    /// The time between two checks of the connection.
    check_interval: Duration,
    /// The time between two checks of the connection after a failure.
    recheck_interval: Duration,
    /// The time after which the server ends each watch request. A watch that stays open and idle
    /// for longer is broken.
    pub(super) watch_seconds: u32,
}

impl WatchIntervals {
    /// The short intervals for a single process that manages the whole cluster.
    pub(crate) const CLUSTER: Self = Self {
        check_interval: Duration::from_secs(5),
        recheck_interval: Duration::from_secs(2),
        watch_seconds: 30,
    };
    /// The long intervals for a process that runs on each of possibly thousands of nodes.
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
    /// The client with the current connection. When the client is replaced, all watches restart
    /// their requests.
    connection: watch::Sender<Client>,
    /// The configured time between two resyncs. See [`WatchSession::resync_period`] for the
    /// effective time.
    resync_period: Duration,
    min_resync_interval: Mutex<Duration>,
    /// Signals to all watches that they have to read their objects again.
    relist_signal: watch::Sender<()>,
    /// Wakes the connection check early, after a watch has failed.
    check_requested: Notify,
    /// The health of each registered watch.
    watch_health: Mutex<Vec<Weak<WatchHealth>>>,
}

/// Records whether one watch, or the connection check, currently works. The session includes this
/// record in its checks until the record is dropped.
pub(crate) struct WatchHealth {
    /// The name of the watched resource, such as `persistentvolumes`, or `connection` for the
    /// connection check.
    pub(crate) resource: String,
    /// Whether the controller cannot work without this watch.
    is_essential: bool,
    state: Mutex<WatchHealthState>,
}

#[derive(Default)]
struct WatchHealthState {
    /// The current failure, or `None` while the watch works.
    failure: Option<WatchFailure>,
    /// The URL path that a connection check can read for this resource, or `None` before the first
    /// watch request.
    path: Option<String>,
    /// Whether the latest watch response used HTTP/2. A watch over HTTP/1 needs no connection
    /// check, because it gets a new connection every 35 s.
    is_http2: bool,
    /// The latest resourceVersion that the watch has received.
    version: Option<u64>,
}

/// The resource that one connection check reads.
#[derive(Clone)]
struct CheckTarget {
    path: String,
    /// The latest resourceVersion that the watch of this resource has received.
    watch_version: Option<u64>,
}

/// The reason why a watch does not work, and the time when the failure began.
#[derive(Clone, Debug)]
pub(crate) struct WatchFailure {
    pub(crate) since: Instant,
    pub(crate) message: String,
    /// Whether this failure prevents the controller from working.
    pub(crate) is_blocking: bool,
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
            watch_health: Mutex::default(),
        }))
    }

    /// Creates the health record for a watch of `resource`, and adds the record to this session.
    pub(crate) fn register_watch(&self, resource: &str, is_essential: bool) -> Arc<WatchHealth> {
        let state = Mutex::default();
        let watch_health =
            Arc::new(WatchHealth { resource: resource.to_owned(), is_essential, state });
        self.0.watch_health.lock().push(Arc::downgrade(&watch_health));
        watch_health
    }

    /// Returns the health records of all running watches and of the connection check.
    pub(crate) fn health_of_watches(&self) -> Vec<Arc<WatchHealth>> {
        self.0.watch_health.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// Sets the shortest time between two resyncs, which overrides a shorter configured period.
    pub(crate) fn set_min_resync_interval(&self, interval: Duration) {
        *self.0.min_resync_interval.lock() = interval;
    }

    /// Checks the connection periodically, and reconnects if a check fails. The checks rotate
    /// through the resources of the essential watches.
    ///
    /// In `csi_controller_watch_failing_seconds`, this check has the label `resource="connection"`.
    pub(crate) async fn keep_checking_connection(&self) -> Infallible {
        let connection_health = self.register_watch("connection", true);
        let WatchIntervals { check_interval, recheck_interval, .. } = self.0.intervals;
        let mut check_number = 0;
        loop {
            // The delay is random, because all nodes lose their connections at the same time.
            sleep(recheck_interval.mul_f64(0.8 + fastrand::f64() / 2.5)).await;
            if connection_health.failure().is_none() {
                let remaining = check_interval.saturating_sub(recheck_interval);
                _ = timeout(remaining, self.0.check_requested.notified()).await;
            }
            check_number += 1;
            let Some(target) = self.select_check_target(check_number) else {
                connection_health.record_success();
                continue;
            };
            let start = Instant::now();
            let client = self.0.connection.borrow().clone();
            match self.check_connection(&client, &target.path, target.watch_version).await {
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
        }
    }

    pub(super) fn intervals(&self) -> WatchIntervals {
        self.0.intervals
    }

    /// Returns a receiver for the client with the current connection.
    pub(super) fn subscribe_to_connection(&self) -> watch::Receiver<Client> {
        self.0.connection.subscribe()
    }

    /// Returns a receiver that is notified when all watches have to read their objects again.
    pub(super) fn relist_signal(&self) -> watch::Receiver<()> {
        self.0.relist_signal.subscribe()
    }

    /// Requests an early connection check after a watch has failed, if that watch is essential.
    pub(super) fn request_early_check(&self, watch_health: &WatchHealth) {
        if watch_health.is_essential {
            self.0.check_requested.notify_one();
        }
    }

    /// Returns the time between two resyncs for a watch with this number of objects.
    pub(super) fn resync_period(&self, object_count: u32) -> Duration {
        let min_interval = *self.0.min_resync_interval.lock();
        self.0.resync_period.max(min_interval).max(RESYNC_TIME_PER_OBJECT * object_count)
    }

    /// Checks the connection with a read that needs etcd. The read needs only the RBAC permission
    /// to list.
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
        let Ok(response) = timeout(CHECK_TIMEOUT, read).await else {
            let message = format!("API server: no response to a read within {CHECK_TIMEOUT:?}");
            return Err(ReconcileError::ApiServerUnavailable(message));
        };
        let text = match response {
            // The server is overloaded, and new connections would only add to its load.
            Err(kube::Error::Api(status)) if status.code == 429 => return Ok(()),
            response => response?,
        };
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

    /// Selects the resource that the next connection check reads, or returns `None` if no check is
    /// needed.
    fn select_check_target(&self, check_number: usize) -> Option<CheckTarget> {
        let mut working = Vec::new();
        let mut failing = Vec::new();
        for health in self.health_of_watches().iter().filter(|health| health.is_essential) {
            let state = health.state.lock();
            let Some(path) = state.path.clone() else { continue };
            let target = CheckTarget { path, watch_version: state.version };
            match &state.failure {
                None if state.is_http2 => working.push(target),
                Some(failure) if failure.is_blocking => failing.push(target),
                _ => {}
            }
        }
        // Working resources are preferred, because one resource can fail on a healthy connection,
        // for example because of a conversion webhook.
        let targets = if working.is_empty() { failing } else { working };
        let index = check_number.checked_rem(targets.len())?;
        targets.get(index).cloned()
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

    pub(crate) fn record_success(&self) {
        self.state.lock().failure = None;
    }

    /// Records that the watch has not worked since `start`. Returns whether the error message
    /// differs from the previous message.
    pub(crate) fn record_failure(&self, start: Instant, error: &ReconcileError) -> bool {
        // A missing API does not block the controller, because there are no objects to work on.
        let is_blocking = self.is_essential && !matches!(error, ReconcileError::MissingApi(_));
        self.set_failure(start, error, is_blocking)
    }

    /// Records a failure that does not prevent the controller from working. Returns whether the
    /// error message differs from the previous message.
    pub(super) fn record_non_blocking_failure(
        &self,
        start: Instant,
        error: &ReconcileError,
    ) -> bool {
        self.set_failure(start, error, false)
    }

    /// Stores a failure, and returns whether its message is new. A continued failure keeps its
    /// start time, unless `is_blocking` has changed.
    fn set_failure(&self, start: Instant, error: &ReconcileError, is_blocking: bool) -> bool {
        let mut state = self.state.lock();
        let message = error.to_string();
        let old = state.failure.take();
        let is_new = old.as_ref().is_none_or(|old| old.message != message);
        let since = old.filter(|old| old.is_blocking == is_blocking).map_or(start, |old| old.since);
        state.failure = Some(WatchFailure { since, message, is_blocking });
        is_new
    }

    /// Resets the start time of a blocking failure, because a list is making progress. A list can
    /// take a long time, and the controller already gets current objects during that time.
    pub(super) fn record_list_progress(&self) {
        let mut state = self.state.lock();
        if let Some(failure) = &mut state.failure
            && failure.is_blocking
        {
            failure.since = Instant::now();
        }
    }

    /// Stores the URL path that connection checks can read for this resource.
    pub(super) fn on_request(&self, path: &str) {
        self.state.lock().path.get_or_insert_with(|| path.to_owned());
    }

    /// Records whether the response to a watch request uses HTTP/2.
    pub(super) fn on_response(&self, is_http2: bool) {
        self.state.lock().is_http2 = is_http2;
    }

    pub(super) fn version(&self) -> Option<u64> {
        self.state.lock().version
    }

    pub(super) fn set_version(&self, version: Option<&str>) {
        self.state.lock().version = version.and_then(|version| version.parse().ok());
    }
}
