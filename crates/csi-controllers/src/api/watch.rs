//! Watches Kubernetes objects without storing them, and records whether each watch works.
//!
//! A [`RunningWatch`] is in one of three states:
//!
//! - **Unsynced**: the watch has no resourceVersion. It reads all existing objects, as
//!   [`InitialSync`] describes, and then becomes synced.
//! - **Synced**: the watch passes each change to its listener. When a request ends, the next
//!   request resumes at the latest resourceVersion.
//! - **Failing**: a request has failed. The watch records the failure in its [`WatchHealth`], waits
//!   for a backoff, and then continues in its previous state.
//!
//! A synced watch becomes unsynced when the server no longer has its resourceVersion, when etcd was
//! restored from a backup, and when the periodic resync is due. A *resync* reads all objects again,
//! and so finds changes that were missed for any reason. Every wait for the server has a timeout.
//!
//! During a resync, a controller receives no new changes for that resource.
//!
//! kube's `watcher` is not used, because it has no resync.

mod event_stream;
mod session;
mod streamed_list;

use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use kube::Client;
use kube::api::{ListParams, WatchParams};
use kube::runtime::watcher::Event;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

pub(crate) use self::event_stream::WatchEventStream;
pub(crate) use self::session::{
    WatchFailure, WatchFailureCause, WatchHealth, WatchIntervals, WatchSession,
};
use self::streamed_list::StreamedList;
use crate::api::error::ReconcileError;
use crate::api::objects::{Api, ApiObject};
use crate::api::pagination::PaginatedList;

const FIRST_BACKOFF: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// The longest backoff while the cluster lacks the watched API. This backoff is long, because the
/// API appears only with a cluster upgrade or a new CRD.
const MAX_BACKOFF_WITHOUT_API: Duration = Duration::from_secs(60);
/// How long the client still waits after the API server should have ended a watch request. If the
/// request is still open after this time, the watch counts as broken.
const WATCH_END_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// The `timeoutSeconds` of the first watch request after a failure. The timeout is short, because a
/// watch counts as working again only when an event arrives or the request ends without an error.
const WATCH_SECONDS_AFTER_FAILURE: u32 = 5;

/// A callback that receives each event of a watch. The callback must not block.
pub(crate) type WatchListener<K> = Box<dyn Fn(&Event<K>) + Send + Sync>;

/// How a watch gets the objects that already exist when the watch starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InitialSync {
    /// The watch lists the existing objects. It reports the event `Init`, one `InitApply` for each
    /// object, and then `InitDone`.
    ///
    /// The first list is a [`streamed_list`] if the server supports that. Later lists are
    /// paginated, because they have to work when watches do not.
    List,
    /// The API server sends the existing objects from its cache at the start of the watch request,
    /// and the watch reports each as an `Apply` event. This is cheap enough for every node of a
    /// large cluster. However, the listener never learns when it has all objects, and an
    /// interruption can hide a deletion.
    Stream,
}

/// The objects that a watch covers, and how the watch starts.
pub(crate) struct WatchSpec<K> {
    pub(crate) objects: Api<K>,
    pub(crate) label_selector: Option<String>,
    pub(crate) initial_sync: InitialSync,
    /// Whether the controller cannot work without this watch.
    pub(crate) is_essential: bool,
}

impl<K: ApiObject> WatchSpec<K> {
    /// Runs the watch forever, and calls `listener` with each event. After an interruption or a
    /// resync, the listener also gets objects that have not changed.
    pub(crate) async fn run(self, session: WatchSession, listener: WatchListener<K>) -> ! {
        let mut watcher = self.start(session, listener);
        loop {
            watcher.run_once().await;
        }
    }

