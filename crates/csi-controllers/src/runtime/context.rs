//! Bundles the clients, settings and shared state that every controller uses.

use std::sync::Arc;

use kube::Client;
use tokio::sync::{OwnedRwLockReadGuard, RwLock};

use crate::api::events::EventRecorder;
use crate::config::resolved::ResolvedConfig;
use crate::runtime::driver_client::DriverClient;
use crate::runtime::driver_watch::DriverWatch;
use crate::runtime::metrics::ControllerMetrics;
use crate::volumes::capacity_changes::CapacityChanges;
use crate::volumes::driver_info::DriverInfo;

/// The clients, settings and shared state of one running controller.
#[derive(Clone)]
pub(crate) struct ControllerContext {
    /// The controller's client for the API server.
    pub(crate) client: Client,
    /// The client for the driver, with the call timeout of this controller.
    pub(crate) driver_client: DriverClient,
    /// How many objects each work queue of this controller reconciles at the same time.
    pub(crate) worker_count: usize,
    /// The driver's name and capabilities at the time when the controller started.
    pub(crate) driver: Arc<DriverInfo>,
    pub(crate) driver_watch: DriverWatch,
    pub(crate) config: Arc<ResolvedConfig>,
    pub(crate) events: EventRecorder,
    pub(crate) metrics: ControllerMetrics,
    pub(crate) in_flight: InFlightWork,
    pub(crate) capacity_changes: Arc<CapacityChanges>,
}

/// Tracks the running reconcile attempts, including their driver calls, so that a leader can wait
/// for them before it stops. Clones share the state.
#[derive(Clone, Default)]
pub(crate) struct InFlightWork(Arc<RwLock<()>>);

impl InFlightWork {
    /// Counts one reconcile attempt as running, until the returned guard is dropped. If a call of
    /// [`Self::drain`] is in progress, this function first waits for that call to end.
    pub(crate) async fn enter(&self) -> OwnedRwLockReadGuard<()> {
        Arc::clone(&self.0).read_owned().await
    }

    /// Waits until all running reconcile attempts have ended. No new attempt starts during the
    /// wait.
    pub(crate) async fn drain(&self) {
        drop(self.0.write().await);
    }
}
