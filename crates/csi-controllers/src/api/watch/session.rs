//! The connection that some watches share, and whether those watches are current.
//!
//! An API server that has lost etcd keeps its connections, answers pings and accepts new watches, but
//! sends no changes. Only a real read over the same connection shows that. If the read fails, all
//! watches move to a new connection, which a load balancer gives to a healthy server.
//!
//! The read does not detect an API server that reaches etcd while its watch cache is stalled. Only the
//! resync finds the missed work then.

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

const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
const MIN_RESYNC_INTERVAL: Duration = Duration::from_secs(10);
/// A resync may cost one page of objects in 10 s, for each resource.
const RESYNC_TIME_PER_OBJECT: Duration = Duration::from_millis(100);

/// How much a session may ask of the API server.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WatchIntervals {
    /// The time between two checks of the connection.
    check_interval: Duration,
    /// The time between two checks while something fails.
    recheck_interval: Duration,
    /// The server ends each watch after this time. A longer silence shows that the watch is broken.
    pub(super) watch_seconds: u32,
}

impl WatchIntervals {
    /// For the one process that works for the whole cluster.
    pub(crate) const CLUSTER: Self = Self {
        check_interval: Duration::from_secs(5),
        recheck_interval: Duration::from_secs(2),
        watch_seconds: 30,
    };
    /// For one of thousands of nodes.
    pub(crate) const NODE: Self = Self {
        check_interval: Duration::from_secs(60),
        recheck_interval: Duration::from_secs(15),
        watch_seconds: 590,
    };
}

/// Clones share the connection.
#[derive(Clone)]
pub(crate) struct WatchSession(Arc<SessionState>);

struct SessionState {
    server: Arc<ApiServer>,
    intervals: WatchIntervals,
    connection: watch::Sender<Client>,
    resync_period: Duration,
    min_resync_interval: Mutex<Duration>,
    /// Changes when all watches have to read their objects again.
    relist_signal: watch::Sender<()>,
    check_requested: Notify,
    watch_health: Mutex<Vec<Weak<WatchHealth>>>,
}

/// The state of one watch, or of the connection. The session knows it until it is dropped.
pub(crate) struct WatchHealth {
    /// The name of the resource.
    pub(crate) resource: String,
    /// Whether the controller cannot work without it.
    is_essential: bool,
    state: Mutex<WatchHealthState>,
}

#[derive(Default)]
struct WatchHealthState {
    failure: Option<WatchFailure>,
    /// The path for a check, once a watch has used the shared connection or has failed to.
    path: Option<String>,
    /// Without HTTP/2, each watch gets a new connection after 35 s, which needs no check.
    is_http2: bool,
    /// The latest resource version that the watch has seen.
    version: Option<u64>,
}

/// Why a watch is not current.
#[derive(Clone, Debug)]
pub(crate) struct WatchFailure {
    pub(crate) since: Instant,
    pub(crate) message: String,
    /// Whether the controller cannot work because of it.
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

    pub(crate) fn register_watch(&self, subject: &str, is_essential: bool) -> Arc<WatchHealth> {
        let state = Mutex::default();
        let watch_health =
            Arc::new(WatchHealth { resource: subject.to_owned(), is_essential, state });
        self.0.watch_health.lock().push(Arc::downgrade(&watch_health));
        watch_health
    }

