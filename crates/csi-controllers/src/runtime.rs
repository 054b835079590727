//! Provides what every controller needs to run: work queues, watches, leader election, and calls to
//! the driver.
//!
//! A listener on the [`shared_watches`] puts changed objects into a [`queue`]. The queue's workers
//! reconcile each object, and call the driver through the [`driver_client`].

pub(crate) mod call_tracking;
pub(crate) mod clock;
pub(crate) mod context;
pub(crate) mod driver_client;
pub(crate) mod driver_watch;
pub(crate) mod health_reporter;
pub(crate) mod leader;
pub(crate) mod managed_pvcs;
pub(crate) mod metrics;
pub(crate) mod node_count;
pub(crate) mod object_cache;
mod outdated_apis;
pub(crate) mod pvc_watch_lag;
pub(crate) mod queue;
pub(crate) mod shared_watches;
pub(crate) mod state_log;
pub(crate) mod stuck_detection;
