//! What every controller works with.

use std::sync::Arc;

use kube::Client;
use tokio::sync::{OwnedRwLockReadGuard, RwLock};

use crate::api::events::Events;
use crate::config::resolved::Config;
use crate::runtime::driver_client::Plugin;
use crate::runtime::driver_watch::Presence;
use crate::runtime::metrics::Stats;
use crate::volumes::capacity_changes::SpaceChanges;
use crate::volumes::driver_info::Driver;

#[derive(Clone)]
pub(crate) struct Context {
    /// The API server.
    pub(crate) client: Client,
    /// With the time limit of this controller.
    pub(crate) plugin: Plugin,
    /// On how many objects each queue of this controller works at once.
    pub(crate) workers: usize,
    pub(crate) driver: Arc<Driver>,
    pub(crate) presence: Presence,
    pub(crate) config: Arc<Config>,
    pub(crate) events: Events,
    pub(crate) stats: Stats,
    pub(crate) busy: Busy,
    pub(crate) space: Arc<SpaceChanges>,
}

/// The work on objects that is going on, including its calls to the driver.
#[derive(Clone, Default)]
pub(crate) struct Busy(Arc<RwLock<()>>);

impl Busy {
    /// Work counts until the guard is dropped.
    pub(crate) async fn enter(&self) -> OwnedRwLockReadGuard<()> {
        Arc::clone(&self.0).read_owned().await
    }

    /// Waits until all work has ended. Meanwhile, none begins.
    pub(crate) async fn drain(&self) {
        drop(self.0.write().await);
    }
}
