//! Reads, watches and patches the Node or CSINode of this node.

use std::time::Duration;

use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use kube::api::{ApiResource, DynamicObject, ListParams, Patch, WatchParams};
use kube::runtime::watcher::Event;
use kube::{Client, Resource};
use serde_json::Value;
use tokio::time::sleep;

use crate::api::error::ReconcileError;
use crate::api::objects::Api;
use crate::api::watch::WatchEventStream;

const WATCH_TIMEOUT_SECONDS: u32 = 290;
const MIN_BACKOFF: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(15);

/// A client for one cluster-scoped object with the name of this node: the Node or the CSINode.
pub(super) struct NodeObjectClient {
    client: Client,
    objects: Api<DynamicObject>,
    pub(super) name: String,
}

impl NodeObjectClient {
    pub(super) fn new<K: Resource<DynamicType = ()>>(client: &Client, name: &str) -> Self {
        let objects = Api::all_with(client.clone(), &ApiResource::erase::<K>(&()));
        Self { client: client.clone(), objects, name: name.to_owned() }
    }

    /// Reads this node's Node or CSINode object, or returns `None` if the object does not exist.
    pub(super) async fn get(&self) -> Result<Option<DynamicObject>, ReconcileError> {
        Ok(self.objects.get_opt(&self.name).await?)
    }

    /// Watches this node's Node or CSINode object. The stream yields the current object, and then
    /// the object after each change. An item is `None` if the object does not exist.
    ///
    /// The server ends the stream after a few minutes.
    pub(super) async fn watch(
        &self,
    ) -> Result<BoxStream<'static, Result<Option<DynamicObject>, ReconcileError>>, ReconcileError>
    {
        let fields = format!("metadata.name={}", self.name);
        let mut list = self.objects.list(&ListParams::default().fields(&fields)).await?;
        let version = list.metadata.resource_version.unwrap_or_default();
        let query = WatchParams::default().fields(&fields);
        let response =
            self.objects.watch(&self.client, query, &version, WATCH_TIMEOUT_SECONDS).await?;
        let events =
            stream::try_unfold(WatchEventStream::new(response), |mut event_stream| async {
                match event_stream.next_event().await {
                    Ok(Some(parsed)) => Ok(Some((parsed.event, event_stream))),
                    Ok(None) => Ok(None),
                    // Usually the resourceVersion is too old. `Conflict` makes the caller list the
                    // object again without a warning.
                    Err(kube::Error::Api(_)) => Err(ReconcileError::Conflict),
                    Err(error) => Err(error.into()),
                }
            });
        let changes = events.try_filter_map(|event| async {
            // Bookmarks and objects that cannot be parsed have no event, and are skipped.
            let Some(event) = event else { return Ok(None) };
            let object = if let Event::Apply(object) = *event { Some(object) } else { None };
            Ok(Some(object))
        });
        let current = list.items.pop();
        Ok(stream::iter([Ok(current)]).chain(changes).boxed())
    }

    /// Applies a JSON merge patch to this node's Node or CSINode object.
    pub(super) async fn patch(&self, patch: Value) -> Result<(), ReconcileError> {
        self.objects.patch(&self.name, &Patch::Merge(patch)).await?;
        Ok(())
    }
}

/// An exponential backoff between attempts, which logs only one warning for a whole series of
/// failures.
pub(super) struct RetryBackoff {
    /// The action that is retried, such as `remove the startup taint`, for log messages of the form
    /// "cannot ACTION".
    action: &'static str,
    backoff: Duration,
    has_warned: bool,
}

impl RetryBackoff {
    pub(super) fn new(action: &'static str) -> Self {
        Self { action, backoff: MIN_BACKOFF, has_warned: false }
    }

    /// Resets the backoff, and logs the recovery if a warning was logged before.
    pub(super) fn on_success(&mut self) {
        if self.has_warned {
            tracing::info!("can {} again", self.action);
        }
        *self = Self::new(self.action);
    }

    /// Warns that the Node or CSINode does not exist, which usually means that the node name is
    /// wrong.
    pub(super) fn warn_missing_object(&mut self, kind: &str, name: &str) {
        self.log_failure(&format!("{kind} {name:?} not found; check --node-name or $NODE_NAME"));
    }

    /// Sleeps for the backoff between two attempts. `result` is the result of the previous attempt:
    /// a success resets the backoff first, and an error is logged, unless it is a conflict or a
    /// deleted object.
    pub(super) async fn wait(&mut self, result: Result<(), ReconcileError>) {
        match result {
            Ok(()) => self.backoff = MIN_BACKOFF,
            Err(ReconcileError::Conflict | ReconcileError::ObjectDeleted) => {}
            Err(error) => self.log_failure(&error.to_string()),
        }
        sleep(self.backoff).await;
        self.backoff = (self.backoff * 2).min(MAX_BACKOFF);
    }

    /// Logs the first failure of a series as a warning, and all further failures at debug level.
    fn log_failure(&mut self, error: &str) {
        if std::mem::replace(&mut self.has_warned, true) {
            tracing::debug!("cannot {}: {error}", self.action);
        } else {
            tracing::warn!("cannot {}, retrying: {error}", self.action);
        }
    }
}
