//! Events on objects, which `kubectl describe` shows.
//!
//! They need only the RBAC permissions that the upstream sidecars have too: create, list and patch.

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
/// For each kind. Further events are dropped, as by the upstream sidecars.
const MAX_WAITING: usize = 1000;

#[derive(Clone, Copy, Debug, Hash)]
enum Kind {
    Normal,
    Warning,
}

/// Writes events in the name of a driver.
#[derive(Clone)]
pub(crate) struct Events {
    normal: mpsc::Sender<Note>,
    warnings: mpsc::Sender<Note>,
}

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
    ///
    /// Normal events take turns with the other requests of `client`, so they do not slow down a burst.
    /// Warnings wait neither for those requests nor for normal events.
    pub(crate) fn start(
        client: Client,
        warning_client: Client,
        driver: &str,
        instance: &str,
    ) -> Self {
        let [normal, warnings] = [client, warning_client].map(|client| {
            let (sender, mut notes) = mpsc::channel(MAX_WAITING);
            let (driver, instance) = (driver.to_owned(), instance.to_owned());
            tokio::spawn(async move {
                let writer = Writer { client, driver, instance, refused: Once::new() };
                while let Some(note) = notes.recv().await {
                    Box::pin(writer.write(note)).await;
                }
            });
            sender
        });
        Self { normal, warnings }
    }

    pub(crate) fn normal(&self, about: ObjectReference, reason: &'static str, text: &str) {
        self.send(about, Kind::Normal, None, reason, text);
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
        let queue = match kind {
            Kind::Normal => &self.normal,
            Kind::Warning => &self.warnings,
        };
        // A warning is in the log too, and comes again with the next attempt.
        if let Ok(slot) = queue.try_reserve() {
            let (text, time) = (one_line(text), Time(Timestamp::now()));
            slot.send(Note { about, kind, cause, reason, text, time });
        }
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kube::client::Body;
    use tokio::time::{sleep, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_warning_does_not_wait_for_normal_events() {
        let (sender, mut warnings) = mpsc::unbounded_channel();
        let server = tower::service_fn(move |request: http::Request<Body>| {
            let sender = sender.clone();
            async move {
                sleep(Duration::from_secs(1)).await;
                let body = request.into_body().collect_bytes().await.unwrap();
                let event: Event = serde_json::from_slice(&body).unwrap();
                if event.type_.unwrap() == "Warning" {
                    sender.send(event.message.unwrap()).unwrap();
                }
                http::Response::builder().body(Body::from(body))
            }
        });
        let client = Client::new(server, "default");
        let events = Events::start(client.clone(), client, "disk.acme.io", "node-1");
        for _ in 0..2 * MAX_WAITING {
            events.normal(ObjectReference::default(), "Provisioning", "Creating a volume");
        }
        events.warning(ObjectReference::default(), "ProvisioningFailed", &"no space".into());
        let warning = timeout(Duration::from_secs(3), warnings.recv()).await;
        assert_eq!(warning.unwrap().unwrap(), "no space");
    }
}
