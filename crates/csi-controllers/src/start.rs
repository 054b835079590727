//! Starts the controllers in a thread of their own, and again after a panic.
//!
//! To add a controller: write a [`Worker`](crate::runtime::queue::Worker) in a file of its own, with a function
//! `start` that feeds its [`Queue`](crate::runtime::queue::Queue) from [`Watches`], and call that in [`run`].

use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::slice;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use csi_identity::Metrics;
use futures_util::FutureExt;
use futures_util::future::try_join_all;
use kube::Config;
use tokio::runtime::Builder;
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::api::client;
use crate::api::error::with_causes;
use crate::api::events::Events;
use crate::runtime::context::Context;
use crate::runtime::leader::{Candidate, stopped};
use crate::runtime::plugin::{Plugin, describe};
use crate::runtime::stats::Stats;
use crate::runtime::watch::Watches;
use crate::volumes::driver::Driver;
use crate::{Controller, Options, attacher, provisioner, resizer, snapshotter};

/// After a panic or another failure of all controllers.
const PAUSE: Duration = Duration::from_secs(5);
/// While the driver starts.
const STARTUP_PAUSE: Duration = Duration::from_millis(100);

/// Error returned by [`start`] and [`run`].
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Not running in a pod, or the pod has no service account.
    #[error("controllers need the service account of a pod")]
    InCluster(#[from] kube::config::InClusterError),
    /// The address or the certificate of the API server cannot be used.
    #[error("cannot prepare the connection to the API server")]
    Client(#[from] kube::Error),
    /// The provisioner has no directory.
    #[error("the provisioner needs a directory that outlives its container; set --state-dir")]
    NoStateDir,
    /// Volumes are attached to nodes from outside.
    #[error("the attacher works for the whole cluster; set --leader-election")]
    AttacherOnNode,
    /// There is no thread left, or no way to write to the directory.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Controllers that run in a thread of their own, until the process ends.
#[derive(Debug)]
pub struct Controllers {
    stop: watch::Sender<bool>,
    thread: Option<JoinHandle<()>>,
}

impl Controllers {
    /// Stops them, so that another replica can take over at once.
    pub async fn stop(self) {
        self.stop.send_replace(true);
        if let Some(thread) = self.thread {
            // It does not panic.
            let _ = spawn_blocking(|| thread.join()).await;
        }
    }
}

/// Starts the controllers that were asked for, in a thread of their own. They wait until the plugin
/// is ready.
pub async fn start(
    metrics: Metrics,
    plugin: &csi_identity::Options,
    options: Options,
) -> Result<Controllers, StartError> {
    let stop = watch::Sender::new(false);
    if options.controllers.is_empty() {
        return Ok(Controllers { stop, thread: None });
    }
    // The driver should not start with settings that can never work.
    check(&options)?;
    client::connect(config(&options)?)?;
    let (plugin, stats, stopped) = (plugin.clone(), Stats::new(&metrics), stop.clone());
    let run = move || {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(run_with(&stats, &metrics, &plugin, &options, stopped.subscribe()))
    };
    let thread = thread::Builder::new().name("controllers".to_owned()).spawn(move || {
        loop {
            match catch_unwind(AssertUnwindSafe(&run)) {
                Ok(Ok(())) => return,
                Ok(Err(error)) => {
                    let error = with_causes(&error);
                    tracing::error!("controllers failed, starting them again: {error}");
                }
                Err(_) => tracing::error!("controllers panicked, starting them again"),
            }
            thread::sleep(PAUSE);
        }
    })?;
    Ok(Controllers { stop, thread: Some(thread) })
}

/// Runs the controllers that were asked for, until it is dropped. For programs that do nothing else,
/// and for tests.
pub async fn run(
    metrics: Metrics,
    plugin: &csi_identity::Options,
    options: &Options,
) -> Result<Infallible, StartError> {
    check(options)?;
    let never = watch::Sender::new(false);
    run_with(&Stats::new(&metrics), &metrics, plugin, options, never.subscribe()).await?;
    pending().await
}

/// Runs the controllers until `stop` is set.
async fn run_with(
    stats: &Stats,
    metrics: &Metrics,
    plugin: &csi_identity::Options,
    options: &Options,
    mut stop: watch::Receiver<bool>,
) -> Result<(), StartError> {
    stats.forget_waiting();
    let config = config(options)?;
    let client = client::connect(config.clone())?;
    let plugin = Plugin::new(plugin.endpoint.clone(), plugin.agent.timeout, metrics);
    let driver = tokio::select! {
        driver = wait_for_driver(&plugin, options) => Arc::new(driver),
        () = stopped(&mut stop) => return Ok(()),
    };
    let replica = options.replica();
    let instance = driver.node().map_or(&replica, |node| &node.name).clone();
    let events = Events { client: client.clone(), driver: driver.name.clone(), instance };
    let (stats, space_changed) = (stats.clone(), Arc::new(Notify::new()));
    let settings = options.cluster.clone().unwrap_or_default();
    let context = Context { client, plugin, driver, settings, events, stats, space_changed };
    let (controllers, node) = (&options.controllers, context.driver.node());
    let node = node.as_ref().map(|node| &node.name);
    tracing::info!(?controllers, node, "controllers started");

    if !context.settings.leader_election {
        tokio::select! {
            result = work(&context, options, controllers) => return result.map(|never| match never {}),
            () = stopped(&mut stop) => return Ok(()),
        }
    }
    // While the controllers are busy, the Leases still have to be renewed in time.
    let client = client::connect(config)?;
    let namespace = context.settings.leader_election_namespace.as_deref();
    let namespace = namespace.unwrap_or(client.default_namespace()).to_owned();
    let leaders = controllers.iter().map(|controller| {
        let lease = controller.lease(&context.driver.name);
        let candidate = Candidate::new(client.clone(), &namespace, &lease, &replica);
        let work = || work(&context, options, slice::from_ref(controller)).boxed();
        candidate.lead(work, stop.clone())
    });
    try_join_all(leaders).await.map(drop)
}

/// Runs some of the controllers until it is dropped.
async fn work(
    context: &Context,
    options: &Options,
    controllers: &[Controller],
) -> Result<Infallible, StartError> {
    let mut watches = Watches::default();
    for controller in controllers {
        match controller {
            Controller::Attacher => attacher::start(context, &mut watches),
            Controller::Provisioner => provisioner::start(context, &mut watches, options)?,
            Controller::Resizer => resizer::start(context, &mut watches),
            Controller::Snapshotter => snapshotter::start(context, &mut watches),
        }
    }
    watches.run(context).await
}

/// Refuses what can never work.
fn check(options: &Options) -> Result<(), StartError> {
    let has = |controller| options.controllers.contains(&controller);
    if options.cluster.is_some() {
        return Ok(());
    }
    if has(Controller::Attacher) {
        return Err(StartError::AttacherOnNode);
    }
    if has(Controller::Provisioner) && options.state_dir.is_none() {
        return Err(StartError::NoStateDir);
    }
    Ok(())
}

fn config(options: &Options) -> Result<Config, StartError> {
    Ok(options.api_server.clone().map_or_else(Config::incluster, Ok)?)
}

/// Asks the plugin until it is ready.
async fn wait_for_driver(plugin: &Plugin, options: &Options) -> Driver {
    let mut last_problem = String::new();
    loop {
        match plugin.describe(options).await {
            Ok(driver) => return driver,
            Err(status) => {
                let problem = describe(&status);
                if problem != last_problem {
                    tracing::info!("controllers wait for the plugin: {problem}");
                    last_problem = problem;
                }
            }
        }
        sleep(STARTUP_PAUSE).await;
    }
}
