//! A test driver that ends at certain calls, like a driver that has registered a nil service.

use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::thread::{self, JoinHandle};

use csi_identity::Endpoint;
use csi_identity::proto::csi::v1::controller_server::{Controller, ControllerServer};
use csi_identity::proto::csi::v1::group_controller_server::{
    GroupController, GroupControllerServer,
};
use csi_identity::proto::csi::v1::identity_server::{Identity, IdentityServer};
use csi_identity::proto::csi::v1::node_server::{Node, NodeServer};
use csi_identity::proto::csi::v1::snapshot_metadata_server::{
    SnapshotMetadata, SnapshotMetadataServer,
};
use csi_identity::proto::csi::v1::*;
use grpc_socket::{Listener, ServeOptions};
use tempfile::TempDir;
use tokio::sync::Notify;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::NamedService;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use crate::cli_process::{temp_dir, wait_for};

/// A running driver that declares CONTROLLER_SERVICE, and registers all five CSI services.
pub(crate) struct FragileDriver {
    pub(crate) socket: String,
    state: Arc<DriverState>,
    thread: Option<JoinHandle<()>>,
    _directory: TempDir,
}

/// The state that the driver's services share with the test.
struct DriverState {
    /// Whether the driver ends at a call such as `Node/NodeGetInfo`.
    is_fatal: fn(&str) -> bool,
    /// Whether the driver starts again after its end, as under a supervisor.
    restarts: AtomicBool,
    calls: Mutex<Vec<String>>,
    end: Notify,
}

impl FragileDriver {
    /// Starts a node plugin, which ends at any service but Identity and Node.
    pub(crate) fn node_plugin() -> Self {
        Self::ending_at(|call| !call.starts_with("Identity/") && !call.starts_with("Node/"))
    }

    /// Starts a controller, which ends at any service but Identity and Controller.
    pub(crate) fn controller() -> Self {
        Self::ending_at(|call| !call.starts_with("Identity/") && !call.starts_with("Controller/"))
    }

    /// Starts a driver that ends at each call for which `is_fatal` returns true.
    pub(crate) fn ending_at(is_fatal: fn(&str) -> bool) -> Self {
        let directory = temp_dir();
        let path = directory.path().join("csi.sock");
        let endpoint = Endpoint::from_path(&path).unwrap();
        let state = Arc::new(DriverState {
            is_fatal,
            restarts: false.into(),
            calls: Mutex::default(),
            end: Notify::new(),
        });
        let shared = Arc::clone(&state);
        let thread = thread::spawn(move || {
            serve_until_end(&endpoint, &shared);
            while shared.restarts.load(Ordering::SeqCst) {
                serve_until_end(&endpoint, &shared);
            }
        });
        wait_for(|| path.exists());
        let socket = path.display().to_string();
        Self { socket, state, thread: Some(thread), _directory: directory }
    }

    /// Makes the driver start again at once after each end.
    pub(crate) fn with_supervisor(self) -> Self {
        self.state.restarts.store(true, Ordering::SeqCst);
        self
    }

    /// Whether the driver has received this call, such as `Node/NodeGetInfo`.
    pub(crate) fn has_received(&self, call: &str) -> bool {
        self.state.calls.lock().unwrap().iter().any(|received| received == call)
    }

    /// Returns the calls at which the driver has ended.
    pub(crate) fn fatal_calls(&self) -> Vec<String> {
        let calls = self.state.calls.lock().unwrap();
        calls.iter().filter(|call| (self.state.is_fatal)(call)).cloned().collect()
    }
}

