//! Aborts a response body that stalls or is too large.

use std::error::Error as _;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use hyper::body::{Body, Bytes, Frame, Incoming};
use tokio::time::{Sleep, sleep};

use super::error::ConnectError;
use crate::api::error::format_with_causes;

/// The size limit of a response from the API server, and of one event of a watch.
const MAX_RESPONSE_BYTES: usize = 64 << 20;
const TOO_LARGE_MESSAGE: &str = "the response is larger than 64 MiB";

/// Whether a request has failed because of the size of its response.
pub(crate) fn is_response_too_large(error: &kube::Error) -> bool {
    format_with_causes(error).ends_with(TOO_LARGE_MESSAGE)
}

/// How long the client waits for more data of a response body, and what happens after that time.
#[derive(Clone, Copy, Debug)]
pub(super) enum IdleTimeout {
    /// After this time without data, reading the response body fails with an error.
    Fails(Duration),
    /// After this time without data, the response body ends without an error, because an idle
    /// connection is not necessarily broken.
    Ends(Duration),
}

/// A response body with a size limit and an idle timeout.
pub(super) struct LimitedBody {
    /// The body that is being received, or `None` after the body has ended or failed.
    body: Option<Incoming>,
    /// A response body that was already read into memory, and that the next read returns. See
    /// [`Self::set_buffered`].
    buffered: Option<Bytes>,
    idle_timeout: IdleTimeout,
    /// Whether this is the body of a watch, where the size limit applies to each line separately.
    is_watch: bool,
    /// The number of bytes of the response received so far, for the size limit. In a watch, the
    /// count restarts at each line.
    received_bytes: usize,
    /// The timer for the idle timeout. The timer runs only while the reader waits for data.
    idle_timer: Option<Pin<Box<Sleep>>>,
}

impl LimitedBody {
    pub(super) fn new(body: Incoming, idle_timeout: IdleTimeout, is_watch: bool) -> Self {
        Self {
            body: Some(body),
            buffered: None,
            idle_timeout,
            is_watch,
            received_bytes: 0,
            idle_timer: None,
        }
    }

    /// Reads the whole body into memory and returns its bytes.
    pub(super) async fn read_to_end(&mut self) -> Result<Vec<u8>, ConnectError> {
        let mut bytes = Vec::new();
        while let Some(frame) = poll_fn(|context| Pin::new(&mut *self).poll_frame(context)).await {
            bytes.extend_from_slice(&frame?.into_data().unwrap_or_default());
        }
        Ok(bytes)
    }

    /// Stores `bytes` as the content of this body, so that the body can be read again after
    /// [`Self::read_to_end`] has consumed it.
    pub(super) fn set_buffered(&mut self, bytes: Vec<u8>) {
        self.buffered = Some(bytes.into());
    }

    /// Counts the bytes of a frame of the response body, and fails if the total exceeds
    /// [`MAX_RESPONSE_BYTES`].
    fn check_size(&mut self, frame: Frame<Bytes>) -> Result<Frame<Bytes>, ConnectError> {
        let data = frame.data_ref().map_or(&[][..], |data| data);
        if self.is_watch
            && let Some(bytes_after_newline) = data.iter().rev().position(|byte| *byte == b'\n')
        {
            self.received_bytes = bytes_after_newline;
        } else {
            self.received_bytes += data.len();
        }
        if self.received_bytes > MAX_RESPONSE_BYTES {
            return Err(ConnectError(TOO_LARGE_MESSAGE.to_owned()));
        }
        Ok(frame)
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
            // Some gateways end a watch in this way. Any other response would be incomplete.
            Poll::Ready(Some(Err(error))) if self.is_watch && is_reset_without_error(&error) => {
                None
            }
            Poll::Ready(frame) => {
                frame.map(|result| self.check_size(result.map_err(connection_lost_error)?))
            }
            Poll::Pending => {
                let (IdleTimeout::Fails(timeout) | IdleTimeout::Ends(timeout)) = self.idle_timeout;
                let idle_timer = self.idle_timer.get_or_insert_with(|| Box::pin(sleep(timeout)));
                ready!(idle_timer.as_mut().poll(context));
                match self.idle_timeout {
                    IdleTimeout::Fails(_) => Some(Err(ConnectError(format!(
                        "timed out: the response stalled for {timeout:?}"
                    )))),
                    IdleTimeout::Ends(_) => None,
                }
            }
        };
        self.idle_timer = None;
        if !matches!(frame, Some(Ok(_))) {
            self.body = None;
        }
        Poll::Ready(frame)
    }
}

/// Whether the peer has ended an HTTP/2 stream early, with the code `NO_ERROR`.
fn is_reset_without_error(error: &hyper::Error) -> bool {
    let cause = error.source().and_then(|cause| cause.downcast_ref::<h2::Error>());
    cause.and_then(h2::Error::reason) == Some(h2::Reason::NO_ERROR)
}

/// Puts "connection lost" in front of an error that occurred while a response body was read. The
/// original message alone is unclear: after an HTTP/2 ping times out, it says only "broken pipe".
fn connection_lost_error(error: hyper::Error) -> ConnectError {
    ConnectError(format!(
        "connection lost: {}",
        ConnectError::from_error(error.source().unwrap_or(&error))
    ))
}
