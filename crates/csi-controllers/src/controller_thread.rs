//! Starts the controllers in a separate thread, and restarts them after a panic.
//!
//! [`start_with`] validates the configuration and creates the thread. Until [`Controllers::stop`]
//! is called, the thread runs three things: the controllers, the *node status* tasks, and the
//! periodic Probe calls that both need. The node status tasks publish the driver's state on the
//! CSINode, and remove the startup taint. After a panic or an error, the thread starts all three
//! again in a new Tokio runtime.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use csi_identity::{AgentOptions, Monitor};
use futures_util::future::try_join;
use kube::config::InClusterError;
use tokio::runtime::Builder;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use crate::api::client::{
    ApiServer, Dialer, FEW_CONCURRENT_REQUESTS, MANY_CONCURRENT_REQUESTS, RateLimiter,
};
use crate::api::error::format_with_causes;
use crate::config::resolved::{DeploymentMode, ResolvedConfig};
use crate::provisioner::Provisioner;
use crate::runtime::driver_client::DriverClient;
use crate::runtime::driver_watch::DriverWatch;
use crate::runtime::health_reporter::HealthReporter;
use crate::runtime::metrics::ControllerMetrics;
use crate::runtime::state_log::{StateLog, log_state};
use crate::runtime::stuck_detection::StuckDetector;
use crate::supervisor::ControllerSupervisor;
use crate::{Controller, Options, Settings, node_status};

/// The delay before the controllers are restarted after a panic or another fatal error.
const RESTART_DELAY: Duration = Duration::from_secs(5);

/// Error returned by [`start_with`].
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The process does not run in a pod, or the pod has no service account token.
    #[error(
        "cannot use the service account of a pod: {}; {}",
        format_with_causes(.0),
        advice_for(.0)
    )]
    InCluster(InClusterError),
    /// The address or the certificate of the API server cannot be used.
    #[error("cannot prepare the connection to the API server: {}", format_with_causes(.0))]
    Client(kube::Error),
    /// The provisioner of local volumes needs `--state-dir`, which is not set.
    #[error("the provisioner needs a directory that outlives its container; set --state-dir")]
    NoStateDir,
    /// `--controllers` includes the attacher, but this process manages only the local volumes of
    /// its node.
    #[error("the attacher works for the whole cluster; set --leader-election")]
    AttacherOnNode,
    /// The thread for the controllers cannot be created, or the directory in `--state-dir` is not
    /// writable.
    #[error(transparent)]
    Io(#[from] io::Error),
}

// The error is not declared as the source, because its message already contains its own source.
impl From<InClusterError> for StartError {
    fn from(error: InClusterError) -> Self {
        Self::InCluster(error)
    }
}

// The kube error is not declared as the source, because its message would begin with the name of a
// type.
impl From<kube::Error> for StartError {
    fn from(error: kube::Error) -> Self {
        Self::Client(error)
    }
}

/// A handle to the controllers, which run in their own thread. Dropping the handle does not stop
/// the controllers; call [`stop`](Self::stop()) for that.
#[derive(Debug)]
pub struct Controllers {
    stop: watch::Sender<bool>,
    config: Arc<ResolvedConfig>,
    /// The thread that runs the controllers, or `None` if there is nothing to run or the caller
    /// runs them.
    thread: Option<JoinHandle<()>>,
}

impl Controllers {
    /// Passes new values of the settings `gate_on_readiness` and `identity` to the running
    /// controllers, without restarting the controllers. All other settings are ignored.
    ///
    /// Returns `false` if the controllers' thread was never started, because there was nothing to
    /// run. The new values then take effect only after another call of [`start_with`].
    #[doc(hidden)]
    pub fn update(&self, settings: &Settings) -> bool {
        fn set_if_changed<T: PartialEq>(setting: &watch::Sender<T>, new: T) {
            setting.send_if_modified(|old| std::mem::replace(old, new) != *old);
        }
        set_if_changed(&self.config.gate_on_readiness, settings.gate_on_readiness);
        set_if_changed(&self.config.identity_options, settings.identity.clone());
        self.thread.is_some()
    }

