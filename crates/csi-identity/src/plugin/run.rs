//! Runs a [`Plugin`]: finishes its setup, binds its socket, and serves gRPC until the shutdown.
//!
//! If the options enable registration or HTTP, an [`Agent`] runs next to the gRPC server. At
//! shutdown, the agent stops first, so that the kubelet deregisters the driver while the driver
//! still responds.

use std::mem::take;

use axum::middleware;
use csi_proto::csi::v1::identity_server::{self, IdentityServer};
use csi_proto::csi::v1::node_server::{self, NodeServer};
use grpc_socket::{Listener, ServeOptions};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tonic::service::Routes;
use tonic_health::pb::health_server;

use super::{Declared, Options, Plugin};
use crate::identity::service::IdentityService;
use crate::signals::until_signal;
use crate::storage::default_node::NodeWithDefaults;
use crate::storage::node_info::{node_topology_key, topology_warnings};
use crate::storage::readiness_gate::reject_while_not_ready;
use crate::{Agent, AgentOptions, Error, InvalidValue, check_label};

impl Plugin {
    /// Serves the driver until SIGTERM or SIGINT, then lets running calls finish. This is the usual
    /// way to run a driver.
    ///
    /// # Errors
    ///
    /// - [`Error::Invalid`] if the node ID is invalid, local volumes have no node ID, or a service
    ///   was added twice.
    /// - [`Error::Bind`], [`Error::Http`] or [`Error::Signal`] if the socket, the HTTP port or the
    ///   signal handlers cannot be set up.
    /// - [`Error::Serve`] if the gRPC server fails.
    /// - [`Error::Refused`] or [`Error::RegistryRemoved`] if registration cannot continue.
    /// - [`Error::Aborted`] if a second signal arrives during the shutdown.
    pub async fn run(self, options: Options) -> Result<(), Error> {
        until_signal(|shutdown| self.run_until(options, shutdown)).await
    }

    /// Serves the driver like [`run`](Self::run), but stops when `shutdown` completes. Use this
    /// method only if your code handles signals itself.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`run`](Self::run), except [`Error::Signal`] and [`Error::Aborted`].
    pub async fn run_until(
        mut self,
        options: Options,
        shutdown: impl Future<Output = ()> + Send,
    ) -> Result<(), Error> {
        if let Some(node_id) = &options.node_id {
            self = self.node_id(node_id)?;
        }
        self = self.finish_setup()?;
        let listener = Listener::bind(&options.endpoint, &options.bind)?;
        self.set_probe_target(&listener, &options.agent);
        if options.agent.is_idle() {
            return self.serve_grpc(listener, options.serve, shutdown).await;
        }
        let agent =
            Agent::bind_with_monitor(options.endpoint, options.agent, self.monitor()).await?;
        let agent = agent.in_driver_process().wait_for_readiness(self.readiness_wait);
        let (stop_sender, stop_receiver) = oneshot::channel::<()>();
        let agent_stopped = async { _ = stop_receiver.await };
        let mut server = std::pin::pin!(self.serve_grpc(listener, options.serve, agent_stopped));
        let agent_result = tokio::select! {
            result = &mut server => return result,
            // The agent stops first, so that the kubelet deregisters the driver before gRPC stops.
            result = agent.run_until(shutdown) => result,
        };
        drop(stop_sender);
        server.await.and(agent_result)
    }

    /// Serves gRPC on an already bound socket until `shutdown` completes.
    ///
    /// This method is meant for tests. It does not register the driver, serve HTTP or handle
    /// signals, so a real driver should use [`run`](Self::run).
    ///
    /// # Errors
    ///
    /// Returns [`Error::Invalid`] if local volumes have no node ID or a service was added twice,
    /// and [`Error::Serve`] if the gRPC server fails.
    pub async fn serve(
        self,
        listener: Listener,
        shutdown: impl Future<Output = ()> + Send,
    ) -> Result<(), Error> {
        let plugin = self.finish_setup()?;
        plugin.set_probe_target(&listener, &AgentOptions::default());
        plugin.serve_grpc(listener, ServeOptions::default(), shutdown).await
    }

    /// Performs the setup steps that must wait until all builder methods have been called: adds the
    /// node's topology segment for local volumes, and adds the services that were passed to
    /// [`Plugin::with`].
    fn finish_setup(mut self) -> Result<Self, InvalidValue> {
        let mut local_topology = None;
        if self.has_local_volumes {
            self = self.add_node_to_topology()?;
            local_topology = self.node_info.accessible_topology.clone();
        }
        let default_fs_type =
            self.storage_services.iter().find_map(|service| service.default_fs_type());
        let declared = Declared {
            expansion: self.capabilities.expansion,
            default_fs_type: default_fs_type.map(str::to_owned),
            local_topology,
            node_capabilities: self.node_capabilities.clone(),
            locks: self.locks.clone(),
            has_health_calls: self.has_health_calls,
        };
        for service in take(&mut self.storage_services) {
            self = service.add_to(self, &declared);
        }
        let built_in_duplicate =
            self.built_in_services().into_iter().find(|name| self.service_names.contains(name));
        if let Some(name) = self.duplicate_service.or(built_in_duplicate) {
            let service = name.trim_start_matches("csi.v1.");
            return Err(InvalidValue::new("service", service, "one, got two"));
        }
        Ok(self)
    }

