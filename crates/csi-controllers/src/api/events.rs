//! Writes the Kubernetes Events that `kubectl describe` shows.
//!
//! Emitting an event never waits: the event is queued, and a background task writes it. Normal
//! events and warnings have separate queues and tasks, so that a burst of normal events cannot
//! delay or displace a warning. Only warnings are retried.
//!
//! Writing events needs only RBAC permissions that the upstream sidecars also have: create, list
//! and patch.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Once};
use std::time::Duration;

use csi_identity::printable_line;
use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::jiff::Timestamp;
use kube::Client;
use kube::api::{ListParams, Patch};
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::api::error::ReconcileError;
use crate::api::event_cause::{self, FailureCause};
use crate::api::missing_api::has_cause;
use crate::api::objects::Api;

/// The API server's limit for the length of an Event's name.
const MAX_EVENT_NAME_BYTES: usize = 253;
/// How many Events of type Normal can wait to be written. Further events are dropped, as in the
/// upstream sidecars.
const MAX_QUEUED_NORMAL_EVENTS: usize = 1000;
/// How many Events of type Warning can wait to be written. Further warnings are dropped.
const MAX_QUEUED_WARNINGS: usize = 10_000;
/// How many times the write of a warning Event is retried while the API server is unreachable.
/// Retries matter because some warnings, such as the warning about a leaked volume, are emitted
/// only once.
const WARNING_RETRIES: u32 = 12;
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The HTTP status codes after which the write of a warning Event is retried. An overloaded API
/// server, or a gateway that cannot reach its API server, returns these codes. 504 is not retried,
/// because a slow webhook also causes that code.
const OUTAGE_CODES: [u16; 3] = [429, 502, 503];

/// The `type` of an Event. The name of the variant is written to the Event unchanged.
#[derive(Clone, Copy, Debug, Hash)]
enum EventType {
    Normal,
    Warning,
}

/// Emits Kubernetes Events without blocking. The Events are queued, and background tasks write them
/// with the driver's name as their source.
#[derive(Clone)]
pub(crate) struct EventRecorder {
    normal_events: mpsc::Sender<QueuedEvent>,
    /// The order in which the queued warning Events are written. Each item is a key of the map
    /// `warnings`.
    warning_keys: mpsc::UnboundedSender<u64>,
    warnings: QueuedWarnings,
}

/// The warning Events that wait to be written. The key is a hash, usually of the object and the
/// Event's `reason`. A new warning replaces a waiting warning with the same key.
type QueuedWarnings = Arc<Mutex<HashMap<u64, Box<QueuedEvent>>>>;

/// An event that waits to be written.
struct QueuedEvent {
    involved_object: ObjectReference,
    event_type: EventType,
    cause: Option<FailureCause>,
    reason: &'static str,
    message: String,
    time: Time,
}

impl EventRecorder {
    /// Starts the background tasks that write events. The tasks end when all clones of the recorder
    /// are dropped. `instance` is the name of the node or of this replica.
    ///
    /// Events of type Normal use `client`, and count towards its limit of concurrent requests.
    /// Warnings use the separate `warning_client`, so that they do not wait for other requests,
    /// unless both clients share a rate limit.
    pub(crate) fn start(
        client: Client,
        warning_client: Client,
        driver: &str,
        instance: &str,
    ) -> Self {
        let writer = |client| EventWriter {
            client,
            driver: driver.to_owned(),
            instance: instance.to_owned(),
            forbidden_warning: Once::new(),
        };
        let (normal_events, receiver) = mpsc::channel(MAX_QUEUED_NORMAL_EVENTS);
        tokio::spawn(writer(client).write_normal_events(receiver));
        let (warning_keys, keys) = mpsc::unbounded_channel();
        let warnings = QueuedWarnings::default();
        tokio::spawn(writer(warning_client).write_warnings(keys, Arc::clone(&warnings)));
        Self { normal_events, warning_keys, warnings }
    }

    /// Queues an event of type Normal. The event is dropped if the queue is full.
    pub(crate) fn emit_normal(
        &self,
        involved_object: ObjectReference,
        reason: &'static str,
        message: &str,
    ) {
        if let Ok(slot) = self.normal_events.try_reserve() {
            slot.send(QueuedEvent::new(involved_object, EventType::Normal, None, reason, message));
        }
    }

    /// Queues a warning Event about an error. If a warning with the same object and reason is still
    /// queued, the new warning replaces it.
    pub(crate) fn emit_warning(
        &self,
        involved_object: ObjectReference,
        reason: &'static str,
        error: &ReconcileError,
    ) {
        let cause = match error {
            ReconcileError::Blocked(cause, _) => *cause,
            _ => FailureCause::Other,
        };
        let key = hash((&involved_object.uid, &involved_object.name, reason));
        self.queue_warning(
            key,
            QueuedEvent::new(
                involved_object,
                EventType::Warning,
                Some(cause),
                reason,
                &error.to_string(),
            ),
        );
    }

