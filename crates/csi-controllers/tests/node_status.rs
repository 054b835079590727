//! Tests how an agent publishes the identity annotation on the CSINode, and removes the startup
//! taint from the Node.
//!
//! The agent runs beside a driver and registers it with the kubelet. The identity annotation shows
//! the driver's version, capabilities and readiness. The startup taint keeps pods away from a node
//! until the driver is registered and ready.

use std::future::pending;
use std::time::Duration;

use csi_controllers::{Options, Settings};
use csi_identity::proto::pluginregistration::v1::RegistrationStatus;
use csi_identity::proto::pluginregistration::v1::registration_client::RegistrationClient;
use csi_identity::{
    Agent, AgentOptions, Endpoint, Monitor, Plugin, Readiness, ReadinessHandle, RegisterWhen,
    VolumeExpansion,
};
use grpc_socket::{Channel, ConnectOptions};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::fake_api_server::{FakeApiServer, InjectedFault};
use crate::fake_driver::DRIVER_NAME;
use crate::running_controllers::{ControllerTasks, RunningControllers};
use crate::{captured_log, eventually};

const NODE: &str = "node-1";
const IDENTITY_ANNOTATION: &str = "csi-identity.github.io/disk.acme.io";
const STARTUP_TAINT: &str = "disk.acme.io/not-ready";

/// A test fixture with a fake API server that has a Node and a CSINode named `node-1`. A test can
/// start a CSI driver for this node, and an agent that registers the driver with the kubelet.
struct TestNode {
    api: FakeApiServer,
    tasks: ControllerTasks,
    /// The temporary directory for the driver's socket and the registration socket.
    directory: TempDir,
}

/// A running CSI driver that has no volumes, together with handles to change its readiness and to
/// stop it.
struct RunningDriver {
    readiness: ReadinessHandle,
    /// The handle that keeps the driver running. Dropping it stops the driver.
    keep_running: oneshot::Sender<()>,
    task: JoinHandle<Result<(), csi_identity::Error>>,
}

impl TestNode {
    fn new() -> Self {
        let api = FakeApiServer::new();
        let node = Self { api, tasks: ControllerTasks::default(), directory: crate::temp_dir() };
        node.put_node("first");
        node.put_csi_node("first");
        node
    }

    /// Creates or replaces the Node `node-1` with two taints: a startup taint that must be removed
    /// once the driver is ready, and an unrelated taint that must stay.
    fn put_node(&self, uid: &str) {
        let spec = json!({"taints": [{"key": STARTUP_TAINT}, {"key": "other"}]});
        self.api.put("nodes", json!({"metadata": {"name": NODE, "uid": uid}, "spec": spec}));
    }

    /// Creates or replaces the CSINode, which lists the driver and is owned by the Node with the
    /// UID `node_uid`.
    fn put_csi_node(&self, node_uid: &str) {
        let owners = json!([{"apiVersion": "v1", "kind": "Node", "name": NODE, "uid": node_uid}]);
        let metadata = json!({"name": NODE, "ownerReferences": owners, "annotations": {"a": "b"}});
        self.api.put(
            "csinodes",
            json!({"metadata": metadata, "spec": {"drivers": [{"name": DRIVER_NAME}]}}),
        );
    }

    fn plugin_options(&self) -> csi_identity::Options {
        let endpoint = Endpoint::from_path(self.directory.path().join("csi.sock")).unwrap();
        csi_identity::Options { endpoint, ..Default::default() }
    }

    fn start_driver(&self, name: &str, version: &str) -> RunningDriver {
        let plugin = Plugin::new(name, version).unwrap().node_id(NODE).unwrap();
        let plugin = plugin.volume_expansion(VolumeExpansion::Online);
        let readiness = plugin.readiness();
        let (keep_running, stopped) = oneshot::channel();
        let task =
            tokio::spawn(plugin.run_until(self.plugin_options(), async { _ = stopped.await }));
        RunningDriver { readiness, keep_running, task }
    }

    /// Starts csi-identity's agent, which runs beside a driver. The agent offers the driver to the
    /// kubelet for registration, writes the driver's version and readiness into an annotation of
    /// the CSINode, and removes the Node's `not-ready` taint.
    async fn start_agent(&self) -> RunningControllers {
        let (monitor, plugin, options, settings) = self.start_registrar().await;
        self.tasks.spawn(monitor, plugin, options, settings, &self.api.dialer())
    }

