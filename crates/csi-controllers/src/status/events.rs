//! Reads the Kubernetes events that explain why an object waits or a pod does not start.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::jiff::Timestamp;
use serde::Deserialize;

use super::common_fields::{LenientTime, PartialMetadata, is_within_a_minute, seconds_between};
use super::container_errors::mentioned_volume;
use super::reader::{CORE_API, ClusterReader, ListRequest, ReadError};
use crate::api::event_cause::{self, FailureCause};

/// The field selector that excludes the most frequent events of a healthy cluster. A field selector
/// has no "or", so it cannot list the wanted reasons instead.
const NON_ROUTINE_EVENTS_SELECTOR: &str = "reason!=Scheduled,reason!=Pulled,reason!=Created,\
    reason!=Started,reason!=Killing,reason!=WaitForFirstConsumer,reason!=ProvisioningSucceeded";
/// The field selector for the warning events of pods. It excludes frequent warnings that have
/// nothing to do with mounts.
const POD_WARNINGS_SELECTOR: &str = "involvedObject.kind=Pod,type=Warning,reason!=BackOff,\
    reason!=Unhealthy,reason!=FailedScheduling";

/// The age after which a warning event counts as outdated, because an ongoing failure would have
/// repeated the event. The kubelet repeats the event of a failing mount at least every five
/// minutes.
pub(super) const EVENT_REPEAT_SECONDS: i64 = 600;

/// The age after which a warning about a workload or its pod counts as outdated. Kubernetes'
/// workload controllers retry with a backoff of at most 1,000 s.
const WORKLOAD_RETRY_SECONDS: i64 = 1100;

/// A summary of all events of one object that have the same reason and name the same volume.
#[derive(Clone, Default)]
pub(super) struct AggregatedEvent {
    pub(super) reason: String,
    /// The name of the volume that the events are about. The name is removed from `message`, so
    /// that the same error has the same message for all volumes.
    pub(super) volume: Option<String>,
    /// The most informative message of the Events that were merged into this summary. If several
    /// messages are equally informative, this is the latest.
    pub(super) message: String,
    /// The cause of the failure, from the Event annotation `csi-identity/cause`. Only the warnings
    /// of our controllers have that annotation.
    pub(super) cause: Option<FailureCause>,
    pub(super) is_warning: bool,
    /// The sum of the `count` fields of the Events that were merged into this summary.
    pub(super) count: u32,
    /// The time of the earliest Event that was merged into this summary.
    pub(super) first_time: Option<Timestamp>,
    /// The time of the latest Event that was merged into this summary.
    pub(super) last_time: Option<Timestamp>,
    /// The time of the latest Event that had the text which this summary keeps in its field
    /// `message`.
    pub(super) message_time: Option<Timestamp>,
}

/// How much an Event says about why an operation has not finished. The variants are ordered from
/// the least to the most informative.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum EventRank {
    /// The Event only says that Kubernetes waits for the driver, as `ExternalProvisioning` does.
    Generic,
    /// The Event says that a controller has begun a driver call, or that the driver is still busy
    /// with an earlier call (ABORTED).
    Busy,
    /// A call to the driver has timed out.
    Timeout,
    /// The operation has failed with an error that is neither a timeout nor ABORTED.
    Failure,
}

impl AggregatedEvent {
    /// Returns whether the event is about this volume. No field says so. A message in unknown words
    /// counts if it quotes the volume's name.
    pub(super) fn is_about(&self, volume: &str) -> bool {
        match &self.volume {
            Some(name) => name == volume,
            None => self.message.contains(&format!("\"{volume}\"")),
        }
    }

    /// Returns a sort key for the events of an object. The greatest key belongs to the event that
    /// best explains why an operation has not finished.
    ///
    /// The key compares the [`EventRank`] first, and then the time. If both are equal, a warning
    /// wins. This matters for "a driver call has started" and "the call has returned ABORTED",
    /// which have the same rank: the later event describes the current state, and within one
    /// second, the error is assumed to be the later event.
    pub(super) fn relevance(&self) -> (EventRank, Option<Timestamp>, bool) {
        let is_aborted =
            ["code = Aborted", "ABORTED"].iter().any(|code| self.message.contains(code));
        let is_timeout = ["code = DeadlineExceeded", "DEADLINE_EXCEEDED"]
            .iter()
            .any(|code| self.message.contains(code));
        let rank = if self.reason.starts_with("External") {
            EventRank::Generic
        } else if !self.is_warning || is_aborted {
            EventRank::Busy
        } else if is_timeout {
            EventRank::Timeout
        } else {
            EventRank::Failure
        };
        (rank, self.message_time, self.is_warning)
    }

