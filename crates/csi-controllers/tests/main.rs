//! Tests the controllers between a fake driver and a fake API server.
//!
//! This file has the shared fixture `TestCluster`. A test prepares objects and faults, starts the
//! controllers, and then waits with `eventually` until the expected state appears.
//!
//! The tests run with `start_paused = true`, so the clock advances only when no task can continue.
//! After a sleep, the controllers have therefore done all work that was due earlier, on any
//! machine. That holds only for work that Tokio can see:
//!
//! - The controllers and both fakes run on the test's thread.
//! - The connections to the API server are in memory.
//! - The driver has a Unix socket, whose data is readable as soon as `write` returns. Tokio 1.54.1
//!   does not advance the clock while a readable socket wakes a task, but 1.53 did.
//!
//! A test with TCP, a child process or a thread calls `hold_clock`, or uses the real clock and only
//! waits for events.

#![allow(clippy::unwrap_used, reason = "clippy.toml allows it only inside test functions")]
#![allow(clippy::disallowed_types, reason = "users of `connect` have the Api of kube")]

mod api_connection;
mod api_server_outages;
mod attachments;
mod blocked_objects;
mod broken_responses;
mod broken_snapshot_api;
mod captured_log;
mod deletion;
mod driver_outages;
mod driver_proxy;
mod driver_restarts;
mod expansion;
mod fake_api_server;
mod fake_driver;
mod fault_ledger;
mod finished_objects;
mod gate_after_restarts;
mod group_snapshots;
mod imported_volumes;
mod in_tree_migration;
mod late_capabilities;
mod late_watches;
mod leader_election;
mod local_volumes;
mod logged_states;
mod missing_apis;
mod node_status;
mod probe_errors;
mod provisioning;
mod replaced_objects;
mod retries;
mod running_controllers;
mod settings;
mod shared_volumes;
mod snapshots;
mod source_protection;
mod status_causes;
mod stored_data;
mod tenant_isolation;
mod undeclared_controller_service;
mod unfinished_volumes;
mod webhooks;

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc;
use std::time::Duration;

use clap::{Args, FromArgMatches};
use csi_controllers::test_support::Dialer;
use csi_controllers::{ClusterOptions, Controller, Options, Settings};
use csi_identity::{Agent, AgentOptions, ControllerCapability, Endpoint, Metrics, Monitor};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use crate::fake_api_server::{CrashPoint, FakeApiServer};
use crate::fake_driver::FakeDriver;
use crate::running_controllers::{ControllerTasks, RunningControllers};

const SELECTED_NODE_ANNOTATION: &str = "volume.kubernetes.io/selected-node";
/// The longest time that a test waits for a condition or for a call.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of bytes that the path of a test's socket can add to `TMPDIR`.
const SOCKET_PATH_LEN: usize = 60;

/// A fake API server, a fake driver on `node-1`, and the configuration of the controllers that
/// connect them. The cluster has the StorageClass `disk`.
struct TestCluster {
    tasks: ControllerTasks,
    api: FakeApiServer,
    /// The function through which the controllers reach their API server.
    dialer: Dialer,
    driver: FakeDriver,
    /// The options that tell the controllers where the driver's socket is.
    plugin_options: csi_identity::Options,
    options: Options,
    settings: Settings,
    /// The temporary directory for the driver's socket and for the files in which the provisioner
    /// saves its CreateVolume requests.
    directory: TempDir,
    /// The handle that keeps the fake driver running. Dropping or replacing it stops the driver.
    stop_driver: oneshot::Sender<()>,
}

impl TestCluster {
    /// Starts the fake API server and the fake driver, and configures a provisioner for local
    /// volumes. The controllers do not run until the test starts them.
    async fn start() -> Self {
        Self::start_with_capabilities(&[]).await
    }