    pub(crate) fn health_of_watches(&self) -> Vec<Arc<WatchHealth>> {
        self.0.watch_health.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// Sets the shortest time between two resyncs, whatever their period is.
    pub(crate) fn set_min_resync_interval(&self, time: Duration) {
        *self.0.min_resync_interval.lock() = time;
    }

    /// Checks the connection again and again, with each resource in turn.
    ///
    /// In `csi_controller_watch_failing_seconds`, this check has the label `resource="connection"`.
    pub(crate) async fn keep_checking_connection(&self) -> Infallible {
        let own = self.register_watch("connection", true);
        let WatchIntervals { check_interval, recheck_interval, .. } = self.0.intervals;
        let mut turn = 0;
        loop {
            // All nodes lose their connections at the same time.
            sleep(recheck_interval.mul_f64(0.8 + fastrand::f64() / 2.5)).await;
            if own.failure().is_none() {
                let rest = check_interval.saturating_sub(recheck_interval);
                _ = timeout(rest, self.0.check_requested.notified()).await;
            }
            turn += 1;
            let Some((path, version)) = self.select_check_target(turn) else {
                own.record_success();
                continue;
            };
            let (start, client) = (Instant::now(), self.0.connection.borrow().clone());
            match self.check_connection(&client, &path, version).await {
                Err(error @ ReconcileError::ApiServerUnavailable(_)) => {
                    if own.record_failure(start, &error) {
                        tracing::warn!("the watches may be stale, reconnecting: {error}");
                    }
                    self.reconnect();
                }
                // A refusal says nothing about the connection, and the watch reports it.
                _ => own.record_success(),
            }
        }
    }

    pub(super) fn intervals(&self) -> WatchIntervals {
        self.0.intervals
    }

    pub(super) fn subscribe_to_connection(&self) -> watch::Receiver<Client> {
        self.0.connection.subscribe()
    }

    pub(super) fn relist_signal(&self) -> watch::Receiver<()> {
        self.0.relist_signal.subscribe()
    }

    /// Asks for an early check, because a watch has failed.
    pub(super) fn request_early_check(&self, watch_health: &WatchHealth) {
        if watch_health.is_essential {
            self.0.check_requested.notify_one();
        }
    }

    /// How long a watch that began with so many objects may run before it reads them all again.
    pub(super) fn resync_period(&self, objects: u32) -> Duration {
        let shortest = *self.0.min_resync_interval.lock();
        self.0.resync_period.max(shortest).max(RESYNC_TIME_PER_OBJECT * objects)
    }

    /// Makes a read that needs etcd, and only the permission to list.
    ///
    /// If etcd is behind the version that a watch has `seen`, it was restored from a backup. The watches
    /// would then stay silent until etcd reaches that version again.
    pub(super) async fn check_connection(
        &self,
        client: &Client,
        path: &str,
        seen: Option<u64>,
    ) -> Result<(), ReconcileError> {
        let query = ListParams::default().fields("metadata.name=csi-identity-check").limit(1);
        let read = objects::send_request(client, Request::new(path).list(&query));
        let late = format!("API server: no response to a read within {CHECK_TIMEOUT:?}");
        let text = match timeout(CHECK_TIMEOUT, read)
            .await
            .map_err(|_| ReconcileError::ApiServerUnavailable(late))?
        {
            // New connections would only add to the server's load.
            Err(kube::Error::Api(status)) if status.code == 429 => return Ok(()),
            text => text?,
        };
        let current = parse::parse_list_page::<IgnoredAny>(&text)?.metadata.resource_version;
        let current = current.and_then(|version| version.parse::<u64>().ok());
        if let Some((seen, current)) = seen.zip(current).filter(|(seen, current)| current < seen) {
            tracing::warn!(seen, current, "etcd has gone back in time, reading all objects again");
            self.0.relist_signal.send_replace(());
        }
        Ok(())
    }

    /// None if no check is needed.
    fn select_check_target(&self, turn: usize) -> Option<(String, Option<u64>)> {
        let (mut working, mut failing) = (Vec::new(), Vec::new());
        for watch_health in
            self.health_of_watches().iter().filter(|watch_health| watch_health.is_essential)
        {
            let state = watch_health.state.lock();
            let check = state.path.clone().map(|path| (path, state.version));
            match &state.failure {
                None => working.extend(check.filter(|_| state.is_http2)),
                Some(failure) => failing.extend(check.filter(|_| failure.is_blocking)),
            }
        }
        // One resource can fail by itself, for example because of a conversion webhook.
        let checks = if working.is_empty() { failing } else { working };
        checks.get(turn.checked_rem(checks.len())?).cloned()
    }

    fn reconnect(&self) {
        self.0.server.reconnect();
        self.0.connection.send_replace(self.0.server.new_watch_client());
    }
}

impl WatchHealth {
    pub(crate) fn failure(&self) -> Option<WatchFailure> {
        self.state.lock().failure.clone()
    }

    pub(crate) fn record_success(&self) {
        self.state.lock().failure = None;
    }

    /// Records an attempt that has not shown anything since `start`. Returns whether the error is new.
    pub(crate) fn record_failure(&self, start: Instant, error: &ReconcileError) -> bool {
        // Without its API, there are no objects to work on.
        self.set_failure(
            start,
            error,
            self.is_essential && !matches!(error, ReconcileError::MissingApi(_)),
        )
    }

    /// Like `record_failure`, if the controller can work anyway.
    pub(super) fn record_non_blocking_failure(
        &self,
        start: Instant,
        error: &ReconcileError,
    ) -> bool {
        self.set_failure(start, error, false)
    }

    fn set_failure(&self, start: Instant, error: &ReconcileError, is_blocking: bool) -> bool {
        let (mut state, message) = (self.state.lock(), error.to_string());
        let old = state.failure.take();
        let is_new = old.as_ref().is_none_or(|old| old.message != message);
        let since = old.filter(|old| old.is_blocking == is_blocking).map_or(start, |old| old.since);
        state.failure = Some(WatchFailure { since, message, is_blocking });
        is_new
    }

    /// A list goes on. It may take long, and the controller gets current objects meanwhile.
    pub(super) fn record_list_progress(&self) {
        let mut state = self.state.lock();
        if let Some(failure) = state.failure.as_mut().filter(|failure| failure.is_blocking) {
            failure.since = Instant::now();
        }
    }

    pub(super) fn on_request(&self, path: &str) {
        self.state.lock().path.get_or_insert_with(|| path.to_owned());
    }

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
