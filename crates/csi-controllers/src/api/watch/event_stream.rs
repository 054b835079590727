//! Splits the response to one watch request into events, and parses them.

use std::marker::PhantomData;

use futures_util::StreamExt;
use http::{Response, Version};
use http_body_util::{BodyDataStream, BodyExt};
use kube::ResourceExt;
use kube::client::Body;
use kube::runtime::watcher::Event;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::api::managed_fields::WithoutManagedFields;
use crate::api::objects::ApiObject;
use crate::api::parse::{self, WatchLine};

/// Reads the events from the response to one watch request.
pub(crate) struct WatchEventStream<K> {
    pub(super) is_http2: bool,
    body: BodyDataStream<Body>,
    /// The received bytes of the watch response. Each line is one event.
    buffer: Vec<u8>,
    /// The index in `buffer` where the first unparsed line starts.
    line_start: usize,
    /// The index in `buffer` up to which the first unparsed line is known to contain no newline.
    search_start: usize,
    kind: PhantomData<fn() -> K>,
}

/// One parsed line of a watch response.
pub(crate) struct ParsedWatchEvent<K> {
    /// The change of an object, or `None` for a bookmark or an object that cannot be parsed. The
    /// event is boxed, because a PV takes over 3 kB.
    pub(crate) event: Option<Box<Event<K>>>,
    /// The resourceVersion that this watch event carries.
    pub(super) version: Option<String>,
    pub(super) is_bookmark: bool,
    /// Whether this event is the bookmark after the last object of a streamed list.
    pub(super) ends_list: bool,
}

impl<K: ApiObject> WatchEventStream<K> {
    pub(crate) fn new(response: Response<Body>) -> Self {
        let is_http2 = response.version() == Version::HTTP_2;
        let body = response.into_body().into_data_stream();
        Self {
            is_http2,
            body,
            buffer: Vec::new(),
            line_start: 0,
            search_start: 0,
            kind: PhantomData,
        }
    }

    /// Returns the next event, or `None` at the end of the response. This method is cancel safe.
    pub(crate) async fn next_event(&mut self) -> kube::Result<Option<ParsedWatchEvent<K>>> {
        loop {
            if let Some(length) =
                self.buffer[self.search_start..].iter().position(|byte| *byte == b'\n')
            {
                let line = &self.buffer[self.line_start..self.search_start + length];
                self.line_start = self.search_start + length + 1;
                self.search_start = self.line_start;
                return ParsedWatchEvent::parse(line).map(Some);
            }
            self.buffer.drain(..self.line_start);
            self.line_start = 0;
            self.search_start = self.buffer.len();
            if self.buffer.is_empty() {
                // The allocation is freed, so that an idle watch needs no memory.
                self.buffer = Vec::new();
            }
            match self.body.next().await {
                Some(bytes) => self.buffer.extend_from_slice(&bytes?),
                None if self.buffer.is_empty() => return Ok(None),
                None => return Err(parse::unexpected_response_error()),
            }
        }
    }
}

impl<K: ApiObject> ParsedWatchEvent<K> {
    /// Parses one line of a watch response. An `ERROR` event becomes an error.
    ///
    /// The event of an object that cannot be parsed is skipped, unless it is a deletion. A deletion
    /// is reported with a placeholder object that has only the namespace, name and UID.
    fn parse(line: &[u8]) -> kube::Result<Self> {
        let line = str::from_utf8(line).map_err(|_| parse::unexpected_response_error())?;
        // Most lines are a change of a valid object, and need only this one pass of the parser.
        if let Ok(WatchLine { event_type, object: WithoutManagedFields(object) }) =
            parse::parse_watch_line::<WithoutManagedFields<K>>(line)
            && matches!(&*event_type, "ADDED" | "MODIFIED" | "DELETED")
        {
            let version = object.resource_version();
            let to_event = if event_type == "DELETED" { Event::Delete } else { Event::Apply };
            return Ok(Self {
                event: Some(Box::new(to_event(object))),
                version,
                is_bookmark: false,
                ends_list: false,
            });
        }
        let line = parse::parse_watch_line::<&RawValue>(line)?;
        let text = line.object.get();
        let is_deletion = match &*line.event_type {
            "ADDED" | "MODIFIED" => false,
            "DELETED" => true,
            "BOOKMARK" => {
                let version = parse::parse_minimal_metadata(text).resource_version;
                let bookmark: Value = serde_json::from_str(text).unwrap_or_default();
                let ends_list =
                    bookmark["metadata"]["annotations"]["k8s.io/initial-events-end"] == "true";
                return Ok(Self { event: None, version, is_bookmark: true, ends_list });
            }
            "ERROR" => {
                let status =
                    serde_json::from_str(text).map_err(|_| parse::unexpected_response_error())?;
                return Err(kube::Error::Api(status));
            }
            _ => return Err(parse::unexpected_response_error()),
        };
        let (version, object) = match parse::parse_item::<K>(text) {
            Ok(object) => (object.resource_version(), Some(object)),
            Err(unparsable) => {
                tracing::warn!("skipping a change: {unparsable}");
                let stub = if is_deletion { unparsable.to_stub_object() } else { None };
                (unparsable.metadata.resource_version, stub)
            }
        };
        let event = object.map(if is_deletion { Event::Delete } else { Event::Apply });
        Ok(Self { event: event.map(Box::new), version, is_bookmark: false, ends_list: false })
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::PersistentVolumeClaim as Pvc;
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn a_watch_continues_after_an_object_that_cannot_be_parsed() {
        let line = |change: &str, version: &str, modes| {
            let metadata = json!({"name": "data", "resourceVersion": version});
            let object = json!({"metadata": metadata, "spec": {"accessModes": modes}});
            format!("{}\n", json!({"type": change, "object": object}))
        };
        let text = [
            line("ADDED", "1", json!(7)),
            line("DELETED", "2", json!(7)),
            line("ADDED", "3", json!([])),
            "{\"type\":".to_owned(),
        ];
        let mut event_stream =
            WatchEventStream::<Pvc>::new(Response::new(text.concat().into_bytes().into()));
        let mut next = async || {
            let change = event_stream.next_event().await.ok()??;
            Some((change.version?, change.event.map(|event| matches!(*event, Event::Delete(_)))))
        };
        assert_eq!(next().await, Some(("1".to_owned(), None)));
        assert_eq!(next().await, Some(("2".to_owned(), Some(true))));
        assert_eq!(next().await, Some(("3".to_owned(), Some(false))));
        assert!(event_stream.next_event().await.is_err());
    }
}