    /// Emits a warning Event about a volume or snapshot that has possibly leaked in the storage
    /// backend. The controllers do not delete that volume or snapshot, because it could be in use.
    ///
    /// `message` contains the ID of the volume or snapshot, and tells the user what to do. The
    /// message is also logged, because events expire, and `involved_object` can already be deleted.
    pub(crate) fn report_leak(&self, involved_object: ObjectReference, message: &str) {
        tracing::warn!(
            kind = involved_object.kind,
            object = involved_object.name,
            "possible leak: {}",
            printable_line(message)
        );
        let key = hash((&involved_object.uid, message));
        self.queue_warning(
            key,
            QueuedEvent::new(
                involved_object,
                EventType::Warning,
                Some(FailureCause::Other),
                "PossibleLeak",
                message,
            ),
        );
    }

    /// Queues a warning Event, and replaces a queued warning with the same key. An object that
    /// fails repeatedly therefore cannot fill the queue.
    fn queue_warning(&self, key: u64, queued_event: QueuedEvent) {
        let mut warnings = self.warnings.lock();
        let has_space = warnings.len() < MAX_QUEUED_WARNINGS || warnings.contains_key(&key);
        if !has_space {
            return;
        }
        let is_new_key = warnings.insert(key, Box::new(queued_event)).is_none();
        if is_new_key {
            _ = self.warning_keys.send(key);
        }
    }
}

impl QueuedEvent {
    fn new(
        involved_object: ObjectReference,
        event_type: EventType,
        cause: Option<FailureCause>,
        reason: &'static str,
        message: &str,
    ) -> Self {
        Self {
            involved_object,
            event_type,
            cause,
            reason,
            message: printable_line(message),
            time: Time(Timestamp::now()),
        }
    }
}

/// The background task that writes queued events to the API server.
struct EventWriter {
    client: Client,
    driver: String,
    instance: String,
    /// Ensures that a missing RBAC permission to write Events is logged only once.
    forbidden_warning: Once,
}

impl EventWriter {
    async fn write_normal_events(self, mut receiver: mpsc::Receiver<QueuedEvent>) {
        while let Some(queued_event) = receiver.recv().await {
            Box::pin(self.write(queued_event, 0)).await;
        }
    }

    /// Writes each queued warning Event when its key arrives on the channel `keys`. Returns when
    /// the [`EventRecorder`] is dropped.
    async fn write_warnings(
        self,
        mut keys: mpsc::UnboundedReceiver<u64>,
        warnings: QueuedWarnings,
    ) {
        while let Some(key) = keys.recv().await {
            let Some(queued_event) = warnings.lock().remove(&key) else { continue };
            Box::pin(self.write(*queued_event, WARNING_RETRIES)).await;
        }
    }