    /// Starts a test cluster whose driver has these controller capabilities in addition to its
    /// default capabilities.
    async fn start_with_capabilities(capabilities: &[ControllerCapability]) -> Self {
        let directory = temp_dir();
        let api = FakeApiServer::new();
        let socket = directory.path().join("csi.sock");
        let (driver, stop_driver) = FakeDriver::start(&socket, capabilities);
        // A driver that starts after the controllers counts as recovered, which ends all backoffs.
        eventually("the driver listens", || socket.exists()).await;
        let endpoint = Endpoint::from_path(&socket).unwrap();
        let plugin_options = csi_identity::Options { endpoint, ..Default::default() };
        let controllers = vec![Controller::Provisioner];
        let options = Options {
            controllers,
            api_server: Some(FakeApiServer::config()),
            state_dir: Some(directory.path().to_owned()),
            ..Options::default()
        };
        let cluster = Self {
            tasks: ControllerTasks::default(),
            dialer: api.dialer(),
            api,
            driver,
            plugin_options,
            options,
            settings: Settings::default(),
            directory,
            stop_driver,
        };
        cluster.api.put(
            "storageclasses",
            json!({
                "metadata": {"name": "disk"},
                "provisioner": fake_driver::DRIVER_NAME,
                "reclaimPolicy": "Delete",
                "volumeBindingMode": "WaitForFirstConsumer",
            }),
        );
        tokio::spawn(bind_pvcs(cluster.api.clone()));
        cluster
    }

    /// Replaces the fake driver with a driver that has this name and these additional capabilities.
    async fn replace_driver(&mut self, name: &str, capabilities: &[ControllerCapability]) {
        let socket = self.directory.path().join("other.sock");
        (self.driver, self.stop_driver) = FakeDriver::start_with_name(name, &socket, capabilities);
        eventually("the driver listens", || socket.exists()).await;
        self.plugin_options.endpoint = Endpoint::from_path(&socket).unwrap();
    }

    /// Configures the controllers for the volumes of all nodes, instead of the local volumes of one.
    fn manage_all_nodes(&mut self) {
        self.options.state_dir = None;
        self.options.cluster = Some(ClusterOptions {
            strict_topology: true,
            // The namespace would otherwise come from the environment.
            leader_election_namespace: Some("default".to_owned()),
            ..Default::default()
        });
    }

    /// Replaces the controllers' settings with the settings from these space-separated command-line
    /// flags.
    fn set_flags(&mut self, flags: &str) {
        let command = Settings::augment_args(clap::Command::new("").no_binary_name(true));
        let matches = command.try_get_matches_from(flags.split(' ')).unwrap();
        self.settings = Settings::from_arg_matches(&matches).unwrap();
    }

    /// Starts the controllers in a task.
    fn run_controllers(&self) -> RunningControllers {
        self.run_with_monitor(Monitor::new(
            self.plugin_options.endpoint.clone(),
            TEST_TIMEOUT,
            Metrics::default(),
        ))
    }

    /// Starts the controllers together with an HTTP server for health checks and metrics, which
    /// csi-identity's `Agent` provides. Returns the address of that server.
    async fn run_with_agent(&self) -> AgentHttpEndpoint {
        let http_endpoint = Some("127.0.0.1:0".into());
        let options = AgentOptions { http_endpoint, ..AgentOptions::default() };
        let agent = Agent::bind(self.plugin_options.endpoint.clone(), options).await.unwrap();
        let address = agent.http_address().unwrap();
        self.run_with_monitor(agent.monitor());
        tokio::spawn(agent.run_until(std::future::pending()));
        AgentHttpEndpoint(address)
    }

    /// Starts the controllers in a task, and lets them use `monitor` to check whether the driver is
    /// ready.
    fn run_with_monitor(&self, monitor: Monitor) -> RunningControllers {
        let plugin_options = self.plugin_options.clone();
        let options = self.options.clone();
        let settings = self.settings.clone();
        self.tasks.spawn(monitor, plugin_options, options, settings, &self.dialer)
    }

    /// Waits until the controllers have received all changes of a resource, and then gives them four
    /// seconds of the paused clock. A test can then assert that they have not acted.
    async fn let_controllers_react_to(&self, plural: &str) {
        eventually(&format!("a watch sends all {plural}"), || self.api.has_sent_changes(plural))
            .await;
        sleep(Duration::from_secs(4)).await;
    }

    /// Creates a PVC of 1 GiB for which the scheduler has selected `node-1`. `spec_overrides` sets
    /// or replaces fields of the PVC's spec.
    fn create_pvc(&self, name: &str, spec_overrides: &[(&str, Value)]) {
        let mut spec = json!({
            "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "1Gi"}},
            "storageClassName": "disk",
        });
        for (key, value) in spec_overrides {
            spec[*key] = value.clone();
        }
        let annotations = json!({
            "volume.kubernetes.io/storage-provisioner": fake_driver::DRIVER_NAME,
            "volume.kubernetes.io/selected-node": "node-1",
        });
        let metadata = json!({"namespace": "default", "name": name, "annotations": annotations});
        self.api.put("persistentvolumeclaims", json!({"metadata": metadata, "spec": spec}));
    }