    /// Stops the controllers and releases their Leases, so that another replica can take over
    /// immediately. A leader first waits up to 10 seconds for its running driver calls.
    pub async fn stop(self) {
        self.stop.send_replace(true);
        if let Some(thread) = self.thread {
            // The thread catches its own panics, so `join` does not fail.
            let _ = spawn_blocking(|| thread.join()).await;
        }
    }
}

/// Starts the controllers for a driver that runs in another process.
///
/// [`Args::serve`](crate::Args::serve) calls this function for a driver in Rust. Such a driver should
/// use `Args`, as the [crate's front page](crate) shows.
///
/// The controllers run in a separate thread, and wait until the driver is ready. Depending on
/// [`Settings::identity`], that thread also publishes the driver's state on the CSINode, and
/// removes the startup taint from the Node.
///
/// # Errors
///
/// Fails if the options contradict each other, or if the controllers have no usable configuration
/// or credentials for the API server. An unreachable API server is not an error: the controllers
/// retry.
pub async fn start_with(
    monitor: Monitor,
    plugin: &csi_identity::Options,
    options: Options,
    settings: Settings,
) -> Result<Controllers, StartError> {
    let stop = watch::Sender::new(false);
    let config = resolve_and_validate_config(plugin, options, settings)?;
    let has_controllers = !config.controllers.is_empty();
    if !has_controllers && config.identity_options.borrow().is_idle() {
        return Ok(Controllers { stop, config, thread: None });
    }
    let server = match new_api_server(&config, None) {
        Ok(server) => server,
        // The driver should not start with controllers that can never work.
        Err(error) if has_controllers => return Err(error),
        Err(error) => {
            let cause = format_with_causes(&error);
            tracing::warn!(
                cause,
                "no API server: --publish-identity and --startup-taint have no effect"
            );
            return Ok(Controllers { stop, config, thread: None });
        }
    };
    match server.check_credentials().await {
        Ok(()) => {}
        Err(error) if has_controllers => return Err(error.into()),
        Err(error) => tracing::warn!("cannot log in, retrying: {}", format_with_causes(&error)),
    }
    let plugin = plugin.clone();
    let metrics = ControllerMetrics::new(&monitor.metrics());
    let thread_stop = stop.clone();
    let thread_config = Arc::clone(&config);
    let thread = thread::Builder::new().name("controllers".to_owned()).spawn(move || {
        run_with_restarts(&thread_config, &server, &monitor, &metrics, &plugin, &thread_stop);
    })?;
    Ok(Controllers { stop, config, thread: Some(thread) })
}

/// Checks the options as [`start_with`] does, but starts nothing.
///
/// # Errors
///
/// Fails if the selected controllers can never work with these options.
#[doc(hidden)]
pub fn validate_options(options: Options, settings: Settings) -> Result<(), StartError> {
    validate_config(&ResolvedConfig::new(&AgentOptions::default(), options, settings))
}

/// Returns a handle to the controllers, and the future that runs them until the handle stops them.
pub(crate) fn prepare_without_thread(
    monitor: Monitor,
    plugin: csi_identity::Options,
    options: Options,
    settings: Settings,
    dialer: Option<Dialer>,
) -> Result<(Controllers, impl Future<Output = Result<(), StartError>>), StartError> {
    let config = resolve_and_validate_config(&plugin, options, settings)?;
    let stop = watch::Sender::new(false);
    let controllers = Controllers { stop: stop.clone(), config: Arc::clone(&config), thread: None };
    let run = async move {
        if config.controllers.is_empty() && config.identity_options.borrow().is_idle() {
            return Ok(());
        }
        let server = new_api_server(&config, dialer)?;
        server.check_credentials().await?;
        let metrics = ControllerMetrics::new(&monitor.metrics());
        run_until_stopped(&config, &server, &monitor, &metrics, &plugin, stop.subscribe()).await
    };
    Ok((controllers, run))
}

/// Computes the final configuration and logs its warnings. Fails if the selected controllers can
/// never work with these options.
fn resolve_and_validate_config(
    plugin: &csi_identity::Options,
    options: Options,
    settings: Settings,
) -> Result<Arc<ResolvedConfig>, StartError> {
    let config = ResolvedConfig::new(&plugin.agent, options, settings);
    config.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    validate_config(&config)?;
    Ok(Arc::new(config))
}

