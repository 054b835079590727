//! The [`Plugin`] builder, with which a driver declares its services, capabilities and checks.
//!
//! The builder only collects declarations. The module `run` turns them into a gRPC server.

mod run;
mod storage_service;

use std::collections::BTreeSet;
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
use crate::agent::options::DEFAULT_READINESS_WAIT;
use crate::agent::prober::Prober;
use crate::identity::capabilities::Capabilities;
use crate::storage::locks::Locks;
use crate::storage::managed_service::ManagedService;
use crate::{
    AgentOptions, Check, Checks, ControllerCapability, InvalidValue, Metrics, Monitor,
    NodeCapability, PluginInfo, ReadinessHandle, Service, VolumeExpansion, check_label_syntax,
    check_node,
};

/// The socket of a driver, and its settings for registration and health. Flatten these options into
/// your command-line arguments, or set the fields in code.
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
// Without `about = None`, clap would show the doc comment above in the driver's `--help`.
#[cfg_attr(feature = "clap", derive(clap::Args), command(about = None, long_about = None))]
pub struct Options {
    /// Serve the driver on this Unix socket
    #[cfg_attr(
        feature = "clap",
        arg(long, env = "CSI_ENDPOINT", default_value = "unix:///csi/csi.sock")
    )]
    pub endpoint: Endpoint,
    /// Report this node ID in NodeGetInfo
    #[cfg_attr(feature = "clap", arg(long, env = "NODE_ID", value_name = "ID"))]
    pub node_id: Option<String>,
    /// Registration and health
    #[cfg_attr(feature = "clap", command(flatten))]
    pub agent: AgentOptions,
    /// The group and the permissions of the socket file.
    #[cfg_attr(feature = "clap", arg(skip))]
    pub bind: BindOptions,
    /// The limits for gRPC clients, and the grace period at shutdown.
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

/// A CSI driver: the Identity service, and the storage services that you add to it.
///
/// See the [crate's front page](crate) for an example.
#[must_use = "a driver does nothing until it runs"]
pub struct Plugin {
    info: PluginInfo,
    capabilities: Capabilities,
    /// The gRPC services that have been added so far. The Identity service is added when the driver
    /// starts.
    services: Routes,
    /// The services that were passed to [`with`](Self::with). They add themselves to the gRPC
    /// routes when the driver starts.
    storage_services: Vec<Box<dyn StorageService>>,
    /// The driver's Node service, if a Node service was added.
    node: Option<Arc<dyn Node>>,
    /// The capabilities of the Node service that the driver has passed to
    /// [`node_with`](Self::node_with), or `None` if the driver has not called that method.
    node_capabilities: Option<Vec<NodeCapability>>,
    /// The full names of the gRPC services that the driver has added.
    service_names: BTreeSet<&'static str>,
    /// The name of a service that was added twice. [`run`](Self::run) returns this name as an
    /// error, because the gRPC router would panic at a duplicate service.
    duplicate_service: Option<&'static str>,
    has_local_volumes: bool,
    /// The default response to NodeGetInfo. Its node ID is empty until the driver sets the ID.
    node_info: NodeGetInfoResponse,
    /// The volume locks that the Controller and Node services share. Services that were added with
    /// [`controller`](Self::controller) or [`node`](Self::node) do not use these locks.
    locks: Locks,
    readiness: ReadinessHandle,
    monitor: Monitor,
    checks: Checks,
    /// Whether storage calls are rejected while the driver is not ready.
    gate_on_readiness: bool,
    /// How long the registration with the kubelet waits for the driver to become ready.
    readiness_wait: Duration,
    /// Whether the driver also serves `grpc.health.v1`.
    grpc_health: bool,
    /// Whether the Node service gets the built-in NodeGetStorageHealth, and NodeGetVolumeHealth
    /// from `csi-node`.
    has_health_calls: bool,
}

