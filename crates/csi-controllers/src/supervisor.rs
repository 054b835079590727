//! Runs the controllers while the driver is there and this replica leads.
//!
//! To add a controller: write a [`Worker`](crate::runtime::queue::Reconciler), with a function `start`
//! that feeds its [`Queue`](crate::runtime::queue::WorkQueue) from [`SharedWatches`], and call that here.

use std::convert::Infallible;
use std::future::pending;
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use csi_identity::ControllerCapability;
use futures_util::future::join_all;
use kube::Client;
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use crate::api::client::ApiServer;
use crate::api::events::EventRecorder;
use crate::api::watch::{WatchIntervals, WatchSession};
use crate::api::well_known_names::object_name;
use crate::config::resolved::{DeploymentMode, ResolvedConfig};
use crate::provisioner::Provisioner;
use crate::runtime::context::{ControllerContext, InFlightWork};
use crate::runtime::driver_client::DriverClient;
use crate::runtime::driver_watch::DriverWatch;
use crate::runtime::leader::{LeaseCandidate, unique_identity};
use crate::runtime::metrics::ControllerMetrics;
use crate::runtime::shared_watches::SharedWatches;
use crate::runtime::stuck_detection::StuckDetector;
use crate::volumes::capacity_changes::CapacityChanges;
use crate::volumes::driver_info::DriverInfo;
use crate::volumes::migration::InTreePlugin;
use crate::{Controller, attacher, resizer, snapshotter};

/// How long a stop waits for running calls. A pod has 30 seconds.
const DRAIN_LIMIT: Duration = Duration::from_secs(10);
/// How long a stop waits for the release of a Lease.
const RELEASE_LIMIT: Duration = Duration::from_secs(5);
const IS_STUCK: &str = "the controller is stuck";

/// What outlasts restarts of the driver and changes of the leader.
pub(crate) struct ControllerSupervisor {
    pub(crate) config: Arc<ResolvedConfig>,
    pub(crate) server: Arc<ApiServer>,
    /// For warning events, and for the lists of the watches.
    pub(crate) shared_client: Client,
    /// Indexed by [`Controller`], so that no controller waits for another controller's requests.
    pub(crate) controller_clients: [Client; 4],
    /// Leases have to be renewed in time, however busy the controllers are.
    pub(crate) lease_client: Client,
    pub(crate) plugin: DriverClient,
    pub(crate) presence: DriverWatch,
    pub(crate) stats: ControllerMetrics,
    pub(crate) health: StuckDetector,
    pub(crate) provisioner: Provisioner,
    pub(crate) space: Arc<CapacityChanges>,
    pub(crate) stop: watch::Receiver<bool>,
}

impl ControllerSupervisor {
    /// Runs until `stop` is set.
    pub(crate) async fn run(&self) {
        let controllers = &self.config.controllers;
        if self.config.deployment == DeploymentMode::Replicas {
            let identity = unique_identity(&self.config);
            let leads = controllers.iter().map(|controller| self.lead(controller, &identity));
            join_all(leads).await;
            return;
        }
        // Without a Lease, nobody else can take the work of a stuck controller.
        let is_stuck = Notify::new();
        tokio::select! {
            never = self.work(controllers, InFlightWork::default(), &is_stuck) => match never {},
            () = self.stopped() => {}
        }
    }

    /// Runs a controller whenever this replica holds its Lease.
    async fn lead(&self, controller: &Controller, identity: &str) {
        let Self { config, presence, health, .. } = self;
        let controllers = slice::from_ref(controller);
        let mut candidate =
            LeaseCandidate::new(self.lease_client.clone(), identity, config, presence);
        loop {
            let driver = tokio::select! {
                biased;
                () = self.stopped() => return,
                driver = presence.driver(|_| true) => driver,
            };
            let lease = object_name(&controller.lease(&driver.name));
            self.stats.set_leader(&lease, false);
            let is_provisioner = *controller == Controller::Provisioner;
            let has_orphans = is_provisioner && self.provisioner.has_orphans();
            tokio::select! {
                never = self.finish_orphans(&driver), if has_orphans => match never {},
                () = candidate.acquire(&lease, |reason| health.set(controllers, reason)) => {}
                () = presence.gone(&driver.name) => continue,
                () = self.stopped() => return,
            }

            self.stats.set_leader(&lease, true);
            let (busy, successor, is_stuck) =
                (InFlightWork::default(), Notify::new(), Notify::new());
            let drained = async {
                let reason = tokio::select! {
                    () = self.stopped() => "stopping",
                    () = presence.gone(&driver.name) => "the driver is unreachable",
                    () = self.can_hand_over(&successor, &busy) => "the driver is not ready",
                    () = is_stuck.notified() => IS_STUCK,
                };
                busy.drain().await;
                reason
            };
            let too_late = async {
                self.stopped().await;
                sleep(DRAIN_LIMIT).await;
                tracing::warn!(?controller, "calls are still running; letting the Lease expire");
            };
            let reason = tokio::select! {
                biased;
                () = candidate.keep(&successor) => None,
                reason = drained => Some(reason),
                () = too_late => return,
                never = self.work(controllers, busy.clone(), &is_stuck) => match never {},
            };
            self.stats.set_leader(&lease, false);
            if is_provisioner {
                self.provisioner.on_handover();
            }
            let Some(reason) = reason else { continue };
            if reason == IS_STUCK {
                candidate.step_back();
            }
            let limit = config.leader_election_renew_deadline;
            if !*self.stop.borrow() {
                tokio::select! {
                    () = candidate.release(reason, limit) => continue,
                    () = self.stopped() => {}
                }
            }
            if config.features.release_on_exit {
                candidate.release(reason, limit.min(RELEASE_LIMIT)).await;
            }
        }
    }

