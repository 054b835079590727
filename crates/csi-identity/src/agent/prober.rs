//! Calls the driver's Probe, and shares each call among all concurrent callers.
//!
//! Health requests, scrapes of `/metrics` and [`Monitor`](crate::Monitor)s all need the result of
//! Probe. A caller joins the call that is in flight, or starts a new call. Each call runs in its
//! own task, so the result is published even if all callers have timed out.
//!
//! The published readiness combines the latest Probe with the agent's own checks. These rules
//! always hold:
//!
//! - A caller does not join a call that is older than the probe timeout, so one hanging call cannot
//!   fail later health requests. Several calls can therefore be in flight.
//! - The readiness from an older call never replaces the readiness from a newer call.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use grpc_socket::{ConnectError, Endpoint};
use tokio::runtime::Handle;
use tokio::sync::{SetOnce, watch};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout};

use crate::identity::service::RESTART_HELPS_KEY;
use crate::text::one_line;
use crate::{CallError, Client, Metrics, Readiness, ReadinessHandle};

/// The result of a Probe call, which several callers can share: whether the driver is ready, or why
/// the call failed.
pub(crate) type SharedProbeResult = Result<bool, Arc<CallError>>;

/// The age of the latest Probe result at which a scrape of `/metrics` starts a new Probe call.
const MAX_PROBE_AGE: Duration = Duration::from_secs(10);

/// How long a starting agent waits for the first results of its checks before it reports that the
/// results are missing. Without this wait, each start would be reported as a short outage.
const FIRST_CHECK_RESULTS_TIMEOUT: Duration = Duration::from_secs(3);

/// The upper limit for the extended timeout of slow Probe calls. Some Helm charts configure
/// timeouts of hours, with which hanging calls would pile up.
const MAX_SLOW_PROBE_TIMEOUT: Duration = Duration::from_secs(120);

/// The maximum factor by which the Probe interval grows while Probe returns errors. Some drivers
/// log in to the storage array for each Probe, so frequent calls with a wrong password could lock
/// the account.
const MAX_BACKOFF_FACTOR: u32 = 6;

/// Calls Probe on one driver, and publishes the driver's readiness and faults.
#[derive(Debug, Default)]
pub(crate) struct Prober {
    pub(crate) metrics: Metrics,
    /// Of a driver in this process. `ready: false` carries no reason, but this has it.
    local: Option<ReadinessHandle>,
    /// The results of an agent's own checks, which count together with the driver's Probe.
    pub(crate) checks: ReadinessHandle,
    /// The driver to call. Probe calls wait until this value is set.
    target: SetOnce<ProbeTarget>,
    /// When the latest Probe began, and its result. The sender is gone once it is answered.
    in_flight: Mutex<Option<(Instant, watch::Receiver<Option<SharedProbeResult>>)>>,
    /// How long a Probe may run on after the health requests have given up.
    slow_limit: Mutex<Duration>,
    history: Mutex<ProbeHistory>,
    /// The published readiness of the driver, or `None` before the first result.
    readiness: watch::Sender<Option<Readiness>>,
    /// The published faults of the driver and of the agent's checks, as one line.
    pub(crate) faults: watch::Sender<Option<String>>,
    /// The reason why the controllers in this process cannot work, or `None` if they have no
    /// problem.
    pub(crate) controller_problem: watch::Sender<Option<String>>,
}

/// The driver that a [`Prober`] calls, and the settings of these calls.
#[derive(Debug)]
struct ProbeTarget {
    plugin: Endpoint,
    /// How long a health request waits for Probe.
    timeout: Duration,
    /// The tokio runtime for the Probe calls, or `None` to use the runtime of each caller.
    runtime: Option<Handle>,
}

/// The results of earlier Probe calls that a [`Prober`] remembers.
#[derive(Debug, Default)]
struct ProbeHistory {
    /// The start time of the newest Probe call that has finished.
    probed_at: Option<Instant>,
    /// The driver's readiness according to the newest Probe call that has finished.
    readiness: Option<Readiness>,
    /// The faults that the driver listed in the latest Probe response, as one line.
    faults: Option<String>,
    /// Whether the initial wait for the first results of the agent's checks is over.
    has_waited_for_checks: bool,
    /// Whether a process ever listened on the socket.
    has_started: bool,
    /// The Probe error that was logged last, or `None` if the latest call succeeded.
    logged_error: Option<String>,
}

impl Prober {
    pub(crate) fn new(metrics: Metrics, local: Option<ReadinessHandle>) -> Self {
        Self { metrics, local, ..Self::default() }
    }

    /// Says where the driver is. Probes wait for this, and only the first call counts.
    ///
    /// Probes and their connection run on `runtime`, so that health checks do not depend on the
    /// runtime of another caller.
    pub(crate) fn set_target(&self, plugin: Endpoint, timeout: Duration, runtime: Option<Handle>) {
        let _ = self.target.set(ProbeTarget { plugin, timeout, runtime });
    }

