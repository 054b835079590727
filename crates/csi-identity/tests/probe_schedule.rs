//! Tests when `Monitor::keep_probing` calls Probe, on a paused clock.

use std::fs::{self, Permissions};
use std::future::pending;
use std::os::unix::fs::PermissionsExt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use csi_identity::proto::csi::v1::identity_server::{Identity, IdentityServer};
use csi_identity::proto::csi::v1::{
    GetPluginInfoRequest, GetPluginInfoResponse, ProbeRequest, ProbeResponse,
};
use csi_identity::{Agent, Listener, Metrics, Monitor, Readiness};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::service::Routes;
use tonic::{Code, Request, Response, Status};

use crate::registration::TestNode;
use crate::{RunningPlugin, TEST_TIMEOUT, new_plugin, wait_until};

const INTERVAL: Duration = Duration::from_secs(5);
const SECOND: Duration = Duration::from_secs(1);

type ProbeResult = Result<bool, (Code, &'static str)>;
const READY: ProbeResult = Ok(true);
const NOT_READY: ProbeResult = Ok(false);
const NOT_READY_ERROR: ProbeResult = Err((Code::FailedPrecondition, "NOT_READY: starting"));
const ERROR: ProbeResult = Err((Code::Internal, "login failed"));

/// A driver whose Probe returns a list of results, and then repeats the last result.
#[derive(Clone)]
struct ScriptedDriver {
    results: Vec<ProbeResult>,
    call_times: Arc<Mutex<Vec<Instant>>>,
}

impl ScriptedDriver {
    fn start(node: &TestNode, results: &[ProbeResult]) -> (Self, JoinHandle<()>) {
        let driver = Self { results: results.to_vec(), call_times: Arc::default() };
        let listener = Listener::bind(&node.driver_socket(), &Default::default()).unwrap();
        let routes = Routes::new(IdentityServer::new(driver.clone()));
        let server = grpc_socket::serve(listener, routes, Default::default(), pending());
        (driver, tokio::spawn(async { server.await.unwrap() }))
    }

    /// Returns the pause after each result of the list, rounded to tenths of a second.
    async fn pauses(&self) -> Vec<f64> {
        for count in 0..=self.results.len() {
            wait_until(async || self.call_times.lock().unwrap().len() > count).await;
        }
        let times = self.call_times.lock().unwrap();
        let rounded = |pair: &[Instant]| ((pair[1] - pair[0]).as_secs_f64() * 10.0).round() / 10.0;
        times.windows(2).map(rounded).collect()
    }
}

#[tonic::async_trait]
impl Identity for ScriptedDriver {
    async fn get_plugin_info(
        &self,
        _: Request<GetPluginInfoRequest>,
    ) -> Result<Response<GetPluginInfoResponse>, Status> {
        let name = "disk.acme.io".to_owned();
        Ok(Response::new(GetPluginInfoResponse { name, ..Default::default() }))
    }

    async fn probe(&self, _: Request<ProbeRequest>) -> Result<Response<ProbeResponse>, Status> {
        let mut times = self.call_times.lock().unwrap();
        let result = self.results[times.len().min(self.results.len() - 1)];
        times.push(Instant::now());
        let ready = result.map_err(|(code, message)| Status::new(code, message))?;
        Ok(Response::new(ProbeResponse { ready: Some(ready) }))
    }
}

async fn stop_driver(node: &TestNode, server: JoinHandle<()>) {
    // The link keeps the next socket from getting the same inode within one tick of the kernel.
    let socket = node.driver_socket();
    let link = socket.path().with_extension("old");
    _ = fs::remove_file(&link);
    fs::hard_link(socket.path(), link).unwrap();
    server.abort();
    server.await.unwrap_err();
}

fn keep_probing(monitor: Monitor, interval: Duration) -> Monitor {
    let clone = monitor.clone();
    tokio::spawn(async move { clone.keep_probing(interval).await });
    monitor
}

fn monitor_socket(node: &TestNode, interval: Duration) -> Monitor {
    keep_probing(Monitor::new(node.driver_socket(), TEST_TIMEOUT, Metrics::default()), interval)
}

async fn time_until(monitor: &Monitor, expected: &Readiness) -> Duration {
    let start = Instant::now();
    wait_until(async || monitor.readiness().borrow().as_ref() == Some(expected)).await;
    start.elapsed()
}

async fn pauses_after(results: &[ProbeResult], interval: Duration) -> Vec<f64> {
    let node = TestNode::new();
    let (driver, _) = ScriptedDriver::start(&node, results);
    monitor_socket(&node, interval);
    driver.pauses().await
}

#[tokio::test(start_paused = true)]
async fn each_change_of_a_driver_in_the_same_process_arrives_without_the_interval() {
    let plugin = new_plugin();
    let readiness = plugin.readiness();
    let monitor = keep_probing(plugin.monitor(), INTERVAL);
    let _running = RunningPlugin::start(plugin);
    for state in
        [Readiness::waiting("login"), Readiness::waiting("down"), Readiness::broken("dead")]
    {
        for state in [state, Readiness::Ready] {
            readiness.set("array", state);
            assert!(time_until(&monitor, &readiness.get()).await < SECOND / 4);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn neither_a_shutdown_nor_a_new_reason_causes_a_probe() {
    let plugin = new_plugin();
    let readiness = plugin.readiness();
    readiness.set("array", Readiness::waiting("down"));
    let monitor = keep_probing(plugin.monitor(), INTERVAL);
    let running = RunningPlugin::start(plugin);
    let start = Instant::now();
    wait_until(async || {
        readiness.set("array", Readiness::waiting(format!("down for {:?}", start.elapsed())));
        start.elapsed() > 2 * SECOND
    })
    .await;
    running.stop().await;
    // Any other call would move the time at which the monitor finds the driver gone.
    wait_until(async || monitor.readiness().borrow().as_ref().is_some_and(Readiness::is_broken))
        .await;
    assert_eq!(start.elapsed().as_secs(), INTERVAL.as_secs());
}

#[tokio::test(start_paused = true)]
async fn a_starting_driver_is_probed_every_second_or_at_a_shorter_interval() {
    assert_eq!(pauses_after(&[NOT_READY; 6], INTERVAL).await, [0.1, 0.2, 0.4, 0.8, 1.0, 1.0]);
    assert_eq!(pauses_after(&[NOT_READY; 4], SECOND / 2).await, [0.1, 0.2, 0.4, 0.5]);
    assert_eq!(pauses_after(&[NOT_READY, ERROR], INTERVAL).await, [0.1, 10.0]);
}

#[tokio::test(start_paused = true)]
async fn the_error_not_ready_is_probed_like_ready_false() {
    assert_eq!(pauses_after(&[NOT_READY_ERROR; 5], INTERVAL).await, [0.1, 0.2, 0.4, 0.8, 1.0]);
    let results = [READY, NOT_READY_ERROR, NOT_READY_ERROR, ERROR, NOT_READY_ERROR];
    assert_eq!(pauses_after(&results, INTERVAL).await, [5.0, 5.0, 5.0, 10.0, 5.0]);
}

#[tokio::test(start_paused = true)]
async fn an_error_with_only_the_code_or_only_the_prefix_of_not_ready_has_a_backoff() {
    for error in [
        (Code::FailedPrecondition, "login failed"),
        (Code::FailedPrecondition, "array: NOT_READY: login failed"),
        (Code::Unavailable, "NOT_READY: login failed"),
    ] {
        assert_eq!(pauses_after(&[Err(error); 2], INTERVAL).await, [10.0, 20.0], "{error:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_quick_probes_of_each_start_end_after_a_minute() {
    let node = TestNode::new();
    for (start, result) in [NOT_READY, NOT_READY_ERROR].into_iter().enumerate() {
        let (driver, server) = ScriptedDriver::start(&node, &[result; 65]);
        if start == 0 {
            monitor_socket(&node, 30 * SECOND);
        }
        // The first four pauses take 1.5 s.
        assert_eq!(driver.pauses().await[4..], [&[1.0; 59][..], &[30.0; 2]].concat());
        stop_driver(&node, server).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_registration_that_waits_for_the_driver_also_probes_quickly_for_only_a_minute() {
    for result in [NOT_READY, NOT_READY_ERROR] {
        let node = TestNode::new();
        let (driver, _) = ScriptedDriver::start(&node, &[result; 75]);
        let agent = Agent::bind(node.driver_socket(), node.agent_options()).await.unwrap();
        tokio::spawn(agent.wait_for_readiness(Duration::MAX).run_until(pending()));
        let pauses = driver.pauses().await;
        assert_eq!(pauses[8..60], [1.0; 52]);
        assert_eq!(pauses[72..], [5.0; 3]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_ready_driver_an_outage_and_errors_are_not_probed_faster() {
    assert_eq!(pauses_after(&[READY, READY, NOT_READY, NOT_READY], INTERVAL).await, [5.0; 4]);
    assert_eq!(pauses_after(&[READY, ERROR, NOT_READY], INTERVAL).await, [5.0, 10.0, 5.0]);
    assert_eq!(pauses_after(&[ERROR; 4], INTERVAL).await, [10.0, 20.0, 30.0, 30.0]);
}

#[tokio::test(start_paused = true)]
async fn a_driver_that_starts_after_its_monitor_is_ready_within_a_second() {
    let node = TestNode::new();
    let monitor = monitor_socket(&node, INTERVAL);
    wait_until(async || monitor.readiness().borrow().is_some()).await;
    ScriptedDriver::start(&node, &[NOT_READY, READY]);
    assert!(time_until(&monitor, &Readiness::Ready).await < SECOND);
}

#[tokio::test(start_paused = true)]
async fn a_restarted_driver_is_probed_like_a_starting_driver() {
    for last_result in [READY, NOT_READY, ERROR] {
        let node = TestNode::new();
        let (old_driver, server) = ScriptedDriver::start(&node, &[READY, last_result]);
        monitor_socket(&node, INTERVAL);
        old_driver.pauses().await;
        stop_driver(&node, server).await;
        let start = Instant::now();
        let (driver, _) = ScriptedDriver::start(&node, &[NOT_READY, NOT_READY, READY, NOT_READY]);
        assert_eq!(driver.pauses().await, [0.1, 0.2, 5.0, 5.0]);
        assert!(driver.call_times.lock().unwrap()[0] - start < SECOND);
    }
}

#[tokio::test(start_paused = true)]
async fn an_error_right_after_the_start_does_not_begin_the_backoff() {
    let node = TestNode::new();
    let monitor = monitor_socket(&node, INTERVAL);
    wait_until(async || monitor.readiness().borrow().is_some()).await;
    let (driver, _) = ScriptedDriver::start(&node, &[ERROR; 3]);
    assert_eq!(driver.pauses().await, [5.0, 10.0, 20.0]);
}

#[tokio::test(start_paused = true)]
async fn a_new_mode_of_the_socket_is_no_restart() {
    let node = TestNode::new();
    let (driver, _) = ScriptedDriver::start(&node, &[READY, NOT_READY, NOT_READY]);
    let monitor = monitor_socket(&node, INTERVAL);
    time_until(&monitor, &Readiness::waiting("Probe returned ready=false")).await;
    fs::set_permissions(node.driver_socket().path(), Permissions::from_mode(0o660)).unwrap();
    assert_eq!(driver.pauses().await, [5.0; 3]);
}
