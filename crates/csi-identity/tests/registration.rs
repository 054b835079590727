//! The agent between a real plugin and a kubelet that calls what the test says.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::time::Duration;

use csi_identity::proto::pluginregistration::v1::registration_client::RegistrationClient;
use csi_identity::proto::pluginregistration::v1::{InfoRequest, PluginInfo, RegistrationStatus};
use csi_identity::{Agent, AgentOptions, Endpoint, Error, Options, Plugin, State, Status};
use grpc_socket::{Authority, BindOptions, Channel, ConnectOptions, Listener, PathWatch};
use tempfile::TempDir;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

const LIMIT: Duration = Duration::from_secs(10);

/// A Kubernetes node with a plugin, its agent and a kubelet.
#[derive(Debug)]
pub(crate) struct Node {
    folder: TempDir,
}

#[derive(Debug)]
struct RunningAgent {
    status: watch::Receiver<Status>,
    task: JoinHandle<Result<(), Error>>,
}

impl Node {
    pub(crate) fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir(folder.path().join("plugins_registry")).unwrap();
        fs::create_dir(folder.path().join("plugins")).unwrap();
        Self { folder }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub(crate) fn plugin_socket(&self) -> Endpoint {
        Endpoint::from_path(self.path("plugins/csi.sock")).unwrap()
    }

    fn registration_socket(&self) -> PathBuf {
        self.path("plugins_registry/disk.acme.io-reg.sock")
    }

    /// A plugin that runs until the task is aborted.
    pub(crate) fn start(&self, plugin: Plugin) -> JoinHandle<()> {
        let listener = Listener::bind(&self.plugin_socket(), &BindOptions::default()).unwrap();
        tokio::spawn(async { plugin.serve(listener, std::future::pending()).await.unwrap() })
    }

    fn start_plugin(&self, node_id: &str) -> JoinHandle<()> {
        let plugin = Plugin::new("disk.acme.io", "1.2.3").unwrap();
        self.start(plugin.node_id(node_id).unwrap())
    }

    pub(crate) fn options(&self) -> AgentOptions {
        AgentOptions {
            register: true,
            plugin_registration_path: self.path("plugins_registry"),
            ..AgentOptions::default()
        }
    }

    async fn start_agent(&self, options: AgentOptions) -> RunningAgent {
        let agent = Agent::bind(self.plugin_socket(), options).await.unwrap();
        let status = agent.status().unwrap();
        RunningAgent { status, task: tokio::spawn(agent.run_until(std::future::pending())) }
    }

    /// Calls GetInfo as soon as there is a registration socket that answers.
    pub(crate) async fn get_info(&self) -> (PluginInfo, RegistrationClient<Channel>) {
        let socket = Endpoint::from_path(self.registration_socket()).unwrap();
        let options = ConnectOptions { authority: Authority::EncodedPath, ..Default::default() };
        let ask = async {
            let mut watch = PathWatch::new(socket.path());
            loop {
                let mut kubelet = RegistrationClient::new(Channel::new(socket.clone(), &options));
                match kubelet.get_info(InfoRequest {}).await {
                    Ok(info) => return (info.into_inner(), kubelet),
                    Err(_) => watch.changed().await,
                }
            }
        };
        timeout(LIMIT, ask).await.unwrap()
    }

    /// Registers the plugin, or refuses it for a reason.
    pub(crate) async fn decide(&self, refusal: &str) {
        let (_, mut kubelet) = self.get_info().await;
        let status =
            RegistrationStatus { plugin_registered: refusal.is_empty(), error: refusal.to_owned() };
        // An agent that ends because of it may not answer.
        let _ = kubelet.notify_registration_status(status).await;
    }
}

impl RunningAgent {
    async fn wait_for(&mut self, state: State) -> Status {
        let status = self.status.wait_for(|status| status.state == state);
        timeout(LIMIT, status).await.unwrap().unwrap().clone()
    }
}

#[tokio::test]
async fn a_plugin_is_registered_until_its_agent_stops() {
    let node = Node::new();
    let mut agent = node.start_agent(node.options()).await;
    let _plugin = node.start_plugin("node-1");
    agent.wait_for(State::WaitingForKubelet).await;
    let (info, _) = node.get_info().await;
    assert_eq!((&*info.r#type, &*info.name), ("CSIPlugin", "disk.acme.io"));
    assert_eq!(info.endpoint, node.plugin_socket().path().to_str().unwrap());
    assert_eq!(info.supported_versions, ["1.0.0"]);

    node.decide("").await;
    let status = agent.wait_for(State::Registered).await;
    assert_eq!(status.driver.as_deref(), Some("disk.acme.io"));
    agent.task.abort();
    agent.task.await.unwrap_err();
    assert!(!node.registration_socket().exists());
}

#[tokio::test]
async fn a_refusal_can_end_the_agent() {
    let node = Node::new();
    let _plugin = node.start_plugin("node-1");
    let options = AgentOptions { exit_on_refusal: true, ..node.options() };
    let agent = node.start_agent(options).await;
    node.decide("node is full").await;
    let result = timeout(LIMIT, agent.task).await.unwrap().unwrap();
    assert!(matches!(result, Err(Error::Refused(reason)) if reason == "node is full"));
    assert!(!node.registration_socket().exists());
}

#[tokio::test]
async fn a_deleted_socket_comes_back() {
    let node = Node::new();
    let _plugin = node.start_plugin("node-1");
    let mut agent = node.start_agent(node.options()).await;
    node.decide("").await;
    agent.wait_for(State::Registered).await;
    fs::remove_file(node.registration_socket()).unwrap();
    agent.wait_for(State::WaitingForKubelet).await;
    node.decide("").await;
    agent.wait_for(State::Registered).await;
}

#[tokio::test]
async fn a_removed_registry_ends_an_agent_and_a_plugin_that_registers_itself() {
    for in_plugin in [false, true] {
        let node = Node::new();
        // Like a mount, this path leads to the directory after it was removed.
        let directory = File::open(node.path("plugins_registry")).unwrap();
        let path = PathBuf::from(format!("/proc/self/fd/{}", directory.as_raw_fd()));
        let agent = AgentOptions { plugin_registration_path: path.clone(), ..node.options() };
        let plugin = Plugin::new("disk.acme.io", "1.2.3").unwrap().node_id("node-1").unwrap();
        let task = if in_plugin {
            let options = Options { endpoint: node.plugin_socket(), agent, ..Options::default() };
            tokio::spawn(plugin.run_until(options, std::future::pending()))
        } else {
            node.start(plugin);
            node.start_agent(agent).await.task
        };
        node.get_info().await;
        fs::remove_dir_all(node.path("plugins_registry")).unwrap();
        let result = timeout(LIMIT, task).await.unwrap().unwrap();
        assert!(matches!(result, Err(Error::RegistryRemoved(removed)) if removed == path));
    }
}

#[tokio::test]
async fn the_state_file_is_valid_while_its_agent_runs() {
    let node = Node::new();
    let file = node.path("state.json");
    let options = AgentOptions { state_file: Some(file.clone()), ..node.options() };
    let mut agent = node.start_agent(options).await;
    let _plugin = node.start_plugin("node-1");
    let status = agent.wait_for(State::WaitingForKubelet).await;
    assert_eq!(Status::read(&file).unwrap().state, status.state);
    agent.task.abort();
    agent.task.await.unwrap_err();
    Status::read(&file).unwrap_err();
}
