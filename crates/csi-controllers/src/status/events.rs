//! Reads the Kubernetes events that explain why an object waits or a pod does not start.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::jiff::Timestamp;
use serde::Deserialize;

use super::common_fields::{LenientTime, PartialMetadata, is_within_a_minute};
use super::reader::{CORE_API, ClusterReader, ListRequest, ReadError};
use crate::api::event_cause::{self, FailureCause};

/// The field selector that excludes the most frequent events of a healthy cluster. A field selector
/// has no "or", so it cannot list the wanted reasons instead.
const NON_ROUTINE_EVENTS_SELECTOR: &str = "reason!=Scheduled,reason!=Pulled,reason!=Created,reason!=Started,\
    reason!=Killing,reason!=WaitForFirstConsumer,reason!=ProvisioningSucceeded";
/// The field selector for the warning events of pods, without the frequent warnings that are not
/// about mounts.
const POD_WARNINGS_SELECTOR: &str = "involvedObject.kind=Pod,type=Warning,reason!=BackOff,reason!=Unhealthy,\
    reason!=FailedScheduling";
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
    /// The most informative message of the events. The latest message wins a tie.
    pub(super) message: String,
    /// The cause from the event's annotation. Only the warnings of our controllers have that
    /// annotation, and older releases do not write it.
    pub(super) cause: Option<FailureCause>,
    pub(super) is_warning: bool,
    /// The total number of times that the events occurred.
    pub(super) count: u32,
    pub(super) first: Option<Timestamp>,
    pub(super) last: Option<Timestamp>,
    /// When the message was last sent.
    pub(super) sent: Option<Timestamp>,
}

/// How much an event says about the cause of a wait. The least informative rank comes first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum EventRank {
    /// Kubernetes only repeats that it waits for the driver.
    Generic,
    /// A controller has begun a call, or the driver is still busy with an earlier call (ABORTED).
    Busy,
    /// A call to the driver has timed out.
    Timeout,
    /// The operation has failed with an error that is neither a timeout nor ABORTED.
    Failure,
}

impl AggregatedEvent {
    /// Returns a sort key by which the event that best explains a wait is the greatest.
    ///
    /// The rank decides first, and then the time. So a call that began after the last ABORTED wins,
    /// because that call still runs. Within the same second the warning wins, because the call that
    /// began in that second is the aborted call.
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
        (rank, self.sent, self.is_warning)
    }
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

impl EventsByUid {
    /// Lists the events of the cluster, and keeps an event if `reasons_by_uid` has the event's
    /// reason for the event's object. Makes no request if `reasons_by_uid` is empty.
    pub(super) async fn read(
        reader: &ClusterReader,
        wanted: &BTreeMap<&str, Vec<&str>>,
    ) -> Result<Self, ReadError> {
        let mut events = Self(BTreeMap::new());
        let add = |it: PartialEvent| {
            if wanted.get(&*it.involved_object.uid).is_some_and(|all| all.contains(&&*it.reason)) {
                events.add(it);
            }
        };
        if !wanted.is_empty() {
            reader
                .for_each_object(
                    ListRequest::new(CORE_API, "events")
                        .or_default_namespace()
                        .field_selector(NON_ROUTINE_EVENTS_SELECTOR),
                    add,
                )
                .await?;
        }
        Ok(events)
    }

    /// Returns the events of the object with this UID.
    pub(super) fn for_object(&self, uid: &str) -> &[AggregatedEvent] {
        self.0.get(uid).map_or(&[], Vec::as_slice)
    }

    /// Stores an event, and merges it with any stored event of the same object, reason and volume.
    fn add(&mut self, object: PartialEvent) {
        let created = object.metadata.creation_timestamp.0;
        let (volume, message) = match split_volume_name(&object.message) {
            Some((volume, rest)) => (Some(volume.to_owned()), rest),
            None => (None, object.message),
        };
        let new = AggregatedEvent {
            reason: object.reason,
            volume,
            message,
            cause: object
                .metadata
                .annotations
                .get(event_cause::CAUSE_ANNOTATION)
                .map(|it| FailureCause::from_annotation_value(it)),
            is_warning: object.r#type == "Warning",
            count: object.count.map_or(1, i32::unsigned_abs),
            first: object.first_timestamp.0.or(created),
            last: object.last_timestamp.0.or(created),
            sent: object.last_timestamp.0.or(created),
        };
        let all = self.0.entry(object.involved_object.uid).or_default();
        let Some(old) =
            all.iter_mut().find(|it| it.reason == new.reason && it.volume == new.volume)
        else {
            all.reserve_exact(1);
            return all.push(new);
        };
        old.count = old.count.saturating_add(new.count);
        old.first = old.first.into_iter().chain(new.first).min();
        old.last = old.last.max(new.last);
        if old.relevance() <= new.relevance() {
            *old = AggregatedEvent { count: old.count, first: old.first, last: old.last, ..new };
        }
    }
}

/// Returns the pods, as `namespace/name`, that failed in the last ten minutes to mount a volume
/// that may be a CSI volume.
pub(super) async fn pods_with_mount_failures(
    reader: &ClusterReader,
) -> Result<BTreeSet<String>, ReadError> {
    let mut pods = BTreeSet::new();
    let add = |it: PartialEvent| {
        let last = it.last_timestamp.0.or(it.metadata.creation_timestamp.0);
        let is_current = last
            .is_some_and(|it| reader.now().as_second() - it.as_second() <= EVENT_REPEAT_SECONDS);
        // Tokens, Secrets and ConfigMaps of running pods fail often.
        let is_other = ["kube-api-access", "secret cache", "configmap cache"]
            .iter()
            .any(|text| it.message.contains(text));
        // The name becomes part of a selector, and the API server does not check it.
        let name = &it.involved_object.name;
        let is_valid = name.chars().all(|it| it.is_ascii_alphanumeric() || "-.".contains(it));
        let is_mount = ["FailedMount", "FailedMapVolume"].contains(&&*it.reason);
        if is_mount && is_current && is_valid && !is_other && !name.is_empty() {
            pods.insert(format!("{}/{name}", it.metadata.namespace));
        }
    };
    reader
        .for_each_object(
            ListRequest::new(CORE_API, "events")
                .or_default_namespace()
                .field_selector(POD_WARNINGS_SELECTOR),
            add,
        )
        .await?;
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
        let add = |event: PartialEvent| {
            let last = event.last_timestamp.0.or(event.metadata.creation_timestamp.0);
            if event.reason == *reason && is_within_a_minute(last, reader.now()) {
                names.insert(event.involved_object.name);
            }
        };
        let fields = format!("involvedObject.kind={kind},reason={reason}");
        reader
            .for_each_object(
                ListRequest::new(CORE_API, "events").namespace(namespace).field_selector(&fields),
                add,
            )
            .await?;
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
    let mut latest = None;
    let add = |event: PartialEvent| {
        let last = event.last_timestamp.0.or(event.metadata.creation_timestamp.0);
        if reasons.contains(&&*event.reason) && event.involved_object.uid == object.uid {
            latest = latest.take().max(last.map(|time| (time, event.message)));
        }
    };
    let fields = format!("involvedObject.uid={},type=Warning", object.uid);
    reader
        .for_each_object(
            ListRequest::new(CORE_API, "events")
                .namespace(&object.namespace)
                .field_selector(&fields),
            add,
        )
        .await?;
    let is_current =
        |time: &Timestamp| reader.now().duration_since(*time).as_secs() <= WORKLOAD_RETRY_SECONDS;
    Ok(latest.filter(|(time, _)| is_current(time)).map(|(_, message)| message))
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