    /// Starts only the agent's registration, and returns the arguments for starting its other tasks.
    async fn start_registrar(&self) -> (Monitor, csi_identity::Options, Options, Settings) {
        let agent_options = AgentOptions {
            register: true,
            register_when: RegisterWhen::Serving,
            plugin_registration_path: self.directory.path().to_owned(),
            ..AgentOptions::default()
        };
        let plugin = csi_identity::Options { agent: agent_options, ..self.plugin_options() };
        let agent = Agent::bind(plugin.endpoint.clone(), plugin.agent.clone()).await.unwrap();
        let monitor = agent.monitor();
        tokio::spawn(agent.run_until(pending()));
        let options = Options {
            api_server: Some(FakeApiServer::config()),
            pod_name: Some("disk-x7k2p".to_owned()),
            ..Options::default()
        };
        let mut settings = Settings::default();
        settings.probe_interval = Duration::from_millis(100);
        settings.identity.publish_identity = true;
        settings.identity.startup_taint = Some(STARTUP_TAINT.to_owned());
        (monitor, plugin, options, settings)
    }

    /// Calls NotifyRegistrationStatus on the registration socket, as the kubelet does after it has
    /// registered the driver successfully.
    async fn confirm_registration(&self) {
        let socket = self.directory.path().join(format!("{DRIVER_NAME}-reg.sock"));
        eventually("the registration socket exists", || socket.exists()).await;
        let channel =
            Channel::new(Endpoint::from_path(socket).unwrap(), &ConnectOptions::default());
        let status = RegistrationStatus { plugin_registered: true, error: String::new() };
        RegistrationClient::new(channel).notify_registration_status(status).await.unwrap();
    }

    /// Returns all annotations of the CSINode.
    fn annotations(&self) -> Value {
        self.api.get("csinodes", NODE).unwrap()["metadata"]["annotations"].take()
    }

    /// Waits until the CSINode annotation that shows the driver's version and readiness contains
    /// `text`.
    async fn wait_for_annotation(&self, text: &str) {
        eventually(text, || {
            let annotations = self.annotations();
            annotations[IDENTITY_ANNOTATION]
                .as_str()
                .is_some_and(|identity| identity.contains(text))
        })
        .await;
    }

    /// Returns whether the driver's `not-ready` taint is gone from the Node, while the Node's other
    /// taint is still there.
    fn is_untainted(&self) -> bool {
        self.api.get("nodes", NODE).unwrap()["spec"]["taints"] == json!([{"key": "other"}])
    }
}

