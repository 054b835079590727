//! Expands volumes and changes their attributes, as external-resizer does.

mod bound_pvcs;
mod expansion;
mod modification;

use std::time::Duration;

use crate::runtime::context::ControllerContext;
use crate::runtime::shared_watches::SharedWatches;

/// Starts the reconcilers that expand and modify volumes. They run as long as `watches` runs.
pub(crate) fn start(context: &ControllerContext, watches: &mut SharedWatches) {
    let limited = |limit: Option<Duration>| {
        let driver_client = limit
            .map_or(context.driver_client.clone(), |it| context.driver_client.with_timeout(it));
        ControllerContext { driver_client, ..context.clone() }
    };
    expansion::start(&limited(context.config.resize_timeout), watches);
    modification::start(&limited(context.config.modify_timeout), watches);
}
