//! Tests of the agent's HTTP endpoints for health and metrics.

use std::future::pending;
use std::net::SocketAddr;
use std::time::Duration;

use csi_identity::proto::csi::v1::controller_client::ControllerClient;
use csi_identity::proto::csi::v1::identity_server::{Identity, IdentityServer};
use csi_identity::proto::csi::v1::{ProbeRequest, ProbeResponse};
use csi_identity::{Agent, AgentOptions, Listener, Options, Plugin, Readiness};
use grpc_socket::Channel;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixListener};
use tokio::task::JoinSet;
use tokio::time::{advance, timeout};
use tonic::service::Routes;
use tonic::{Code, Request, Response, Status};

use crate::registration::TestNode;
use crate::{HeldClock, TEST_TIMEOUT, wait_until};

/// An HTTP response, split into its status code, head and body.
pub(crate) struct HttpResponse {
    pub(crate) code: u16,
    /// The status line and the headers.
    pub(crate) head: String,
    pub(crate) body: String,
}

/// Sends an HTTP GET request for `path` to the server at `address`, and returns the response.
pub(crate) async fn http_get(address: SocketAddr, path: &str) -> HttpResponse {
    read_response(send_request(address, path).await).await
}

/// Sends an HTTP GET request, and returns its connection once the server is handling the request.
pub(crate) async fn start_request(address: SocketAddr, path: &str) -> TcpStream {
    let stream = send_request(address, path).await;
    // The server reads its connections in order, and serves unknown paths last.
    assert_eq!(http_get(address, "/marker").await.code, 404);
    stream
}

/// Sends an HTTP GET request, and returns its connection.
async fn send_request(address: SocketAddr, path: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nhost: test\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    stream
}

pub(crate) async fn read_response(mut stream: TcpStream) -> HttpResponse {
    let mut response = String::new();
    timeout(TEST_TIMEOUT, stream.read_to_string(&mut response)).await.unwrap().unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    let code = head.split(' ').nth(1).unwrap().parse().unwrap();
    HttpResponse { code, head: head.to_owned(), body: body.to_owned() }
}

/// Starts an agent that serves HTTP but does not register the driver. Returns the agent's HTTP
/// address, and a task set that stops the agent when it is dropped.
async fn start_agent(node: &TestNode, probe_timeout: Duration) -> (SocketAddr, JoinSet<()>) {
    let options = AgentOptions {
        http_endpoint: Some("127.0.0.1:0".into()),
        probe_timeout,
        ..AgentOptions::default()
    };
    let agent = Agent::bind(node.driver_socket(), options).await.unwrap();
    let address = agent.http_address().unwrap();
    let mut task = JoinSet::new();
    task.spawn(async { agent.run_until(std::future::pending()).await.unwrap() });
    (address, task)
}

#[tokio::test]
async fn healthz_livez_and_readyz_return_the_http_codes_that_match_each_state_of_the_driver() {
    let node = TestNode::new();
    let (address, _agent) = start_agent(&node, TEST_TIMEOUT).await;
    let codes_and_reason = async || {
        let healthz = http_get(address, "/healthz").await;
        let livez = http_get(address, "/livez").await;
        let readyz = http_get(address, "/readyz").await;
        ([healthz.code, livez.code, readyz.code], healthz.body)
    };
    let (codes_without_driver, reason) = codes_and_reason().await;
    assert_eq!(codes_without_driver, [500, 503, 503]);
    assert!(reason.contains(node.driver_socket().path().to_str().unwrap()), "{reason}");

    let plugin = Plugin::new("disk.acme.io", "1.2.3").unwrap();
    let readiness = plugin.readiness();
    let running = node.serve_plugin(plugin);
    assert_eq!(codes_and_reason().await, ([200, 200, 200], "ok".into()));
    // The agent asks for the name in the background.
    let name_header = "csi-driver: disk.acme.io";
    wait_until(async || http_get(address, "/healthz").await.head.contains(name_header)).await;
    readiness.set("array", Readiness::waiting("reading volumes"));
    assert_eq!(
        codes_and_reason().await,
        ([500, 200, 503], "driver responded but is not ready".into())
    );
    readiness.set("array", Readiness::broken("connection refused"));
    let broken = "FAILED_PRECONDITION: NOT_READY: array: connection refused";
    assert_eq!(codes_and_reason().await, ([500, 503, 503], broken.into()));
    running.abort();
    running.await.unwrap_err();
    assert_eq!(codes_and_reason().await.0, [500, 503, 503]);

    assert_eq!(http_get(address, "/registrationz").await.code, 404);
    assert_eq!(http_get(address, "/nope").await.code, 404);
}

