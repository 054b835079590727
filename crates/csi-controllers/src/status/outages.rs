//! Reads the problems that our controllers report in events of the CSIDriver: driver calls that
//! keep failing, controllers that are paused, and features that cannot work.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

use super::common_fields::{LenientTime, PartialMetadata};
use super::reader::{CORE_API, ClusterReader, ListRequest, ReadError};
use crate::api::health_report::{
    HEALTH_ANNOTATION, HEALTH_EVENT_NAMESPACE, HEALTH_EVENT_REASON, HEALTH_HEARTBEAT_INTERVAL,
    HealthReport, Outage, Pause,
};

/// The problems that the controllers of one driver report, combined from all their processes.
#[derive(Default)]
pub(super) struct DriverHealthReports {
    pub(super) outages: Vec<Outage>,
    pub(super) pauses: Vec<Pause>,
    /// The messages about features that cannot work in this cluster.
    pub(super) warnings: BTreeSet<String>,
}

/// An event about a CSIDriver that has the [`HealthReport`] of one process in an annotation.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct HealthEvent {
    metadata: PartialMetadata,
    involved_object: PartialMetadata,
    last_timestamp: LenientTime,
}

/// Returns the problems that the controllers currently report in Events, by the driver's name, or
/// `None` if events cannot be listed.
///
/// A running process refreshes its Event every 30 s, but a killed process cannot clear its Event.
/// So an Event is ignored if it was not refreshed for 90 s.
pub(super) async fn read_health_reports(
    reader: &ClusterReader,
) -> Result<Option<BTreeMap<String, DriverHealthReports>>, ReadError> {
    let mut by_driver = BTreeMap::<String, DriverHealthReports>::new();
    let add_event = |HealthEvent { metadata, involved_object, last_timestamp }| {
        // Either time can be wrong. `lastTimestamp` comes from a node's clock, and Kubernetes before
        // 1.25 keeps the time in `managedFields` when a client changes its own values.
        let mut times = [metadata.last_write_time(), last_timestamp.0].into_iter().flatten();
        let age = |time| reader.now().duration_since(time).unsigned_abs();
        if times.all(|time| age(time) > 3 * HEALTH_HEARTBEAT_INTERVAL) {
            return;
        }
        let Some(json) = metadata.annotations.get(HEALTH_ANNOTATION) else { return };
        let Ok(report) = serde_json::from_str::<HealthReport>(json) else {
            let name = metadata.full_name();
            reader.add_unchecked(format!("event {name}: invalid {HEALTH_ANNOTATION}"));
            return;
        };
        if report.is_empty() {
            return;
        }
        let reports = by_driver.entry(involved_object.name).or_default();
        reports.outages.extend(report.outages);
        reports.pauses.extend(report.pause);
        reports.warnings.extend(report.warnings);
    };
    let selector = format!("involvedObject.kind=CSIDriver,reason={HEALTH_EVENT_REASON}");
    let list = ListRequest::new(CORE_API, "events")
        .namespace(HEALTH_EVENT_NAMESPACE)
        .field_selector(&selector);
    let was_listed = reader.for_each_object(list, add_event).await?;
    Ok(was_listed.then_some(by_driver))
}
