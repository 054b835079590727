//! Tests of a `Plugin`'s identity, capabilities and node information, and of the example programs.

use std::process::{Child, Command, ExitStatus};

use csi_identity::proto::csi::v1::controller_client::ControllerClient;
use csi_identity::proto::csi::v1::controller_server::Controller;
use csi_identity::proto::csi::v1::group_controller_server::GroupController;
use csi_identity::proto::csi::v1::node_client::NodeClient;
use csi_identity::proto::csi::v1::node_server::{Node, NodeServer};
use csi_identity::proto::csi::v1::snapshot_metadata_server::SnapshotMetadata;
use csi_identity::proto::csi::v1::*;
use csi_identity::{Client, Endpoint, Options, Readiness, Service, VolumeExpansion};
use grpc_socket::Channel;
use rustix::process::{Pid, Signal, kill_process};
use tonic::{Code, Request, Response, Status};

use crate::{
    RunningPlugin, TEST_TIMEOUT, eventually, new_plugin, reserve_port, temp_dir, wait_until,
};

/// A driver whose storage services return UNIMPLEMENTED for every call.
struct EmptyDriver;

impl Controller for EmptyDriver {}
impl GroupController for EmptyDriver {}
impl Node for EmptyDriver {}
impl SnapshotMetadata for EmptyDriver {}

#[tokio::test]
async fn a_plugin_with_two_services_of_the_same_kind_fails_to_start() {
    let health_service = tonic_health::server::health_reporter().1;
    for (plugin, name) in [
        (new_plugin().service(health_service).grpc_health(), "grpc.health.v1.Health"),
        (new_plugin().service(NodeServer::new(EmptyDriver)).node_id("node-1").unwrap(), "Node"),
        (new_plugin().node(EmptyDriver).node(EmptyDriver), "Node"),
        (
            new_plugin().group_controller(EmptyDriver).group_controller(EmptyDriver),
            "GroupController",
        ),
        (
            new_plugin().snapshot_metadata(EmptyDriver).snapshot_metadata(EmptyDriver),
            "SnapshotMetadata",
        ),
    ] {
        let error = plugin.run_until(Options::default(), async {}).await.unwrap_err();
        assert_eq!(error.to_string(), format!("invalid service {name:?}: expected one, got two"));
    }
}

#[tokio::test]
async fn get_plugin_info_and_probe_return_the_name_version_and_readiness_that_the_driver_has_set() {
    let plugin = new_plugin().manifest("url", "https://acme.io").unwrap();
    let readiness = plugin.readiness();
    let plugin = RunningPlugin::start(plugin);
    let info = plugin.client.plugin_info().await.unwrap();
    assert_eq!((&*info.name, &*info.vendor_version), ("disk.acme.io", "1.2.3"));
    assert_eq!(info.manifest["url"], "https://acme.io");

    assert_eq!(plugin.client.probe().await.unwrap(), Some(true));
    readiness.set("driver", Readiness::waiting("reading volumes"));
    assert_eq!(plugin.client.probe().await.unwrap(), Some(false));
    readiness.set("driver", Readiness::broken("no volumes"));
    let error = plugin.client.probe().await.unwrap_err();
    assert_eq!(error.to_string(), "FAILED_PRECONDITION: NOT_READY: driver: no volumes");
    plugin.stop().await;
}

