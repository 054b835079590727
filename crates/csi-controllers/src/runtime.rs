//! What runs a controller: queues, watches, leader election, and calls to the driver.

pub(crate) mod cache;
pub(crate) mod calls;
pub(crate) mod context;
pub(crate) mod health;
pub(crate) mod leader;
mod old_apis;
pub(crate) mod peers;
pub(crate) mod plugin;
pub(crate) mod presence;
pub(crate) mod queue;
pub(crate) mod reporter;
pub(crate) mod stats;
pub(crate) mod watch;
