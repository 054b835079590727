//! Decides when a controller is stuck, and shows that in the health check and the metrics.
//!
//! A controller is stuck if its watch, its connection check or its Lease requests have failed for
//! [`STUCK_AFTER`]. A missing RBAC permission is such a failure, but a missing CRD is not.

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

/// A controller that cannot use the API server for so long is stuck. A restart of a server is shorter.
pub(crate) const STUCK_AFTER: Duration = Duration::from_secs(30);
/// New watches that have not failed for so long count as working.
const WATCHES_WORK_AFTER: Duration = Duration::from_secs(10);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Clones share the state.
#[derive(Clone)]
pub(crate) struct StuckDetector {
    monitor: Monitor,
    metrics: ControllerMetrics,
    server: Arc<ApiServer>,
    /// Why each controller is stuck, by its name.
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

    /// Sets why some controllers are stuck, or that they are not.
    pub(crate) fn set_stuck_reason(&self, controllers: &[Controller], reason: Option<&str>) {
        let mut reasons = self.reasons.lock();
        for controller in controllers.iter().map(|controller| controller.name()) {
            self.metrics.set_stuck(controller, reason.is_some());
            let old = match reason {
                Some(reason) => reasons.insert(controller, reason.to_owned()),
                None => reasons.remove(controller),
            };
            match (old, reason) {
                (None, Some(reason)) => {
                    tracing::error!(controller, "controller is stuck: {reason}");
                }
                (Some(_), None) => tracing::info!(controller, "controller is no longer stuck"),
                _ => {}
            }
        }
        let lines: Vec<_> =
            reasons.iter().map(|(name, reason)| format!("the {name} is stuck: {reason}")).collect();
        // Charts use the check as a liveness probe. In a long outage of the API server, restart after
        // restart would only put the container into a backoff of minutes.
        let fails = !lines.is_empty() && self.server.has_responded();
        self.monitor.set_controller_problem(fails.then(|| lines.join("\n")));
    }

    /// Follows the watches of some controllers, and notifies `is_stuck` while they are stuck.
    pub(crate) async fn monitor_watches(
        &self,
        controllers: &[Controller],
        session: &WatchSession,
        is_stuck: &Notify,
    ) -> Infallible {
        let (start, mut gauges) = (Instant::now(), self.metrics.watch_gauges(controllers));
        loop {
            sleep(CHECK_INTERVAL).await;
            let watch_health = session.health_of_watches();
            let problems = watch_health
                .iter()
                .map(|watch_health| (watch_health.resource.as_str(), watch_health.failure()));
            gauges.set(problems.clone());
            let blocking = problems.filter_map(|(subject, problem)| {
                Some((subject, problem.filter(|problem| problem.is_blocking)?))
            });
            match blocking.min_by_key(|(_, problem)| problem.since) {
                Some((subject, problem)) if problem.since.elapsed() >= STUCK_AFTER => {
                    self.set_stuck_reason(
                        controllers,
                        Some(&format!("{subject}: {}", problem.message)),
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
