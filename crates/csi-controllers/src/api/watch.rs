//! Watches objects without keeping them, and knows whether a watch is current.
//!
//! Each wait has a limit. A broken watch resumes at its last version, and a resync reads all objects
//! again from time to time, so that lost work is found. kube's `watcher` has no resync, and stops for
//! good at an object that it cannot parse.
//!
//! During a resync, a controller receives no new changes for that resource. A low `--kube-api-qps`
//! therefore delays new work in a large cluster.

mod event_stream;
mod session;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use kube::Client;
use kube::api::{ListParams, WatchParams};
use kube::runtime::watcher::Event;
use tokio::time::{Instant, sleep, timeout};

pub(crate) use self::event_stream::WatchEventStream;
pub(crate) use self::session::{WatchFailure, WatchHealth, WatchIntervals, WatchSession};
use crate::api::error::ReconcileError;
use crate::api::objects::{Api, ApiObject};
use crate::api::pagination::PaginatedList;

const FIRST_BACKOFF: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// A missing API comes only with an upgrade of the cluster, or with a new CRD.
const MAX_BACKOFF_WITHOUT_API: Duration = Duration::from_secs(60);
/// How much later than its timeout the end of a watch may arrive.
const WATCH_END_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// After a failure, only an event or a regular end proves that a watch works. So the next one is short.
const WATCH_SECONDS_AFTER_FAILURE: u32 = 5;

/// It must not block.
pub(crate) type WatchListener<K> = Box<dyn Fn(&Event<K>) + Send + Sync>;

/// How a watch gets the objects that exist already.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InitialSync {
    /// From a list in pages, between `Init` and `InitDone`. Before Kubernetes 1.34, etcd serves it.
    List,
    /// As `Apply` from the cache of the API server, which is cheap enough for each node of a large
    /// cluster. It is never known when they are complete, and a break can hide a deletion.
    Stream,
}

/// What to watch.
pub(crate) struct WatchSpec<K> {
    pub(crate) objects: Api<K>,
    pub(crate) label_selector: Option<String>,
    pub(crate) initial_sync: InitialSync,
    /// Whether the controller cannot work without this watch.
    pub(crate) is_essential: bool,
}

impl<K: ApiObject> WatchSpec<K> {
    /// Calls the listener with each event. After a break or a resync, the listener also gets objects
    /// that have not changed.
    pub(crate) async fn run(self, session: WatchSession, listener: WatchListener<K>) -> Infallible {
        let mut relist_signal = session.relist_signal();
        let watch_health = session.register_watch(self.objects.plural(), self.is_essential);
        let mut watcher = RunningWatch {
            watch: self,
            session,
            watch_health,
            listener,
            version: None,
            last_sync: Instant::now(),
            object_count: 0,
            last_activity: Instant::now(),
            max_listed_objects: 0,
            stream_refusals: 0,
            backoff: FIRST_BACKOFF,
        };
        loop {
            tokio::select! {
                () = watcher.sync_and_watch_once() => {}
                _ = relist_signal.changed() => watcher.set_version(None),
            }
        }
    }
}

struct RunningWatch<K> {
    watch: WatchSpec<K>,
    session: WatchSession,
    watch_health: Arc<WatchHealth>,
    listener: WatchListener<K>,
    /// Where the next request resumes. None if all objects have to be read.
    version: Option<String>,
    /// When all objects were last read, and how many there were.
    last_sync: Instant,
    object_count: u32,
    /// When this attempt began, or last got something.
    last_activity: Instant,
    /// The most objects that a list has had since the last complete one.
    max_listed_objects: u32,
    /// How often in a row the server has refused to stream the existing objects.
    stream_refusals: u32,
    backoff: Duration,
}

