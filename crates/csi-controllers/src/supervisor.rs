//! Runs the controllers while the driver is reachable and, with leader election, while this replica
//! holds their Leases.
//!
//! Without leader election, all controllers run together until the process stops. With leader
//! election, each controller has its own Lease, and goes through these states:
//!
//! - **Waiting**: the supervisor waits for the driver, and then for the Lease.
//! - **Leading**: the controller runs, and the Lease is renewed. If the Lease is lost, the
//!   controller stops immediately and waits again.
//! - **Draining**: there is a [`ReleaseReason`], so the controller starts to reconcile no further
//!   object. The Lease is still renewed until the running reconciliations have ended, and is then
//!   released.
//!
//! A Lease is never released while a controller still waits for a driver call, because the next
//! leader could then make a conflicting call. A call that has timed out may continue in the driver.
//!
//! To add a controller, write a [`Reconciler`](crate::runtime::queue::Reconciler) and a function
//! `start` that fills its [`WorkQueue`](crate::runtime::queue::WorkQueue) from [`SharedWatches`].
//! Then call `start` in [`ControllerSupervisor::run_controllers`].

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
use crate::runtime::leader::{LeaseCandidate, new_process_identity};
use crate::runtime::metrics::ControllerMetrics;
use crate::runtime::shared_watches::SharedWatches;
use crate::runtime::state_log::StateLog;
use crate::runtime::stuck_detection::StuckDetector;
use crate::volumes::capacity_changes::CapacityChanges;
use crate::volumes::driver_info::DriverInfo;
use crate::{Controller, attacher, resizer, snapshotter};

/// How long a leader waits for its running driver calls when the process shuts down. By default, a
/// pod has 30 seconds to terminate.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a leader tries to release a Lease when the process shuts down.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason why a leader stops its controller and releases the Lease.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReleaseReason {
    Stopping,
    DriverUnreachable,
    DriverNotReady,
    ControllerStuck,
}

impl ReleaseReason {
    /// Returns the reason as text for the log.
    fn as_str(self) -> &'static str {
        match self {
            Self::Stopping => "stopping",
            Self::DriverUnreachable => "the driver is unreachable",
            Self::DriverNotReady => "the driver is not ready",
            Self::ControllerStuck => "the controller is stuck",
        }
    }
}

/// Starts and stops the controllers. The supervisor holds the state that survives restarts of the
/// driver and changes of the leader.
pub(crate) struct ControllerSupervisor {
    pub(crate) config: Arc<ResolvedConfig>,
    pub(crate) api_server: Arc<ApiServer>,
    /// The API server client that all controllers share. It writes warning events, and lists the
    /// objects for the watches.
    pub(crate) shared_client: Client,
    /// One API server client for each [`Controller`], at the index `controller as usize`. With
    /// separate clients, no controller waits for another controller's requests.
    pub(crate) controller_clients: [Client; 4],
    /// The client for Leases. It is separate, because Leases must be renewed in time, however busy
    /// the controllers are.
    pub(crate) lease_client: Client,
    pub(crate) driver_client: DriverClient,
    pub(crate) driver_watch: DriverWatch,
    pub(crate) metrics: ControllerMetrics,
    pub(crate) stuck_detector: StuckDetector,
    pub(crate) state_log: StateLog,
    pub(crate) provisioner: Provisioner,
    pub(crate) capacity_changes: Arc<CapacityChanges>,
    /// Becomes true when the controllers have to stop.
    pub(crate) stop: watch::Receiver<bool>,
}

impl ControllerSupervisor {
    /// Runs the configured controllers until `stop` is set.
    pub(crate) async fn run(&self) {
        let controllers = &self.config.controllers;
        if self.config.deployment == DeploymentMode::LeaderElected {
            let identity = new_process_identity(&self.config);
            let elections = controllers
                .iter()
                .map(|controller| self.run_with_leader_election(controller, &identity));
            join_all(elections).await;
            return;
        }
        // Nothing waits for this notification, because without a Lease no other replica can take
        // over from a stuck controller.
        let is_stuck = Notify::new();
        tokio::select! {
            never = self.run_controllers(controllers, InFlightWork::default(), &is_stuck) => never,
            () = self.wait_for_stop() => {}
        }
    }

