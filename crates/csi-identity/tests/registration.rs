//! Tests of the registration, with a real driver, a real agent and a simulated kubelet.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::time::Duration;

use csi_identity::proto::pluginregistration::v1::registration_client::RegistrationClient;
use csi_identity::proto::pluginregistration::v1::{InfoRequest, PluginInfo, RegistrationStatus};
use csi_identity::{
    Agent, AgentOptions, AgentStatus, Endpoint, Error, Options, Plugin, RegistrationState,
};
use grpc_socket::{Authority, BindOptions, Channel, ConnectOptions, Listener, PathWatch};
use tempfile::TempDir;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use crate::{HeldClock, TEST_TIMEOUT, temp_dir, wait_until};

/// A simulated Kubernetes node: a temporary kubelet directory, with methods that start a driver or
/// an agent and that make the kubelet's calls.
#[derive(Debug)]
pub(crate) struct TestNode {
    directory: TempDir,
}

/// An `Agent`, which registers a driver with the kubelet, running in a background task of a test.
#[derive(Debug)]
struct RunningAgent {
    status: watch::Receiver<AgentStatus>,
    task: JoinHandle<Result<(), Error>>,
}

impl TestNode {
    pub(crate) fn new() -> Self {
        let directory = temp_dir();
        fs::create_dir(directory.path().join("plugins_registry")).unwrap();
        fs::create_dir(directory.path().join("plugins")).unwrap();
        Self { directory }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub(crate) fn driver_socket(&self) -> Endpoint {
        Endpoint::from_path(self.path("plugins/csi.sock")).unwrap()
    }

    pub(crate) fn registration_socket(&self) -> PathBuf {
        self.path("plugins_registry/disk.acme.io-reg.sock")
    }

    /// Serves a driver on this node's driver socket until the returned task is aborted.
    pub(crate) fn serve_plugin(&self, plugin: Plugin) -> JoinHandle<()> {
        let listener = Listener::bind(&self.driver_socket(), &BindOptions::default()).unwrap();
        tokio::spawn(async { plugin.serve(listener, std::future::pending()).await.unwrap() })
    }

    fn serve_plugin_with_node_id(&self, node_id: &str) -> JoinHandle<()> {
        let plugin = Plugin::new("disk.acme.io", "1.2.3").unwrap();
        self.serve_plugin(plugin.node_id(node_id).unwrap())
    }

    /// Returns agent options that register the driver in this node's `plugins_registry`.
    pub(crate) fn agent_options(&self) -> AgentOptions {
        AgentOptions {
            register: true,
            timeout: TEST_TIMEOUT,
            // This timer changes the status, so it must outlast every wait of a test.
            expect_kubelet_within: 10 * TEST_TIMEOUT,
            plugin_registration_path: self.path("plugins_registry"),
            ..AgentOptions::default()
        }
    }

    async fn start_agent(&self, options: AgentOptions) -> RunningAgent {
        let agent = Agent::bind(self.driver_socket(), options).await.unwrap();
        let status = agent.status().unwrap();
        RunningAgent { status, task: tokio::spawn(agent.run_until(std::future::pending())) }
    }

    /// Calls GetInfo on the registration socket, as the kubelet does, and retries until the call
    /// succeeds. Returns the response and the connected client.
    pub(crate) async fn get_info(&self) -> (PluginInfo, RegistrationClient<Channel>) {
        let socket = Endpoint::from_path(self.registration_socket()).unwrap();
        let options = ConnectOptions { authority: Authority::EncodedPath, ..Default::default() };
        let call_until_success = async {
            let mut watch = PathWatch::new(socket.path());
            loop {
                let mut kubelet = RegistrationClient::new(Channel::new(socket.clone(), &options));
                match kubelet.get_info(InfoRequest {}).await {
                    Ok(info) => return (info.into_inner(), kubelet),
                    Err(_) => watch.changed().await,
                }
            }
        };
        timeout(TEST_TIMEOUT, call_until_success).await.unwrap()
    }

    /// Completes a registration as the kubelet does. An empty `refusal` accepts the driver, and any
    /// other text refuses the driver with that reason.
    pub(crate) async fn notify_registration_status(&self, refusal: &str) {
        let (_, mut kubelet) = self.get_info().await;
        let status =
            RegistrationStatus { plugin_registered: refusal.is_empty(), error: refusal.to_owned() };
        // The call may fail, because an agent with `exit_on_refusal` can exit before it responds.
        let _ = kubelet.notify_registration_status(status).await;
    }
}

impl RunningAgent {
    async fn wait_for(&mut self, state: RegistrationState) -> AgentStatus {
        let status = self.status.wait_for(|status| status.state == state);
        timeout(TEST_TIMEOUT, status).await.unwrap().unwrap().clone()
    }
}

#[tokio::test]
async fn registrar_registers_a_driver_with_the_kubelet_and_removes_the_registration_socket_on_exit()
{
    let node = TestNode::new();
    let mut agent = node.start_agent(node.agent_options()).await;
    let _plugin = node.serve_plugin_with_node_id("node-1");
    let waiting = agent.wait_for(RegistrationState::WaitingForKubelet).await;
    assert!(waiting.to_string().starts_with("waiting_for_kubelet: no kubelet"), "{waiting}");
    let (info, _) = node.get_info().await;
    assert_eq!((&*info.r#type, &*info.name), ("CSIPlugin", "disk.acme.io"));
    assert_eq!(info.endpoint, node.driver_socket().path().to_str().unwrap());
    assert_eq!(info.supported_versions, ["1.0.0"]);
    wait_until(async || agent.status.borrow().reason != waiting.reason).await;
    assert_eq!(agent.status.borrow().since, waiting.since);

    node.notify_registration_status("").await;
    let status = agent.wait_for(RegistrationState::Registered).await;
    assert_eq!(status.driver.as_deref(), Some("disk.acme.io"));
    agent.task.abort();
    agent.task.await.unwrap_err();
    assert!(!node.registration_socket().exists());
}

#[tokio::test]
async fn registrar_stops_with_an_error_if_the_kubelet_refuses_the_driver_and_exit_on_refusal_is_set()
 {
    let node = TestNode::new();
    let _plugin = node.serve_plugin_with_node_id("node-1");
    let options = AgentOptions { exit_on_refusal: true, ..node.agent_options() };
    let agent = node.start_agent(options).await;
    node.notify_registration_status("node is full").await;
    let result = timeout(TEST_TIMEOUT, agent.task).await.unwrap().unwrap();
    assert!(matches!(result, Err(Error::Refused(reason)) if reason == "node is full"));
    assert!(!node.registration_socket().exists());
}

#[tokio::test]
async fn a_deleted_registration_socket_is_recreated_and_the_driver_is_registered_again() {
    let node = TestNode::new();
    let _plugin = node.serve_plugin_with_node_id("node-1");
    let mut agent = node.start_agent(node.agent_options()).await;
    node.notify_registration_status("").await;
    agent.wait_for(RegistrationState::Registered).await;
    fs::remove_file(node.registration_socket()).unwrap();
    agent.wait_for(RegistrationState::WaitingForKubelet).await;
    node.notify_registration_status("").await;
    agent.wait_for(RegistrationState::Registered).await;
}

#[tokio::test]
async fn registrar_stops_with_an_error_if_the_plugins_registry_directory_of_the_kubelet_is_deleted()
{
    for is_in_driver_process in [false, true] {
        let node = TestNode::new();
        let (_directory, path) = imitate_mount(node.path("plugins_registry"));
        let agent = AgentOptions { plugin_registration_path: path.clone(), ..node.agent_options() };
        let plugin = Plugin::new("disk.acme.io", "1.2.3").unwrap().node_id("node-1").unwrap();
        let task = if is_in_driver_process {
            let options = Options { endpoint: node.driver_socket(), agent, ..Options::default() };
            tokio::spawn(plugin.run_until(options, std::future::pending()))
        } else {
            node.serve_plugin(plugin);
            node.start_agent(agent).await.task
        };
        node.get_info().await;
        fs::remove_dir_all(node.path("plugins_registry")).unwrap();
        let result = timeout(TEST_TIMEOUT, task).await.unwrap().unwrap();
        assert!(matches!(result, Err(Error::RegistryRemoved(removed)) if removed == path));
    }
}

#[tokio::test]
async fn reading_the_registration_status_file_fails_after_the_registrar_that_wrote_it_has_stopped()
{
    let node = TestNode::new();
    let file = node.path("state.json");
    let options = AgentOptions { state_file: Some(file.clone()), ..node.agent_options() };
    let mut agent = node.start_agent(options).await;
    let _plugin = node.serve_plugin_with_node_id("node-1");
    let status = agent.wait_for(RegistrationState::WaitingForKubelet).await;
    assert_eq!(AgentStatus::read(&file).unwrap().state, status.state);
    agent.task.abort();
    agent.task.await.unwrap_err();
    // A process that another test has just forked shares the file lock until it calls `exec`.
    wait_until(async || AgentStatus::read(&file).is_err()).await;
}

#[tokio::test]
async fn a_second_registrar_reports_that_the_registration_socket_is_in_use() {
    let node = TestNode::new();
    let _plugin = node.serve_plugin_with_node_id("node-1");
    let mut first = node.start_agent(node.agent_options()).await;
    first.wait_for(RegistrationState::WaitingForKubelet).await;
    let mut second = node.start_agent(node.agent_options()).await;
    let status = second.wait_for(RegistrationState::Blocked).await;
    assert!(status.reason.contains("another registrar"), "{status}");
}

#[tokio::test(start_paused = true)]
async fn the_kubelet_gets_a_response_although_its_refusal_removes_the_socket() {
    let clock = HeldClock::new();
    let node = TestNode::new();
    let _plugin = node.serve_plugin_with_node_id("node-1");
    let _agent = node.start_agent(node.agent_options()).await;
    clock.wait_until(|| node.registration_socket().exists()).await;
    let (_, mut kubelet) = node.get_info().await;
    let refusal = RegistrationStatus { plugin_registered: false, error: "node is full".into() };
    let response = timeout(TEST_TIMEOUT, kubelet.notify_registration_status(refusal)).await;
    assert!(matches!(response, Ok(Ok(_))), "{response:?}");
}

#[tokio::test(start_paused = true)]
async fn a_registrar_that_imitates_upstream_reports_a_late_driver_after_30_seconds_and_waits() {
    let node = TestNode::new();
    let start = Instant::now();
    let agent = Agent::bind(node.driver_socket(), node.agent_options()).await.unwrap();
    let status = agent.status().unwrap();
    tokio::spawn(agent.imitate_node_driver_registrar().run_until(std::future::pending()));
    wait_until(async || status.borrow().problem).await;
    assert_eq!(start.elapsed().as_secs(), 30);
    assert!(status.borrow().reason.contains("plugins/csi.sock"), "{:?}", status.borrow());
    let _plugin = node.serve_plugin_with_node_id("node-1");
    wait_until(async || node.registration_socket().exists()).await;
}

/// Opens a directory, and returns a path that imitates a mount. While the file is open, the path
/// leads to the directory, even after the directory is deleted.
fn imitate_mount(directory: PathBuf) -> (File, PathBuf) {
    let file = File::open(directory).unwrap();
    let path = PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()));
    (file, path)
}

#[tokio::test(start_paused = true)]
async fn an_agent_that_needs_the_driver_stops_if_the_mounted_socket_directory_is_deleted() {
    for (socket, register, imitates_upstream) in [
        ("csi.sock", true, false),
        ("csi.sock", false, false),
        ("csi.sock", true, true),
        ("disk.acme.io/csi.sock", true, false),
    ] {
        let node = TestNode::new();
        let (_directory, mount) = imitate_mount(node.path("plugins"));
        let socket = Endpoint::from_path(mount.join(socket)).unwrap();
        let options = AgentOptions { register, ..node.agent_options() };
        let mut agent = Agent::bind(socket, options).await.unwrap();
        if imitates_upstream {
            agent = agent.imitate_node_driver_registrar();
        }
        let mut task = tokio::spawn(agent.run_until(std::future::pending()));
        // A missing socket or subdirectory does not stop the agent.
        timeout(Duration::from_secs(5), &mut task).await.unwrap_err();
        fs::remove_dir(node.path("plugins")).unwrap();
        let result = timeout(TEST_TIMEOUT, task).await.unwrap().unwrap();
        assert!(matches!(result, Err(Error::RegistryRemoved(removed)) if removed == mount));
    }
}

#[tokio::test(start_paused = true)]
async fn a_registrar_that_imitates_upstream_outlives_the_socket_directory_unless_it_probes() {
    let node = TestNode::new();
    let (_directory, mount) = imitate_mount(node.path("plugins"));
    let plugin = node.serve_plugin_with_node_id("node-1");
    let socket = Endpoint::from_path(mount.join("csi.sock")).unwrap();
    let agent = Agent::bind(socket, node.agent_options()).await.unwrap();
    let agent = agent.imitate_node_driver_registrar();
    let monitor = agent.monitor();
    let mut task = tokio::spawn(agent.run_until(std::future::pending()));
    wait_until(async || node.registration_socket().exists()).await;
    plugin.abort();
    plugin.await.unwrap_err();
    fs::remove_dir_all(node.path("plugins")).unwrap();
    timeout(Duration::from_secs(5), &mut task).await.unwrap_err();
    assert!(node.registration_socket().exists());

    tokio::spawn(async move { monitor.keep_probing(Duration::from_secs(1)).await });
    let result = timeout(TEST_TIMEOUT, task).await.unwrap().unwrap();
    assert!(matches!(result, Err(Error::RegistryRemoved(_))));
}

#[tokio::test(start_paused = true)]
async fn a_registrar_that_imitates_upstream_updates_the_readiness_as_soon_as_a_late_driver_starts()
{
    let node = TestNode::new();
    let agent = Agent::bind(node.driver_socket(), node.agent_options()).await.unwrap();
    let monitor = agent.monitor();
    let readiness = monitor.readiness();
    tokio::spawn(agent.imitate_node_driver_registrar().run_until(std::future::pending()));
    tokio::spawn(async move { monitor.keep_probing(TEST_TIMEOUT * 100).await });
    wait_until(async || readiness.borrow().is_some()).await;
    let _plugin = node.serve_plugin_with_node_id("node-1");
    wait_until(async || *readiness.borrow() == Some(csi_identity::Readiness::Ready)).await;
}
