//! Converts an HTTP response that is not gRPC, such as a proxy's error page, into a gRPC status.

use std::time::Duration;

use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio::time::timeout;
use tonic::{Code, Status};

/// How long to wait for the end of an error page, whose trailers can still have a gRPC status.
const TRAILERS_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns a gRPC response unchanged, and an error for any other response. tonic would decode an
/// error page as a message and return INTERNAL, after which callers assume that nothing was done.
///
/// The error has no source, because callers take a status with a source for a lost connection.
pub(crate) async fn require_grpc(
    response: Response<Incoming>,
) -> Result<Response<Incoming>, Status> {
    let http_status = response.status();
    let headers = response.headers();
    let content_type = headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes).unwrap_or_default();
    if headers.contains_key(Status::GRPC_STATUS)
        || (http_status == StatusCode::OK && content_type.starts_with(b"application/grpc"))
    {
        return Ok(response);
    }
    let message = format!(
        "expected a gRPC response, got HTTP status {http_status} with content type \"{}\"",
        content_type.escape_ascii()
    );
    match timeout(TRAILERS_TIMEOUT, status_in_trailers(response.into_body())).await {
        Ok(Some(status)) if status.code() != Code::Ok => Err(status),
        _ => Err(Status::new(grpc_code_for(http_status), message)),
    }
}

/// Discards a body, and returns the gRPC status in its trailers, if there is one.
async fn status_in_trailers(mut body: Incoming) -> Option<Status> {
    loop {
        if let Some(trailers) = body.frame().await?.ok()?.trailers_ref() {
            return Status::from_header_map(trailers);
        }
    }
}

/// Returns the code for an HTTP status, according to gRPC's `doc/http-grpc-status-mapping.md`.
fn grpc_code_for(http_status: StatusCode) -> Code {
    match http_status.as_u16() {
        400 => Code::Internal,
        401 => Code::Unauthenticated,
        403 => Code::PermissionDenied,
        404 => Code::Unimplemented,
        429 | 502..=504 => Code::Unavailable,
        _ => Code::Unknown,
    }
}
