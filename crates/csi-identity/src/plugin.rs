//! What a driver declares about its plugin.

mod run;
mod storage_service;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{Request, Response};
use csi_proto::csi::v1::NodeGetInfoResponse;
use csi_proto::csi::v1::controller_server::{Controller, ControllerServer};
use csi_proto::csi::v1::group_controller_server::{GroupController, GroupControllerServer};
use csi_proto::csi::v1::node_server::{Node, NodeServer};
use csi_proto::csi::v1::snapshot_metadata_server::{SnapshotMetadata, SnapshotMetadataServer};
use grpc_socket::{BindOptions, Endpoint, ServeOptions};
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::service::Routes;

pub use self::storage_service::{Declared, StorageService};
use crate::capabilities::Capabilities;
use crate::locks::Locks;
use crate::prober::Prober;
use crate::storage::Managed;
use crate::{
    AgentOptions, Check, Checks, ControllerCapability, InvalidValue, Metrics, Monitor,
    NodeCapability, PluginInfo, ReadinessHandle, Service, VolumeExpansion, check_label_syntax,
    check_node,
};

/// Where a plugin listens, and what runs next to it. Flatten it into your own arguments, or fill
/// it by hand.
///
/// ```
/// use csi_identity::Options;
///
/// let options = Options {
///     endpoint: "unix:///run/disk/csi.sock".parse()?,
///     node_id: Some("node-1".into()),
///     ..Options::default()
/// };
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
// Without this, the text above would become the description of the driver's program.
#[cfg_attr(feature = "clap", derive(clap::Args), command(about = None, long_about = None))]
pub struct Options {
    /// Unix socket to serve the plugin on
    #[cfg_attr(
        feature = "clap",
        arg(long, env = "CSI_ENDPOINT", default_value = "unix:///csi/csi.sock")
    )]
    pub endpoint: Endpoint,
    /// Name of this node, as the driver's Controller service knows it
    #[cfg_attr(feature = "clap", arg(long, env = "NODE_ID", value_name = "ID"))]
    pub node_id: Option<String>,
    /// Registration and health
    #[cfg_attr(feature = "clap", command(flatten))]
    pub agent: AgentOptions,
    /// Owner and mode of the socket
    #[cfg_attr(feature = "clap", arg(skip))]
    pub bind: BindOptions,
    /// Limits for clients, and the time to finish calls at the end
    #[cfg_attr(feature = "clap", arg(skip))]
    pub serve: ServeOptions,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            endpoint: "unix:///csi/csi.sock".parse().expect("the path is short and absolute"),
            node_id: None,
            agent: AgentOptions::default(),
            bind: BindOptions::default(),
            serve: ServeOptions::default(),
        }
    }
}

/// A CSI plugin: the Identity service, and the storage services that are added to it.
///
/// See the [crate's front page](crate) for an example.
#[must_use = "a plugin does nothing until it runs"]
pub struct Plugin {
    info: PluginInfo,
    capabilities: Capabilities,
    services: Routes,
    /// They are added at the start.
    libraries: Vec<Box<dyn StorageService>>,
    node: Option<Arc<dyn Node>>,
    node_capabilities: Option<Vec<NodeCapability>>,
    has_controller: bool,
    /// The router would panic for it.
    added_twice: Option<&'static str>,
    has_local_volumes: bool,
    /// What NodeGetInfo returns. The node ID is empty until it is known.
    node_info: NodeGetInfoResponse,
    /// Of all services with declared capabilities.
    locks: Locks,
    readiness: ReadinessHandle,
    monitor: Monitor,
    checks: Checks,
    gate_on_readiness: bool,
    grpc_health: bool,
    has_health_calls: bool,
}

impl Plugin {
    /// A plugin with a name such as `disk.acme.io`. The version can be any text.
    pub fn new(name: &str, version: &str) -> Result<Self, InvalidValue> {
        let info = PluginInfo::new(name.parse()?, version)?;
        let metrics = Metrics::default();
        metrics.set_plugin(&info.0);
        let readiness = ReadinessHandle::default();
        Ok(Self {
            info,
            capabilities: Capabilities::default(),
            services: Routes::default(),
            libraries: Vec::new(),
            node: None,
            node_capabilities: None,
            has_controller: false,
            added_twice: None,
            has_local_volumes: false,
            node_info: NodeGetInfoResponse::default(),
            locks: Locks::default(),
            checks: Checks::new(readiness.clone(), metrics.clone()),
            monitor: Monitor::with_prober(Prober::new(metrics, Some(readiness.clone()))),
            readiness,
            gate_on_readiness: false,
            grpc_health: false,
            has_health_calls: true,
        })
    }

    /// Adds a fact about the plugin for people and tools, such as `url`.
    pub fn manifest(mut self, key: &str, value: &str) -> Result<Self, InvalidValue> {
        self.info.add_to_manifest(key, value)?;
        Ok(self)
    }

