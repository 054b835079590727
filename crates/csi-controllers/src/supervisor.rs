//! Runs the controllers while the driver is there and this replica leads.
//!
//! To add a controller: write a [`Reconciler`](crate::runtime::queue::Reconciler), with a function `start`
//! that feeds its [`WorkQueue`](crate::runtime::queue::WorkQueue) from [`SharedWatches`], and call that here.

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
use crate::api::well_known_names::sanitize_name;
use crate::config::resolved::{DeploymentMode, ResolvedConfig};
use crate::provisioner::Provisioner;
use crate::runtime::context::{ControllerContext, InFlightWork};
use crate::runtime::driver_client::DriverClient;
use crate::runtime::driver_watch::DriverWatch;
use crate::runtime::leader::{LeaseCandidate, unique_holder_identity};
use crate::runtime::metrics::ControllerMetrics;
use crate::runtime::shared_watches::SharedWatches;
use crate::runtime::stuck_detection::StuckDetector;
use crate::volumes::capacity_changes::CapacityChanges;
use crate::volumes::driver_info::DriverInfo;
use crate::volumes::migration::InTreePlugin;
use crate::{Controller, attacher, resizer, snapshotter};

/// How long a stop waits for running calls. A pod has 30 seconds.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a stop waits for the release of a Lease.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
const IS_STUCK: &str = "the controller is stuck";

/// What outlasts restarts of the driver and changes of the leader.
pub(crate) struct ControllerSupervisor {
    pub(crate) config: Arc<ResolvedConfig>,
    pub(crate) api_server: Arc<ApiServer>,
    /// For warning events, and for the lists of the watches.
    pub(crate) shared_client: Client,
    /// Indexed by [`Controller`], so that no controller waits for another controller's requests.
    pub(crate) controller_clients: [Client; 4],
    /// Leases have to be renewed in time, however busy the controllers are.
    pub(crate) lease_client: Client,
    pub(crate) driver_client: DriverClient,
    pub(crate) driver_watch: DriverWatch,
    pub(crate) metrics: ControllerMetrics,
    pub(crate) stuck_detector: StuckDetector,
    pub(crate) provisioner: Provisioner,
    pub(crate) capacity_changes: Arc<CapacityChanges>,
    pub(crate) stop: watch::Receiver<bool>,
}

impl ControllerSupervisor {
    /// Runs until `stop` is set.
    pub(crate) async fn run(&self) {
        let controllers = &self.config.controllers;
        if self.config.deployment == DeploymentMode::LeaderElected {
            let identity = unique_holder_identity(&self.config);
            let leads = controllers
                .iter()
                .map(|controller| self.run_with_leader_election(controller, &identity));
            join_all(leads).await;
            return;
        }
        // Without a Lease, nobody else can take the work of a stuck controller.
        let is_stuck = Notify::new();
        tokio::select! {
            never = self.run_controllers(controllers, InFlightWork::default(), &is_stuck) => match never {},
            () = self.wait_for_stop() => {}
        }
    }

    /// Runs a controller whenever this replica holds its Lease.
    async fn run_with_leader_election(&self, controller: &Controller, identity: &str) {
        let Self { config, driver_watch, stuck_detector, .. } = self;
        let controllers = slice::from_ref(controller);
        let mut candidate =
            LeaseCandidate::new(self.lease_client.clone(), identity, config, driver_watch);
        loop {
            let driver = tokio::select! {
                biased;
                () = self.wait_for_stop() => return,
                driver = driver_watch.wait_for_matching_driver(|_| true) => driver,
            };
            let lease = sanitize_name(&controller.lease_name(&driver.name));
            self.metrics.set_leader(&lease, false);
            let is_provisioner = *controller == Controller::Provisioner;
            let has_orphans = is_provisioner && self.provisioner.has_orphaned_volumes();
            tokio::select! {
                never = self.finish_orphaned_volumes(&driver), if has_orphans => match never {},
                () = candidate.acquire(&lease, |reason| stuck_detector.set_stuck_reason(controllers, reason)) => {}
                () = driver_watch.wait_until_gone(&driver.name) => continue,
                () = self.wait_for_stop() => return,
            }

            self.metrics.set_leader(&lease, true);
            let (in_flight, successor, is_stuck) =
                (InFlightWork::default(), Notify::new(), Notify::new());
            let drained = async {
                let reason = tokio::select! {
                    () = self.wait_for_stop() => "stopping",
                    () = driver_watch.wait_until_gone(&driver.name) => "the driver is unreachable",
                    () = self.wait_for_handover(&successor, &in_flight) => "the driver is not ready",
                    () = is_stuck.notified() => IS_STUCK,
                };
                in_flight.drain().await;
                reason
            };
            let too_late = async {
                self.wait_for_stop().await;
                sleep(DRAIN_TIMEOUT).await;
                tracing::warn!(?controller, "calls are still running; letting the Lease expire");
            };
            let reason = tokio::select! {
                biased;
                () = candidate.keep_renewing(&successor) => None,
                reason = drained => Some(reason),
                () = too_late => return,
                never = self.run_controllers(controllers, in_flight.clone(), &is_stuck) => match never {},
            };
            self.metrics.set_leader(&lease, false);
            if is_provisioner {
                self.provisioner.on_handover();
            }
            let Some(reason) = reason else { continue };
            if reason == IS_STUCK {
                candidate.let_others_lead_first();
            }
            let limit = config.leader_election_renew_deadline;
            if !*self.stop.borrow() {
                tokio::select! {
                    () = candidate.release(reason, limit) => continue,
                    () = self.wait_for_stop() => {}
                }
            }
            if config.features.release_lease_on_exit {
                candidate.release(reason, limit.min(RELEASE_TIMEOUT)).await;
            }
        }
    }