    pub(crate) fn allow_slow_probes(&self, limit: Duration) {
        *lock(&self.slow_limit) = limit.min(MAX_SLOW_PROBE_TIMEOUT);
    }

    /// Returns a receiver for the published readiness of the driver.
    pub(crate) fn readiness(&self) -> watch::Receiver<Option<Readiness>> {
        self.readiness.subscribe()
    }

    /// Returns a current Probe result for an HTTP health request, or an error after the probe
    /// timeout.
    pub(crate) async fn probe(self: &Arc<Self>) -> SharedProbeResult {
        let target = self.target.wait().await;
        // Unless slow calls are allowed, the call itself ends at the probe timeout.
        if self.call_timeout(target) == target.timeout {
            return self.shared_result(target).await;
        }
        let answer = timeout(target.timeout, self.shared_result(target)).await;
        answer.unwrap_or_else(|_| Err(Arc::new(CallError::Timeout(target.timeout))))
    }

    /// Waits for the result of the Probe call that is in flight, or starts a new call.
    async fn shared_result(self: &Arc<Self>, target: &ProbeTarget) -> SharedProbeResult {
        let mut runtime = target.runtime.clone();
        loop {
            let mut answer =
                self.join_or_start_probe(&runtime.take().unwrap_or_else(Handle::current));
            let _ = answer.changed().await;
            if let Some(answer) = answer.borrow().clone() {
                return answer;
            }
            // The call has no result because its runtime was shut down, so retry on the current
            // runtime. The yield ends this loop if the current runtime is shutting down too.
            yield_now().await;
        }
    }

    /// Calls Probe whenever `interval` has passed since the latest call. The interval grows while
    /// the driver returns errors.
    pub(crate) async fn keep_probing(self: &Arc<Self>, interval: Duration) -> Infallible {
        let target = self.target.wait().await;
        let mut backoff = 1;
        loop {
            let started = Instant::now();
            let limit = self.call_timeout(target);
            // A plugin that blocks its runtime also blocks the time limits of the two calls in `call_probe`.
            let answer = timeout(limit.saturating_mul(3), self.shared_result(target)).await;
            if answer.is_err() {
                self.publish(started, Err(&CallError::Timeout(limit)));
            }
            backoff = match answer {
                // A driver in this process answers from memory.
                Ok(Err(error))
                    if matches!(*error, CallError::Status(_)) && self.local.is_none() =>
                {
                    (backoff * 2).min(MAX_BACKOFF_FACTOR)
                }
                _ => 1,
            };
            while let Some(rest) = self.time_until_due(interval.saturating_mul(backoff)) {
                sleep(rest).await;
            }
        }
    }

    /// Starts a Probe call in the background if the latest result is missing or old. This keeps the
    /// metrics current when nothing else calls Probe.
    pub(crate) fn refresh(self: &Arc<Self>) {
        if self.time_until_due(MAX_PROBE_AGE).is_none() {
            self.join_or_start_probe(&Handle::current());
        }
    }

    /// Publishes the result of a Probe, unless a later one has finished already.
    pub(crate) fn publish(&self, started: Instant, answer: Result<bool, &CallError>) {
        let readiness = self.to_readiness(answer);
        let mut history = lock(&self.history);
        if history.probed_at <= Some(started) {
            history.probed_at = Some(started);
            history.readiness = Some(readiness);
        }
        self.publish_combined(&history);
    }

    /// Publishes the readiness again whenever a result of the agent's checks changes, without
    /// calling Probe.
    pub(crate) async fn publish_check_changes(self: Arc<Self>) -> Infallible {
        let follow = || self.checks.on_change(|| self.publish_combined(&lock(&self.history)));
        let _ = timeout(FIRST_CHECK_RESULTS_TIMEOUT, follow()).await;
        lock(&self.history).has_waited_for_checks = true;
        follow().await
    }

    /// Combines the latest Probe result with the agent's checks, and publishes the resulting faults
    /// and readiness.
    fn publish_combined(&self, history: &ProbeHistory) {
        let faults =
            Vec::from_iter(history.faults.clone().into_iter().chain(self.checks.fault_summary()));
        let faults = (!faults.is_empty()).then(|| one_line(&faults.join("; ")));
        self.faults.send_if_modified(|old| std::mem::replace(old, faults) != *old);
        let Some(probe) = history.readiness.clone() else { return };
        let waits = !history.has_waited_for_checks && self.checks.has_unchecked_part();
        if probe == Readiness::Ready && waits {
            return;
        }
        let readiness = Some(probe.combine(self.checks.get()));
        self.metrics.set_ready(readiness == Some(Readiness::Ready));
        self.readiness.send_if_modified(|old| std::mem::replace(old, readiness) != *old);
    }

    /// Returns the timeout of a Probe call, which exceeds the timeout of health requests if slow
    /// calls are allowed.
    fn call_timeout(&self, target: &ProbeTarget) -> Duration {
        target.timeout.max(*lock(&self.slow_limit))
    }