#[tokio::test]
async fn get_plugin_capabilities_lists_the_services_topology_and_expansion_that_the_driver_has_declared()
 {
    use plugin_capability::{Type, service, volume_expansion};
    for (plugin, expected) in [
        (new_plugin(), &[][..]),
        (new_plugin().node(EmptyDriver), &[]),
        (
            new_plugin().node(EmptyDriver).served_elsewhere(Service::Controller),
            &["CONTROLLER_SERVICE"],
        ),
        (
            new_plugin().controller(EmptyDriver).volume_expansion(VolumeExpansion::Online),
            &["CONTROLLER_SERVICE", "ONLINE"],
        ),
        (
            new_plugin().group_controller(EmptyDriver).snapshot_metadata(EmptyDriver),
            &["GROUP_CONTROLLER_SERVICE", "SNAPSHOT_METADATA_SERVICE"],
        ),
        (
            new_plugin().node(EmptyDriver).topology("topology.acme.io/zone", "z1").unwrap(),
            &["VOLUME_ACCESSIBILITY_CONSTRAINTS"],
        ),
        (
            new_plugin().controller(EmptyDriver).accessibility_constraints(),
            &["CONTROLLER_SERVICE", "VOLUME_ACCESSIBILITY_CONSTRAINTS"],
        ),
    ] {
        let response = RunningPlugin::start(plugin).client.capabilities().await.unwrap();
        let names =
            response.capabilities.iter().map(|capability| match capability.r#type.unwrap() {
                Type::Service(service) => {
                    service::Type::try_from(service.r#type).unwrap().as_str_name()
                }
                Type::VolumeExpansion(expansion) => {
                    volume_expansion::Type::try_from(expansion.r#type).unwrap().as_str_name()
                }
            });
        assert_eq!(names.collect::<Vec<_>>(), expected);
    }
}

/// A Node service that implements NodeGetInfo itself, and returns the node ID `own`.
struct NodeWithOwnId;

#[tonic::async_trait]
impl Node for NodeWithOwnId {
    async fn node_get_info(
        &self,
        _: Request<NodeGetInfoRequest>,
    ) -> Result<Response<NodeGetInfoResponse>, Status> {
        Ok(Response::new(NodeGetInfoResponse { node_id: "own".into(), ..Default::default() }))
    }
}

#[tokio::test]
async fn node_get_info_returns_the_configured_node_id_unless_the_driver_implements_the_rpc_itself()
{
    let declared = || {
        let plugin = new_plugin().node_id("node-1").unwrap().max_volumes(16);
        plugin.topology("topology.acme.io/zone", "z1").unwrap()
    };
    for (plugin, node_id) in [
        (declared(), Ok("node-1")),
        (declared().node(EmptyDriver), Ok("node-1")),
        (declared().node(NodeWithOwnId), Ok("own")),
        (new_plugin(), Err(Code::Unimplemented)),
        (new_plugin().node(EmptyDriver), Err(Code::FailedPrecondition)),
    ] {
        let plugin = RunningPlugin::start(plugin);
        match (plugin.client.node_info().await, node_id) {
            (Ok(info), Ok(node_id)) => {
                assert_eq!(info.node_id, node_id);
                if node_id == "node-1" {
                    assert_eq!(info.max_volumes_per_node, 16);
                    let topology = info.accessible_topology.unwrap();
                    assert_eq!(topology.segments["topology.acme.io/zone"], "z1");
                }
            }
            (Err(csi_identity::CallError::Status(status)), Err(code)) => {
                assert_eq!(status.code(), code);
            }
            (response, _) => panic!("{response:?}"),
        }
    }
}

#[tokio::test]
async fn driver_with_node_local_volumes_gets_its_node_id_as_a_topology_segment_unless_it_already_has_one()
 {
    let zone = || new_plugin().topology("acme.io/zone", "z1").unwrap();
    for (plugin, expected) in [
        (new_plugin(), vec!["topology.disk.acme.io/node"]),
        (zone(), vec!["acme.io/node", "acme.io/zone"]),
        (zone().topology("acme.io/host", "node-1").unwrap(), vec!["acme.io/host", "acme.io/zone"]),
    ] {
        let plugin = RunningPlugin::start(plugin.local_volumes().node_id("node-1").unwrap());
        let topology = plugin.client.node_info().await.unwrap().accessible_topology.unwrap();
        let mut keys = Vec::from_iter(topology.segments.into_keys());
        keys.sort();
        assert_eq!(keys, expected);
    }
}

#[tokio::test]
async fn an_additional_non_csi_grpc_service_responds_even_while_the_driver_is_not_ready() {
    let (_, service) = tonic_health::server::health_reporter();
    let starting = new_plugin().check("never", csi_identity::Check::path("/nonexistent"));
    let plugin = RunningPlugin::start(starting.gate_on_readiness().service(service));
    let channel = grpc_socket::Channel::new(plugin.endpoint.clone(), &Default::default());
    let mut client = tonic_health::pb::health_client::HealthClient::new(channel);
    client.check(tonic_health::pb::HealthCheckRequest::default()).await.unwrap();
    assert_eq!(plugin.client.probe().await.unwrap(), Some(false));
}

#[tokio::test]
async fn running_a_driver_with_an_invalid_node_id_fails_before_its_socket_is_created() {
    let directory = temp_dir();
    let endpoint = Endpoint::from_path(directory.path().join("csi.sock")).unwrap();
    for (plugin, node_id, expected) in [
        (new_plugin(), "", "invalid node ID \"\": expected 1 to 256 bytes"),
        (new_plugin().local_volumes(), "node 1", "invalid topology value \"node 1\""),
    ] {
        let options = Options {
            endpoint: endpoint.clone(),
            node_id: Some(node_id.into()),
            ..Options::default()
        };
        let error = plugin.run_until(options, async {}).await.unwrap_err();
        assert!(error.to_string().starts_with(expected), "{error}");
        assert!(!endpoint.path().exists());
    }
}

#[tokio::test]
async fn driver_starts_even_if_its_topology_is_missing_or_uses_a_key_that_kubernetes_reserves() {
    let reserved = new_plugin().topology("topology.kubernetes.io/protocol.iscsi", "csi.huawei.com");
    for plugin in [new_plugin().accessibility_constraints(), reserved.unwrap()] {
        let plugin = RunningPlugin::start(plugin.node_id("node-1").unwrap());
        assert_eq!(plugin.client.node_info().await.unwrap().node_id, "node-1");
        plugin.stop().await;
    }
}

#[tokio::test]
async fn unready_driver_with_gate_on_readiness_set_rejects_create_and_publish_but_allows_cleanup_rpcs()
 {
    let plugin = new_plugin().controller(EmptyDriver).node(EmptyDriver).gate_on_readiness();
    let readiness = plugin.readiness();
    let plugin = RunningPlugin::start(plugin);
    let channel = Channel::new(plugin.endpoint.clone(), &Default::default());
    let mut controller = ControllerClient::new(channel.clone());
    let mut node = NodeClient::new(channel);
    for (readiness_now, gated_code) in [
        (Readiness::Ready, Code::Unimplemented),
        (Readiness::waiting("reading volumes"), Code::Unavailable),
        (Readiness::broken("no volumes"), Code::Unavailable),
    ] {
        readiness.set("driver", readiness_now);
        // UNIMPLEMENTED means that the call has passed the gate and has reached the driver.
        for (response, expected) in [
            (controller.create_volume(CreateVolumeRequest::default()).await.err(), gated_code),
            (node.node_publish_volume(NodePublishVolumeRequest::default()).await.err(), gated_code),
            (
                node.node_unpublish_volume(NodeUnpublishVolumeRequest::default()).await.err(),
                Code::Unimplemented,
            ),
            (
                node.node_unstage_volume(NodeUnstageVolumeRequest::default()).await.err(),
                Code::Unimplemented,
            ),
            (
                node.node_get_capabilities(NodeGetCapabilitiesRequest::default()).await.err(),
                Code::Unimplemented,
            ),
            (
                node.node_get_volume_health(NodeGetVolumeHealthRequest::default()).await.err(),
                Code::Unimplemented,
            ),
            (
                controller
                    .controller_list_volume_health(ControllerListVolumeHealthRequest::default())
                    .await
                    .err(),
                Code::Unimplemented,
            ),
        ] {
            assert_eq!(response.unwrap().code(), expected);
        }
        node.node_get_storage_health(NodeGetStorageHealthRequest::default()).await.unwrap();
    }
}

/// A running example program. Dropping this value kills the process, so that a failed test leaves
/// no process behind.
struct ExampleProcess(Child);

impl ExampleProcess {
    /// Starts the already built example with this name. `configure` adds its arguments or
    /// environment.
    fn start(name: &str, configure: impl FnOnce(&mut Command) -> &mut Command) -> Self {
        let test_binary = std::env::current_exe().unwrap();
        // Cargo does not promise how deep in the profile's directory a test binary is.
        let program = test_binary
            .ancestors()
            .map(|directory| directory.join("examples").join(name))
            .find(|program| program.is_file())
            .unwrap_or_else(|| panic!("build the example {name} first"));
        Self(configure(Command::new(program).env_clear()).spawn().unwrap())
    }

    /// Sends SIGTERM to the example, and waits for its exit status.
    async fn terminate(mut self) -> ExitStatus {
        kill_process(Pid::from_child(&self.0), Signal::TERM).unwrap();
        eventually(async || self.0.try_wait().unwrap()).await
    }
}

impl Drop for ExampleProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs `examples/driver.rs`, which is on the front page of the documentation.
#[tokio::test]
async fn example_program_of_a_full_driver_serves_grpc_calls_and_removes_its_sockets_after_sigterm()
{
    let directory = temp_dir();
    let endpoint = Endpoint::from_path(directory.path().join("csi.sock")).unwrap();
    let array = reserve_port();
    let driver = ExampleProcess::start("driver", |command| {
        command
            .args(["--array", &array.local_addr().unwrap().to_string()])
            .args(["--node-id", "node-1", "--endpoint", &endpoint.to_string()])
            .args(["--register", "--register-when", "serving", "--plugin-registration-path"])
            .arg(directory.path())
            .arg("--data-dir")
            .arg(directory.path().join("data"))
    });

    let client = Client::new(endpoint.clone(), TEST_TIMEOUT);
    let info = eventually(async || client.plugin_info().await.ok()).await;
    assert_eq!(info.name, "disk.acme.io");
    assert_eq!(client.node_info().await.unwrap().node_id, "node-1");
    // The driver is not ready, because no server listens at the address of the example's array.
    assert_eq!(client.probe().await.unwrap(), Some(false));
    let registration = directory.path().join("disk.acme.io-reg.sock");
    wait_until(async || registration.exists()).await;

    let status = driver.terminate().await;
    assert!(status.success(), "{status}");
    assert!(!endpoint.path().exists() && !registration.exists());
}

#[tokio::test]
async fn example_program_of_the_identity_service_returns_the_responses_that_the_tutorial_shows() {
    let directory = temp_dir();
    let endpoint = Endpoint::from_path(directory.path().join("csi.sock")).unwrap();
    let plugin = ExampleProcess::start("identity", |command| {
        command.env("CSI_ENDPOINT", endpoint.to_string())
    });

    let client = Client::new(endpoint, TEST_TIMEOUT);
    wait_until(async || matches!(client.probe().await, Ok(Some(true)))).await;
    let info = client.plugin_info().await;
    let response = client.capabilities().await;
    assert!(plugin.terminate().await.success());

    let info = info.unwrap();
    assert_eq!((&*info.name, &*info.vendor_version), ("disk.acme.io", "1.2.3"));
    let service = plugin_capability::Service {
        r#type: plugin_capability::service::Type::ControllerService.into(),
    };
    let controller = PluginCapability { r#type: Some(plugin_capability::Type::Service(service)) };
    assert_eq!(response.unwrap().capabilities, [controller]);
}
