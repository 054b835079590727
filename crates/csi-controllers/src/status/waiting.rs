//! Finds the claims and VolumeAttachments that wait for a driver, and why.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::reader::{CORE, List, Metadata, ReadError, Reader, STORAGE};
use crate::api::names::{PROVISIONERS, SELECTED_NODE, STORAGE_CLASS};
use crate::api::quantity;

/// Without an error, a wait up to this long is ordinary work.
const PATIENCE_SECONDS: i64 = 60;

/// A claim or VolumeAttachment that waits.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Waiting {
    /// `namespace/name` of a claim, or the name of the PersistentVolume of an attachment.
    pub name: String,
    /// What it waits for.
    pub operation: Operation,
    /// The node, if one is chosen.
    pub node: Option<String>,
    /// When the wait began, if the object says so.
    pub since: Option<Timestamp>,
    /// The latest error, or else the latest event. Empty if there is neither.
    pub reason: String,
    /// Whether it has an error, or has waited for the driver for more than a minute.
    pub stuck: bool,
}

/// What an object waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Operation {
    /// A new volume.
    Provision,
    /// A larger volume.
    Expand,
    /// ControllerPublishVolume.
    Attach,
    /// ControllerUnpublishVolume.
    Detach,
    /// A node for the claim's pod. A driver that reports no free capacity is one of many causes.
    Schedule,
}

/// None if the objects are forbidden.
type ByDriver = Option<BTreeMap<String, Vec<Waiting>>>;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Object {
    metadata: Metadata,
    spec: Value,
    status: Value,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Event {
    metadata: Metadata,
    involved_object: Metadata,
    r#type: String,
    reason: String,
    message: String,
    last_timestamp: Option<Timestamp>,
}

/// `classes` has the provisioner of each StorageClass.
pub(super) async fn claims(
    reader: &Reader,
    classes: &BTreeMap<String, String>,
    is_wanted: &impl Fn(&str) -> bool,
) -> Result<ByDriver, ReadError> {
    let mut by_uid = BTreeMap::new();
    let add = |claim: Object| {
        if let Some((driver, waiting)) = of_claim(&claim, classes).filter(|it| is_wanted(&it.0)) {
            by_uid.insert(claim.metadata.uid, (driver, waiting, None::<Event>));
        }
    };
    if !reader.visible_objects(List::new(CORE, "persistentvolumeclaims"), add).await? {
        return Ok(None);
    }
    if !by_uid.is_empty() {
        let keep_best = |event: Event| {
            if let Some((_, waiting, best)) = by_uid.get_mut(&event.involved_object.uid)
                && event.is_about(waiting.operation)
                && best.as_ref().is_none_or(|best| best.rank() <= event.rank())
            {
                *best = Some(event);
            }
        };
        let list = List::new(CORE, "events").fields("involvedObject.kind=PersistentVolumeClaim");
        reader.visible_objects(list, keep_best).await?;
    }
    let explained = by_uid.into_values().filter_map(|(driver, waiting, event)| match event {
        Some(event) => {
            Some((driver, Waiting { stuck: event.is_warning(), reason: event.message, ..waiting }))
        }
        // No pod uses the claim yet.
        None if waiting.operation == Operation::Schedule => None,
        None => Some((driver, waiting)),
    });
    Ok(by_driver(explained.collect(), reader.now()))
}

pub(super) async fn attachments(reader: &Reader) -> Result<ByDriver, ReadError> {
    let mut all = Vec::new();
    let add = |attachment: Object| all.extend(of_attachment(attachment));
    let is_allowed = reader.objects(List::new(STORAGE, "volumeattachments"), add).await?;
    Ok(by_driver(all, reader.now()).filter(|_| is_allowed))
}

impl Event {
    fn is_warning(&self) -> bool {
        self.r#type == "Warning"
    }

    /// Kubernetes repeats that it waits for the driver, so a warning says more than a newer event.
    fn rank(&self) -> (bool, Option<Timestamp>) {
        (self.is_warning(), self.last_timestamp.or(self.metadata.creation_timestamp))
    }

    fn is_about(&self, operation: Operation) -> bool {
        let reasons: &[&str] = match operation {
            Operation::Schedule => &["WaitForPodScheduled", "ProvisioningFailed"],
            Operation::Expand => &["Resizing", "VolumeResizeFailed"],
            _ => &["ExternalProvisioning", "Provisioning", "ProvisioningFailed"],
        };
        reasons.contains(&self.reason.as_str())
    }
}

fn of_claim(claim: &Object, classes: &BTreeMap<String, String>) -> Option<(String, Waiting)> {
    let Object { metadata, spec, status } = claim;
    let annotation = |key: &str| metadata.annotations.get(key).cloned();
    let provisioner = PROVISIONERS.into_iter().find_map(annotation);
    let (operation, since) = match text(&spec["volumeName"]) {
        _ if metadata.deletion_timestamp.is_some() => return None,
        None if provisioner.is_some() => (Operation::Provision, metadata.creation_timestamp),
        None => (Operation::Schedule, metadata.creation_timestamp),
        Some(_) => {
            let bytes = |sizes: &Value| quantity::to_bytes(&Quantity(text(&sizes["storage"])?));
            let mut conditions = status["conditions"].as_array().into_iter().flatten();
            // That step waits for a pod, however long it takes.
            let is_for_kubelet = conditions.any(|it| it["type"] == "FileSystemResizePending");
            let is_small = bytes(&status["capacity"])? < bytes(&spec["resources"]["requests"])?;
            (is_small && !is_for_kubelet).then_some((Operation::Expand, None))?
        }
    };
    let class = annotation(STORAGE_CLASS).or_else(|| text(&spec["storageClassName"]));
    let driver = provisioner.or_else(|| classes.get(&class?).cloned())?;
    let name = format!("{}/{}", metadata.namespace, metadata.name);
    let node = annotation(SELECTED_NODE);
    Some((driver, Waiting { name, operation, node, since, reason: String::new(), stuck: false }))
}

fn of_attachment(Object { metadata, spec, status }: Object) -> Option<(String, Waiting)> {
    let (operation, since, error) = match metadata.deletion_timestamp {
        Some(since) => (Operation::Detach, Some(since), "detachError"),
        None if status["attached"] == true => return None,
        None => (Operation::Attach, metadata.creation_timestamp, "attachError"),
    };
    let waiting = Waiting {
        name: text(&spec["source"]["persistentVolumeName"]).unwrap_or(metadata.name),
        operation,
        node: text(&spec["nodeName"]),
        since,
        reason: text(&status[error]["message"]).unwrap_or_default(),
        stuck: status[error].is_object(),
    };
    Some((text(&spec["attacher"])?, waiting))
}

fn by_driver(mut all: Vec<(String, Waiting)>, now: Timestamp) -> ByDriver {
    all.sort_by_key(|(_, waiting)| waiting.since);
    let mut drivers = BTreeMap::<_, Vec<_>>::new();
    for (driver, mut waiting) in all {
        let seconds = waiting.since.map_or(0, |since| now.as_second() - since.as_second());
        waiting.stuck |= seconds > PATIENCE_SECONDS && waiting.operation != Operation::Schedule;
        drivers.entry(driver).or_default().push(waiting);
    }
    Some(drivers)
}

fn text(value: &Value) -> Option<String> {
    value.as_str().filter(|it| !it.is_empty()).map(str::to_owned)
}