impl<K: ApiObject> RunningWatch<K> {
    /// Makes one watch request, after a list if that is needed, and then waits for the backoff.
    async fn sync_and_watch_once(&mut self) {
        self.last_activity = Instant::now();
        if self.time_to_resync().is_zero() {
            self.set_version(None);
        }
        if self.stream_refusals > 0 {
            sleep(MAX_BACKOFF.mul_f64(fastrand::f64() / 2.0)).await;
        }
        // One transient error must not make thousands of nodes list.
        let needs_list = self.watch.initial_sync == InitialSync::List || self.stream_refusals >= 2;
        if self.version.is_none()
            && needs_list
            && let Err(error) = self.list().await
        {
            return self.record_failure_and_back_off(error.into()).await;
        }
        let mut connection = self.session.subscribe_to_connection();
        let client = connection.borrow().clone();
        let result = tokio::select! {
            result = self.watch_changes(&client) => result,
            _ = connection.changed() => return,
        };
        match result {
            Ok(()) => {}
            // Without the permission to watch, new lists still show the changes.
            Err(error @ ReconcileError::Forbidden(_))
                if self.watch.initial_sync == InitialSync::List =>
            {
                self.set_version(None);
                let is_new =
                    self.watch_health.record_non_blocking_failure(self.last_activity, &error);
                self.back_off(is_new, &error).await;
            }
            Err(error) => self.record_failure_and_back_off(error).await,
        }
    }

    async fn list(&mut self) -> kube::Result<()> {
        let WatchSpec { objects, label_selector, initial_sync, .. } = &self.watch;
        let query = ListParams { label_selector: label_selector.clone(), ..ListParams::default() };
        let (mut pages, mut version) = (PaginatedList::new(objects, query), None);
        let is_list = *initial_sync == InitialSync::List;
        self.object_count = 0;
        while let Some(page) = pages.next_page().await? {
            self.last_activity = Instant::now();
            // Listeners forget what they know at `Init`, so it comes only when the list works.
            if version.replace(page.metadata.resource_version).is_none() && is_list {
                (self.listener)(&Event::Init);
            }
            for object in page.items {
                self.object_count = self.object_count.saturating_add(1);
                let event = if is_list { Event::InitApply(object) } else { Event::Apply(object) };
                (self.listener)(&event);
            }
            // A list that always fails at the same page is no progress.
            if self.object_count > self.max_listed_objects {
                self.max_listed_objects = self.object_count;
                self.watch_health.record_list_progress();
            }
        }
        if is_list {
            (self.listener)(&Event::InitDone);
        }
        (self.last_sync, self.max_listed_objects, self.stream_refusals) = (Instant::now(), 0, 0);
        self.set_version(version.flatten());
        Ok(())
    }

    /// Passes on the events of one request.
    async fn watch_changes(&mut self, client: &Client) -> Result<(), ReconcileError> {
        let has_failed = self.watch_health.failure().is_some();
        let path = self.watch.objects.single_key_path();
        self.watch_health.on_request(path);
        if has_failed && self.version.is_some() && self.watch.is_essential {
            // etcd may have been restored meanwhile.
            self.session.check_connection(client, path, self.watch_health.version()).await?;
        }
        let is_streaming = self.version.is_none();
        let seconds = if has_failed {
            WATCH_SECONDS_AFTER_FAILURE
        } else {
            self.session.intervals().watch_seconds
        };
        let (start, silence) =
            (Instant::now(), Duration::from_secs(seconds.into()) + WATCH_END_GRACE_PERIOD);
        let from = self.version.as_deref().unwrap_or("0");
        let query =
            WatchParams { label_selector: self.watch.label_selector.clone(), ..Default::default() };
        let mut changes = match self.watch.objects.watch(client, query, from, seconds).await {
            Ok(response) => WatchEventStream::new(response),
            Err(error) => return self.handle_watch_error(error),
        };
        self.watch_health.on_response(changes.is_http2);
        if is_streaming {
            (self.last_sync, self.object_count) = (start, 0);
        }
        loop {
            let resync = Some(self.time_to_resync()).filter(|time| *time < silence);
            let change = match timeout(resync.unwrap_or(silence), changes.next_event()).await {
                Ok(Ok(Some(change))) => change,
                Ok(Ok(None)) => break,
                Ok(Err(error)) => return self.handle_watch_error(error),
                Err(_) if resync.is_some() => return Ok(()),
                Err(_) => {
                    // The silence was normal until the watch should have ended.
                    self.last_activity = Instant::now() - WATCH_END_GRACE_PERIOD;
                    return Err(ReconcileError::ApiServerUnavailable(
                        "the watch did not end in time".to_owned(),
                    ));
                }
            };
            self.record_success();
            // The objects that exist already come in any order, before the first bookmark.
            if self.version.is_some() || change.is_bookmark {
                self.set_version(change.version);
            } else {
                self.object_count = self.object_count.saturating_add(1);
            }
            change.event.as_deref().inspect(|event| (self.listener)(event));
            if resync.is_some_and(|time| time.is_zero()) {
                return Ok(());
            }
        }
        if start.elapsed() >= Duration::from_secs(1) {
            self.record_success();
        } else if self.last_activity <= start {
            return Err(ReconcileError::ApiServerUnavailable(
                "the watch ended immediately".to_owned(),
            ));
        }
        // A rolling restart of the API servers ends the watches of all nodes together.
        sleep(FIRST_BACKOFF.mul_f64(fastrand::f64())).await;
        Ok(())
    }

