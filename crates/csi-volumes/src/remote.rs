//! Defines the settings for remote storage, and converts HTTP errors to gRPC errors.
//!
//! *Remote* storage is managed through a slow network API, as in a cloud. Its *lag* is the longest
//! delay until the API shows a change.

use std::time::Duration;

use tonic::{Code, Status};

/// The maximum number of bytes of an HTTP response body that are copied into an error message.
const MAX_BODY_BYTES: usize = 512;

/// The settings for *remote* storage: storage that the driver manages through a slow network API,
/// as in a cloud. Pass them to [`ControllerService::remote`](crate::ControllerService::remote).
///
/// Each method of the driver then only sends its API request. The Controller service does the rest:
///
/// - It skips an attach, detach, expansion or deletion that the API already shows as done.
/// - After a change, it polls until the API shows the result. If the gRPC deadline comes first, it
///   returns ABORTED, and Kubernetes retries. The delay between polls grows to 2 s, and to 10 s
///   while the polls fail.
/// - It cancels a change that hangs, unless it runs in
///   [`Call::uninterrupted`](crate::Call::uninterrupted).
/// - It attaches a multi-node volume to all its nodes in parallel.
///
/// # One volume for each name
///
/// The service remembers the ID that `create_volume` returns, so a stale list does no harm while
/// the process runs. If the response is lost, the service can only wait for the [`lag`](Self::lag)
/// before it searches again. A replica that takes over waits only if it has never had a call. So
/// only the backend can guarantee a single volume, by unique names or by an [idempotency
/// token](crate::NewVolume::idempotency_token). Refusals and restarts can change the token,
/// so the lag has to cover lists even with tokens.
///
/// # Long-running operations
///
/// Some backends return an operation for each change, and the volume shows nothing until the
/// operation has ended. A driver for such a backend has more to do:
///
/// - In `find_volume`, read the running operations first, and then the volume. Set
///   [`busy`](crate::Volume::busy) while an operation changes or locks the volume, and return
///   [`pending`](crate::Volume::pending) while an operation creates it. Otherwise the service can
///   report a detach as done while an earlier attach is still running. The lag does not cover the
///   duration of an operation.
/// - Report a snapshot as `pending` only until it is cut, even if its operation continues.
/// - If errors such as an exceeded quota appear only in the operation, poll the operation and
///   return its error. Otherwise users see only ABORTED. Poll for at most half of
///   [`Call::time_left`](crate::Call::time_left), and for less than the
///   [`time_limit`](Self::time_limit). If a poll fails, even with 404, keep polling.
/// - If the operation is still running after the polling, return as if it had succeeded. For a
///   creation, return `Volume::pending`. Only `modify_volume` must return UNAVAILABLE in this case.
///   It must also succeed without a request if the volume already has the attributes.
/// - Choose a lag that also covers the other objects that you read, such as the instance with its
///   slots. If a slot is taken or not visible yet, return UNAVAILABLE.
///
/// # Example
///
/// ```
/// # use std::time::Duration;
/// let cloud = csi_volumes::Remote::default().lag(Duration::from_secs(5)).one_call_per_node();
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct Remote {
    pub(crate) lag: Duration,
    pub(crate) time_limit: Duration,
    pub(crate) has_one_call_per_node: bool,
}

impl Remote {
    /// Sets the *lag*: the longest delay until all reads from the storage API show a change. The
    /// default is 10 s.
    ///
    /// If the outcome of a change is unknown, the next gRPC call for that volume first waits this
    /// long. The first gRPC calls after the driver's start also wait, because the previous driver
    /// process may have made changes.
    ///
    /// During this delay, a read may return an older state than the previous read. The service
    /// therefore repeats each read that contradicts one of its own recent changes. For example,
    /// after a detach it distrusts every read that shows the volume on that node. An immediate
    /// attach to the same node can thus be confirmed only after the delay.
    pub fn lag(mut self, lag: Duration) -> Self {
        self.lag = lag;
        self
    }

    /// Sets the time after which the Controller service cancels a driver method that changes
    /// something, such as `attach_volume`. The default is 60 s, and the minimum is 1 s.
    ///
    /// The API requests in those methods therefore need no timeout of their own. API requests from
    /// the Node service still need a timeout.
    pub fn time_limit(mut self, limit: Duration) -> Self {
        self.time_limit = limit.max(Duration::from_secs(1));
        self
    }

    /// Makes the service attach or detach only one volume at a time on each node. Use it if the
    /// backend locks a server during an attach or detach, or if the driver itself chooses a free
    /// device slot on the server.
    ///
    /// If an attach or detach is still running in the backend after its gRPC call has ended, other
    /// attaches and detaches on that node wait for up to 5 minutes.
    pub fn one_call_per_node(mut self) -> Self {
        self.has_one_call_per_node = true;
        self
    }
}

impl Default for Remote {
    fn default() -> Self {
        Self {
            lag: Duration::from_secs(10),
            time_limit: Duration::from_secs(60),
            has_one_call_per_node: false,
        }
    }
}

/// Converts an HTTP error to a gRPC error. The message has the start of the response body.
///
/// | HTTP | gRPC |
/// |---|---|
/// | 400, 422 | INVALID_ARGUMENT |
/// | 401 | UNAUTHENTICATED |
/// | 403 | PERMISSION_DENIED |
/// | 404, 410 | NOT_FOUND |
/// | 409, 412 | FAILED_PRECONDITION |
/// | 402, 413, 507 | RESOURCE_EXHAUSTED |
/// | others, such as 423, 429 and 5xx | UNAVAILABLE |
///
/// Handle the exceptions of your backend before you call this function:
///
/// - Return UNAVAILABLE for a connection error, and for a rate limit with any status. After
///   RESOURCE_EXHAUSTED, Kubernetes would assume that nothing was created, and choose another node.
/// - Return UNAVAILABLE if the response means "not ready", "already attached", "another change is
///   running" or "the name exists".
/// - Return RESOURCE_EXHAUSTED for an exceeded quota or a node without a free slot, even if the
///   status is 403.
/// - In `find_volume` and `find_snapshot`, return `None` for a 404 or 410 that comes from the
///   backend itself, and not from a proxy.
///
/// ```
/// let error = csi_volumes::http_error(429, "slow\n down");
/// assert_eq!((error.code(), error.message()), (tonic::Code::Unavailable, "HTTP 429: slow down"));
/// ```
pub fn http_error(status: u16, body: &str) -> Status {
    let code = match status {
        400 | 422 => Code::InvalidArgument,
        401 => Code::Unauthenticated,
        403 => Code::PermissionDenied,
        404 | 410 => Code::NotFound,
        409 | 412 => Code::FailedPrecondition,
        402 | 413 | 507 => Code::ResourceExhausted,
        _ => Code::Unavailable,
    };
    let start = &body[..body.floor_char_boundary(MAX_BODY_BYTES)];
    let line = start.split_whitespace().collect::<Vec<_>>().join(" ");
    Status::new(code, format!("HTTP {status}: {line}"))
}
