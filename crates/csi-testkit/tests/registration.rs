//! Tests the agent with a simulated kubelet, in situations that happen on real nodes. The agent is
//! the part of csi-identity that registers a driver with the kubelet.

use std::fs::{self, File};
use std::future::pending;
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::time::Duration;

use csi_identity::{Agent, AgentOptions, AgentStatus, Plugin, RegistrationState};
use csi_testkit::kubelet::{Fault as KubeletFault, Options};
use csi_testkit::{FakePlugin, Fault, Node};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::helpers::WAIT_TIMEOUT;

const PLUGIN: &str = "disk.acme.io";

/// A csi-identity agent, which registers a driver with the kubelet, running in a background task.
/// Dropping the value stops the agent.
#[derive(Debug)]
struct RunningAgent {
    status: watch::Receiver<AgentStatus>,
    _task: JoinSet<()>,
}

impl RunningAgent {
    async fn start(node: &Node) -> Self {
        let agent = Agent::bind(node.endpoint(PLUGIN), node.options(PLUGIN).agent).await.unwrap();
        let status = agent.status().unwrap();
        let mut task = JoinSet::new();
        task.spawn(async { agent.run_until(pending()).await.unwrap() });
        Self { status, _task: task }
    }

    /// Waits until the driver's registration with the kubelet reaches this state, and returns the
    /// whole status.
    async fn wait_for(&mut self, state: RegistrationState) -> AgentStatus {
        let status = self.status.wait_for(|status| status.state == state);
        timeout(WAIT_TIMEOUT, status).await.unwrap().unwrap().clone()
    }
}

/// Starts a simulated node, a correct fake driver, and the agent that registers the driver with the
/// kubelet. `change` edits the kubelet's options first.
async fn start_node_driver_and_agent(
    change: impl FnOnce(&mut Options),
) -> (Node, FakePlugin, RunningAgent) {
    let node = Node::start_with(change).await.unwrap();
    let plugin = FakePlugin::start(&node.endpoint(PLUGIN), &[]).unwrap();
    let agent = RunningAgent::start(&node).await;
    (node, plugin, agent)
}

#[tokio::test]
async fn every_supported_kubelet_version_registers_the_driver() {
    for version in ["1.20", "1.28", "1.29", "1.35", "1.37", "1.38"] {
        let (node, _plugin, mut agent) =
            start_node_driver_and_agent(|options| options.version = version.parse().unwrap()).await;
        agent.wait_for(RegistrationState::Registered).await;
        node.registered(PLUGIN).await.unwrap();
        let driver = &node.kubelet().node().drivers[PLUGIN];
        assert_eq!((&*driver.node_id, driver.max_volumes), ("node-1", Some(16)));
        drop(agent);
        node.deregistered(PLUGIN).await.unwrap();
    }
}

#[tokio::test]
async fn a_restarted_kubelet_registers_the_driver_again() {
    let (node, _plugin, mut agent) = start_node_driver_and_agent(|_| {}).await;
    agent.wait_for(RegistrationState::Registered).await;
    node.registered(PLUGIN).await.unwrap();
    node.kubelet().restart();
    node.deregistered(PLUGIN).await.unwrap();
    node.registered(PLUGIN).await.unwrap();
    assert_eq!(agent.status.borrow().state, RegistrationState::Registered);
}

#[tokio::test]
async fn a_driver_that_is_down_during_a_kubelet_restart_is_registered_when_the_driver_starts_again()
{
    let (node, plugin, mut agent) = start_node_driver_and_agent(|_| {}).await;
    agent.wait_for(RegistrationState::Registered).await;
    plugin.stop().await;
    let down = agent.status.wait_for(|status| status.problem);
    assert_eq!(
        timeout(WAIT_TIMEOUT, down).await.unwrap().unwrap().state,
        RegistrationState::Registered
    );
    node.kubelet().restart();
    agent.wait_for(RegistrationState::WaitingForPlugin).await;
    let _plugin = FakePlugin::start(&node.endpoint(PLUGIN), &[]).unwrap();
    agent.wait_for(RegistrationState::Registered).await;
    node.registered(PLUGIN).await.unwrap();
}

#[tokio::test]
async fn registration_is_retried_and_succeeds_after_the_kubelet_has_refused_the_driver_twice() {
    // The refusals simulate an API server that is down. Kubelets before 1.36 never retry the same
    // socket.
    for version in ["1.35", "1.37", "1.38"] {
        let (node, _plugin, mut agent) = start_node_driver_and_agent(|options| {
            options.version = version.parse().unwrap();
            options.faults = vec![KubeletFault::RefuseFirst(2)];
        })
        .await;
        agent.wait_for(RegistrationState::Refused).await;
        agent.wait_for(RegistrationState::Registered).await;
        node.registered(PLUGIN).await.unwrap();
    }
}