    /// Returns `Ok` if the next attempt can do better at once.
    fn handle_watch_error(&mut self, error: kube::Error) -> Result<(), ReconcileError> {
        // A quiet watch was fine until now.
        self.last_activity = Instant::now();
        match &error {
            // The server no longer has this version, or never had it.
            kube::Error::Api(status) if self.version.is_some() && is_unknown_version(status) => {
                self.set_version(None);
                // A server that refuses each version must not get one list after the other.
                if self.last_sync.elapsed() > MAX_BACKOFF {
                    return Ok(());
                }
            }
            // With etcd before 3.4.31, or 3.5.0 to 3.5.12, the server cannot stream a list.
            kube::Error::Api(status)
                if self.version.is_none()
                    && [400, 422, 500].contains(&status.code)
                    && !status.reason.is_empty() =>
            {
                self.stream_refusals += 1;
                tracing::debug!(
                    "cannot stream {}: {}",
                    self.watch_health.resource,
                    ReconcileError::from(error)
                );
                return Ok(());
            }
            _ => {}
        }
        Err(error.into())
    }

    fn time_to_resync(&self) -> Duration {
        self.session.resync_period(self.object_count).saturating_sub(self.last_sync.elapsed())
    }

    fn set_version(&mut self, version: Option<String>) {
        self.watch_health.set_version(version.as_deref());
        self.version = version;
    }

    fn record_success(&mut self) {
        (self.last_activity, self.backoff, self.stream_refusals) =
            (Instant::now(), FIRST_BACKOFF, 0);
        self.watch_health.record_success();
    }

    async fn record_failure_and_back_off(&mut self, error: ReconcileError) {
        if matches!(error, ReconcileError::ApiServerUnavailable(_)) {
            self.session.request_early_check(&self.watch_health);
        }
        let is_new = self.watch_health.record_failure(self.last_activity, &error);
        self.back_off(is_new, &error).await;
    }

    async fn back_off(&mut self, is_new: bool, error: &ReconcileError) {
        if is_new {
            tracing::warn!("cannot watch {}, retrying: {error}", self.watch_health.resource);
        }
        self.backoff = self.backoff.min(match error {
            ReconcileError::MissingApi(_) => MAX_BACKOFF_WITHOUT_API,
            _ => MAX_BACKOFF,
        });
        // All nodes lose their watches at the same time.
        sleep(self.backoff.mul_f64(0.5 + fastrand::f64() / 2.0)).await;
        self.backoff *= 2;
    }
}

/// A gateway's 504 has no reason, and says nothing about the version.
fn is_unknown_version(status: &kube::core::Status) -> bool {
    status.code == 410 || (status.code == 504 && !status.reason.is_empty())
}
