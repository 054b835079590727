//! Calls the driver's Probe, and shares each call among all concurrent callers.
//!
//! Health requests, scrapes of `/metrics` and [`Monitor`](crate::Monitor)s all need the result of
//! Probe. A caller joins the call that is in flight, or starts a new call. Each call runs in its
//! own task, so the result is published even if all callers have timed out.
//!
//! The published readiness combines the latest Probe with the background checks of the
//! [`Agent`](crate::Agent). These rules always hold:
//!
//! - A caller does not join a call that is older than [`MAX_SHARED_CALL_AGE`], so one hanging call
//!   cannot fail later health requests. Several calls can therefore be in flight.
//! - A health request gets the whole probe timeout. If it has joined a call that times out earlier,
//!   it starts another call.
//! - The readiness from an older call never replaces the readiness from a newer call.

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use grpc_socket::{ConnectError, Endpoint};
use tokio::runtime::Handle;
use tokio::sync::{SetOnce, watch};
use tokio::task::yield_now;
use tokio::time::{Instant, timeout};

use crate::agent::driver_changes::DriverChanges;
use crate::identity::service::RESTART_HELPS_KEY;
use crate::text::one_line;
use crate::{Backoff, CallError, Client, Metrics, Readiness, ReadinessHandle};

/// The result of a Probe call, which several callers can share: whether the driver is ready, or why
/// the call failed.
pub(crate) type SharedProbeResult = Result<bool, Arc<CallError>>;

/// The description of a Probe response with `ready: false`. livenessprobe has the same message.
pub(crate) const NOT_READY_MESSAGE: &str = "driver responded but is not ready";

/// The age of the latest Probe result at which a scrape of `/metrics` starts a new Probe call.
const MAX_PROBE_AGE: Duration = Duration::from_secs(10);

/// The age up to which callers join a Probe call that is in flight. It is the shortest period of a
/// Kubernetes probe, so each probe of the kubelet gets its own call.
const MAX_SHARED_CALL_AGE: Duration = Duration::from_secs(1);

/// How long after startup the background checks may take to deliver their first results, before the
/// driver is reported as not ready. Without this wait, each start would be reported as a short
/// outage.
const FIRST_CHECK_RESULTS_TIMEOUT: Duration = Duration::from_secs(3);

/// The longest Probe timeout that `allow_slow_probes` can set. Some Helm charts configure timeouts
/// of hours, with which hanging calls would pile up.
const MAX_SLOW_PROBE_TIMEOUT: Duration = Duration::from_secs(120);

/// The timeout of the GetPluginInfo call that gets the driver's name for the metrics.
const NAME_QUERY_TIMEOUT: Duration = Duration::from_secs(120);

/// The maximum factor by which the interval between Probe calls is multiplied while Probe returns
/// errors. Some drivers log in to the storage array for each Probe, so frequent calls with a wrong
/// password could lock the account.
const MAX_BACKOFF_FACTOR: u32 = 6;

/// How long a new driver may be unready before that causes a warning or a backoff.
const STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(3);

/// The first pause between the Probe calls to a starting driver. Each later pause is twice as long.
const FIRST_STARTUP_DELAY: Duration = Duration::from_millis(100);

