//! What keeps the controllers of one process from working, as they tell it to `status`.
//!
//! The report is an event about the CSIDriver, because events are the only objects that every chart
//! lets its sidecars create. A process has one such event, and creates it only when trouble begins.

use std::fmt;
use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// Kubernetes keeps the events of cluster-scoped objects here.
pub(crate) const HEALTH_EVENT_NAMESPACE: &str = "default";
pub(crate) const HEALTH_EVENT_REASON: &str = "ControllerHealth";
/// Has the [`HealthReport`] as JSON.
pub(crate) const HEALTH_ANNOTATION: &str = "csi-identity/health";
/// How often trouble is confirmed. A killed process cannot withdraw its report.
pub(crate) const HEALTH_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct HealthReport {
    pub(crate) outages: Vec<Outage>,
    pub(crate) pause: Option<Pause>,
    /// The features that cannot work in this cluster.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) warnings: Vec<String>,
}

/// A kind of call to the driver that keeps failing or hanging.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Outage {
    /// The pod or node whose controllers make the calls.
    pub instance: String,
    /// Such as `CreateVolume`.
    pub method: String,
    /// Whether the calls time out or still run, instead of returning an error.
    pub hanging: bool,
    /// When the first of these calls failed, or the last success if that is later.
    pub since: Timestamp,
    /// The number of objects, such as PVCs, that are affected.
    pub objects: usize,
    /// None if no such call has succeeded since the controllers started.
    pub last_success: Option<Timestamp>,
    /// When a call last failed. After a repair, the outage stays until the next retry.
    pub last_attempt: Option<Timestamp>,
    /// The most informative error.
    pub error: String,
}

/// Controllers that wait because their driver is not ready.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Pause {
    /// The pod or node of the controllers.
    pub instance: String,
    /// Such as `provisioner`.
    pub controllers: Vec<String>,
    /// When they began to wait.
    pub since: Timestamp,
    /// The failing check, or the result of Probe.
    pub reason: String,
}

impl HealthReport {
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
