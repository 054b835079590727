//! The agent, which registers a driver with the kubelet and serves the driver's health over HTTP.
//!
//! The agent replaces node-driver-registrar and livenessprobe. It runs in the driver's process or
//! next to that process, and always calls the driver through the driver's socket.
//!
//! | module | job |
//! |---|---|
//! | [`options`] | the settings of the agent |
//! | [`registration`] | registers the driver with the kubelet |
//! | [`health`] | serves the health endpoints and `/metrics` |
//! | [`prober`] | calls Probe, once for all concurrent callers |
//! | [`probe_schedule`] | decides when the next periodic Probe is due |
//! | [`health_log`] | logs the changes that Probe shows |
//! | [`monitor`] | shows the readiness and the registration to other code in the process |
//! | [`deleted_mounts`] | notices that a mounted directory was deleted |

mod deleted_mounts;
mod driver_changes;
mod health;
mod health_log;
pub(crate) mod monitor;
pub(crate) mod options;
pub(crate) mod probe_schedule;
pub(crate) mod prober;
pub(crate) mod registration;

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use grpc_socket::Endpoint;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::deleted_mounts::wait_for_deleted_directory;
use self::health::HealthServer;
use self::prober::Prober;
use self::registration::Registrar;
use crate::signals::until_signal;
use crate::{AgentOptions, AgentStatus, Checks, Error, Metrics, Monitor, ReadinessHandle};

/// An agent that registers a driver with the kubelet, and serves the driver's health and metrics
/// over HTTP.
///
/// Use an agent for a driver in another process. [`Plugin::run`](crate::Plugin::run) already
/// includes registration and health checks.
#[derive(Debug)]
pub struct Agent {
    driver_endpoint: Endpoint,
    /// The component that registers the driver with the kubelet, or `None` if registration is off.
    registrar: Option<Registrar>,
    health: Arc<HealthServer>,
    monitor: Monitor,
    checks: Checks,
    /// The open HTTP ports. Each port serves all health endpoints and the metrics.
    listeners: Vec<TcpListener>,
    /// Whether the agent runs in the same process as the driver.
    is_in_driver_process: bool,
}

impl Agent {
    /// Creates an agent for the driver at `driver_endpoint`, and opens the agent's HTTP port. The
    /// driver may start later.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Http`] if the port cannot be opened.
    pub async fn bind(driver_endpoint: Endpoint, options: AgentOptions) -> Result<Self, Error> {
        let prober = Prober::default();
        prober.set_target(
            driver_endpoint.clone(),
            options.probe_timeout,
            Handle::try_current().ok(),
        );
        Self::bind_with_monitor(driver_endpoint, options, Monitor::with_prober(prober)).await
    }

    /// Creates an [`Agent`] that uses an existing [`Monitor`], and opens the agent's HTTP ports. An
    /// agent in the driver's process gets the driver's monitor, so that both share their Probe
    /// calls and metrics.
    pub(crate) async fn bind_with_monitor(
        driver_endpoint: Endpoint,
        mut options: AgentOptions,
        monitor: Monitor,
    ) -> Result<Self, Error> {
        // A socket needs an absolute path. After an error, the registrar reports the unusable path.
        if let Ok(directory) = std::path::absolute(&options.plugin_registration_path) {
            options.plugin_registration_path = directory;
        }
        let mut listeners = Vec::new();
        for address in [&options.http_endpoint, &options.metrics_endpoint].into_iter().flatten() {
            let listener = health::bind(address)
                .await
                .map_err(|source| Error::Http { address: address.clone(), source })?;
            tracing::info!(address, "serving HTTP");
            listeners.push(listener);
        }
        let Monitor { prober, registration } = monitor.clone();
        let registrar = if options.registers() {
            let prober = Arc::clone(&prober);
            Some(Registrar::new(driver_endpoint.clone(), options.clone(), prober, registration))
        } else {
            None
        };
        let status = registrar.as_ref().map(Registrar::status);
        let checks = Checks::new(prober.agent_checks.clone(), prober.metrics.clone());
        let health = Arc::new(HealthServer::new(prober, &options, status));
        Ok(Self {
            driver_endpoint,
            registrar,
            health,
            monitor,
            checks,
            listeners,
            is_in_driver_process: false,
        })
    }

    /// Marks the agent as running in the driver's own process.
    ///
    /// If the kubelet's `plugins_registry` directory is deleted, this agent fails `/livez` instead
    /// of stopping, so that the driver keeps working until Kubernetes restarts the container. An
    /// agent without an HTTP port still stops with an error.
    pub(crate) fn in_driver_process(self) -> Self {
        Self { is_in_driver_process: true, ..self }
    }

    /// Sets how long the registration with the kubelet waits for the driver to become ready. See
    /// [`Plugin::wait_for_readiness`](crate::Plugin::wait_for_readiness) for the default and the
    /// risks.
    pub fn wait_for_readiness(mut self, timeout: Duration) -> Self {
        if let Some(registrar) = &mut self.registrar {
            registrar.wait_for_readiness(timeout);
        }
        self
    }