    /// Writes one event, and retries up to `retries` times while the API server is unavailable. If
    /// an identical Event exists, its count is increased instead.
    async fn write(&self, queued_event: QueuedEvent, mut retries: u32) {
        let event = self.build_event(queued_event);
        while let Err(error) = create_or_count_event(self.client.clone(), &event).await {
            // A webhook that fails the events of one namespace must not delay all other warnings.
            let is_outage = match &error {
                kube::Error::Api(status) => OUTAGE_CODES.contains(&status.code),
                _ => true,
            };
            let may_retry = retries > 0 && is_outage;
            let is_terminating = matches!(&error, kube::Error::Api(status) if has_cause(status, "NamespaceTerminating"));
            match ReconcileError::from(error) {
                ReconcileError::ApiServerUnavailable(_) if may_retry => retries -= 1,
                // A namespace that is being deleted also rejects events, but no permission is
                // missing then.
                ReconcileError::Forbidden(message) if !is_terminating => {
                    let warn =
                        || tracing::warn!("cannot write events: {}", printable_line(&message));
                    return self.forbidden_warning.call_once(warn);
                }
                error => return tracing::debug!(event.reason, "cannot write an event: {error}"),
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Builds the Event object. Identical events always get the same name, so that the API server's
    /// AlreadyExists error reveals a repeated event.
    fn build_event(&self, queued_event: QueuedEvent) -> Event {
        let QueuedEvent { involved_object, event_type, cause, reason, message, time: now } =
            queued_event;
        let suffix = hash((&involved_object.uid, event_type, reason, &message, &self.instance));
        let object_name = involved_object.name.as_deref().unwrap_or_default();
        // The dot and the suffix take 17 bytes.
        let name_prefix = &object_name[..object_name.len().min(MAX_EVENT_NAME_BYTES - 17)];
        Event {
            metadata: ObjectMeta {
                name: Some(format!("{}.{suffix:016x}", name_prefix.trim_end_matches(['-', '.']))),
                namespace: Some(
                    involved_object.namespace.clone().unwrap_or_else(|| "default".to_owned()),
                ),
                annotations: cause.map(|cause| {
                    [(
                        event_cause::CAUSE_ANNOTATION.to_owned(),
                        cause.annotation_value().to_owned(),
                    )]
                    .into()
                }),
                ..ObjectMeta::default()
            },
            count: Some(1),
            first_timestamp: Some(now.clone()),
            involved_object,
            last_timestamp: Some(now),
            message: Some(message),
            reason: Some(reason.to_owned()),
            source: Some(EventSource {
                component: Some(self.driver.clone()),
                host: Some(self.instance.clone()),
            }),
            type_: Some(format!("{event_type:?}")),
            ..Event::default()
        }
    }
}

/// Creates an Event. If an Event with this name exists, increases its count and updates its time
/// instead.
async fn create_or_count_event(client: Client, event: &Event) -> kube::Result<()> {
    let namespace = event.metadata.namespace.as_deref().unwrap_or_default();
    let name = event.metadata.name.as_deref().unwrap_or_default();
    let events = Api::<Event>::namespaced(client, namespace);
    match events.create_without_parsing(event).await {
        Err(kube::Error::Api(status)) if status.is_already_exists() => {}
        result => return result,
    }
    let query = ListParams::default().fields(&format!("metadata.name={name}"));
    let mut listed = events.list(&query).await?.items.into_iter();
    let existing = listed.find(|event| event.metadata.name.as_deref() == Some(name));
    let count = existing.and_then(|event| event.count).unwrap_or(1) + 1;
    let patch = json!({"count": count, "lastTimestamp": Time(Timestamp::now())});
    let patch = Patch::Merge(patch);
    events.patch(name, &patch).await.map(drop)
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use kube::client::Body;
    use tokio::time::{Instant, timeout};

    use super::*;

    /// Starts an [`EventRecorder`] with a fake API server. Returns the recorder, and a channel with
    /// the message of each warning Event that the server receives.
    ///
    /// Each request takes one second. From the start until the time `outage` has passed, requests
    /// fail with the HTTP code `status`, or with a refused connection if `status` is `None`.
    fn start(
        outage: Duration,
        status: Option<u16>,
    ) -> (EventRecorder, mpsc::UnboundedReceiver<String>) {
        let (sender, warnings) = mpsc::unbounded_channel();
        let outage_end = Instant::now() + outage;
        let server = tower::service_fn(move |request: http::Request<Body>| {
            let sender = sender.clone();
            async move {
                sleep(Duration::from_secs(1)).await;
                if Instant::now() < outage_end {
                    let code = status.ok_or("connection refused")?;
                    let body = json!({"status": "Failure", "code": code}).to_string().into_bytes();
                    return Ok(http::Response::builder().status(code).body(body.into()).unwrap());
                }
                let body = request.into_body().collect_bytes().await.unwrap();
                let event: Event = serde_json::from_slice(&body).unwrap();
                if event.type_.unwrap() == "Warning" {
                    sender.send(event.message.unwrap()).unwrap();
                }
                let saved = br#"{"metadata": {"resourceVersion": "1"}}"#;
                Ok::<_, &str>(http::Response::new(Body::from(saved.to_vec())))
            }
        });
        let client = Client::new(server, "default");
        (EventRecorder::start(client.clone(), client, "disk.acme.io", "node-1"), warnings)
    }

    fn pvc_reference(name: &str) -> ObjectReference {
        ObjectReference { name: Some(name.into()), ..ObjectReference::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn a_warning_event_is_written_promptly_even_if_many_normal_events_are_queued() {
        let (events, mut warnings) = start(Duration::ZERO, None);
        for _ in 0..2 * MAX_QUEUED_NORMAL_EVENTS {
            events.emit_normal(pvc_reference("data"), "Provisioning", "Creating a volume");
        }
        events.emit_warning(pvc_reference("data"), "ProvisioningFailed", &"no space".into());
        let warning = timeout(Duration::from_secs(3), warnings.recv()).await;
        assert_eq!(warning.unwrap().unwrap(), "no space");
    }

    #[tokio::test(start_paused = true)]
    async fn queued_warning_events_for_one_pvc_replace_each_other_but_warnings_about_leaked_volumes_are_all_kept()
     {
        let (events, mut warnings) = start(Duration::ZERO, None);
        for attempt in 1..=20_000 {
            events.emit_warning(
                pvc_reference("data"),
                "ProvisioningFailed",
                &format!("attempt {attempt}").into(),
            );
        }
        events.emit_warning(pvc_reference("logs"), "ProvisioningFailed", &"no space".into());
        events.report_leak(pvc_reference("data"), "volume 1");
        events.report_leak(pvc_reference("data"), "volume 2");
        for expected in ["attempt 20000", "no space", "volume 1", "volume 2"] {
            assert_eq!(warnings.recv().await.unwrap(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_warning_event_emitted_during_a_short_api_server_outage_is_written_afterwards() {
        for status in [None, Some(429), Some(502), Some(503)] {
            let (events, mut warnings) = start(Duration::from_secs(30), status);
            events.report_leak(pvc_reference("data"), "volume 1");
            let warning = timeout(Duration::from_secs(40), warnings.recv()).await;
            assert_eq!(warning.ok().flatten().as_deref(), Some("volume 1"), "{status:?}");
        }
    }
}
