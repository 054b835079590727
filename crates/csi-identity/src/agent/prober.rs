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

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use grpc_socket::{Channel, Endpoint};
use tokio::runtime::Handle;
use tokio::sync::{SetOnce, watch};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout};

use crate::agent::driver_changes::DriverChanges;
use crate::agent::health_log::HealthLog;
use crate::agent::probe_schedule::{ProbeOutcome, ProbeSchedule, QUICK_PROBE_PERIOD};
use crate::identity::service::{NOT_READY_PREFIX, RESTART_HELPS_KEY};
use crate::text::one_line;
use crate::{Backoff, CallError, Client, Metrics, Readiness, ReadinessHandle};

/// The result of a Probe call, which several callers can share: whether the driver is ready, or why
/// the call failed.
pub(crate) type SharedProbeResult = Result<bool, Arc<CallError>>;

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

/// The interval between periodic Probe calls if `keep_probing` has set none. It is the default of
/// `--probe-interval`.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(5);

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
    /// The interval that `keep_probing` has received last, or `None` if that method was not called.
    interval: Mutex<Option<Duration>>,
    /// The lock that is held while a GetPluginInfo call for the driver's name is in flight.
    name_query: tokio::sync::Mutex<()>,
    history: Mutex<ProbeHistory>,
    /// The time at which the newest finished Probe call began, if that call has returned ready.
    ready_call_started_at: watch::Sender<Option<Instant>>,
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
    schedule: ProbeSchedule,
    log: HealthLog,
    /// The driver's readiness according to the newest Probe call that has finished.
    readiness: Option<Readiness>,
    /// The storage problems that the driver listed in its latest Probe response, as one line, or
    /// `None` if it listed none.
    faults: Option<String>,
    /// Whether [`FIRST_CHECK_RESULTS_TIMEOUT`] has passed since the start. From then on, a
    /// background check without a result makes the driver count as not ready.
    has_waited_for_checks: bool,
}