/// A client that calls Probe on one driver, and publishes the driver's readiness and storage
/// problems through watch channels.
#[derive(Debug, Default)]
pub(crate) struct Prober {
    pub(crate) metrics: Metrics,
    /// Direct access to the driver's readiness, or `None` if the driver runs in another process.
    /// The handle tells why the driver is not ready, which a Probe response with `ready: false`
    /// does not.
    in_process_readiness: Option<ReadinessHandle>,
    /// The results of the background health checks that a standalone `Agent` runs. They are
    /// combined with the result of the driver's Probe. Inside a `Plugin` this handle is empty,
    /// because the results of the plugin's checks arrive through Probe.
    pub(crate) agent_checks: ReadinessHandle,
    /// The socket of the driver and the timeout for calling its Probe. No Probe call starts until
    /// this value is set.
    target: SetOnce<ProbeTarget>,
    /// Whether [`probe_only_on_demand`](Self::probe_only_on_demand) was called.
    is_on_demand: AtomicBool,
    /// Whether the Kubernetes controllers in this process have an open connection to the driver.
    pub(crate) are_controllers_connected: AtomicBool,
    /// The Probe call that was started last, which may still be in flight.
    latest_call: Mutex<Option<ProbeCall>>,
    /// The longer timeout for Probe calls that `allow_slow_probes` has set, or zero if that method
    /// was not called. With this timeout, a Probe call keeps running after the HTTP health request
    /// has timed out.
    slow_probe_timeout: Mutex<Duration>,
    /// The lock that is held while a GetPluginInfo call for the driver's name is in flight.
    name_query: tokio::sync::Mutex<()>,
    history: Mutex<ProbeHistory>,
    /// The driver's readiness as a `Monitor` shows it, or `None` before the first result. This
    /// value is a copy that is derived from the latest Probe result and from `agent_checks`. The
    /// driver stores its own readiness in its `ReadinessHandle`.
    readiness: watch::Sender<Option<Readiness>>,
    /// The published list of storage problems that leave the driver ready, as one line, or `None`
    /// if there are none. The problems come from Probe and from the background checks.
    pub(crate) faults: watch::Sender<Option<String>>,
    /// The reason why the Kubernetes controllers in this process, such as the provisioner, cannot
    /// work, or `None` if they have no problem.
    pub(crate) controller_problem: watch::Sender<Option<String>>,
}

/// The driver that a [`Prober`] calls, and the settings of these calls.
#[derive(Debug)]
struct ProbeTarget {
    endpoint: Endpoint,
    /// How long a health request waits for Probe.
    timeout: Duration,
    /// The tokio runtime for the Probe calls, or `None` to use the runtime of each caller.
    runtime: Option<Handle>,
}

/// A Probe call that has been started in a background task.
#[derive(Debug)]
struct ProbeCall {
    /// The time until which other callers join this call.
    shared_until: Instant,
    /// The receiver for the result of the call. The sender is dropped when the call has finished.
    result: watch::Receiver<Option<SharedProbeResult>>,
}

/// The results of earlier Probe calls that a [`Prober`] remembers.
#[derive(Debug, Default)]
struct ProbeHistory {
    /// The start time of the newest Probe call that has finished.
    probed_at: Option<Instant>,
    /// The driver's readiness according to the newest Probe call that has finished.
    readiness: Option<Readiness>,
    /// The time at which `keep_probing` last noticed a new socket of the driver.
    socket_created_at: Option<Instant>,
    /// Whether the driver has been ready since it created its socket.
    has_been_ready: bool,
    /// Whether the driver has not been ready yet, and returns `ready: false` or does not listen on
    /// its socket yet.
    is_starting: bool,
    /// The storage problems that the driver listed in its latest Probe response, as one line, or
    /// `None` if it listed none.
    faults: Option<String>,
    /// Whether [`FIRST_CHECK_RESULTS_TIMEOUT`] has passed since the start. From then on, a
    /// background check without a result makes the driver count as not ready.
    has_waited_for_checks: bool,
    /// Whether a process has ever listened on the driver's socket.
    has_driver_started: bool,
    /// The problem that was logged last, or `None` if the driver has been ready since then.
    logged_error: Option<String>,
}

impl Prober {
    pub(crate) fn new(metrics: Metrics, in_process_readiness: Option<ReadinessHandle>) -> Self {
        Self { metrics, in_process_readiness, ..Self::default() }
    }

