//! What the agent answers over HTTP.

use std::future::pending;
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use csi_identity::proto::csi::v1::controller_client::ControllerClient;
use csi_identity::proto::csi::v1::identity_server::{Identity, IdentityServer};
use csi_identity::proto::csi::v1::{ProbeRequest, ProbeResponse};
use csi_identity::{Agent, AgentOptions, Listener, Options, Plugin, Readiness};
use grpc_socket::Channel;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixListener};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::service::Routes;
use tonic::{Code, Request, Response, Status};

use crate::registration::Node;

/// Returns status code, headers and body.
pub(crate) async fn get(address: SocketAddr, path: &str) -> (u16, String, String) {
    let ask = async {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nhost: test\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    };
    let response = timeout(Duration::from_secs(10), ask).await.unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    let code = head.split(' ').nth(1).unwrap().parse().unwrap();
    (code, head.to_owned(), body.to_owned())
}

async fn start_agent(node: &Node, probe_timeout: Duration) -> (SocketAddr, JoinSet<()>) {
    let options = AgentOptions {
        http_endpoint: Some("127.0.0.1:0".into()),
        probe_timeout,
        ..AgentOptions::default()
    };
    let agent = Agent::bind(node.plugin_socket(), options).await.unwrap();
    let address = agent.http_address().unwrap();
    let mut task = JoinSet::new();
    task.spawn(async { agent.run_until(std::future::pending()).await.unwrap() });
    (address, task)
}

#[tokio::test]
async fn ready_starting_broken_and_dead_plugins() {
    let node = Node::new();
    let (address, _agent) = start_agent(&node, Duration::from_secs(5)).await;
    let codes = async || {
        let (healthz, _, reason) = get(address, "/healthz").await;
        ([healthz, get(address, "/livez").await.0, get(address, "/readyz").await.0], reason)
    };
    let (dead, reason) = codes().await;
    assert_eq!(dead, [500, 503, 503]);
    assert!(reason.contains(node.plugin_socket().path().to_str().unwrap()), "{reason}");

    let plugin = Plugin::new("disk.acme.io", "1.2.3").unwrap();
    let readiness = plugin.readiness();
    let running = node.start(plugin);
    assert_eq!(codes().await, ([200, 200, 200], "ok".into()));
    assert!(get(address, "/healthz").await.1.contains("csi-driver: disk.acme.io"));
    readiness.set("array", Readiness::waiting("reading volumes"));
    assert_eq!(codes().await, ([500, 200, 503], "driver responded but is not ready".into()));
    readiness.set("array", Readiness::broken("connection refused"));
    let broken = "FAILED_PRECONDITION: NOT_READY: array: connection refused";
    assert_eq!(codes().await, ([500, 503, 503], broken.into()));
    running.abort();
    assert_eq!(codes().await.0, [500, 503, 503]);

    assert_eq!(get(address, "/registrationz").await.0, 404);
    assert_eq!(get(address, "/nope").await.0, 404);
}

/// A driver that knows nothing of this library, and whose array is down.
struct Foreign(Code);

#[tonic::async_trait]
impl Identity for Foreign {
    async fn probe(&self, _: Request<ProbeRequest>) -> Result<Response<ProbeResponse>, Status> {
        Err(Status::new(self.0, "array is down"))
    }
}

#[tokio::test]
async fn an_outage_is_no_reason_to_restart_a_driver() {
    for code in [Code::FailedPrecondition, Code::Internal, Code::Unavailable] {
        let node = Node::new();
        let (address, _agent) = start_agent(&node, Duration::from_secs(5)).await;
        let listener = Listener::bind(&node.plugin_socket(), &Default::default()).unwrap();
        let driver = Routes::new(IdentityServer::new(Foreign(code)));
        tokio::spawn(grpc_socket::serve(listener, driver, Default::default(), pending()));
        let codes = ["/healthz", "/livez", "/readyz"].map(async |path| get(address, path).await.0);
        let [healthz, livez, readyz] = codes;
        assert_eq!([healthz.await, livez.await, readyz.await], [500, 200, 503], "{code:?}");
    }
}

#[tokio::test]
async fn requests_share_a_probe() {
    let node = Node::new();
    // Accepts connections and never answers.
    let _plugin = UnixListener::bind(node.plugin_socket().path()).unwrap();
    let (address, _agent) = start_agent(&node, Duration::from_millis(300)).await;
    let mut requests = JoinSet::new();
    for _ in 0..20 {
        requests.spawn(get(address, "/healthz"));
    }
    while let Some(response) = requests.join_next().await {
        assert_eq!(response.unwrap().0, 500);
    }
    let (code, _, metrics) = get(address, "/metrics").await;
    assert_eq!(code, 200);
    for line in [
        "csi_probe_duration_seconds_count 1",
        "csi_plugin_answering 0",
        "csi_sidecar_operations_seconds_count{driver_name=\"unknown-driver\",\
         method_name=\"/csi.v1.Identity/Probe\",grpc_status_code=\"DeadlineExceeded\"} 1",
    ] {
        assert!(metrics.lines().any(|it| it == line), "{metrics}");
    }
}

#[tokio::test]
async fn metrics_of_a_plugin_show_all_calls_to_it_and_what_was_added() {
    let node = Node::new();
    let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let plugin = Plugin::new("disk.acme.io", "1.2.3").unwrap().node_id("node-1").unwrap();
    let metrics = plugin.metrics();
    metrics.add_text(|text| text.push_str("disk_pools 2"));
    metrics.add_text(|text| text.push_str("disk_copies 3\n"));
    let agent = AgentOptions { http_endpoint: Some(address.to_string()), ..node.options() };
    let options = Options { endpoint: node.plugin_socket(), agent, ..Options::default() };
    let _running = tokio::spawn(plugin.run_until(options, pending()));
    // By then, the plugin was asked everything.
    node.get_info().await;
    let channel = Channel::new(node.plugin_socket(), &Default::default());
    let mut controller = ControllerClient::new(metrics.count(channel));
    controller.create_volume(tonic::Request::new(Default::default())).await.unwrap_err();

    let (_, _, text) = get(address, "/metrics").await;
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
        assert!(text.lines().any(|it| it == line), "{line}\n{text}");
    }
    assert!(text.contains("\ndisk_pools 2\ndisk_copies 3\n"), "{text}");
}
