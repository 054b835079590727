//! Tests how the simulated kubelet treats correct and faulty drivers.

use std::future::pending;

use csi_identity::Endpoint;
use csi_proto::pluginregistration::v1::registration_server::{Registration, RegistrationServer};
use csi_proto::pluginregistration::v1::{
    InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse,
};
use csi_testkit::kubelet::{Event, Fault as KubeletFault, trace};
use csi_testkit::{FakePlugin, Fault, Node};
use grpc_socket::{BindOptions, Listener, ServeOptions, serve};
use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use crate::helpers::{WAIT_TIMEOUT, hide_stalls_from_timers};

const PLUGIN: &str = "disk.acme.io";

/// A registrar that serves a registration socket, and records the results that the kubelet sends.
#[derive(Debug)]
struct FakeRegistrar {
    results: watch::Receiver<Vec<RegistrationStatus>>,
    server: JoinSet<()>,
}

impl FakeRegistrar {
    fn start(node: &Node, info: PluginInfo) -> Self {
        let directory = node.options(PLUGIN).agent.plugin_registration_path;
        let endpoint = Endpoint::from_path(directory.join("test-reg.sock")).unwrap();
        let listener = Listener::bind(&endpoint, &BindOptions::default()).unwrap();
        let results = watch::Sender::default();
        let service = RegistrationService { info, results: results.clone() };
        let routes = Routes::new(RegistrationServer::new(service));
        let mut server = JoinSet::new();
        server.spawn(async {
            serve(listener, routes, ServeOptions::default(), pending()).await.unwrap();
        });
        Self { results: results.subscribe(), server }
    }

    async fn stop(mut self) {
        self.server.shutdown().await;
    }

    /// Waits for the first result that the kubelet sends. Returns its error, which is empty if the
    /// driver was registered.
    async fn first_result(&mut self) -> String {
        let results = self.results.wait_for(|results| !results.is_empty());
        let results = timeout(WAIT_TIMEOUT, results).await.unwrap().unwrap();
        assert_eq!(results[0].plugin_registered, results[0].error.is_empty());
        results[0].error.clone()
    }
}

/// The gRPC service of a [`FakeRegistrar`].
#[derive(Debug)]
struct RegistrationService {
    info: PluginInfo,
    results: watch::Sender<Vec<RegistrationStatus>>,
}

#[tonic::async_trait]
impl Registration for RegistrationService {
    async fn get_info(&self, _: Request<InfoRequest>) -> Result<Response<PluginInfo>, Status> {
        Ok(Response::new(self.info.clone()))
    }

    async fn notify_registration_status(
        &self,
        request: Request<RegistrationStatus>,
    ) -> Result<Response<RegistrationStatusResponse>, Status> {
        self.results.send_modify(|results| results.push(request.into_inner()));
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}

/// Returns a correct response to GetInfo for the test driver on this node.
fn plugin_info(node: &Node) -> PluginInfo {
    PluginInfo {
        r#type: "CSIPlugin".into(),
        name: PLUGIN.into(),
        endpoint: node.endpoint(PLUGIN).path().to_str().unwrap().into(),
        supported_versions: vec!["1.0.0".into()],
    }
}

fn event_names(events: &[Event]) -> Vec<&'static str> {
    events.iter().map(Event::name).collect()
}

#[tokio::test]
async fn the_simulated_kubelet_follows_a_driver_from_registration_through_a_kubelet_restart_to_deregistration()
 {
    hide_stalls_from_timers();
    let node = Node::start().await.unwrap();
    let _plugin = FakePlugin::start(&node.endpoint(PLUGIN), &[]).unwrap();
    let mut registrar = FakeRegistrar::start(&node, plugin_info(&node));
    assert_eq!(registrar.first_result().await, "");
    node.registered(PLUGIN).await.unwrap();

    let events = node.kubelet().events().borrow().clone();
    let expected =
        "started discovered dial GetInfo validated NodeGetInfo node csinode notified registered";
    assert_eq!(event_names(&events).join(" "), expected);
    assert!(
        trace(&events)
            .contains("kubelet->>plugin: NodeGetInfo\n    plugin-->>kubelet: node ID node-1")
    );
    let [object, csi_node] = node.kubelet().node().to_json();
    assert_eq!(object["metadata"]["labels"]["kubernetes.io/hostname"], "node-1");
    assert_eq!(object["metadata"]["labels"]["topology.acme.io/zone"], "z1");
    assert_eq!(
        csi_node["spec"]["drivers"],
        json!([{
            "name": PLUGIN,
            "nodeID": "node-1",
            "topologyKeys": ["topology.acme.io/zone"],
            "allocatable": {"count": 16},
        }])
    );

    // A restarted kubelet finds the driver again. The driver stays in the CSINode in the meantime.
    node.kubelet().restart();
    node.deregistered(PLUGIN).await.unwrap();
    assert!(node.kubelet().node().drivers.contains_key(PLUGIN));
    node.registered(PLUGIN).await.unwrap();

    drop(registrar);
    node.deregistered(PLUGIN).await.unwrap();
    assert!(node.kubelet().node().drivers.is_empty());
}