impl RunningDriver {
    async fn stop(self) {
        drop(self.keep_running);
        self.task.await.unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_csinode_annotation_shows_the_driver_version_and_readiness_and_is_removed_at_shutdown() {
    let node = TestNode::new();
    let driver = node.start_driver(DRIVER_NAME, "1.2.3");
    let agent = node.start_agent().await;
    node.wait_for_annotation(
        "version: 1.2.3\ncapabilities: VOLUME_EXPANSION_ONLINE\nreadiness: ready",
    )
    .await;
    node.wait_for_annotation("pod: default/disk-x7k2p").await;
    node.confirm_registration().await;
    node.wait_for_annotation("registration: registered").await;
    driver.readiness.set("array", Readiness::broken("down"));
    node.wait_for_annotation("down").await;
    node.api.inject_fault(InjectedFault {
        request: "PATCH csinodes",
        status: 409,
        times: 1,
        applies_request: false,
    });
    agent.stop().await;
    assert_eq!(node.annotations(), json!({"a": "b"}));
}

#[tokio::test(start_paused = true)]
async fn a_driver_that_restarts_with_another_version_or_name_gets_its_csinode_annotation_replaced()
{
    for (name, version) in [(DRIVER_NAME, "2.0.0"), ("other.acme.io", "1.2.3")] {
        let node = TestNode::new();
        let driver = node.start_driver(DRIVER_NAME, "1.2.3");
        let agent = node.start_agent().await;
        node.wait_for_annotation("version: 1.2.3").await;
        driver.stop().await;
        let _driver = node.start_driver(name, version);
        let key = IDENTITY_ANNOTATION.replace(DRIVER_NAME, name);
        eventually(version, || node.annotations()[&key].to_string().contains(version)).await;
        assert_eq!(node.annotations().as_object().unwrap().len(), 2);
        agent.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_drivers_csinode_annotation_is_kept_at_shutdown_if_another_process_has_overwritten_it()
{
    let node = TestNode::new();
    let _driver = node.start_driver(DRIVER_NAME, "1.2.3");
    let agent = node.start_agent().await;
    node.wait_for_annotation("waiting_for_kubelet").await;
    node.api.patch(
        "csinodes",
        NODE,
        &json!({"metadata": {"annotations": {IDENTITY_ANNOTATION: "successor"}}}),
    );
    agent.stop().await;
    assert_eq!(node.annotations()[IDENTITY_ANNOTATION], "successor");
}

#[tokio::test(start_paused = true)]
async fn annotating_the_csinode_and_removing_the_nodes_startup_taint_are_retried_after_a_403() {
    let node = TestNode::new();
    for request in ["WATCH csinodes", "PATCH csinodes", "GET nodes", "PATCH nodes"] {
        node.api.inject_fault(InjectedFault {
            request,
            status: 403,
            times: 1,
            applies_request: false,
        });
    }
    let _driver = node.start_driver(DRIVER_NAME, "1.2.3");
    let agent = node.start_agent().await;
    node.confirm_registration().await;
    node.wait_for_annotation("registration: registered").await;
    eventually("the taint is removed", || node.is_untainted()).await;
    agent.stop().await;
}

#[tokio::test]
async fn a_login_to_the_api_server_that_fails_at_startup_is_retried() {
    let node = TestNode::new();
    let credential_file = node.directory.path().join("answer");
    let exec = json!({"command": "cat", "args": [credential_file], "interactiveMode": "Never"});
    let config =
        crate::api_connection::listen_with_tls(node.api.dialer(), json!({"exec": exec})).await;
    let _driver = node.start_driver(DRIVER_NAME, "1.2.3");
    let (monitor, plugin, mut options, settings) = node.start_registrar().await;
    options.api_server = Some(config);
    let agent = csi_controllers::start_with(monitor, &plugin, options, settings).await.unwrap();
    assert_eq!(captured_log::count("cannot log in, retrying"), 1);
    std::fs::write(credential_file, json!({"status": {"token": "fresh"}}).to_string()).unwrap();
    node.confirm_registration().await;
    eventually("the taint is removed", || node.is_untainted()).await;
    agent.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_nodes_startup_taint_is_removed_only_when_the_driver_is_registered_and_ready() {
    let node = TestNode::new();
    let driver = node.start_driver(DRIVER_NAME, "1.2.3");
    let agent = node.start_agent().await;
    node.wait_for_annotation("readiness: ready").await;
    driver.readiness.set("array", Readiness::waiting("down"));
    node.wait_for_annotation("readiness: not_ready").await;
    node.confirm_registration().await;
    node.wait_for_annotation("registration: registered").await;
    node.api.end_watches(false);
    eventually("the Node is watched again", || node.api.request_count("WATCH nodes") > 1).await;
    assert_eq!(node.api.request_count("PATCH nodes"), 0);
    driver.readiness.set("array", Readiness::Ready);
    eventually("the taint is removed", || node.is_untainted()).await;
    agent.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_recreated_node_keeps_its_startup_taint_until_its_csinode_object_is_recreated_too() {
    let node = TestNode::new();
    let _driver = node.start_driver(DRIVER_NAME, "1.2.3");
    let agent = node.start_agent().await;
    node.confirm_registration().await;
    eventually("the taint is removed", || node.is_untainted()).await;
    node.put_node("second");
    let reason = "the startup taint stays: the CSINode belongs to an earlier Node";
    eventually(reason, || captured_log::count(reason) > 0).await;
    assert!(!node.is_untainted());
    node.put_csi_node("second");
    node.wait_for_annotation("registration: registered").await;
    eventually("the taint is removed again", || node.is_untainted()).await;
    agent.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_publish_identity_setting_removes_and_restores_the_drivers_csinode_annotation_at_runtime()
 {
    let node = TestNode::new();
    let _driver = node.start_driver(DRIVER_NAME, "1.2.3");
    let agent = node.start_agent().await;
    node.wait_for_annotation("version: 1.2.3").await;
    let mut settings = Settings::default();
    agent.update(&settings);
    eventually("the annotation is removed", || node.annotations()[IDENTITY_ANNOTATION].is_null())
        .await;
    settings.identity.publish_identity = true;
    agent.update(&settings);
    node.wait_for_annotation("version: 1.2.3").await;
    agent.stop().await;
}
