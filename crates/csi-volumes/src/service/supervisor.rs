//! Cancels the methods of a driver that hang, and reports the methods that cannot be cancelled.
//!
//! Each method of the driver runs with two timers:
//!
//! - After its timeout, the method is *cancelled* by dropping its future. A read-only method (a
//!   *lookup*) always has a timeout. A method that changes something has a timeout only for remote
//!   storage, such as a cloud.
//! - If the method still has not returned much later, it is *stuck*. A separate watchdog task
//!   reports that in the log, the metrics and the plugin's readiness, until the method returns.
//!
//! Neither timer fires during [`Call::uninterrupted`].

use std::fmt::Write;
use std::future::pending;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use csi_identity::{Fault, Plugin, Readiness, ReadinessHandle};
use humantime::format_duration;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::Status;

use crate::Call;

/// The minimum time that a driver method runs before it is reported as stuck.
const MIN_STUCK_TIMEOUT: Duration = Duration::from_secs(120);
/// The minimum time that a read-only driver method gets before it is cancelled. Such a method can
/// start after the gRPC deadline, for example in the cleanup of a failed creation.
const MIN_LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// The name under which the plugin's readiness status lists driver methods that do not return.
const READINESS_COMPONENT: &str = "controller calls";

/// Runs the methods of a driver, cancels a method that times out, and reports a method as stuck if
/// it does not return for minutes.
#[derive(Default)]
pub(super) struct MethodSupervisor {
    /// The timeout for driver methods that change something, or `None` if they must never be
    /// cancelled.
    pub(super) time_limit: Option<Duration>,
    reports: Arc<SupervisorReports>,
}

/// The data about stuck and cancelled driver methods that the plugin shows in its metrics and its
/// readiness status.
#[derive(Default)]
struct SupervisorReports {
    /// The handle for changing the plugin's readiness. It is set when the service is added to a
    /// plugin.
    readiness: OnceLock<ReadinessHandle>,
    /// A description of each driver method that is stuck now, oldest first.
    stuck: Mutex<Vec<String>>,
    /// The total number of driver methods that were cancelled after a timeout.
    cancelled: AtomicU64,
}

impl MethodSupervisor {
    /// Makes the metrics and the readiness status of `plugin` show the driver methods that are
    /// stuck or were cancelled.
    pub(super) fn report_to(&self, plugin: &Plugin) {
        let reports = Arc::clone(&self.reports);
        reports.readiness.get_or_init(|| plugin.readiness());
        plugin.metrics().add_text(move |text| {
            let stuck = reports.stuck.lock().len();
            let cancelled = reports.cancelled.load(Ordering::Relaxed);
            _ = write!(
                text,
                "# HELP csi_driver_stuck_calls Controller calls in which the driver does not return\n\
                 # TYPE csi_driver_stuck_calls gauge\n\
                 csi_driver_stuck_calls {stuck}\n\
                 # HELP csi_driver_cancelled_calls_total Methods of the driver that took too long\n\
                 # TYPE csi_driver_cancelled_calls_total counter\n\
                 csi_driver_cancelled_calls_total {cancelled}\n"
            );
        });
    }

    /// Runs `work`, a read-only driver method, and cancels it at the deadline of the gRPC call.
    /// `subject` is the volume or snapshot name or ID for messages.
    pub(super) async fn run_lookup<T>(
        &self,
        method: &str,
        subject: &str,
        call: &Call,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let timeout = call.time_left().max(MIN_LOOKUP_TIMEOUT);
        self.run(method, subject, call, Some(timeout), work).await
    }

    /// Runs `work`, a driver method that changes something. The method is cancelled only if the
    /// driver has configured a time limit. `subject` is the volume or snapshot name or ID for
    /// messages.
    pub(super) async fn run_change<T>(
        &self,
        method: &str,
        subject: &str,
        call: &Call,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        self.run(method, subject, call, self.time_limit, work).await
    }

    /// Runs `work`, a driver method, and reports it as stuck if it does not return for minutes.
    /// Cancels the method after `timeout`, if one is given. Messages name the method as
    /// `method(subject)`.
    async fn run<T>(
        &self,
        method: &str,
        subject: &str,
        call: &Call,
        timeout: Option<Duration>,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let start = Instant::now();
        let description = format!("{method}({subject})");
        // A method that blocks its thread can only be watched from another task. Dropping the set
        // aborts that task.
        let mut watchdog = JoinSet::new();
        watchdog.spawn(self.watch_for_stuck_method(description.clone(), call.clone(), start));
        let Some(timeout) = timeout else { return work.await };
        tokio::select! {
            biased;
            result = work => result,
            () = call.sleep_until_overdue(start, timeout) => {
                self.reports.cancelled.fetch_add(1, Ordering::Relaxed);
                let seconds = start.elapsed().as_secs();
                tracing::warn!(method, subject, seconds, "cancelled a method of the driver");
                Err(Status::deadline_exceeded(format!("{description} was cancelled after {seconds} s")))
            }
        }
    }