    /// Runs the watch like [`Self::run`], but returns when the cluster no longer has its API.
    pub(crate) async fn run_while_served(self, session: WatchSession, listener: WatchListener<K>) {
        let mut watcher = self.start(session, listener);
        let is_served = |failure: WatchFailure| failure.cause != WatchFailureCause::MissingApi;
        while watcher.watch_health.failure().is_none_or(is_served) {
            watcher.run_once().await;
        }
    }

    fn start(self, session: WatchSession, listener: WatchListener<K>) -> RunningWatch<K> {
        let watch_health = session.register_watch(self.objects.plural(), self.is_essential);
        RunningWatch {
            relist_signal: session.relist_signal(),
            tries_streamed_list: self.initial_sync == InitialSync::List,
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
        }
    }
}

/// The state of a watch between its requests.
struct RunningWatch<K> {
    watch: WatchSpec<K>,
    session: WatchSession,
    relist_signal: watch::Receiver<()>,
    watch_health: Arc<WatchHealth>,
    listener: WatchListener<K>,
    /// The resourceVersion at which the next watch request resumes, or `None` if the watch first
    /// has to read all objects.
    version: Option<String>,
    /// The time when the watch last read all existing objects.
    last_sync: Instant,
    /// The number of objects when the watch last read all objects. With more objects, the watch
    /// reads them again less often.
    object_count: u32,
    /// The time when the current list or watch request began, or last received data. If the request
    /// fails, the duration of the failure is measured from this time.
    last_activity: Instant,
    /// The number of objects that the most successful of the failed attempts to list all objects
    /// has received. A later attempt counts as progress only if it receives more objects. A
    /// complete list resets the number to 0.
    max_listed_objects: u32,
    /// How many times in a row the server has refused to send the existing objects at the start of
    /// a watch request.
    stream_refusals: u32,
    /// Whether the watch still has to make its only attempt at a [`streamed_list`].
    tries_streamed_list: bool,
    backoff: Duration,
}

impl<K: ApiObject> RunningWatch<K> {
    /// Runs one round of the watch, which ends early if all watches have to read their objects again.
    async fn run_once(&mut self) {
        let mut relist_signal = self.relist_signal.clone();
        tokio::select! {
            () = self.sync_and_watch_once() => {}
            _ = relist_signal.changed() => self.set_version(None),
        }
        self.relist_signal = relist_signal;
    }

    /// Runs one round of a watch: lists all objects if needed, and then makes one watch request. If
    /// either step fails, sleeps for the backoff.
    async fn sync_and_watch_once(&mut self) {
        self.last_activity = Instant::now();
        if self.time_to_resync().is_zero() {
            self.set_version(None);
        }
        if self.stream_refusals > 0 {
            sleep(MAX_BACKOFF.mul_f64(fastrand::f64() / 2.0)).await;
        }
        let mut connection = self.session.subscribe_to_connection();
        let client = connection.borrow().clone();
        let open_stream = if take(&mut self.tries_streamed_list) {
            self.stream_list(&client).await
        } else {
            None
        };
        if self.version.is_none() && self.watch.initial_sync == InitialSync::Stream {
            self.session.record_stream_start(self.watch.objects.plural());
        }
        // A streaming watch falls back to a list only at the second refusal, because one transient
        // error must not make thousands of nodes list all objects.
        let needs_list = self.watch.initial_sync == InitialSync::List || self.stream_refusals >= 2;
        if self.version.is_none()
            && needs_list
            && let Err(error) = self.list().await
        {
            return self.record_failure_and_back_off(error.into()).await;
        }
        let result = tokio::select! {
            result = self.watch_changes(&client, open_stream) => result,
            _ = connection.changed() => return,
        };
        match result {
            Ok(()) => {}
            // Without the RBAC permission to watch, repeated lists still show the changes.
            Err(error @ ReconcileError::Forbidden(_))
                if self.watch.initial_sync == InitialSync::List =>
            {
                self.set_version(None);
                let is_new_error =
                    self.watch_health.record_non_blocking_failure(self.last_activity, &error);
                self.back_off(is_new_error, &error).await;
            }
            Err(error) => self.record_failure_and_back_off(error).await,
        }
    }

