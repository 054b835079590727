//! Tests of the agent with drivers whose calls are slow or fail, as calls to a storage array can.

use std::future::pending;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use csi_identity::proto::csi::v1::identity_server::{Identity, IdentityServer};
use csi_identity::proto::csi::v1::node_server::{Node as NodeService, NodeServer};
use csi_identity::proto::csi::v1::*;
use csi_identity::{
    Agent, AgentOptions, Client, Listener, Readiness, RegistrationState, ServeOptions,
};
use tokio::io::{AsyncWriteExt, copy_bidirectional};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{Instant, advance, sleep, timeout};
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use crate::health::{http_get, read_response, start_request};
use crate::registration::TestNode;
use crate::{HeldClock, TEST_TIMEOUT, eventually, new_plugin, wait_until};

/// The way in which one gRPC method of the test driver [`SlowDriver`] misbehaves: it is slow, or it
/// fails.
#[derive(Clone, Copy)]
enum Behaviour {
    /// The method succeeds after this delay.
    SucceedsAfter(Duration),
    /// The method immediately returns INTERNAL.
    Fails,
    /// The method returns INTERNAL after this delay.
    FailsAfter(Duration),
    /// The method returns UNIMPLEMENTED.
    IsMissing,
    /// The first call of the method hangs, and later calls succeed immediately.
    HangsOnce,
    /// The method panics, so the server resets the call.
    Panics,
}

/// A delay for a gRPC method of the test driver that is longer than any test waits, so that the
/// method seems to hang.
const HANGS: Behaviour = Behaviour::SucceedsAfter(Duration::from_secs(600));

/// A driver in which one method is slow or fails, while its other methods succeed immediately.
#[derive(Clone)]
struct SlowDriver {
    /// The name of the method that is slow or fails, such as `Probe`.
    faulty_method: &'static str,
    behaviour: Behaviour,
    /// The start time of each call of the gRPC method that this test driver makes slow or failing.
    call_times: Arc<Mutex<Vec<Instant>>>,
}

impl SlowDriver {
    fn start(node: &TestNode, faulty_method: &'static str, behaviour: Behaviour) -> FaultyCalls {
        let driver = Self { faulty_method, behaviour, call_times: Arc::default() };
        let listener = Listener::bind(&node.driver_socket(), &Default::default()).unwrap();
        let routes = Routes::new(IdentityServer::new(driver.clone()))
            .add_service(NodeServer::new(driver.clone()));
        tokio::spawn(grpc_socket::serve(listener, routes, ServeOptions::default(), pending()));
        FaultyCalls(driver.call_times)
    }

    /// Returns `response` for a call of `method`. If `method` is the one that this test driver
    /// makes slow or failing, records the time of the call, and then sleeps or returns an error.
    async fn respond<T>(&self, method: &str, response: T) -> Result<Response<T>, Status> {
        if method == self.faulty_method {
            self.call_times.lock().unwrap().push(Instant::now());
            match self.behaviour {
                Behaviour::SucceedsAfter(delay) => sleep(delay).await,
                Behaviour::Fails => return Err(Status::internal("login failed")),
                Behaviour::FailsAfter(delay) => {
                    sleep(delay).await;
                    return Err(Status::internal("login failed"));
                }
                Behaviour::IsMissing => return Err(Status::unimplemented("")),
                Behaviour::Panics => panic!("on purpose"),
                Behaviour::HangsOnce => {
                    if self.call_times.lock().unwrap().len() == 1 {
                        pending::<()>().await;
                    }
                }
            }
        }
        Ok(Response::new(response))
    }
}

/// The start times of the calls of a [`SlowDriver`]'s slow or failing method. Dropping this value
/// fails the test if there was no such call.
struct FaultyCalls(Arc<Mutex<Vec<Instant>>>);

impl FaultyCalls {
    fn count(&self) -> usize {
        self.0.lock().unwrap().len()
    }

    /// Waits for `count` calls, and returns the time from the first call to the last call.
    async fn time_for(&self, count: usize) -> Duration {
        let last = eventually(async || self.0.lock().unwrap().get(count - 1).copied()).await;
        last - self.0.lock().unwrap()[0]
    }
}

impl Drop for FaultyCalls {
    fn drop(&mut self) {
        assert!(thread::panicking() || self.count() > 0, "the faulty method was never called");
    }
}

