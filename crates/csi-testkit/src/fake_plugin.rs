//! A small driver with optional faults, for tests of tools that call drivers.

use std::future::pending;
use std::io;
use std::time::Duration;

use csi_identity::Endpoint;
use csi_proto::csi::v1::controller_server::{Controller, ControllerServer};
use csi_proto::csi::v1::identity_server::{Identity, IdentityServer};
use csi_proto::csi::v1::node_server::{Node, NodeServer};
use csi_proto::csi::v1::plugin_capability::{Service, Type, service::Type as Capability};
use csi_proto::csi::v1::{
    ControllerGetCapabilitiesRequest, ControllerGetCapabilitiesResponse,
    GetPluginCapabilitiesRequest, GetPluginCapabilitiesResponse, GetPluginInfoRequest,
    GetPluginInfoResponse, NodeGetCapabilitiesRequest, NodeGetCapabilitiesResponse,
    NodeGetInfoRequest, NodeGetInfoResponse, PluginCapability, ProbeRequest, ProbeResponse,
    Topology, ValidateVolumeCapabilitiesRequest, ValidateVolumeCapabilitiesResponse,
};
use futures_util::stream;
use grpc_socket::{BindOptions, Listener, ServeOptions};
use tokio::io::copy_bidirectional;
use tokio::net::UnixListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

/// A deliberate bug that a [`FakePlugin`] can have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The Identity service returns UNIMPLEMENTED.
    NoIdentity,
    /// GetPluginInfo returns an empty name.
    EmptyName,
    /// GetPluginInfo takes a little more than one second, which is the timeout of
    /// node-driver-registrar.
    SlowInfo,
    /// GetPluginCapabilities declares volume topology, but NodeGetInfo returns no topology.
    NoTopology,
    /// Probe returns INTERNAL.
    ProbeFails,
    /// Probe never returns.
    ProbeHangs,
    /// Probe returns `ready: false`.
    NotReady,
    /// NodeGetInfo returns a node ID of 257 bytes, which is one more than the API server accepts.
    LongNodeId,
    /// NodeGetInfo returns a topology key that the API server refuses.
    ReservedTopology,
    /// The driver serves a Controller service and does not declare it.
    UndeclaredController,
    /// The driver exits when its first client disconnects. This fault has an effect only if it is
    /// passed to [`FakePlugin::start`].
    DiesWithFirstClient,
    /// The driver is a plain tonic server, which resets calls that have the socket's path as
    /// `:authority`. This fault has an effect only if it is passed to [`FakePlugin::start`].
    PlainTonic,
}

/// A running fake driver with an Identity service and a Node service. Its name is `disk.acme.io`,
/// its version is 1.2.3, and its node ID is `node-1`. Dropping the value stops the driver.
///
/// ```
/// use csi_testkit::{FakePlugin, Fault};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> std::io::Result<()> {
/// # let directory = tempfile::tempdir_in(grpc_socket::temp_dir(100))?;
/// # let socket = directory.path().join("csi.sock");
/// # let endpoint = csi_identity::Endpoint::from_path(socket).unwrap();
/// let plugin = FakePlugin::start(&endpoint, &[Fault::NotReady])?;
/// // Check here that your tool waits for the driver.
/// plugin.set_faults(&[]);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct FakePlugin {
    faults: watch::Sender<Vec<Fault>>,
    server: JoinSet<()>,
}

impl FakePlugin {
    /// Starts a driver with these faults. With an empty list, the driver behaves correctly.
    ///
    /// # Errors
    ///
    /// Fails if the socket cannot be bound.
    pub fn start(endpoint: &Endpoint, faults: &[Fault]) -> io::Result<Self> {
        let service = FakeService { faults: watch::Sender::new(faults.to_vec()) };
        let routes = Routes::new(IdentityServer::new(service.clone()))
            .add_service(NodeServer::new(service.clone()))
            .add_service(ControllerServer::new(service.clone()));
        let mut server = JoinSet::new();
        if service.has_fault(Fault::PlainTonic) || service.has_fault(Fault::DiesWithFirstClient) {
            let listener = UnixListener::bind(endpoint.path())?;
            server.spawn(serve_with_plain_tonic(
                listener,
                routes,
                service.has_fault(Fault::DiesWithFirstClient),
            ));
        } else {
            let listener =
                Listener::bind(endpoint, &BindOptions::default()).map_err(io::Error::other)?;
            server.spawn(async {
                let _ =
                    grpc_socket::serve(listener, routes, ServeOptions::default(), pending::<()>())
                        .await;
            });
        }
        Ok(Self { faults: service.faults, server })
    }

    /// Replaces the faults of the running driver.
    pub fn set_faults(&self, faults: &[Fault]) {
        self.faults.send_replace(faults.to_vec());
    }

    /// Stops the driver at once and waits until its socket is removed.
    pub async fn stop(mut self) {
        self.server.shutdown().await;
    }
}

