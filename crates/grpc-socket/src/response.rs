//! Corrects the responses for which tonic would report a wrong gRPC code: a proxy's error page, and
//! an error message that is not UTF-8. Callers decide by that code whether a call had an effect.

use std::time::Duration;

use http::header::{CONTENT_TYPE, HeaderValue};
use http::{HeaderMap, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode, utf8_percent_encode};
use tokio::time::timeout;
use tonic::body::Body;
use tonic::{Code, Status};

/// How long to wait for the end of an error page, whose trailers can still have a gRPC status.
const TRAILERS_TIMEOUT: Duration = Duration::from_millis(500);

/// Replaces the bytes that are not UTF-8 in the error message of a response, which is in the
/// headers or in the trailers. tonic would discard the message and the code, and return UNKNOWN.
pub(crate) fn repair_error_message(mut response: Response<Incoming>) -> Response<Body> {
    repair_message_header(response.headers_mut());
    response.map(|body| {
        Body::new(body.map_frame(|mut frame| {
            if let Some(trailers) = frame.trailers_mut() {
                repair_message_header(trailers);
            }
            frame
        }))
    })
}

/// Returns a gRPC response unchanged, and an error for any other response. tonic would decode an
/// error page as a message and return INTERNAL, after which callers assume that nothing was done.
///
/// The error has no source, because callers take a status with a source for a lost connection.
pub(crate) async fn require_grpc(response: Response<Body>) -> Result<Response<Body>, Status> {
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

fn repair_message_header(headers: &mut HeaderMap) {
    let Some(header) = headers.get_mut(Status::GRPC_MESSAGE) else { return };
    let message = percent_decode(header.as_bytes()).decode_utf8_lossy();
    // The conversion cannot fail, because the encoded text has only letters, digits and `%`.
    if let Ok(repaired) = utf8_percent_encode(&message, NON_ALPHANUMERIC).to_string().try_into() {
        *header = repaired;
    }
}

/// Discards a body, and returns the gRPC status in its trailers, if there is one.
async fn status_in_trailers(mut body: Body) -> Option<Status> {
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