    /// Sets the driver's socket and the probe timeout. Probe calls wait until this method has been
    /// called, and later calls of this method have no effect.
    ///
    /// Probe calls and their connections run on `runtime`, so that HTTP health checks keep working
    /// if the tokio runtime of a `Monitor` stalls or is dropped.
    pub(crate) fn set_target(
        &self,
        endpoint: Endpoint,
        timeout: Duration,
        runtime: Option<Handle>,
    ) {
        let _ = self.target.set(ProbeTarget { endpoint, timeout, runtime });
    }

    /// Lets Probe calls run for up to `timeout`, even after the health requests have timed out.
    pub(crate) fn allow_slow_probes(&self, timeout: Duration) {
        *lock(&self.slow_probe_timeout) = timeout.min(MAX_SLOW_PROBE_TIMEOUT);
    }

    /// Keeps scrapes of `/metrics` from calling Probe, until a health request or a monitor has
    /// called Probe, or a background check exists. From then on, the metrics report the readiness.
    pub(crate) fn probe_only_on_demand(&self) {
        self.is_on_demand.store(true, Ordering::Relaxed);
    }

    /// Returns whether this process reports the driver's readiness.
    pub(crate) fn is_in_use(&self) -> bool {
        !self.is_on_demand.load(Ordering::Relaxed)
            || self.agent_checks.has_parts()
            || lock(&self.latest_call).is_some()
    }

    /// Returns a receiver for the published readiness of the driver.
    pub(crate) fn readiness(&self) -> watch::Receiver<Option<Readiness>> {
        self.readiness.subscribe()
    }

    /// Returns a current Probe result for an HTTP health request, or an error after the probe
    /// timeout.
    pub(crate) async fn probe(self: &Arc<Self>) -> SharedProbeResult {
        let target = self.target.wait().await;
        let started_at = Instant::now();
        let first_result_in_time = async {
            loop {
                let result = self.shared_result(target).await;
                let is_timeout =
                    matches!(result.as_ref().map_err(Arc::as_ref), Err(CallError::Timeout(_)));
                if !is_timeout || started_at.elapsed() >= target.timeout {
                    return result;
                }
            }
        };
        match timeout(target.timeout, first_result_in_time).await {
            Ok(result) => result,
            Err(_elapsed) => Err(Arc::new(CallError::Timeout(target.timeout))),
        }
    }

    /// Waits for the result of the Probe call that is in flight, or starts a new call.
    async fn shared_result(self: &Arc<Self>, target: &ProbeTarget) -> SharedProbeResult {
        let mut preferred_runtime = target.runtime.clone();
        loop {
            let runtime = preferred_runtime.take().unwrap_or_else(Handle::current);
            let mut receiver = self.join_or_start_probe(&runtime);
            let _ = receiver.changed().await;
            if let Some(result) = receiver.borrow().clone() {
                return result;
            }
            // The call has no result because its runtime was shut down, so retry on the current
            // runtime. The yield ends this loop if the current runtime is shutting down too.
            yield_now().await;
        }
    }

    /// Calls Probe whenever `interval` has passed since the latest call, and after each of the
    /// [`DriverChanges`].
    pub(crate) async fn keep_probing(self: &Arc<Self>, interval: Duration) -> Infallible {
        let target = self.target.wait().await;
        let mut changes = DriverChanges::new(&target.endpoint, self.in_process_readiness.as_ref());
        loop {
            tokio::select! {
                never = self.probe_periodically(target, interval) => return never,
                () = changes.next() => {}
            }
            if matches!(changes, DriverChanges::Starts { .. }) {
                let mut history = lock(&self.history);
                history.has_been_ready = false;
                history.socket_created_at = Some(Instant::now());
            }
            // A call in flight may return the state from before the change.
            if let Some(call) = &mut *lock(&self.latest_call) {
                call.shared_until = Instant::now();
            }
        }
    }