impl Prober {
    pub(crate) fn new(metrics: Metrics, in_process_readiness: Option<ReadinessHandle>) -> Self {
        let schedule = ProbeSchedule::new(in_process_readiness.is_some());
        let history = Mutex::new(ProbeHistory { schedule, ..ProbeHistory::default() });
        Self { metrics, in_process_readiness, history, ..Self::default() }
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

    /// Calls Probe now, and whenever the [`ProbeSchedule`] says so.
    pub(crate) async fn keep_probing(self: &Arc<Self>, interval: Duration) -> ! {
        let target = self.target.wait().await;
        let mut changes = DriverChanges::new(&target.endpoint, self.in_process_readiness.as_ref());
        *lock(&self.interval) = Some(interval);
        lock(&self.history).schedule.force_call(Instant::now());
        loop {
            tokio::select! {
                biased;
                () = changes.next() => self.on_driver_change(),
                () = self.probe_when_due(target, interval) => {}
            }
        }
    }

    /// Makes a Probe call due soon, after one of the [`DriverChanges`].
    fn on_driver_change(&self) {
        // A call in flight may return the state from before the change.
        if let Some(call) = &mut *lock(&self.latest_call) {
            call.shared_until = Instant::now();
        }
        let mut history = lock(&self.history);
        history.schedule.on_change(Instant::now());
        history.log.log_startup_error();
    }

    /// Waits until the next periodic Probe call is due, and then for its result.
    async fn probe_when_due(self: &Arc<Self>, target: &ProbeTarget, interval: Duration) {
        // A Probe of another caller postpones the next call, and can change the pause.
        let mut readiness = self.readiness();
        loop {
            let delay = lock(&self.history).schedule.time_until_due(interval, Instant::now());
            if delay.is_zero() {
                break;
            }
            let _ = timeout(delay, readiness.changed()).await;
        }
        let started_at = Instant::now();
        let call_timeout = self.call_timeout(target);
        // A driver that blocks its runtime also blocks the timeout in `call_probe`.
        if timeout(call_timeout.saturating_mul(2), self.shared_result(target)).await.is_err() {
            self.publish_and_log(started_at, Err(&CallError::Timeout(call_timeout)));
        }
        lock(&self.history).schedule.on_periodic_call(Instant::now());
    }

    /// Calls Probe over `channel`, and logs an error that the driver returns. The result is not
    /// published, and does not change when the next call is due.
    ///
    /// A call that [is overtaken](Self::wait_until_overtaken) probably hangs, and is repeated. The
    /// first call keeps running meanwhile, because it may only be slow.
    pub(crate) async fn probe_over(&self, channel: Channel) -> ProbeOutcome {
        let call_timeout = self.call_timeout(self.target.wait().await);
        let client = Client::with_channel(channel, call_timeout).count_in(&self.metrics);
        let repeated_calls = async {
            self.wait_until_overtaken().await;
            loop {
                tokio::select! {
                    biased;
                    result = client.probe() => break result,
                    () = self.wait_until_overtaken() => {}
                }
            }
        };
        let result = tokio::select! {
            biased;
            result = client.probe() => result,
            result = repeated_calls => result,
        };
        let result = result.map(|ready| ready.unwrap_or(true));
        if let Err(error) = &result {
            self.log_driver_error(error);
        }
        ProbeOutcome::of(result.as_ref().copied())
    }

    /// Waits for one interval, and until a Probe call that begins from now on has returned ready.
    async fn wait_until_overtaken(&self) {
        let now = Instant::now();
        sleep(self.interval()).await;
        let mut ready_calls = self.ready_call_started_at.subscribe();
        let _ = ready_calls.wait_for(|started_at| *started_at > Some(now)).await;
    }

    fn interval(&self) -> Duration {
        lock(&self.interval).unwrap_or(DEFAULT_INTERVAL)
    }

    /// Returns the longest pause between the Probe calls of another task that has been waiting for
    /// a starting driver for this long. As in the [`ProbeSchedule`], quick calls end after a minute.
    pub(crate) fn max_pause_while_starting(&self, waited: Duration) -> Duration {
        if waited < QUICK_PROBE_PERIOD || self.in_process_readiness.is_some() {
            Backoff::WHILE_STARTING
        } else {
            self.interval()
        }
    }

    /// Starts a Probe call in the background if there is no result yet, or if the latest result is
    /// older than [`MAX_PROBE_AGE`]. This keeps the metrics current when nothing else calls Probe.
    pub(crate) fn refresh(self: &Arc<Self>) {
        let probed_at = lock(&self.history).schedule.probed_at();
        if probed_at.is_none_or(|probed_at| probed_at.elapsed() >= MAX_PROBE_AGE) {
            self.probe_if_in_use();
        }
    }

    /// Starts a Probe call in the background, if this process reports the driver's readiness.
    pub(crate) fn probe_if_in_use(self: &Arc<Self>) {
        if self.is_in_use() {
            self.join_or_start_probe(&Handle::current());
        }
    }

    /// Publishes the result of a Probe call. Returns false, and publishes nothing new, if a call
    /// that started later has already finished.
    pub(crate) fn publish(&self, started_at: Instant, result: Result<bool, &CallError>) -> bool {
        let readiness = self.to_readiness(result);
        let mut history = lock(&self.history);
        let is_newest = history.schedule.on_result(started_at, ProbeOutcome::of(result));
        if is_newest {
            history.readiness = Some(readiness);
            self.ready_call_started_at.send_replace(is_ready(result).then_some(started_at));
        }
        self.publish_combined(&history);
        is_newest
    }

    /// Logs the error of a Probe call if the driver has returned that error, and the log does not
    /// have it yet.
    pub(crate) fn log_driver_error(&self, error: &CallError) {
        if matches!(error, CallError::Status(_)) {
            self.log(Err(error));
        }
    }

    /// Publishes the result of a Probe call, and logs a change of the driver's health. If a call
    /// that started later has already finished, only logs an error that the driver has returned.
    fn publish_and_log(&self, started_at: Instant, result: Result<bool, &CallError>) {
        let is_newest = self.publish(started_at, result);
        // A driver in this process logs by itself that it is not ready, with the reason.
        let is_logged_by_driver =
            matches!(result, Ok(false)) && self.in_process_readiness.is_some();
        if is_newest && !is_logged_by_driver {
            self.log(result);
        } else if let Err(error) = result {
            self.log_driver_error(error);
        }
    }

    fn log(&self, result: Result<bool, &CallError>) {
        let mut history = lock(&self.history);
        let is_new_driver = history.schedule.is_new_driver(Instant::now());
        history.log.record(result, is_new_driver);
    }

    /// Publishes the driver's readiness again whenever the result of a background check changes,
    /// without calling Probe.
    pub(crate) async fn publish_check_changes(self: Arc<Self>) -> ! {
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

/// Returns whether a Probe result means that the driver is [ready](ProbeOutcome::Ready).
pub(crate) fn is_ready(result: Result<bool, &CallError>) -> bool {
    ProbeOutcome::of(result) == ProbeOutcome::Ready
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

/// Returns the reason for a failed Probe call as one line. The reason is the driver's own message
/// without the prefix `NOT_READY:`, or the whole error if the driver has sent no message.
fn failure_reason(error: &CallError) -> String {
    if let CallError::Status(status) = error {
        let message = status.message().trim_start_matches(NOT_READY_PREFIX).trim();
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
