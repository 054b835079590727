//! Decides when a controller is stuck, and reports that in the health check and the metrics.
//!
//! A controller is *stuck* if one of these has failed for [`STUCK_AFTER`]: a watch that the
//! controller cannot work without, the test of the watches' connection, or the requests for its
//! Lease. A missing RBAC permission counts as a failure, but a missing CRD does not.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use csi_identity::Monitor;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::Controller;
use crate::api::client::ApiServer;
use crate::api::watch::WatchSession;
use crate::runtime::metrics::ControllerMetrics;

/// How long a controller must be unable to use the API server to count as stuck. A normal restart
/// of an API server is shorter, and so does not count.
pub(crate) const STUCK_AFTER: Duration = Duration::from_secs(30);
/// How long the restarted watches of a controller must run before the health check stops reporting
/// that the controller cannot use the API server.
const WATCHES_WORK_AFTER: Duration = Duration::from_secs(10);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Records which controllers are stuck, which means unable to use the API server, and reports them
/// in the health check and the metrics. Clones share the state.
#[derive(Clone)]
pub(crate) struct StuckDetector {
    monitor: Monitor,
    metrics: ControllerMetrics,
    server: Arc<ApiServer>,
    /// The error of each controller that cannot use the API server, by the controller's name.
    reasons: Arc<Mutex<BTreeMap<&'static str, String>>>,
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
        let mut reasons = self.reasons.lock();
        for controller in controllers.iter().map(|controller| controller.name()) {
            self.metrics.set_stuck(controller, reason.is_some());
            let old_reason = match reason {
                Some(reason) => reasons.insert(controller, reason.to_owned()),
                None => reasons.remove(controller),
            };
            match (old_reason, reason) {
                (None, Some(reason)) => {
                    tracing::error!(controller, "controller is stuck: {reason}");
                }
                (Some(_), None) => tracing::info!(controller, "controller is no longer stuck"),
                _ => {}
            }
        }
        let lines: Vec<_> =
            reasons.iter().map(|(name, reason)| format!("the {name} is stuck: {reason}")).collect();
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
    ) -> Infallible {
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
            let oldest_failure = blocking_failures.min_by_key(|(_, failure)| failure.since);
            match oldest_failure {
                Some((resource, failure)) if failure.since.elapsed() >= STUCK_AFTER => {
                    self.set_stuck_reason(
                        controllers,
                        Some(&format!("{resource}: {}", failure.message)),
                    );
                    is_stuck.notify_one();
                }
                None if start.elapsed() >= WATCHES_WORK_AFTER => {
                    self.set_stuck_reason(controllers, None);
                }
                _ => {}
            }
        }
    }
}
