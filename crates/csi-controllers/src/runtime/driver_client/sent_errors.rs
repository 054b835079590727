//! Tells the errors that the driver has sent from the errors that tonic reports for a response that
//! it cannot decode.
//!
//! Both kinds can have the same code, such as INTERNAL. But tonic copies the headers or trailers
//! that contain a `grpc-status` into the error that it builds from them. So the transport adds a
//! mark there, which tonic's own errors lack.

use std::error::Error as _;

use http::{HeaderMap, HeaderValue, Response};
use http_body_util::BodyExt;
use tonic::body::Body;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

const MARK: &str = "csi-identity-sent-by-driver";

/// The result of an HTTP request to the driver.
pub(super) type HttpResult = Result<Response<Body>, Status>;

/// Marks the error in a response, if there is one.
pub(super) fn mark_sent_error(result: HttpResult) -> HttpResult {
    let mut response = result.map_err(|mut status| {
        // A proxy's error page has no source. It has a meaning only if gRPC assigns a code to it.
        if status.source().is_none() && status.code() != Code::Unknown {
            status.metadata_mut().insert(MARK, MetadataValue::from_static(""));
        }
        status
    })?;
    mark_headers(response.headers_mut());
    Ok(response.map(|body| {
        Body::new(body.map_frame(|mut frame| {
            if let Some(trailers) = frame.trailers_mut() {
                mark_headers(trailers);
            }
            frame
        }))
    }))
}

/// Returns whether the driver, or a proxy in its place, has chosen the code of this error.
pub(super) fn is_sent_error(status: &Status) -> bool {
    status.metadata().contains_key(MARK)
}

fn mark_headers(headers: &mut HeaderMap) {
    if headers.get(Status::GRPC_STATUS).is_some_and(|code| code != "0") {
        headers.insert(MARK, HeaderValue::from_static(""));
    }
}