    /// Does the work of [`Self::list`] with a watch request, and returns the rest of that request's
    /// response. Returns `None` if the objects still have to be listed.
    async fn stream_list(&mut self, client: &Client) -> Option<WatchEventStream<K>> {
        let WatchSpec { objects, label_selector, .. } = &self.watch;
        let seconds = self.session.intervals().watch_seconds;
        let handle = |object| {
            if self.object_count == 0 {
                (self.listener)(&Event::Init);
            }
            self.object_count = self.object_count.saturating_add(1);
            (self.listener)(&Event::InitApply(object));
        };
        let list =
            StreamedList::read(objects, client, label_selector.clone(), seconds, handle).await?;
        if self.object_count == 0 {
            (self.listener)(&Event::Init);
        }
        self.set_version(Some(list.version));
        (self.listener)(&Event::InitDone);
        self.last_sync = Instant::now();
        self.session.record_streamed_list();
        Some(list.changes)
    }

    /// Lists all objects, passes them to the listener, and stores the list's resourceVersion.
    async fn list(&mut self) -> kube::Result<()> {
        let WatchSpec { objects, label_selector, initial_sync, .. } = &self.watch;
        let query = ListParams { label_selector: label_selector.clone(), ..ListParams::default() };
        let mut pages = PaginatedList::new(objects, query);
        let mut is_first_page = true;
        let mut version = None;
        let is_list = *initial_sync == InitialSync::List;
        self.object_count = 0;
        while let Some(page) = pages.next_page().await? {
            self.last_activity = Instant::now();
            version = page.metadata.resource_version;
            // Listeners discard their state at `Init`, so `Init` is sent only after the first page
            // has arrived.
            if is_first_page && is_list {
                (self.listener)(&Event::Init);
            }
            is_first_page = false;
            for object in page.items {
                self.object_count = self.object_count.saturating_add(1);
                let event = if is_list { Event::InitApply(object) } else { Event::Apply(object) };
                (self.listener)(&event);
            }
            // A list that always fails at the same page makes no progress.
            if self.object_count > self.max_listed_objects {
                self.max_listed_objects = self.object_count;
                self.watch_health.record_list_progress();
            }
        }
        self.set_version(version);
        if is_list {
            (self.listener)(&Event::InitDone);
        }
        self.last_sync = Instant::now();
        self.max_listed_objects = 0;
        self.stream_refusals = 0;
        Ok(())
    }