    fn delete_pvc(&self, name: &str) {
        self.api.delete("persistentvolumeclaims", name);
    }

    /// Deletes the cluster's only PVC, waits until its PV is deleted, and asserts that the driver
    /// has no volume left.
    async fn delete_pvc_and_wait(&self, name: &str) {
        self.delete_pvc(name);
        eventually("all PVs are deleted", || self.api.list("persistentvolumes").is_empty()).await;
        assert_eq!(self.driver.volume_ids().len(), 0);
    }

    fn is_bound(&self, pvc_name: &str) -> bool {
        let pvc = self.api.get("persistentvolumeclaims", pvc_name);
        pvc.is_some_and(|pvc| pvc["status"]["phase"] == "Bound")
    }

    /// Returns the messages of all Kubernetes events that have this reason.
    fn event_messages(&self, reason: &str) -> Vec<String> {
        let mut events = self.api.list("events");
        events.retain(|event| event["reason"] == reason);
        events.iter().map(|event| event["message"].as_str().unwrap().to_owned()).collect()
    }

    /// Waits until an event with this reason has a message that contains `text`.
    async fn wait_for_event(&self, reason: &str, text: &str) {
        eventually(&format!("{reason}: {text}"), || {
            self.event_messages(reason).concat().contains(text)
        })
        .await;
    }

    /// Returns the PVC with this name, or JSON null if the PVC does not exist.
    fn pvc(&self, name: &str) -> Value {
        self.api.get("persistentvolumeclaims", name).unwrap_or_default()
    }

    /// Returns the value of a PVC's `selected-node` annotation, or JSON null if the PVC has none.
    fn selected_node(&self, pvc_name: &str) -> Value {
        self.pvc(pvc_name)["metadata"]["annotations"][SELECTED_NODE_ANNOTATION].take()
    }

    /// Sets or removes a PVC's `selected-node` annotation, as the scheduler does.
    fn select_node(&self, pvc_name: &str, node: Option<&str>) {
        let patch = json!({"metadata": {"annotations": {SELECTED_NODE_ANNOTATION: node}}});
        self.api.patch("persistentvolumeclaims", pvc_name, &patch);
    }

    /// Adds a Node and a CSINode on which the driver is registered. `zone` is the Node's value for
    /// the driver's topology key.
    fn add_node(&self, name: &str, zone: &str) {
        let key = fake_driver::TOPOLOGY_KEY;
        let node_id = format!("id of {name}");
        self.api.put("nodes", json!({"metadata": {"name": name, "labels": {key: zone}}}));
        let drivers =
            json!([{"name": fake_driver::DRIVER_NAME, "nodeID": node_id, "topologyKeys": [key]}]);
        self.api.put("csinodes", json!({"metadata": {"name": name}, "spec": {"drivers": drivers}}));
    }

    /// Returns the number of files in the provisioner's state directory. Each file stands for a
    /// CreateVolume call whose outcome is not known yet.
    fn unfinished_volume_count(&self) -> usize {
        std::fs::read_dir(self.directory.path().join("unfinished-volumes")).unwrap().count()
    }
}

/// The address of the HTTP server that serves the controllers' health checks and metrics.
struct AgentHttpEndpoint(SocketAddr);

impl AgentHttpEndpoint {
    /// Sends a GET request, and returns the whole HTTP response, including the status line.
    async fn get(&self, path: &str) -> String {
        let address = self.0;
        let request = format!("GET {path} HTTP/1.0\r\n\r\n");
        // A paused clock waits for a blocking task, but not for TCP.
        let response = spawn_blocking(move || {
            let mut connection = TcpStream::connect(address).unwrap();
            connection.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
            connection.write_all(request.as_bytes()).unwrap();
            let mut response = String::new();
            connection.read_to_string(&mut response).unwrap();
            response
        });
        response.await.unwrap()
    }

    /// Requests `path` repeatedly until the response contains `text`.
    async fn wait_for(&self, path: &str, text: &str) {
        let check = async {
            while !self.get(path).await.contains(text) {
                sleep(Duration::from_millis(500)).await;
            }
        };
        timeout(TEST_TIMEOUT, check)
            .await
            .unwrap_or_else(|_| panic!("not in time: {text} at {path}"));
    }
}

