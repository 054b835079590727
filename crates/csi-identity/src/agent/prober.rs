//! Asks the driver whether it is ready, once for all who want to know at the same time.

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

/// Whether the driver is ready or still starting, or why it is neither.
pub(crate) type SharedProbeResult = Result<bool, Arc<CallError>>;

/// A scrape starts a Probe if the last one is older.
const MAX_PROBE_AGE: Duration = Duration::from_secs(10);

/// How long a starting agent waits for the first results of its checks before it reports that they
/// are missing. Otherwise each start would be reported as a short outage.
const FIRST_CHECK_RESULTS_TIMEOUT: Duration = Duration::from_secs(3);

/// Some charts give their calls hours, and Probes that hang would pile up.
const MAX_SLOW_PROBE_TIMEOUT: Duration = Duration::from_secs(120);

/// How many intervals may lie between two Probes that return errors. Some drivers log in to the
/// array for each Probe, so a wrong password could lock the account.
const MAX_BACKOFF_FACTOR: u32 = 6;

#[derive(Debug, Default)]
pub(crate) struct Prober {
    pub(crate) metrics: Metrics,
    /// Of a driver in this process. `ready: false` carries no reason, but this has it.
    local: Option<ReadinessHandle>,
    /// The results of an agent's own checks, which count together with the driver's Probe.
    pub(crate) checks: ReadinessHandle,
    target: SetOnce<ProbeTarget>,
    /// When the latest Probe began, and its result. The sender is gone once it is answered.
    in_flight: Mutex<Option<(Instant, watch::Receiver<Option<SharedProbeResult>>)>>,
    /// How long a Probe may run on after the health requests have given up.
    slow_limit: Mutex<Duration>,
    history: Mutex<ProbeHistory>,
    readiness: watch::Sender<Option<Readiness>>,
    pub(crate) faults: watch::Sender<Option<String>>,
    /// Why the controllers in this process cannot work.
    pub(crate) controller_problem: watch::Sender<Option<String>>,
}

#[derive(Debug)]
struct ProbeTarget {
    plugin: Endpoint,
    timeout: Duration,
    runtime: Option<Handle>,
}

#[derive(Debug, Default)]
struct ProbeHistory {
    /// When the Probe began whose result is published.
    probed_at: Option<Instant>,
    /// The result of that Probe.
    readiness: Option<Readiness>,
    /// What the latest Probe has named.
    faults: Option<String>,
    has_waited_for_checks: bool,
    /// Whether a process ever listened on the socket.
    has_started: bool,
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

    pub(crate) fn readiness(&self) -> watch::Receiver<Option<Readiness>> {
        self.readiness.subscribe()
    }

    /// Returns the answer for a health request.
    pub(crate) async fn probe(self: &Arc<Self>) -> SharedProbeResult {
        let target = self.target.wait().await;
        if self.call_timeout(target) == target.timeout {
            return self.shared_result(target).await;
        }
        let answer = timeout(target.timeout, self.shared_result(target)).await;
        answer.unwrap_or_else(|_| Err(Arc::new(CallError::Timeout(target.timeout))))
    }

    /// Returns the answer to the Probe in flight, or to a new one.
    async fn shared_result(self: &Arc<Self>, target: &ProbeTarget) -> SharedProbeResult {
        let mut runtime = target.runtime.clone();
        loop {
            let mut answer =
                self.join_or_start_probe(&runtime.take().unwrap_or_else(Handle::current));
            let _ = answer.changed().await;
            if let Some(answer) = answer.borrow().clone() {
                return answer;
            }
            // The Probe's runtime was shut down. Try ours, unless it is the same.
            yield_now().await;
        }
    }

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

    /// Keeps the metrics current if nothing else asks the driver. Does not wait for the answer.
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

    /// Publishes each change of the checks at once, without a new Probe.
    pub(crate) async fn publish_check_changes(self: Arc<Self>) -> Infallible {
        let follow = || self.checks.on_change(|| self.publish_combined(&lock(&self.history)));
        let _ = timeout(FIRST_CHECK_RESULTS_TIMEOUT, follow()).await;
        lock(&self.history).has_waited_for_checks = true;
        follow().await
    }

    /// Publishes what the latest Probe and the checks say together.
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

    fn call_timeout(&self, target: &ProbeTarget) -> Duration {
        target.timeout.max(*lock(&self.slow_limit))
    }

    fn time_until_due(&self, interval: Duration) -> Option<Duration> {
        let age = lock(&self.history).probed_at?.elapsed();
        interval.checked_sub(age).filter(|rest| !rest.is_zero())
    }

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
        // A task, because callers may give up before a plugin that hangs is reported.
        runtime.spawn(async move { _ = sender.send(Some(prober.call_probe().await)) });
        in_flight.insert((Instant::now(), answer)).1.clone()
    }

    async fn call_probe(&self) -> SharedProbeResult {
        let target = self.target.wait().await;
        // A new connection, as the kubelet opens for each call. An old connection would still work
        // after the socket was deleted.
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
    /// Logs a change of the driver's health.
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

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