    /// Merges another event with the same reason and volume into this summary, and keeps the
    /// message that says more about the cause.
    fn merge(&mut self, other: Self) {
        let count = self.count.saturating_add(other.count);
        let first_time = [self.first_time, other.first_time].into_iter().flatten().min();
        let last_time = self.last_time.max(other.last_time);
        if self.relevance() <= other.relevance() {
            *self = other;
        }
        self.count = count;
        self.first_time = first_time;
        self.last_time = last_time;
    }
}

/// An event about a container that could not start because of a volume.
#[derive(PartialEq, PartialOrd)]
pub(super) struct StartFailure {
    pub(super) time: Option<Timestamp>,
    pub(super) container: String,
    pub(super) error: String,
}

/// The aggregated events of several objects, by the UID of the object that they are about.
pub(super) struct EventsByUid(BTreeMap<String, Vec<AggregatedEvent>>);

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PartialEvent {
    metadata: PartialMetadata,
    involved_object: PartialMetadata,
    r#type: String,
    reason: String,
    message: String,
    count: Option<i32>,
    first_timestamp: LenientTime,
    last_timestamp: LenientTime,
}

impl PartialEvent {
    /// Returns the failure if the event says that a container could not start because of a volume.
    fn start_failure(&self) -> Option<StartFailure> {
        if self.reason != "Failed" || mentioned_volume(&self.message).is_none() {
            return None;
        }
        let container = self.involved_object.field_path.split(['{', '}']).nth(1);
        Some(StartFailure {
            time: self.last_time(),
            container: container.unwrap_or_default().to_owned(),
            error: self.message.trim_start_matches("Error: ").to_owned(),
        })
    }

    /// Returns the time at which the event last occurred, or else the time of its creation.
    fn last_time(&self) -> Option<Timestamp> {
        self.last_timestamp.0.or(self.metadata.creation_timestamp.0)
    }
}

impl EventsByUid {
    /// Lists the events of the cluster, and keeps only the wanted events. `reasons_by_uid` maps the
    /// UID of each object of interest to the wanted values of the event's `reason`. Makes no
    /// request if that map is empty.
    pub(super) async fn read(
        reader: &ClusterReader,
        reasons_by_uid: &BTreeMap<&str, Vec<&str>>,
    ) -> Result<Self, ReadError> {
        let mut events = Self(BTreeMap::new());
        if reasons_by_uid.is_empty() {
            return Ok(events);
        }
        let add_event = |event: PartialEvent| {
            let reasons = reasons_by_uid.get(event.involved_object.uid.as_str());
            if reasons.is_some_and(|reasons| reasons.contains(&event.reason.as_str())) {
                events.add(event);
            }
        };
        let list = ListRequest::new(CORE_API, "events")
            .or_default_namespace()
            .field_selector(NON_ROUTINE_EVENTS_SELECTOR);
        reader.for_each_object(list, add_event).await?;
        Ok(events)
    }

    /// Returns the events of the object with this UID.
    pub(super) fn for_object(&self, uid: &str) -> &[AggregatedEvent] {
        self.0.get(uid).map_or(&[], Vec::as_slice)
    }

    /// Stores an event, and merges it with any stored event of the same object, reason and volume.
    fn add(&mut self, event: PartialEvent) {
        let last_time = event.last_time();
        let (volume, message) = match split_volume_name(&event.message) {
            Some((volume, rest)) => (Some(volume.to_owned()), rest),
            None => (None, event.message),
        };
        let cause = event.metadata.annotations.get(event_cause::CAUSE_ANNOTATION);
        let new_event = AggregatedEvent {
            reason: event.reason,
            volume,
            message,
            cause: cause.map(|value| FailureCause::from_annotation_value(value)),
            is_warning: event.r#type == "Warning",
            count: event.count.map_or(1, i32::unsigned_abs),
            first_time: event.first_timestamp.0.or(event.metadata.creation_timestamp.0),
            last_time,
            message_time: last_time,
        };
        let object_events = self.0.entry(event.involved_object.uid).or_default();
        let similar_event = object_events
            .iter_mut()
            .find(|stored| stored.reason == new_event.reason && stored.volume == new_event.volume);
        match similar_event {
            Some(stored) => stored.merge(new_event),
            None => {
                object_events.reserve_exact(1);
                object_events.push(new_event);
            }
        }
    }
}

