//! Reads all objects of one kind with one watch request, as the upstream sidecars do.
//!
//! The API server sends the current objects, and then a bookmark that marks the end of the list.
//! Only one object is in memory at a time. Most servers before Kubernetes 1.34 refuse the request,
//! so each caller falls back to a paginated list.

use std::time::Duration;

use kube::Client;
use kube::api::WatchParams;
use kube::runtime::watcher::Event;
use tokio::time::timeout;

use super::WatchEventStream;
use crate::api::objects::{Api, ApiObject};

/// How long a streamed list waits for the next object. The time is short, because a server that
/// ignores the request for a list never marks the end of that list.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// A watch request that has delivered all existing objects.
pub(super) struct StreamedList<K> {
    /// The resourceVersion of the list.
    pub(super) version: String,
    /// The changes after the list.
    pub(super) changes: WatchEventStream<K>,
}

impl<K: ApiObject> StreamedList<K> {
    /// Calls `handle` for each existing object. Returns `None` if the list is incomplete for any
    /// reason. The server ends the request after `timeout_seconds`.
    pub(super) async fn read(
        objects: &Api<K>,
        client: &Client,
        label_selector: Option<String>,
        timeout_seconds: u32,
        mut handle: impl FnMut(K),
    ) -> Option<Self> {
        let query = WatchParams { label_selector, ..WatchParams::streaming_lists() };
        // With an empty resourceVersion, the objects are as current as in an ordinary list.
        let request = objects.watch(client, query, "", timeout_seconds);
        let mut changes = WatchEventStream::new(timeout(IDLE_TIMEOUT, request).await.ok()?.ok()?);
        loop {
            let Ok(Ok(Some(change))) = timeout(IDLE_TIMEOUT, changes.next_event()).await else {
                return None;
            };
            if change.ends_list {
                return Some(Self { version: change.version?, changes });
            }
            match change.event.map(|event| *event) {
                Some(Event::Apply(object)) => handle(object),
                None if !change.is_bookmark => {}
                // This server treats the request as an ordinary watch.
                _ => return None,
            }
        }
    }
}