    /// Serves a `ControllerService` of `csi-volumes`, or a `NodeService` or `InlineService` of
    /// `csi-node`, with the capabilities that follow from it. Its calls are taken care of as with
    /// [`controller_with`](Self::controller_with).
    pub fn with(mut self, service: impl StorageService) -> Self {
        self.capabilities.expansion = self.capabilities.expansion.or(service.volume_expansion());
        self.libraries.push(Box::new(service));
        self
    }

    /// Serves a Controller service as it is, and reports CONTROLLER_SERVICE. This is the lowest
    /// level: the service declares its capabilities, checks its requests and locks its volumes itself.
    pub fn controller(mut self, service: impl Controller) -> Self {
        if self.has_controller {
            return Self { added_twice: Some("Controller"), ..self };
        }
        self.has_controller = true;
        self.services = self.services.add_service(ControllerServer::new(service));
        self.served_elsewhere(Service::Controller)
    }

    /// Serves a Controller service with these capabilities, and takes care of its calls:
    ///
    /// - ControllerGetCapabilities is answered, and methods of other capabilities are UNIMPLEMENTED.
    /// - A request without a required field is refused with INVALID_ARGUMENT.
    /// - A volume or snapshot is changed by one call at a time. A second one gets ABORTED, for which
    ///   callers try again. It can be copied several times at once, but not while it is changed.
    /// - Each method runs on its own thread, so it may block. After two minutes the caller gets
    ///   DEADLINE_EXCEEDED, and the volume stays locked until the method returns. If it panics, the
    ///   caller gets UNAVAILABLE, for which Kubernetes repeats the call.
    /// - Calls are logged with duration and code, and without secrets.
    ///
    /// ```
    /// use csi_identity::proto::csi::v1::controller_server::Controller;
    /// use csi_identity::{ControllerCapability, Plugin};
    ///
    /// struct Disks;
    /// impl Controller for Disks {}
    ///
    /// let plugin = Plugin::new("disk.acme.io", "1.2.3")?
    ///     .controller_with([ControllerCapability::CreateDeleteVolume], Disks);
    /// # Ok::<(), csi_identity::InvalidValue>(())
    /// ```
    pub fn controller_with(
        self,
        capabilities: impl IntoIterator<Item = ControllerCapability>,
        service: impl Controller,
    ) -> Self {
        let service = Managed::new(service, capabilities, Some(&self.locks));
        self.controller(service)
    }

    /// Like [`controller_with`](Self::controller_with), for a [`StorageService`] that takes the
    /// [`Declared::locks`] itself.
    #[doc(hidden)]
    pub fn controller_with_own_locks(
        self,
        capabilities: impl IntoIterator<Item = ControllerCapability>,
        service: impl Controller,
    ) -> Self {
        self.controller(Managed::new(service, capabilities, None))
    }

    /// Serves a Node service with these capabilities, and takes care of its calls as
    /// [`controller_with`](Self::controller_with) does. NodePublishVolume and NodeUnpublishVolume wait
    /// up to 20 s for their turn, because the pods of one volume start and end together.
    pub fn node_with(
        mut self,
        capabilities: impl IntoIterator<Item = NodeCapability>,
        service: impl Node,
    ) -> Self {
        let capabilities = self.node_capabilities.insert(capabilities.into_iter().collect());
        let service = Managed::new(service, capabilities.clone(), Some(&self.locks));
        self.node(service)
    }

    /// Serves a Node service as it is, like [`controller`](Self::controller).
    ///
    /// NodeGetInfo is answered with [`Options::node_id`], [`topology`](Self::topology) and
    /// [`max_volumes`](Self::max_volumes), unless the service implements it. So is
    /// NodeGetStorageHealth, with the [checks](Self::check) and the [readiness](Self::readiness), and its
    /// capability is added.
    pub fn node(mut self, service: impl Node) -> Self {
        if self.node.is_some() {
            return Self { added_twice: Some("Node"), ..self };
        }
        let service = Arc::new(service);
        self.services = self.services.add_service(NodeServer::from_arc(Arc::clone(&service)));
        self.node = Some(service);
        self
    }

    /// Serves the GroupController service, and reports GROUP_CONTROLLER_SERVICE.
    pub fn group_controller(mut self, service: impl GroupController) -> Self {
        self.services = self.services.add_service(GroupControllerServer::new(service));
        self.served_elsewhere(Service::GroupController)
    }

    /// Serves the SnapshotMetadata service, and reports SNAPSHOT_METADATA_SERVICE.
    pub fn snapshot_metadata(mut self, service: impl SnapshotMetadata) -> Self {
        self.services = self.services.add_service(SnapshotMetadataServer::new(service));
        self.served_elsewhere(Service::SnapshotMetadata)
    }

