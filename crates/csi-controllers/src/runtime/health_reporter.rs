//! Reports outages, paused controllers and unsupported APIs in the metrics, the log and an Event.
//!
//! An *outage* means that the calls of one CSI method keep failing for several objects. A *pause*
//! means that the controllers wait for a driver that is not ready.
//!
//! The reporter only observes, and never affects the work of the controllers. Three loops share the
//! current [`HealthReport`]: one updates the outages and the pause, one updates the warnings about
//! APIs, and one writes the report as an Event for `csi-identity status`.

use std::future::pending;
use std::time::Duration;

use csi_identity::printable_line;
use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::Client;
use kube::api::Patch;
use serde_json::json;
use sha2::{Digest, Sha256};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::api::error::ReconcileError;
use crate::api::health_report::{
    HEALTH_ANNOTATION, HEALTH_EVENT_NAMESPACE, HEALTH_EVENT_REASON, HEALTH_HEARTBEAT_INTERVAL,
    HealthReport, Outage, Pause,
};
use crate::api::objects::Api;
use crate::config::resolved::{DeploymentMode, ResolvedConfig};
use crate::runtime::driver_client::DriverClient;
use crate::runtime::driver_watch::DriverWatch;
use crate::runtime::metrics::ControllerMetrics;
use crate::runtime::{clock, outdated_apis};

const UPDATE_INTERVAL: Duration = Duration::from_secs(1);
/// How long the controllers must have waited for a ready driver before this pause is reported as a
/// problem. A shorter pause is part of a normal start.
const MIN_REPORTED_PAUSE: SignedDuration = SignedDuration::from_secs(10);
/// How often the controllers check whether CRDs were installed or upgraded.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// The timeout at shutdown for the API request that clears the Event in which this process reports
/// the problems of its controllers.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(2);

/// Collects the problems of the controllers in this process, and publishes them.
pub(crate) struct HealthReporter<'a> {
    pub(crate) client: Client,
    pub(crate) config: &'a ResolvedConfig,
    pub(crate) driver_client: &'a DriverClient,
    pub(crate) driver_watch: &'a DriverWatch,
    pub(crate) metrics: &'a ControllerMetrics,
}