    /// Makes the agent stop with an error where node-driver-registrar exits: if the kubelet refuses
    /// the driver, if the driver returns no valid name, or if the registration socket cannot be
    /// created. The agent still waits for a driver that does not listen yet.
    ///
    /// The agent also calls only GetPluginInfo, until something asks for the driver's readiness.
    #[doc(hidden)]
    pub fn imitate_node_driver_registrar(mut self) -> Self {
        if let Some(registrar) = &mut self.registrar {
            registrar.imitate_upstream();
            self.monitor.prober.probe_only_on_demand();
        }
        self
    }

    /// Returns the address of the HTTP server, or `None` if there is no server.
    pub fn http_address(&self) -> Option<SocketAddr> {
        self.listeners.first()?.local_addr().ok()
    }

    /// Returns a receiver for the status of the driver's registration with the kubelet, or `None`
    /// if registration is off.
    pub fn status(&self) -> Option<watch::Receiver<AgentStatus>> {
        self.registrar.as_ref().map(Registrar::status)
    }

    /// Returns the metrics that `/metrics` serves, so that you can add your own metrics.
    pub fn metrics(&self) -> Metrics {
        self.monitor.metrics()
    }

    /// Returns a monitor of the driver's readiness and registration. The monitor and the HTTP
    /// health endpoints share their Probe calls.
    pub fn monitor(&self) -> Monitor {
        self.monitor.clone()
    }

    /// Returns the handle that sets the background health checks of this agent. Add checks for
    /// dependencies that the driver's Probe does not check, such as a storage array.
    ///
    /// The results affect `/readyz`, the metrics and the [`monitor`](Self::monitor). They never
    /// fail `/healthz` or `/livez` and never delay registration, so an outage restarts no container
    /// and pods can still terminate.
    pub fn checks(&self) -> Checks {
        self.checks.clone()
    }

    /// Returns a handle with which your code reports whether additional components, such as a
    /// configuration file, are ready or have a fault. The reports have the same effects as the
    /// results of the background [`checks`](Self::checks).
    pub fn readiness(&self) -> ReadinessHandle {
        self.monitor.prober.agent_checks.clone()
    }

    /// Runs the agent, which registers the driver with the kubelet and serves the health endpoints,
    /// until SIGTERM or SIGINT. The agent then removes its registration socket, so the kubelet
    /// deregisters the driver.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`run_until`](Self::run_until). Also returns [`Error::Signal`] if the
    /// signal handlers cannot be installed, and [`Error::Aborted`] after a second signal.
    pub async fn run(self) -> Result<(), Error> {
        until_signal(|shutdown| self.run_until(shutdown)).await
    }

    /// Runs the agent like [`run`](Self::run), but stops when `shutdown` completes. Use this method
    /// only if your code handles signals itself.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Refused`] if the kubelet refuses the driver and
    /// [`AgentOptions::exit_on_refusal`] is set. Returns [`Error::RegistryRemoved`] if the mounted
    /// registration directory, or the mounted directory of the driver's socket, was deleted.
    pub async fn run_until(self, shutdown: impl Future<Output = ()> + Send) -> Result<(), Error> {
        let mut http_servers = JoinSet::new();
        for listener in self.listeners {
            http_servers.spawn(Arc::clone(&self.health).serve(listener));
        }
        let mut check_tasks = JoinSet::new();
        check_tasks.spawn(self.checks.run());
        let prober = self.monitor.prober;
        check_tasks.spawn(Arc::clone(&prober).publish_check_changes());
        let mut shutdown = pin!(shutdown);
        let registration = async {
            match self.registrar {
                Some(registrar) => registrar.run(&mut shutdown).await,
                None => {
                    shutdown.as_mut().await;
                    Ok(())
                }
            }
        };
        // A registrar that needed only the driver's name keeps running, because its exit would
        // deregister the driver. Controllers keep working over their open connection.
        let needs_socket = || {
            let needs_driver = prober.is_in_use() || prober.metrics.driver_name().is_none();
            needs_driver && !prober.are_controllers_connected.load(Ordering::Relaxed)
        };
        let deletion = wait_for_deleted_directory(self.driver_endpoint.path(), needs_socket);
        let result = tokio::select! {
            result = registration => result,
            // The driver's own process is left to its `/livez`, which fails without the socket.
            directory = deletion, if !self.is_in_driver_process => Err(Error::RegistryRemoved(directory)),
        };
        let can_fail_livez = self.is_in_driver_process && !http_servers.is_empty();
        let result = match result {
            Err(error @ Error::RegistryRemoved(_)) if can_fail_livez => {
                tracing::error!("{error}");
                self.health.request_restart(error.to_string());
                shutdown.await;
                Ok(())
            }
            result => result,
        };
        // Wait until the HTTP ports are closed, because the caller may bind the same ports next.
        // Dropping the tasks would close the ports only later.
        http_servers.shutdown().await;
        // Stopping the checks kills the commands that they are running.
        check_tasks.shutdown().await;
        result
    }
}