    /// Returns the full names of the gRPC services that the library adds to the driver's services.
    fn built_in_services(&self) -> Vec<&'static str> {
        let mut names = vec![identity_server::SERVICE_NAME];
        if self.node.is_none() && !self.node_info.node_id.is_empty() {
            names.push(node_server::SERVICE_NAME);
        }
        if self.grpc_health {
            names.push(health_server::SERVICE_NAME);
        }
        names
    }

    /// Adds a topology segment whose value is the node ID, unless a segment already identifies the
    /// node.
    fn add_node_to_topology(self) -> Result<Self, InvalidValue> {
        let node_id = self.node_info.node_id.clone();
        if node_id.is_empty() {
            let expected = "the name of this node, because volumes are local; set --node-id";
            return Err(InvalidValue::new("node ID", "", expected));
        }
        let segments = self.node_info.accessible_topology.clone().unwrap_or_default().segments;
        // CSI recommends one prefix for all topology keys, so the driver's prefix is preferred.
        let key = segments
            .keys()
            .next()
            .and_then(|existing_key| node_key_with_prefix_of(existing_key))
            .unwrap_or_else(|| node_topology_key(&self.info.0.name));
        if segments.contains_key(&key) || segments.values().any(|value| *value == node_id) {
            return Ok(self);
        }
        self.topology(&key, &node_id)
    }

    /// Passes the path of the driver's socket and the probe timeout to the driver's `Monitor`,
    /// which cannot call Probe before that.
    fn set_probe_target(&self, listener: &Listener, options: &AgentOptions) {
        let endpoint = listener.endpoint().clone();
        self.monitor.prober.set_target(endpoint, options.probe_timeout, Some(Handle::current()));
    }

    /// Returns warnings about the driver's name, version and topology, which are logged when the
    /// driver starts.
    fn warnings(&self) -> Vec<String> {
        let mut warnings = [self.info.warnings(), topology_warnings(&self.node_info)].concat();
        let lacks_topology = self.capabilities.accessibility_constraints
            && self.node_info.accessible_topology.is_none();
        // A driver with its own Node service gets no warning, because that service may return a
        // topology.
        if lacks_topology && self.node.is_none() && !self.node_info.node_id.is_empty() {
            warnings.push(
                "volumes have accessibility constraints, but this node has no topology; the \
                 provisioner creates no volume for this node unless it runs with \
                 --feature-gates=Topology=false"
                    .to_owned(),
            );
        }
        warnings
    }

    /// Serves all gRPC services and runs the background checks until `shutdown` completes.
    async fn serve_grpc(
        self,
        listener: Listener,
        options: ServeOptions,
        shutdown: impl Future<Output = ()> + Send,
    ) -> Result<(), Error> {
        for warning in self.warnings() {
            tracing::warn!("{warning}");
        }
        tracing::info!(plugin = %self.info.0.name, endpoint = %listener.endpoint(), "serving");
        let readiness = self.readiness;
        let identity = IdentityService {
            info: self.info.0,
            capabilities: self.capabilities.to_response(),
            readiness: readiness.clone(),
        };
        let mut services = self.services.add_service(IdentityServer::new(identity));
        let node = NodeWithDefaults {
            driver: self.node,
            info: self.node_info,
            readiness: self.has_health_calls.then(|| readiness.clone()),
        };
        services = add_node_defaults(services, node);
        if self.gate_on_readiness {
            let gate = middleware::from_fn_with_state(readiness.clone(), reject_while_not_ready);
            services = services.into_axum_router().layer(gate).into();
        }
        // The tasks stop when this function returns and drops the set.
        let mut background_tasks = JoinSet::new();
        background_tasks.spawn(async { self.checks.run().await });
        if self.grpc_health {
            let (reporter, health_service) = tonic_health::server::health_reporter();
            services = services.add_service(health_service);
            background_tasks.spawn(readiness.clone().report_to_grpc_health(reporter));
        }
        let shutdown = async {
            shutdown.await;
            readiness.set_shutting_down();
        };
        grpc_socket::serve(listener, services.prepare(), options, shutdown).await?;
        Ok(())
    }
}

/// Adds gRPC routes that send NodeGetInfo, NodeGetCapabilities and NodeGetStorageHealth to `node`,
/// which has default implementations of these calls. A driver that has neither a Node service nor a
/// node ID gets no Node routes.
fn add_node_defaults(services: Routes, node: NodeWithDefaults) -> Routes {
    if node.driver.is_some() {
        // The driver's Node service is already in the router. These exact paths take precedence.
        let mut router = services.into_axum_router();
        let server = NodeServer::new(node);
        for path in NodeWithDefaults::PATHS {
            router = router.route_service(path, server.clone());
        }
        router.into()
    } else if !node.info.node_id.is_empty() {
        services.add_service(NodeServer::new(node))
    } else {
        services
    }
}

/// Returns the topology key `PREFIX/node`, with the same prefix as `existing_key`. Returns `None`
/// if Kubernetes reserves the prefix, because a kubelet cannot add new labels with a reserved
/// prefix.
fn node_key_with_prefix_of(existing_key: &str) -> Option<String> {
    let key = match existing_key.split_once('/') {
        Some((prefix, _)) => format!("{prefix}/node"),
        None => "node".to_owned(),
    };
    // Only the key matters here, so any valid value will do.
    check_label(&key, "x").is_ok().then_some(key)
}