    /// Returns the time until the latest Probe result is `interval` old, or `None` if a new call is
    /// due now.
    fn time_until_due(&self, interval: Duration) -> Option<Duration> {
        let age = lock(&self.history).probed_at?.elapsed();
        interval.checked_sub(age).filter(|rest| !rest.is_zero())
    }

    /// Returns a receiver for the result of the Probe call that is in flight. Starts a new call on
    /// `runtime` if no recent call is in flight.
    fn join_or_start_probe(
        self: &Arc<Self>,
        runtime: &Handle,
    ) -> watch::Receiver<Option<SharedProbeResult>> {
        let mut in_flight = lock(&self.in_flight);
        // One Probe that hangs must not fail the health requests after its own.
        if let Some((started, answer)) = &*in_flight
            && self.target.get().is_none_or(|target| started.elapsed() <= target.timeout)
            && matches!(answer.has_changed(), Ok(false))
        {
            return answer.clone();
        }
        let (sender, answer) = watch::channel(None);
        let prober = Arc::clone(self);
        // The call runs in a task, so that a hanging driver is reported even if all callers give
        // up.
        runtime.spawn(async move { _ = sender.send(Some(prober.call_probe().await)) });
        in_flight.insert((Instant::now(), answer)).1.clone()
    }

    /// Calls Probe once, and records the result in the metrics, the readiness and the log. Also
    /// calls GetPluginInfo if the metrics do not have the driver's name yet.
    async fn call_probe(&self) -> SharedProbeResult {
        let target = self.target.wait().await;
        // Each call opens a new connection, as the kubelet does. An old connection would still work
        // after the socket was deleted, and would hide that failure.
        let client =
            Client::new(target.plugin.clone(), self.call_timeout(target)).count_in(&self.metrics);
        let started = Instant::now();
        let (answer, faults) = match client.probe_with_faults().await {
            Ok((ready, faults)) => (Ok(ready != Some(false)), faults),
            Err(error) => (Err(error), None),
        };
        lock(&self.history).faults = faults;
        let answered = matches!(answer, Ok(_) | Err(CallError::Status(_)));
        self.metrics.observe_probe(answered, started.elapsed());
        self.publish(started, answer.as_ref().copied());
        lock(&self.history).log_health_change(answer.as_ref().err());
        if answer.is_ok()
            && self.metrics.driver_name().is_none()
            && let Ok(info) = client.plugin_info().await
        {
            self.metrics.set_plugin(&info);
        }
        answer.map_err(Arc::new)
    }

    fn to_readiness(&self, answer: Result<bool, &CallError>) -> Readiness {
        match answer {
            _ if is_ready(answer) => Readiness::Ready,
            Ok(_) => match self.local.as_ref().map(ReadinessHandle::get) {
                Some(starting @ Readiness::Starting(_)) => starting,
                _ => Readiness::waiting("Probe returned ready=false"),
            },
            Err(error) => {
                let message = match error {
                    CallError::Status(status) => status.message(),
                    _ => "",
                };
                Readiness::broken(match message.trim_start_matches("NOT_READY:").trim() {
                    "" => one_line(&error.to_string()),
                    reason => one_line(reason),
                })
            }
        }
    }
}

/// Whether this result of Probe means that the driver is ready. A driver without Probe is ready,
/// because waiting would not help.
pub(crate) fn is_ready(answer: Result<bool, &CallError>) -> bool {
    match answer {
        Ok(is_ready) => is_ready,
        Err(CallError::Status(status)) => status.code() == tonic::Code::Unimplemented,
        Err(_) => false,
    }
}

/// Whether the driver should keep running. A restart would only take a responding driver away from
/// the node's pods, unless the driver itself reports that a restart helps.
pub(crate) fn is_alive(answer: Result<bool, &CallError>) -> bool {
    match answer {
        Ok(_) => true,
        Err(CallError::Status(status)) => !status.metadata().contains_key(RESTART_HELPS_KEY),
        Err(_) => false,
    }
}

impl ProbeHistory {
    /// Logs the driver's health if the error of the latest Probe differs from the previous error.
    /// `error` is `None` after a successful call.
    fn log_health_change(&mut self, error: Option<&CallError>) {
        let had_started = self.has_started;
        self.has_started |= !matches!(
            error,
            Some(CallError::Connect(ConnectError::NotFound { .. } | ConnectError::Refused { .. }))
        );
        let error = error.map(CallError::to_string);
        match &error {
            _ if error == self.logged_error => {}
            Some(error) if self.has_started => tracing::warn!(%error, "driver is unhealthy"),
            Some(error) => tracing::info!(%error, "driver has not started yet"),
            None if had_started => tracing::info!("driver is healthy again"),
            None => tracing::info!("driver has started"),
        }
        self.logged_error = error;
    }
}

/// Locks a mutex, even if another thread has panicked while holding the mutex.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
