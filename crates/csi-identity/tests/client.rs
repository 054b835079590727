//! Tests of the errors that `Client` returns when a call fails.

use std::future::pending;
use std::time::Duration;

use axum::Router;
use csi_identity::proto::csi::v1::node_server::Node;
use csi_identity::proto::csi::v1::{NodeGetInfoRequest, NodeGetInfoResponse};
use csi_identity::{CallError, Client, Endpoint, Listener};
use tokio::sync::mpsc;
use tokio::time::advance;
use tonic::{Request, Response, Status};

use crate::{HeldClock, RunningPlugin, TEST_TIMEOUT, new_plugin, temp_dir};

/// A Node service whose NodeGetInfo never returns. It sends a message on the channel for each call.
struct HangingNodeService(mpsc::Sender<()>);

#[tonic::async_trait]
impl Node for HangingNodeService {
    async fn node_get_info(
        &self,
        _: Request<NodeGetInfoRequest>,
    ) -> Result<Response<NodeGetInfoResponse>, Status> {
        self.0.send(()).await.unwrap();
        pending().await
    }
}

#[tokio::test]
async fn client_returns_an_error_instead_of_panicking_if_the_driver_sends_malformed_grpc_status_details()
 {
    let directory = temp_dir();
    let endpoint = Endpoint::from_path(directory.path().join("csi.sock")).unwrap();
    let listener = Listener::bind(&endpoint, &Default::default()).unwrap();
    let response_headers = [
        ("content-type", "application/grpc"),
        ("grpc-status", "9"),
        ("grpc-status-details-bin", "not base64"),
    ];
    let plugin = Router::new().fallback(async move || response_headers);
    tokio::spawn(grpc_socket::serve(listener, plugin.into(), Default::default(), pending()));
    let error = Client::new(endpoint, TEST_TIMEOUT).probe().await.unwrap_err();
    assert_eq!(error.to_string(), "no answer: the driver's error cannot be read");
}

#[tokio::test(start_paused = true)]
async fn client_returns_different_errors_for_grpc_failure_missing_socket_timeout_and_lost_connection()
 {
    let _clock = HeldClock::new();
    let plugin_without_node = RunningPlugin::start(new_plugin());
    let error = plugin_without_node.client.node_info().await.unwrap_err();
    assert!(matches!(error, CallError::Status(_)), "{error:?}");
    assert!(error.to_string().starts_with("UNIMPLEMENTED"), "{error}");

    let endpoint = plugin_without_node.endpoint.clone();
    plugin_without_node.stop().await;
    let error = Client::new(endpoint, TEST_TIMEOUT).probe().await.unwrap_err();
    assert!(matches!(error, CallError::Connect(_)), "{error:?}");

    let (call_sender, mut calls) = mpsc::channel(2);
    let hanging = RunningPlugin::start(new_plugin().node(HangingNodeService(call_sender)));
    let client = Client::new(hanging.endpoint.clone(), Duration::from_millis(50));
    let call = tokio::spawn(async move { client.node_info().await });
    calls.recv().await.unwrap();
    advance(Duration::from_millis(50)).await;
    assert_eq!(call.await.unwrap().unwrap_err().to_string(), "no answer within 50ms");

    let client = hanging.client.clone();
    let call = tokio::spawn(async move { client.node_info().await });
    calls.recv().await.unwrap();
    hanging.server_task.abort();
    let error = call.await.unwrap().unwrap_err();
    assert!(matches!(error, CallError::Lost(_)), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn the_timeout_of_a_client_is_the_only_limit_for_a_driver_that_is_slow_to_accept() {
    let directory = temp_dir();
    let endpoint = Endpoint::from_path(directory.path().join("csi.sock")).unwrap();
    let _listener = Listener::bind(&endpoint, &Default::default()).unwrap();
    let error = Client::new(endpoint, Duration::from_secs(20)).probe().await.unwrap_err();
    assert_eq!(error.to_string(), "no answer within 20s");
}

/// A Node service whose NodeGetInfo fails with this message.
struct FailingNodeService(String);

#[tonic::async_trait]
impl Node for FailingNodeService {
    async fn node_get_info(
        &self,
        _: Request<NodeGetInfoRequest>,
    ) -> Result<Response<NodeGetInfoResponse>, Status> {
        Err(Status::failed_precondition(&self.0))
    }
}

#[tokio::test]
async fn a_long_error_of_a_driver_is_a_response_and_is_shown_as_one_short_line() {
    let page = "<p>Bad gateway</p>\n".repeat(20_000);
    let message = format!("login failed\n\u{1b}[2J{page}: wrong password");
    let plugin = RunningPlugin::start(new_plugin().node(FailingNodeService(message.clone())));
    let error = plugin.client.node_info().await.unwrap_err();
    assert!(matches!(&error, CallError::Status(status) if status.message() == message), "{error}");
    let line = error.to_string();
    assert!(line.starts_with(r"FAILED_PRECONDITION: login failed\n\u{1b}[2J<p>"), "{line}");
    assert!(line.ends_with(": wrong password") && line.len() < 1100, "{line}");
}