    /// Competes for one controller's Lease until `stop` is set, and runs the controller whenever
    /// this replica holds the Lease.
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
                never = self.finish_orphaned_volumes(), if has_orphans => never,
                () = candidate.acquire(&lease, |reason| stuck_detector.set_stuck_reason(controllers, reason)) => {}
                () = driver_watch.wait_until_gone(&driver.name) => continue,
                () = self.wait_for_stop() => return,
            }

            self.metrics.set_leader(&lease, true);
            let in_flight = InFlightWork::default();
            let handover_wanted = Notify::new();
            let is_stuck = Notify::new();
            let drained = async {
                let reason = tokio::select! {
                    () = self.wait_for_stop() => ReleaseReason::Stopping,
                    () = driver_watch.wait_until_gone(&driver.name) => ReleaseReason::DriverUnreachable,
                    () = self.wait_for_handover(&handover_wanted, &in_flight) => ReleaseReason::DriverNotReady,
                    () = is_stuck.notified() => ReleaseReason::ControllerStuck,
                };
                in_flight.drain().await;
                reason
            };
            let drain_timed_out = async {
                self.wait_for_stop().await;
                sleep(DRAIN_TIMEOUT).await;
                let controller = controller.name();
                tracing::warn!(controller, "calls are still running; letting the Lease expire");
            };
            let reason = tokio::select! {
                biased;
                () = candidate.keep_renewing(&handover_wanted) => None,
                reason = drained => Some(reason),
                () = drain_timed_out => return,
                never = self.run_controllers(controllers, in_flight.clone(), &is_stuck) => never,
            };
            self.metrics.set_leader(&lease, false);
            if is_provisioner {
                self.provisioner.on_handover();
            }
            // Without a reason, the Lease was lost and cannot be released.
            let Some(reason) = reason else { continue };
            if reason == ReleaseReason::ControllerStuck {
                candidate.let_others_lead_first();
                stuck_detector.on_handover(*controller);
            }
            let release_timeout = config.settings.leader_election_renew_deadline;
            if !*self.stop.borrow() {
                tokio::select! {
                    () = candidate.release(reason.as_str(), release_timeout) => continue,
                    () = self.wait_for_stop() => {}
                }
            }
            if config.features.release_lease_on_exit {
                candidate.release(reason.as_str(), release_timeout.min(RELEASE_TIMEOUT)).await;
            }
        }
    }

    /// Waits until this leader should release its Lease because its driver is not ready.
    ///
    /// The task that renews the Lease notifies `handover_wanted` to request the release. This
    /// function then lets the running reconciliations finish, and returns if the driver is still
    /// not ready. Otherwise it waits for the next notification.
    async fn wait_for_handover(&self, handover_wanted: &Notify, in_flight: &InFlightWork) {
        loop {
            handover_wanted.notified().await;
            in_flight.drain().await;
            if self.driver_watch.not_ready_reason().is_some() {
                return;
            }
        }
    }

    /// Cleans up the volumes that this replica began to create while it was the leader, and whose
    /// PVCs were deleted. To do so, the replica retries their CreateVolume calls while it waits to
    /// become the leader again.
    ///
    /// The new leader does not know about these volumes, so they would otherwise leak.
    async fn finish_orphaned_volumes(&self) -> ! {
        tracing::info!("retrying the unfinished CreateVolume calls of deleted PVCs");
        loop {
            let driver = self.driver_watch.wait_for_matching_driver(|_| true).await;
            let mut watches = self.new_shared_watches(&driver);
            let context =
                self.new_context(Controller::Provisioner, &driver, InFlightWork::default());
            self.provisioner.finish_orphaned_volumes(&context, &mut watches);
            tokio::select! {
                never = watches.run() => never,
                _ = self.driver_watch.wait_for_matching_driver(|new_driver| *new_driver != *driver) => {}
            }
        }
    }

    /// Runs the given controllers forever. Restarts them if the driver reports another name or
    /// other capabilities, for example after an upgrade.
    async fn run_controllers(
        &self,
        controllers: &[Controller],
        in_flight: InFlightWork,
        is_stuck: &Notify,
    ) -> ! {
        let Self { driver_watch, stuck_detector, .. } = self;
        loop {
            let driver = driver_watch.wait_for_matching_driver(|_| true).await;
            let node = driver.local_node().map(|node| &node.name);
            let names = Vec::from_iter(controllers.iter().map(|controller| controller.name()));
            tracing::info!(
                controllers = names.join(","),
                driver = driver.name,
                node,
                "controllers started"
            );
            if driver.has_capability(ControllerCapability::GetNodeInfo) {
                tracing::warn!(
                    "the driver declares GET_NODE_INFO, but our controllers never call ControllerGetNodeInfo; \
                     they use the node ID and topology that the kubelet has registered"
                );
            }
            let mut watches = self.new_shared_watches(&driver);
            let session = watches.session.clone();
            let _run = self.state_log.start_run(controllers, &session);
            for &controller in controllers {
                let context = &self.new_context(controller, &driver, in_flight.clone());
                match controller {
                    Controller::Attacher => attacher::start(context, &mut watches),
                    Controller::Provisioner => self.provisioner.start(context, &mut watches),
                    Controller::Resizer => resizer::start(context, &mut watches),
                    Controller::Snapshotter => snapshotter::start(context, &mut watches),
                }
            }
            let driver_changed = async {
                driver_watch.wait_for_matching_driver(|new_driver| *new_driver != *driver).await;
                in_flight.drain().await;
            };
            tokio::select! {
                never = watches.run() => never,
                never = stuck_detector.monitor_watches(controllers, &session, is_stuck) => never,
                () = driver_changed => tracing::info!("the driver has changed"),
            }
        }
    }

    /// Creates an empty set of watches with a new connection to the API server.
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

    /// Creates the context for one controller, and starts the tasks that write its events.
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
        let driver_client = self.driver_client.with_gate(&self.config);
        ControllerContext {
            client,
            driver_client: driver_client.with_timeout(self.config.call_timeout(controller)),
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

    /// Waits until `stop` is set.
    async fn wait_for_stop(&self) {
        // If the sender was dropped, the stop signal can never arrive.
        if self.stop.clone().wait_for(|stop| *stop).await.is_err() {
            pending::<()>().await;
        }
    }
}
