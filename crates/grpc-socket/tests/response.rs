//! Tests of the errors for HTTP responses that are not valid gRPC, such as a proxy's error page.

use csi_proto::pluginregistration::v1::InfoRequest;
use grpc_socket::Authority;
use http::{HeaderMap, HeaderValue, Response};
use hyper::body::Bytes;
use tokio::net::UnixListener;
use tonic::{Code, Status};

use crate::{client, endpoint, temp_dir, with_timeout};

const ERROR_PAGE: &str = "<html>Bad Gateway</html>";

/// How a test server ends its response.
enum Ending {
    WithoutTrailers,
    WithGrpcStatus(&'static str),
    /// The trailers have the code ABORTED and this message.
    Aborted(HeaderValue),
    Never,
}

/// Calls a server that sends this response, and returns the call's error.
async fn error_for(head: http::response::Builder, body: &'static str, ending: Ending) -> Status {
    let directory = temp_dir();
    let endpoint = endpoint(&directory);
    let listener = UnixListener::bind(endpoint.path()).unwrap();
    tokio::spawn(async move {
        let (stream, _) = listener.accept().await.unwrap();
        let mut connection = h2::server::handshake(stream).await.unwrap();
        let (_request, mut responder) = connection.accept().await.unwrap().unwrap();
        let mut sender = responder.send_response(head.body(()).unwrap(), false).unwrap();
        let is_last = matches!(ending, Ending::WithoutTrailers);
        sender.send_data(Bytes::from_static(body.as_bytes()), is_last).unwrap();
        let mut trailers = HeaderMap::new();
        match ending {
            Ending::WithGrpcStatus(code) => {
                trailers.insert("grpc-status", code.parse().unwrap());
            }
            Ending::Aborted(message) => {
                trailers.insert("grpc-status", 10.into());
                trailers.insert("grpc-message", message);
            }
            Ending::WithoutTrailers | Ending::Never => {}
        }
        if !trailers.is_empty() {
            sender.send_trailers(trailers).unwrap();
        }
        // This sends the response, and returns when the client disconnects.
        connection.accept().await;
    });
    let mut client = client(&endpoint, Authority::Localhost);
    with_timeout(client.get_info(InfoRequest {})).await.unwrap_err()
}

#[tokio::test]
async fn a_response_without_a_grpc_status_gets_the_code_for_its_http_status() {
    for (http_status, code) in [
        (200, Code::Unknown),
        (302, Code::Unknown),
        (400, Code::Internal),
        (401, Code::Unauthenticated),
        (403, Code::PermissionDenied),
        (404, Code::Unimplemented),
        (429, Code::Unavailable),
        (500, Code::Unknown),
        (502, Code::Unavailable),
        (503, Code::Unavailable),
        (504, Code::Unavailable),
    ] {
        for body in ["", "!", ERROR_PAGE] {
            let head = Response::builder().status(http_status);
            let error = error_for(head, body, Ending::WithoutTrailers).await;
            assert_eq!(error.code(), code, "{http_status} {body}");
            assert!(error.message().contains(&format!("HTTP status {http_status}")), "{error}");
        }
    }
}

#[tokio::test]
async fn an_error_page_is_unavailable_whatever_its_content_type_and_its_end() {
    for (content_type, ending) in [
        ("application/grpc", Ending::WithoutTrailers),
        ("text/html", Ending::WithGrpcStatus("0")),
        ("text/html", Ending::Never),
    ] {
        let head = Response::builder().status(502).header("content-type", content_type);
        let error = error_for(head, ERROR_PAGE, ending).await;
        let expected = format!(
            "expected a gRPC response, got HTTP status 502 Bad Gateway with content type \
             \"{content_type}\""
        );
        assert_eq!((error.code(), error.message()), (Code::Unavailable, &*expected));
    }
}

#[tokio::test]
async fn an_error_in_the_grpc_status_takes_precedence_over_the_http_status() {
    for body in ["", ERROR_PAGE] {
        let head = || Response::builder().status(502);
        let in_headers = error_for(head().header("grpc-status", "8"), body, Ending::Never).await;
        let in_trailers = error_for(head(), body, Ending::WithGrpcStatus("8")).await;
        assert_eq!([in_headers.code(), in_trailers.code()], [Code::ResourceExhausted; 2]);
    }
}

#[tokio::test]
async fn an_error_keeps_its_code_and_the_readable_part_of_a_message_that_is_not_utf_8() {
    for (sent, expected) in [
        (&b"l%E4uft zu 5%2541"[..], "l\u{fffd}uft zu 5%41"),
        (b"l\xe4uft", "l\u{fffd}uft"),
        (b"cut: %E5%8D%B7%E5%8D", "cut: 卷\u{fffd}"),
        (b"l%C3%A4uft zu 5%", "läuft zu 5%"),
    ] {
        let message = HeaderValue::from_bytes(sent).unwrap();
        let head = || Response::builder().header("content-type", "application/grpc");
        let with_status = head().header("grpc-status", "10").header("grpc-message", &message);
        for error in [
            error_for(with_status, "", Ending::Never).await,
            error_for(head(), "", Ending::Aborted(message.clone())).await,
            error_for(head().status(502), ERROR_PAGE, Ending::Aborted(message.clone())).await,
        ] {
            assert_eq!((error.code(), error.message()), (Code::Aborted, expected));
        }
    }
}