/// Serves the routes with tonic alone, without `grpc-socket`. Each connection is copied through a
/// pipe, so that this function notices when a client disconnects.
async fn serve_with_plain_tonic(
    listener: UnixListener,
    routes: Routes,
    dies_with_first_client: bool,
) {
    let (disconnect_sender, mut disconnects) = mpsc::unbounded_channel();
    let incoming =
        stream::unfold((listener, disconnect_sender), |(listener, disconnect_sender)| async {
            let accepted = listener.accept().await.map(|(mut client, _)| {
                let (mut pipe, server_end) = tokio::io::duplex(64 << 10);
                let disconnect_sender = disconnect_sender.clone();
                tokio::spawn(async move {
                    let _ = copy_bidirectional(&mut client, &mut pipe).await;
                    let _ = disconnect_sender.send(());
                });
                server_end
            });
            Some((accepted, (listener, disconnect_sender)))
        });
    tokio::select! {
        _ = Server::builder().add_routes(routes).serve_with_incoming(incoming) => {}
        _ = disconnects.recv(), if dies_with_first_client => {}
    }
}

/// The gRPC services of a [`FakePlugin`]. Each call reads the current faults.
#[derive(Clone, Debug)]
struct FakeService {
    faults: watch::Sender<Vec<Fault>>,
}

impl FakeService {
    fn has_fault(&self, fault: Fault) -> bool {
        self.faults.borrow().contains(&fault)
    }

    /// Returns UNIMPLEMENTED if the fault [`Fault::NoIdentity`] is set.
    fn check_identity(&self) -> Result<(), Status> {
        if self.has_fault(Fault::NoIdentity) {
            return Err(Status::unimplemented("unknown service csi.v1.Identity"));
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl Identity for FakeService {
    async fn get_plugin_info(
        &self,
        _: Request<GetPluginInfoRequest>,
    ) -> Result<Response<GetPluginInfoResponse>, Status> {
        self.check_identity()?;
        if self.has_fault(Fault::SlowInfo) {
            tokio::time::sleep(Duration::from_millis(1100)).await;
        }
        let name = if self.has_fault(Fault::EmptyName) { "" } else { "disk.acme.io" };
        Ok(Response::new(GetPluginInfoResponse {
            name: name.into(),
            vendor_version: "1.2.3".into(),
            ..Default::default()
        }))
    }

    async fn get_plugin_capabilities(
        &self,
        _: Request<GetPluginCapabilitiesRequest>,
    ) -> Result<Response<GetPluginCapabilitiesResponse>, Status> {
        self.check_identity()?;
        let r#type = Capability::VolumeAccessibilityConstraints.into();
        let topology = PluginCapability { r#type: Some(Type::Service(Service { r#type })) };
        Ok(Response::new(GetPluginCapabilitiesResponse { capabilities: vec![topology] }))
    }

    async fn probe(&self, _: Request<ProbeRequest>) -> Result<Response<ProbeResponse>, Status> {
        self.check_identity()?;
        if self.has_fault(Fault::ProbeFails) {
            return Err(Status::internal("disk array is on fire"));
        }
        if self.has_fault(Fault::ProbeHangs) {
            pending::<()>().await;
        }
        Ok(Response::new(ProbeResponse { ready: Some(!self.has_fault(Fault::NotReady)) }))
    }
}

#[tonic::async_trait]
impl Node for FakeService {
    async fn node_get_info(
        &self,
        _: Request<NodeGetInfoRequest>,
    ) -> Result<Response<NodeGetInfoResponse>, Status> {
        let key = if self.has_fault(Fault::ReservedTopology) {
            "storage.kubernetes.io/zone"
        } else {
            "topology.acme.io/zone"
        };
        let topology = Topology { segments: [(key.into(), "z1".into())].into() };
        let node_id =
            if self.has_fault(Fault::LongNodeId) { "n".repeat(257) } else { "node-1".to_owned() };
        Ok(Response::new(NodeGetInfoResponse {
            node_id,
            max_volumes_per_node: 16,
            accessible_topology: (!self.has_fault(Fault::NoTopology)).then_some(topology),
        }))
    }

    async fn node_get_capabilities(
        &self,
        _: Request<NodeGetCapabilitiesRequest>,
    ) -> Result<Response<NodeGetCapabilitiesResponse>, Status> {
        Ok(Response::new(NodeGetCapabilitiesResponse::default()))
    }
}

/// The Controller service returns UNIMPLEMENTED, as a missing service does, unless the fault
/// [`Fault::UndeclaredController`] is set.
#[tonic::async_trait]
impl Controller for FakeService {
    async fn controller_get_capabilities(
        &self,
        _: Request<ControllerGetCapabilitiesRequest>,
    ) -> Result<Response<ControllerGetCapabilitiesResponse>, Status> {
        if !self.has_fault(Fault::UndeclaredController) {
            return Err(Status::unimplemented("unknown service csi.v1.Controller"));
        }
        Ok(Response::new(ControllerGetCapabilitiesResponse::default()))
    }

    async fn validate_volume_capabilities(
        &self,
        _: Request<ValidateVolumeCapabilitiesRequest>,
    ) -> Result<Response<ValidateVolumeCapabilitiesResponse>, Status> {
        if !self.has_fault(Fault::UndeclaredController) {
            return Err(Status::unimplemented("unknown service csi.v1.Controller"));
        }
        Err(Status::invalid_argument("volume_id is missing"))
    }
}