/// Fails if a selected controller cannot work in the configured deployment mode.
fn validate_config(config: &ResolvedConfig) -> Result<(), StartError> {
    if config.deployment == DeploymentMode::PerNode {
        if config.runs_controller(Controller::Attacher) {
            return Err(StartError::AttacherOnNode);
        }
        let needs_state_dir =
            config.runs_controller(Controller::Provisioner) && !config.settings.node_deployment;
        if needs_state_dir && config.state_dir.is_none() {
            return Err(StartError::NoStateDir);
        }
    }
    Ok(())
}

/// Returns the remedy for a service account that cannot be used.
fn advice_for(error: &InClusterError) -> &'static str {
    match error {
        // kube reads the files only after it has found the environment variables of a pod.
        InClusterError::ReadDefaultNamespace(cause)
        | InClusterError::ReadCertificateBundle(cause)
            if cause.kind() == io::ErrorKind::NotFound =>
        {
            "the pod has no service account token: set automountServiceAccountToken: true"
        }
        _ => "outside a pod, set --kubeconfig",
    }
}

/// Runs the controllers on the current thread until `stop` is set, and restarts them in a new Tokio
/// runtime after each panic or error.
fn run_with_restarts(
    config: &Arc<ResolvedConfig>,
    server: &Arc<ApiServer>,
    monitor: &Monitor,
    metrics: &ControllerMetrics,
    plugin: &csi_identity::Options,
    stop: &watch::Sender<bool>,
) {
    let run_once = || {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let stop = stop.subscribe();
        runtime.block_on(run_until_stopped(config, server, monitor, metrics, plugin, stop))
    };
    while !*stop.borrow() {
        let reason = match catch_unwind(AssertUnwindSafe(run_once)) {
            Ok(Ok(())) => return,
            Ok(Err(error)) => format!("controllers failed: {}", format_with_causes(&error)),
            Err(_) => "controllers panicked".to_owned(),
        };
        tracing::error!("{reason}; restarting them");
        for controller in &config.controllers {
            metrics.set_stuck(controller.name(), true);
            log_state(*controller, "restarting after an error");
        }
        monitor.set_controller_problem(Some(reason));
        thread::sleep(RESTART_DELAY);
    }
}

/// Runs these tasks until `stop` is set, each only if it is enabled: the controllers, the periodic
/// Probe calls, the publication of the driver's state on the CSINode, and the removal of the
/// startup taint.
async fn run_until_stopped(
    config: &Arc<ResolvedConfig>,
    server: &Arc<ApiServer>,
    monitor: &Monitor,
    metrics: &ControllerMetrics,
    plugin: &csi_identity::Options,
    stop: watch::Receiver<bool>,
) -> Result<(), StartError> {
    monitor.allow_slow_probes(config.startup_timeout());
    let node_status = run_node_status_until_stopped(config, server, monitor, plugin, stop.clone());
    let controllers = async {
        if config.controllers.is_empty() {
            return Ok(());
        }
        run_supervisor(config, server, monitor, metrics, plugin, stop.clone()).await
    };
    tokio::select! {
        never = keep_probing(config, monitor) => never,
        result = try_join(Box::pin(node_status), Box::pin(controllers)) => result.map(drop),
    }
}

/// Calls the driver's Probe periodically while `--gate-on-readiness`, `--publish-identity` or
/// `--startup-taint` is set.
async fn keep_probing(config: &ResolvedConfig, monitor: &Monitor) -> ! {
    let mut gate_changes = config.gate_on_readiness.subscribe();
    let mut identity_changes = config.identity_options.subscribe();
    loop {
        tokio::select! {
            never = monitor.keep_probing(config.settings.probe_interval), if config.needs_probes() => never,
            _ = gate_changes.changed() => {}
            _ = identity_changes.changed() => {}
        }
    }
}