#[tokio::test]
async fn the_simulated_kubelet_refuses_an_invalid_driver_with_the_error_message_of_a_real_kubelet()
{
    type ChangeInfo = fn(&mut PluginInfo);
    hide_stalls_from_timers();
    let unchanged: ChangeInfo = |_| {};
    let cases: [(&[Fault], ChangeInfo, &str); 10] = [
        (&[Fault::LongNodeId], unchanged, "must be 256 characters or less"),
        (&[Fault::ReservedTopology], unchanged, "storage.kubernetes.io/zone"),
        (&[Fault::PlainTonic], unchanged, "does not accept a socket path as :authority"),
        (&[], |info| info.name.clear(), "driver name is empty"),
        (&[], |info| info.name = "disk..io".into(), "disk..io"),
        (&[], |info| info.r#type = "csi".into(), "no handler registered for plugin type: csi"),
        (&[], |info| info.endpoint.insert_str(0, "unix://"), "unix://"),
        (&[], |info| info.endpoint.push_str(".not"), ".not"),
        (&[], |info| info.supported_versions.clear(), "none of the versions specified"),
        (&[], |info| info.supported_versions = vec!["2.0.0".into()], "none of the versions"),
    ];
    for (faults, change, expected) in cases {
        // Version 1.25 is the last kubelet that sends the socket's path as `:authority` to drivers.
        let old = |options: &mut csi_testkit::kubelet::Options| {
            options.version = "1.25".parse().unwrap();
        };
        let node = Node::start_with(old).await.unwrap();
        let _plugin = FakePlugin::start(&node.endpoint(PLUGIN), faults).unwrap();
        let mut info = plugin_info(&node);
        change(&mut info);
        let mut registrar = FakeRegistrar::start(&node, info);
        let error = registrar.first_result().await;
        assert!(error.contains(expected), "expected {expected:?} in {error:?}");
        assert!(node.kubelet().node().drivers.is_empty());
    }
}

#[tokio::test]
async fn the_kubelet_refuses_to_register_a_driver_whose_topology_contradicts_a_node_label() {
    hide_stalls_from_timers();
    let node = Node::start_with(|options| {
        options.node_labels = [("topology.acme.io/zone".into(), "z2".into())].into();
    });
    let node = node.await.unwrap();
    let _plugin = FakePlugin::start(&node.endpoint(PLUGIN), &[]).unwrap();
    let error = FakeRegistrar::start(&node, plugin_info(&node)).first_result().await;
    assert!(error.contains("detected topology value collision"), "{error}");
}

#[tokio::test]
async fn kubelet_1_36_retries_a_failed_registration_but_kubelet_1_35_waits_for_a_new_socket() {
    hide_stalls_from_timers();
    for (version, retries) in [("1.35", false), ("1.36", true)] {
        let node = Node::start_with(|options| {
            options.version = version.parse().unwrap();
            options.faults = vec![KubeletFault::RefuseFirst(1)];
        });
        let node = node.await.unwrap();
        let _plugin = FakePlugin::start(&node.endpoint(PLUGIN), &[]).unwrap();
        let mut registrar = FakeRegistrar::start(&node, plugin_info(&node));
        assert!(registrar.first_result().await.contains("refused 1 of 1 times"));
        if !retries {
            let mut events = node.kubelet().events();
            let gave_up = events.wait_for(|events| event_names(events).contains(&"no_retry"));
            timeout(WAIT_TIMEOUT, gave_up).await.unwrap().unwrap();
            registrar.stop().await;
            registrar = FakeRegistrar::start(&node, plugin_info(&node));
        }
        node.registered(PLUGIN).await.unwrap();
        registrar.stop().await;
    }
}

#[tokio::test]
async fn the_simulated_kubelet_can_be_configured_to_never_send_the_registration_result_to_the_registrar()
 {
    hide_stalls_from_timers();
    for (fault, last) in
        [(KubeletFault::NeverNotify, "registered"), (KubeletFault::DropConnection, "next_retry")]
    {
        let node = Node::start_with(|options| options.faults = vec![fault]).await.unwrap();
        let _plugin = FakePlugin::start(&node.endpoint(PLUGIN), &[]).unwrap();
        let registrar = FakeRegistrar::start(&node, plugin_info(&node));
        let mut events = node.kubelet().events();
        let done = events.wait_for(|events| event_names(events).contains(&last));
        timeout(WAIT_TIMEOUT, done).await.unwrap().unwrap();
        assert!(registrar.results.borrow().is_empty());
    }
}
