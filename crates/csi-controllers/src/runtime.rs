//! What runs a controller: queues, watches, leader election, and calls to the driver.

pub(crate) mod call_tracking;
pub(crate) mod context;
pub(crate) mod driver_client;
pub(crate) mod driver_watch;
pub(crate) mod health_reporter;
pub(crate) mod leader;
pub(crate) mod metrics;
pub(crate) mod node_count;
pub(crate) mod object_cache;
mod outdated_apis;
pub(crate) mod queue;
pub(crate) mod shared_watches;
pub(crate) mod stuck_detection;