    /// Waits until another replica should lead.
    async fn wait_for_handover(&self, successor: &Notify, in_flight: &InFlightWork) {
        loop {
            successor.notified().await;
            in_flight.drain().await;
            if self.driver_watch.check_ready().is_err() {
                return;
            }
        }
    }

    async fn finish_orphaned_volumes(&self, driver: &Arc<DriverInfo>) -> Infallible {
        tracing::info!("retrying the unfinished CreateVolume calls of deleted PVCs");
        let mut watches = self.new_shared_watches(driver);
        let context = self.new_context(Controller::Provisioner, driver, InFlightWork::default());
        self.provisioner.finish_orphaned_volumes(&context, &mut watches);
        watches.run().await
    }

    /// Runs some controllers, and starts them again if the driver comes back with other capabilities.
    async fn run_controllers(
        &self,
        controllers: &[Controller],
        in_flight: InFlightWork,
        is_stuck: &Notify,
    ) -> Infallible {
        let Self { driver_watch, stuck_detector, .. } = self;
        loop {
            let driver = driver_watch.wait_for_matching_driver(|_| true).await;
            let node = driver.local_node().map(|node| &node.name);
            tracing::info!(?controllers, driver = driver.name, node, "controllers started");
            if let Some(Err(limit)) = driver.in_tree_plugin().map(InTreePlugin::check_supported)
                && controllers != [Controller::Snapshotter]
            {
                tracing::warn!("{limit}");
            }
            if driver.has_capability(ControllerCapability::GetNodeInfo) {
                tracing::warn!(
                    "the driver declares GET_NODE_INFO, but our controllers never call ControllerGetNodeInfo; \
                     they use the node ID and topology that the kubelet has registered"
                );
            }
            let mut watches = self.new_shared_watches(&driver);
            let session = watches.session.clone();
            for &controller in controllers {
                let context = &self.new_context(controller, &driver, in_flight.clone());
                match controller {
                    Controller::Attacher => attacher::start(context, &mut watches),
                    Controller::Provisioner => self.provisioner.start(context, &mut watches),
                    Controller::Resizer => resizer::start(context, &mut watches),
                    Controller::Snapshotter => snapshotter::start(context, &mut watches),
                }
            }
            let changed = async {
                driver_watch.wait_for_matching_driver(|new| *new != *driver).await;
                in_flight.drain().await;
            };
            tokio::select! {
                never = watches.run() => match never {},
                never = stuck_detector.monitor_watches(controllers, &session, is_stuck) => match never {},
                () = changed => tracing::info!("the driver has changed"),
            }
        }
    }

    fn new_shared_watches(&self, driver: &Arc<DriverInfo>) -> SharedWatches {
        let intervals = if driver.local_node().is_some() {
            WatchIntervals::NODE
        } else {
            WatchIntervals::CLUSTER
        };
        let session =
            WatchSession::new(Arc::clone(&self.api_server), intervals, self.config.resync_period);
        SharedWatches::new(self.shared_client.clone(), session, Arc::clone(driver))
    }

    fn new_context(
        &self,
        controller: Controller,
        driver: &Arc<DriverInfo>,
        in_flight: InFlightWork,
    ) -> ControllerContext {
        let client = self.controller_clients[controller as usize].clone();
        let node = driver.local_node().map(|node| node.name.clone());
        let instance = node.unwrap_or_else(|| self.config.replica_name());
        let events = EventRecorder::start(
            client.clone(),
            self.shared_client.clone(),
            &driver.name,
            &instance,
        );
        ControllerContext {
            client,
            driver_client: self.driver_client.with_timeout(self.config.call_timeout(controller)),
            worker_count: self.config.worker_count(controller),
            driver: Arc::clone(driver),
            driver_watch: self.driver_watch.clone(),
            config: Arc::clone(&self.config),
            events,
            metrics: self.metrics.clone(),
            in_flight,
            capacity_changes: Arc::clone(&self.capacity_changes),
        }
    }

    async fn wait_for_stop(&self) {
        // If the sender is gone, the signal can no longer come.
        if self.stop.clone().wait_for(|stop| *stop).await.is_err() {
            pending::<()>().await;
        }
    }
}
