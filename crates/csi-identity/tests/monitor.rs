//! Tests of `Monitor`, which shows a driver's readiness and registration to other code in the
//! process.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use csi_identity::proto::csi::v1::identity_server::{Identity, IdentityServer};
use csi_identity::proto::csi::v1::{ProbeRequest, ProbeResponse};
use csi_identity::{
    Agent, AgentOptions, Listener, Metrics, Monitor, Options, Readiness, RegistrationState,
};
use tokio::runtime::Runtime;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout};
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use crate::health::http_get;
use crate::registration::TestNode;
use crate::{TEST_TIMEOUT, new_plugin};

const PROBE_INTERVAL: Duration = Duration::from_millis(20);

async fn keep_probing(monitor: Monitor) {
    monitor.keep_probing(PROBE_INTERVAL).await;
}

/// Waits until the value in a watch channel satisfies `condition`. Fails the test after a timeout.
async fn wait_for_value<T>(mut values: watch::Receiver<T>, condition: impl FnMut(&T) -> bool) {
    let found = matches!(timeout(TEST_TIMEOUT, values.wait_for(condition)).await, Ok(Ok(_)));
    assert!(found);
}

async fn wait_for_readiness(monitor: &Monitor, readiness: Readiness) {
    wait_for_value(monitor.readiness(), |current| current.as_ref() == Some(&readiness)).await;
}

/// A driver that counts its Probe calls, and responds to them only after the test has called
/// `release`.
#[derive(Clone)]
struct PausedDriver {
    /// The number of Probe calls that the driver has received.
    probes: watch::Sender<u32>,
    /// The semaphore on which Probe calls wait. It has no permits, and closing it releases the
    /// calls.
    gate: Arc<Semaphore>,
}

impl PausedDriver {
    fn start(node: &TestNode) -> Self {
        let plugin = Self { probes: watch::Sender::new(0), gate: Arc::new(Semaphore::new(0)) };
        let listener = Listener::bind(&node.driver_socket(), &Default::default()).unwrap();
        let routes = Routes::new(IdentityServer::new(plugin.clone()));
        tokio::spawn(grpc_socket::serve(listener, routes, Default::default(), pending()));
        plugin
    }

    /// Lets all waiting and future Probe calls return.
    fn release(&self) {
        self.gate.close();
    }

    async fn wait_for_probes(&self, count: u32) {
        wait_for_value(self.probes.subscribe(), |probes| *probes >= count).await;
    }
}

#[tonic::async_trait]
impl Identity for PausedDriver {
    async fn probe(&self, _: Request<ProbeRequest>) -> Result<Response<ProbeResponse>, Status> {
        self.probes.send_modify(|probes| *probes += 1);
        let _ = self.gate.acquire().await;
        Ok(Response::new(ProbeResponse::default()))
    }
}

#[tokio::test]
async fn readiness_monitor_sees_changes_even_if_the_http_server_and_kubelet_registration_are_turned_off()
 {
    let node = TestNode::new();
    let plugin = new_plugin();
    let monitor = plugin.monitor();
    let readiness = plugin.readiness();
    tokio::spawn(keep_probing(monitor.clone()));
    tokio::task::yield_now().await;
    assert_eq!(*monitor.readiness().borrow(), None);

    let options = Options { endpoint: node.driver_socket(), ..Options::default() };
    tokio::spawn(plugin.run_until(options, pending()));
    wait_for_readiness(&monitor, Readiness::Ready).await;
    readiness.set("array", Readiness::waiting("reading volumes"));
    wait_for_readiness(&monitor, Readiness::waiting("array: reading volumes")).await;
    readiness.set("array", Readiness::broken("connection refused"));
    wait_for_readiness(&monitor, Readiness::broken("array: connection refused")).await;
    assert_eq!(*monitor.registration().borrow(), None);
}

