//! Expands volumes and changes their attributes, as external-resizer does.

mod bound_pvcs;
mod expansion;
mod joint_start;
mod modification;

use std::time::Duration;

use self::joint_start::JointStarts;
use crate::runtime::context::ControllerContext;
use crate::runtime::shared_watches::SharedWatches;

/// Starts the reconcilers that expand and modify volumes. They run as long as `watches` runs.
pub(crate) fn start(context: &ControllerContext, watches: &mut SharedWatches) {
    let starts = JointStarts::default();
    expansion::start(
        &with_call_timeout(context, context.config.settings.resize_timeout),
        watches,
        starts.clone(),
    );
    modification::start(
        &with_call_timeout(context, context.config.settings.modify_timeout),
        watches,
        starts,
    );
}

/// Returns a copy of `context` in which calls to the driver use `timeout`. If `timeout` is None,
/// the copy keeps the existing timeout.
fn with_call_timeout(context: &ControllerContext, timeout: Option<Duration>) -> ControllerContext {
    let driver_client = match timeout {
        Some(timeout) => context.driver_client.with_timeout(timeout),
        None => context.driver_client.clone(),
    };
    ControllerContext { driver_client, ..context.clone() }
}