    /// Returns a watchdog future that reports a driver method as stuck once the method has run too
    /// long. The threshold is twice the method's time limit or two minutes, whichever is longer.
    /// Dropping the future withdraws the report.
    fn watch_for_stuck_method(
        &self,
        description: String,
        call: Call,
        start: Instant,
    ) -> impl Future<Output = ()> + use<> {
        let reports = Arc::clone(&self.reports);
        let timeout = self.time_limit.unwrap_or_default().saturating_mul(2).max(MIN_STUCK_TIMEOUT);
        // Without a time limit, the method may be a long copy, which a restart would only repeat.
        let needs_restart = self.time_limit.is_some();
        async move {
            call.sleep_until_overdue(start, timeout).await;
            let text = format!(
                "{description} has not returned for more than {}",
                format_duration(timeout)
            );
            tracing::warn!("a call is stuck: {text}");
            let _stuck = StuckReport::report(reports, text, needs_restart);
            pending::<()>().await;
        }
    }
}

/// A guard that reports one driver method as stuck until the guard is dropped.
struct StuckReport {
    reports: Arc<SupervisorReports>,
    /// The message that says which method is stuck, and for how long.
    text: String,
    /// Whether the stuck driver method sets the plugin's readiness to `Readiness::broken`, so that
    /// Probe returns an error and the liveness probe restarts the driver. If false, the plugin
    /// stays ready and only reports a fault.
    needs_restart: bool,
}

impl StuckReport {
    /// Adds the message `text` to the list of stuck driver methods, until the returned guard is
    /// dropped. `needs_restart` says whether the plugin's readiness becomes `Readiness::broken`.
    fn report(reports: Arc<SupervisorReports>, text: String, needs_restart: bool) -> Self {
        let stuck = Self { reports, text, needs_restart };
        stuck.update(|stuck_methods| stuck_methods.push(stuck.text.clone()));
        stuck
    }

    /// Applies `change` to the list of stuck methods, and shows the oldest entry in the plugin's
    /// readiness.
    fn update(&self, change: impl FnOnce(&mut Vec<String>)) {
        let mut stuck_methods = self.reports.stuck.lock();
        change(&mut stuck_methods);
        let Some(readiness) = self.reports.readiness.get() else { return };
        let oldest = stuck_methods.first().cloned();
        if self.needs_restart {
            readiness.set(READINESS_COMPONENT, oldest.map_or(Readiness::Ready, Readiness::broken));
        } else {
            readiness.set_fault(READINESS_COMPONENT, oldest.map(Fault::Degraded));
        }
    }
}

impl Drop for StuckReport {
    fn drop(&mut self) {
        self.update(|stuck_methods| {
            if let Some(index) = stuck_methods.iter().position(|text| *text == self.text) {
                stuck_methods.remove(index);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    /// Runs only the watchdog that reports stuck driver methods, and not the timer that cancels
    /// them. This simulates a driver method that blocks its thread.
    #[tokio::test(start_paused = true)]
    async fn a_driver_method_that_hangs_makes_the_plugin_not_ready_only_if_a_time_limit_is_configured()
     {
        let reason = "controller calls: attach_volume(a) has not returned for more than 2m";
        let time_limit = Some(Duration::from_secs(60));
        for (time_limit, expected) in
            [(None, Readiness::Ready), (time_limit, Readiness::broken(reason))]
        {
            let supervisor = MethodSupervisor { time_limit, ..MethodSupervisor::default() };
            let plugin = Plugin::new("disk.acme.io", "1.2.3").unwrap();
            supervisor.report_to(&plugin);
            let state = || (supervisor.reports.stuck.lock().len(), plugin.readiness().get());
            let watch = supervisor.watch_for_stuck_method(
                "attach_volume(a)".into(),
                Call::default(),
                Instant::now(),
            );
            let watchdog = tokio::spawn(watch);
            sleep(Duration::from_secs(119)).await;
            assert_eq!(state(), (0, Readiness::Ready));
            sleep(Duration::from_secs(2)).await;
            assert_eq!(state(), (1, expected));
            watchdog.abort();
            watchdog.await.unwrap_err();
            assert_eq!(state(), (0, Readiness::Ready));
        }
    }
}
