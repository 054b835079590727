//! Reads the outages, pauses and warnings that our controllers report in events of the CSIDriver.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

use super::common_fields::{LenientTime, PartialMetadata};
use super::reader::{CORE_API, ClusterReader, ListRequest, ReadError};
use crate::api::health_report::{
    HEALTH_ANNOTATION, HEALTH_EVENT_NAMESPACE, HEALTH_EVENT_REASON, HEALTH_HEARTBEAT_INTERVAL,
    HealthReport, Outage, Pause,
};

/// The combined health reports of all processes that run controllers for one driver.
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

/// Returns the current reports by driver, or None if events are forbidden.
pub(super) async fn read(
    reader: &ClusterReader,
) -> Result<Option<BTreeMap<String, DriverHealthReports>>, ReadError> {
    let mut drivers = BTreeMap::<_, DriverHealthReports>::new();
    let add = |HealthEvent { metadata, involved_object, last_timestamp }| {
        // The first time is from the API server's clock.
        let written = metadata.last_write_time().or(last_timestamp.0).unwrap_or_default();
        let is_current =
            reader.now().duration_since(written).unsigned_abs() <= 3 * HEALTH_HEARTBEAT_INTERVAL;
        let Some(text) = metadata.annotations.get(HEALTH_ANNOTATION).filter(|_| is_current) else {
            return;
        };
        match serde_json::from_str::<HealthReport>(text) {
            Ok(report) if report.is_empty() => {}
            Ok(HealthReport { outages, pause, warnings }) => {
                let reports = drivers.entry(involved_object.name).or_default();
                reports.outages.extend(outages);
                reports.pauses.extend(pause);
                reports.warnings.extend(warnings);
            }
            Err(_) => {
                reader.add_unchecked(format!(
                    "event {}: invalid {HEALTH_ANNOTATION}",
                    metadata.full_name()
                ));
            }
        }
    };
    let fields = format!("involvedObject.kind=CSIDriver,reason={HEALTH_EVENT_REASON}");
    let list = ListRequest::new(CORE_API, "events")
        .namespace(HEALTH_EVENT_NAMESPACE)
        .field_selector(&fields);
    Ok(reader.for_each_object(list, add).await?.then_some(drivers))
}