/// A third-party driver whose Probe always returns this gRPC code, as if its storage array were
/// down.
struct FailingDriver(Code);

#[tonic::async_trait]
impl Identity for FailingDriver {
    async fn probe(&self, _: Request<ProbeRequest>) -> Result<Response<ProbeResponse>, Status> {
        Err(Status::new(self.0, "array is down"))
    }
}

#[tokio::test]
async fn a_probe_error_of_a_third_party_driver_fails_healthz_and_readyz_but_not_livez() {
    for code in [Code::FailedPrecondition, Code::Internal, Code::Unavailable] {
        let node = TestNode::new();
        let (address, _agent) = start_agent(&node, TEST_TIMEOUT).await;
        let listener = Listener::bind(&node.driver_socket(), &Default::default()).unwrap();
        let driver = Routes::new(IdentityServer::new(FailingDriver(code)));
        tokio::spawn(grpc_socket::serve(listener, driver, Default::default(), pending()));
        let healthz = http_get(address, "/healthz").await;
        let livez = http_get(address, "/livez").await;
        let readyz = http_get(address, "/readyz").await;
        assert_eq!([healthz.code, livez.code, readyz.code], [500, 200, 503], "{code:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_healthz_requests_cause_only_one_probe_call_to_the_driver() {
    let _clock = HeldClock::new();
    let node = TestNode::new();
    // This socket accepts connections but never responds, so every Probe times out.
    let plugin = UnixListener::bind(node.driver_socket().path()).unwrap();
    let (address, _agent) = start_agent(&node, Duration::from_millis(300)).await;
    let mut requests = Vec::new();
    for _ in 0..20 {
        requests.push(start_request(address, "/healthz").await);
    }
    let _probe_connection = timeout(TEST_TIMEOUT, plugin.accept()).await.unwrap().unwrap();
    advance(Duration::from_millis(300)).await;
    for request in requests {
        assert_eq!(read_response(request).await.code, 500);
    }
    let HttpResponse { code, body: metrics, .. } = http_get(address, "/metrics").await;
    assert_eq!(code, 200);
    for line in [
        "csi_probe_duration_seconds_count 1",
        "csi_plugin_answering 0",
        "csi_sidecar_operations_seconds_count{driver_name=\"unknown-driver\",\
         method_name=\"/csi.v1.Identity/Probe\",grpc_status_code=\"DeadlineExceeded\"} 1",
    ] {
        assert!(metrics.lines().any(|metric_line| metric_line == line), "{metrics}");
    }
}

#[tokio::test(start_paused = true)]
async fn metrics_endpoint_counts_each_grpc_call_to_the_driver_and_includes_custom_metrics() {
    let clock = HeldClock::new();
    let node = TestNode::new();
    let port = crate::reserve_port();
    let address = port.local_addr().unwrap();
    let plugin = Plugin::new("disk.acme.io", "1.2.3").unwrap().node_id("node-1").unwrap();
    let metrics = plugin.metrics();
    metrics.add_text(|text| text.push_str("disk_pools 2"));
    metrics.add_text(|text| text.push_str("disk_copies 3\n"));
    let agent = AgentOptions { http_endpoint: Some(address.to_string()), ..node.agent_options() };
    let options = Options { endpoint: node.driver_socket(), agent, ..Options::default() };
    let _running = tokio::spawn(plugin.run_until(options, pending()));
    // Once the registration socket exists, the agent has made all its calls to the driver.
    clock.wait_until(|| node.registration_socket().exists()).await;
    let channel = Channel::new(node.driver_socket(), &Default::default());
    let mut controller = ControllerClient::new(metrics.count(channel));
    controller.create_volume(tonic::Request::new(Default::default())).await.unwrap_err();

    let text = http_get(address, "/metrics").await.body;
    for (method, code) in [
        ("Identity/GetPluginInfo", "OK"),
        ("Identity/GetPluginCapabilities", "OK"),
        ("Identity/Probe", "OK"),
        ("Node/NodeGetInfo", "OK"),
        ("Controller/CreateVolume", "Unimplemented"),
    ] {
        let line = format!(
            "csi_sidecar_operations_seconds_count{{driver_name=\"disk.acme.io\",\
             method_name=\"/csi.v1.{method}\",grpc_status_code=\"{code}\"}} 1"
        );
        assert!(text.lines().any(|metric_line| metric_line == line), "{line}\n{text}");
    }
    assert!(text.contains("\ndisk_pools 2\ndisk_copies 3\n"), "{text}");
}