    /// Calls Probe now, and whenever `interval` has passed since the latest call. The interval is
    /// shorter while a driver in another process starts, and grows while it returns errors.
    async fn probe_periodically(
        self: &Arc<Self>,
        target: &ProbeTarget,
        interval: Duration,
    ) -> Infallible {
        let mut backoff_factor = 1;
        let mut startup_delay = FIRST_STARTUP_DELAY;
        loop {
            let started_at = Instant::now();
            let call_timeout = self.call_timeout(target);
            // A driver that blocks its runtime also blocks the timeout in `call_probe`.
            let result = timeout(call_timeout.saturating_mul(2), self.shared_result(target)).await;
            let driver_returned_error = match result {
                Ok(Ok(_)) => false,
                Ok(Err(error)) => matches!(*error, CallError::Status(_)),
                Err(_elapsed) => {
                    self.publish_and_log(started_at, Err(&CallError::Timeout(call_timeout)));
                    false
                }
            };
            // A driver in this process needs no backoff, because its Probe only reads memory.
            if driver_returned_error
                && self.in_process_readiness.is_none()
                && !lock(&self.history).is_new_driver()
            {
                backoff_factor = (backoff_factor * 2).min(MAX_BACKOFF_FACTOR);
            } else {
                backoff_factor = 1;
            }
            let pause = || {
                if self.in_process_readiness.is_none() && lock(&self.history).is_starting {
                    interval.min(startup_delay)
                } else {
                    interval.saturating_mul(backoff_factor)
                }
            };
            // A Probe of another caller postpones the next call, and can change the pause.
            let mut readiness = self.readiness();
            while let Some(delay) = self.time_until_due(pause()) {
                let _ = timeout(delay, readiness.changed()).await;
            }
            startup_delay = (startup_delay * 2).min(Backoff::WHILE_STARTING);
        }
    }

    /// Starts a Probe call in the background if there is no result yet, or if the latest result is
    /// older than [`MAX_PROBE_AGE`]. This keeps the metrics current when nothing else calls Probe.
    pub(crate) fn refresh(self: &Arc<Self>) {
        if self.time_until_due(MAX_PROBE_AGE).is_none() {
            self.probe_if_in_use();
        }
    }

    /// Starts a Probe call in the background, if this process reports the driver's readiness.
    pub(crate) fn probe_if_in_use(self: &Arc<Self>) {
        if self.is_in_use() {
            self.join_or_start_probe(&Handle::current());
        }
    }

    /// Publishes the result of a Probe call, unless a call that started later has already finished.
    pub(crate) fn publish(&self, started_at: Instant, result: Result<bool, &CallError>) {
        let readiness = self.to_readiness(result);
        let mut history = lock(&self.history);
        if history.probed_at.is_none_or(|probed_at| probed_at <= started_at) {
            history.probed_at = Some(started_at);
            history.readiness = Some(readiness);
            history.has_been_ready |= is_ready(result);
            history.is_starting = !history.has_been_ready
                && matches!(
                    result,
                    Ok(false) | Err(CallError::Connect(ConnectError::Refused { .. }))
                );
        }
        self.publish_combined(&history);
    }

    /// Publishes the result of a Probe call and logs a change of the driver's health, unless a call
    /// that started later has already finished.
    fn publish_and_log(&self, started_at: Instant, result: Result<bool, &CallError>) {
        self.publish(started_at, result);
        // A driver in this process logs by itself that it is not ready, with the reason.
        let is_logged_by_driver =
            matches!(result, Ok(false)) && self.in_process_readiness.is_some();
        let mut history = lock(&self.history);
        if history.probed_at == Some(started_at) && !is_logged_by_driver && !history.is_new_driver()
        {
            history.log_health_change(result);
        }
    }

    /// Publishes the driver's readiness again whenever the result of a background check changes,
    /// without calling Probe.
    pub(crate) async fn publish_check_changes(self: Arc<Self>) -> Infallible {
        let publish_changes =
            || self.agent_checks.on_change(|| self.publish_combined(&lock(&self.history)));
        let _ = timeout(FIRST_CHECK_RESULTS_TIMEOUT, publish_changes()).await;
        lock(&self.history).has_waited_for_checks = true;
        publish_changes().await
    }