    /// Serves any other gRPC service on the plugin's socket, such as reflection. It takes a server
    /// that tonic has generated.
    pub fn service<S>(mut self, service: S) -> Self
    where
        S: tonic::codegen::Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
        S: NamedService + Clone + Send + Sync + 'static,
        S::Future: Send + 'static,
    {
        self.services = self.services.add_service(service);
        self
    }

    /// Declares a service that another instance of the same version serves.
    ///
    /// All instances have to report the same capabilities. A driver that runs its Controller service
    /// in a Deployment and its Node service in a DaemonSet declares the Controller service in the
    /// latter.
    pub fn served_elsewhere(mut self, service: Service) -> Self {
        self.capabilities.services.insert(service);
        self
    }

    /// Reports VOLUME_ACCESSIBILITY_CONSTRAINTS: some nodes cannot reach some volumes.
    ///
    /// Call this in all instances of a driver whose nodes have a [`topology`](Self::topology). The
    /// provisioner asks the one with the Controller service, and ignores the topology otherwise.
    pub fn accessibility_constraints(mut self) -> Self {
        self.capabilities.accessibility_constraints = true;
        self
    }

    /// Declares that a volume can only be used on the node that has created it. The plugin then needs
    /// a node ID.
    ///
    /// The node gets the segment `topology.NAME/node` with its ID. If the driver has a
    /// [`topology`](Self::topology), the key has its prefix, and is left out if that names the node.
    pub fn local_volumes(mut self) -> Self {
        self.has_local_volumes = true;
        self.accessibility_constraints()
    }

    /// Whether [`local_volumes`](Self::local_volumes) was called.
    pub fn has_local_volumes(&self) -> bool {
        self.has_local_volumes
    }

    /// Declares when volumes can be expanded.
    pub fn volume_expansion(mut self, expansion: VolumeExpansion) -> Self {
        self.capabilities.expansion = Some(expansion);
        self
    }

    /// Sets the name of this node, if it does not come from [`Options::node_id`].
    pub fn node_id(mut self, node_id: &str) -> Result<Self, InvalidValue> {
        self.node_info.node_id = node_id.to_owned();
        check_node(&self.node_info)?;
        Ok(self)
    }

    /// Declares a topology segment of this node, such as `topology.acme.io/zone` and `z1`.
    ///
    /// The kubelet makes it a label of the Node, so it has to pass [`check_label_syntax`]. A key
    /// that Kubernetes reserves gets a warning: it works only if the Node has that label already.
    pub fn topology(mut self, key: &str, value: &str) -> Result<Self, InvalidValue> {
        check_label_syntax(key, value)?;
        let topology = self.node_info.accessible_topology.get_or_insert_default();
        topology.segments.insert(key.to_owned(), value.to_owned());
        Ok(self.accessibility_constraints())
    }

    /// Declares how many volumes this node can have. No limit by default.
    pub fn max_volumes(mut self, max_volumes: u32) -> Self {
        self.node_info.max_volumes_per_node = max_volumes.into();
        self
    }

    /// Lets Probe answer from a background check.
    pub fn check(self, name: &str, check: Check) -> Self {
        self.checks.add(name, check);
        self
    }

    /// All checks, to replace them also while the plugin runs.
    pub fn checks(&self) -> Checks {
        self.checks.clone()
    }

    /// Reports a plugin as broken that is still starting after this time. No limit by default.
    pub fn startup_timeout(self, timeout: Duration) -> Self {
        self.readiness.set_startup_timeout(timeout);
        self
    }

    /// Lets Probe fail while the plugin starts. By default it answers `ready: false`, for which
    /// the sidecars of Kubernetes wait; they exit on an error.
    pub fn fail_while_starting(self) -> Self {
        self.readiness.set_fail_while_starting();
        self
    }

    /// Refuses storage calls while the plugin is not ready, except those for health and to remove pods.
    ///
    /// Kubernetes calls a plugin whatever Probe says, and repeats calls that fail.
    pub fn gate_on_readiness(mut self) -> Self {
        self.gate_on_readiness = true;
        self
    }

    /// Serves `grpc.health.v1` too, for callers that do not know CSI.
    pub fn grpc_health(mut self) -> Self {
        self.grpc_health = true;
        self
    }

    /// Leaves out the health calls of the Node service that the libraries answer, and their
    /// capabilities. For a csi-sanity from before these calls, which fails on an unknown capability.
    pub fn without_health_calls(mut self) -> Self {
        self.has_health_calls = false;
        self
    }

    /// Sets what Probe answers, also while the plugin runs.
    pub fn readiness(&self) -> ReadinessHandle {
        self.readiness.clone()
    }

    /// The numbers that `/metrics` shows if [`AgentOptions::http_endpoint`] is set, to add to them.
    pub fn metrics(&self) -> Metrics {
        self.monitor.metrics()
    }

    /// Readiness and registration as callers see them. Its Probes wait until the plugin runs.
    pub fn monitor(&self) -> Monitor {
        self.monitor.clone()
    }
}