impl Drop for FragileDriver {
    fn drop(&mut self) {
        self.state.restarts.store(false, Ordering::SeqCst);
        self.state.end.notify_one();
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// Serves on a runtime of its own, so that the end closes all connections, as an exit does.
fn serve_until_end(endpoint: &Endpoint, state: &Arc<DriverState>) {
    let routes = Routes::new(Recorded(IdentityServer::new(Responses), Arc::clone(state)))
        .add_service(Recorded(NodeServer::new(Responses), Arc::clone(state)))
        .add_service(Recorded(ControllerServer::new(Responses), Arc::clone(state)))
        .add_service(Recorded(GroupControllerServer::new(Responses), Arc::clone(state)))
        .add_service(Recorded(SnapshotMetadataServer::new(Responses), Arc::clone(state)));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let listener = Listener::bind(endpoint, &Default::default()).unwrap();
        tokio::select! {
            _ = grpc_socket::serve(listener, routes, ServeOptions::default(), pending()) => {}
            () = state.end.notified() => {}
        }
    });
}

/// A gRPC service that records each call, and ends the driver at a fatal call.
#[derive(Clone)]
struct Recorded<S>(S, Arc<DriverState>);

impl<S: NamedService> NamedService for Recorded<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<http::Request<Body>> for Recorded<S>
where
    S: Service<http::Request<Body>, Future: Send + 'static, Response: Send, Error: Send> + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = BoxFuture<S::Response, S::Error>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let Self(service, state) = self;
        let call = request.uri().path().trim_start_matches("/csi.v1.");
        state.calls.lock().unwrap().push(call.to_owned());
        if (state.is_fatal)(call) {
            state.end.notify_one();
            return Box::pin(pending());
        }
        Box::pin(service.call(request))
    }
}

/// The correct responses of the driver.
struct Responses;

#[tonic::async_trait]
impl Identity for Responses {
    async fn get_plugin_info(
        &self,
        _: Request<GetPluginInfoRequest>,
    ) -> Result<Response<GetPluginInfoResponse>, Status> {
        Ok(Response::new(GetPluginInfoResponse {
            name: "disk.acme.io".into(),
            vendor_version: "1.2.3".into(),
            ..Default::default()
        }))
    }

    async fn get_plugin_capabilities(
        &self,
        _: Request<GetPluginCapabilitiesRequest>,
    ) -> Result<Response<GetPluginCapabilitiesResponse>, Status> {
        let r#type = plugin_capability::service::Type::ControllerService.into();
        let r#type = Some(plugin_capability::Type::Service(plugin_capability::Service { r#type }));
        let capabilities = vec![PluginCapability { r#type }];
        Ok(Response::new(GetPluginCapabilitiesResponse { capabilities }))
    }

    async fn probe(&self, _: Request<ProbeRequest>) -> Result<Response<ProbeResponse>, Status> {
        Ok(Response::new(ProbeResponse { ready: Some(true) }))
    }
}

#[tonic::async_trait]
impl Node for Responses {
    async fn node_get_info(
        &self,
        _: Request<NodeGetInfoRequest>,
    ) -> Result<Response<NodeGetInfoResponse>, Status> {
        Ok(Response::new(NodeGetInfoResponse { node_id: "node-1".into(), ..Default::default() }))
    }

    async fn node_get_capabilities(
        &self,
        _: Request<NodeGetCapabilitiesRequest>,
    ) -> Result<Response<NodeGetCapabilitiesResponse>, Status> {
        Ok(Response::new(NodeGetCapabilitiesResponse::default()))
    }
}

#[tonic::async_trait]
impl Controller for Responses {
    async fn controller_get_capabilities(
        &self,
        _: Request<ControllerGetCapabilitiesRequest>,
    ) -> Result<Response<ControllerGetCapabilitiesResponse>, Status> {
        use controller_service_capability::{Rpc, Type, rpc};

        let r#type = Some(Type::Rpc(Rpc { r#type: rpc::Type::CreateDeleteVolume.into() }));
        let capabilities = vec![ControllerServiceCapability { r#type }];
        Ok(Response::new(ControllerGetCapabilitiesResponse { capabilities }))
    }

    async fn validate_volume_capabilities(
        &self,
        _: Request<ValidateVolumeCapabilitiesRequest>,
    ) -> Result<Response<ValidateVolumeCapabilitiesResponse>, Status> {
        Err(Status::invalid_argument("volume_id is missing"))
    }
}

impl GroupController for Responses {}

impl SnapshotMetadata for Responses {}