impl Plugin {
    /// Creates a driver with a name such as `disk.acme.io`. The version can be any text.
    ///
    /// # Errors
    ///
    /// Fails if the name is not a valid [`PluginName`](crate::PluginName), or if the version is
    /// empty or longer than 128 bytes.
    pub fn new(name: &str, version: &str) -> Result<Self, InvalidValue> {
        let info = PluginInfo::new(name.parse()?, version)?;
        let metrics = Metrics::default();
        metrics.set_plugin(&info.0);
        let readiness = ReadinessHandle::default();
        Ok(Self {
            info,
            capabilities: Capabilities::default(),
            services: Routes::default(),
            storage_services: Vec::new(),
            node: None,
            node_capabilities: None,
            service_names: BTreeSet::new(),
            duplicate_service: None,
            has_local_volumes: false,
            node_info: NodeGetInfoResponse::default(),
            locks: Locks::default(),
            checks: Checks::new(readiness.clone(), metrics.clone()),
            monitor: Monitor::with_prober(Prober::new(metrics, Some(readiness.clone()))),
            readiness,
            gate_on_readiness: false,
            readiness_wait: DEFAULT_READINESS_WAIT,
            grpc_health: false,
            has_health_calls: true,
        })
    }

    /// Adds an entry such as `url` to the manifest that GetPluginInfo returns.
    ///
    /// # Errors
    ///
    /// Fails if the keys and values together exceed 4096 bytes.
    pub fn manifest(mut self, key: &str, value: &str) -> Result<Self, InvalidValue> {
        self.info.add_to_manifest(key, value)?;
        Ok(self)
    }

    /// Adds a storage service, and declares its capabilities. This is the usual way to add a
    /// service.
    ///
    /// It takes a `ControllerService` of `csi-volumes`, or a `NodeService` or `InlineService` of
    /// `csi-node`. The library handles their calls as described for
    /// [`controller_with`](Self::controller_with), except that a `ControllerService` takes the
    /// volume locks itself, and its own documentation gives the rules for locking.
    pub fn with(mut self, service: impl StorageService) -> Self {
        self.capabilities.expansion = self.capabilities.expansion.or(service.volume_expansion());
        self.storage_services.push(Box::new(service));
        self
    }

    /// Serves a Controller service that receives each call directly, and reports CONTROLLER_SERVICE
    /// in GetPluginCapabilities.
    ///
    /// The service must declare its capabilities, validate requests and lock volumes itself. For
    /// new code, prefer [`with`](Self::with) or [`controller_with`](Self::controller_with).
    pub fn controller(self, service: impl Controller) -> Self {
        self.service(ControllerServer::new(service)).served_elsewhere(Service::Controller)
    }