/// Binds and releases PVs in an endless loop, as the kube-controller-manager does.
async fn bind_pvcs(api: FakeApiServer) {
    let mut changes = api.subscribe_to_changes();
    loop {
        for pv in api.list("persistentvolumes") {
            bind_or_release_pv(&api, &pv);
        }
        changes.changed().await.unwrap();
        // As in a real cluster, the controllers see a new PV before it is bound.
        sleep(Duration::from_millis(5)).await;
    }
}

/// Binds a PV to the PVC in its `claimRef`. Releases the PV instead if that PVC no longer exists,
/// or is bound to another PV.
fn bind_or_release_pv(api: &FakeApiServer, pv: &Value) {
    let claim_ref = &pv["spec"]["claimRef"];
    let Some(pvc_name) = claim_ref["name"].as_str() else { return };
    let pvc = api.get("persistentvolumeclaims", pvc_name);
    let pvc = pvc.filter(|pvc| {
        let bound_to = &pvc["spec"]["volumeName"];
        let can_bind = bound_to.is_null() || *bound_to == pv["metadata"]["name"];
        pvc["metadata"]["uid"] == claim_ref["uid"] && can_bind
    });
    let phase = if pvc.is_some() { "Bound" } else { "Released" };
    let pv_name = pv["metadata"]["name"].as_str().unwrap();
    if pv["status"]["phase"] != phase {
        api.patch("persistentvolumes", pv_name, &json!({"status": {"phase": phase}}));
    }
    if let Some(pvc) = pvc
        && pvc["spec"]["volumeName"].is_null()
    {
        let bound = json!({
            "metadata": {"annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
            "spec": {"volumeName": pv_name},
            "status": {"phase": "Bound"},
        });
        api.patch("persistentvolumeclaims", pvc["metadata"]["name"].as_str().unwrap(), &bound);
    }
}

/// Checks that the controllers finish their work even if they crash at any one of their API
/// requests.
///
/// For each request, this function gets a new cluster from `prepare`, crashes the controllers at
/// that request, restarts them, and waits until `is_done` is true. It does so twice: once the API
/// server ignores the request, and once it carries out the request but the response is lost.
async fn crash_at_each_request(
    prepare: impl AsyncFn() -> TestCluster,
    is_done: impl Fn(&TestCluster) -> bool,
) {
    for applies_last_request in [false, true] {
        for requests in 1.. {
            let cluster = prepare().await;
            cluster.api.set_crash_point(Some(CrashPoint {
                remaining_requests: requests,
                applies_last_request,
            }));
            let controllers = cluster.run_controllers();
            let is_crashed_or_done = || cluster.api.has_crashed() || is_done(&cluster);
            eventually("the controllers crash or finish", is_crashed_or_done).await;
            controllers.abort();
            if !cluster.api.has_crashed() {
                assert!(requests > 2, "the controllers have done nothing");
                break;
            }
            cluster.api.set_crash_point(None);
            let controllers = cluster.run_controllers();
            eventually(&format!("recovery from a crash at request {requests}"), || {
                is_done(&cluster)
            })
            .await;
            controllers.abort();
        }
    }
}

/// Creates a temporary directory that can contain sockets.
fn temp_dir() -> TempDir {
    tempfile::tempdir_in(grpc_socket::temp_dir(SOCKET_PATH_LEN)).unwrap()
}

/// Keeps the paused clock from advancing by itself, until the result is dropped or
/// [`TEST_TIMEOUT`] has really passed. Tokio does that while a blocking task runs.
fn hold_clock() -> mpsc::Sender<()> {
    let (hold, released) = mpsc::channel();
    spawn_blocking(move || released.recv_timeout(TEST_TIMEOUT));
    hold
}

/// Polls until `condition` is true. Panics with `description` if that takes longer than
/// [`TEST_TIMEOUT`].
async fn eventually(description: &str, mut condition: impl FnMut() -> bool) {
    let check = async {
        while !condition() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TEST_TIMEOUT, check).await.unwrap_or_else(|_| panic!("not in time: {description}"));
}

/// Guards the assumption of all other tests against a change in Tokio.
#[tokio::test(start_paused = true)]
async fn calls_to_the_driver_and_the_api_server_take_no_time_on_the_paused_clock() {
    let cluster = shared_volumes::start_with_attachment().await;
    cluster.run_controllers();
    cluster.let_controllers_react_to("volumeattachments").await;
    cluster.api.delete("volumeattachments", "a");
    sleep(Duration::from_millis(1)).await;
    assert_eq!(cluster.driver.unpublish_calls().len(), 1);
    assert!(cluster.api.list("volumeattachments").is_empty());
}