#[tokio::test]
async fn readiness_monitor_reports_a_failure_until_the_driver_starts_and_then_reports_ready() {
    let node = TestNode::new();
    let monitor = Monitor::new(node.driver_socket(), TEST_TIMEOUT, Metrics::default());
    tokio::spawn(keep_probing(monitor.clone()));
    wait_for_value(monitor.readiness(), |current| {
        current.as_ref().is_some_and(Readiness::is_broken)
    })
    .await;
    node.serve_plugin(new_plugin());
    wait_for_readiness(&monitor, Readiness::Ready).await;
}

#[tokio::test]
async fn clones_of_a_readiness_monitor_share_probe_calls_and_notify_only_when_the_readiness_changes()
 {
    let node = TestNode::new();
    let plugin = PausedDriver::start(&node);
    plugin.release();
    let monitor = Monitor::new(node.driver_socket(), TEST_TIMEOUT, Metrics::default());
    let started = Instant::now();
    for _ in 0..10 {
        tokio::spawn(keep_probing(monitor.clone()));
    }
    wait_for_readiness(&monitor, Readiness::Ready).await;
    let readiness = monitor.readiness();
    plugin.wait_for_probes(10).await;
    assert!(started.elapsed() >= PROBE_INTERVAL * 9);
    assert!(!readiness.has_changed().unwrap());
}

#[tokio::test]
async fn readiness_monitor_keeps_calling_probe_after_the_tokio_runtime_of_one_of_its_clones_is_dropped()
 {
    let node = TestNode::new();
    let plugin = PausedDriver::start(&node);
    let monitor = Monitor::new(node.driver_socket(), TEST_TIMEOUT, Metrics::default());
    let other_runtime = Runtime::new().unwrap();
    other_runtime.spawn(keep_probing(monitor.clone()));
    plugin.wait_for_probes(1).await;
    tokio::spawn(keep_probing(monitor.clone()));
    tokio::task::spawn_blocking(|| drop(other_runtime)).await.unwrap();
    plugin.release();
    wait_for_readiness(&monitor, Readiness::Ready).await;
}

#[tokio::test]
async fn healthz_returns_200_while_a_readiness_monitor_is_stuck_on_another_tokio_runtime() {
    let node = TestNode::new();
    let plugin = PausedDriver::start(&node);
    let options = AgentOptions {
        http_endpoint: Some("127.0.0.1:0".into()),
        probe_timeout: TEST_TIMEOUT,
        ..Default::default()
    };
    let agent = Agent::bind(node.driver_socket(), options).await.unwrap();
    let monitor = agent.monitor();
    let address = agent.http_address().unwrap();
    tokio::spawn(agent.run_until(pending()));

    let paused_driver = plugin.clone();
    let stalled_runtime = tokio::task::spawn_blocking(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.spawn(keep_probing(monitor));
        runtime.block_on(paused_driver.wait_for_probes(1));
        runtime
    });
    let stalled_runtime = stalled_runtime.await.unwrap();
    plugin.release();
    assert_eq!(http_get(address, "/healthz").await.code, 200);
    stalled_runtime.shutdown_background();
}

#[tokio::test]
async fn readiness_monitor_reports_a_running_driver_as_registered_and_a_stopped_driver_as_not_registered()
 {
    let node = TestNode::new();
    let plugin = new_plugin().node_id("node-1").unwrap();
    let monitor = plugin.monitor();
    let options = Options {
        endpoint: node.driver_socket(),
        agent: node.agent_options(),
        ..Options::default()
    };
    let running = tokio::spawn(plugin.run_until(options, pending()));
    node.notify_registration_status("").await;
    let state = monitor.registration().borrow().as_ref().map(|status| status.state);
    assert_eq!(state, Some(RegistrationState::Registered));
    assert_eq!(*monitor.readiness().borrow(), Some(Readiness::Ready));
    running.abort();
    wait_for_value(monitor.registration(), Option::is_none).await;
}