    /// Serves your own implementation of the Controller service with these capabilities.
    ///
    /// Prefer [`with`](Self::with) if `csi-volumes` fits your storage. The library handles each
    /// call as follows:
    ///
    /// - ControllerGetCapabilities returns the given capabilities. Methods of other capabilities
    ///   return UNIMPLEMENTED.
    /// - A request that lacks a required field returns INVALID_ARGUMENT.
    /// - Only one call at a time can change a volume or snapshot. A second call returns ABORTED,
    ///   and its caller retries. Several clones or restores can share a source, but not while
    ///   another call changes that source.
    /// - Each method runs on its own thread, so it may block. After two minutes the call returns
    ///   DEADLINE_EXCEEDED, and the volume stays locked until the method returns. If the method
    ///   panics, the call returns UNAVAILABLE, and Kubernetes retries.
    /// - Calls are logged with duration and code, and without secrets.
    ///
    /// Your methods should return the gRPC codes that the CSI specification lists for each call. If
    /// the outcome is unknown, return UNAVAILABLE or DEADLINE_EXCEEDED. For most other codes,
    /// Kubernetes assumes that nothing was created and does not clean up.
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
        let service = ManagedService::new(service, capabilities, Some(&self.locks));
        self.controller(service)
    }

    /// Serves a Controller service like [`controller_with`](Self::controller_with), but takes no
    /// volume locks. This method is for a [`StorageService`] that takes the [`Declared::locks`]
    /// itself. Drivers use [`with`](Self::with).
    #[doc(hidden)]
    pub fn controller_with_own_locks(
        self,
        capabilities: impl IntoIterator<Item = ControllerCapability>,
        service: impl Controller,
    ) -> Self {
        self.controller(ManagedService::new(service, capabilities, None))
    }

    /// Serves your own implementation of the Node service with these capabilities.
    ///
    /// Prefer [`with`](Self::with) if `csi-node` fits your storage. The library handles calls as
    /// described for [`controller_with`](Self::controller_with). NodePublishVolume and
    /// NodeUnpublishVolume wait up to 20 s for the volume's lock, because pods that share a volume
    /// often start and terminate together.
    pub fn node_with(
        mut self,
        capabilities: impl IntoIterator<Item = NodeCapability>,
        service: impl Node,
    ) -> Self {
        let capabilities: Vec<NodeCapability> = capabilities.into_iter().collect();
        self.node_capabilities = Some(capabilities.clone());
        let service = ManagedService::new(service, capabilities, Some(&self.locks));
        self.node(service)
    }

    /// Serves a Node service that receives each call directly. The service must declare its
    /// capabilities, validate requests and lock volumes itself. For new code, prefer
    /// [`with`](Self::with) or [`node_with`](Self::node_with).
    ///
    /// The library provides two calls unless the service implements them. NodeGetInfo returns
    /// [`Options::node_id`], [`topology`](Self::topology) and [`max_volumes`](Self::max_volumes).
    /// NodeGetStorageHealth reports the [checks](Self::check) and the [readiness](Self::readiness),
    /// and the library declares its capability.
    pub fn node(mut self, service: impl Node) -> Self {
        let service = Arc::new(service);
        let server = NodeServer::from_arc(Arc::clone(&service));
        self.node = Some(service);
        self.service(server)
    }

    /// Serves the GroupController service, and reports GROUP_CONTROLLER_SERVICE.
    pub fn group_controller(self, service: impl GroupController) -> Self {
        self.service(GroupControllerServer::new(service)).served_elsewhere(Service::GroupController)
    }

    /// Serves the SnapshotMetadata service, and reports SNAPSHOT_METADATA_SERVICE.
    pub fn snapshot_metadata(self, service: impl SnapshotMetadata) -> Self {
        self.service(SnapshotMetadataServer::new(service))
            .served_elsewhere(Service::SnapshotMetadata)
    }

    /// Serves any other gRPC service on the driver's socket, such as reflection. It takes a server
    /// that tonic has generated.
    pub fn service<S>(mut self, service: S) -> Self
    where
        S: tonic::codegen::Service<Request<Body>, Response = Response<Body>, Error = !>,
        S: NamedService + Clone + Send + Sync + 'static,
        S::Future: Send + 'static,
    {
        if self.service_names.insert(S::NAME) {
            self.services = self.services.add_service(service);
        } else {
            self.duplicate_service = Some(S::NAME);
        }
        self
    }

    /// Reports a service in GetPluginCapabilities, although this process does not serve it, because
    /// another instance of the same driver version does.
    ///
    /// All instances must report the same capabilities. If the Controller service runs in a
    /// Deployment and the Node service in a DaemonSet, declare the Controller service in the
    /// DaemonSet with this method.
    pub fn served_elsewhere(mut self, service: Service) -> Self {
        self.capabilities.services.insert(service);
        self
    }

    /// Reports VOLUME_ACCESSIBILITY_CONSTRAINTS: some nodes cannot reach some volumes.
    ///
    /// Call this in all instances of a driver whose nodes have a [`topology`](Self::topology). The
    /// provisioner ignores the topology unless the instance with the Controller service reports
    /// this capability.
    pub fn accessibility_constraints(mut self) -> Self {
        self.capabilities.accessibility_constraints = true;
        self
    }

    /// Declares that a volume can only be used on the node that has created it. The driver then
    /// needs a node ID.
    ///
    /// The node gets the topology segment `topology.NAME/node`, with the node ID as its value. If
    /// the driver declares its own [`topology`](Self::topology), the key uses the same prefix. No
    /// segment is added if an existing segment already identifies the node.
    pub fn local_volumes(mut self) -> Self {
        self.has_local_volumes = true;
        self.accessibility_constraints()
    }

    /// Returns whether [`local_volumes`](Self::local_volumes) was called.
    #[doc(hidden)]
    pub fn has_local_volumes(&self) -> bool {
        self.has_local_volumes
    }

    /// Declares whether volumes can be expanded online, which means while they are in use, or only
    /// offline.
    pub fn volume_expansion(mut self, expansion: VolumeExpansion) -> Self {
        self.capabilities.expansion = Some(expansion);
        self
    }

    /// Sets the node ID that NodeGetInfo returns. Most drivers use [`Options::node_id`] instead,
    /// which overrides this value.
    ///
    /// # Errors
    ///
    /// Fails if the ID is empty or longer than 256 bytes.
    pub fn node_id(mut self, node_id: &str) -> Result<Self, InvalidValue> {
        self.node_info.node_id = node_id.to_owned();
        check_node(&self.node_info)?;
        Ok(self)
    }

    /// Declares a topology segment of this node, such as `topology.acme.io/zone` and `z1`.
    ///
    /// The kubelet adds the segment to the Node as a label. A key that Kubernetes reserves causes a
    /// warning, because it works only if the Node already has that label.
    ///
    /// # Errors
    ///
    /// Fails if the key or the value does not pass [`check_label_syntax`].
    pub fn topology(mut self, key: &str, value: &str) -> Result<Self, InvalidValue> {
        check_label_syntax(key, value)?;
        let topology = self.node_info.accessible_topology.get_or_insert_default();
        topology.segments.insert(key.to_owned(), value.to_owned());
        Ok(self.accessibility_constraints())
    }

    /// Declares how many volumes can be attached to this node. There is no limit by default.
    pub fn max_volumes(mut self, max_volumes: u32) -> Self {
        self.node_info.max_volumes_per_node = max_volumes.into();
        self
    }

    /// Adds a named background check. Probe reports the check's latest result.
    pub fn check(self, name: &str, check: Check) -> Self {
        self.checks.add(name, check);
        self
    }

    /// Returns a handle that can replace the checks while the driver runs. Use
    /// [`check`](Self::check) if the checks never change.
    pub fn checks(&self) -> Checks {
        self.checks.clone()
    }

    /// Reports the driver as broken if it is still in its startup and not ready after this time.
    /// There is no limit by default.
    ///
    /// The startup ends when all parts of the [readiness](Self::readiness), including the checks,
    /// are ready for the first time. A driver without parts is ready, but stays in its startup
    /// until a part is set to ready. If its first part is set to waiting after the timeout, that
    /// driver is reported as broken immediately.
    pub fn startup_timeout(self, timeout: Duration) -> Self {
        self.readiness.set_startup_timeout(timeout);
        self
    }

    /// Sets how long the registration with the kubelet waits for the driver to become ready. The
    /// default is 30 seconds, and `--register-when` overrides this setting.
    ///
    /// With [`Duration::MAX`], a driver that restarts during an outage stays unregistered. Its pods
    /// then cannot terminate.
    pub fn wait_for_readiness(mut self, timeout: Duration) -> Self {
        self.readiness_wait = timeout;
        self
    }

    /// Makes Probe return an error while the driver starts.
    ///
    /// By default, Probe returns `ready: false`. The upstream sidecars wait after `ready: false`,
    /// but exit after an error.
    pub fn fail_while_starting(self) -> Self {
        self.readiness.set_fail_while_starting();
        self
    }

    /// Rejects storage calls with UNAVAILABLE while the driver is not ready. Calls that report
    /// health, unpublish or unstage still pass, so pods can terminate.
    ///
    /// Kubernetes calls a driver regardless of Probe, and retries failed calls.
    ///
    /// This setting is independent of the controllers' flag `--gate-on-readiness`, which pauses the
    /// controllers, such as the provisioner, while the driver is not ready.
    pub fn gate_on_readiness(mut self) -> Self {
        self.gate_on_readiness = true;
        self
    }

    /// Serves the standard `grpc.health.v1` service too, for health checkers that do not know CSI.
    pub fn grpc_health(mut self) -> Self {
        self.grpc_health = true;
        self
    }

    /// Turns off the built-in health calls of the Node service and their capabilities:
    /// NodeGetStorageHealth, and NodeGetVolumeHealth from `csi-node`. Use this method with an older
    /// csi-sanity, which fails on unknown capabilities.
    pub fn without_health_calls(mut self) -> Self {
        self.has_health_calls = false;
        self
    }

    /// Returns a handle that sets the result of Probe, even while the driver runs.
    pub fn readiness(&self) -> ReadinessHandle {
        self.readiness.clone()
    }

    /// Returns the driver's metrics, so that you can add your own metrics. `/metrics` serves them
    /// if [`AgentOptions::http_endpoint`] is set.
    pub fn metrics(&self) -> Metrics {
        self.monitor.metrics()
    }

    /// Returns a monitor of the driver's readiness and registration. The monitor calls Probe only
    /// after the driver has started.
    pub fn monitor(&self) -> Monitor {
        self.monitor.clone()
    }
}