#[tokio::test]
async fn a_driver_that_restarts_with_another_node_id_is_registered_with_the_new_id() {
    let node = Node::start().await.unwrap();
    let mut agent = RunningAgent::start(&node).await;
    for node_id in ["node-1", "node-2"] {
        let options = csi_identity::Options {
            node_id: Some(node_id.into()),
            agent: AgentOptions::default(),
            ..node.options(PLUGIN)
        };
        let plugin = Plugin::new(PLUGIN, "1.2.3").unwrap();
        let mut running = JoinSet::new();
        running.spawn(plugin.run_until(options, pending()));
        let registered = async {
            while node
                .kubelet()
                .node()
                .drivers
                .get(PLUGIN)
                .is_none_or(|driver| driver.node_id != node_id)
            {
                node.kubelet().events().changed().await.unwrap();
            }
        };
        timeout(WAIT_TIMEOUT, registered).await.unwrap();
        agent.wait_for(RegistrationState::Registered).await;
        running.shutdown().await;
    }
}

#[tokio::test]
async fn a_second_registrar_for_the_same_driver_waits_and_takes_over_when_the_first_registrar_stops()
 {
    let (node, _plugin, mut first) = start_node_driver_and_agent(|_| {}).await;
    first.wait_for(RegistrationState::Registered).await;
    let mut second = RunningAgent::start(&node).await;
    second.wait_for(RegistrationState::Blocked).await;
    drop(first);
    second.wait_for(RegistrationState::Registered).await;
    node.registered(PLUGIN).await.unwrap();
}

#[tokio::test]
async fn registration_with_the_kubelet_is_delayed_until_a_faulty_driver_returns_valid_responses() {
    let node = Node::start().await.unwrap();
    let plugin = FakePlugin::start(&node.endpoint(PLUGIN), &[Fault::NoIdentity]).unwrap();
    let mut agent = RunningAgent::start(&node).await;
    for (fault, reason) in [
        (Fault::NoIdentity, "GetPluginInfo failed: UNIMPLEMENTED"),
        (Fault::EmptyName, "invalid driver name \"\""),
        (Fault::NotReady, "driver is not ready yet"),
        (Fault::ProbeFails, "Probe failed: INTERNAL: disk array is on fire"),
        (Fault::LongNodeId, "invalid node ID"),
    ] {
        plugin.set_faults(&[fault]);
        let status = agent.status.wait_for(|status| status.reason.starts_with(reason));
        let status = timeout(WAIT_TIMEOUT, status).await.expect(reason).unwrap();
        assert_eq!(status.state, RegistrationState::WaitingForPlugin, "{fault:?}");
    }
    plugin.set_faults(&[]);
    agent.wait_for(RegistrationState::Registered).await;
    node.registered(PLUGIN).await.unwrap();
}

/// Checks that `/livez` asks for a restart of the container after the kubelet's registration
/// directory was removed, while the container still has the old directory mounted.
#[tokio::test]
async fn the_livez_endpoint_requests_a_container_restart_if_the_kubelet_registration_directory_is_removed()
 {
    let node = Node::start().await.unwrap();
    let mut options = node.options(PLUGIN);
    let registry = options.agent.plugin_registration_path;
    // Like a mount, this path still leads to the directory after the directory is removed.
    let directory = File::open(&registry).unwrap();
    options.agent.plugin_registration_path =
        PathBuf::from(format!("/proc/self/fd/{}", directory.as_raw_fd()));
    // The socket keeps other tests from getting the port before the agent binds it.
    let reservation = tokio::net::TcpSocket::new_v4().unwrap();
    reservation.set_reuseaddr(true).unwrap();
    reservation.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let port = reservation.local_addr().unwrap();
    options.agent.http_endpoint = Some(port.to_string());
    let plugin = Plugin::new(PLUGIN, "1.2.3").unwrap();
    let mut running = JoinSet::new();
    running.spawn(plugin.run_until(options, pending()));
    node.registered(PLUGIN).await.unwrap();

    let livez = async || {
        let mut stream = TcpStream::connect(port).await.unwrap();
        stream.write_all(b"GET /livez HTTP/1.0\r\n\r\n").await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    };
    assert!(livez().await.ends_with("ok"));
    fs::remove_dir_all(registry).unwrap();
    let asks_for_restart = async {
        while !livez().await.contains("restart the container") {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(WAIT_TIMEOUT, asks_for_restart).await.unwrap();
    assert!(running.try_join_next().is_none());
}
