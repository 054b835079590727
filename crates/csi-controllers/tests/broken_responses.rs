//! Tests that a response that cannot be decoded leaves the outcome of its call unknown.

use std::future::ready;
use std::io;

use axum::body::{Body, Bytes};
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, StatusCode};
use http_body_util::{BodyExt, Full};
use parking_lot::Mutex;
use serde_json::json;

use crate::driver_proxy::DriverProxy;
use crate::group_snapshots::start_with_group_snapshot;
use crate::shared_volumes::{attachment, start_with_attachment};
use crate::snapshots::start_snapshotter;
use crate::{TestCluster, eventually};

const HALF_A_MESSAGE: &[u8] = &[0, 0, 0, 0, 9, 10, 7];

/// Returns a gRPC response with this body, and with trailers if there is a code.
pub(crate) fn response(body: &'static [u8], code: Option<u16>) -> Response {
    let trailers =
        code.map(|code| HeaderMap::from_iter([("grpc-status".parse().unwrap(), code.into())]));
    let body = Full::new(Bytes::from_static(body)).with_trailers(ready(trailers.map(Ok)));
    ([(CONTENT_TYPE, "application/grpc")], Body::new(body)).into_response()
}

pub(crate) fn broken_responses() -> [(&'static str, Response); 10] {
    let reset = Body::from_stream(stream::iter([Err::<Bytes, _>(io::Error::other("reset"))]));
    [
        ("cut off, UNAVAILABLE", response(HALF_A_MESSAGE, Some(14))),
        ("cut off, INTERNAL", response(HALF_A_MESSAGE, Some(13))),
        ("cut off, OK", response(HALF_A_MESSAGE, Some(0))),
        ("no message", response(&[], Some(0))),
        ("no trailers", response(&[0; 5], None)),
        ("not protobuf", response(&[0, 0, 0, 0, 1, 255], Some(0))),
        ("compressed", response(&[1, 0, 0, 0, 0], Some(0))),
        ("too long", response(&[0, 127, 0, 0, 0], Some(0))),
        ("reset", ([(CONTENT_TYPE, "application/grpc")], reset).into_response()),
        ("not gRPC", StatusCode::INTERNAL_SERVER_ERROR.into_response()),
    ]
}

/// Runs the controllers, and replaces the first response of this method.
fn run_with_response(cluster: &mut TestCluster, replaced_method: &'static str, response: Response) {
    let response = Mutex::new(Some(response));
    DriverProxy::start(cluster, move |method| {
        response.lock().take_if(|_| method == replaced_method)
    });
    cluster.run_controllers();
}

#[tokio::test(start_paused = true)]
async fn deleting_a_pvc_after_a_response_that_cannot_be_decoded_leaks_no_volume() {
    for (name, response) in broken_responses() {
        let mut cluster = TestCluster::start().await;
        run_with_response(&mut cluster, "CreateVolume", response);
        cluster.create_pvc("data", &[]);
        eventually(name, || !cluster.event_messages("ProvisioningFailed").is_empty()).await;
        assert_eq!(cluster.driver.volume_ids().len(), 1, "{name}");
        cluster.delete_pvc("data");
        eventually(name, || cluster.driver.volume_ids().is_empty()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_keeps_its_creation_mark_after_a_response_that_cannot_be_decoded() {
    let single = start_snapshotter(|_| {}).await;
    let group = start_with_group_snapshot(json!({"volumeHandles": ["a"]})).await;
    for (mut cluster, method, plural) in [
        (single, "CreateSnapshot", "volumesnapshotcontents"),
        (group, "CreateVolumeGroupSnapshot", "volumegroupsnapshotcontents"),
    ] {
        run_with_response(&mut cluster, method, response(HALF_A_MESSAGE, Some(14)));
        let content = || cluster.api.list(plural).remove(0);
        eventually(method, || content()["status"]["error"].is_object()).await;
        assert!(content().to_string().contains("being-created"), "{}", content());
    }
}

#[tokio::test(start_paused = true)]
async fn an_attach_whose_response_cannot_be_decoded_has_no_final_error() {
    let mut cluster = start_with_attachment().await;
    run_with_response(&mut cluster, "ControllerPublishVolume", response(HALF_A_MESSAGE, Some(14)));
    let error = || attachment(&cluster)["status"]["attachError"].take();
    eventually("the error", || error().is_object()).await;
    assert!(error()["message"].as_str().unwrap().starts_with("UNAVAILABLE"), "{}", error());
}

#[tokio::test(start_paused = true)]
async fn an_error_of_the_driver_stays_final_in_the_headers_and_in_the_trailers() {
    let in_headers = [("content-type", "application/grpc"), ("grpc-status", "13")].into_response();
    for response in [in_headers, response(&[], Some(13)), response(&[0; 5], Some(13))] {
        let mut cluster = TestCluster::start().await;
        run_with_response(&mut cluster, "CreateVolume", response);
        cluster.create_pvc("data", &[]);
        cluster.wait_for_event("ProvisioningFailed", "INTERNAL").await;
        assert_eq!(cluster.unfinished_volume_count(), 0);
    }
}
