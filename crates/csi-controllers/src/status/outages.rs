//! Reads the outages and pauses that the controllers report.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

use super::common_fields::{Metadata, Time};
use super::reader::{CORE, List, ReadError, Reader};
use crate::api::health_report::{ANNOTATION, HEARTBEAT, NAMESPACE, Outage, Pause, REASON, Report};

/// The reports of all processes of one driver.
#[derive(Default)]
pub(super) struct Reports {
    pub(super) outages: Vec<Outage>,
    pub(super) pauses: Vec<Pause>,
    pub(super) warnings: BTreeSet<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Event {
    metadata: Metadata,
    involved_object: Metadata,
    last_timestamp: Time,
}

/// Returns the current reports by driver, or None if events are forbidden.
pub(super) async fn read(reader: &Reader) -> Result<Option<BTreeMap<String, Reports>>, ReadError> {
    let mut drivers = BTreeMap::<_, Reports>::new();
    let add = |Event { metadata, involved_object, last_timestamp }| {
        // The first time is from the API server's clock.
        let written = metadata.last_write().or(last_timestamp.0).unwrap_or_default();
        let is_current = reader.now().duration_since(written).unsigned_abs() <= 3 * HEARTBEAT;
        let Some(text) = metadata.annotations.get(ANNOTATION).filter(|_| is_current) else {
            return;
        };
        match serde_json::from_str::<Report>(text) {
            Ok(report) if report.is_empty() => {}
            Ok(Report { outages, pause, warnings }) => {
                let reports = drivers.entry(involved_object.name).or_default();
                reports.outages.extend(outages);
                reports.pauses.extend(pause);
                reports.warnings.extend(warnings);
            }
            Err(_) => {
                reader.add_unchecked(format!("event {}: invalid {ANNOTATION}", metadata.key()));
            }
        }
    };
    let fields = format!("involvedObject.kind=CSIDriver,reason={REASON}");
    let list = List::new(CORE, "events").namespace(NAMESPACE).fields(&fields);
    Ok(reader.objects(list, add).await?.then_some(drivers))
}