    /// Makes one watch request, and passes its events to the listener until the request ends, or
    /// until it is time to read all objects again. With `open_stream`, this function continues that
    /// request instead.
    async fn watch_changes(
        &mut self,
        client: &Client,
        open_stream: Option<WatchEventStream<K>>,
    ) -> Result<(), ReconcileError> {
        let has_failed = self.watch_health.failure().is_some();
        let path = self.watch.objects.single_key_path();
        self.watch_health.on_request(path);
        if has_failed && self.version.is_some() && self.watch.is_essential {
            // etcd may have been restored from a backup during the failure.
            self.session.check_connection(client, path, self.watch_health.version()).await?;
        }
        let is_streaming = self.version.is_none();
        let timeout_seconds = if has_failed {
            WATCH_SECONDS_AFTER_FAILURE
        } else {
            self.session.intervals().watch_seconds
        };
        let start = Instant::now();
        let max_idle_time = Duration::from_secs(timeout_seconds.into()) + WATCH_END_GRACE_PERIOD;
        let start_version = self.version.as_deref().unwrap_or("0");
        let query =
            WatchParams { label_selector: self.watch.label_selector.clone(), ..Default::default() };
        let mut event_stream = if let Some(event_stream) = open_stream {
            event_stream
        } else {
            match self.watch.objects.watch(client, query, start_version, timeout_seconds).await {
                Ok(response) => WatchEventStream::new(response),
                Err(error) => return self.handle_watch_error(error),
            }
        };
        self.watch_health.on_response(event_stream.is_http2);
        if is_streaming {
            self.last_sync = start;
            self.object_count = 0;
        }
        loop {
            let time_to_resync = self.time_to_resync();
            let change =
                match timeout(time_to_resync.min(max_idle_time), event_stream.next_event()).await {
                    Ok(Ok(Some(change))) => change,
                    Ok(Ok(None)) => break,
                    Ok(Err(error)) => return self.handle_watch_error(error),
                    Err(_) if time_to_resync < max_idle_time => return Ok(()),
                    Err(_) => {
                        // An idle watch is normal, so the failure counts from when the watch should
                        // have ended.
                        self.last_activity = Instant::now() - WATCH_END_GRACE_PERIOD;
                        return Err(ReconcileError::ApiServerUnavailable(
                            "the watch did not end in time".to_owned(),
                        ));
                    }
                };
            self.record_success();
            // The existing objects arrive in any order before the first bookmark, so the watch
            // cannot resume at their resourceVersions.
            if self.version.is_some() || change.is_bookmark {
                self.set_version(change.version);
            } else {
                self.object_count = self.object_count.saturating_add(1);
            }
            if let Some(event) = &change.event {
                (self.listener)(event);
            }
            if time_to_resync.is_zero() {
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
        // The delay is random, because a restart of an API server ends the watches of all nodes at
        // the same time.
        sleep(FIRST_BACKOFF.mul_f64(fastrand::f64())).await;
        Ok(())
    }

    /// Handles the error of a watch request. Returns `Ok` if the next attempt can start without a
    /// backoff, and otherwise returns the error.
    fn handle_watch_error(&mut self, error: kube::Error) -> Result<(), ReconcileError> {
        // An idle watch worked until now, so the failure counts from now.
        self.last_activity = Instant::now();
        match &error {
            // The server no longer has this resourceVersion, or never had it.
            kube::Error::Api(status) if self.version.is_some() && is_unknown_version(status) => {
                self.set_version(None);
                // After a recent sync, the watch backs off, so that a server that rejects every
                // resourceVersion does not get one list after another.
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

    /// Records that the watch works, and resets the backoff.
    fn record_success(&mut self) {
        self.last_activity = Instant::now();
        self.backoff = FIRST_BACKOFF;
        self.stream_refusals = 0;
        self.watch_health.record_success();
    }

    async fn record_failure_and_back_off(&mut self, error: ReconcileError) {
        if matches!(error, ReconcileError::ApiServerUnavailable(_)) {
            self.session.request_early_check(&self.watch_health);
        }
        let is_new_error = self.watch_health.record_failure(self.last_activity, &error);
        self.back_off(is_new_error, &error).await;
    }

    /// Sleeps for the backoff after a watch has failed, and then doubles the backoff. Logs the
    /// error first if `is_new_error` is true.
    async fn back_off(&mut self, is_new_error: bool, error: &ReconcileError) {
        if is_new_error {
            tracing::warn!("cannot watch {}, retrying: {error}", self.watch_health.resource);
        }
        let max_backoff = match error {
            ReconcileError::MissingApi(_) => MAX_BACKOFF_WITHOUT_API,
            _ => MAX_BACKOFF,
        };
        self.backoff = self.backoff.min(max_backoff);
        // The delay is random, because all nodes lose their watches at the same time.
        sleep(self.backoff.mul_f64(0.5 + fastrand::f64() / 2.0)).await;
        self.backoff *= 2;
    }
}

/// Whether an error means that the server does not have the requested resourceVersion. A 504
/// without a reason comes from a gateway, and says nothing about the resourceVersion.
fn is_unknown_version(status: &kube::core::Status) -> bool {
    status.code == 410 || (status.code == 504 && !status.reason.is_empty())
}
