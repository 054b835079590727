//! Defines the report in which the controllers of one process tell `csi-identity status` why they
//! cannot work.
//!
//! The report is an Event about the CSIDriver, because Events are the only objects that every Helm
//! chart lets its sidecars create. Each process has one such Event, and creates the Event only when
//! a problem begins.

use std::fmt;
use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// The namespace of the Event in which the controllers report their problems. Kubernetes keeps the
/// Events of all cluster-scoped objects there.
pub(crate) const HEALTH_EVENT_NAMESPACE: &str = "default";
pub(crate) const HEALTH_EVENT_REASON: &str = "ControllerHealth";
/// The annotation that holds the [`HealthReport`] as JSON, on the Event in which the controllers
/// report their problems.
pub(crate) const HEALTH_ANNOTATION: &str = "csi-identity/health";
/// How often the controllers refresh the Event that reports their problems, while a problem lasts.
/// A killed process cannot clear its Event, so `csi-identity status` ignores an Event that is no
/// longer refreshed.
pub(crate) const HEALTH_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(30);

/// The current problems of the controllers in one process.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct HealthReport {
    pub(crate) outages: Vec<Outage>,
    pub(crate) pause: Option<Pause>,
    /// One message for each feature that cannot work in this cluster.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) warnings: Vec<String>,
}

/// A CSI method whose calls to the driver keep failing or hanging.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Outage {
    /// The name of the pod or node whose controllers make the calls.
    pub instance: String,
    /// The name of the CSI method, such as `CreateVolume`.
    pub method: String,
    /// Whether the driver calls hang or time out (`true`), or return an error (`false`).
    pub hanging: bool,
    /// The time when the calls of a CSI method began to keep failing. This is the time of the first
    /// failed call, or of the last successful call if that is later.
    pub since: Timestamp,
    /// The number of objects, such as PVCs, whose driver calls are failing.
    pub objects: usize,
    /// The time of the CSI method's last successful call, or `None` if no call has succeeded since
    /// the controllers started.
    pub last_success: Option<Timestamp>,
    /// The time of the latest failed driver call. If the storage was repaired after this time, the
    /// outage is still reported until the controllers retry.
    pub last_attempt: Option<Timestamp>,
    /// The most informative error message of the failed calls.
    pub error: String,
}

/// A report that controllers have paused their work because their driver is not ready.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Pause {
    /// The name of the pod or node that runs the controllers.
    pub instance: String,
    /// The names of the paused controllers, such as `provisioner`.
    pub controllers: Vec<String>,
    /// The time when the controllers began to wait for their driver to become ready.
    pub since: Timestamp,
    /// The reason why the driver is not ready: the driver's failing health check, or the result of
    /// Probe.
    pub reason: String,
}

impl HealthReport {
    /// Whether the report contains no problem.
    pub(crate) fn is_empty(&self) -> bool {
        self.outages.is_empty() && self.pause.is_none() && self.warnings.is_empty()
    }
}

impl fmt::Display for HealthReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_empty() {
            return f.write_str("the controllers no longer report failing calls or a pause");
        }
        let pause = self.pause.iter().map(|pause| format!("paused: {}", pause.reason));
        let outages = self.outages.iter().map(Outage::to_string);
        let parts: Vec<_> = pause.chain(outages).chain(self.warnings.iter().cloned()).collect();
        f.write_str(&parts.join("; "))
    }
}

impl fmt::Display for Outage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { instance, method, since, objects, error, .. } = self;
        let state = if self.hanging { "hanging" } else { "failing" };
        let plural = if *objects == 1 { "" } else { "s" };
        write!(
            f,
            "{method} has been {state} in {instance} since {since} for {objects} object{plural}"
        )?;
        let attempt =
            self.last_attempt.map(|time| format!("last attempt {time}, ")).unwrap_or_default();
        match self.last_success {
            Some(time) => write!(f, " ({attempt}last success {time}): {error}"),
            None => write!(f, " ({attempt}no success yet): {error}"),
        }
    }
}
