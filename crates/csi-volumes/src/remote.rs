//! Storage behind an API: its habits, and its HTTP errors.

use std::time::Duration;

use tonic::{Code, Status};

/// The bytes of a response body that an error keeps.
const MAX_BODY: usize = 512;

/// The habits of storage behind an API, for [`ControllerService::remote`](crate::ControllerService::remote).
///
/// With it, each method of the driver only sends its request. The service:
///
/// - skips an attach, detach or expansion that a lookup shows as done;
/// - waits after a change until a lookup shows it;
/// - cancels a change that hangs, unless it is [uninterrupted](crate::Call::uninterrupted);
/// - attaches a volume for several nodes to all of them in parallel.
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
    /// Sets the longest time until lists and lookups show a change. The default is 10 s.
    ///
    /// If the outcome of a change is unknown, the next call for that volume first waits this long.
    /// So do the first calls of a process, because another process may have made changes.
    pub fn lag(mut self, lag: Duration) -> Self {
        self.lag = lag;
        self
    }

    /// Sets the time after which a method that changes something is cancelled. The default is 60 s,
    /// and the minimum is 1 s.
    pub fn time_limit(mut self, limit: Duration) -> Self {
        self.time_limit = limit.max(Duration::from_secs(1));
        self
    }

    /// Attaches and detaches one volume at a time on each node. Use it if the backend locks a server
    /// during a change, or if the driver chooses a free slot.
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

/// The gRPC error for an HTTP error, with the start of its body.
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
/// A rate limit is not RESOURCE_EXHAUSTED: Kubernetes would assume that nothing was created, and
/// choose another node. Use UNAVAILABLE for a connection error too.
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
    let start = &body[..body.floor_char_boundary(MAX_BODY)];
    let line = start.split_whitespace().collect::<Vec<_>>().join(" ");
    Status::new(code, format!("HTTP {status}: {line}"))
}
