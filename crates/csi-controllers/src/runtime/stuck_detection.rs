//! Decides when a controller is stuck, and reports that in the health check and the metrics.
//!
//! A controller is *stuck* if one of these has failed for [`STUCK_AFTER`]: a watch that the
//! controller cannot work without, the test of the watches' connection, or the requests for its
//! Lease. A missing RBAC permission counts as a failure, but a missing CRD does not.
//!
//! If the API server responds, but cannot serve snapshots or group snapshots, only the snapshotter
//! is stuck. It passes the health check, because a restart would interrupt the other controllers.
//! For snapshots, it releases its Lease, because another replica may reach another API server. For
//! groups, it keeps the Lease, because each handover would interrupt the ordinary snapshots.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use csi_identity::Monitor;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::Controller;
use crate::api::client::ApiServer;
use crate::api::snapshot_types::CONTENTS_RESOURCE;
use crate::api::watch::{WatchFailure, WatchFailureCause, WatchSession};
use crate::runtime::metrics::ControllerMetrics;

/// How long a controller must be unable to use the API server to count as stuck. A normal restart
/// of an API server is shorter, and so does not count.
pub(crate) const STUCK_AFTER: Duration = Duration::from_secs(30);
/// How long the restarted watches of a controller must run before the health check stops reporting
/// that the controller cannot use the API server.
const WATCHES_WORK_AFTER: Duration = Duration::from_secs(10);
/// How long a snapshotter with a broken snapshot API still counts as stuck after it has released its
/// Lease. By then, the next leader is stuck too or works, so the alert lasts while leaders change.
const STUCK_AFTER_HANDOVER: Duration = Duration::from_secs(60);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Records which controllers are stuck, which means unable to use the API server, and reports them
/// in the health check and the metrics. Clones share the state.
#[derive(Clone)]
pub(crate) struct StuckDetector {
    monitor: Monitor,
    metrics: ControllerMetrics,
    server: Arc<ApiServer>,
    /// The error of each controller that cannot use the API server, by the controller's name.
    reasons: Arc<Mutex<BTreeMap<&'static str, StuckReason>>>,
}

struct StuckReason {
    message: String,
    fails_health_check: bool,
    /// The time before which this reason can be replaced, but not removed.
    kept_until: Option<Instant>,
}

impl StuckDetector {
    pub(crate) fn new(
        monitor: Monitor,
        metrics: ControllerMetrics,
        server: Arc<ApiServer>,
    ) -> Self {
        Self { monitor, metrics, server, reasons: Arc::default() }
    }

    /// Reports in the health check and the metrics that the given controllers are stuck for
    /// `reason`. If `reason` is `None`, reports that they work.
    pub(crate) fn set_stuck_reason(&self, controllers: &[Controller], reason: Option<&str>) {
        for &controller in controllers {
            let reason = reason.map(|message| StuckReason {
                message: message.to_owned(),
                fails_health_check: true,
                kept_until: None,
            });
            self.set_state(controller, reason);
        }
    }

    /// Returns why a controller is stuck, or `None` if it is not.
    pub(crate) fn stuck_reason(&self, controller: Controller) -> Option<String> {
        self.reasons.lock().get(controller.name()).map(|reason| reason.message.clone())
    }

    /// Records that a stuck controller releases its Lease. See [`STUCK_AFTER_HANDOVER`].
    pub(crate) fn on_handover(&self, controller: Controller) {
        if let Some(reason) = self.reasons.lock().get_mut(controller.name())
            && !reason.fails_health_check
        {
            reason.kept_until = Some(Instant::now() + STUCK_AFTER_HANDOVER);
        }
    }

    fn set_state(&self, controller: Controller, reason: Option<StuckReason>) {
        let controller = controller.name();
        let mut reasons = self.reasons.lock();
        let kept_until = reasons.get(controller).and_then(|old| old.kept_until);
        if reason.is_none() && kept_until.is_some_and(|time| Instant::now() < time) {
            return;
        }
        self.metrics.set_stuck(controller, reason.is_some());
        match (reasons.remove(controller), &reason) {
            (None, Some(reason)) => {
                tracing::error!(controller, "controller is stuck: {}", reason.message);
            }
            (Some(_), None) => tracing::info!(controller, "controller is no longer stuck"),
            _ => {}
        }
        reasons.extend(reason.map(|reason| (controller, reason)));
        let lines: Vec<_> = reasons
            .iter()
            .filter(|(_, reason)| reason.fails_health_check)
            .map(|(name, reason)| format!("the {name} is stuck: {}", reason.message))
            .collect();
        // The check fails only if the API server has ever responded to this process. Helm charts
        // use the check as a liveness probe, and during a long outage of the API server, repeated
        // restarts would only put the container into a backoff of minutes.
        let check_fails = !lines.is_empty() && self.server.has_responded();
        self.monitor.set_controller_problem(check_fails.then(|| lines.join("\n")));
    }

    /// Checks the watches of the given controllers every second, and updates their metrics. If a
    /// watch that the controllers need has been failing for [`STUCK_AFTER`], reports in the health
    /// check that the controllers cannot use the API server, and notifies `is_stuck`.
    pub(crate) async fn monitor_watches(
        &self,
        controllers: &[Controller],
        session: &WatchSession,
        is_stuck: &Notify,
    ) -> ! {
        let start = Instant::now();
        let mut gauges = self.metrics.watch_gauges(controllers);
        loop {
            sleep(CHECK_INTERVAL).await;
            let watches = session.health_of_watches();
            let failures = watches.iter().map(|watch| (watch.resource.as_str(), watch.failure()));
            gauges.set(failures.clone());
            let blocking_failures = failures.filter_map(|(resource, failure)| {
                let failure = failure?;
                failure.is_blocking.then_some((resource, failure))
            });
            let (snapshot_failures, other_failures): (Vec<_>, Vec<_>) = blocking_failures
                .partition(|(_, failure)| failure.cause == WatchFailureCause::BrokenSnapshotApi);
            if let Some(reason) = lasting_failure(&other_failures) {
                self.set_stuck_reason(controllers, Some(&reason));
                is_stuck.notify_one();
            } else if other_failures.is_empty() && start.elapsed() >= WATCHES_WORK_AFTER {
                for &controller in controllers {
                    if controller != Controller::Snapshotter || snapshot_failures.is_empty() {
                        self.set_state(controller, None);
                    } else if let Some(message) = lasting_failure(&snapshot_failures) {
                        let reason =
                            StuckReason { message, fails_health_check: false, kept_until: None };
                        self.set_state(controller, Some(reason));
                        if snapshot_failures.iter().any(needs_handover) {
                            is_stuck.notify_one();
                        }
                    }
                }
            }
        }
    }
}

/// Whether a broken snapshot API is a reason to release the snapshotter's Lease.
fn needs_handover((resource, failure): &(&str, WatchFailure)) -> bool {
    *resource == CONTENTS_RESOURCE && failure.since.elapsed() >= STUCK_AFTER
}

/// Returns the resource and the error of the oldest failure, if it has lasted for [`STUCK_AFTER`].
fn lasting_failure(failures: &[(&str, WatchFailure)]) -> Option<String> {
    let (resource, failure) = failures.iter().min_by_key(|(_, failure)| failure.since)?;
    (failure.since.elapsed() >= STUCK_AFTER).then(|| format!("{resource}: {}", failure.message))
}
