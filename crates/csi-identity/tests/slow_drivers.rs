//! The agent next to drivers whose calls are slow or fail, as when they contact an array.

use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use csi_identity::proto::csi::v1::identity_server::{Identity, IdentityServer};
use csi_identity::proto::csi::v1::node_server::{Node as NodeService, NodeServer};
use csi_identity::proto::csi::v1::*;
use csi_identity::{Agent, AgentOptions, Listener, Readiness, ServeOptions, State};
use tokio::time::sleep;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use crate::eventually;
use crate::health::get;
use crate::registration::Node;

const HANGS: Option<Duration> = Some(Duration::from_secs(600));
const FAILS: Option<Duration> = None;

/// One of its methods succeeds after a delay, or fails.
#[derive(Clone)]
struct Driver {
    method: &'static str,
    delay: Option<Duration>,
    calls: Arc<Mutex<Vec<Instant>>>,
}

impl Driver {
    fn start(node: &Node, method: &'static str, delay: Option<Duration>) -> Self {
        let driver = Self { method, delay, calls: Arc::default() };
        let listener = Listener::bind(&node.plugin_socket(), &Default::default()).unwrap();
        let routes = Routes::new(IdentityServer::new(driver.clone()))
            .add_service(NodeServer::new(driver.clone()));
        tokio::spawn(grpc_socket::serve(listener, routes, ServeOptions::default(), pending()));
        driver
    }

    async fn respond<T>(&self, method: &str, response: T) -> Result<Response<T>, Status> {
        if method == self.method {
            self.calls.lock().unwrap().push(Instant::now());
            sleep(self.delay.ok_or(Status::internal("login failed"))?).await;
        }
        Ok(Response::new(response))
    }

    async fn time_for_calls(&self, count: usize) -> Duration {
        let last = eventually(async || self.calls.lock().unwrap().get(count - 1).copied()).await;
        last - self.calls.lock().unwrap()[0]
    }
}

#[tonic::async_trait]
impl Identity for Driver {
    async fn get_plugin_info(
        &self,
        _: Request<GetPluginInfoRequest>,
    ) -> Result<Response<GetPluginInfoResponse>, Status> {
        Ok(Response::new(GetPluginInfoResponse {
            name: "disk.acme.io".into(),
            ..Default::default()
        }))
    }

    async fn probe(&self, _: Request<ProbeRequest>) -> Result<Response<ProbeResponse>, Status> {
        self.respond("Probe", ProbeResponse::default()).await
    }
}

#[tonic::async_trait]
impl NodeService for Driver {
    async fn node_get_info(
        &self,
        _: Request<NodeGetInfoRequest>,
    ) -> Result<Response<NodeGetInfoResponse>, Status> {
        self.respond(
            "NodeGetInfo",
            NodeGetInfoResponse { node_id: "a".into(), ..Default::default() },
        )
        .await
    }
}

async fn agent(node: &Node, register: bool) -> Agent {
    let options = AgentOptions {
        register,
        plugin_registration_path: node.plugin_socket().path().parent().unwrap().into(),
        http_endpoint: Some("127.0.0.1:0".into()),
        timeout: Duration::from_secs(60),
        probe_timeout: Duration::from_millis(500),
        ..AgentOptions::default()
    };
    Agent::bind(node.plugin_socket(), options).await.unwrap()
}

#[tokio::test]
async fn an_outage_delays_the_registration_only_briefly() {
    for (method, delay) in [("Probe", FAILS), ("Probe", HANGS), ("NodeGetInfo", HANGS)] {
        let node = Node::new();
        Driver::start(&node, method, delay);
        let (start, limit) = (Instant::now(), Duration::from_millis(500));
        let agent = agent(&node, true).await.wait_for_readiness(limit);
        let status = agent.status().unwrap();
        tokio::spawn(agent.run_until(pending()));
        eventually(async || (status.borrow().state == State::WaitingForKubelet).then_some(()))
            .await;
        assert!(start.elapsed() >= limit, "{method}");
    }
}

#[tokio::test]
async fn the_registration_backs_off_beyond_a_second() {
    for method in ["Probe", "NodeGetInfo"] {
        let node = Node::new();
        let driver = Driver::start(&node, method, FAILS);
        tokio::spawn(agent(&node, true).await.run_until(pending()));
        assert!(driver.time_for_calls(5).await >= Duration::from_secs(3), "{method}");
    }
}

#[tokio::test]
async fn periodic_probes_back_off_after_errors() {
    let node = Node::new();
    let driver = Driver::start(&node, "Probe", FAILS);
    let monitor = agent(&node, false).await.monitor();
    tokio::spawn(async move { monitor.keep_probing(Duration::from_millis(100)).await });
    assert!(driver.time_for_calls(5).await >= Duration::from_secs(1));
}

#[tokio::test]
async fn a_slow_probe_is_ready_for_the_controllers_although_a_health_request_gives_up() {
    let node = Node::new();
    Driver::start(&node, "Probe", Some(Duration::from_secs(2)));
    let agent = agent(&node, false).await;
    let (address, monitor) = (agent.http_address().unwrap(), agent.monitor());
    monitor.allow_slow_probes(Duration::from_secs(60));
    tokio::spawn(agent.run_until(pending()));
    assert_eq!(get(address, "/healthz").await.2, "no answer within 500ms");
    assert_eq!(eventually(async || monitor.readiness().borrow().clone()).await, Readiness::Ready);
}