    /// Combines the latest Probe result with the results of the background checks, and publishes
    /// the driver's resulting readiness and storage problems.
    fn publish_combined(&self, history: &ProbeHistory) {
        let mut fault_lines = Vec::new();
        fault_lines.extend(history.faults.clone());
        fault_lines.extend(self.agent_checks.fault_summary());
        let faults =
            if fault_lines.is_empty() { None } else { Some(one_line(&fault_lines.join("; "))) };
        send_if_changed(&self.faults, faults);

        let Some(probe_readiness) = history.readiness.clone() else { return };
        let is_waiting_for_checks =
            !history.has_waited_for_checks && self.agent_checks.has_unchecked_part();
        if probe_readiness == Readiness::Ready && is_waiting_for_checks {
            return;
        }
        let readiness = probe_readiness.combine(self.agent_checks.get());
        self.metrics.set_ready(readiness == Readiness::Ready);
        send_if_changed(&self.readiness, Some(readiness));
    }

    /// Returns the timeout of a Probe call: the timeout of HTTP health requests, or the timeout
    /// from `allow_slow_probes` if that is longer.
    fn call_timeout(&self, target: &ProbeTarget) -> Duration {
        target.timeout.max(*lock(&self.slow_probe_timeout))
    }

    /// Returns the time until the latest Probe result is `interval` old, or `None` if a new call is
    /// due now.
    fn time_until_due(&self, interval: Duration) -> Option<Duration> {
        let age = lock(&self.history).probed_at?.elapsed();
        interval.checked_sub(age).filter(|remaining| !remaining.is_zero())
    }

    /// Returns a receiver for the result of the Probe call that is in flight. Starts a new call on
    /// `runtime` if no call is in flight, or if that call is no longer shared.
    fn join_or_start_probe(
        self: &Arc<Self>,
        runtime: &Handle,
    ) -> watch::Receiver<Option<SharedProbeResult>> {
        let mut latest_call = lock(&self.latest_call);
        if let Some(call) = &*latest_call {
            let is_in_flight = matches!(call.result.has_changed(), Ok(false));
            if is_in_flight && Instant::now() < call.shared_until {
                return call.result.clone();
            }
        }
        let (sender, receiver) = watch::channel(None);
        let prober = Arc::clone(self);
        // The call runs in a task, so that a hanging driver is reported even if all callers give
        // up.
        runtime.spawn(async move {
            let result = prober.call_probe().await;
            let has_succeeded = result.is_ok();
            let _ = sender.send(Some(result));
            if has_succeeded {
                prober.query_missing_name().await;
            }
        });
        let shared_until = Instant::now() + MAX_SHARED_CALL_AGE;
        *latest_call = Some(ProbeCall { shared_until, result: receiver.clone() });
        receiver
    }

    /// Calls Probe once, and records the result in the metrics, the readiness and the log.
    async fn call_probe(&self) -> SharedProbeResult {
        let target = self.target.wait().await;
        // Each call opens a new connection, as the kubelet does. An old connection would still work
        // after the socket was deleted, and would hide that failure.
        let client =
            Client::new(target.endpoint.clone(), self.call_timeout(target)).count_in(&self.metrics);
        let started_at = Instant::now();
        let (result, faults) = match client.probe_with_faults().await {
            // CSI defines a missing `ready` field as ready.
            Ok((ready, faults)) => (Ok(ready.unwrap_or(true)), faults),
            Err(error) => (Err(error), None),
        };
        lock(&self.history).faults = faults;
        let has_responded = matches!(result, Ok(_) | Err(CallError::Status(_)));
        self.metrics.observe_probe(has_responded, started_at.elapsed());
        self.publish_and_log(started_at, result.as_ref().copied());
        result.map_err(Arc::new)
    }

