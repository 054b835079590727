//! Readiness and registration, as other parts of the process see them.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use csi_identity::proto::csi::v1::identity_server::{Identity, IdentityServer};
use csi_identity::proto::csi::v1::{ProbeRequest, ProbeResponse};
use csi_identity::{Agent, AgentOptions, Listener, Metrics, Monitor, Options, Readiness, State};
use tokio::runtime::Runtime;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout};
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use crate::health::get;
use crate::registration::Node;
use crate::{LIMIT, plugin};

const INTERVAL: Duration = Duration::from_millis(20);

async fn keep_probing(monitor: Monitor) {
    monitor.keep_probing(INTERVAL).await;
}

async fn wait_for<T>(mut values: watch::Receiver<T>, test: impl FnMut(&T) -> bool) {
    let found = matches!(timeout(LIMIT, values.wait_for(test)).await, Ok(Ok(_)));
    assert!(found);
}

async fn expect(monitor: &Monitor, readiness: Readiness) {
    wait_for(monitor.readiness(), |it| it.as_ref() == Some(&readiness)).await;
}

/// Counts Probes, and answers them once it is released.
#[derive(Clone)]
struct HeldPlugin {
    probes: watch::Sender<u32>,
    hold: Arc<Semaphore>,
}

impl HeldPlugin {
    fn start(node: &Node) -> Self {
        let plugin = Self { probes: watch::Sender::new(0), hold: Arc::new(Semaphore::new(0)) };
        let listener = Listener::bind(&node.plugin_socket(), &Default::default()).unwrap();
        let routes = Routes::new(IdentityServer::new(plugin.clone()));
        tokio::spawn(grpc_socket::serve(listener, routes, Default::default(), pending()));
        plugin
    }

    fn release(&self) {
        self.hold.close();
    }

    async fn wait_for_probes(&self, count: u32) {
        wait_for(self.probes.subscribe(), |probes| *probes >= count).await;
    }
}

#[tonic::async_trait]
impl Identity for HeldPlugin {
    async fn probe(&self, _: Request<ProbeRequest>) -> Result<Response<ProbeResponse>, Status> {
        self.probes.send_modify(|probes| *probes += 1);
        let _ = self.hold.acquire().await;
        Ok(Response::new(ProbeResponse::default()))
    }
}

#[tokio::test]
async fn follows_a_plugin_without_http_or_registration() {
    let (node, plugin) = (Node::new(), plugin());
    let (monitor, readiness) = (plugin.monitor(), plugin.readiness());
    tokio::spawn(keep_probing(monitor.clone()));
    tokio::task::yield_now().await;
    assert_eq!(*monitor.readiness().borrow(), None);

    let options = Options { endpoint: node.plugin_socket(), ..Options::default() };
    tokio::spawn(plugin.run_until(options, pending()));
    expect(&monitor, Readiness::Ready).await;
    readiness.set("array", Readiness::waiting("reading volumes"));
    expect(&monitor, Readiness::waiting("array: reading volumes")).await;
    readiness.set("array", Readiness::broken("connection refused"));
    expect(&monitor, Readiness::broken("array: connection refused")).await;
    assert_eq!(*monitor.registration().borrow(), None);
}

#[tokio::test]
async fn a_missing_plugin_is_not_ready_until_it_starts() {
    let node = Node::new();
    let monitor = Monitor::new(node.plugin_socket(), LIMIT, Metrics::default());
    tokio::spawn(keep_probing(monitor.clone()));
    wait_for(monitor.readiness(), |it| it.as_ref().is_some_and(Readiness::is_broken)).await;
    node.start(plugin());
    expect(&monitor, Readiness::Ready).await;
}

#[tokio::test]
async fn callers_share_probes_and_see_only_changes() {
    let node = Node::new();
    let plugin = HeldPlugin::start(&node);
    plugin.release();
    let monitor = Monitor::new(node.plugin_socket(), LIMIT, Metrics::default());
    let started = Instant::now();
    for _ in 0..10 {
        tokio::spawn(keep_probing(monitor.clone()));
    }
    expect(&monitor, Readiness::Ready).await;
    let readiness = monitor.readiness();
    plugin.wait_for_probes(10).await;
    assert!(started.elapsed() >= INTERVAL * 9);
    assert!(!readiness.has_changed().unwrap());
}

#[tokio::test]
async fn probes_go_on_after_a_runtime_was_dropped() {
    let node = Node::new();
    let plugin = HeldPlugin::start(&node);
    let monitor = Monitor::new(node.plugin_socket(), LIMIT, Metrics::default());
    let other = Runtime::new().unwrap();
    other.spawn(keep_probing(monitor.clone()));
    plugin.wait_for_probes(1).await;
    tokio::spawn(keep_probing(monitor.clone()));
    tokio::task::spawn_blocking(|| drop(other)).await.unwrap();
    plugin.release();
    expect(&monitor, Readiness::Ready).await;
}

#[tokio::test]
async fn health_does_not_depend_on_the_runtime_of_another_caller() {
    let node = Node::new();
    let plugin = HeldPlugin::start(&node);
    let options = AgentOptions { http_endpoint: Some("127.0.0.1:0".into()), ..Default::default() };
    let agent = Agent::bind(node.plugin_socket(), options).await.unwrap();
    let (monitor, address) = (agent.monitor(), agent.http_address().unwrap());
    tokio::spawn(agent.run_until(pending()));

    let held = plugin.clone();
    let stalled = tokio::task::spawn_blocking(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.spawn(keep_probing(monitor));
        runtime.block_on(held.wait_for_probes(1));
        runtime
    });
    let stalled = stalled.await.unwrap();
    plugin.release();
    assert_eq!(get(address, "/healthz").await.0, 200);
    stalled.shutdown_background();
}

#[tokio::test]
async fn shows_the_registration_and_its_probe() {
    let (node, plugin) = (Node::new(), plugin().node_id("node-1").unwrap());
    let monitor = plugin.monitor();
    let options =
        Options { endpoint: node.plugin_socket(), agent: node.options(), ..Options::default() };
    let running = tokio::spawn(plugin.run_until(options, pending()));
    node.decide("").await;
    let state = monitor.registration().borrow().as_ref().map(|status| status.state);
    assert_eq!(state, Some(State::Registered));
    assert_eq!(*monitor.readiness().borrow(), Some(Readiness::Ready));
    running.abort();
    wait_for(monitor.registration(), Option::is_none).await;
}
