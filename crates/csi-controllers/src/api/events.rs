//! Events on objects, which `kubectl describe` shows.
//!
//! They need only rights that the sidecars of Kubernetes have too: create, list and patch.

use std::hash::{DefaultHasher, Hash, Hasher};

use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::jiff::Timestamp;
use kube::api::{ListParams, Patch, PatchParams, PostParams};
use kube::{Api, Client};
use serde_json::json;

/// Limits of the API server, in bytes.
const MAX_NAME: usize = 253;
const MAX_NOTE: usize = 1024;

#[derive(Clone, Copy, Debug, Hash)]
pub(crate) enum Kind {
    Normal,
    Warning,
}

/// Writes events in the name of a driver.
#[derive(Clone)]
pub(crate) struct Events {
    pub(crate) client: Client,
    pub(crate) driver: String,
    /// Name of the node, or of this replica.
    pub(crate) instance: String,
}

impl Events {
    /// Writes an event in the background. If the same one is already there, it counts up.
    pub(crate) fn write(
        &self,
        about: &ObjectReference,
        kind: Kind,
        reason: &'static str,
        note: &str,
    ) {
        let event = self.event(about.clone(), kind, reason, note);
        let client = self.client.clone();
        tokio::spawn(async move {
            if let Err(error) = publish(client, &event).await {
                let about = event.involved_object.name;
                tracing::debug!(reason, about, %error, "cannot write an event");
            }
        });
    }

    /// The same event always has the same name, so that nothing has to be remembered.
    fn event(&self, about: ObjectReference, kind: Kind, reason: &str, note: &str) -> Event {
        let mut hasher = DefaultHasher::new();
        (&about.uid, kind, reason, note, &self.instance).hash(&mut hasher);
        let object = about.name.as_deref().unwrap_or_default();
        let object = &object[..object.len().min(MAX_NAME - 17)];
        let now = Time(Timestamp::now());
        Event {
            metadata: ObjectMeta {
                name: Some(format!(
                    "{}.{:016x}",
                    object.trim_end_matches(['-', '.']),
                    hasher.finish()
                )),
                namespace: Some(about.namespace.clone().unwrap_or_else(|| "default".to_owned())),
                ..ObjectMeta::default()
            },
            count: Some(1),
            first_timestamp: Some(now.clone()),
            involved_object: about,
            last_timestamp: Some(now),
            message: Some(note[..note.floor_char_boundary(MAX_NOTE)].to_owned()),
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
    match events.create(&PostParams::default(), event).await {
        Err(kube::Error::Api(status)) if status.is_already_exists() => {}
        result => return result.map(drop),
    }
    let query = ListParams::default().fields(&format!("metadata.name={name}"));
    let mut all = events.list(&query).await?.items.into_iter();
    let old = all.find(|it| it.metadata.name.as_deref() == Some(name));
    let count = old.and_then(|event| event.count).unwrap_or(1) + 1;
    let patch = json!({"count": count, "lastTimestamp": Time(Timestamp::now())});
    let patch = Patch::Merge(patch);
    events.patch(name, &PatchParams::default(), &patch).await.map(drop)
}
