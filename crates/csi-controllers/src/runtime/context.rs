//! What every controller works with.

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

#[derive(Clone)]
pub(crate) struct ControllerContext {
    /// The API server.
    pub(crate) client: Client,
    /// With the time limit of this controller.
    pub(crate) driver_client: DriverClient,
    /// On how many objects each queue of this controller works at once.
    pub(crate) worker_count: usize,
    pub(crate) driver: Arc<DriverInfo>,
    pub(crate) driver_watch: DriverWatch,
    pub(crate) config: Arc<ResolvedConfig>,
    pub(crate) events: EventRecorder,
    pub(crate) metrics: ControllerMetrics,
    pub(crate) in_flight: InFlightWork,
    pub(crate) capacity_changes: Arc<CapacityChanges>,
}

/// The work on objects that is going on, including its calls to the driver.
#[derive(Clone, Default)]
pub(crate) struct InFlightWork(Arc<RwLock<()>>);

impl InFlightWork {
    /// Work counts until the guard is dropped.
    pub(crate) async fn enter(&self) -> OwnedRwLockReadGuard<()> {
        Arc::clone(&self.0).read_owned().await
    }

    /// Waits until all work has ended. Meanwhile, none begins.
    pub(crate) async fn drain(&self) {
        drop(self.0.write().await);
    }
}
