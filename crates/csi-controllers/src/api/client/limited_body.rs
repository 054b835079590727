//! Gives up an answer that has begun and does not go on, or that is too large.

use std::error::Error as _;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use hyper::body::{Body, Bytes, Frame, Incoming};
use tokio::time::{Sleep, sleep};

use super::error::ConnectError;
use crate::api::error::format_with_causes;

/// The limit of a response, and of one event of a watch.
const MAX_BYTES: usize = 64 << 20;
const TOO_LARGE: &str = "the response is larger than 64 MiB";

/// Whether a request has failed because of the size of its response.
pub(crate) fn is_response_too_large(error: &kube::Error) -> bool {
    format_with_causes(error).ends_with(TOO_LARGE)
}

/// How long a body may be silent, and what a longer silence means.
#[derive(Clone, Copy, Debug)]
pub(super) enum IdleTimeout {
    Fails(Duration),
    /// The connection may be fine, but there is no way to know.
    Ends(Duration),
}

pub(super) struct LimitedBody {
    /// None after its end.
    body: Option<Incoming>,
    /// The whole body, if it is in memory.
    buffered: Option<Bytes>,
    silence: IdleTimeout,
    /// Whether the size limit applies to each line.
    is_watch: bool,
    bytes: usize,
    /// It runs only while the reader waits.
    timer: Option<Pin<Box<Sleep>>>,
}

impl LimitedBody {
    pub(super) fn new(body: Incoming, silence: IdleTimeout, is_watch: bool) -> Self {
        Self { body: Some(body), buffered: None, silence, is_watch, bytes: 0, timer: None }
    }

    /// Takes the whole body out.
    pub(super) async fn take(&mut self) -> Result<Vec<u8>, ConnectError> {
        let mut bytes = Vec::new();
        while let Some(frame) = poll_fn(|context| Pin::new(&mut *self).poll_frame(context)).await {
            bytes.extend_from_slice(&frame?.into_data().unwrap_or_default());
        }
        Ok(bytes)
    }

    /// Gives the reader these bytes, after [`take`](Self::take).
    pub(super) fn put(&mut self, bytes: Vec<u8>) {
        self.buffered = Some(bytes.into());
    }

    fn count(&mut self, frame: Frame<Bytes>) -> Result<Frame<Bytes>, ConnectError> {
        let data = frame.data_ref().map_or(&[][..], |data| data);
        let last_line = self.is_watch.then(|| data.iter().rev().position(|byte| *byte == b'\n'));
        self.bytes = last_line.flatten().unwrap_or(self.bytes + data.len());
        if self.bytes > MAX_BYTES { Err(ConnectError(TOO_LARGE.to_owned())) } else { Ok(frame) }
    }
}

impl Body for LimitedBody {
    type Data = Bytes;
    type Error = ConnectError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, ConnectError>>> {
        let Some(body) = &mut self.body else {
            return Poll::Ready(self.buffered.take().map(|bytes| Ok(Frame::data(bytes))));
        };
        let frame = match Pin::new(body).poll_frame(context) {
            Poll::Ready(frame) => frame.map(|it| self.count(it.map_err(lost)?)),
            Poll::Pending => {
                let (IdleTimeout::Fails(limit) | IdleTimeout::Ends(limit)) = self.silence;
                let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(limit)));
                ready!(timer.as_mut().poll(context));
                matches!(self.silence, IdleTimeout::Fails(_))
                    .then(|| Err(ConnectError(format!("the response stalled for {limit:?}"))))
            }
        };
        self.timer = None;
        if !matches!(frame, Some(Ok(_))) {
            self.body = None;
        }
        Poll::Ready(frame)
    }
}

/// After a ping without an answer, h2 only says that a pipe is broken.
fn lost(error: hyper::Error) -> ConnectError {
    ConnectError(format!("connection lost: {}", ConnectError::of(error.source().unwrap_or(&error))))
}
