//! Events on objects, which `kubectl describe` shows.
//!
//! They need only rights that the sidecars of Kubernetes have too: create, list and patch.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Once;

use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::jiff::Timestamp;
use kube::Client;
use kube::api::{ListParams, Patch};
use serde_json::json;
use tokio::sync::mpsc;

use crate::api::cause::{self, Cause};
use crate::api::error::Error;
use crate::api::objects::Api;
use crate::api::text::one_line;

/// The limit of the API server, in bytes.
const MAX_NAME: usize = 253;
/// Further events are dropped, as by the sidecars. Half of the queue is reserved for warnings.
const MAX_WAITING: usize = 2000;

#[derive(Clone, Copy, Debug, Hash)]
enum Kind {
    Normal,
    Warning,
}

/// Writes events in the name of a driver.
#[derive(Clone)]
pub(crate) struct Events(mpsc::Sender<Note>);

struct Note {
    about: ObjectReference,
    kind: Kind,
    cause: Option<Cause>,
    reason: &'static str,
    text: String,
    time: Time,
}

impl Events {
    /// Writes events in the background until all clones are dropped. The `instance` is the name of the
    /// node, or of this replica.
    pub(crate) fn start(client: Client, driver: String, instance: String) -> Self {
        let (sender, mut notes) = mpsc::channel(MAX_WAITING);
        tokio::spawn(async move {
            let writer = Writer { client, driver, instance, refused: Once::new() };
            // One at a time, as the sidecars do, so that events do not slow down the work.
            while let Some(note) = notes.recv().await {
                writer.write(note).await;
            }
        });
        Self(sender)
    }

    pub(crate) fn normal(&self, about: ObjectReference, reason: &'static str, text: &str) {
        if self.0.capacity() > MAX_WAITING / 2 {
            self.send(about, Kind::Normal, None, reason, text);
        }
    }

    pub(crate) fn warning(&self, about: ObjectReference, reason: &'static str, error: &Error) {
        let cause = if let Error::Blocked(cause, _) = error { *cause } else { Cause::Other };
        self.send(about, Kind::Warning, Some(cause), reason, &error.to_string());
    }

    /// Reports storage that we leave alone, because it may be in use. The text has the ID and what to
    /// do. It is also logged, because the object may be gone, and events expire.
    pub(crate) fn leak(&self, about: ObjectReference, text: &str) {
        tracing::warn!(kind = about.kind, object = about.name, "possible leak: {}", one_line(text));
        self.send(about, Kind::Warning, Some(Cause::Other), "PossibleLeak", text);
    }

    fn send(
        &self,
        about: ObjectReference,
        kind: Kind,
        cause: Option<Cause>,
        reason: &'static str,
        text: &str,
    ) {
        let (text, time) = (one_line(text), Time(Timestamp::now()));
        // A warning is in the log too, and comes again with the next attempt.
        _ = self.0.try_send(Note { about, kind, cause, reason, text, time });
    }
}

struct Writer {
    client: Client,
    driver: String,
    instance: String,
    refused: Once,
}

impl Writer {
    /// If the same event is already there, it counts up.
    async fn write(&self, note: Note) {
        let event = self.event(note);
        match publish(self.client.clone(), &event).await {
            Ok(()) => {}
            // A namespace that is being deleted takes no events.
            Err(kube::Error::Api(status))
                if status.code == 403 && !status.message.contains("being terminated") =>
            {
                self.refused.call_once(|| {
                    tracing::warn!("cannot write events: {}", one_line(&status.message));
                });
            }
            Err(error) => {
                tracing::debug!(event.reason, "cannot write an event: {}", Error::from(error));
            }
        }
    }

    /// The same event always has the same name, so that nothing has to be remembered.
    fn event(&self, note: Note) -> Event {
        let Note { about, kind, cause, reason, text, time: now } = note;
        let mut hasher = DefaultHasher::new();
        (&about.uid, kind, reason, &text, &self.instance).hash(&mut hasher);
        let object = about.name.as_deref().unwrap_or_default();
        let object = &object[..object.len().min(MAX_NAME - 17)];
        Event {
            metadata: ObjectMeta {
                name: Some(format!(
                    "{}.{:016x}",
                    object.trim_end_matches(['-', '.']),
                    hasher.finish()
                )),
                namespace: Some(about.namespace.clone().unwrap_or_else(|| "default".to_owned())),
                annotations: cause
                    .map(|it| [(cause::ANNOTATION.to_owned(), it.name().to_owned())].into()),
                ..ObjectMeta::default()
            },
            count: Some(1),
            first_timestamp: Some(now.clone()),
            involved_object: about,
            last_timestamp: Some(now),
            message: Some(text),
            reason: Some(reason.to_owned()),
            source: Some(EventSource {
                component: Some(self.driver.clone()),
                host: Some(self.instance.clone()),
            }),
            type_: Some(format!("{kind:?}")),
            ..Event::default()
        }
    }
}

async fn publish(client: Client, event: &Event) -> kube::Result<()> {
    let namespace = event.metadata.namespace.as_deref().unwrap_or_default();
    let name = event.metadata.name.as_deref().unwrap_or_default();
    let events = Api::<Event>::namespaced(client, namespace);
    match events.add(event).await {
        Err(kube::Error::Api(status)) if status.is_already_exists() => {}
        result => return result,
    }
    let query = ListParams::default().fields(&format!("metadata.name={name}"));
    let mut all = events.list(&query).await?.items.into_iter();
    let old = all.find(|it| it.metadata.name.as_deref() == Some(name));
    let count = old.and_then(|event| event.count).unwrap_or(1) + 1;
    let patch = json!({"count": count, "lastTimestamp": Time(Timestamp::now())});
    let patch = Patch::Merge(patch);
    events.patch(name, &patch).await.map(drop)
}