/// Runs two tasks until `stop` is set: one publishes the driver's state on the CSINode, and one
/// removes the startup taint from the Node. Restarts both tasks when their options change.
async fn run_node_status_until_stopped(
    config: &ResolvedConfig,
    server: &Arc<ApiServer>,
    monitor: &Monitor,
    plugin: &csi_identity::Options,
    mut stop: watch::Receiver<bool>,
) -> Result<(), StartError> {
    let mut option_changes = config.identity_options.subscribe();
    while !*stop.borrow() {
        let options = option_changes.borrow_and_update().clone();
        let (stop_sender, stop_receiver) = watch::channel(false);
        let run = async {
            if !options.is_idle() {
                // The node status has its own client, so that the report of an outage does not
                // queue behind the controllers' requests.
                let client = server.new_client(FEW_CONCURRENT_REQUESTS, None)?;
                let node = config.node_name.as_deref();
                let pod = config.pod_name.as_deref();
                node_status::run_node_status(
                    &options,
                    node,
                    pod,
                    client,
                    monitor,
                    plugin,
                    stop_receiver,
                )
                .await;
            }
            Ok::<_, StartError>(())
        };
        let wait_for_stop_or_change = async {
            tokio::select! {
                _ = stop.wait_for(|stop| *stop) => {}
                _ = option_changes.changed() => {}
            }
            Ok(stop_sender.send_replace(true))
        };
        try_join(run, wait_for_stop_or_change).await?;
    }
    Ok(())
}

/// Creates the clients for the API server and the driver, and runs the controllers until `stop` is
/// set. Meanwhile, reports the controllers' problems in the metrics and in an Event.
async fn run_supervisor(
    config: &Arc<ResolvedConfig>,
    server: &Arc<ApiServer>,
    monitor: &Monitor,
    metrics: &ControllerMetrics,
    plugin: &csi_identity::Options,
    stop: watch::Receiver<bool>,
) -> Result<(), StartError> {
    let max_concurrent_requests = if config.deployment == DeploymentMode::PerNode {
        FEW_CONCURRENT_REQUESTS
    } else {
        MANY_CONCURRENT_REQUESTS
    };
    let rate_limiter =
        RateLimiter::new(config.settings.kube_api_qps, config.settings.kube_api_burst);
    let new_client = || server.new_client(max_concurrent_requests, rate_limiter.clone());
    let capacity_client = match config.settings.kube_api_capacity_qps {
        None => new_client()?,
        rate => server.new_client(
            max_concurrent_requests,
            RateLimiter::new(rate, config.settings.kube_api_capacity_burst),
        )?,
    };
    let driver_client =
        DriverClient::new(plugin.endpoint.clone(), config.startup_timeout(), monitor.metrics());
    let (driver_watch, track_driver) = DriverWatch::start(&driver_client, config, monitor);
    let provisioner = Provisioner::open(config, capacity_client)?;
    let stuck_detector = StuckDetector::new(monitor.clone(), metrics.clone(), Arc::clone(server));
    stuck_detector.set_stuck_reason(&config.controllers, None);
    let supervisor = ControllerSupervisor {
        config: Arc::clone(config),
        api_server: Arc::clone(server),
        stuck_detector,
        state_log: StateLog::default(),
        shared_client: new_client()?,
        controller_clients: [new_client()?, new_client()?, new_client()?, new_client()?],
        lease_client: server.new_client(max_concurrent_requests, None)?,
        driver_client: driver_client.clone(),
        driver_watch,
        metrics: metrics.clone(),
        provisioner,
        capacity_changes: Arc::default(),
        stop,
    };
    // The health report has its own client, so that it does not queue behind the requests for the
    // failing objects.
    let client = server.new_client(FEW_CONCURRENT_REQUESTS, None)?;
    let reporter = HealthReporter {
        client,
        config,
        driver_client: &driver_client,
        driver_watch: &supervisor.driver_watch,
        metrics,
    };
    let ControllerSupervisor { state_log, driver_watch, stuck_detector, .. } = &supervisor;
    tokio::select! {
        never = track_driver => never,
        never = state_log.keep_logging(&config.controllers, driver_watch, stuck_detector) => never,
        () = reporter.run_during(Box::pin(supervisor.run())) => Ok(()),
    }
}

/// Prepares the connection settings for the configured API server, or for the pod's own cluster if
/// none is configured.
fn new_api_server(
    config: &ResolvedConfig,
    dialer: Option<Dialer>,
) -> Result<Arc<ApiServer>, StartError> {
    let config = match &config.api_server {
        Some(config) => config.clone(),
        None => kube::Config::incluster()?,
    };
    if config.accept_invalid_certs {
        tracing::warn!("insecure-skip-tls-verify is set: the API server is not verified");
    }
    Ok(ApiServer::new(config, dialer).map_err(kube::Error::from)?)
}