/// Returns the pods, as `namespace/name`, that failed to mount a volume in the last ten minutes.
/// Failures for service account tokens, Secrets and ConfigMaps are ignored, because these volumes
/// need no CSI driver.
///
/// The result also has the pods with a container that could not start because of a volume, each
/// with its latest such event. The age of that event does not matter, because the pod's status shows
/// whether the failure continues.
pub(super) async fn pods_with_mount_failures(
    reader: &ClusterReader,
) -> Result<BTreeMap<String, Option<StartFailure>>, ReadError> {
    let mut pods = BTreeMap::new();
    let add_event = |event: PartialEvent| {
        let is_mount_failure = ["FailedMount", "FailedMapVolume"].contains(&event.reason.as_str());
        let is_current = event
            .last_time()
            .is_some_and(|time| seconds_between(time, reader.now()) <= EVENT_REPEAT_SECONDS);
        // Running pods often fail to mount tokens, Secrets and ConfigMaps, which need no driver.
        let is_builtin_volume = ["kube-api-access", "secret cache", "configmap cache"]
            .iter()
            .any(|text| event.message.contains(text));
        // The name becomes part of a field selector, and the API server does not validate the name
        // of an event's object.
        let name = &event.involved_object.name;
        let is_allowed =
            |character: char| character.is_ascii_alphanumeric() || "-.".contains(character);
        let is_valid_name = !name.is_empty() && name.chars().all(is_allowed);
        let cannot_mount = is_mount_failure && is_current && !is_builtin_volume;
        let start_failure = event.start_failure();
        if is_valid_name && (cannot_mount || start_failure.is_some()) {
            let latest = pods.entry(format!("{}/{name}", event.metadata.namespace)).or_insert(None);
            if start_failure > *latest {
                *latest = start_failure;
            }
        }
    };
    let list = ListRequest::new(CORE_API, "events")
        .or_default_namespace()
        .field_selector(POD_WARNINGS_SELECTOR);
    reader.for_each_object(list, add_event).await?;
    Ok(pods)
}

/// Returns the names of the objects of one kind in a namespace that had an event with one of the
/// `reasons` in the last minute.
pub(super) async fn objects_with_recent_event(
    reader: &ClusterReader,
    namespace: &str,
    kind: &str,
    reasons: &[&str],
) -> Result<BTreeSet<String>, ReadError> {
    let mut names = BTreeSet::new();
    for reason in reasons {
        let add_event = |event: PartialEvent| {
            if event.reason == *reason && is_within_a_minute(event.last_time(), reader.now()) {
                names.insert(event.involved_object.name);
            }
        };
        let selector = format!("involvedObject.kind={kind},reason={reason}");
        let list =
            ListRequest::new(CORE_API, "events").namespace(namespace).field_selector(&selector);
        reader.for_each_object(list, add_event).await?;
    }
    Ok(names)
}

/// Returns the message of an object's latest warning event with one of the `reasons`.
///
/// Returns `None` if that event is so old that an ongoing failure would have repeated it.
pub(super) async fn latest_warning(
    reader: &ClusterReader,
    object: &PartialMetadata,
    reasons: &[&str],
) -> Result<Option<String>, ReadError> {
    let mut latest: Option<(Timestamp, String)> = None;
    let add_event = |event: PartialEvent| {
        if reasons.contains(&event.reason.as_str()) && event.involved_object.uid == object.uid {
            let time_and_message = event.last_time().map(|time| (time, event.message));
            if time_and_message > latest {
                latest = time_and_message;
            }
        }
    };
    let selector = format!("involvedObject.uid={},type=Warning", object.uid);
    let list =
        ListRequest::new(CORE_API, "events").namespace(&object.namespace).field_selector(&selector);
    reader.for_each_object(list, add_event).await?;

    let Some((time, message)) = latest else { return Ok(None) };
    let is_current = reader.now().duration_since(time).as_secs() <= WORKLOAD_RETRY_SECONDS;
    Ok(is_current.then_some(message))
}

/// Splits an event's message into the name of the volume and the message without that name.
///
/// For example, `MountVolume.SetUp failed for volume "data" : cause` becomes `data` and
/// `MountVolume.SetUp failed: cause`.
fn split_volume_name(message: &str) -> Option<(&str, String)> {
    let (step, rest) = message.split_once(" for volume \"")?;
    let (volume, cause) = rest.split_once("\" ")?;
    Some((volume, format!("{step}: {}", cause.trim_start_matches([':', ' ']))))
}