    /// Waits until another replica should lead.
    async fn can_hand_over(&self, successor: &Notify, busy: &InFlightWork) {
        loop {
            successor.notified().await;
            busy.drain().await;
            if self.presence.check_ready().is_err() {
                return;
            }
        }
    }

    async fn finish_orphans(&self, driver: &Arc<DriverInfo>) -> Infallible {
        tracing::info!("retrying the unfinished CreateVolume calls of deleted PVCs");
        let mut watches = self.watches(driver);
        let context = self.context(Controller::Provisioner, driver, InFlightWork::default());
        self.provisioner.finish_orphans(&context, &mut watches);
        watches.run().await
    }

    /// Runs some controllers, and starts them again if the driver comes back with other capabilities.
    async fn work(
        &self,
        controllers: &[Controller],
        busy: InFlightWork,
        is_stuck: &Notify,
    ) -> Infallible {
        let Self { presence, health, .. } = self;
        loop {
            let driver = presence.driver(|_| true).await;
            let node = driver.node().map(|node| &node.name);
            tracing::info!(?controllers, driver = driver.name, node, "controllers started");
            if let Some(Err(limit)) = driver.in_tree().map(InTreePlugin::check)
                && controllers != [Controller::Snapshotter]
            {
                tracing::warn!("{limit}");
            }
            if driver.can(ControllerCapability::GetNodeInfo) {
                tracing::warn!(
                    "the driver declares GET_NODE_INFO, but our controllers never call ControllerGetNodeInfo; \
                     they use the node ID and topology that the kubelet has registered"
                );
            }
            let mut watches = self.watches(&driver);
            let session = watches.session.clone();
            for &controller in controllers {
                let context = &self.context(controller, &driver, busy.clone());
                match controller {
                    Controller::Attacher => attacher::start(context, &mut watches),
                    Controller::Provisioner => self.provisioner.start(context, &mut watches),
                    Controller::Resizer => resizer::start(context, &mut watches),
                    Controller::Snapshotter => snapshotter::start(context, &mut watches),
                }
            }
            let changed = async {
                presence.driver(|new| *new != *driver).await;
                busy.drain().await;
            };
            tokio::select! {
                never = watches.run() => match never {},
                never = health.follow(controllers, &session, is_stuck) => match never {},
                () = changed => tracing::info!("the driver has changed"),
            }
        }
    }

    fn watches(&self, driver: &Arc<DriverInfo>) -> SharedWatches {
        let pace =
            if driver.node().is_some() { WatchIntervals::NODE } else { WatchIntervals::CLUSTER };
        let session = WatchSession::new(Arc::clone(&self.server), pace, self.config.resync_period);
        SharedWatches::new(self.shared_client.clone(), session, Arc::clone(driver))
    }

    fn context(
        &self,
        controller: Controller,
        driver: &Arc<DriverInfo>,
        busy: InFlightWork,
    ) -> ControllerContext {
        let client = self.controller_clients[controller as usize].clone();
        let node = driver.node().map(|node| node.name.clone());
        let instance = node.unwrap_or_else(|| self.config.replica());
        let events = EventRecorder::start(
            client.clone(),
            self.shared_client.clone(),
            &driver.name,
            &instance,
        );
        ControllerContext {
            client,
            plugin: self.plugin.with_time_limit(self.config.timeout(controller)),
            workers: self.config.workers(controller),
            driver: Arc::clone(driver),
            presence: self.presence.clone(),
            config: Arc::clone(&self.config),
            events,
            stats: self.stats.clone(),
            busy,
            space: Arc::clone(&self.space),
        }
    }

    async fn stopped(&self) {
        // If the sender is gone, the signal can no longer come.
        if self.stop.clone().wait_for(|stop| *stop).await.is_err() {
            pending::<()>().await;
        }
    }
}