impl HealthReporter<'_> {
    /// Runs the future `controllers`, and meanwhile reports their problems in the metrics, the log
    /// and an Event. Clears the problems in the Event when the future has finished.
    pub(crate) async fn run_during(&self, controllers: impl Future<Output = ()>) {
        let (sender, reports) = watch::channel(HealthReport::default());
        tokio::select! {
            never = self.keep_updating_report(&sender) => never,
            never = self.keep_checking_api_versions(&sender) => never,
            never = self.keep_publishing_report(reports) => never,
            () = controllers => {}
        }
        if !sender.borrow().is_empty() {
            _ = timeout(WITHDRAW_TIMEOUT, self.write_event(&HealthReport::default())).await;
        }
    }

    /// Checks every second whether driver calls keep failing, and whether the controllers are
    /// paused. Stores the result in `reports`, and logs when a problem begins or ends.
    async fn keep_updating_report(&self, reports: &watch::Sender<HealthReport>) -> ! {
        let mut paused_since = None;
        loop {
            sleep(UPDATE_INTERVAL).await;
            let now = clock::now();
            let reason = self.driver_watch.pause_reason();
            if reason.is_some() {
                paused_since.get_or_insert(now);
            } else {
                paused_since = None;
            }
            let long_pause_since =
                paused_since.filter(|since| now.duration_since(*since) >= MIN_REPORTED_PAUSE);
            self.metrics.paused.set(long_pause_since.is_some().into());
            let pause = match (reason, long_pause_since) {
                (Some(reason), Some(since)) => self.describe_pause(&reason, since),
                _ => None,
            };
            let warnings = reports.borrow().warnings.clone();
            let report = HealthReport { outages: self.collect_outages(now), pause, warnings };
            // Only a problem that begins or ends causes an immediate write. Changed numbers and
            // messages are written with the next heartbeat.
            reports.send_if_modified(|old| {
                let has_changed = problem_names(old).ne(problem_names(&report));
                match (has_changed, report.is_empty()) {
                    (true, true) => tracing::info!("{report}"),
                    (true, false) => tracing::warn!("{report}"),
                    (false, _) => {}
                }
                *old = report;
                has_changed
            });
        }
    }

    /// Periodically checks whether the cluster has the API versions that features such as snapshots
    /// need, and warns about each API that is too old.
    ///
    /// A process that manages the volumes of one node checks only once, and writes no Event for
    /// these warnings. Otherwise thousands of nodes would repeat them.
    async fn keep_checking_api_versions(&self, reports: &watch::Sender<HealthReport>) -> ! {
        loop {
            let driver = self.driver_watch.wait_for_matching_driver(|_| true).await;
            match outdated_apis::outdated_api_warnings(&self.client, self.config, &driver).await {
                Ok(warnings) if warnings != reports.borrow().warnings => {
                    warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
                    if self.config.deployment != DeploymentMode::PerNode {
                        reports.send_modify(|report| report.warnings = warnings);
                    }
                }
                Ok(_) => {}
                Err(error) => tracing::debug!("cannot read the API versions: {error}"),
            }
            if self.config.deployment == DeploymentMode::PerNode {
                pending::<!>().await;
            }
            sleep(DISCOVERY_INTERVAL).await;
        }
    }

    /// Returns an [`Outage`] for each CSI method whose calls keep failing, and updates the outage
    /// metrics.
    fn collect_outages(&self, now: Timestamp) -> Vec<Outage> {
        let mut outages = Vec::new();
        let history = self.metrics.call_tracker.history();
        for (method, last_success) in &history.last_success {
            let outage = history.outage(method, now);
            self.metrics.set_outage(method, outage.as_ref(), *last_success, now);
            outages.extend(outage.map(|outage| Outage {
                instance: self.instance_name(),
                since: truncate_to_seconds(outage.since),
                last_success: outage.last_success.map(truncate_to_seconds),
                last_attempt: outage.last_attempt.map(truncate_to_seconds),
                ..outage
            }));
        }
        outages
    }

    /// Builds the report that the controllers are paused because the driver is not ready. Returns
    /// `None` if this process already publishes that fact on its CSINode (`--publish-identity`).
    fn describe_pause(&self, reason: &str, since: Timestamp) -> Option<Pause> {
        let is_published = self.config.deployment == DeploymentMode::PerNode
            && self.config.identity_options.borrow().publish_identity;
        if is_published {
            return None;
        }
        let controllers = self.controller_names().map(str::to_owned).collect();
        let since = truncate_to_seconds(since);
        Some(Pause {
            instance: self.instance_name(),
            controllers,
            since,
            reason: printable_line(reason),
        })
    }

    /// Writes the controllers' problems to an Event whenever a problem begins or ends. While a
    /// problem lasts, refreshes the Event periodically, to show that this process still runs.
    async fn keep_publishing_report(&self, mut reports: watch::Receiver<HealthReport>) -> ! {
        // A killed container may have left a report, so the first write clears that report unless
        // there is a new problem.
        tokio::select! {
            _ = self.driver_watch.wait_for_matching_driver(|_| true) => {
                _ = self.write_event(&HealthReport::default()).await;
            }
            _ = reports.changed() => reports.mark_changed(),
        }
        let mut needs_write = false;
        let mut has_warned = false;
        loop {
            tokio::select! {
                // `changed` cannot fail, because `run_during` keeps the sender.
                _ = reports.changed() => {}
                () = sleep(HEALTH_HEARTBEAT_INTERVAL), if needs_write => {}
            }
            let report = reports.borrow_and_update().clone();
            let result = self.write_event(&report).await.map_err(ReconcileError::from);
            needs_write = !report.is_empty()
                || matches!(result, Err(ReconcileError::ApiServerUnavailable(_)));
            if let Err(error) = &result
                && !has_warned
            {
                tracing::warn!("cannot write the event that `csi-identity status` reads: {error}");
            }
            has_warned = result.is_err();
        }
    }

    /// Creates or updates the Event in which this process reports the problems of its controllers.
    /// An empty report creates no Event, and nothing is written while the driver's name is unknown.
    async fn write_event(&self, report: &HealthReport) -> kube::Result<()> {
        let Some(driver) = self.driver_client.driver_name() else { return Ok(()) };
        let instance_name = self.instance_name();
        // The name is deterministic, so that a restarted container continues with the same Event.
        let hash = Sha256::digest(format!(
            "{instance_name}/{}",
            String::from_iter(self.controller_names())
        ));
        let suffix: String = hash[..8].iter().map(|byte| format!("{byte:02x}")).collect();
        let name = format!("{}.{suffix}", driver.to_lowercase());
        let now = Some(Time(clock::now()));
        let event = Event {
            metadata: ObjectMeta {
                name: Some(name.clone()),
                namespace: Some(HEALTH_EVENT_NAMESPACE.to_owned()),
                annotations: Some(
                    [(HEALTH_ANNOTATION.to_owned(), json!(report).to_string())].into(),
                ),
                ..ObjectMeta::default()
            },
            involved_object: ObjectReference {
                api_version: Some("storage.k8s.io/v1".to_owned()),
                kind: Some("CSIDriver".to_owned()),
                name: Some(driver.clone()),
                ..ObjectReference::default()
            },
            last_timestamp: now.clone(),
            message: Some(printable_line(&report.to_string())),
            reason: Some(HEALTH_EVENT_REASON.to_owned()),
            source: Some(EventSource { component: Some(driver), host: Some(instance_name) }),
            type_: Some(if report.is_empty() { "Normal" } else { "Warning" }.to_owned()),
            ..Event::default()
        };
        let events = Api::<Event>::namespaced(self.client.clone(), HEALTH_EVENT_NAMESPACE);
        match events.patch(&name, &Patch::Merge(json!(event))).await {
            Err(kube::Error::Api(status)) if status.is_not_found() && report.is_empty() => Ok(()),
            Err(kube::Error::Api(status)) if status.is_not_found() => {
                events
                    .create_without_parsing(&Event {
                        first_timestamp: now,
                        count: Some(1),
                        ..event
                    })
                    .await
            }
            result => result.map(drop),
        }
    }

    fn controller_names(&self) -> impl Iterator<Item = &'static str> {
        self.config.controllers.iter().map(|controller| controller.name())
    }

    /// Returns the name under which this process reports its problems: the node's name for local
    /// volumes, and otherwise the replica's name.
    fn instance_name(&self) -> String {
        let node_name = self.config.node_name.clone().or_else(|| self.driver_watch.node_name());
        match (self.config.deployment, node_name) {
            (DeploymentMode::PerNode, Some(node_name)) => node_name,
            _ => self.config.replica_name(),
        }
    }
}

/// Returns one name for each problem in a health report: the name of each CSI method that keeps
/// failing, and the text `pause` if the controllers are paused.
fn problem_names(report: &HealthReport) -> impl Iterator<Item = &str> {
    let methods = report.outages.iter().map(|outage| outage.method.as_str());
    methods.chain(report.pause.iter().map(|_| "pause"))
}

fn truncate_to_seconds(time: Timestamp) -> Timestamp {
    Timestamp::from_second(time.as_second()).unwrap_or(time)
}