#[tonic::async_trait]
impl Identity for SlowDriver {
    async fn get_plugin_info(
        &self,
        _: Request<GetPluginInfoRequest>,
    ) -> Result<Response<GetPluginInfoResponse>, Status> {
        let info = GetPluginInfoResponse { name: "disk.acme.io".into(), ..Default::default() };
        self.respond("GetPluginInfo", info).await
    }

    async fn probe(&self, _: Request<ProbeRequest>) -> Result<Response<ProbeResponse>, Status> {
        self.respond("Probe", ProbeResponse::default()).await
    }
}

#[tonic::async_trait]
impl NodeService for SlowDriver {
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

/// Creates an `Agent` with an HTTP port, a Probe timeout of 500 ms, and a timeout of 60 s for other
/// calls to the driver. `register` turns on the registration with the kubelet.
async fn bind_agent(node: &TestNode, register: bool) -> Agent {
    let options = AgentOptions {
        register,
        plugin_registration_path: node.driver_socket().path().parent().unwrap().into(),
        http_endpoint: Some("127.0.0.1:0".into()),
        timeout: Duration::from_secs(60),
        probe_timeout: Duration::from_millis(500),
        ..AgentOptions::default()
    };
    Agent::bind(node.driver_socket(), options).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn registration_socket_is_created_after_a_timeout_even_if_calls_to_the_driver_fail_or_hang() {
    for (method, behaviour) in
        [("Probe", Behaviour::Fails), ("Probe", HANGS), ("NodeGetInfo", HANGS)]
    {
        let node = TestNode::new();
        let _calls = SlowDriver::start(&node, method, behaviour);
        let start = Instant::now();
        let readiness_wait = Duration::from_millis(500);
        let agent = bind_agent(&node, true).await.wait_for_readiness(readiness_wait);
        let status = agent.status().unwrap();
        tokio::spawn(agent.run_until(pending()));
        wait_until(async || status.borrow().state == RegistrationState::WaitingForKubelet).await;
        assert!((readiness_wait..Duration::from_secs(10)).contains(&start.elapsed()), "{method}");
    }
}

#[tokio::test(start_paused = true)]
async fn by_default_a_driver_that_is_not_ready_is_registered_after_30_seconds() {
    let node = TestNode::new();
    let _calls = SlowDriver::start(&node, "Probe", Behaviour::Fails);
    let agent = bind_agent(&node, true).await;
    let status = agent.status().unwrap();
    tokio::spawn(agent.run_until(pending()));
    let start = Instant::now();
    // Short steps keep the paused clock from jumping while a response is still in a socket.
    while status.borrow().state == RegistrationState::WaitingForPlugin {
        assert!(start.elapsed() < Duration::from_secs(32), "{:?}", status.borrow());
        sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(status.borrow().state, RegistrationState::WaitingForKubelet);
    assert!(start.elapsed() >= Duration::from_secs(30));
}

#[tokio::test(start_paused = true)]
async fn kubelet_registration_retries_a_failing_call_with_growing_delays() {
    for method in ["GetPluginInfo", "Probe", "NodeGetInfo"] {
        let node = TestNode::new();
        let calls = SlowDriver::start(&node, method, Behaviour::Fails);
        tokio::spawn(bind_agent(&node, true).await.run_until(pending()));
        assert!((3..10).contains(&calls.time_for(5).await.as_secs()), "{method}");
    }
}

#[tokio::test(start_paused = true)]
async fn periodic_probe_calls_back_off_while_probe_returns_errors() {
    let node = TestNode::new();
    let calls = SlowDriver::start(&node, "Probe", Behaviour::Fails);
    let monitor = bind_agent(&node, false).await.monitor();
    tokio::spawn(async move { monitor.keep_probing(Duration::from_millis(100)).await });
    assert!((1..10).contains(&calls.time_for(5).await.as_secs()));
}

#[tokio::test(start_paused = true)]
async fn slow_probe_fails_healthz_but_counts_as_ready_for_a_monitor_that_has_a_longer_timeout() {
    let clock = HeldClock::new();
    let node = TestNode::new();
    let calls = SlowDriver::start(&node, "Probe", Behaviour::SucceedsAfter(Duration::from_secs(2)));
    let agent = bind_agent(&node, false).await;
    let address = agent.http_address().unwrap();
    let monitor = agent.monitor();
    monitor.allow_slow_probes(Duration::from_secs(60));
    tokio::spawn(agent.run_until(pending()));
    let request = start_request(address, "/healthz").await;
    clock.wait_until(|| calls.count() > 0).await;
    advance(Duration::from_millis(500)).await;
    assert_eq!(read_response(request).await.body, "no answer within 500ms");
    advance(Duration::from_millis(1500)).await;
    clock.wait_until(|| monitor.readiness().borrow().is_some()).await;
    assert_eq!(*monitor.readiness().borrow(), Some(Readiness::Ready));
}

/// Starts an agent that only serves HTTP, and returns the agent's address.
async fn start_health_agent(node: &TestNode, probe_timeout: Duration) -> SocketAddr {
    let http_endpoint = Some("127.0.0.1:0".into());
    let options = AgentOptions { http_endpoint, probe_timeout, ..AgentOptions::default() };
    let agent = Agent::bind(node.driver_socket(), options).await.unwrap();
    let address = agent.http_address().unwrap();
    tokio::spawn(agent.run_until(pending()));
    address
}

#[tokio::test(start_paused = true)]
async fn healthz_does_not_wait_for_get_plugin_info_and_starts_only_one_such_call() {
    let clock = HeldClock::new();
    let node = TestNode::new();
    let calls = SlowDriver::start(&node, "GetPluginInfo", HANGS);
    let address = start_health_agent(&node, Duration::from_secs(60)).await;
    for _ in 0..5 {
        assert_eq!(http_get(address, "/healthz").await.code, 200);
        clock.wait_until(|| calls.count() > 0).await;
    }
    assert_eq!(calls.count(), 1);
}

#[tokio::test(start_paused = true)]
async fn one_hanging_probe_call_does_not_fail_a_later_health_request() {
    let clock = HeldClock::new();
    // The first delay lets the request join the call, and then leaves time for another call.
    for (probe_timeout, delay, response_time) in [(1500, 800, 700), (60_000, 1000, 0)] {
        let node = TestNode::new();
        let calls = SlowDriver::start(&node, "Probe", Behaviour::HangsOnce);
        let address = start_health_agent(&node, Duration::from_millis(probe_timeout)).await;
        let _first_request = start_request(address, "/livez").await;
        clock.wait_until(|| calls.count() > 0).await;
        advance(Duration::from_millis(delay)).await;
        let request = start_request(address, "/healthz").await;
        advance(Duration::from_millis(response_time)).await;
        assert_eq!(read_response(request).await.code, 200, "{probe_timeout}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_registrar_that_imitates_upstream_stops_if_get_plugin_info_hangs_beyond_its_timeout() {
    let node = TestNode::new();
    let calls = SlowDriver::start(&node, "GetPluginInfo", HANGS);
    let agent = bind_agent(&node, true).await.imitate_node_driver_registrar();
    let running = tokio::spawn(agent.run_until(pending()));
    wait_until(async || calls.count() > 0).await;
    let error = running.await.unwrap().unwrap_err();
    assert!(error.to_string().contains("no answer within 1m 30s"), "{error}");
}

#[tokio::test]
async fn a_registrar_that_imitates_upstream_stops_if_the_driver_resets_get_plugin_info() {
    let node = TestNode::new();
    let _calls = SlowDriver::start(&node, "GetPluginInfo", Behaviour::Panics);
    let agent = bind_agent(&node, true).await.imitate_node_driver_registrar();
    let error = timeout(TEST_TIMEOUT, agent.run_until(pending())).await.unwrap().unwrap_err();
    assert!(error.to_string().contains("no answer: "), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_driver_without_probe_is_registered_without_a_wait() {
    let clock = HeldClock::new();
    let node = TestNode::new();
    let _calls = SlowDriver::start(&node, "Probe", Behaviour::IsMissing);
    let agent = bind_agent(&node, true).await;
    let status = agent.status().unwrap();
    tokio::spawn(agent.run_until(pending()));
    clock.wait_until(|| status.borrow().state == RegistrationState::WaitingForKubelet).await;
}

#[tokio::test(start_paused = true)]
async fn a_registrar_that_imitates_upstream_makes_one_call_even_if_the_driver_restarts() {
    let node = TestNode::new();
    let driver = node.serve_plugin(new_plugin());
    let agent = bind_agent(&node, true).await.imitate_node_driver_registrar();
    let status = agent.status().unwrap();
    let address = agent.http_address().unwrap();
    tokio::spawn(agent.run_until(pending()));
    wait_until(async || status.borrow().state == RegistrationState::WaitingForKubelet).await;
    let offered_at = status.borrow().since;
    driver.abort();
    driver.await.unwrap_err();
    let _driver = node.serve_plugin(new_plugin());
    // The missing kubelet becomes a problem after 30 s.
    wait_until(async || status.borrow().problem).await;
    assert_eq!(status.borrow().since, offered_at);
    let _clock = HeldClock::new();
    let metrics = http_get(address, "/metrics").await.body;
    let calls: Vec<_> =
        metrics.lines().filter(|line| line.contains("operations_seconds_count")).collect();
    assert_eq!(calls.len(), 1, "{calls:#?}");
    assert!(calls[0].contains("/GetPluginInfo") && calls[0].ends_with(" 1"), "{calls:#?}");
}

#[tokio::test(start_paused = true)]
async fn a_scrape_of_a_registrar_that_imitates_upstream_calls_probe_only_if_readiness_is_in_use() {
    let clock = HeldClock::new();
    for has_check in [false, true] {
        let node = TestNode::new();
        let calls = SlowDriver::start(&node, "Probe", Behaviour::Fails);
        let agent = bind_agent(&node, true).await.imitate_node_driver_registrar();
        let address = agent.http_address().unwrap();
        let checks = agent.readiness();
        tokio::spawn(agent.run_until(pending()));
        http_get(address, "/metrics").await;
        // This call is a marker: the driver would have received a Probe of the scrape before it.
        Client::new(node.driver_socket(), TEST_TIMEOUT).probe().await.unwrap_err();
        assert_eq!(calls.count(), 1);

        if has_check {
            checks.set("array", Readiness::Ready);
        } else {
            assert_eq!(http_get(address, "/readyz").await.code, 503);
            advance(Duration::from_secs(10)).await;
        }
        let count_before = calls.count();
        http_get(address, "/metrics").await;
        clock.wait_until(|| calls.count() > count_before).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_node_get_info_that_then_fails_does_not_withdraw_the_registration() {
    let node = TestNode::new();
    let calls =
        SlowDriver::start(&node, "NodeGetInfo", Behaviour::FailsAfter(Duration::from_secs(6)));
    let agent = bind_agent(&node, true).await;
    let status = agent.status().unwrap();
    tokio::spawn(agent.run_until(pending()));
    let start = Instant::now();
    wait_until(async || start.elapsed() > Duration::from_secs(8)).await;
    assert_eq!(status.borrow().state, RegistrationState::WaitingForKubelet);
    assert_eq!(calls.count(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_driver_that_keeps_closing_its_connection_is_checked_once_per_second() {
    let backend = TestNode::new();
    let calls =
        SlowDriver::start(&backend, "NodeGetInfo", Behaviour::SucceedsAfter(Duration::ZERO));
    let node = TestNode::new();
    let proxy = UnixListener::bind(node.driver_socket().path()).unwrap();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = proxy.accept().await {
            let mut server = UnixStream::connect(backend.driver_socket().path()).await.unwrap();
            tokio::spawn(async move {
                let copy = copy_bidirectional(&mut client, &mut server);
                let _ = timeout(Duration::from_millis(400), copy).await;
                // A process that another test has just forked would keep a dropped socket open.
                let _ = client.shutdown().await;
            });
        }
    });
    tokio::spawn(bind_agent(&node, true).await.run_until(pending()));
    assert!((3..10).contains(&calls.time_for(5).await.as_secs()));
}

#[tokio::test]
async fn metrics_show_the_readiness_without_any_health_request() {
    for (behaviour, line) in [
        (Behaviour::SucceedsAfter(Duration::ZERO), "csi_plugin_ready 1"),
        (Behaviour::Fails, "csi_plugin_ready 0"),
    ] {
        let node = TestNode::new();
        let _calls = SlowDriver::start(&node, "Probe", behaviour);
        let address = start_health_agent(&node, TEST_TIMEOUT).await;
        let metrics = async || http_get(address, "/metrics").await.body;
        wait_until(async || metrics().await.contains("csi_plugin_answering 1")).await;
        assert!(metrics().await.contains(line), "{line}");
    }
}

#[tokio::test(start_paused = true)]
async fn periodic_probe_calls_keep_their_interval_while_probe_succeeds() {
    let node = TestNode::new();
    let calls = SlowDriver::start(&node, "Probe", Behaviour::SucceedsAfter(Duration::ZERO));
    let monitor = bind_agent(&node, false).await.monitor();
    tokio::spawn(async move { monitor.keep_probing(Duration::from_secs(1)).await });
    assert!(calls.time_for(3).await < Duration::from_secs(3));
}