    /// Calls GetPluginInfo if the metrics do not have the driver's name yet, and no such call is in
    /// flight. Nothing waits for this call, because some drivers query their backend for it.
    async fn query_missing_name(&self) {
        if self.metrics.driver_name().is_some() {
            return;
        }
        let Ok(_guard) = self.name_query.try_lock() else { return };
        let endpoint = self.target.wait().await.endpoint.clone();
        let client = Client::new(endpoint, NAME_QUERY_TIMEOUT).count_in(&self.metrics);
        if let Ok(info) = client.plugin_info().await {
            self.metrics.set_plugin(&info);
        }
    }

    /// Converts a Probe result into a [`Readiness`]. The response `ready: false` becomes
    /// `Readiness::waiting`, and an error other than UNIMPLEMENTED becomes `Readiness::broken`.
    fn to_readiness(&self, result: Result<bool, &CallError>) -> Readiness {
        if is_ready(result) {
            return Readiness::Ready;
        }
        if let Err(error) = result {
            return Readiness::broken(failure_reason(error));
        }
        match self.in_process_readiness.as_ref().map(ReadinessHandle::get) {
            Some(waiting @ Readiness::Starting(_)) => waiting,
            _ => Readiness::waiting("Probe returned ready=false"),
        }
    }
}

/// Returns whether a Probe result means that the driver is ready. A driver that does not implement
/// Probe counts as ready, because waiting would not help.
pub(crate) fn is_ready(result: Result<bool, &CallError>) -> bool {
    match result {
        Ok(is_ready) => is_ready,
        Err(CallError::Status(status)) => status.code() == tonic::Code::Unimplemented,
        Err(_) => false,
    }
}

/// Returns whether a Probe result means that the driver should keep running without a restart.
///
/// A driver that responds is alive, unless the driver itself reports that a restart helps. Any
/// other restart would only take a working driver away from the node's pods.
pub(crate) fn is_alive(result: Result<bool, &CallError>) -> bool {
    match result {
        Ok(_) => true,
        Err(CallError::Status(status)) => !status.metadata().contains_key(RESTART_HELPS_KEY),
        Err(_) => false,
    }
}

impl ProbeHistory {
    /// Returns whether the driver has only just created its socket, and has not been ready yet.
    fn is_new_driver(&self) -> bool {
        !self.has_been_ready
            && self.socket_created_at.is_some_and(|time| time.elapsed() < STARTUP_GRACE_PERIOD)
    }

    /// Logs the driver's health if the result of the latest Probe differs from the previous result.
    fn log_health_change(&mut self, result: Result<bool, &CallError>) {
        let had_started_before = self.has_driver_started;
        let is_nobody_listening = matches!(
            result,
            Err(CallError::Connect(ConnectError::NotFound { .. } | ConnectError::Refused { .. }))
        );
        if !is_nobody_listening {
            self.has_driver_started = true;
        }
        let error = match result {
            Ok(true) => None,
            Ok(false) => Some(NOT_READY_MESSAGE.to_owned()),
            Err(error) => Some(error.to_string()),
        };
        if error == self.logged_error {
            return;
        }
        match &error {
            Some(error) if self.has_driver_started => tracing::warn!(%error, "driver is unhealthy"),
            Some(error) => tracing::info!(%error, "driver has not started yet"),
            None if had_started_before => tracing::info!("driver is healthy again"),
            None => tracing::info!("driver has started"),
        }
        self.logged_error = error;
    }
}

/// Returns the reason for a failed Probe call as one line. The reason is the driver's own message
/// without the prefix `NOT_READY:`, or the whole error if the driver has sent no message.
fn failure_reason(error: &CallError) -> String {
    if let CallError::Status(status) = error {
        let message = status.message().trim_start_matches("NOT_READY:").trim();
        if !message.is_empty() {
            return one_line(message);
        }
    }
    error.to_string()
}

/// Stores `value` in a watch channel, and notifies the receivers only if the value has changed.
fn send_if_changed<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|current| {
        let has_changed = *current != value;
        *current = value;
        has_changed
    });
}

/// Locks a mutex, even if another thread has panicked while holding the mutex.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
